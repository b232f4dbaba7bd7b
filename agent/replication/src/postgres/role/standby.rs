//! The state machine for a server that does not accept writes. It decides when the server starts, when it may
//! connect to the primary, and when its data has to be rebuilt.
//!
//! The central rule (SAFE-13) is that acknowledged writes are never discarded silently. A replica that may
//! have WAL of its own is therefore compared with the primary before it connects (see `lineage.rs`).
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. The *replica
//! file* is Palisade's metadata file in the data directory, which records whether the data is usable. A new
//! *generation* of the data begins whenever an operator deliberately gives up writes, for example by
//! restoring a backup.

mod rebuild;

use std::time::{Duration, Instant};

use nix::unistd::Pid;
use palisade_core::action::ReplicaReport;
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

pub(in crate::postgres) use self::rebuild::{RebuildEnd, RebuildingRole};
use super::{
    KeeperRole, KeeperStep, LocalReplicaState, ReplicaMachine, ServerProcess, StartMode, StoppedData,
};
use crate::postgres::followers::STANDBY_ARRIVAL_TIMEOUT;
use crate::postgres::lineage::Lineage;
use crate::postgres::replay;
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::{SaveUrgency, SeenPositions};
use crate::replica_file::ReplicaFile;

/// The delay between attempts to start the server or to rebuild the replica. It doubles after each failure.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
/// A primary writes every second. If a standby replays nothing for this long, its WAL is compared with the
/// primary's to see whether it can follow at all.
const NO_WAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before an inconclusive comparison is repeated. It is short, because the primary's commits may be
/// waiting for this replica.
const COMPARISON_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The length of a prefix of a WAL record that is sure to include the record's checksum, even if a page
/// header interrupts the record.
const RECORD_HEAD_BYTES: u64 = 64;
/// The archiver of a former primary is stopped if one file takes longer than this. The host cannot be a
/// standby until the archiver has exited.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(120);
/// The total time that the archiver gets with `synchronous_strict`, because the new primary's commits wait
/// for this replica.
const STRICT_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The new primary stops waiting for a former one that has been archiving for longer than this.
const ARCHIVE_GRACE_PERIOD: Duration = Duration::from_millis(300);

pub(in crate::postgres) struct StandbyRole {
    pub(in crate::postgres) link: PrimaryLink,
    /// When `link` was last set by an order.
    linked_at: Instant,
    comparison: Comparison,
    next_start: Instant,
    retry_delay: Duration,
    /// The pause after a failed rebuild. It is separate from `retry_delay`, because the old replica may start
    /// successfully between two attempts.
    rebuild_retry_delay: Duration,
    /// The server process that has received WAL. The data directory cannot have been replaced while this
    /// process is running.
    pub(super) streaming_pid: Option<Pid>,
    archiving: Option<ArchivingProgress>,
    /// Whether the settings have to be written again.
    needs_reconfigure: bool,
}

/// The relation of a standby to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum PrimaryLink {
    /// The agent has not said which host is the primary.
    NoPrimary,
    /// The replica may be ahead of this primary, and does not connect until their WAL has been compared.
    /// Connecting earlier could lose acknowledged writes (SAFE-13) in two ways. The primary would mistake the
    /// replica's first position report for a confirmation of its own commits. And if both hosts were promoted
    /// at the same position, their timelines have the same number, so the replica would overwrite its own WAL
    /// with the primary's.
    AwaitingComparison(HostId),
    Connected(HostId),
    /// The replica cannot follow this primary. The agent orders a rebuild once no host needs the data any
    /// more.
    NeedsRebuild(HostId),
    /// An operator has asked for the data to be removed and copied again. The server stays stopped until
    /// then.
    RebuildOrdered(Option<HostId>),
}

/// The state of the WAL comparison that tells whether this replica can follow the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    NotBefore(Instant),
    /// A comparison up to this replay position is running. `None` means that this replica is a former primary
    /// that is still starting, and the comparison ends at its shutdown checkpoint.
    Running(Option<Lsn>),
}

/// The progress of a former primary that has written its last checkpoint, and is still archiving.
#[derive(Clone, Copy)]
struct ArchivingProgress {
    since: Instant,
    files_left: usize,
    last_progress_at: Instant,
}

pub(in crate::postgres) enum StandbyReading {
    /// The server accepts writes, although this keeper has not promoted it.
    UnexpectedPrimary(SyncStandbys),
    /// No server is running. `has_files_for_start` means that the attempt to fetch the primary's
    /// configuration has finished.
    Stopped {
        data: StoppedData,
        has_files_for_start: bool,
    },
    OnlyArchiving {
        files_left: usize,
    },
    /// The server is starting, or refuses the keeper's login.
    NotResponding,
    Hung,
    /// A new replica will never be able to get or replay the WAL that it needs for its first start.
    LacksWal,
    Responding(StreamReading),
}

/// A reading of a standby that answers queries.
pub(in crate::postgres) struct StreamReading {
    pub(in crate::postgres) pid: Pid,
    pub(in crate::postgres) system_identifier: String,
    pub(in crate::postgres) replay: replay::ReplayReading,
    pub(in crate::postgres) newest_local_timeline: u32,
    pub(in crate::postgres) newest_write_ms: Option<u64>,
    /// The time since the replay last made progress.
    pub(in crate::postgres) replay_idle_for: Duration,
    /// Whether a setting needs a restart, or the replay is stuck.
    pub(in crate::postgres) must_restart: bool,
    /// The result of [`KeeperStep::CompareWithPrimary`], which is an error if the primary has not answered.
    pub(in crate::postgres) lineage: Option<Result<Lineage, String>>,
}

impl PrimaryLink {
    pub(in crate::postgres) fn primary(self) -> Option<HostId> {
        match self {
            Self::NoPrimary => None,
            Self::AwaitingComparison(host) | Self::Connected(host) | Self::NeedsRebuild(host) => Some(host),
            Self::RebuildOrdered(host) => host,
        }
    }

    /// Returns the host that the server should be configured to stream from.
    pub(in crate::postgres) fn connected_primary(self) -> Option<HostId> {
        if let Self::Connected(host) = self { Some(host) } else { None }
    }

    pub(super) fn configure_step(self) -> KeeperStep {
        KeeperStep::Configure { primary: self.connected_primary(), sync_standbys: SyncStandbys::NotPromoted }
    }
}

impl StandbyRole {
    pub(super) fn new(link: PrimaryLink, now: Instant) -> Self {
        Self {
            link,
            linked_at: now,
            comparison: Comparison::NotBefore(now),
            next_start: now,
            retry_delay: MIN_RETRY_DELAY,
            rebuild_retry_delay: MIN_RETRY_DELAY,
            streaming_pid: None,
            archiving: None,
            needs_reconfigure: false,
        }
    }

    /// Whether a stopped server should be started as a standby, now or after the retry delay.
    pub(in crate::postgres) fn should_start(&self, file: &ReplicaFile, data: &StoppedData) -> bool {
        match (self.link, data) {
            // A standby would ignore the target of a prepared recovery.
            (PrimaryLink::RebuildOrdered(_), _) | (_, StoppedData::PreparedRecovery) => false,
            // A start as a standby would empty the unlogged tables, although this host may well be the next
            // primary.
            (PrimaryLink::NoPrimary, StoppedData::StoppedPrimary(_)) => false,
            // An administrator may still be unpacking the backup.
            (PrimaryLink::NoPrimary, StoppedData::UnstartedBaseBackup)
                if file.state == ReplicaState::Usable =>
            {
                false
            }
            (
                PrimaryLink::NoPrimary
                | PrimaryLink::AwaitingComparison(_)
                | PrimaryLink::Connected(_)
                | PrimaryLink::NeedsRebuild(_),
                _,
            ) => file.has_complete_files,
        }
    }

    pub(in crate::postgres) fn is_start_due(&self, now: Instant) -> bool {
        now >= self.next_start
    }

    /// Cancels the delay after a failed start.
    pub(in crate::postgres) fn retry_at_once(&mut self, now: Instant) {
        self.next_start = now;
    }

    pub(in crate::postgres) fn is_failing_to_start(&self) -> bool {
        self.retry_delay > MIN_RETRY_DELAY * 2
    }

    /// Whether this replica has been archiving for so long that the new primary should stop waiting for it.
    pub(in crate::postgres) fn is_archiving(&self, now: Instant) -> bool {
        self.archiving.is_some_and(|archiving| now > archiving.since + ARCHIVE_GRACE_PERIOD)
    }

    /// Whether the commits of a new primary are probably waiting for the comparison of this replica's WAL.
    pub(super) fn are_clients_waiting(&self, now: Instant) -> bool {
        matches!(self.link, PrimaryLink::AwaitingComparison(_))
            && now < self.linked_at + STANDBY_ARRIVAL_TIMEOUT
    }

    pub(super) fn handle_failed_step(&mut self, now: Instant) {
        // The step that starts the comparison may have been skipped.
        self.comparison = Comparison::NotBefore(now);
        self.needs_reconfigure = true;
    }

    fn retry_later(&mut self, now: Instant) {
        self.next_start = now + self.retry_delay;
        self.retry_delay = MAX_RETRY_DELAY.min(self.retry_delay * 2);
    }

    fn report_cannot_follow(&mut self) -> Vec<KeeperStep> {
        match self.link {
            PrimaryLink::NoPrimary => return Vec::new(),
            PrimaryLink::AwaitingComparison(host) | PrimaryLink::Connected(host) => {
                self.link = PrimaryLink::NeedsRebuild(host);
            }
            PrimaryLink::NeedsRebuild(_) | PrimaryLink::RebuildOrdered(_) => {}
        }
        vec![KeeperStep::Report(ReplicaReport::CannotFollow)]
    }

    fn handle_stopped(
        &mut self,
        file: &ReplicaFile,
        data: &StoppedData,
        has_files_for_start: bool,
        now: Instant,
    ) -> Vec<KeeperStep> {
        if !self.is_start_due(now) {
            return Vec::new();
        }
        let lacks_files = !file.has_complete_files && *data != StoppedData::PreparedRecovery;
        let is_rebuild_ordered = matches!(self.link, PrimaryLink::RebuildOrdered(_));
        if (lacks_files || is_rebuild_ordered) && self.link.primary().is_some() {
            self.next_start = now + MAX_RETRY_DELAY;
            return self.report_cannot_follow();
        }
        if !self.should_start(file, data) || !has_files_for_start {
            return Vec::new();
        }
        let is_first_attempt = self.retry_delay == MIN_RETRY_DELAY;
        self.retry_later(now);
        let start = |mode| KeeperStep::Start { mode, primary: self.link.connected_primary() };
        match (data, self.link.primary()) {
            // After a switchover, the new primary's commits wait for this start, so the comparison runs in
            // parallel with it.
            (StoppedData::StoppedPrimary(checkpoint), Some(primary)) if is_first_attempt => {
                let wal_end = Lsn(checkpoint.lsn + RECORD_HEAD_BYTES);
                let steps = vec![
                    KeeperStep::CompareWithPrimary { primary, wal_end },
                    start(StartMode::StandbyAfterSwitchover),
                ];
                self.comparison = Comparison::Running(None);
                steps
            }
            (_, Some(_) | None) => vec![start(StartMode::Standby)],
        }
    }

    fn handle_archiving(&mut self, files_left: usize, is_strict: bool, now: Instant) -> Vec<KeeperStep> {
        let is_blocking_commits = is_strict && self.link.primary().is_some();
        let archiving =
            self.archiving.get_or_insert(ArchivingProgress { since: now, files_left, last_progress_at: now });
        if std::mem::replace(&mut archiving.files_left, files_left) != files_left {
            archiving.last_progress_at = now;
        }
        let deadline = if is_blocking_commits {
            archiving.since + STRICT_ARCHIVE_TIMEOUT
        } else {
            archiving.last_progress_at + ARCHIVE_TIMEOUT
        };
        if now > deadline { vec![KeeperStep::StopArchiver] } else { Vec::new() }
    }

    fn record_positions(&mut self, stream: &StreamReading, positions: &mut SeenPositions) -> KeeperStep {
        let replay = stream.replay;
        match self.link.connected_primary().zip(replay.timeline) {
            Some((primary, timeline)) if replay.is_receiving => {
                let position = WalPosition {
                    system_identifier: stream.system_identifier.clone(),
                    timeline,
                    lsn: replay.wal_end().0,
                };
                positions.record_primary(primary, position);
                self.streaming_pid = Some(stream.pid);
            }
            Some(_) | None => positions.record_own_replay(stream.newest_local_timeline, replay.wal_end()),
        }

        // While the replay is still working through local WAL, the timestamp does not correspond to the
        // recorded position.
        if replay.is_at_wal_end || replay.is_receiving {
            positions.newest_write_ms = stream.newest_write_ms.or(positions.newest_write_ms);
        }
        KeeperStep::SavePositions(if replay.is_receiving {
            SaveUrgency::WhenDue
        } else {
            SaveUrgency::AtOnce
        })
    }

    /// Starts a comparison with the primary when one is due, and acts on its result.
    fn poll_comparison(
        &mut self,
        stream: &StreamReading,
        positions: &mut SeenPositions,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let (PrimaryLink::AwaitingComparison(primary)
        | PrimaryLink::Connected(primary)
        | PrimaryLink::NeedsRebuild(primary)) = self.link
        else {
            return Vec::new();
        };
        let replay = stream.replay;
        let is_connected = self.link.connected_primary().is_some();
        match (self.comparison, &stream.lineage) {
            (Comparison::Running(_), None) => Vec::new(),
            (Comparison::Running(position), Some(lineage)) => {
                let should_retry_soon = !is_connected
                    && !matches!(
                        lineage,
                        Ok(Lineage::NeedsRebuild(_) | Lineage::AheadOfPrimary | Lineage::OlderGeneration)
                    );
                let delay = if should_retry_soon { COMPARISON_RETRY_DELAY } else { NO_WAL_TIMEOUT };
                self.comparison = Comparison::NotBefore(now + delay);
                // The result is out of date if the replay has advanced in the meantime.
                if position.is_some_and(|position| position != replay.replayed) {
                    return Vec::new();
                }
                self.handle_lineage(primary, lineage, stream, positions)
            }
            (Comparison::NotBefore(due), _) => {
                let is_stuck = replay.blocker.is_none() && stream.replay_idle_for >= NO_WAL_TIMEOUT;
                let is_needed = match self.link {
                    PrimaryLink::AwaitingComparison(_) => replay.is_at_wal_end,
                    PrimaryLink::Connected(_)
                    | PrimaryLink::NeedsRebuild(_)
                    | PrimaryLink::NoPrimary
                    | PrimaryLink::RebuildOrdered(_) => is_stuck,
                };
                if !is_needed || now < due {
                    return Vec::new();
                }
                self.comparison = Comparison::Running(Some(replay.replayed));
                vec![KeeperStep::CompareWithPrimary { primary, wal_end: replay.replayed }]
            }
        }
    }

    fn handle_lineage(
        &mut self,
        primary: HostId,
        lineage: &Result<Lineage, String>,
        stream: &StreamReading,
        positions: &mut SeenPositions,
    ) -> Vec<KeeperStep> {
        match (lineage, self.link) {
            (Ok(Lineage::AheadOfPrimary), link) => {
                positions.is_ahead_of_primary = true;
                self.link = PrimaryLink::AwaitingComparison(primary);
                // Disconnect, because the primary's WAL would overwrite this replica's own.
                if link == self.link { Vec::new() } else { vec![self.link.configure_step()] }
            }
            (Ok(Lineage::OlderGeneration), _) => {
                positions.is_ahead_of_primary = true;
                // The flag must be on disk before the rebuild starts, because it makes the rebuild keep the
                // old data.
                let mut steps = vec![KeeperStep::SavePositions(SaveUrgency::AndWait)];
                let reports = self.report_cannot_follow();
                steps.push(self.link.configure_step());
                steps.extend(reports);
                steps
            }
            (Ok(Lineage::NeedsRebuild(_)), _) => self.report_cannot_follow(),
            // SAFE-13: the primary may come back with different data, so the earlier verdict must not lead to
            // a rebuild.
            (Err(_), PrimaryLink::NeedsRebuild(_)) => {
                self.link = PrimaryLink::AwaitingComparison(primary);
                vec![self.link.configure_step()]
            }
            (Ok(Lineage::CanFollow(_)), PrimaryLink::Connected(_)) | (Err(_), _) => Vec::new(),
            (Ok(Lineage::CanFollow(timeline)), _) => {
                let mut steps = Vec::new();
                // A replica without a WAL source was last a primary.
                if positions.wal_source.is_none() {
                    steps.push(KeeperStep::RecordArchiveGap);
                }
                let position = WalPosition {
                    system_identifier: stream.system_identifier.clone(),
                    timeline: *timeline,
                    lsn: stream.replay.replayed.0,
                };
                positions.begin_to_follow(primary, position);
                self.link = PrimaryLink::Connected(primary);
                // SAFE-13: the WAL source has to be on disk before the first commit arrives, because this
                // host may fail before the next reading.
                steps.extend([KeeperStep::SavePositions(SaveUrgency::AndWait), self.link.configure_step()]);
                steps
            }
        }
    }
}

impl ReplicaMachine {
    pub(in crate::postgres) fn handle_standby_reading(
        &mut self,
        file: &ReplicaFile,
        reading: &StandbyReading,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let mut steps = self.report_file_if_changed(file);
        if matches!(reading, StandbyReading::Stopped { data, .. } if *data != StoppedData::Standby) {
            steps.push(self.forget_wal_source());
        }

        let KeeperRole::Standby(standby) = &mut self.role else { return steps };
        if !matches!(reading, StandbyReading::OnlyArchiving { .. }) {
            standby.archiving = None;
        }

        steps.extend(match reading {
            StandbyReading::UnexpectedPrimary(sync_standbys) => self.adopt_primary(sync_standbys, now),
            StandbyReading::Stopped { data, has_files_for_start } => {
                standby.handle_stopped(file, data, *has_files_for_start, now)
            }
            StandbyReading::OnlyArchiving { files_left } => {
                standby.handle_archiving(*files_left, self.settings.is_synchronous_strict, now)
            }
            StandbyReading::NotResponding => Vec::new(),
            StandbyReading::Hung => vec![KeeperStep::Kill("the standby is hung".to_owned())],
            StandbyReading::LacksWal => standby.report_cannot_follow(),
            StandbyReading::Responding(stream) => self.handle_stream(file, stream, now),
        });
        steps
    }

    fn handle_stream(&mut self, file: &ReplicaFile, stream: &StreamReading, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Standby(standby) = &mut self.role else { return Vec::new() };
        let mut steps = vec![standby.record_positions(stream, &mut self.positions)];
        if stream.must_restart {
            standby.next_start = now;
            standby.comparison = Comparison::NotBefore(now);
            steps.push(KeeperStep::Stop);
            return steps;
        }
        standby.retry_delay = MIN_RETRY_DELAY;
        self.recovery_deadline = None;
        steps.push(KeeperStep::SetYieldRecoveryMarker(false));
        if std::mem::take(&mut standby.needs_reconfigure) {
            steps.extend([KeeperStep::SavePositions(SaveUrgency::AndWait), standby.link.configure_step()]);
        }
        steps.extend(standby.poll_comparison(stream, &mut self.positions, now));
        let is_streaming_from_source = stream.replay.is_receiving
            && standby
                .link
                .connected_primary()
                .is_some_and(|primary| self.positions.wal_source == Some(primary));
        if file.state == ReplicaState::Partial && is_streaming_from_source {
            // The server answers queries, so its data is consistent. SAFE-13: its WAL source has to be on
            // disk before the replica is reported as usable.
            let file = ReplicaFile::new(self.settings.local_host, ReplicaState::Usable, SyncSet::default());
            steps.extend([
                KeeperStep::SavePositions(SaveUrgency::AndWait),
                KeeperStep::WriteReplicaFile(file.clone()),
            ]);
            steps.extend(self.report_file_if_changed(&file));
        }
        steps
    }

    /// Handles the order to follow the primary on `host`.
    pub(super) fn follow(
        &mut self,
        host: HostId,
        local_state: &LocalReplicaState,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let is_new_primary = match local_state.server {
            ServerProcess::Primary | ServerProcess::UnexpectedPrimary(_) => return Vec::new(),
            // Even the same primary counts as new, because its disk may have been rolled back while this
            // server was stopped.
            ServerProcess::Stopped => true,
            ServerProcess::Standby { primary, .. } => primary != Some(host),
        };

        let mut steps = Vec::new();
        if let KeeperRole::Primary(_) = self.role {
            self.reset_to_standby(now);
            steps.push(KeeperStep::ReportWritesEnded);
        }
        self.recovery_deadline = None;
        steps.push(KeeperStep::SetYieldRecoveryMarker(false));

        match &mut self.role {
            KeeperRole::Standby(standby) => {
                standby.link = match standby.link {
                    PrimaryLink::RebuildOrdered(_) => PrimaryLink::RebuildOrdered(Some(host)),
                    _ if is_new_primary && may_be_ahead(&local_state.file) => {
                        PrimaryLink::AwaitingComparison(host)
                    }
                    PrimaryLink::NoPrimary
                    | PrimaryLink::AwaitingComparison(_)
                    | PrimaryLink::Connected(_)
                    | PrimaryLink::NeedsRebuild(_) => PrimaryLink::Connected(host),
                };
                standby.linked_at = now;
                standby.next_start = now;
                standby.comparison = Comparison::NotBefore(now);
                steps.push(standby.link.configure_step());
            }
            KeeperRole::Rebuilding(rebuilding) => rebuilding.primary = host,
            KeeperRole::Promoting(_) | KeeperRole::Primary(_) => {}
        }
        steps
    }
}

/// Whether the replica may have WAL that the primary lacks. A new replica has no WAL of its own, and cannot
/// be compared anyway, because it answers queries only after it has connected.
pub(in crate::postgres) fn may_be_ahead(file: &ReplicaFile) -> bool {
    file.state == ReplicaState::Usable || file.sync_set.written_by.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_a_stopped_standby_compares_its_wal_even_with_the_same_primary() {
        let [local_host, primary] = [0, 1].map(|number| HostId::new(number).unwrap());
        let now = Instant::now();
        let settings = serde_json::from_str(r#"{"me":0,"hosts":{},"password":""}"#).unwrap();
        let mut replica = ReplicaMachine::new(settings, SeenPositions::new(local_host), now);
        replica.positions.wal_source = Some(primary);
        let running = ServerProcess::Standby { pid: Pid::from_raw(7), primary: Some(primary) };
        for (server, link) in [
            (running, PrimaryLink::Connected(primary)),
            (ServerProcess::Stopped, PrimaryLink::AwaitingComparison(primary)),
        ] {
            let local_state = LocalReplicaState {
                file: ReplicaFile::for_origin(local_host),
                server,
                is_corrupt: false,
                awaits_recovery: false,
            };
            assert_eq!(replica.follow(primary, &local_state, now).last(), Some(&link.configure_step()));
        }
    }
}
