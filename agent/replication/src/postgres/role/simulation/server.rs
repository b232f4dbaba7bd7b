//! A fake PostgreSQL server and its disk, for the simulation.
//!
//! The WAL is a list of numbered records, of which a standby receives one per turn. The two hosts have the
//! indexes 0 and 1, so `1 - index` is the other host.

use std::fmt::Write as _;

use nix::unistd::Pid;
use palisade_core::status::WalPosition;
use palisade_postgres::{ControlState, Lsn};
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{InvariantResult, SimulatedCluster, host_id};
use crate::postgres::lineage::{Lineage, PositionFate, RebuildReason, position_fate};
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
    /// Whether this server is a standby that is receiving WAL.
    pub(super) is_receiving: bool,
    /// The commits that are waiting for a standby, as indexes into the WAL.
    waiting_commits: Vec<usize>,
}

impl Default for FakeDisk {
    fn default() -> Self {
        Self {
            wal: Vec::new(),
            state: ControlState::Standby,
            replica_file: None,
            positions: None,
            primary: None,
            sync_standbys: SyncStandbys::NotPromoted,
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

    pub(super) fn replica_file(&self, local_host: HostId) -> ReplicaFile {
        self.replica_file
            .clone()
            .unwrap_or_else(|| ReplicaFile::new(local_host, ReplicaState::Absent, SyncSet::default()))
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

    fn has_same_wal_until(&self, other: &Self, end: Lsn) -> bool {
        let last = usize::try_from(end.0.div_ceil(RECORD_BYTES)).unwrap().saturating_sub(1);
        self.wal.get(last) == other.wal.get(last)
    }

    /// The fake counterpart of `lineage::compare_with_primary`.
    pub(super) fn compare_with_primary(
        &self,
        primary: &Self,
        end: Lsn,
        seen: Option<&WalPosition>,
        is_ahead: bool,
    ) -> Lineage {
        if self.has_same_wal_until(primary, end) {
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
            PositionFate::InHistory => is_ahead || !self.has_same_wal_until(primary, Lsn(seen.lsn)),
        });
        let files = primary.replica_file.as_ref().zip(self.replica_file.as_ref());
        if !is_lost {
            Lineage::NeedsRebuild(RebuildReason::HasOwnWrites)
        } else if files
            .is_some_and(|(primary_file, local_file)| primary_file.sync_set.supersedes(&local_file.sync_set))
        {
            Lineage::OlderGeneration
        } else {
            Lineage::AheadOfPrimary
        }
    }
}

impl SimulatedCluster {
    pub(super) fn start_server(&mut self, index: usize, accepts_writes: bool) {
        let pid = Pid::from_raw(self.next_id().cast_signed());
        let host = &mut self.hosts[index];
        host.disk.state = if accepts_writes { ControlState::Primary } else { ControlState::Standby };
        host.server =
            Some(FakeServer { pid, accepts_writes, is_receiving: false, waiting_commits: Vec::new() });
    }

    pub(super) fn accepts_writes(&self, index: usize) -> bool {
        self.hosts[index].server.as_ref().is_some_and(|server| server.accepts_writes)
    }

    pub(super) fn append_wal(&mut self, index: usize, timeline_increment: u32) {
        let record = FakeWalRecord {
            timeline: self.hosts[index].disk.wal_end().timeline + timeline_increment,
            number: self.next_id(),
        };
        self.hosts[index].disk.wal.push(record);
    }

    pub(super) fn promote_server(&mut self, index: usize) {
        let Some(server) = self.hosts[index].server.as_mut().filter(|server| !server.accepts_writes) else {
            return;
        };
        server.accepts_writes = true;
        server.is_receiving = false;
        self.hosts[index].disk.state = ControlState::Primary;
        self.append_wal(index, 1);
    }

    /// Stops the server cleanly. A primary writes a checkpoint, and sends all WAL to a connected standby.
    pub(super) fn stop_server(&mut self, index: usize) {
        if self.accepts_writes(index) {
            self.append_wal(index, 0);
            self.hosts[index].disk.state = ControlState::StoppedPrimary;
            if self.is_streaming(1 - index) {
                self.hosts[1 - index].disk.wal = self.hosts[index].disk.wal.clone();
            }
        }
        self.hosts[index].server = None;
    }

    /// Whether the standby on this host is connected, and can replay what it receives.
    pub(super) fn is_streaming(&self, index: usize) -> bool {
        let own = &self.hosts[index];
        let other = &self.hosts[1 - index];
        own.server.as_ref().is_some_and(|server| !server.accepts_writes)
            && own.disk.primary == Some(host_id(1 - index))
            && self.accepts_writes(1 - index)
            && own.disk.has_same_wal_until(&other.disk, Lsn(own.disk.wal_end().lsn))
    }

    /// Runs one turn. A standby receives one record. A primary may start a commit, and acknowledges the
    /// commits that no longer have to wait.
    pub(super) fn run_server(&mut self, index: usize) -> InvariantResult {
        if !self.accepts_writes(index) {
            let is_streaming = self.is_streaming(index);
            if let Some(server) = &mut self.hosts[index].server {
                server.is_receiving = is_streaming;
            }
            let record_count = self.hosts[index].disk.wal.len();
            if is_streaming && let Some(&next) = self.hosts[1 - index].disk.wal.get(record_count) {
                self.hosts[index].disk.wal.push(next);
            }
            return Ok(());
        }

        let mut waiting_commits = self.hosts[index]
            .server
            .as_mut()
            .map(|server| std::mem::take(&mut server.waiting_commits))
            .unwrap();
        if waiting_commits.len() < 2 && self.random_below(4) == 0 {
            waiting_commits.push(self.hosts[index].disk.wal.len());
            self.append_wal(index, 0);
        }

        let confirmed_records = match &self.hosts[index].disk.sync_standbys {
            SyncStandbys::Hosts(hosts) if hosts.is_empty() => usize::MAX,
            SyncStandbys::Hosts(_) if self.is_streaming(1 - index) => self.hosts[1 - index].disk.wal.len(),
            SyncStandbys::Hosts(_) | SyncStandbys::HostsAndTestStandby(_) | SyncStandbys::NotPromoted => 0,
        };
        for record_index in waiting_commits.extract_if(.., |record_index| *record_index < confirmed_records) {
            self.acknowledge(index, self.hosts[index].disk.wal[record_index].number)?;
        }
        self.hosts[index].server.as_mut().unwrap().waiting_commits = waiting_commits;
        Ok(())
    }
}
