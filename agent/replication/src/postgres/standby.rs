//! Polls a server that does not accept writes, and passes the readings to the state machine in `role`.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. Work that
//! contacts the primary and may take long (comparing the WAL, checking a stall, rebuilding) runs on threads,
//! so that it cannot delay a takeover. This module also collects their results.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use palisade_core::action::ReplicaReport;
use palisade_postgres::files::{CORRUPT_DATA_MARKER, LOST_WRITES_MARKER};
use palisade_postgres::{Lsn, messages};
use palisade_proto::replication::ReplicaState;

use super::client::{PostgresClientError, accepts_connections};
use super::lineage::{self, Lineage};
use super::problems::{ReplicaProblemKind, ReplicaProblems};
use super::reinitialise::{RebuildOutcome, RebuildSource};
use super::remote::RemoteServer;
use super::replay::{ReplayBlocker, ReplayReading, ReplayTracker};
use super::role::{KeeperRole, PrimaryLink, RebuildEnd, StandbyReading, StreamReading, may_be_ahead};
use super::server::standby_name;
use super::session::LocalSession;
use super::settings_guard::SettingsGuard;
use super::stall::{self, ReplayPosition, StallRemedy, StallSample, StandbyActivity, StandbyStallDetector};
use super::wal_positions::SaveUrgency;
use super::{PostgresKeeper, archive_gap, write_probe};
use crate::agent_link::AgentLink;
use crate::files::write_if_changed;
use crate::replica_file::ReplicaFile;

/// How often a standby is polled while no client is waiting for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the primary from which a replica was rebuilt is checked, until that replica answers queries.
const SOURCE_POLL_INTERVAL: Duration = Duration::from_secs(8);
/// A transitional state that lasts this long is shown together with PostgreSQL's last error.
pub(super) const SHOW_ERROR_AFTER: Duration = Duration::from_secs(3);
/// A standby that answers no connection for this long is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// A primary writes every second, so a standby that has applied nothing for this long may be stuck.
const STALL_DELAY: Duration = Duration::from_secs(2);

/// The connections to a standby, the threads that work on it, and its readings over time.
pub(super) struct StandbyWatch {
    /// The keeper's own connection. It stays open, because the server may not accept a new one when it has to
    /// take over.
    pub(super) session: Option<LocalSession>,
    pub(super) settings_guard: SettingsGuard,
    pub(super) replay: ReplayTracker,
    pub(super) next_poll: Instant,
    /// When the server last answered, or was meant to be stopped.
    pub(super) last_answered_at: Instant,
    /// The server process whose startup settings have been checked.
    pub(super) checked_pid: Option<Pid>,
    /// Whether the server is starting, and has not reached the end of its WAL yet.
    pub(super) is_reading_wal: bool,
    /// The error of the last start, if it failed immediately.
    pub(super) start_error: Option<String>,
    /// The comparison with the primary that is in progress.
    pub(super) pending_lineage: Option<Receiver<Result<Lineage, String>>>,
    /// The result of the last comparison.
    pub(super) last_lineage: Option<Result<Lineage, String>>,
    pub(super) stall_detector: StandbyStallDetector,
    /// The running check for causes of a stall that a rebuild would not repair.
    pub(super) stall_check: Option<Receiver<Result<(), String>>>,
    /// Why the last of these checks failed. It is kept so that each reason is logged only once.
    pub(super) stall_check_error: Option<String>,
    pub(super) pending_rebuild: Option<Receiver<Result<(RebuildOutcome, RebuildSource), String>>>,
    /// The primary from which this replica was rebuilt, and when to check next whether that primary has
    /// restarted. Cleared once the replica answers queries.
    pub(super) source: Option<(RebuildSource, Instant)>,
}

impl StandbyWatch {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            session: None,
            settings_guard: SettingsGuard::default(),
            replay: ReplayTracker::new(now),
            next_poll: now,
            last_answered_at: now,
            checked_pid: None,
            is_reading_wal: true,
            start_error: None,
            pending_lineage: None,
            last_lineage: None,
            stall_detector: StandbyStallDetector::default(),
            stall_check: None,
            stall_check_error: None,
            pending_rebuild: None,
            source: None,
        }
    }

    pub(super) fn schedule_immediate_poll(&mut self) {
        self.next_poll = Instant::now();
    }

    /// Discards everything that is tied to the current server process, which is about to be stopped.
    pub(super) fn forget_server(&mut self) {
        let pending_rebuild = self.pending_rebuild.take();
        let source = self.source.take();
        *self = Self { pending_rebuild, source, ..Self::new() };
    }

    fn forget_stall(&mut self) {
        self.stall_detector.reset();
        self.stall_check = None;
        self.stall_check_error = None;
    }

    fn take_lineage(&mut self) -> Option<Result<Lineage, String>> {
        let lineage = take_result(&mut self.pending_lineage)?;
        self.last_lineage = Some(lineage.clone());
        Some(lineage)
    }
}

impl PostgresKeeper {
    pub(super) fn poll_standby(&mut self, agent: &AgentLink) -> Result<(), String> {
        let now = Instant::now();
        if now < self.standby.next_poll {
            return Ok(());
        }
        self.standby.next_poll = now + POLL_INTERVAL;

        let file = self.read_replica_file()?;
        self.details.max_takeover_ms = None;
        self.details.replay_behind_bytes = None;
        self.details.takeover_obstacle = Some("PostgreSQL is not responding".to_owned());

        let (reading, failure) = self.read_standby(&file);
        let has_failed_to_start =
            matches!(&self.state_machine.role, KeeperRole::Standby(standby) if standby.is_failing_to_start());
        let steps = self.state_machine.handle_standby_reading(&file, &reading, Instant::now());
        let step_result = self.run_steps(steps, agent);
        let assessment_result = self.assess_standby(&file, &reading, has_failed_to_start);

        if matches!(&reading, StandbyReading::Responding(stream) if stream.replay.is_receiving)
            && self.state_machine.settings.reports_data_age
            && let Some(session) = &mut self.standby.session
            && let Some(lag_ms) = session.data_age_ms()?
        {
            agent.report(ReplicaReport::LagMeasured { lag_ms });
        }

        // After a switchover, the new primary's commits wait until this replica's WAL has been compared. That
        // takes several readings, so the next one is due at once.
        if matches!(self.primary_link(), PrimaryLink::AwaitingComparison(_))
            && !self.state_machine.positions.is_ahead_of_primary
        {
            self.standby.next_poll = self.standby.next_poll.min(now);
        }
        failure.map_or(Ok(()), Err).and(step_result).and(assessment_result)
    }

    /// Continues as a standby once the rebuild has ended.
    pub(super) fn poll_rebuild(&mut self) -> Result<(), String> {
        let Some(result) = take_result(&mut self.standby.pending_rebuild) else { return Ok(()) };
        let file = self.read_replica_file().ok();
        self.state_machine.positions = self.wal_positions.read(self.state_machine.settings.local_host);
        let end = match &result {
            Err(_) => RebuildEnd::Failed,
            Ok((_, source)) if source.was_rewound => RebuildEnd::Rewound,
            Ok(_) => RebuildEnd::Copied,
        };
        self.state_machine.end_rebuild(end, file.as_ref(), Instant::now());
        self.standby.forget_server();

        let result = result.map_err(|error| format!("the replica could not be rebuilt: {error}"));
        let (outcome, source) = result.inspect_err(|error| {
            self.problems.set(ReplicaProblemKind::RebuildFailure, Some(error.clone()))
        })?;
        eprintln!("{}", outcome.description);
        self.standby.source = Some((source, Instant::now() + SOURCE_POLL_INTERVAL));
        // The marker only exists if an integrity check had found the old replica corrupt.
        drop(self.server.remove_generated_file(CORRUPT_DATA_MARKER));
        self.details.set_aside_folders.extend(outcome.set_aside_folder.clone());
        self.problems = ReplicaProblems::default();
        // An empty marker means that the old data has acknowledged writes, and that its folder is not
        // recorded yet.
        let marker = self.server.config_folder.join(LOST_WRITES_MARKER);
        let is_marker_empty = marker.metadata().is_ok_and(|metadata| metadata.len() == 0);
        if is_marker_empty && let Some(folder) = outcome.set_aside_folder {
            write_if_changed(&marker, &folder, 0o600)?;
        }
        Ok(())
    }

    pub(super) fn primary_link(&self) -> PrimaryLink {
        if let KeeperRole::Standby(standby) = &self.state_machine.role {
            standby.link
        } else {
            PrimaryLink::NoPrimary
        }
    }

    /// Returns a reading, and the error if the server has not answered.
    fn read_standby(&mut self, file: &ReplicaFile) -> (StandbyReading, Option<String>) {
        let session = self.standby.session.take();
        let accepts_writes = match self.server.accepts_writes() {
            Ok(accepts_writes) => accepts_writes,
            Err(error) => return (StandbyReading::NotResponding, Some(error)),
        };
        if accepts_writes {
            return (
                StandbyReading::UnexpectedPrimary(
                    self.server.configured_sync_standbys(&self.state_machine.settings),
                ),
                None,
            );
        }

        if self.may_never_become_consistent() {
            return (StandbyReading::LacksWal, None);
        }
        let Some(running) = self.server.running_server() else { return (self.read_stopped(file), None) };
        if running.is_stopping && self.server.is_only_archiving() {
            let files_left =
                archive_gap::unarchived_files(&self.server.data_folder).map_or(0, |files| files.len());
            return (StandbyReading::OnlyArchiving { files_left }, None);
        }

        let mut session = match session.map_or_else(|| LocalSession::log_in(&self.server, "palisade"), Ok) {
            Ok(session) => session,
            Err(failure) => return (self.classify_login_failure(&failure, file), Some(failure.into())),
        };
        match self.read_stream(&mut session, running.pid) {
            Ok(stream) => {
                self.standby.session = Some(session);
                (StandbyReading::Responding(stream), None)
            }
            Err(error) => (StandbyReading::NotResponding, Some(error)),
        }
    }

    fn read_stopped(&mut self, file: &ReplicaFile) -> StandbyReading {
        // An administrator may replace the data directory of a stopped server. So read the WAL positions from
        // it again, once any pending changes to them have been saved.
        if self.wal_positions.save(&self.state_machine.positions, SaveUrgency::AtOnce) {
            self.state_machine.positions = self.wal_positions.read(self.state_machine.settings.local_host);
        }
        let data = self.server.stopped_data();
        let should_start = matches!(&self.state_machine.role, KeeperRole::Standby(standby) if standby.should_start(file, &data));
        StandbyReading::Stopped { data, has_files_for_start: should_start && self.has_files_for_start() }
    }

    /// Classifies a server that is running, but to which the keeper could not log in.
    fn classify_login_failure(
        &mut self,
        failure: &PostgresClientError,
        file: &ReplicaFile,
    ) -> StandbyReading {
        let time_without_answer = self.standby.last_answered_at.elapsed();
        if time_without_answer <= SHOW_ERROR_AFTER {
            return StandbyReading::NotResponding;
        }

        match failure {
            PostgresClientError::Refused(error) | PostgresClientError::TooManyConnections(error) => {
                self.standby.is_reading_wal = false;
                self.details.takeover_obstacle = Some("Palisade cannot log in to PostgreSQL".to_owned());
                self.problems
                    .set(ReplicaProblemKind::LoginRefused, Some(write_probe::describe_refusal(error)));
            }
            PostgresClientError::Broken(_)
                if time_without_answer > HANG_TIMEOUT
                    && self.server.running_server().is_some_and(|running| !accepts_connections(&running)) =>
            {
                return StandbyReading::Hung;
            }
            PostgresClientError::Broken(_) | PostgresClientError::NotReady(_) => {
                self.details.activity = self.server.with_last_error("PostgreSQL is starting");
                // A new replica answers only after it has replayed the WAL that was written during its
                // rebuild, which the primary may have removed.
                let error = self.server.cluster.last_error(&self.server.data_folder);
                if file.state == ReplicaState::Partial
                    && error.is_some_and(|message| messages::is_wal_removed(&message))
                {
                    return StandbyReading::LacksWal;
                }
                if self.is_new_replica_stuck(file) {
                    return StandbyReading::LacksWal;
                }
            }
        }
        StandbyReading::NotResponding
    }

    fn read_stream(&mut self, session: &mut LocalSession, pid: Pid) -> Result<StreamReading, String> {
        let replay = ReplayReading::read(session)?;
        let now = Instant::now();
        self.standby.source = None;
        self.standby.replay.record(replay, now);
        self.standby.is_reading_wal &=
            !(replay.is_at_wal_end || replay.is_receiving || replay.blocker.is_some());
        self.details.newest_write_ms = session.newest_write_ms()?.or(self.details.newest_write_ms);
        let streamed_timeline = if replay.is_receiving { replay.timeline } else { None };
        Ok(StreamReading {
            pid,
            system_identifier: session.system_identifier()?,
            replay,
            newest_local_timeline: streamed_timeline
                .map_or_else(|| lineage::newest_timeline(&self.server.data_folder), Ok)?,
            newest_write_ms: self.details.newest_write_ms,
            replay_idle_for: self.standby.replay.idle_for(now),
            must_restart: self.must_restart(session, pid, replay)?
                || self.must_restart_for_stall(pid, replay, now),
            // This comes last, because the result can be taken only once and must not be lost to an error
            // above.
            lineage: self.standby.take_lineage(),
        })
    }

    /// Whether the standby needs a restart for its settings. Unlike a primary, it can be restarted without
    /// interrupting any writes.
    fn must_restart(
        &mut self,
        session: &mut LocalSession,
        pid: Pid,
        replay: ReplayReading,
    ) -> Result<bool, String> {
        let settings = &self.state_machine.settings;

        // A wrong startup setting could, for example, lock clients out after a takeover. The next start
        // corrects it.
        if self.standby.checked_pid != Some(pid) && !self.server.has_legacy_standby_name() {
            if session.has_forbidden_setting()?
                || session.query_value("show cluster_name")? != standby_name(settings.local_host)
            {
                return Ok(true);
            }
            self.standby.checked_pid = Some(pid);
        }

        // After a backup was configured, the server has to be able to archive as soon as it takes over.
        if settings.wal_archive_backup.is_some() && session.needs_restart_to_archive()? {
            return Ok(true);
        }

        // PostgreSQL pauses the replay if the primary has started with a higher value of a setting such as
        // `max_connections`.
        if replay.blocker == Some(ReplayBlocker::Paused) {
            for (name, minimum) in
                self.server.cluster.read_control_data(&self.server.data_folder)?.standby_minimums
            {
                if session
                    .query_value(&format!("show {name}"))?
                    .parse()
                    .is_ok_and(|value: u32| value < minimum)
                {
                    return Ok(true);
                }
            }
        }

        // The primary may have been restarted on a different port.
        let is_disconnected = self.state_machine.followed_host().is_some()
            && !replay.is_receiving
            && self.standby.replay.idle_for(Instant::now()) > SHOW_ERROR_AFTER;
        Ok(is_disconnected && self.server.refresh_port())
    }

    /// Whether a standby that answers queries is stuck and should be restarted. If the restart does not help,
    /// the next comparison with the primary leads to a rebuild.
    fn must_restart_for_stall(&mut self, pid: Pid, replay: ReplayReading, now: Instant) -> bool {
        if replay.blocker.is_some() || self.standby.replay.idle_for(now) < STALL_DELAY {
            self.standby.forget_stall();
            return false;
        }
        let activity = stall::read_activity(&self.server.data_folder, replay.is_at_wal_end);
        let remedy = self.watch_stall(pid, ReplayPosition::Exact(replay.replayed), activity);
        if remedy != StallRemedy::Restart || self.primary_link().connected_primary().is_none() {
            return false;
        }
        eprintln!("restarting the standby, because it cannot get or apply the WAL after {}", replay.replayed);
        self.standby.stall_detector.handle_restart();
        true
    }

    /// Whether a new replica that does not answer queries yet is stuck.
    fn is_new_replica_stuck(&mut self, file: &ReplicaFile) -> bool {
        // SAFE-13: any other replica may have writes that the primary has lost, and it can only be compared
        // once it answers.
        if may_be_ahead(file) {
            return false;
        }
        let Some(pid) = self.server.pid() else { return false };
        let Some((position, activity)) = stall::read_starting_standby(&self.server.data_folder) else {
            return false;
        };
        self.watch_stall(pid, position, activity) == StallRemedy::Rebuild
    }

    fn watch_stall(&mut self, pid: Pid, position: ReplayPosition, activity: StandbyActivity) -> StallRemedy {
        let (PrimaryLink::Connected(primary) | PrimaryLink::NeedsRebuild(primary)) = self.primary_link()
        else {
            self.standby.forget_stall();
            return StallRemedy::Wait;
        };
        let now = Instant::now();
        let watch = &mut self.standby;
        if let Some(result) = take_result(&mut watch.stall_check) {
            watch.stall_detector.handle_precondition_result(result.is_ok());
            if let Err(cause) = &result
                && watch.stall_check_error.as_ref() != Some(cause)
            {
                eprintln!("the standby is not receiving WAL, and a rebuild would not help: {cause}");
            }
            watch.stall_check_error = result.err();
        }

        watch.stall_detector.handle_sample(StallSample { server_pid: pid, primary, position, activity }, now);
        if watch.stall_check.is_none() && watch.stall_detector.poll_precondition_check(now) {
            let replayed = match position {
                ReplayPosition::Exact(replayed) => replayed,
                // The exact position is unknown. Zero is good enough, because a replica that is not
                // consistent yet is always behind the primary.
                ReplayPosition::Segment(_) => Lsn::default(),
            };
            let server = self.server.clone();
            let settings = self.state_machine.settings.clone();
            let (sender, result) = channel();
            // The primary may be dead, and a takeover must not wait for it.
            std::thread::spawn(move || {
                let remote = RemoteServer::new(&server, &settings, primary);
                sender.send(remote.and_then(|mut remote| {
                    stall::check_preconditions(&server, &mut remote, settings.local_host, replayed)
                }))
            });
            watch.stall_check = Some(result);
        }
        watch.stall_detector.remedy()
    }

    /// Whether a rebuilt replica may never become consistent, because its primary restarted before the
    /// replica had received enough WAL, or because its server exited after a rewind.
    fn may_never_become_consistent(&mut self) -> bool {
        let now = Instant::now();
        let (Some((source, next_check)), Some(primary)) =
            (&mut self.standby.source, self.state_machine.followed_host())
        else {
            return false;
        };
        if now < *next_check {
            return false;
        }
        *next_check = now + SOURCE_POLL_INTERVAL;
        let has_died = source.was_rewound && self.server.pid().is_none();
        has_died
            || (source.has_primary_restarted(&self.server, &self.state_machine.settings, primary)
                && LocalSession::open(&self.server, "palisade").is_err())
    }
}

/// Takes the result of a background thread, if it has finished.
fn take_result<T>(thread: &mut Option<Receiver<Result<T, String>>>) -> Option<Result<T, String>> {
    let result = match thread.as_ref()?.try_recv() {
        Err(TryRecvError::Empty) => return None,
        Err(TryRecvError::Disconnected) => Err("a thread of the keeper has crashed".to_owned()),
        Ok(result) => result,
    };
    *thread = None;
    Some(result)
}
