//! The server accepts no writes: when it starts, when it may connect to the primary, and when its data is replaced.

use std::time::{Duration, Instant};

use nix::unistd::Pid;
use palisade_core::action::ReplicaReport;
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{
    KeeperRole, KeeperStep, LocalReplicaState, ReplicaMachine, ServerProcess, StartMode, StoppedData,
};
use crate::postgres::followers::STANDBY_ARRIVAL_TIMEOUT;
use crate::postgres::lineage::Lineage;
use crate::postgres::reinitialise::OldDataPolicy;
use crate::postgres::replay;
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::{SaveUrgency, SeenPositions};
use crate::replica_file::ReplicaFile;

/// The time between two attempts to start a server, or to rebuild a replica. It doubles from the first value to the second.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// A primary writes every second. If a standby applies nothing for so long, the primary is asked whether this standby can follow it at all.
const NO_WAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The primary's commits may wait for a replica on trial, so the primary is asked again soon.
const TRIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// So much of a record has its checksum, also if the header of a page lies in between.
const RECORD_HEAD_BYTES: u64 = 64;
/// The archiver of a previous primary is ended if one file takes longer. There is no standby until then.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(120);
/// In strict mode, the commits of the new primary wait for this replica.
const STRICT_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The new primary does not wait for a previous one that has been archiving for longer.
const ARCHIVE_PATIENCE: Duration = Duration::from_millis(300);

pub(in crate::postgres) struct StandbyRole {
    pub(in crate::postgres) link: PrimaryLink,
    /// When it got its link.
    linked: Instant,
    inquiry: Inquiry,
    next_start: Instant,
    retry_delay: Duration,
    /// The process of the server that has received WAL. Its data cannot have been exchanged since.
    pub(super) streaming_pid: Option<Pid>,
    archiving: Option<Archiving>,
    /// Whether the settings have to be written again.
    is_unwritten: bool,
}

pub(in crate::postgres) struct RebuildingRole {
    /// The host that the replica is to follow afterwards.
    pub(super) primary: HostId,
    /// The pause after a failure.
    retry_delay: Duration,
}

/// How a standby stands to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum PrimaryLink {
    /// The agent has named no primary.
    NoPrimary,
    /// SAFE-13: a replica that may be ahead of a new primary does not connect until its WAL was compared with the primary's. PostgreSQL
    /// itself would take its first report for a confirmation of commits. And if two hosts were promoted at the same position, their
    /// timelines have the same number, so the replica would overwrite its own WAL and go on with other data.
    AwaitingComparison(HostId),
    Connected(HostId),
    /// It cannot follow this primary. The agent orders a rebuild when no host needs the data any more.
    NeedsRebuild(HostId),
    /// An operator wants the data removed before it is copied anew. The server stays stopped until then.
    RebuildOrdered(Option<HostId>),
}

/// The question to the primary whether this replica can follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Inquiry {
    NotBefore(Instant),
    /// About this position. `None`: about the last record of a stopped primary.
    UnderWay(Option<Lsn>),
}

/// A previous primary has written its last checkpoint, and only its archiver goes on.
#[derive(Clone, Copy)]
struct Archiving {
    since: Instant,
    files_left: usize,
    progressed: Instant,
}

pub(in crate::postgres) enum StandbyReading {
    /// It accepts writes, although this keeper has not promoted it.
    UnexpectedPrimary(SyncStandbys),
    /// `has_files`: the primary was asked for its configuration.
    Stopped {
        data: StoppedData,
        has_files_for_start: bool,
    },
    OnlyArchiving {
        files_left: usize,
    },
    /// It starts, or refuses the keeper's login.
    NotResponding,
    Hung,
    /// A new replica will never get or apply the WAL that it needs for its first start.
    LacksWal,
    Responding(StreamReading),
}

/// A standby that answers.
pub(in crate::postgres) struct StreamReading {
    pub(in crate::postgres) pid: Pid,
    pub(in crate::postgres) system_identifier: String,
    pub(in crate::postgres) replay: replay::ReplayReading,
    /// The newest timeline on its disk.
    pub(in crate::postgres) newest_local_timeline: u32,
    pub(in crate::postgres) newest_write_ms: Option<u64>,
    /// For how long it has applied nothing.
    pub(in crate::postgres) replay_idle_for: Duration,
    /// One of its settings needs a restart, or its replay is stuck.
    pub(in crate::postgres) must_restart: bool,
    /// The result of [`KeeperStep::CompareWithPrimary`]. An error if the primary has not answered.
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

    /// The host that the server's settings are to name.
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
            linked: now,
            inquiry: Inquiry::NotBefore(now),
            next_start: now,
            retry_delay: RETRY_DELAYS.0,
            streaming_pid: None,
            archiving: None,
            is_unwritten: false,
        }
    }

    /// Whether a stopped server is to start as a standby, now or after a pause.
    pub(in crate::postgres) fn should_start(&self, file: &ReplicaFile, data: &StoppedData) -> bool {
        match (self.link, data) {
            // A standby would ignore the target of the recovery.
            (PrimaryLink::RebuildOrdered(_), _) | (_, StoppedData::PreparedRecovery) => false,
            // That would empty the unlogged tables, although this host may well be the next primary.
            (PrimaryLink::NoPrimary, StoppedData::StoppedPrimary(_)) => false,
            // An administrator is unpacking it.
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

    /// Ends the pause after a failed start.
    pub(in crate::postgres) fn retry_at_once(&mut self, now: Instant) {
        self.next_start = now;
    }

    pub(in crate::postgres) fn is_failing_to_start(&self) -> bool {
        self.retry_delay > RETRY_DELAYS.0 * 2
    }

    /// Whether a new primary is to go on without this replica for the time being.
    pub(in crate::postgres) fn is_archiving(&self, now: Instant) -> bool {
        self.archiving.is_some_and(|archiving| now > archiving.since + ARCHIVE_PATIENCE)
    }

    /// The commits of a new primary wait until this replica has passed its trial.
    pub(super) fn are_clients_waiting(&self, now: Instant) -> bool {
        matches!(self.link, PrimaryLink::AwaitingComparison(_)) && now < self.linked + STANDBY_ARRIVAL_TIMEOUT
    }

    pub(super) fn handle_failed_step(&mut self, now: Instant) {
        // The step that begins it may have been left out.
        self.inquiry = Inquiry::NotBefore(now);
        self.is_unwritten = true;
    }

    fn retry_later(&mut self, now: Instant) {
        self.next_start = now + self.retry_delay;
        self.retry_delay = RETRY_DELAYS.1.min(self.retry_delay * 2);
    }

    fn cannot_follow(&mut self) -> Vec<KeeperStep> {
        let (PrimaryLink::AwaitingComparison(host)
        | PrimaryLink::Connected(host)
        | PrimaryLink::NeedsRebuild(host)) = self.link
        else {
            return Vec::new();
        };
        self.link = PrimaryLink::NeedsRebuild(host);
        vec![KeeperStep::Report(ReplicaReport::CannotFollow)]
    }

    fn at_stopped(
        &mut self,
        file: &ReplicaFile,
        data: &StoppedData,
        has_files: bool,
        now: Instant,
    ) -> Vec<KeeperStep> {
        if !self.is_start_due(now) {
            return Vec::new();
        }
        if !file.has_complete_files && *data != StoppedData::PreparedRecovery && self.link.primary().is_some()
        {
            self.next_start = now + RETRY_DELAYS.1;
            return self.cannot_follow();
        }
        if !self.should_start(file, data) || !has_files {
            return Vec::new();
        }
        let is_first = self.retry_delay == RETRY_DELAYS.0;
        self.retry_later(now);
        let start = |how| KeeperStep::Start { mode: how, primary: self.link.connected_primary() };
        match (data, self.link.primary()) {
            // After a switchover, the new primary's commits wait for this start, so the trial runs beside it.
            (StoppedData::StoppedPrimary(checkpoint), Some(primary)) if is_first => {
                let end = Lsn(checkpoint.lsn + RECORD_HEAD_BYTES);
                let steps = vec![
                    KeeperStep::CompareWithPrimary { primary, wal_end: end },
                    start(StartMode::StandbyAfterSwitchover),
                ];
                self.inquiry = Inquiry::UnderWay(None);
                steps
            }
            (_, Some(_) | None) => vec![start(StartMode::Standby)],
        }
    }

    fn at_archiving(&mut self, files_left: usize, is_strict: bool, now: Instant) -> Vec<KeeperStep> {
        let is_needed = is_strict && self.link.primary().is_some();
        let archiving = self.archiving.get_or_insert(Archiving { since: now, files_left, progressed: now });
        if std::mem::replace(&mut archiving.files_left, files_left) != files_left {
            archiving.progressed = now;
        }
        let end = if is_needed {
            archiving.since + STRICT_ARCHIVE_TIMEOUT
        } else {
            archiving.progressed + ARCHIVE_TIMEOUT
        };
        if now > end { vec![KeeperStep::StopArchiver] } else { Vec::new() }
    }

    fn note_positions(&mut self, stream: &StreamReading, positions: &mut SeenPositions) -> KeeperStep {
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
        // Only then does the time belong to the position.
        if replay.is_at_wal_end || replay.is_receiving {
            positions.newest_write_ms = stream.newest_write_ms.or(positions.newest_write_ms);
        }
        KeeperStep::SavePositions(if replay.is_receiving {
            SaveUrgency::WhenDue
        } else {
            SaveUrgency::AtOnce
        })
    }

    /// Asks the primary when that is due, and acts on its answer.
    fn inquire(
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
        let (replay, is_connected) = (stream.replay, self.link.connected_primary().is_some());
        match (self.inquiry, &stream.lineage) {
            (Inquiry::UnderWay(_), None) => Vec::new(),
            (Inquiry::UnderWay(position), Some(lineage)) => {
                let is_urgent = !is_connected
                    && !matches!(
                        lineage,
                        Ok(Lineage::NeedsRebuild(_) | Lineage::AheadOfPrimary | Lineage::OlderGeneration)
                    );
                let delay = if is_urgent { TRIAL_RETRY_DELAY } else { NO_WAL_TIMEOUT };
                self.inquiry = Inquiry::NotBefore(now + delay);
                if position.is_some_and(|position| position != replay.replayed) {
                    return Vec::new();
                }
                self.take_lineage(primary, lineage, stream, positions)
            }
            (Inquiry::NotBefore(due), _) => {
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
                self.inquiry = Inquiry::UnderWay(Some(replay.replayed));
                vec![KeeperStep::CompareWithPrimary { primary, wal_end: replay.replayed }]
            }
        }
    }

    fn take_lineage(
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
                // The primary's WAL would overwrite this replica's own.
                if link == self.link { Vec::new() } else { vec![self.link.configure_step()] }
            }
            (Ok(Lineage::OlderGeneration), _) => {
                positions.is_ahead_of_primary = true;
                // The mark must be on the disk before the rebuild, which sets the data aside because of it.
                let mut steps = vec![KeeperStep::SavePositions(SaveUrgency::AndWait)];
                let reports = self.cannot_follow();
                steps.push(self.link.configure_step());
                steps.extend(reports);
                steps
            }
            (Ok(Lineage::NeedsRebuild(_)), _) => self.cannot_follow(),
            // SAFE-13: the primary may return with other data.
            (Err(_), PrimaryLink::NeedsRebuild(_)) => {
                self.link = PrimaryLink::AwaitingComparison(primary);
                vec![self.link.configure_step()]
            }
            (Ok(Lineage::CanFollow(_)), PrimaryLink::Connected(_)) | (Err(_), _) => Vec::new(),
            (Ok(Lineage::CanFollow(timeline)), _) => {
                let mut steps =
                    Vec::from_iter(positions.wal_source.is_none().then_some(KeeperStep::RecordArchiveGap));
                let (system, lsn) = (stream.system_identifier.clone(), stream.replay.replayed.0);
                positions.begin_to_follow(
                    primary,
                    WalPosition { system_identifier: system, timeline: *timeline, lsn },
                );
                self.link = PrimaryLink::Connected(primary);
                // SAFE-13: the source is on the disk before its first commit arrives, because the host may fail before the next reading.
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
            StandbyReading::UnexpectedPrimary(waits_for) => self.adopt_primary(waits_for, now),
            StandbyReading::Stopped { data, has_files_for_start: has_files } => {
                standby.at_stopped(file, data, *has_files, now)
            }
            StandbyReading::OnlyArchiving { files_left } => {
                standby.at_archiving(*files_left, self.settings.is_synchronous_strict, now)
            }
            StandbyReading::NotResponding => Vec::new(),
            StandbyReading::Hung => vec![KeeperStep::Kill("the standby hangs".to_owned())],
            StandbyReading::LacksWal => standby.cannot_follow(),
            StandbyReading::Responding(stream) => self.at_stream(file, stream, now),
        });
        steps
    }

    fn at_stream(&mut self, file: &ReplicaFile, stream: &StreamReading, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Standby(standby) = &mut self.role else { return Vec::new() };
        let mut steps = vec![standby.note_positions(stream, &mut self.positions)];
        if stream.must_restart {
            standby.next_start = now;
            standby.inquiry = Inquiry::NotBefore(now);
            steps.push(KeeperStep::Stop);
            return steps;
        }
        standby.retry_delay = RETRY_DELAYS.0;
        self.recovery_deadline = None;
        steps.push(KeeperStep::SetYieldRecoveryMarker(false));
        if std::mem::take(&mut standby.is_unwritten) {
            steps.extend([KeeperStep::SavePositions(SaveUrgency::AndWait), standby.link.configure_step()]);
        }
        steps.extend(standby.inquire(stream, &mut self.positions, now));
        let source = standby.link.connected_primary().filter(|_| stream.replay.is_receiving);
        if file.state == ReplicaState::Partial && source.is_some() && source == self.positions.wal_source {
            // It answers, so it has all that it needs for a start. SAFE-13: its source is on the disk before it counts.
            let file = ReplicaFile::new(self.settings.local_host, ReplicaState::Usable, SyncSet::default());
            steps.extend([
                KeeperStep::SavePositions(SaveUrgency::AndWait),
                KeeperStep::WriteReplicaFile(file.clone()),
            ]);
            steps.extend(self.report_file_if_changed(&file));
        }
        steps
    }

    pub(super) fn follow(
        &mut self,
        host: HostId,
        found: &LocalReplicaState,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let is_new = match found.server {
            ServerProcess::Primary | ServerProcess::UnexpectedPrimary(_) => return Vec::new(),
            // A known primary may have been rolled back while this server was stopped.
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
                    _ if is_new && may_be_ahead(&found.file) => PrimaryLink::AwaitingComparison(host),
                    PrimaryLink::NoPrimary
                    | PrimaryLink::AwaitingComparison(_)
                    | PrimaryLink::Connected(_)
                    | PrimaryLink::NeedsRebuild(_) => PrimaryLink::Connected(host),
                };
                standby.linked = now;
                standby.next_start = now;
                standby.inquiry = Inquiry::NotBefore(now);
                steps.push(standby.link.configure_step());
            }
            KeeperRole::Rebuilding(rebuilding) => rebuilding.primary = host,
            KeeperRole::Promoting(_) | KeeperRole::Primary(_) => {}
        }
        steps
    }

    /// An operator has the replica rebuilt.
    pub(super) fn handle_rebuild_order(&mut self) -> Vec<KeeperStep> {
        let KeeperRole::Standby(standby) = &mut self.role else { return Vec::new() };
        standby.link = PrimaryLink::RebuildOrdered(standby.link.primary());
        vec![KeeperStep::Stop, KeeperStep::Report(ReplicaReport::CannotFollow)]
    }

    /// `keeps_old`: this host was the primary of an older generation.
    pub(super) fn rebuild(
        &mut self,
        from: HostId,
        keeps_old: bool,
        found: &LocalReplicaState,
    ) -> Vec<KeeperStep> {
        // The engine takes the data for partial from this order on.
        self.reported_file = None;
        let KeeperRole::Standby(standby) = &self.role else { return Vec::new() };
        // SAFE-13: clients were told of the writes of a primary that has waited for no standby.
        let was_alone = self.positions.was_unreplicated_primary;
        // If it has followed another primary since, that host has all of its writes.
        let has_own_writes =
            keeps_old && found.file.has_complete_files && self.positions.wal_source.is_none();
        let is_discarded = found.file.set_aside_name.is_some();
        let old = match standby.link {
            // An order that comes late must not spoil the replica that was just made.
            PrimaryLink::NoPrimary | PrimaryLink::AwaitingComparison(_) | PrimaryLink::Connected(_) => {
                return Vec::new();
            }
            _ if has_own_writes || is_discarded || found.is_corrupt => OldDataPolicy::Keep,
            PrimaryLink::RebuildOrdered(_) => OldDataPolicy::Remove,
            PrimaryLink::NeedsRebuild(_) if was_alone || self.positions.is_ahead_of_primary => {
                OldDataPolicy::Keep
            }
            PrimaryLink::NeedsRebuild(_) => OldDataPolicy::Rewind,
        };
        let was_primary = found.file.state == ReplicaState::Usable && self.positions.wal_source.is_none();
        // With `max_loss`, the configuration accepts such a loss. Debian's own database on a new host has never had the workload's clients.
        let has_lost_writes = was_alone
            && found.file.has_complete_files
            && old == OldDataPolicy::Keep
            && !self.settings.reports_data_age;
        self.role =
            KeeperRole::Rebuilding(RebuildingRole { primary: from, retry_delay: standby.retry_delay });
        self.positions = SeenPositions::new(self.settings.local_host);
        let mut steps = Vec::from_iter(was_primary.then_some(KeeperStep::RecordArchiveGap));
        steps.push(KeeperStep::Rebuild { source_host: from, old_data: old, has_lost_writes });
        steps
    }

    /// A rebuild has ended, and has left this file beside the data, if that can be read.
    pub(in crate::postgres) fn end_rebuild(
        &mut self,
        has_failed: bool,
        file: Option<&ReplicaFile>,
        now: Instant,
    ) {
        let KeeperRole::Rebuilding(RebuildingRole { primary, retry_delay }) = self.role else { return };
        let link = if file.is_none_or(may_be_ahead) {
            PrimaryLink::AwaitingComparison(primary)
        } else {
            PrimaryLink::Connected(primary)
        };
        let mut standby = StandbyRole::new(link, now);
        if has_failed {
            standby.retry_delay = retry_delay;
            standby.retry_later(now);
        }
        self.role = KeeperRole::Standby(standby);
    }
}

/// A new replica has no WAL of its own, and answers only after it has connected.
pub(in crate::postgres) fn may_be_ahead(file: &ReplicaFile) -> bool {
    file.state == ReplicaState::Usable || file.sync_set.written_by.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_a_stopped_standby_is_compared_with_its_known_primary_too() {
        let ([me, primary], now) = ([0, 1].map(|number| HostId::new(number).unwrap()), Instant::now());
        let settings = serde_json::from_str(r#"{"me":0,"hosts":{},"password":""}"#).unwrap();
        let mut replica = ReplicaMachine::new(settings, SeenPositions::new(me), now);
        replica.positions.wal_source = Some(primary);
        let running = ServerProcess::Standby { pid: Pid::from_raw(7), primary: Some(primary) };
        for (server, link) in [
            (running, PrimaryLink::Connected(primary)),
            (ServerProcess::Stopped, PrimaryLink::AwaitingComparison(primary)),
        ] {
            let found = LocalReplicaState {
                file: ReplicaFile::for_origin(me),
                server,
                is_corrupt: false,
                awaits_recovery: false,
            };
            assert_eq!(replica.follow(primary, &found, now).last(), Some(&link.configure_step()));
        }
    }
}
