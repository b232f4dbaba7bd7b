//! A fake PostgreSQL with its disk. Its WAL is a list of numbered records, of which a standby gets one at a time.

use std::fmt::Write as _;

use nix::unistd::Pid;
use palisade_core::status::WalPosition;
use palisade_postgres::{ControlState, Lsn};
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{InvariantResult, SimulatedCluster, host_id};
use crate::postgres::lineage::{Lineage, PositionFate, position_fate};
use crate::postgres::role::StoppedData;
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::SeenPositions;
use crate::replica_file::ReplicaFile;

pub(super) const RECORD_BYTES: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FakeWalRecord {
    timeline: u32,
    pub(super) number: u32,
}

#[derive(Clone)]
pub(super) struct FakeDisk {
    pub(super) wal: Vec<FakeWalRecord>,
    pub(super) state: ControlState,
    pub(super) replica_file: Option<ReplicaFile>,
    pub(super) positions: Option<SeenPositions>,
    pub(super) primary: Option<HostId>,
    pub(super) sync_standbys: SyncStandbys,
}

pub(super) struct FakeServer {
    pub(super) pid: Pid,
    pub(super) accepts_writes: bool,
    /// A standby receives WAL.
    pub(super) is_receiving: bool,
    /// The commits that wait, by their places in the WAL.
    waiting: Vec<usize>,
}

impl Default for FakeDisk {
    fn default() -> Self {
        let waits_for = SyncStandbys::NotPromoted;
        Self {
            wal: Vec::new(),
            state: ControlState::Standby,
            replica_file: None,
            positions: None,
            primary: None,
            sync_standbys: waits_for,
        }
    }
}

impl FakeDisk {
    pub(super) fn origin(file: ReplicaFile) -> Self {
        let wal = vec![FakeWalRecord { timeline: 1, number: 0 }];
        Self { wal, state: ControlState::StoppedPrimary, replica_file: Some(file), ..Self::default() }
    }

    pub(super) fn has_primary_data(&self) -> bool {
        self.state != ControlState::Standby
    }

    pub(super) fn replica_file(&self, me: HostId) -> ReplicaFile {
        self.replica_file
            .clone()
            .unwrap_or_else(|| ReplicaFile::new(me, ReplicaState::Absent, SyncSet::default()))
    }

    pub(super) fn wal_end(&self) -> WalPosition {
        let timeline = self.wal.last().map_or(0, |record| record.timeline);
        WalPosition { system_identifier: String::new(), timeline, lsn: self.wal.len() as u64 * RECORD_BYTES }
    }

    pub(super) fn stopped_data(&self) -> StoppedData {
        match self.state {
            ControlState::StoppedPrimary => StoppedData::StoppedPrimary(WalPosition {
                lsn: self.wal_end().lsn - RECORD_BYTES,
                ..self.wal_end()
            }),
            ControlState::Primary | ControlState::CrashRecovery => StoppedData::CrashedPrimary,
            ControlState::Standby => StoppedData::Standby,
        }
    }

    fn has_same_until(&self, other: &Self, end: Lsn) -> bool {
        let last = usize::try_from(end.0.div_ceil(RECORD_BYTES)).unwrap().saturating_sub(1);
        self.wal.get(last) == other.wal.get(last)
    }

    /// As `lineage::compare_with_primary`.
    pub(super) fn compare_with_primary(
        &self,
        primary: &Self,
        end: Lsn,
        seen: Option<&WalPosition>,
        is_ahead: bool,
    ) -> Lineage {
        if self.has_same_until(primary, end) {
            return Lineage::CanFollow(primary.wal_end().timeline);
        }
        let mut history = String::new();
        for (count, record) in (1..).zip(&primary.wal) {
            if primary.wal.get(count).is_none_or(|next| next.timeline != record.timeline) {
                writeln!(history, "{}\t0/{:X}", record.timeline, count as u64 * RECORD_BYTES).unwrap();
            }
        }
        let is_lost = seen.is_some_and(|seen| match position_fate(&history, seen) {
            PositionFate::DiscardedByRestore => false,
            PositionFate::Lost => true,
            PositionFate::InHistory => is_ahead || !self.has_same_until(primary, Lsn(seen.lsn)),
        });
        let files = primary.replica_file.as_ref().zip(self.replica_file.as_ref());
        if !is_lost {
            Lineage::NeedsRebuild("it has writes that the primary lacks")
        } else if files.is_some_and(|(theirs, own)| theirs.sync_set.supersedes(&own.sync_set)) {
            Lineage::OlderGeneration
        } else {
            Lineage::AheadOfPrimary
        }
    }
}

impl SimulatedCluster {
    pub(super) fn start_server(&mut self, at: usize, accepts_writes: bool) {
        let pid = Pid::from_raw(self.next_number().cast_signed());
        let host = &mut self.hosts[at];
        host.disk.state = if accepts_writes { ControlState::Primary } else { ControlState::Standby };
        host.server = Some(FakeServer { pid, accepts_writes, is_receiving: false, waiting: Vec::new() });
    }

    pub(super) fn accepts_writes(&self, at: usize) -> bool {
        self.hosts[at].server.as_ref().is_some_and(|server| server.accepts_writes)
    }

    pub(super) fn append_wal(&mut self, at: usize, new_timelines: u32) {
        let record = FakeWalRecord {
            timeline: self.hosts[at].disk.wal_end().timeline + new_timelines,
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
        self.append_wal(at, 1);
    }

    /// A primary writes a checkpoint, and sends all WAL to a standby that is connected.
    pub(super) fn stop_server(&mut self, at: usize) {
        if self.accepts_writes(at) {
            self.append_wal(at, 0);
            self.hosts[at].disk.state = ControlState::StoppedPrimary;
            if self.is_streaming(1 - at) {
                self.hosts[1 - at].disk.wal = self.hosts[at].disk.wal.clone();
            }
        }
        self.hosts[at].server = None;
    }

    /// Whether the standby on this host is connected, and can apply what it gets.
    pub(super) fn is_streaming(&self, at: usize) -> bool {
        let (own, other) = (&self.hosts[at], &self.hosts[1 - at]);
        own.server.as_ref().is_some_and(|server| !server.accepts_writes)
            && own.disk.primary == Some(host_id(1 - at))
            && self.accepts_writes(1 - at)
            && own.disk.has_same_until(&other.disk, Lsn(own.disk.wal_end().lsn))
    }

    pub(super) fn run_server(&mut self, at: usize) -> InvariantResult {
        if !self.accepts_writes(at) {
            let streams = self.is_streaming(at);
            self.hosts[at].server.iter_mut().for_each(|server| server.is_receiving = streams);
            let has = self.hosts[at].disk.wal.len();
            let next = self.hosts[1 - at].disk.wal.get(has).copied().filter(|_| streams);
            self.hosts[at].disk.wal.extend(next);
            return Ok(());
        }
        let mut waiting =
            self.hosts[at].server.as_mut().map(|server| std::mem::take(&mut server.waiting)).unwrap();
        if waiting.len() < 2 && self.random_below(4) == 0 {
            waiting.push(self.hosts[at].disk.wal.len());
            self.append_wal(at, 0);
        }
        let confirmed = match &self.hosts[at].disk.sync_standbys {
            SyncStandbys::Hosts(hosts) if hosts.is_empty() => usize::MAX,
            SyncStandbys::Hosts(_) if self.is_streaming(1 - at) => self.hosts[1 - at].disk.wal.len(),
            SyncStandbys::Hosts(_) | SyncStandbys::HostsAndTestStandby(_) | SyncStandbys::NotPromoted => 0,
        };
        for place in waiting.extract_if(.., |place| *place < confirmed) {
            self.acknowledge(at, self.hosts[at].disk.wal[place].number)?;
        }
        self.hosts[at].server.as_mut().unwrap().waiting = waiting;
        Ok(())
    }
}
