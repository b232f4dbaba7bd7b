//! A fake of the keeper's shell: it reads the fake server for the real role, and carries out one of its steps in each turn.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use palisade_client::replication::{ReplicaHost, ReplicaKeeperCommand, ReplicaSettings};
use palisade_core::status::{DatabaseServerStatus, ReplicaStatus, WalPosition};
use palisade_postgres::{ControlState, Lsn};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::server::{FakeDisk, RECORD_BYTES};
use super::{InvariantResult, SimulatedCluster, host_id};
use crate::postgres::followers::WalSender;
use crate::postgres::lineage::Lineage;
use crate::postgres::reinitialise::OldDataPolicy;
use crate::postgres::role::standby::may_be_ahead;
use crate::postgres::role::{
    KeeperRole, KeeperStep, LocalReplicaState, PrimaryLink, PrimaryReading, PromotionPhase, PromotionReading,
    ReplicaMachine, ReplicationReading, ServerLiveness, ServerProcess, StandbyReading, StartMode,
    StoppedData, StreamReading,
};
use crate::postgres::rollback_detection::is_older_generation;
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::{SaveUrgency, SeenPositions};
use crate::postgres::write_probe::WriteHealth;
use crate::postgres::{replay, settings_guard, sync_gate};
use crate::replica_file::ReplicaFile;

/// About as many records as a primary writes until the fake disk has taken the positions.
const UNSAVED_RECORDS_MAX: usize = 16;
const ADDRESS: [u8; 4] = [10, 0, 0, 1];

pub(super) struct FakeKeeper {
    replica: ReplicaMachine,
    steps: VecDeque<KeeperStep>,
    /// A promotion or a demotion is under way.
    is_commanded: bool,
    next_look: Instant,
    /// The positions that a thread is writing.
    unsaved: Option<SeenPositions>,
    compares: Option<Lsn>,
    /// The end of the WAL at the last reading, and since when it has been there.
    replayed: (u64, Instant),
    first: Option<WalPosition>,
    /// The position of the gate's write, and its time.
    gate: Option<(Lsn, Instant)>,
}

fn settings(at: usize) -> ReplicaSettings {
    let host = |at: usize| (host_id(at), ReplicaHost { name: at.to_string(), address: ADDRESS.into() });
    ReplicaSettings {
        local_host: host_id(at),
        hosts: [0, 1].map(host).into(),
        data_locator: String::new(),
        password: String::new(),
        reports_data_age: false,
        wal_archive_backup: None,
        machine: None,
        is_synchronous_strict: false,
        supports_ask_others: true,
        hang_timeout_ms: None,
    }
}

fn stored(disk: &FakeDisk, at: usize) -> SeenPositions {
    disk.positions.clone().unwrap_or_else(|| SeenPositions::new(host_id(at)))
}

impl SimulatedCluster {
    pub(super) fn run_keeper(&mut self, at: usize) -> InvariantResult {
        if self.hosts[at].agent.is_none() {
            return Ok(());
        }
        let mut keeper = self.hosts[at].keeper.take().unwrap_or_else(|| self.start_keeper(at));
        if self.random_below(8) == 0 {
            self.hosts[at].disk.positions = keeper.unsaved.take().or(self.hosts[at].disk.positions.take());
        }
        if keeper.steps.is_empty() {
            keeper.steps = self.next_steps(&mut keeper, at).into();
        }
        // A kill shows nothing before a step that changes nothing.
        while let Some(step) = keeper.steps.pop_front() {
            let is_idle = matches!(
                step,
                KeeperStep::SavePositions(SaveUrgency::WhenDue | SaveUrgency::AtOnce)
                    | KeeperStep::SetYieldRecoveryMarker(_)
            );
            if !is_idle {
                self.trace(at, || format!("{step:?}"));
            }
            self.take_step(&mut keeper, at, step)?;
            if !is_idle {
                break;
            }
        }
        self.hosts[at].keeper = Some(keeper);
        Ok(())
    }

    fn start_keeper(&mut self, at: usize) -> FakeKeeper {
        let mut replica = ReplicaMachine::new(settings(at), stored(&self.hosts[at].disk, at), self.now);
        let steps = replica.configure(settings(at), Some(&self.found(&replica, at))).into();
        self.reconnect(at);
        FakeKeeper {
            replica,
            steps,
            is_commanded: false,
            next_look: self.now,
            unsaved: None,
            compares: None,
            replayed: (0, self.now),
            first: None,
            gate: None,
        }
    }

    fn found(&self, replica: &ReplicaMachine, at: usize) -> LocalReplicaState {
        let host = &self.hosts[at];
        let server = match &host.server {
            None => ServerProcess::Stopped,
            Some(server) if !server.accepts_writes => {
                ServerProcess::Standby { pid: server.pid, primary: host.disk.primary }
            }
            Some(_) if matches!(replica.role, KeeperRole::Primary(_)) => ServerProcess::Primary,
            Some(_) => ServerProcess::UnexpectedPrimary(host.disk.sync_standbys.clone()),
        };
        LocalReplicaState {
            file: host.disk.replica_file(host_id(at)),
            server,
            is_corrupt: false,
            awaits_recovery: false,
        }
    }

    fn next_steps(&mut self, keeper: &mut FakeKeeper, at: usize) -> Vec<KeeperStep> {
        let now = self.now;
        if let KeeperRole::Promoting(promotion) = &keeper.replica.role {
            let reading = self.read_promotion(&promotion.phase, at);
            return reading
                .map(|reading| keeper.replica.handle_promotion_reading(reading, now))
                .unwrap_or_default();
        }
        let is_primary = matches!(keeper.replica.role, KeeperRole::Primary(_));
        if std::mem::take(&mut keeper.is_commanded) {
            self.end_command(at, is_primary);
        }
        keeper.first.take_if(|_| !is_primary);
        if let Some(command) = self.take_command(at) {
            self.trace(at, || format!("command {command:?}"));
            let found = self.found(&keeper.replica, at);
            keeper.next_look = now;
            keeper.is_commanded = !matches!(command, ReplicaKeeperCommand::Order(_));
            return match command {
                ReplicaKeeperCommand::Order(order) => keeper.replica.handle_order(order, found, now),
                ReplicaKeeperCommand::Promote(_) => keeper.replica.promote(found, None, now),
                ReplicaKeeperCommand::Demote(_)
                | ReplicaKeeperCommand::Configure(_)
                | ReplicaKeeperCommand::OtherReplicas(_) => keeper.replica.demote(now),
            };
        }
        match keeper.replica.role {
            KeeperRole::Primary(_) => {
                let reading = self.read_primary(keeper, at);
                keeper.replica.handle_primary_reading(&reading, now)
            }
            KeeperRole::Rebuilding(_) => {
                self.rebuild(keeper, at);
                Vec::new()
            }
            KeeperRole::Standby(_) if now >= keeper.next_look || keeper.replica.are_clients_waiting(now) => {
                keeper.next_look = now + Duration::from_secs(1);
                let reading = self.read_standby(keeper, at);
                keeper.replica.handle_standby_reading(
                    &self.hosts[at].disk.replica_file(host_id(at)),
                    &reading,
                    now,
                )
            }
            KeeperRole::Standby(_) | KeeperRole::Promoting(_) => Vec::new(),
        }
    }

    fn replay(&self, at: usize) -> replay::ReplayReading {
        let end = self.hosts[at].disk.wal_end();
        let is_receiving = self.hosts[at].server.as_ref().is_some_and(|server| server.is_receiving);
        let (lsn, timeline) = (Lsn(end.lsn), is_receiving.then_some(end.timeline));
        replay::ReplayReading {
            received: lsn,
            replayed: lsn,
            blocker: None,
            is_receiving,
            is_at_wal_end: !is_receiving,
            timeline,
        }
    }

    fn read_standby(&mut self, keeper: &mut FakeKeeper, at: usize) -> StandbyReading {
        let (host, positions) = (&self.hosts[at], &keeper.replica.positions);
        let Some(server) = &host.server else {
            return StandbyReading::Stopped { data: host.disk.stopped_data(), has_files_for_start: true };
        };
        if server.accepts_writes {
            return StandbyReading::UnexpectedPrimary(host.disk.sync_standbys.clone());
        }
        let end = host.disk.wal_end();
        if keeper.replayed.0 != end.lsn {
            keeper.replayed = (end.lsn, self.now);
        }
        let compare = |end| -> Result<Lineage, String> {
            let seen = positions.expected_position_of(host_id(1 - at));
            let lineage = host.disk.compare_with_primary(
                &self.hosts[1 - at].disk,
                end,
                seen,
                positions.is_ahead_of_primary,
            );
            if self.accepts_writes(1 - at) { Ok(lineage) } else { Err("it does not answer".to_owned()) }
        };
        StandbyReading::Responding(StreamReading {
            pid: server.pid,
            system_identifier: end.system_identifier,
            replay: self.replay(at),
            newest_local_timeline: end.timeline,
            newest_write_ms: None,
            replay_idle_for: self.now - keeper.replayed.1,
            must_restart: false,
            lineage: keeper.compares.take().map(compare),
        })
    }

    /// `None`: the other host is still reading its WAL.
    fn read_promotion(&self, phase: &PromotionPhase, at: usize) -> Option<PromotionReading> {
        let (host, other) = (&self.hosts[at], &self.hosts[1 - at]);
        Some(match (phase, &host.server) {
            (PromotionPhase::QueryingPeers { .. }, _) if other.agent.is_none() => {
                PromotionReading::PeerStatuses(Vec::new())
            }
            (PromotionPhase::QueryingPeers { .. }, _) => {
                let keeper = other.keeper.as_ref()?;
                let positions = &keeper.replica.positions;
                let server = DatabaseServerStatus {
                    wal_seen_by_host: positions.seen_on.clone(),
                    ..DatabaseServerStatus::default()
                };
                let copy = ReplicaStatus {
                    is_in_sync: self.is_in_sync_set(1 - at),
                    data_generation: other.disk.replica_file(host_id(1 - at)).sync_set.generation(),
                    server: Some(server),
                    ..ReplicaStatus::default()
                };
                // The server of such a replica does not start, and the real keeper stops waiting for it after a timeout.
                let is_given_up = matches!(&keeper.replica.role, KeeperRole::Standby(one) if matches!(one.link, PrimaryLink::RebuildOrdered(_)));
                let starts = !is_given_up && other.disk.replica_file(host_id(1 - at)).has_complete_files;
                let is_reading_wal =
                    starts && positions.wal_source.is_some() && keeper.replayed.0 != other.disk.wal_end().lsn;
                if is_reading_wal
                    && !is_older_generation(&copy, host.disk.replica_file(host_id(at)).sync_set.generation())
                {
                    return None;
                }
                PromotionReading::PeerStatuses(vec![copy])
            }
            (_, None) => PromotionReading::Stopped { data: host.disk.stopped_data(), now_ms: 0 },
            (PromotionPhase::Configuring, _) => {
                PromotionReading::Settings(settings_guard::SettingsStatus::InEffect)
            }
            (PromotionPhase::Promoting, Some(server)) if server.accepts_writes => {
                PromotionReading::AcceptsWrites
            }
            (PromotionPhase::ReplayingToExpected { .. }, _) => {
                PromotionReading::Replaying { replay: self.replay(at), position: host.disk.wal_end() }
            }
            (_, Some(server)) => PromotionReading::Responding {
                is_in_recovery: !server.accepts_writes,
                collation_mismatch: None,
            },
        })
    }

    fn read_primary(&self, keeper: &mut FakeKeeper, at: usize) -> PrimaryReading {
        let disk = &self.hosts[at].disk;
        let reading = |life, replication| PrimaryReading {
            liveness: life,
            health: WriteHealth::Healthy,
            replication,
            peer_statuses: Vec::new(),
        };
        if !self.accepts_writes(at) {
            return reading(
                if disk.state == ControlState::StoppedPrimary {
                    ServerLiveness::HasStopped
                } else {
                    ServerLiveness::HasCrashed
                },
                None,
            );
        }
        let has = self.hosts[1 - at].disk.wal_end().lsn;
        let counts = disk.sync_standbys != SyncStandbys::Hosts(Vec::new());
        let senders = Vec::from_iter(self.is_streaming(1 - at).then(|| WalSender {
            pid: 0,
            name: format!("palisade_{}", 1 - at),
            role: Some("palisade".to_owned()),
            address: Some(ADDRESS.into()),
            is_streaming: true,
            is_synchronous: Some(counts),
            is_unlisted_in_settings: !counts,
            written: has,
            flushed: has,
            replayed: Some(has),
        }));
        let KeeperRole::Primary(primary) = &keeper.replica.role else { unreachable!() };
        let gate = match primary.gate_test.as_ref().zip(keeper.gate) {
            None => sync_gate::SyncGateProgress::Waiting,
            Some((test, _)) if test.is_confirmed && senders.is_empty() => {
                sync_gate::SyncGateProgress::Waiting
            }
            Some((test, _)) if test.is_confirmed => sync_gate::SyncGateProgress::Passed,
            Some((test, (written, begun))) => {
                let standbys: Vec<_> =
                    senders.iter().filter_map(|one| one.as_standby(&keeper.replica.settings)).collect();
                let is_late = self.now > begun + Duration::from_millis(1500);
                sync_gate::evaluate(&test.hosts, &standbys, Some(written), is_late.then_some(written))
            }
        };
        let first = keeper.first.get_or_insert_with(|| disk.wal_end()).clone();
        let settings = settings_guard::SettingsStatus::InEffect;
        reading(
            ServerLiveness::Running,
            Some(ReplicationReading {
                wal_end: Lsn(disk.wal_end().lsn),
                first_wal_end: first,
                senders,
                settings,
                gate_progress: gate,
            }),
        )
    }

    fn rebuild(&mut self, keeper: &mut FakeKeeper, at: usize) {
        let has_source = self.accepts_writes(1 - at);
        if has_source {
            self.hosts[at].disk.wal = self.hosts[1 - at].disk.wal.clone();
            let disk = &mut self.hosts[at].disk;
            disk.state = ControlState::Standby;
            disk.replica_file.iter_mut().for_each(|file| file.has_complete_files = true);
            (disk.positions, keeper.unsaved) = (None, None);
        }
        keeper.replica.positions = stored(&self.hosts[at].disk, at);
        keeper.replica.end_rebuild(!has_source, self.hosts[at].disk.replica_file.as_ref(), self.now);
    }

    /// The stored positions lag a little behind the WAL, so the loss of the very last writes by a snapshot cannot be noticed. A rewind keeps
    /// their WAL like that of unacknowledged writes.
    fn keep_unnoticed_writes(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(seen) = stored(&host.disk, at).expected_position_of(host_id(1 - at)).cloned() else {
            return;
        };
        let unnoticed = host.disk.wal.iter().skip(usize::try_from(seen.lsn / RECORD_BYTES).unwrap());
        host.set_aside_wal.extend(unnoticed.take(UNSAVED_RECORDS_MAX));
    }

    fn take_step(&mut self, keeper: &mut FakeKeeper, at: usize, step: KeeperStep) -> InvariantResult {
        let disk = &mut self.hosts[at].disk;
        match step {
            KeeperStep::Report(report) => self.handle_report(at, report),
            KeeperStep::ReportWritesEnded => self.end_command(at, false),
            KeeperStep::WriteReplicaFile(file) => disk.replica_file = Some(file),
            KeeperStep::SavePositions(SaveUrgency::AndWait) if !self.delays_position_writes => {
                (disk.positions, keeper.unsaved) = (Some(keeper.replica.positions.clone()), None);
            }
            KeeperStep::SavePositions(_) => keeper.unsaved = Some(keeper.replica.positions.clone()),
            KeeperStep::Configure { primary, sync_standbys: waits_for } => {
                (disk.primary, disk.sync_standbys) = (primary, waits_for)
            }
            KeeperStep::Start { mode: how, primary } => {
                (disk.primary, disk.sync_standbys) = (primary, SyncStandbys::NotPromoted);
                let resumes = how == StartMode::ResumePrimary
                    && matches!(disk.stopped_data(), StoppedData::StoppedPrimary(_));
                self.start_server(at, resumes);
            }
            KeeperStep::Stop | KeeperStep::StopPrimary => self.stop_server(at),
            KeeperStep::Kill(_) => self.hosts[at].server = None,
            KeeperStep::CompareWithPrimary { wal_end: end, .. } => keeper.compares = Some(end),
            KeeperStep::Rebuild { old_data: old, .. } => {
                if old == OldDataPolicy::Keep {
                    let wal = disk.wal.clone();
                    self.hosts[at].set_aside_wal.extend(wal);
                }
                if old == OldDataPolicy::Rewind && self.was_rolled_back {
                    self.keep_unnoticed_writes(at);
                }
                // A new replica has confirmed no write yet.
                if may_be_ahead(&self.hosts[at].disk.replica_file(host_id(at))) {
                    self.check_discard(at)?;
                }
                self.hosts[at].disk.replica_file =
                    Some(ReplicaFile::new(host_id(at), ReplicaState::Partial, SyncSet::default()));
                self.stop_server(at);
            }
            KeeperStep::Promote | KeeperStep::PromoteWithoutLogin(_) => self.promote_server(at),
            KeeperStep::BeginSyncGate(hosts) => {
                disk.sync_standbys = SyncStandbys::HostsAndTestStandby(hosts);
                if self.accepts_writes(at) {
                    self.append_wal(at, 0);
                }
                keeper.gate = Some((Lsn(self.hosts[at].disk.wal_end().lsn), self.now));
            }
            KeeperStep::FailPromotion(_)
            | KeeperStep::StopArchiver
            | KeeperStep::RecordArchiveGap
            | KeeperStep::SetYieldRecoveryMarker(_)
            | KeeperStep::ResumeReplay
            | KeeperStep::TerminateBlockingQueries
            | KeeperStep::StopSlotSync
            | KeeperStep::TerminateSender(_)
            | KeeperStep::TerminateImpostorSender(_) => {}
        }
        Ok(())
    }
}
