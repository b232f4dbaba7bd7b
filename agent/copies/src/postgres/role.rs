//! What the keeper of a PostgreSQL replica does next. Nothing in this module reads a clock, a file or a server.
//!
//! Orders and readings change the [`Role`], and return steps. `steps.rs` carries them out in their order, up to the first one that fails.
//! The keeper may be killed between any two of them, and `histories.rs` does that.

#[cfg(test)]
mod histories;
mod primary;
mod promotion;
mod standby;

use std::time::Instant;

use nix::unistd::Pid;
use palisade_client::replication::ReplicaSettings;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_core::status::WalPosition;
use palisade_postgres::Lsn;
use palisade_proto::HostId;

pub(super) use self::primary::{Life, Primary, PrimaryReading, Replication, Test};
pub(super) use self::promotion::{Phase, Promotion, PromotionReading, Refusal};
pub(super) use self::standby::{Link, Rebuilding, Standby, StandbyReading, Stream, may_be_ahead};
use super::followers::Sender;
use super::positions::{Positions, Saving};
use super::reinitialise::Old;
use super::settings::WaitsFor;
use crate::copy_file::CopyFile;

/// The replica on this host.
pub(super) struct Replica {
    pub(super) settings: ReplicaSettings,
    pub(super) role: Role,
    pub(super) positions: Positions,
    orders: Orders,
    /// The file beside the data, as the agent knows it.
    reported: Option<CopyFile>,
    /// The primary has crashed. From this moment on, a standby would have been quicker than the recovery.
    recovery_deadline: Option<Instant>,
}

pub(super) enum Role {
    /// The server accepts no writes. It may be stopped.
    Standby(Standby),
    /// The data is being replaced.
    Rebuilding(Rebuilding),
    Promoting(Box<Promotion>),
    Primary(Primary),
}

/// The orders that a promotion has to carry out.
#[derive(Default)]
struct Orders {
    /// The hosts that commits wait for. `None`: the agent has not named them yet.
    waits_for: Option<Vec<HostId>>,
    /// The number of that order.
    waits_order: Option<u64>,
    catch_up: Option<(HostId, u64)>,
}

/// The state of this host when an order arrives.
pub(super) struct Found {
    pub(super) file: CopyFile,
    pub(super) server: Process,
    /// A scrub has found the data corrupt.
    pub(super) is_corrupt: bool,
    /// An administrator has prepared a recovery from an archive.
    pub(super) awaits_recovery: bool,
}

pub(super) enum Process {
    Stopped,
    Standby {
        pid: Pid,
        /// The host that its settings name.
        primary: Option<HostId>,
    },
    /// It accepts writes, as this keeper has let it.
    Primary,
    /// It accepts writes, although this keeper has not promoted it.
    Unexpected(WaitsFor),
}

/// The data of a server that does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    /// A primary has stopped cleanly, with a checkpoint at this position. It can go on without a new timeline.
    StoppedPrimary(WalPosition),
    /// A primary has ended in another way.
    CrashedPrimary,
    Standby,
    /// `palisade restore` has made it, and it has not been promoted since.
    Restored,
    /// A base backup that no server has started with yet.
    Backup,
    /// An administrator has prepared a recovery from an archive, as PostgreSQL's manual describes it.
    Recovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Standby,
    /// As a standby, right after a switchover. There is no time to read each setting.
    HandedOver,
    /// As a primary whose commits wait.
    Resume,
    /// With the administrator's settings for a recovery, and then as a primary whose commits wait.
    Recovery,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Report(ReplicaReport),
    /// Tell the agent that the server accepts no writes any more.
    ReportEnd,
    /// Replace the file beside the data.
    Write(CopyFile),
    SavePositions(Saving),
    /// Write the server's settings, and have it read them.
    Configure {
        primary: Option<HostId>,
        waits_for: WaitsFor,
    },
    /// With the settings of a server that is not promoted.
    Start {
        how: Start,
        primary: Option<HostId>,
    },
    Stop,
    /// As `Stop`, but an administrator's archiver may finish afterwards.
    StopPrimary,
    EndArchiver,
    /// With the reason.
    Kill(String),
    /// Begin to compare the WAL up to `end` with that of the primary.
    Compare {
        primary: HostId,
        end: Lsn,
    },
    /// This previous primary will never archive the rest of its WAL.
    NoteUnarchived,
    /// `has_lost_writes`: only the old data has some acknowledged writes.
    Rebuild {
        from: HostId,
        old: Old,
        has_lost_writes: bool,
    },
    /// Whether the next promotion leaves a slow crash recovery to another host, too.
    MarkGivingWay(bool),
    ResumeReplay,
    EndQueriesThatHoldReplay,
    /// PostgreSQL would wait for the process that copies the slots.
    EndSlotCopies,
    Promote,
    /// By a file and a signal, if the files let commits wait for these hosts.
    PromoteWithoutLogin(Vec<HostId>),
    /// The promotion has failed.
    Refuse(Refusal),
    /// Test whether commits wait for these hosts.
    BeginGate(Vec<HostId>),
    /// End the connection with this process id.
    EndSender(i32),
    /// End a client that poses as a standby, and raise an alarm.
    EndNamesake(Sender),
}

impl Replica {
    pub(super) fn new(settings: ReplicaSettings, positions: Positions, now: Instant) -> Self {
        Self {
            settings,
            role: Role::Standby(Standby::new(Link::Unnamed, now)),
            positions,
            orders: Orders::default(),
            reported: None,
            recovery_deadline: None,
        }
    }

    /// The first command of an agent, or another configuration. `found` is `None` if the data cannot be read.
    pub(super) fn configure(&mut self, settings: ReplicaSettings, found: Option<&Found>) -> Vec<Step> {
        let has_changed = std::mem::replace(&mut self.settings, settings) != self.settings;
        self.reported = None;
        let Some(found) = found else { return Vec::new() };
        let mut steps = self.report(&found.file);
        let runs_as_standby = matches!(found.server, Process::Standby { .. });
        if matches!(self.role, Role::Primary(_)) || (has_changed && runs_as_standby) {
            steps.extend(self.configuration());
        }
        steps
    }

    /// The step that writes the settings of the present role.
    pub(super) fn configuration(&self) -> Option<Step> {
        match &self.role {
            Role::Standby(standby) => Some(standby.link.configuration()),
            Role::Primary(primary) => Some(primary.configuration()),
            Role::Rebuilding(_) | Role::Promoting(_) => None,
        }
    }

    /// The orders so far were those of another agent.
    pub(super) fn forget_numbers(&mut self) {
        self.orders.waits_order = None;
        self.orders.catch_up = None;
        if let Role::Primary(primary) = &mut self.role {
            primary.forget_numbers();
        }
    }

    pub(super) fn obey(&mut self, order: ReplicaOrder, found: Found, now: Instant) -> Vec<Step> {
        match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let mut steps = Vec::new();
                // SAFE-13: the agent must not start a recovery in the generation of the data that it replaces.
                if found.awaits_recovery {
                    steps.push(Step::Report(ReplicaReport::DataReplaced));
                }
                let file = CopyFile { sync_set: sync_set.clone(), ..found.file };
                steps.extend([Step::Write(file), Step::Report(ReplicaReport::SyncSetStored(sync_set))]);
                steps
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                self.orders.waits_for = Some(hosts.clone());
                self.orders.waits_order = Some(order);
                let mut steps = self.notice_primary(&found.server, now);
                match &mut self.role {
                    Role::Primary(primary) => steps.extend(primary.wait_for(hosts, order)),
                    // No client can write before the promotion.
                    Role::Standby(_) | Role::Rebuilding(_) | Role::Promoting(_) => {
                        steps.push(Step::Report(ReplicaReport::WaitOrderConfirmed(order)));
                    }
                }
                steps
            }
            ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
                self.orders.catch_up = Some((host, order));
                let steps = self.notice_primary(&found.server, now);
                if let Role::Primary(primary) = &mut self.role {
                    primary.catch_up(host, order);
                }
                steps
            }
            ReplicaOrder::FollowPrimary(host) => self.follow(host, &found, now),
            ReplicaOrder::Reinitialise { primary: from, keeps_old_replica: keeps_old } => {
                self.rebuild(from, keeps_old, &found)
            }
            ReplicaOrder::Rebuild => self.give_up_data(),
            // These change no role. Only DRBD is opened.
            ReplicaOrder::StopReplicating | ReplicaOrder::RunTask(_) | ReplicaOrder::OpenForMigration => {
                Vec::new()
            }
        }
    }

    /// Ends all writes.
    pub(super) fn demote(&mut self, now: Instant) -> Vec<Step> {
        let mut steps = match &self.role {
            Role::Primary(primary) => primary.end_idle_senders(&self.settings, now),
            Role::Standby(_) | Role::Rebuilding(_) | Role::Promoting(_) => Vec::new(),
        };
        self.start_afresh(now);
        steps.extend([Step::SavePositions(Saving::AtOnce), Step::StopPrimary]);
        steps
    }

    /// Forgets all about the server's last run. A standby keeps its primary.
    pub(super) fn start_afresh(&mut self, now: Instant) {
        let link = match &self.role {
            Role::Standby(standby) => standby.link,
            Role::Promoting(promotion) => promotion.before.link,
            Role::Primary(_) => Link::Unnamed,
            Role::Rebuilding(_) => return,
        };
        self.role = Role::Standby(Standby::new(link, now));
    }

    /// The primary was killed, because its disk hangs. The agent has heard that the data is not usable.
    pub(super) fn lose_disk(&mut self, now: Instant) {
        self.reported = None;
        self.start_afresh(now);
    }

    /// This step has failed, and the steps after it were left out.
    pub(super) fn take_failure(&mut self, step: &Step, now: Instant) {
        match &mut self.role {
            Role::Standby(standby) => standby.take_failure(now),
            Role::Primary(primary) => primary.take_failure(step),
            Role::Promoting(_) | Role::Rebuilding(_) => {}
        }
    }

    /// The host that this replica follows, or is to follow.
    pub(super) fn followed(&self) -> Option<HostId> {
        match &self.role {
            Role::Standby(standby) => standby.link.primary(),
            Role::Rebuilding(rebuilding) => Some(rebuilding.primary),
            Role::Promoting(_) | Role::Primary(_) => None,
        }
    }

    /// The hosts that commits wait for, by the agent's last order.
    pub(super) fn counted(&self) -> &[HostId] {
        self.orders.waits_for.as_deref().unwrap_or_default()
    }

    /// Whether clients of the database wait for the next reading.
    pub(super) fn is_awaited(&self, now: Instant) -> bool {
        match &self.role {
            Role::Standby(standby) => standby.is_awaited(now),
            Role::Primary(primary) => primary.is_awaited(),
            Role::Rebuilding(_) | Role::Promoting(_) => false,
        }
    }

    /// Tells the agent what the data is worth, if that has changed.
    pub(super) fn report(&mut self, file: &CopyFile) -> Vec<Step> {
        if self.reported.as_ref() == Some(file) {
            return Vec::new();
        }
        self.reported = Some(file.clone());
        vec![Step::Report(file.report())]
    }

    /// SAFE-13: after a restart of the keeper, an order comes before the first reading. It must not be taken for one to a standby.
    fn notice_primary(&mut self, server: &Process, now: Instant) -> Vec<Step> {
        match server {
            // Promoted by hand during a takeover, in which the agent stops nothing. It starts again as a standby.
            Process::Unexpected(WaitsFor::NotPromoted) => vec![Step::Stop],
            Process::Unexpected(waits_for) => self.adopt(waits_for, now),
            Process::Stopped | Process::Standby { .. } | Process::Primary => Vec::new(),
        }
    }
}
