//! A fake of the I/O side of the keeper, the process that manages a host's replica.
//!
//! The fake takes readings from the fake server, passes them to the real state machine, and runs one of the
//! resulting steps per turn, so that a simulated crash can fall between any two steps. The two hosts have the
//! indexes 0 and 1. The *sync gate* is the test that proves that commits wait for a set of standbys (see
//! `sync_gate.rs`).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use palisade_client::replication::{ReplicaHost, ReplicaKeeperCommand, ReplicaSettings};
use palisade_core::status::{DatabaseServerStatus, ReplicaStatus, WalPosition};
use palisade_postgres::{ControlState, Lsn};

use super::server::{FakeDisk, RECORD_BYTES};
use super::{InvariantResult, SimulatedCluster, host_id};
use crate::postgres::followers::WalSender;
use crate::postgres::lineage::Lineage;
use crate::postgres::reinitialise::OldDataPolicy;
use crate::postgres::role::standby::may_be_ahead;
use crate::postgres::role::{
    KeeperRole, KeeperStep, LocalReplicaState, PrimaryLink, PrimaryReading, PromotionPhase, PromotionReading,
    RebuildEnd, ReplicaMachine, ReplicationReading, ServerLiveness, ServerProcess, StandbyReading, StartMode,
    StoppedData, StreamReading,
};
use crate::postgres::rollback_detection::is_older_generation;
use crate::postgres::settings::SyncStandbys;
use crate::postgres::wal_positions::{SaveUrgency, SeenPositions};
use crate::postgres::write_probe::WriteHealth;
use crate::postgres::{replay, settings_guard, sync_gate};
use crate::replica_file::ReplicaFile;

/// Roughly the number of records that a primary writes before the fake disk has stored the WAL positions.
const UNSAVED_RECORDS_MAX: usize = 16;
const ADDRESS: [u8; 4] = [10, 0, 0, 1];

pub(super) struct FakeKeeper {
    replica: ReplicaMachine,
    steps: VecDeque<KeeperStep>,
    /// Whether a promotion or a demotion is in progress.
    is_command_running: bool,
    next_poll: Instant,
    /// The positions that a background thread is still writing.
    unsaved_positions: Option<SeenPositions>,
    /// The position up to which the WAL is being compared with the primary's.
    pending_comparison: Option<Lsn>,
    /// The end of the WAL at the last reading, and when it first reached that position.
    replayed: (u64, Instant),
    first_wal_end: Option<WalPosition>,
    /// The position of the sync gate's test write, and when the test began.
    gate: Option<(Lsn, Instant)>,
}

fn settings(index: usize) -> ReplicaSettings {
    let host =
        |index: usize| (host_id(index), ReplicaHost { name: index.to_string(), address: ADDRESS.into() });
    ReplicaSettings {
        local_host: host_id(index),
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

fn stored_positions(disk: &FakeDisk, index: usize) -> SeenPositions {
    disk.positions.clone().unwrap_or_else(|| SeenPositions::new(host_id(index)))
}

impl SimulatedCluster {
    pub(super) fn run_keeper(&mut self, index: usize) -> InvariantResult {
        if self.hosts[index].agent.is_none() {
            return Ok(());
        }
        let mut keeper = self.hosts[index].keeper.take().unwrap_or_else(|| self.start_keeper(index));

        if self.random_below(8) == 0 {
            self.hosts[index].disk.positions =
                keeper.unsaved_positions.take().or(self.hosts[index].disk.positions.take());
        }
        if keeper.steps.is_empty() {
            keeper.steps = self.next_steps(&mut keeper, index).into();
        }

        // Steps without an immediate effect on the disk do not use up the turn, because a crash after them
        // would test nothing new.
        while let Some(step) = keeper.steps.pop_front() {
            let is_background_step = matches!(
                step,
                KeeperStep::SavePositions(SaveUrgency::WhenDue | SaveUrgency::AtOnce)
                    | KeeperStep::SetYieldRecoveryMarker(_)
            );
            if !is_background_step {
                self.trace(index, || format!("{step:?}"));
            }
            self.run_step(&mut keeper, index, step)?;
            if !is_background_step {
                break;
            }
        }
        self.hosts[index].keeper = Some(keeper);
        Ok(())
    }

    fn start_keeper(&mut self, index: usize) -> FakeKeeper {
        self.restore_old_replica(index);
        let mut replica =
            ReplicaMachine::new(settings(index), stored_positions(&self.hosts[index].disk, index), self.now);
        let steps = replica.configure(settings(index), Some(&self.local_state(&replica, index))).into();
        self.reconnect(index);
        FakeKeeper {
            replica,
            steps,
            is_command_running: false,
            next_poll: self.now,
            unsaved_positions: None,
            pending_comparison: None,
            replayed: (0, self.now),
            first_wal_end: None,
            gate: None,
        }
    }

    fn local_state(&self, replica: &ReplicaMachine, index: usize) -> LocalReplicaState {
        let host = &self.hosts[index];
        let server = match &host.server {
            None => ServerProcess::Stopped,
            Some(server) if !server.accepts_writes => {
                ServerProcess::Standby { pid: server.pid, primary: host.disk.primary }
            }
            Some(_) if matches!(replica.role, KeeperRole::Primary(_)) => ServerProcess::Primary,
            Some(_) => ServerProcess::UnexpectedPrimary(host.disk.sync_standbys.clone()),
        };
        LocalReplicaState {
            file: host.disk.replica_file(host_id(index)),
            server,
            is_corrupt: false,
            awaits_recovery: false,
        }
    }

    fn next_steps(&mut self, keeper: &mut FakeKeeper, index: usize) -> Vec<KeeperStep> {
        let now = self.now;
        if let KeeperRole::Promoting(promotion) = &keeper.replica.role {
            let reading = self.read_promotion(&promotion.phase, index);
            return reading
                .map(|reading| keeper.replica.handle_promotion_reading(reading, now))
                .unwrap_or_default();
        }

        let is_primary = matches!(keeper.replica.role, KeeperRole::Primary(_));
        if std::mem::take(&mut keeper.is_command_running) {
            self.end_command(index, is_primary);
        }
        if !is_primary {
            keeper.first_wal_end = None;
        }

        if let Some(command) = self.take_command(index) {
            self.trace(index, || format!("command {command:?}"));
            let local_state = self.local_state(&keeper.replica, index);
            keeper.next_poll = now;
            keeper.is_command_running = !matches!(command, ReplicaKeeperCommand::Order(_));
            return match command {
                ReplicaKeeperCommand::Order(order) => keeper.replica.handle_order(order, local_state, now),
                ReplicaKeeperCommand::Promote(_) => keeper.replica.promote(local_state, None, now),
                ReplicaKeeperCommand::Demote(_)
                | ReplicaKeeperCommand::Configure(_)
                | ReplicaKeeperCommand::OtherReplicas(_) => keeper.replica.demote(now),
            };
        }

        match keeper.replica.role {
            KeeperRole::Primary(_) => {
                let reading = self.read_primary(keeper, index);
                keeper.replica.handle_primary_reading(&reading, now)
            }
            KeeperRole::Rebuilding(_) => {
                self.rebuild(keeper, index);
                Vec::new()
            }
            KeeperRole::Standby(_) if now >= keeper.next_poll || keeper.replica.are_clients_waiting(now) => {
                keeper.next_poll = now + Duration::from_secs(1);
                let reading = self.read_standby(keeper, index);
                keeper.replica.handle_standby_reading(
                    &self.hosts[index].disk.replica_file(host_id(index)),
                    &reading,
                    now,
                )
            }
            KeeperRole::Standby(_) | KeeperRole::Promoting(_) => Vec::new(),
        }
    }

    fn replay(&self, index: usize) -> replay::ReplayReading {
        let end = self.hosts[index].disk.wal_end();
        let is_receiving = self.hosts[index].server.as_ref().is_some_and(|server| server.is_receiving);
        let lsn = Lsn(end.lsn);
        let timeline = if is_receiving { Some(end.timeline) } else { None };
        replay::ReplayReading {
            received: lsn,
            replayed: lsn,
            blocker: None,
            is_receiving,
            is_at_wal_end: !is_receiving,
            timeline,
        }
    }

    fn read_standby(&mut self, keeper: &mut FakeKeeper, index: usize) -> StandbyReading {
        let host = &self.hosts[index];
        let positions = &keeper.replica.positions;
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
            let seen = positions.expected_position_of(host_id(1 - index));
            let lineage = host.disk.compare_with_primary(
                &self.hosts[1 - index].disk,
                end,
                seen,
                positions.is_ahead_of_primary,
            );
            if self.accepts_writes(1 - index) { Ok(lineage) } else { Err("it does not answer".to_owned()) }
        };
        StandbyReading::Responding(StreamReading {
            pid: server.pid,
            system_identifier: end.system_identifier,
            replay: self.replay(index),
            newest_local_timeline: end.timeline,
            newest_write_ms: None,
            replay_idle_for: self.now - keeper.replayed.1,
            must_restart: false,
            lineage: keeper.pending_comparison.take().map(compare),
        })
    }

    /// Returns `None` while the promotion has to wait for the other host to read its WAL.
    fn read_promotion(&self, phase: &PromotionPhase, index: usize) -> Option<PromotionReading> {
        let host = &self.hosts[index];
        let other = &self.hosts[1 - index];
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
                let peer_status = ReplicaStatus {
                    is_in_sync: self.is_in_sync_set(1 - index),
                    data_generation: other.disk.replica_file(host_id(1 - index)).sync_set.generation(),
                    server: Some(server),
                    ..ReplicaStatus::default()
                };
                // A replica that is waiting for a rebuild never starts, and the real keeper stops waiting for
                // it after a timeout.
                let awaits_rebuild = matches!(&keeper.replica.role, KeeperRole::Standby(standby) if matches!(standby.link, PrimaryLink::RebuildOrdered(_)));
                let will_start =
                    !awaits_rebuild && other.disk.replica_file(host_id(1 - index)).has_complete_files;
                let is_reading_wal = will_start
                    && positions.wal_source.is_some()
                    && keeper.replayed.0 != other.disk.wal_end().lsn;
                if is_reading_wal
                    && !is_older_generation(
                        &peer_status,
                        host.disk.replica_file(host_id(index)).sync_set.generation(),
                    )
                {
                    return None;
                }
                PromotionReading::PeerStatuses(vec![peer_status])
            }
            (_, None) => PromotionReading::Stopped { data: host.disk.stopped_data(), now_ms: 0 },
            (PromotionPhase::Configuring, _) => {
                PromotionReading::Settings(settings_guard::SettingsStatus::InEffect)
            }
            (PromotionPhase::Promoting, Some(server)) if server.accepts_writes => {
                PromotionReading::AcceptsWrites
            }
            (PromotionPhase::ReplayingToExpected { .. }, _) => {
                PromotionReading::Replaying { replay: self.replay(index), position: host.disk.wal_end() }
            }
            (_, Some(server)) => PromotionReading::Responding {
                is_in_recovery: !server.accepts_writes,
                collation_mismatch: None,
            },
        })
    }

    fn read_primary(&self, keeper: &mut FakeKeeper, index: usize) -> PrimaryReading {
        let disk = &self.hosts[index].disk;
        let reading = |liveness, replication| PrimaryReading {
            liveness,
            health: WriteHealth::Healthy,
            replication,
            peer_statuses: Vec::new(),
        };
        if !self.accepts_writes(index) {
            return reading(
                if disk.state == ControlState::StoppedPrimary {
                    ServerLiveness::HasStopped
                } else {
                    ServerLiveness::HasCrashed
                },
                None,
            );
        }

        let standby_lsn = self.hosts[1 - index].disk.wal_end().lsn;
        let is_synchronous = disk.sync_standbys != SyncStandbys::Hosts(Vec::new());
        let sender = WalSender {
            pid: 0,
            name: format!("palisade_{}", 1 - index),
            role: Some("palisade".to_owned()),
            address: Some(ADDRESS.into()),
            is_streaming: true,
            is_synchronous: Some(is_synchronous),
            is_unlisted_in_settings: !is_synchronous,
            written: standby_lsn,
            flushed: standby_lsn,
            replayed: Some(standby_lsn),
        };
        let senders = if self.is_streaming(1 - index) { vec![sender] } else { Vec::new() };

        let KeeperRole::Primary(primary) = &keeper.replica.role else { unreachable!() };
        let gate = match primary.gate_test.as_ref().zip(keeper.gate) {
            None => sync_gate::SyncGateProgress::Waiting,
            Some((test, _)) if test.is_confirmed && senders.is_empty() => {
                sync_gate::SyncGateProgress::Waiting
            }
            Some((test, _)) if test.is_confirmed => sync_gate::SyncGateProgress::Passed,
            Some((test, (written, started_at))) => {
                let standbys: Vec<_> =
                    senders.iter().filter_map(|sender| sender.as_standby(&keeper.replica.settings)).collect();
                let is_late = self.now > started_at + Duration::from_millis(1500);
                let missed_target = if is_late { Some(written) } else { None };
                sync_gate::evaluate(&test.hosts, &standbys, Some(written), missed_target)
            }
        };

        let first_wal_end = keeper.first_wal_end.get_or_insert_with(|| disk.wal_end()).clone();
        let settings = settings_guard::SettingsStatus::InEffect;
        reading(
            ServerLiveness::Running,
            Some(ReplicationReading {
                wal_end: Lsn(disk.wal_end().lsn),
                first_wal_end,
                senders,
                settings,
                gate_progress: gate,
            }),
        )
    }

    fn rebuild(&mut self, keeper: &mut FakeKeeper, index: usize) {
        let has_source = self.accepts_writes(1 - index);
        if has_source {
            self.hosts[index].disk.wal = self.hosts[1 - index].disk.wal.clone();
            let disk = &mut self.hosts[index].disk;
            disk.state = ControlState::Standby;
            if let Some(file) = &mut disk.replica_file {
                file.has_complete_files = true;
                file.sync_set_before_rebuild = None;
            }
            disk.positions = None;
            keeper.unsaved_positions = None;
        } else {
            self.restore_old_replica(index);
        }
        keeper.replica.positions = stored_positions(&self.hosts[index].disk, index);
        let end = if has_source { RebuildEnd::Copied } else { RebuildEnd::Failed };
        keeper.replica.end_rebuild(end, self.hosts[index].disk.replica_file.as_ref(), self.now);
    }

    /// Makes the old replica usable again after a rebuild that has not changed it.
    fn restore_old_replica(&mut self, index: usize) {
        let stored_file = &mut self.hosts[index].disk.replica_file;
        if let Some(previous_file) = stored_file.as_ref().and_then(ReplicaFile::before_rebuild) {
            *stored_file = Some(previous_file);
        }
    }

    /// Exempts the last few writes from the check for lost writes. The stored positions lag behind the WAL,
    /// so a rollback that loses only these writes cannot be detected. The real rewind saves their WAL, as it
    /// does for unacknowledged writes.
    fn exempt_undetectable_losses(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let Some(seen) =
            stored_positions(&host.disk, index).expected_position_of(host_id(1 - index)).cloned()
        else {
            return;
        };
        let unrecorded_writes = host.disk.wal.iter().skip(usize::try_from(seen.lsn / RECORD_BYTES).unwrap());
        host.set_aside_wal.extend(unrecorded_writes.take(UNSAVED_RECORDS_MAX));
    }

    fn run_step(&mut self, keeper: &mut FakeKeeper, index: usize, step: KeeperStep) -> InvariantResult {
        let disk = &mut self.hosts[index].disk;
        match step {
            KeeperStep::Report(report) => self.handle_report(index, report),
            KeeperStep::ReportWritesEnded => self.end_command(index, false),
            KeeperStep::WriteReplicaFile(file) => disk.replica_file = Some(file),
            KeeperStep::SavePositions(SaveUrgency::AndWait) if !self.delays_position_writes => {
                disk.positions = Some(keeper.replica.positions.clone());
                keeper.unsaved_positions = None;
            }
            KeeperStep::SavePositions(_) => keeper.unsaved_positions = Some(keeper.replica.positions.clone()),
            KeeperStep::Configure { primary, sync_standbys } => {
                disk.primary = primary;
                disk.sync_standbys = sync_standbys;
            }
            KeeperStep::Start { mode, primary } => {
                disk.primary = primary;
                disk.sync_standbys = SyncStandbys::NotPromoted;
                let resumes = mode == StartMode::ResumePrimary
                    && matches!(disk.stopped_data(), StoppedData::StoppedPrimary(_));
                self.start_server(index, resumes);
            }
            KeeperStep::Stop | KeeperStep::StopPrimary => self.stop_server(index),
            KeeperStep::Kill(_) => self.hosts[index].server = None,
            KeeperStep::CompareWithPrimary { wal_end: end, .. } => keeper.pending_comparison = Some(end),
            KeeperStep::Rebuild { old_data, .. } => {
                if old_data == OldDataPolicy::Keep {
                    let wal = disk.wal.clone();
                    self.hosts[index].set_aside_wal.extend(wal);
                }
                if old_data == OldDataPolicy::Rewind && self.was_rolled_back {
                    self.exempt_undetectable_losses(index);
                }
                // The check is skipped for a newly copied replica, because no acknowledged write depends on
                // it yet.
                if may_be_ahead(&self.hosts[index].disk.replica_file(host_id(index))) {
                    self.check_discard(index)?;
                }
                let file = self.hosts[index].disk.replica_file(host_id(index));
                let mut partial_file = file.during_rebuild();
                if old_data == OldDataPolicy::Keep {
                    partial_file.sync_set_before_rebuild = None;
                }
                self.hosts[index].disk.replica_file = Some(partial_file);
                self.stop_server(index);
            }
            KeeperStep::Promote | KeeperStep::PromoteWithoutLogin(_) => self.promote_server(index),
            KeeperStep::BeginSyncGate(hosts) => {
                disk.sync_standbys = SyncStandbys::HostsAndTestStandby(hosts);
                if self.accepts_writes(index) {
                    self.append_wal(index, 0);
                }
                keeper.gate = Some((Lsn(self.hosts[index].disk.wal_end().lsn), self.now));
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
