//! The server on this host accepts no writes: it is kept running, follows the primary, and says whether it could take over.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant, UNIX_EPOCH};

use nix::unistd::Pid;
use palisade_client::copies::CopySettings;
use palisade_core::action::CopyReport;
use palisade_core::status::WalPosition;
use palisade_postgres::files::OTHER_COLLATIONS_FILE;
use palisade_postgres::{Lsn, State};
use palisade_proto::HostId;
use palisade_proto::copies::{CopyState, SyncSet};

use super::client::{Failure, takes_connections};
use super::lineage::Lineage;
use super::positions::StoredPositions;
use super::problems::Problem;
use super::remote::Remote;
use super::replay::{Hold, QUICKEST_TAKEOVER, Reading, Replay};
use super::session::Session;
use super::settings::WaitsFor;
use super::{Postgres, lineage, probe, retention, rollback};
use crate::copy_file::CopyFile;
use crate::link::Agent;

/// The time between two attempts to start a server, or to make a copy anew. It doubles from the first value to the second.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// A primary writes every second. If a standby applies nothing for so long, the primary is asked whether this standby can follow it at all.
const NO_WAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The primary's commits may wait for a copy on trial, so the primary is asked again soon.
const TRIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// So much of a record has its checksum, also if the header of a page lies in between.
const RECORD_HEAD_BYTES: u64 = 64;
/// A state that lasts so long gets PostgreSQL's last error beside it.
const LASTS: Duration = Duration::from_secs(3);
/// A standby that answers nobody for so long is killed.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// An error if the primary has not answered.
type Answer = Result<Lineage, String>;

/// What the keeper knows about the standby.
pub(super) struct Standby {
    pub(super) next_start: Instant,
    retry_delay: Duration,
    /// Why the last start has failed at once.
    start_error: Option<String>,
    /// When the server last answered, or was meant to be stopped.
    answered: Instant,
    replay: Replay,
    /// The question to the primary about this position. `None`: about the last record of a stopped primary.
    inquiry: Option<(HostId, Option<Lsn>, Receiver<Answer>)>,
    next_inquiry: Instant,
    /// Why the primary has not answered the last question.
    inquiry_error: Option<String>,
    /// The process of the server that has received WAL. Its data cannot have been exchanged since.
    pub(super) streamed_as: Option<Pid>,
    /// The process of the server whose settings of its start were checked.
    checked_as: Option<Pid>,
    /// The server starts, and has not reached the end of its WAL yet.
    pub(super) is_reading_wal: bool,
}

impl Standby {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            next_start: now,
            retry_delay: RETRY_DELAYS.0,
            start_error: None,
            answered: now,
            replay: Replay::new(now),
            inquiry: None,
            next_inquiry: now,
            inquiry_error: None,
            streamed_as: None,
            checked_as: None,
            is_reading_wal: true,
        }
    }

    pub(super) fn retry_later(&mut self) {
        self.next_start = Instant::now() + self.retry_delay;
        self.retry_delay = RETRY_DELAYS.1.min(self.retry_delay * 2);
    }
}

impl Postgres {
    pub(super) fn look_at_standby(&mut self, agent: &Agent) -> Result<(), String> {
        let settings = self.settings()?.clone();
        let file = self.report(settings.me, agent)?;
        let session = self.session.take();
        if self.server.is_primary() {
            return self.find_primary(settings);
        }
        self.problems.set(Problem::PromotedByHand, None);
        let is_rolled_back = file.state == CopyState::Partial && file.is_made && file.sync_set.by.is_some();
        self.problems.set(Problem::RolledBack, is_rolled_back.then(|| rollback::IS_ROLLED_BACK.to_owned()));
        (self.details.takeover_ms, self.details.replay_behind_bytes) = (None, None);
        self.details.cannot_take_over = Some("PostgreSQL does not answer".to_owned());
        if self.has_lost_source(&settings) {
            self.cannot_follow(agent);
            return Ok(());
        }
        if self.server.pid().is_none() {
            return self.look_at_stopped(&settings, &file, agent);
        }
        let mut session = match session.map_or_else(|| Session::log_in(&self.server, "palisade"), Ok) {
            Ok(session) => session,
            Err(failure) => return Err(self.look_without_session(failure, &file, agent)),
        };
        let reading = Reading::of(&mut session)?;
        self.note_positions(&mut session, reading)?;
        if self.must_restart(&mut session, &settings, reading)? {
            self.standby.next_start = Instant::now();
            return self.server.stop();
        }
        if let Err(why) = self.ask_standby(&mut session, &settings, reading) {
            // Such as a locale that this host lacks.
            self.details.cannot_take_over = Some(why.clone());
            self.problems
                .set(Problem::Start, Some(why.clone()).filter(|_| self.standby.answered.elapsed() > LASTS));
            return Err(why);
        }
        self.look_at_stream(&mut session, &settings, &file, reading, agent)?;
        self.session = Some(session);
        Ok(())
    }

    fn note_positions(&mut self, session: &mut Session, reading: Reading) -> Result<(), String> {
        let is_on_trial = self.server.is_on_trial.load(Ordering::Relaxed);
        if let Some((primary, timeline)) =
            self.following.zip(reading.timeline).filter(|_| reading.is_receiving && !is_on_trial)
        {
            self.positions.now.see_primary(
                primary,
                WalPosition { system: session.system()?, timeline, lsn: reading.end().0 },
            );
            self.standby.streamed_as = self.server.pid();
        } else {
            self.positions.now.see_own(lineage::newest_timeline(&self.server.data)?, reading.end());
        }
        self.details.newest_write_ms = session.newest_write_ms()?.or(self.details.newest_write_ms);
        // Only then does the time belong to the position.
        if reading.is_at_end || reading.is_receiving {
            self.positions.now.newest_write_ms =
                self.details.newest_write_ms.or(self.positions.now.newest_write_ms);
        }
        self.standby.is_reading_wal &= !(reading.is_at_end || reading.is_receiving || reading.hold.is_some());
        self.positions.save(&self.server.data, !reading.is_receiving);
        let is_ahead = "it has acknowledged writes that the primary has lost, as after a restore from a snapshot. Save them if you need them, \
                        for example with `pg_dump` on this host, and then run `palisade replica rebuild`";
        let is_there = |folder: &&String| self.keeps_lost_writes && std::path::Path::new(folder).exists();
        let kept = self.details.kept_aside.last().filter(is_there).map(|folder| {
            format!(
                "its old replica in {folder} has acknowledged writes that the primary lacks, as after a restore from a snapshot. Save them if you need them, and then remove that folder"
            )
        });
        self.problems.set(Problem::Ahead, self.positions.now.is_ahead.then(|| is_ahead.to_owned()).or(kept));
        Ok(())
    }

    fn look_at_stopped(
        &mut self,
        settings: &CopySettings,
        file: &CopyFile,
        agent: &Agent,
    ) -> Result<(), String> {
        let now = Instant::now();
        self.details.cannot_take_over = Some("PostgreSQL is not running".to_owned());
        self.problems.set(Problem::Replay, None);
        // An administrator may exchange the data of a stopped server.
        if self.positions.save(&self.server.data, true) {
            self.positions = StoredPositions::read(&self.server.data, settings.me);
        }
        self.standby.is_reading_wal = false;
        if self.removes_old {
            return Ok(());
        }
        if !file.is_made {
            if let Some(host) = self.following.filter(|_| now >= self.standby.next_start) {
                self.standby.next_start = now + RETRY_DELAYS.1;
                self.details.does = format!("has to be rebuilt from {}", self.name(host));
                self.cannot_follow(agent);
            }
            return Ok(());
        }
        // A start as a standby would empty the unlogged tables, although this host may well be the next primary.
        if self.following.is_none() && self.server.is_stopped_primary() {
            "is stopped".clone_into(&mut self.details.does);
            self.standby.answered = now;
            self.details.cannot_take_over = self
                .server
                .cluster
                .setting("port")
                .map_err(String::from)
                .and(probe::has_room(&self.server))
                .err();
            self.details.takeover_ms = u64::try_from(QUICKEST_TAKEOVER.as_millis()).ok();
            let stopped = std::fs::metadata(self.server.data.join("global/pg_control"))
                .and_then(|file| file.modified());
            self.details.newest_write_ms =
                stopped.ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());
            return Ok(());
        }
        let fails_to_start = self.standby.retry_delay > RETRY_DELAYS.0 * 2;
        self.standby.is_reading_wal = !fails_to_start;
        if fails_to_start {
            let state = "PostgreSQL does not start";
            let why = self
                .standby
                .start_error
                .as_ref()
                .map_or_else(|| self.server.with_last_error(state), |why| format!("{state}: {why}"));
            self.details.does.clone_from(&why);
            self.details.cannot_take_over = Some(state.to_owned());
            self.problems.set(Problem::Start, Some(why));
        }
        if !self.is_time_to_start() {
            return Ok(());
        }
        // After a switchover, the new primary's commits wait for this start, so the trial runs beside it.
        let is_first = self.standby.retry_delay == RETRY_DELAYS.0 && !self.server.is_restored();
        let control = self.server.cluster.control(&self.server.data).ok();
        let handed_over =
            control.filter(|control| is_first && control.state == State::StoppedPrimary).zip(self.following);
        if let Some((control, primary)) = &handed_over {
            let end = Lsn(control.checkpoint.0 + RECORD_HEAD_BYTES);
            self.standby.inquiry = Some((*primary, None, self.begin_inquiry(settings, *primary, end)));
        }
        self.standby.retry_later();
        let started = self.prepare_start(settings).and_then(|()| self.server.start(handed_over.is_some()));
        self.standby.start_error = started.clone().err();
        started
    }

    pub(super) fn prepare_start(&mut self, settings: &CopySettings) -> Result<(), String> {
        self.server.end_orphans();
        self.server.read_port();
        self.server.configure(settings, self.following, &WaitsFor::NotPromoted)
    }

    /// The server runs, and does not let the keeper in. Returns why.
    fn look_without_session(&mut self, failure: Failure, file: &CopyFile, agent: &Agent) -> String {
        if self.standby.answered.elapsed() > LASTS {
            if let Failure::Refused(why) | Failure::Crowded(why) = &failure {
                self.standby.is_reading_wal = false;
                self.details.cannot_take_over = Some("Palisade cannot log in to PostgreSQL".to_owned());
                self.problems.set(Problem::Login, Some(probe::refusal_in_words(why)));
            } else if matches!(failure, Failure::Broken(_))
                && self.standby.answered.elapsed() > HANG_TIMEOUT
                && self.server.running().is_some_and(|running| !takes_connections(&running))
            {
                eprintln!("the standby hangs, so it is killed and started again");
                self.server.kill();
            } else {
                self.details.does = self.server.with_last_error("PostgreSQL is starting");
                // A new copy answers only when it has read the WAL that was written while it was made.
                let error = self.server.cluster.last_error(&self.server.data);
                if file.state == CopyState::Partial
                    && error.is_some_and(|error| error.contains("has already been removed"))
                {
                    self.cannot_follow(agent);
                }
            }
        }
        failure.into()
    }

    /// A standby restarts by itself where a primary would interrupt its clients.
    fn must_restart(
        &mut self,
        session: &mut Session,
        settings: &CopySettings,
        reading: Reading,
    ) -> Result<bool, String> {
        // Clients could not connect after a takeover, for example. The next start corrects that.
        if self.server.pid() != self.standby.checked_as {
            if session.breaks_a_rule()? {
                return Ok(true);
            }
            self.standby.checked_as = self.server.pid();
        }
        // For a new backup, so that it archives after a takeover.
        if settings.archive.is_some() && session.lacks_archiver()? {
            return Ok(true);
        }
        // PostgreSQL pauses when the primary has started with higher values than this server has.
        if reading.hold == Some(Hold::Paused) {
            for (name, minimum) in self.server.cluster.control(&self.server.data)?.minimums {
                if session.value(&format!("show {name}"))?.parse().is_ok_and(|value: u32| value < minimum) {
                    return Ok(true);
                }
            }
        }
        // The primary may have started with another port.
        let is_cut_off = self.following.is_some()
            && !reading.is_receiving
            && self.standby.replay.idle_for(Instant::now()) > LASTS;
        Ok(is_cut_off && self.server.read_port())
    }

    /// Whether the running standby could take over, and how soon.
    fn ask_standby(
        &mut self,
        session: &mut Session,
        settings: &CopySettings,
        reading: Reading,
    ) -> Result<(), String> {
        let now = Instant::now();
        self.source = None;
        self.forget_crash();
        self.standby.replay.take(reading, now);
        self.guard.look(&self.server, session)?;
        if reading.is_receiving && retention::adjust(&self.server, session, false)? {
            self.server.configure(settings, self.following, &WaitsFor::NotPromoted)?;
        }
        let (collation, room) = (self.other_collation(session)?, probe::has_room(&self.server).err());
        self.details.cannot_take_over =
            collation.as_ref().map(|_| "this host sorts text in another way".to_owned()).or(room.clone());
        if self.standby.replay.is_stalled(now) {
            self.details.cannot_take_over = Some("its replay of the WAL stands still".to_owned());
        }
        self.details.replay_behind_bytes = Some(reading.behind_bytes());
        self.details.takeover_ms = self.standby.replay.takeover().as_millis().try_into().ok();
        (self.standby.answered, self.standby.retry_delay) = (now, RETRY_DELAYS.0);
        for (kind, what) in [
            (Problem::Start, None),
            (Problem::Login, None),
            (Problem::Settings, self.guard.problem()),
            (Problem::Collation, collation),
            (Problem::Room, room),
            (Problem::Replay, self.standby.replay.problem(now)),
        ] {
            self.problems.set(kind, what);
        }
        Ok(())
    }

    /// Whether the running standby follows the primary.
    fn look_at_stream(
        &mut self,
        session: &mut Session,
        settings: &CopySettings,
        file: &CopyFile,
        reading: Reading,
        agent: &Agent,
    ) -> Result<(), String> {
        let Some(primary) = self.following else {
            "waits for a primary".clone_into(&mut self.details.does);
            return Ok(());
        };
        let (name, idle) = (self.name(primary), self.standby.replay.idle_for(Instant::now()));
        let is_on_trial = self.server.is_on_trial.load(Ordering::Relaxed);
        self.details.does = match (reading.hold.filter(|_| idle > Duration::ZERO), reading.is_receiving) {
            (Some(Hold::Paused), _) => "its replay is paused".to_owned(),
            (Some(Hold::Queries), _) => "its replay waits for a query".to_owned(),
            (None, _) if self.positions.now.is_ahead => format!("keeps writes that {name} has lost"),
            (None, true) => format!("follows {name}"),
            (None, false) if idle > LASTS => {
                match self.standby.inquiry_error.as_ref().filter(|_| is_on_trial) {
                    Some(why) => format!("waits for {name}, to compare their WAL: {why}"),
                    None => self.server.with_last_error(&format!("waits for {name}")),
                }
            }
            (None, false) => format!("waits for {name}"),
        };
        match self.inquire(settings, primary, reading, is_on_trial) {
            Some(Ok(Lineage::Ahead)) => {
                self.positions.now.is_ahead = true;
                // The primary's WAL would overwrite this copy's own.
                if !self.server.is_on_trial.swap(true, Ordering::Relaxed) {
                    self.server.configure(settings, Some(primary), &WaitsFor::NotPromoted)?;
                }
            }
            Some(Ok(Lineage::Outdated(why))) => {
                self.details.does = format!("has to be rebuilt from {name}, because {why}");
                eprintln!("the replica {}", self.details.does);
                self.cannot_follow(agent);
            }
            Some(Ok(Lineage::Follows(timeline))) if is_on_trial => {
                // SAFE-13: the source is on the disk before its first commit arrives, because the host may fail before the next look.
                let position = WalPosition { system: session.system()?, timeline, lsn: reading.replayed.0 };
                self.positions.now.begin_to_follow(primary, position);
                self.positions.save_and_wait(&self.server.data);
                self.server.is_on_trial.store(false, Ordering::Relaxed);
                let connected = self.server.configure(settings, Some(primary), &WaitsFor::NotPromoted);
                connected.inspect_err(|_| self.server.is_on_trial.store(true, Ordering::Relaxed))?;
            }
            Some(Err(why)) => self.standby.inquiry_error = Some(why),
            Some(Ok(Lineage::Follows(_))) | None => {}
        }
        if !reading.is_receiving {
            return Ok(());
        }
        if settings.reports_age
            && let Some(ms) = session.age_ms()?
        {
            agent.report(CopyReport::Behind { ms });
        }
        if file.state == CopyState::Partial && self.positions.now.source == Some(primary) {
            // It answers, so it has all that it needs for a start. SAFE-13: its source is on the disk before it counts.
            self.positions.save_and_wait(&self.server.data);
            self.write_file(CopyFile::new(settings.me, CopyState::Usable, SyncSet::default()))?;
            self.report(settings.me, agent)?;
        }
        Ok(())
    }

    /// The primary's answer about the present position, once it is there. The primary is asked on a thread, because it may be dead, and a
    /// takeover must not wait.
    fn inquire(
        &mut self,
        settings: &CopySettings,
        primary: HostId,
        reading: Reading,
        is_on_trial: bool,
    ) -> Option<Answer> {
        let (now, standby) = (Instant::now(), &mut self.standby);
        if let Some((host, position, answer)) = &standby.inquiry {
            let (is_current, answer) = (
                *host == primary && position.is_none_or(|position| position == reading.replayed),
                answer.try_recv(),
            );
            if answer != Err(TryRecvError::Empty) {
                let is_urgent =
                    is_on_trial && !matches!(answer, Ok(Ok(Lineage::Outdated(_) | Lineage::Ahead)));
                let delay = if is_urgent { TRIAL_RETRY_DELAY } else { NO_WAL_TIMEOUT };
                (standby.inquiry, standby.next_inquiry) = (None, now + delay);
            }
            return answer.ok().filter(|_| is_current);
        }
        let is_stuck = reading.hold.is_none() && standby.replay.idle_for(now) >= NO_WAL_TIMEOUT;
        let is_due = if is_on_trial { reading.is_at_end } else { is_stuck };
        if is_due && now >= standby.next_inquiry {
            let answer = self.begin_inquiry(settings, primary, reading.replayed);
            self.standby.inquiry = Some((primary, Some(reading.replayed), answer));
        }
        None
    }

    fn begin_inquiry(&self, settings: &CopySettings, primary: HostId, end: Lsn) -> Receiver<Answer> {
        let (server, settings, positions) =
            (self.server.clone(), settings.clone(), self.positions.now.clone());
        let (sender, answer) = channel();
        std::thread::spawn(move || {
            let (seen_on, is_ahead) = (&positions.seen_on, positions.is_ahead);
            let seen = seen_on.get(&primary).or(seen_on.values().find(|_| is_ahead));
            let remote = Remote::new(&server, &settings, primary);
            sender.send(
                remote.and_then(|mut remote| lineage::examine(&server, &mut remote, end, seen, &positions)),
            )
        });
        answer
    }

    /// After an upgrade of the operating system, a copy can sort text in another way than its indexes.
    pub(super) fn other_collation(&self, session: &mut Session) -> Result<Option<String>, String> {
        let accepted = self.server.config.join(OTHER_COLLATIONS_FILE);
        Ok(session.other_collation()?.filter(|_| !accepted.exists()).map(|other| {
            format!(
                "the C library of this host may sort text in another way ({other}), so PostgreSQL could miss rows here. Upgrade both hosts, \
                 or accept it with `touch {}`, and run `reindexdb --all` after the failover",
                accepted.display()
            )
        }))
    }
}
