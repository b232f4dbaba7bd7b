//! The state machine that decides what the keeper of a PostgreSQL replica does next.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. The agent
//! sends it *orders*, and the keeper takes *readings* of the local server. Both update the [`KeeperRole`],
//! and yield a list of [`KeeperStep`]s. Nothing in this module reads a clock, a file or a server.
//!
//! `steps.rs` runs the steps in order, and stops at the first one that fails. The keeper may be killed
//! between any two steps, which `simulation.rs` tests.
//!
//! The *replica file* is Palisade's metadata file in the data directory, which records whether the data is
//! usable. It also stores the *sync set*, which lists the replicas that are known to have every acknowledged
//! write.

mod primary;
mod promotion;
#[cfg(test)]
mod simulation;
mod standby;

use std::time::Instant;

use nix::unistd::Pid;
use palisade_client::replication::ReplicaSettings;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

pub(super) use self::primary::{
    PrimaryReading, PrimaryRole, ReplicationReading, ServerLiveness, SyncGateTest,
};
pub(super) use self::promotion::{PromotingRole, PromotionError, PromotionPhase, PromotionReading};
pub(super) use self::standby::{
    PrimaryLink, RebuildEnd, RebuildingRole, StandbyReading, StandbyRole, StreamReading, may_be_ahead,
};
use super::followers::WalSender;
use super::reinitialise::OldDataPolicy;
use super::settings::SyncStandbys;
use super::wal_positions::{SaveUrgency, SeenPositions};
use crate::replica_file::ReplicaFile;

/// The state of the replica on this host.
pub(super) struct ReplicaMachine {
    pub(super) settings: ReplicaSettings,
    pub(super) role: KeeperRole,
    pub(super) positions: SeenPositions,
    orders: PendingOrders,
    /// The content of the replica file that was last reported to the agent.
    reported_file: Option<ReplicaFile>,
    /// The time by which a crashed primary has to finish its recovery. After that, a takeover by a standby
    /// would have been faster.
    recovery_deadline: Option<Instant>,
}

pub(super) enum KeeperRole {
    /// The server accepts no writes. It may be stopped.
    Standby(StandbyRole),
    /// The data is being replaced.
    Rebuilding(RebuildingRole),
    Promoting(Box<PromotingRole>),
    Primary(PrimaryRole),
}

/// The agent's latest orders, which take effect when the server is promoted.
#[derive(Default)]
struct PendingOrders {
    /// The hosts that commits must wait for, or `None` if the agent has not sent them yet.
    sync_standbys: Option<Vec<HostId>>,
    /// The sequence number of the order that listed these hosts.
    wait_order_number: Option<u64>,
    /// The host and sequence number of an order to report when that host's standby has caught up.
    catch_up_order: Option<(HostId, u64)>,
}

/// The state of this host when an order arrives.
pub(super) struct LocalReplicaState {
    pub(super) file: ReplicaFile,
    pub(super) server: ServerProcess,
    /// Whether an integrity check has found the data to be corrupt.
    pub(super) is_corrupt: bool,
    /// Whether an administrator has prepared a recovery from an archive.
    pub(super) awaits_recovery: bool,
}

pub(super) enum ServerProcess {
    Stopped,
    Standby {
        pid: Pid,
        /// The primary that the server is configured to follow.
        primary: Option<HostId>,
    },
    /// The server accepts writes, and this keeper is managing it as the primary.
    Primary,
    /// The server accepts writes, although this keeper has not promoted it.
    UnexpectedPrimary(SyncStandbys),
}

/// The state of the data while no server is running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoppedData {
    /// A primary has shut down cleanly, with a checkpoint at this position. It can resume without a new
    /// timeline.
    StoppedPrimary(WalPosition),
    /// A primary has exited without a clean shutdown.
    CrashedPrimary,
    Standby,
    /// The data was created by `palisade restore`, and has not been promoted since.
    Restored,
    /// A base backup that no server has started with yet.
    UnstartedBaseBackup,
    /// An administrator has prepared a recovery from an archive, as PostgreSQL's manual describes it.
    PreparedRecovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    Standby,
    /// Start as a standby right after a switchover, skipping the slow checks of individual settings.
    StandbyAfterSwitchover,
    /// Start as a primary, with commits blocked until the keeper has configured the standbys.
    ResumePrimary,
    /// Run the recovery that an administrator has prepared, and then continue as a primary with commits
    /// blocked.
    ArchiveRecovery,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeeperStep {
    Report(ReplicaReport),
    /// Tell the agent that the server no longer accepts writes.
    ReportWritesEnded,
    WriteReplicaFile(ReplicaFile),
    SavePositions(SaveUrgency),
    /// Write the server's settings and reload them.
    Configure {
        primary: Option<HostId>,
        sync_standbys: SyncStandbys,
    },
    /// Start the server, with settings that block all commits.
    Start {
        mode: StartMode,
        primary: Option<HostId>,
    },
    Stop,
    /// Like `Stop`, but an administrator's archiver may keep running until it has finished.
    StopPrimary,
    StopArchiver,
    /// Kill the server for the given reason.
    Kill(String),
    /// Start comparing the local WAL up to `wal_end` with the primary's.
    CompareWithPrimary {
        primary: HostId,
        wal_end: Lsn,
    },
    /// Record the WAL that this former primary will never archive.
    RecordArchiveGap,
    /// Rebuild the replica. `has_lost_writes` means that some acknowledged writes exist only in the old data.
    Rebuild {
        source_host: HostId,
        old_data: OldDataPolicy,
        has_lost_writes: bool,
    },
    /// Create or remove a marker file. While it exists, the next promotion fails if a crash recovery is still
    /// running, so that another host takes over.
    SetYieldRecoveryMarker(bool),
    ResumeReplay,
    TerminateBlockingQueries,
    /// Stop the process that synchronizes replication slots, because a promotion would wait for it.
    StopSlotSync,
    Promote,
    /// Promote with `pg_ctl`, provided that the configuration files make commits wait for these hosts.
    PromoteWithoutLogin(Vec<HostId>),
    /// The promotion has failed.
    FailPromotion(PromotionError),
    /// Start the test that proves that commits wait for these hosts (see `sync_gate.rs`).
    BeginSyncGate(Vec<HostId>),
    /// Terminate the WAL sender with this process ID.
    TerminateSender(i32),
    /// Disconnect a client that poses as a standby, and raise an alarm.
    TerminateImpostorSender(WalSender),
}

impl ReplicaMachine {
    pub(super) fn new(settings: ReplicaSettings, positions: SeenPositions, now: Instant) -> Self {
        Self {
            settings,
            role: KeeperRole::Standby(StandbyRole::new(PrimaryLink::NoPrimary, now)),
            positions,
            orders: PendingOrders::default(),
            reported_file: None,
            recovery_deadline: None,
        }
    }

    /// Applies the settings that the agent sends when it connects, or when the cluster's configuration
    /// changes. `local_state` is `None` if the data cannot be read.
    pub(super) fn configure(
        &mut self,
        settings: ReplicaSettings,
        local_state: Option<&LocalReplicaState>,
    ) -> Vec<KeeperStep> {
        let has_changed = std::mem::replace(&mut self.settings, settings) != self.settings;
        self.reported_file = None;
        let Some(local_state) = local_state else { return Vec::new() };
        let mut steps = self.report_file_if_changed(&local_state.file);
        let runs_as_standby = matches!(local_state.server, ServerProcess::Standby { .. });
        if matches!(self.role, KeeperRole::Primary(_)) || (has_changed && runs_as_standby) {
            steps.extend(self.configure_step());
        }
        steps
    }

    /// Returns the step that writes the settings for the current role.
    pub(super) fn configure_step(&self) -> Option<KeeperStep> {
        match &self.role {
            KeeperRole::Standby(standby) => Some(standby.link.configure_step()),
            KeeperRole::Primary(primary) => Some(primary.configure_step()),
            KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => None,
        }
    }

    /// Forgets the sequence numbers of pending orders. Called when a new agent connects, because that agent
    /// starts its own numbering.
    pub(super) fn forget_order_numbers(&mut self) {
        self.orders.wait_order_number = None;
        self.orders.catch_up_order = None;
        if let KeeperRole::Primary(primary) = &mut self.role {
            primary.forget_order_numbers();
        }
    }

    pub(super) fn handle_order(
        &mut self,
        order: ReplicaOrder,
        local_state: LocalReplicaState,
        now: Instant,
    ) -> Vec<KeeperStep> {
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let mut steps = Vec::new();
                // SAFE-13: a recovery discards writes. The agent must know that the data was replaced, so
                // that it does not treat the result as a continuation of the old data.
                if local_state.awaits_recovery {
                    steps.push(KeeperStep::Report(ReplicaReport::DataReplaced));
                }
                let file = ReplicaFile { sync_set: sync_set.clone(), ..local_state.file };
                steps.extend([
                    KeeperStep::WriteReplicaFile(file),
                    KeeperStep::Report(ReplicaReport::SyncSetStored(sync_set)),
                ]);
                steps
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number } => {
                self.orders.sync_standbys = Some(hosts.clone());
                self.orders.wait_order_number = Some(order_number);
                let mut steps = self.handle_running_primary(&local_state.server, now);
                match &mut self.role {
                    KeeperRole::Primary(primary) => {
                        steps.extend(primary.set_sync_standbys(hosts, order_number))
                    }
                    // No client can write before the promotion.
                    KeeperRole::Standby(_) | KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => {
                        steps.push(KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order_number)));
                    }
                }
                steps
            }
            ReplicaOrder::AwaitCatchUp { host, order_number } => {
                self.orders.catch_up_order = Some((host, order_number));
                let steps = self.handle_running_primary(&local_state.server, now);
                if let KeeperRole::Primary(primary) = &mut self.role {
                    primary.begin_catch_up(host, order_number);
                }
                steps
            }
            ReplicaOrder::FollowPrimary(host) => self.follow(host, &local_state, now),
            ReplicaOrder::Reinitialise { primary: source_host, keeps_old_replica } => {
                self.rebuild(source_host, keeps_old_replica, &local_state)
            }
            ReplicaOrder::Rebuild => self.handle_rebuild_order(now),
            // These orders do not affect the role. `OpenForMigration` only applies to DRBD.
            ReplicaOrder::StopReplicating | ReplicaOrder::RunTask(_) | ReplicaOrder::OpenForMigration => {
                Vec::new()
            }
        }
    }

    /// Stops the server from accepting writes.
    pub(super) fn demote(&mut self, now: Instant) -> Vec<KeeperStep> {
        let mut steps = match &self.role {
            KeeperRole::Primary(primary) => primary.terminate_unneeded_senders(&self.settings, now),
            KeeperRole::Standby(_) | KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => Vec::new(),
        };
        self.reset_to_standby(now);
        steps.extend([KeeperStep::SavePositions(SaveUrgency::AtOnce), KeeperStep::StopPrimary]);
        steps
    }

    /// Returns to a fresh standby role, unless a rebuild is running. A standby keeps its link to the primary.
    pub(super) fn reset_to_standby(&mut self, now: Instant) {
        let link = match &self.role {
            KeeperRole::Standby(standby) => standby.link,
            KeeperRole::Promoting(promotion) => promotion.previous_role.link,
            KeeperRole::Primary(_) => PrimaryLink::NoPrimary,
            KeeperRole::Rebuilding(_) => return,
        };
        self.role = KeeperRole::Standby(StandbyRole::new(link, now));
    }

    /// Called after the primary was killed because its disk hangs. The agent was told that the data is
    /// unusable, so the replica file has to be reported again.
    pub(super) fn handle_hung_disk(&mut self, now: Instant) {
        self.reported_file = None;
        self.reset_to_standby(now);
    }

    /// Called when `step` has failed, and the steps after it were skipped.
    pub(super) fn handle_failed_step(&mut self, step: &KeeperStep, now: Instant) {
        match &mut self.role {
            KeeperRole::Standby(standby) => standby.handle_failed_step(now),
            KeeperRole::Primary(primary) => primary.handle_failed_step(step),
            KeeperRole::Promoting(_) | KeeperRole::Rebuilding(_) => {}
        }
    }

    /// Returns the host that this replica follows or is about to follow.
    pub(super) fn followed_host(&self) -> Option<HostId> {
        match &self.role {
            KeeperRole::Standby(standby) => standby.link.primary(),
            KeeperRole::Rebuilding(rebuilding) => Some(rebuilding.primary),
            KeeperRole::Promoting(_) | KeeperRole::Primary(_) => None,
        }
    }

    /// Returns the hosts that commits must wait for, according to the agent's last order.
    pub(super) fn sync_standbys(&self) -> &[HostId] {
        self.orders.sync_standbys.as_deref().unwrap_or_default()
    }

    /// Whether database clients are blocked until the next reading, so that it should be taken soon.
    pub(super) fn are_clients_waiting(&self, now: Instant) -> bool {
        match &self.role {
            KeeperRole::Standby(standby) => standby.are_clients_waiting(now),
            KeeperRole::Primary(primary) => primary.are_clients_waiting(),
            KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => false,
        }
    }

    /// Reports the replica file to the agent, if it has changed.
    pub(super) fn report_file_if_changed(&mut self, file: &ReplicaFile) -> Vec<KeeperStep> {
        if self.reported_file.as_ref() == Some(file) {
            return Vec::new();
        }
        self.reported_file = Some(file.clone());
        vec![KeeperStep::Report(file.to_report())]
    }

    /// Handles a server that was already accepting writes when the keeper started.
    ///
    /// SAFE-13: after a restart of the keeper, an order can arrive before the first reading. If the server
    /// were mistaken for a standby, the order would be confirmed without making commits wait.
    fn handle_running_primary(&mut self, server: &ServerProcess, now: Instant) -> Vec<KeeperStep> {
        match server {
            // Someone has promoted the server by hand. The agent does not stop such a server while it is
            // taking over the workload, so it is stopped here, and restarts as a standby.
            ServerProcess::UnexpectedPrimary(SyncStandbys::NotPromoted) => vec![KeeperStep::Stop],
            ServerProcess::UnexpectedPrimary(sync_standbys) => self.adopt_primary(sync_standbys, now),
            ServerProcess::Stopped | ServerProcess::Standby { .. } | ServerProcess::Primary => Vec::new(),
        }
    }
}
