//! A fake PostgreSQL with its disk. Its WAL is a list of numbered records, of which a standby gets one at a time.

use std::fmt::Write as _;

use nix::unistd::Pid;
use palisade_core::status::WalPosition;
use palisade_postgres::{ControlState, Lsn};
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{Outcome, World, host_id};
use crate::copy_file::CopyFile;
use crate::postgres::lineage::{Fate, Lineage, fate};
use crate::postgres::positions::Positions;
use crate::postgres::role::Data;
use crate::postgres::settings::WaitsFor;

pub(super) const RECORD_BYTES: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    timeline: u32,
    pub(super) number: u32,
}

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) wal: Vec<Record>,
    pub(super) state: ControlState,
    pub(super) file: Option<CopyFile>,
    pub(super) positions: Option<Positions>,
    pub(super) primary: Option<HostId>,
    pub(super) waits_for: WaitsFor,
}

pub(super) struct FakeServer {
    pub(super) pid: Pid,
    pub(super) accepts_writes: bool,
    /// A standby receives WAL.
    pub(super) is_receiving: bool,
    /// The commits that wait, by their places in the WAL.
    waiting: Vec<usize>,
}

impl Default for Disk {
    fn default() -> Self {
        let waits_for = WaitsFor::NotPromoted;
        Self {
            wal: Vec::new(),
            state: ControlState::Standby,
            file: None,
            positions: None,
            primary: None,
            waits_for,
        }
    }
}

impl Disk {
    pub(super) fn origin(file: CopyFile) -> Self {
        let wal = vec![Record { timeline: 1, number: 0 }];
        Self { wal, state: ControlState::StoppedPrimary, file: Some(file), ..Self::default() }
    }

    pub(super) fn is_of_primary(&self) -> bool {
        self.state != ControlState::Standby
    }

    pub(super) fn file(&self, me: HostId) -> CopyFile {
        self.file.clone().unwrap_or_else(|| CopyFile::new(me, ReplicaState::Absent, SyncSet::default()))
    }

    pub(super) fn end(&self) -> WalPosition {
        let timeline = self.wal.last().map_or(0, |record| record.timeline);
        WalPosition { system_identifier: String::new(), timeline, lsn: self.wal.len() as u64 * RECORD_BYTES }
    }

    pub(super) fn data(&self) -> Data {
        match self.state {
            ControlState::StoppedPrimary => {
                Data::StoppedPrimary(WalPosition { lsn: self.end().lsn - RECORD_BYTES, ..self.end() })
            }
            ControlState::Primary | ControlState::CrashRecovery => Data::CrashedPrimary,
            ControlState::Standby => Data::Standby,
        }
    }

    fn has_same_until(&self, other: &Self, end: Lsn) -> bool {
        let last = usize::try_from(end.0.div_ceil(RECORD_BYTES)).unwrap().saturating_sub(1);
        self.wal.get(last) == other.wal.get(last)
    }

    /// As `lineage::examine`.
    pub(super) fn compare(
        &self,
        primary: &Self,
        end: Lsn,
        seen: Option<&WalPosition>,
        is_ahead: bool,
    ) -> Lineage {
        if self.has_same_until(primary, end) {
            return Lineage::Follows(primary.end().timeline);
        }
        let mut history = String::new();
        for (count, record) in (1..).zip(&primary.wal) {
            if primary.wal.get(count).is_none_or(|next| next.timeline != record.timeline) {
                writeln!(history, "{}\t0/{:X}", record.timeline, count as u64 * RECORD_BYTES).unwrap();
            }
        }
        let is_lost = seen.is_some_and(|seen| match fate(&history, seen) {
            Fate::GivenUp => false,
            Fate::Lost => true,
            Fate::Passed => is_ahead || !self.has_same_until(primary, Lsn(seen.lsn)),
        });
        let files = primary.file.as_ref().zip(self.file.as_ref());
        if !is_lost {
            Lineage::Outdated("it has writes that the primary lacks")
        } else if files.is_some_and(|(theirs, own)| theirs.sync_set.supersedes(&own.sync_set)) {
            Lineage::Superseded
        } else {
            Lineage::Ahead
        }
    }
}

impl World {
    pub(super) fn start_server(&mut self, at: usize, accepts_writes: bool) {
        let pid = Pid::from_raw(self.next_number().cast_signed());
        let host = &mut self.hosts[at];
        host.disk.state = if accepts_writes { ControlState::Primary } else { ControlState::Standby };
        host.server = Some(FakeServer { pid, accepts_writes, is_receiving: false, waiting: Vec::new() });
    }

    pub(super) fn accepts_writes(&self, at: usize) -> bool {
        self.hosts[at].server.as_ref().is_some_and(|server| server.accepts_writes)
    }

    pub(super) fn append(&mut self, at: usize, new_timelines: u32) {
        let record = Record {
            timeline: self.hosts[at].disk.end().timeline + new_timelines,
            number: self.next_number(),
        };
        self.hosts[at].disk.wal.push(record);
    }

    pub(super) fn promote_server(&mut self, at: usize) {
        let Some(server) = self.hosts[at].server.as_mut().filter(|server| !server.accepts_writes) else {
            return;
        };
        (server.accepts_writes, server.is_receiving) = (true, false);
        self.hosts[at].disk.state = ControlState::Primary;
        self.append(at, 1);
    }

    /// A primary writes a checkpoint, and sends all WAL to a standby that is connected.
    pub(super) fn stop_server(&mut self, at: usize) {
        if self.accepts_writes(at) {
            self.append(at, 0);
            self.hosts[at].disk.state = ControlState::StoppedPrimary;
            if self.streams(1 - at) {
                self.hosts[1 - at].disk.wal = self.hosts[at].disk.wal.clone();
            }
        }
        self.hosts[at].server = None;
    }

    /// Whether the standby on this host is connected, and can apply what it gets.
    pub(super) fn streams(&self, at: usize) -> bool {
        let (own, other) = (&self.hosts[at], &self.hosts[1 - at]);
        own.server.as_ref().is_some_and(|server| !server.accepts_writes)
            && own.disk.primary == Some(host_id(1 - at))
            && self.accepts_writes(1 - at)
            && own.disk.has_same_until(&other.disk, Lsn(own.disk.end().lsn))
    }

    pub(super) fn run_server(&mut self, at: usize) -> Outcome {
        if !self.accepts_writes(at) {
            let streams = self.streams(at);
            self.hosts[at].server.iter_mut().for_each(|server| server.is_receiving = streams);
            let has = self.hosts[at].disk.wal.len();
            let next = self.hosts[1 - at].disk.wal.get(has).copied().filter(|_| streams);
            self.hosts[at].disk.wal.extend(next);
            return Ok(());
        }
        let mut waiting =
            self.hosts[at].server.as_mut().map(|server| std::mem::take(&mut server.waiting)).unwrap();
        if waiting.len() < 2 && self.below(4) == 0 {
            waiting.push(self.hosts[at].disk.wal.len());
            self.append(at, 0);
        }
        let confirmed = match &self.hosts[at].disk.waits_for {
            WaitsFor::Hosts(hosts) if hosts.is_empty() => usize::MAX,
            WaitsFor::Hosts(_) if self.streams(1 - at) => self.hosts[1 - at].disk.wal.len(),
            WaitsFor::Hosts(_) | WaitsFor::Test(_) | WaitsFor::NotPromoted => 0,
        };
        for place in waiting.extract_if(.., |place| *place < confirmed) {
            self.acknowledge(at, self.hosts[at].disk.wal[place].number)?;
        }
        self.hosts[at].server.as_mut().unwrap().waiting = waiting;
        Ok(())
    }
}
