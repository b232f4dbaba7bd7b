//! The server accepts no writes: when it starts, when it may connect to the primary, and when its data is replaced.

use std::time::{Duration, Instant};

use nix::unistd::Pid;
use palisade_core::action::ReplicaReport;
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{Data, Found, Process, Replica, Role, Start, Step};
use crate::copy_file::CopyFile;
use crate::postgres::followers::ARRIVAL;
use crate::postgres::lineage::Lineage;
use crate::postgres::positions::{Positions, Saving};
use crate::postgres::reinitialise::Old;
use crate::postgres::replay;
use crate::postgres::settings::WaitsFor;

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

pub(in crate::postgres) struct Standby {
    pub(in crate::postgres) link: Link,
    /// When it got its link.
    linked: Instant,
    inquiry: Inquiry,
    next_start: Instant,
    retry_delay: Duration,
    /// The process of the server that has received WAL. Its data cannot have been exchanged since.
    pub(super) streamed_as: Option<Pid>,
    archiving: Option<Archiving>,
    /// Whether the settings have to be written again.
    is_unwritten: bool,
}

pub(in crate::postgres) struct Rebuilding {
    /// The host that the replica is to follow afterwards.
    pub(super) primary: HostId,
    /// The pause after a failure.
    retry_delay: Duration,
}

/// How a standby stands to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum Link {
    /// The agent has named no primary.
    Unnamed,
    /// SAFE-13: a replica that may be ahead of a new primary does not connect until its WAL was compared with the primary's. PostgreSQL
    /// itself would take its first report for a confirmation of commits. And if two hosts were promoted at the same position, their
    /// timelines have the same number, so the replica would overwrite its own WAL and go on with other data.
    OnTrial(HostId),
    Connected(HostId),
    /// It cannot follow this primary. The agent orders a rebuild when no host needs the data any more.
    Outdated(HostId),
    /// An operator wants the data removed before it is copied anew. The server stays stopped until then.
    GivenUp(Option<HostId>),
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
    Unexpected(WaitsFor),
    /// `has_files`: the primary was asked for its configuration.
    Stopped {
        data: Data,
        has_files: bool,
    },
    Archives {
        files_left: usize,
    },
    /// It starts, or refuses the keeper's login.
    Silent,
    Hangs,
    /// A new replica will never get or apply the WAL that it needs for its first start.
    LacksWal,
    Answers(Stream),
}

/// A standby that answers.
pub(in crate::postgres) struct Stream {
    pub(in crate::postgres) pid: Pid,
    pub(in crate::postgres) system: String,
    pub(in crate::postgres) replay: replay::Reading,
    /// The newest timeline on its disk.
    pub(in crate::postgres) own_timeline: u32,
    pub(in crate::postgres) newest_write_ms: Option<u64>,
    /// For how long it has applied nothing.
    pub(in crate::postgres) idle: Duration,
    /// One of its settings needs a restart, or its replay is stuck.
    pub(in crate::postgres) must_restart: bool,
    /// The result of [`Step::Compare`]. An error if the primary has not answered.
    pub(in crate::postgres) lineage: Option<Result<Lineage, String>>,
}

impl Link {
    pub(in crate::postgres) fn primary(self) -> Option<HostId> {
        match self {
            Self::Unnamed => None,
            Self::OnTrial(host) | Self::Connected(host) | Self::Outdated(host) => Some(host),
            Self::GivenUp(host) => host,
        }
    }

    /// The host that the server's settings are to name.
    pub(in crate::postgres) fn connected(self) -> Option<HostId> {
        if let Self::Connected(host) = self { Some(host) } else { None }
    }

    pub(super) fn configuration(self) -> Step {
        Step::Configure { primary: self.connected(), waits_for: WaitsFor::NotPromoted }
    }
}

impl Standby {
    pub(super) fn new(link: Link, now: Instant) -> Self {
        Self {
            link,
            linked: now,
            inquiry: Inquiry::NotBefore(now),
            next_start: now,
            retry_delay: RETRY_DELAYS.0,
            streamed_as: None,
            archiving: None,
            is_unwritten: false,
        }
    }

    /// Whether a stopped server is to start as a standby, now or after a pause.
    pub(in crate::postgres) fn is_to_start(&self, file: &CopyFile, data: &Data) -> bool {
        match (self.link, data) {
            // A standby would ignore the target of the recovery.
            (Link::GivenUp(_), _) | (_, Data::Recovery) => false,
            // That would empty the unlogged tables, although this host may well be the next primary.
            (Link::Unnamed, Data::StoppedPrimary(_)) => false,
            // An administrator is unpacking it.
            (Link::Unnamed, Data::Backup) if file.state == ReplicaState::Usable => false,
            (Link::Unnamed | Link::OnTrial(_) | Link::Connected(_) | Link::Outdated(_), _) => file.is_made,
        }
    }

    pub(in crate::postgres) fn is_start_due(&self, now: Instant) -> bool {
        now >= self.next_start
    }

    /// Ends the pause after a failed start.
    pub(in crate::postgres) fn retry_at_once(&mut self, now: Instant) {
        self.next_start = now;
    }

    pub(in crate::postgres) fn fails_to_start(&self) -> bool {
        self.retry_delay > RETRY_DELAYS.0 * 2
    }

    /// Whether a new primary is to go on without this replica for the time being.
    pub(in crate::postgres) fn is_archiving(&self, now: Instant) -> bool {
        self.archiving.is_some_and(|archiving| now > archiving.since + ARCHIVE_PATIENCE)
    }

    /// The commits of a new primary wait until this replica has passed its trial.
    pub(super) fn is_awaited(&self, now: Instant) -> bool {
        matches!(self.link, Link::OnTrial(_)) && now < self.linked + ARRIVAL
    }

    pub(super) fn take_failure(&mut self, now: Instant) {
        // The step that begins it may have been left out.
        self.inquiry = Inquiry::NotBefore(now);
        self.is_unwritten = true;
    }

    fn retry_later(&mut self, now: Instant) {
        self.next_start = now + self.retry_delay;
        self.retry_delay = RETRY_DELAYS.1.min(self.retry_delay * 2);
    }

    fn cannot_follow(&mut self) -> Vec<Step> {
        let (Link::OnTrial(host) | Link::Connected(host) | Link::Outdated(host)) = self.link else {
            return Vec::new();
        };
        self.link = Link::Outdated(host);
        vec![Step::Report(ReplicaReport::CannotFollow)]
    }

    fn at_stopped(&mut self, file: &CopyFile, data: &Data, has_files: bool, now: Instant) -> Vec<Step> {
        if !self.is_start_due(now) {
            return Vec::new();
        }
        if !file.is_made && *data != Data::Recovery && self.link.primary().is_some() {
            self.next_start = now + RETRY_DELAYS.1;
            return self.cannot_follow();
        }
        if !self.is_to_start(file, data) || !has_files {
            return Vec::new();
        }
        let is_first = self.retry_delay == RETRY_DELAYS.0;
        self.retry_later(now);
        let start = |how| Step::Start { how, primary: self.link.connected() };
        match (data, self.link.primary()) {
            // After a switchover, the new primary's commits wait for this start, so the trial runs beside it.
            (Data::StoppedPrimary(checkpoint), Some(primary)) if is_first => {
                let end = Lsn(checkpoint.lsn + RECORD_HEAD_BYTES);
                let steps = vec![Step::Compare { primary, end }, start(Start::HandedOver)];
                self.inquiry = Inquiry::UnderWay(None);
                steps
            }
            (_, Some(_) | None) => vec![start(Start::Standby)],
        }
    }

    fn at_archiving(&mut self, files_left: usize, is_strict: bool, now: Instant) -> Vec<Step> {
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
        if now > end { vec![Step::EndArchiver] } else { Vec::new() }
    }

    fn note_positions(&mut self, stream: &Stream, positions: &mut Positions) -> Step {
        let replay = stream.replay;
        match self.link.connected().zip(replay.timeline) {
            Some((primary, timeline)) if replay.is_receiving => {
                let position =
                    WalPosition { system_identifier: stream.system.clone(), timeline, lsn: replay.end().0 };
                positions.see_primary(primary, position);
                self.streamed_as = Some(stream.pid);
            }
            Some(_) | None => positions.see_own(stream.own_timeline, replay.end()),
        }
        // Only then does the time belong to the position.
        if replay.is_at_end || replay.is_receiving {
            positions.newest_write_ms = stream.newest_write_ms.or(positions.newest_write_ms);
        }
        Step::SavePositions(if replay.is_receiving { Saving::WhenDue } else { Saving::AtOnce })
    }

    /// Asks the primary when that is due, and acts on its answer.
    fn inquire(&mut self, stream: &Stream, positions: &mut Positions, now: Instant) -> Vec<Step> {
        let (Link::OnTrial(primary) | Link::Connected(primary) | Link::Outdated(primary)) = self.link else {
            return Vec::new();
        };
        let (replay, is_connected) = (stream.replay, self.link.connected().is_some());
        match (self.inquiry, &stream.lineage) {
            (Inquiry::UnderWay(_), None) => Vec::new(),
            (Inquiry::UnderWay(position), Some(lineage)) => {
                let is_urgent = !is_connected
                    && !matches!(lineage, Ok(Lineage::Outdated(_) | Lineage::Ahead | Lineage::Superseded));
                let delay = if is_urgent { TRIAL_RETRY_DELAY } else { NO_WAL_TIMEOUT };
                self.inquiry = Inquiry::NotBefore(now + delay);
                if position.is_some_and(|position| position != replay.replayed) {
                    return Vec::new();
                }
                self.take_lineage(primary, lineage, stream, positions)
            }
            (Inquiry::NotBefore(due), _) => {
                let is_stuck = replay.hold.is_none() && stream.idle >= NO_WAL_TIMEOUT;
                let is_needed = match self.link {
                    Link::OnTrial(_) => replay.is_at_end,
                    Link::Connected(_) | Link::Outdated(_) | Link::Unnamed | Link::GivenUp(_) => is_stuck,
                };
                if !is_needed || now < due {
                    return Vec::new();
                }
                self.inquiry = Inquiry::UnderWay(Some(replay.replayed));
                vec![Step::Compare { primary, end: replay.replayed }]
            }
        }
    }

    fn take_lineage(
        &mut self,
        primary: HostId,
        lineage: &Result<Lineage, String>,
        stream: &Stream,
        positions: &mut Positions,
    ) -> Vec<Step> {
        match (lineage, self.link) {
            (Ok(Lineage::Ahead), link) => {
                positions.is_ahead = true;
                self.link = Link::OnTrial(primary);
                // The primary's WAL would overwrite this replica's own.
                if link == self.link { Vec::new() } else { vec![self.link.configuration()] }
            }
            (Ok(Lineage::Superseded), _) => {
                positions.is_ahead = true;
                // The mark must be on the disk before the rebuild, which sets the data aside because of it.
                let mut steps = vec![Step::SavePositions(Saving::AndWait)];
                let reports = self.cannot_follow();
                steps.push(self.link.configuration());
                steps.extend(reports);
                steps
            }
            (Ok(Lineage::Outdated(_)), _) => self.cannot_follow(),
            // SAFE-13: the primary may return with other data.
            (Err(_), Link::Outdated(_)) => {
                self.link = Link::OnTrial(primary);
                vec![self.link.configuration()]
            }
            (Ok(Lineage::Follows(_)), Link::Connected(_)) | (Err(_), _) => Vec::new(),
            (Ok(Lineage::Follows(timeline)), _) => {
                let mut steps = Vec::from_iter(positions.source.is_none().then_some(Step::NoteUnarchived));
                let (system, lsn) = (stream.system.clone(), stream.replay.replayed.0);
                positions.begin_to_follow(
                    primary,
                    WalPosition { system_identifier: system, timeline: *timeline, lsn },
                );
                self.link = Link::Connected(primary);
                // SAFE-13: the source is on the disk before its first commit arrives, because the host may fail before the next reading.
                steps.extend([Step::SavePositions(Saving::AndWait), self.link.configuration()]);
                steps
            }
        }
    }
}

impl Replica {
    pub(in crate::postgres) fn next_as_standby(
        &mut self,
        file: &CopyFile,
        reading: &StandbyReading,
        now: Instant,
    ) -> Vec<Step> {
        let mut steps = self.report(file);
        if matches!(reading, StandbyReading::Stopped { data, .. } if *data != Data::Standby) {
            steps.push(self.leave_source());
        }
        let Role::Standby(standby) = &mut self.role else { return steps };
        if !matches!(reading, StandbyReading::Archives { .. }) {
            standby.archiving = None;
        }
        steps.extend(match reading {
            StandbyReading::Unexpected(waits_for) => self.adopt(waits_for, now),
            StandbyReading::Stopped { data, has_files } => standby.at_stopped(file, data, *has_files, now),
            StandbyReading::Archives { files_left } => {
                standby.at_archiving(*files_left, self.settings.is_synchronous_strict, now)
            }
            StandbyReading::Silent => Vec::new(),
            StandbyReading::Hangs => vec![Step::Kill("the standby hangs".to_owned())],
            StandbyReading::LacksWal => standby.cannot_follow(),
            StandbyReading::Answers(stream) => self.at_stream(file, stream, now),
        });
        steps
    }

    fn at_stream(&mut self, file: &CopyFile, stream: &Stream, now: Instant) -> Vec<Step> {
        let Role::Standby(standby) = &mut self.role else { return Vec::new() };
        let mut steps = vec![standby.note_positions(stream, &mut self.positions)];
        if stream.must_restart {
            standby.next_start = now;
            standby.inquiry = Inquiry::NotBefore(now);
            steps.push(Step::Stop);
            return steps;
        }
        standby.retry_delay = RETRY_DELAYS.0;
        self.recovery_deadline = None;
        steps.push(Step::MarkGivingWay(false));
        if std::mem::take(&mut standby.is_unwritten) {
            steps.extend([Step::SavePositions(Saving::AndWait), standby.link.configuration()]);
        }
        steps.extend(standby.inquire(stream, &mut self.positions, now));
        let source = standby.link.connected().filter(|_| stream.replay.is_receiving);
        if file.state == ReplicaState::Partial && source.is_some() && source == self.positions.source {
            // It answers, so it has all that it needs for a start. SAFE-13: its source is on the disk before it counts.
            let file = CopyFile::new(self.settings.local_host, ReplicaState::Usable, SyncSet::default());
            steps.extend([Step::SavePositions(Saving::AndWait), Step::Write(file.clone())]);
            steps.extend(self.report(&file));
        }
        steps
    }

    pub(super) fn follow(&mut self, host: HostId, found: &Found, now: Instant) -> Vec<Step> {
        let is_new = match found.server {
            Process::Primary | Process::Unexpected(_) => return Vec::new(),
            // A known primary may have been rolled back while this server was stopped.
            Process::Stopped => true,
            Process::Standby { primary, .. } => primary != Some(host),
        };
        let mut steps = Vec::new();
        if let Role::Primary(_) = self.role {
            self.start_afresh(now);
            steps.push(Step::ReportEnd);
        }
        self.recovery_deadline = None;
        steps.push(Step::MarkGivingWay(false));
        match &mut self.role {
            Role::Standby(standby) => {
                standby.link = match standby.link {
                    Link::GivenUp(_) => Link::GivenUp(Some(host)),
                    _ if is_new && may_be_ahead(&found.file) => Link::OnTrial(host),
                    Link::Unnamed | Link::OnTrial(_) | Link::Connected(_) | Link::Outdated(_) => {
                        Link::Connected(host)
                    }
                };
                standby.linked = now;
                standby.next_start = now;
                standby.inquiry = Inquiry::NotBefore(now);
                steps.push(standby.link.configuration());
            }
            Role::Rebuilding(rebuilding) => rebuilding.primary = host,
            Role::Promoting(_) | Role::Primary(_) => {}
        }
        steps
    }

    /// An operator has the replica rebuilt.
    pub(super) fn give_up_data(&mut self) -> Vec<Step> {
        let Role::Standby(standby) = &mut self.role else { return Vec::new() };
        standby.link = Link::GivenUp(standby.link.primary());
        vec![Step::Stop, Step::Report(ReplicaReport::CannotFollow)]
    }

    /// `keeps_old`: this host was the primary of an older generation.
    pub(super) fn rebuild(&mut self, from: HostId, keeps_old: bool, found: &Found) -> Vec<Step> {
        // The engine takes the data for partial from this order on.
        self.reported = None;
        let Role::Standby(standby) = &self.role else { return Vec::new() };
        // SAFE-13: clients were told of the writes of a primary that has waited for no standby.
        let was_alone = self.positions.was_alone;
        // If it has followed another primary since, that host has all of its writes.
        let has_own_writes = keeps_old && found.file.is_made && self.positions.source.is_none();
        let is_discarded = found.file.keep_as.is_some();
        let old = match standby.link {
            // An order that comes late must not spoil the replica that was just made.
            Link::Unnamed | Link::OnTrial(_) | Link::Connected(_) => return Vec::new(),
            _ if has_own_writes || is_discarded || found.is_corrupt => Old::Keep,
            Link::GivenUp(_) => Old::Remove,
            Link::Outdated(_) if was_alone || self.positions.is_ahead => Old::Keep,
            Link::Outdated(_) => Old::Rewind,
        };
        let was_primary = found.file.state == ReplicaState::Usable && self.positions.source.is_none();
        // With `max_loss`, the configuration accepts such a loss. Debian's own database on a new host has never had the workload's clients.
        let has_lost_writes =
            was_alone && found.file.is_made && old == Old::Keep && !self.settings.reports_data_age;
        self.role = Role::Rebuilding(Rebuilding { primary: from, retry_delay: standby.retry_delay });
        self.positions = Positions::of(self.settings.local_host);
        let mut steps = Vec::from_iter(was_primary.then_some(Step::NoteUnarchived));
        steps.push(Step::Rebuild { from, old, has_lost_writes });
        steps
    }

    /// A rebuild has ended, and has left this file beside the data, if that can be read.
    pub(in crate::postgres) fn end_rebuild(
        &mut self,
        has_failed: bool,
        file: Option<&CopyFile>,
        now: Instant,
    ) {
        let Role::Rebuilding(Rebuilding { primary, retry_delay }) = self.role else { return };
        let link =
            if file.is_none_or(may_be_ahead) { Link::OnTrial(primary) } else { Link::Connected(primary) };
        let mut standby = Standby::new(link, now);
        if has_failed {
            standby.retry_delay = retry_delay;
            standby.retry_later(now);
        }
        self.role = Role::Standby(standby);
    }
}

/// A new replica has no WAL of its own, and answers only after it has connected.
pub(in crate::postgres) fn may_be_ahead(file: &CopyFile) -> bool {
    file.state == ReplicaState::Usable || file.sync_set.written_by.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_a_stopped_standby_is_compared_with_its_known_primary_too() {
        let ([me, primary], now) = ([0, 1].map(|number| HostId::new(number).unwrap()), Instant::now());
        let settings = serde_json::from_str(r#"{"me":0,"hosts":{},"password":""}"#).unwrap();
        let mut replica = Replica::new(settings, Positions::of(me), now);
        replica.positions.source = Some(primary);
        let running = Process::Standby { pid: Pid::from_raw(7), primary: Some(primary) };
        for (server, link) in
            [(running, Link::Connected(primary)), (Process::Stopped, Link::OnTrial(primary))]
        {
            let found =
                Found { file: CopyFile::origin(me), server, is_corrupt: false, awaits_recovery: false };
            assert_eq!(replica.follow(primary, &found, now).last(), Some(&link.configuration()));
        }
    }
}
