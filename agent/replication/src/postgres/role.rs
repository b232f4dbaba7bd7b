//! What the keeper of a PostgreSQL replica does next. Nothing in this module reads a clock, a file or a server.
//!
//! Orders and readings change the [`KeeperRole`], and return steps. `steps.rs` carries them out in their order, up to the first one that fails.
//! The keeper may be killed between any two of them, and `simulation.rs` does that.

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
    PrimaryLink, RebuildingRole, StandbyReading, StandbyRole, StreamReading, may_be_ahead,
};
use super::followers::WalSender;
use super::reinitialise::OldDataPolicy;
use super::settings::SyncStandbys;
use super::wal_positions::{SaveUrgency, SeenPositions};
use crate::replica_file::ReplicaFile;

/// The replica on this host.
pub(super) struct ReplicaMachine {
    pub(super) settings: ReplicaSettings,
    pub(super) role: KeeperRole,
    pub(super) positions: SeenPositions,
    orders: Orders,
    /// The file beside the data, as the agent knows it.
    reported_file: Option<ReplicaFile>,
    /// The primary has crashed. From this moment on, a standby would have been quicker than the recovery.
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

/// The orders that a promotion has to carry out.
#[derive(Default)]
struct Orders {
    /// The hosts that commits wait for. `None`: the agent has not named them yet.
    sync_standbys: Option<Vec<HostId>>,
    /// The number of that order.
    wait_order_number: Option<u64>,
    catch_up_order: Option<(HostId, u64)>,
}

/// The state of this host when an order arrives.
pub(super) struct LocalReplicaState {
    pub(super) file: ReplicaFile,
    pub(super) server: ServerProcess,
    /// A scrub has found the data corrupt.
    pub(super) is_corrupt: bool,
    /// An administrator has prepared a recovery from an archive.
    pub(super) awaits_recovery: bool,
}

pub(super) enum ServerProcess {
    Stopped,
    Standby {
        pid: Pid,
        /// The host that its settings name.
        primary: Option<HostId>,
    },
    /// It accepts writes, as this keeper has let it.
    Primary,
    /// It accepts writes, although this keeper has not promoted it.
    UnexpectedPrimary(SyncStandbys),
}

/// The data of a server that does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoppedData {
    /// A primary has stopped cleanly, with a checkpoint at this position. It can go on without a new timeline.
    StoppedPrimary(WalPosition),
    /// A primary has ended in another way.
    CrashedPrimary,
    Standby,
    /// `palisade restore` has made it, and it has not been promoted since.
    Restored,
    /// A base backup that no server has started with yet.
    UnstartedBaseBackup,
    /// An administrator has prepared a recovery from an archive, as PostgreSQL's manual describes it.
    PreparedRecovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    Standby,
    /// As a standby, right after a switchover. There is no time to read each setting.
    StandbyAfterSwitchover,
    /// As a primary whose commits wait.
    ResumePrimary,
    /// With the administrator's settings for a recovery, and then as a primary whose commits wait.
    ArchiveRecovery,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeeperStep {
    Report(ReplicaReport),
    /// Tell the agent that the server accepts no writes any more.
    ReportWritesEnded,
    /// Replace the file beside the data.
    WriteReplicaFile(ReplicaFile),
    SavePositions(SaveUrgency),
    /// Write the server's settings, and have it read them.
    Configure {
        primary: Option<HostId>,
        sync_standbys: SyncStandbys,
    },
    /// With the settings of a server that is not promoted.
    Start {
        mode: StartMode,
        primary: Option<HostId>,
    },
    Stop,
    /// As `Stop`, but an administrator's archiver may finish afterwards.
    StopPrimary,
    StopArchiver,
    /// With the reason.
    Kill(String),
    /// Begin to compare the WAL up to `wal_end` with that of the primary.
    CompareWithPrimary {
        primary: HostId,
        wal_end: Lsn,
    },
    /// This previous primary will never archive the rest of its WAL.
    RecordArchiveGap,
    /// `has_lost_writes`: only the old data has some acknowledged writes.
    Rebuild {
        source_host: HostId,
        old_data: OldDataPolicy,
        has_lost_writes: bool,
    },
    /// Whether the next promotion leaves a slow crash recovery to another host, too.
    SetYieldRecoveryMarker(bool),
    ResumeReplay,
    TerminateBlockingQueries,
    /// PostgreSQL would wait for the process that copies the slots.
    StopSlotSync,
    Promote,
    /// By a file and a signal, if the files let commits wait for these hosts.
    PromoteWithoutLogin(Vec<HostId>),
    /// The promotion has failed.
    FailPromotion(PromotionError),
    /// Test whether commits wait for these hosts.
    BeginSyncGate(Vec<HostId>),
    /// End the connection with this process id.
    TerminateSender(i32),
    /// End a client that poses as a standby, and raise an alarm.
    TerminateImpostorSender(WalSender),
}

impl ReplicaMachine {
    pub(super) fn new(settings: ReplicaSettings, positions: SeenPositions, now: Instant) -> Self {
        Self {
            settings,
            role: KeeperRole::Standby(StandbyRole::new(PrimaryLink::NoPrimary, now)),
            positions,
            orders: Orders::default(),
            reported_file: None,
            recovery_deadline: None,
        }
    }

    /// The first command of an agent, or another configuration. `found` is `None` if the data cannot be read.
    pub(super) fn configure(
        &mut self,
        settings: ReplicaSettings,
        found: Option<&LocalReplicaState>,
    ) -> Vec<KeeperStep> {
        let has_changed = std::mem::replace(&mut self.settings, settings) != self.settings;
        self.reported_file = None;
        let Some(found) = found else { return Vec::new() };
        let mut steps = self.report_file_if_changed(&found.file);
        let runs_as_standby = matches!(found.server, ServerProcess::Standby { .. });
        if matches!(self.role, KeeperRole::Primary(_)) || (has_changed && runs_as_standby) {
            steps.extend(self.configure_step());
        }
        steps
    }

    /// The step that writes the settings of the present role.
    pub(super) fn configure_step(&self) -> Option<KeeperStep> {
        match &self.role {
            KeeperRole::Standby(standby) => Some(standby.link.configure_step()),
            KeeperRole::Primary(primary) => Some(primary.configure_step()),
            KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => None,
        }
    }

    /// The orders so far were those of another agent.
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
        found: LocalReplicaState,
        now: Instant,
    ) -> Vec<KeeperStep> {
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let mut steps = Vec::new();
                // SAFE-13: the agent must not start a recovery in the generation of the data that it replaces.
                if found.awaits_recovery {
                    steps.push(KeeperStep::Report(ReplicaReport::DataReplaced));
                }
                let file = ReplicaFile { sync_set: sync_set.clone(), ..found.file };
                steps.extend([
                    KeeperStep::WriteReplicaFile(file),
                    KeeperStep::Report(ReplicaReport::SyncSetStored(sync_set)),
                ]);
                steps
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                self.orders.sync_standbys = Some(hosts.clone());
                self.orders.wait_order_number = Some(order);
                let mut steps = self.notice_primary(&found.server, now);
                match &mut self.role {
                    KeeperRole::Primary(primary) => steps.extend(primary.set_sync_standbys(hosts, order)),
                    // No client can write before the promotion.
                    KeeperRole::Standby(_) | KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => {
                        steps.push(KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order)));
                    }
                }
                steps
            }
            ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
                self.orders.catch_up_order = Some((host, order));
                let steps = self.notice_primary(&found.server, now);
                if let KeeperRole::Primary(primary) = &mut self.role {
                    primary.begin_catch_up(host, order);
                }
                steps
            }
            ReplicaOrder::FollowPrimary(host) => self.follow(host, &found, now),
            ReplicaOrder::Reinitialise { primary: from, keeps_old_replica: keeps_old } => {
                self.rebuild(from, keeps_old, &found)
            }
            ReplicaOrder::Rebuild => self.handle_rebuild_order(),
            // These change no role. Only DRBD is opened.
            ReplicaOrder::StopReplicating | ReplicaOrder::RunTask(_) | ReplicaOrder::OpenForMigration => {
                Vec::new()
            }
        }
    }

    /// Ends all writes.
    pub(super) fn demote(&mut self, now: Instant) -> Vec<KeeperStep> {
        let mut steps = match &self.role {
            KeeperRole::Primary(primary) => primary.end_idle_senders(&self.settings, now),
            KeeperRole::Standby(_) | KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => Vec::new(),
        };
        self.reset_to_standby(now);
        steps.extend([KeeperStep::SavePositions(SaveUrgency::AtOnce), KeeperStep::StopPrimary]);
        steps
    }

    /// Forgets all about the server's last run. A standby keeps its primary.
    pub(super) fn reset_to_standby(&mut self, now: Instant) {
        let link = match &self.role {
            KeeperRole::Standby(standby) => standby.link,
            KeeperRole::Promoting(promotion) => promotion.previous_role.link,
            KeeperRole::Primary(_) => PrimaryLink::NoPrimary,
            KeeperRole::Rebuilding(_) => return,
        };
        self.role = KeeperRole::Standby(StandbyRole::new(link, now));
    }

    /// The primary was killed, because its disk hangs. The agent has heard that the data is not usable.
    pub(super) fn handle_hung_disk(&mut self, now: Instant) {
        self.reported_file = None;
        self.reset_to_standby(now);
    }

    /// This step has failed, and the steps after it were left out.
    pub(super) fn handle_failed_step(&mut self, step: &KeeperStep, now: Instant) {
        match &mut self.role {
            KeeperRole::Standby(standby) => standby.handle_failed_step(now),
            KeeperRole::Primary(primary) => primary.handle_failed_step(step),
            KeeperRole::Promoting(_) | KeeperRole::Rebuilding(_) => {}
        }
    }

    /// The host that this replica follows, or is to follow.
    pub(super) fn followed_host(&self) -> Option<HostId> {
        match &self.role {
            KeeperRole::Standby(standby) => standby.link.primary(),
            KeeperRole::Rebuilding(rebuilding) => Some(rebuilding.primary),
            KeeperRole::Promoting(_) | KeeperRole::Primary(_) => None,
        }
    }

    /// The hosts that commits wait for, by the agent's last order.
    pub(super) fn sync_standbys(&self) -> &[HostId] {
        self.orders.sync_standbys.as_deref().unwrap_or_default()
    }

    /// Whether clients of the database wait for the next reading.
    pub(super) fn are_clients_waiting(&self, now: Instant) -> bool {
        match &self.role {
            KeeperRole::Standby(standby) => standby.are_clients_waiting(now),
            KeeperRole::Primary(primary) => primary.are_clients_waiting(),
            KeeperRole::Rebuilding(_) | KeeperRole::Promoting(_) => false,
        }
    }

    /// Tells the agent what the data is worth, if that has changed.
    pub(super) fn report_file_if_changed(&mut self, file: &ReplicaFile) -> Vec<KeeperStep> {
        if self.reported_file.as_ref() == Some(file) {
            return Vec::new();
        }
        self.reported_file = Some(file.clone());
        vec![KeeperStep::Report(file.to_report())]
    }

    /// SAFE-13: after a restart of the keeper, an order comes before the first reading. It must not be taken for one to a standby.
    fn notice_primary(&mut self, server: &ServerProcess, now: Instant) -> Vec<KeeperStep> {
        match server {
            // Promoted by hand during a takeover, in which the agent stops nothing. It starts again as a standby.
            ServerProcess::UnexpectedPrimary(SyncStandbys::NotPromoted) => vec![KeeperStep::Stop],
            ServerProcess::UnexpectedPrimary(waits_for) => self.adopt_primary(waits_for, now),
            ServerProcess::Stopped | ServerProcess::Standby { .. } | ServerProcess::Primary => Vec::new(),
        }
    }
}
