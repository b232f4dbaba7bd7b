//! The agent has ordered writes: whether this data may take them, and the way from a stopped server or a standby to a primary.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_core::status::{ReplicaStatus, WalPosition};
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use super::primary::could_take_over;
use super::{Data, Found, Link, Primary, Process, Replica, Role, Standby, Start, Step};
use crate::copy_file::CopyFile;
use crate::postgres::guard;
use crate::postgres::positions::Saving;
use crate::postgres::replay::{self, Hold};
use crate::postgres::rollback::{Expected, expected_by, host_ahead, is_superseded};
use crate::postgres::settings::WaitsFor;

/// How long a promotion may take. The agent has a limit of its own.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// A promotion fails after so many starts of the server, so that another host takes over from damaged data. The first one may still meet
/// processes of a server that was killed, or WAL that needs a higher `max_connections`.
const STARTS_MAX: u32 = 2;
/// So long a start waits for the archiver of the server before. The new server archives what is left.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The last record of a stopped primary, with the header of a page, is shorter than this.
const CHECKPOINT_BYTES: u64 = 256;

pub(in crate::postgres) struct Promotion {
    pub(in crate::postgres) phase: Phase,
    /// The role to which a failure returns.
    pub(super) before: Standby,
    /// The hosts that commits are to wait for.
    hosts: Vec<HostId>,
    file: CopyFile,
    begun: Instant,
    expected: Expected,
    starts: u32,
    /// Another file has overridden the setting by which commits wait.
    is_undermined: bool,
}

/// Each phase has its own kind of [`PromotionReading`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum Phase {
    /// The other hosts are asked about their replicas. `full_disk` names a disk of this host.
    Asking {
        needs_positions: bool,
        full_disk: Option<String>,
    },
    Starting,
    /// PostgreSQL carries out an administrator's recovery, and ends it by itself.
    Recovering,
    /// SAFE-13: a standby applies its WAL, until it has what other hosts have seen on it.
    Comparing {
        was_at_end: bool,
    },
    /// Until the server has read which standbys to wait for.
    Configuring,
    Ending,
    /// As `Ending`, for a server that refuses the keeper's login. Clients may well be able to log in.
    EndingWithoutLogin,
}

pub(in crate::postgres) enum PromotionReading {
    Others(Vec<ReplicaStatus>),
    Stopped {
        data: Data,
        now_ms: u64,
    },
    /// Only the archiver of the server before goes on.
    Archives,
    /// `is_marked`: see [`Step::MarkGivingWay`].
    Starts {
        is_marked: bool,
    },
    RefusesLogin {
        accepts_writes: bool,
    },
    /// `other_collation`: why queries could miss rows on this host.
    Answers {
        is_in_recovery: bool,
        other_collation: Option<String>,
    },
    Replays {
        replay: replay::Reading,
        position: WalPosition,
    },
    Settings(guard::Found),
    /// A write has succeeded.
    AcceptsWrites,
}

/// Why a promotion has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum Refusal {
    NoOrder,
    IsBeingRebuilt,
    /// Another host has room.
    FullDisk(String),
    /// This host has more WAL.
    RolledBack(String),
    DoesNotStart,
    RecoversSlowly,
    OtherCollation(String),
    Overridden,
    TakesTooLong,
}

impl Replica {
    /// `full_disk` names a disk without room.
    pub(in crate::postgres) fn promote(
        &mut self,
        found: Found,
        full_disk: Option<String>,
        now: Instant,
    ) -> Vec<Step> {
        if let Role::Rebuilding(_) = self.role {
            return vec![Step::Refuse(Refusal::IsBeingRebuilt)];
        }
        let role = std::mem::replace(&mut self.role, Role::Standby(Standby::new(Link::Unnamed, now)));
        let mut before =
            if let Role::Standby(standby) = role { standby } else { Standby::new(Link::Unnamed, now) };
        if let Link::GivenUp(primary) = before.link {
            before.link = primary.map_or(Link::Unnamed, Link::OnTrial);
        }
        let Some(hosts) = self.orders.waits_for.clone() else {
            self.role = Role::Standby(before);
            return vec![Step::Refuse(Refusal::NoOrder)];
        };
        let has_streamed =
            matches!(found.server, Process::Standby { pid, .. } if before.streamed_as == Some(pid));
        let needs_positions = !has_streamed;
        let phase = match self.settings.supports_ask_others && (needs_positions || full_disk.is_some()) {
            true => Phase::Asking { needs_positions, full_disk },
            false => Phase::Starting,
        };
        self.role = Role::Promoting(Box::new(Promotion {
            phase,
            before,
            hosts,
            file: found.file,
            begun: now,
            expected: Vec::new(),
            starts: 0,
            is_undermined: false,
        }));
        Vec::new()
    }

    pub(in crate::postgres) fn next_in_promotion(
        &mut self,
        reading: PromotionReading,
        now: Instant,
    ) -> Vec<Step> {
        let Role::Promoting(promotion) = &mut self.role else { return Vec::new() };
        if now > promotion.begun + TIMEOUT {
            return self.refuse(Refusal::TakesTooLong, now);
        }
        match (promotion.phase.clone(), reading) {
            (Phase::Asking { full_disk: Some(disk), .. }, PromotionReading::Others(others))
                if others.iter().any(could_take_over) =>
            {
                self.refuse(Refusal::FullDisk(disk), now)
            }
            (phase, PromotionReading::Others(others)) => {
                if let Phase::Asking { needs_positions: true, .. } = phase {
                    let me = self.settings.local_host;
                    let generation = promotion.file.sync_set.generation();
                    let peers = others.into_iter().filter(|copy| !is_superseded(copy, generation));
                    promotion.expected = peers.filter_map(|copy| expected_by(copy, me)).collect();
                }
                promotion.phase = Phase::Starting;
                Vec::new()
            }
            (_, PromotionReading::Stopped { data, now_ms }) => self.start(data, now_ms, now),
            (_, PromotionReading::Archives) if now > promotion.begun + ARCHIVER_TIMEOUT => {
                vec![Step::EndArchiver]
            }
            (_, PromotionReading::Archives) => Vec::new(),
            // No other host has the data that the administrator wants.
            (Phase::Recovering, PromotionReading::Starts { .. }) => Vec::new(),
            (_, PromotionReading::Starts { is_marked }) => {
                promotion.phase = Phase::Starting;
                self.give_way_to_standby(is_marked, now)
            }
            (Phase::EndingWithoutLogin, PromotionReading::RefusesLogin { accepts_writes: true })
            | (_, PromotionReading::AcceptsWrites) => self.become_primary(now),
            (Phase::EndingWithoutLogin, PromotionReading::RefusesLogin { accepts_writes: false })
            | (Phase::Recovering, PromotionReading::RefusesLogin { accepts_writes: false })
            | (Phase::Recovering, PromotionReading::Answers { is_in_recovery: true, .. }) => Vec::new(),
            (_, PromotionReading::RefusesLogin { .. }) => {
                let mut steps = promotion.configure(Phase::EndingWithoutLogin);
                let promote = Step::PromoteWithoutLogin(promotion.hosts.clone());
                steps.extend([self.leave_source(), promote]);
                steps
            }
            (Phase::Ending, PromotionReading::Answers { .. }) => vec![Step::EndQueriesThatHoldReplay],
            (_, PromotionReading::Answers { is_in_recovery, other_collation: Some(why) }) => {
                let mut steps = Vec::from_iter((!is_in_recovery).then_some(Step::StopPrimary));
                steps.extend(self.refuse(Refusal::OtherCollation(why), now));
                steps
            }
            (_, PromotionReading::Answers { is_in_recovery: true, .. }) if !promotion.expected.is_empty() => {
                promotion.phase = Phase::Comparing { was_at_end: false };
                Vec::new()
            }
            (_, PromotionReading::Answers { .. }) => promotion.configure(Phase::Configuring),
            (phase, PromotionReading::Replays { replay, position }) => {
                let Some(host) = host_ahead(&promotion.expected, &position).map(str::to_owned) else {
                    return promotion.configure(Phase::Configuring);
                };
                if phase == (Phase::Comparing { was_at_end: true }) {
                    return self.give_way_to_newer(host, now);
                }
                promotion.phase = Phase::Comparing { was_at_end: replay.is_at_end };
                Vec::from_iter(replay.hold.map(|hold| match hold {
                    Hold::Paused => Step::ResumeReplay,
                    Hold::Queries => Step::EndQueriesThatHoldReplay,
                }))
            }
            (_, PromotionReading::Settings(guard::Found::InEffect)) => {
                promotion.phase = Phase::Ending;
                vec![self.leave_source(), Step::Promote]
            }
            (_, PromotionReading::Settings(guard::Found::Undermined)) if promotion.is_undermined => {
                self.refuse(Refusal::Overridden, now)
            }
            (_, PromotionReading::Settings(found)) => {
                promotion.is_undermined |= found == guard::Found::Undermined;
                Vec::new()
            }
        }
    }

    /// A reading or a step has failed for good.
    pub(in crate::postgres) fn end_promotion(&mut self, now: Instant) {
        let role = std::mem::replace(&mut self.role, Role::Standby(Standby::new(Link::Unnamed, now)));
        self.role =
            if let Role::Promoting(promotion) = role { Role::Standby(promotion.before) } else { role };
    }

    fn start(&mut self, data: Data, now_ms: u64, now: Instant) -> Vec<Step> {
        let Role::Promoting(promotion) = &mut self.role else { return Vec::new() };
        if promotion.starts == STARTS_MAX {
            return self.refuse(Refusal::DoesNotStart, now);
        }
        promotion.starts += 1;
        promotion.phase = if data == Data::Recovery { Phase::Recovering } else { Phase::Starting };
        let primary = promotion.before.link.connected();
        match data {
            Data::StoppedPrimary(checkpoint) => {
                // SAFE-13: its start would write other WAL in the place of what it has lost.
                let end = WalPosition { lsn: checkpoint.lsn + CHECKPOINT_BYTES, ..checkpoint };
                if let Some(host) = host_ahead(&promotion.expected, &end).map(str::to_owned) {
                    return self.give_way_to_newer(host, now);
                }
                self.positions.resume_at(end, now_ms);
                vec![self.leave_source(), Step::Start { how: Start::Resume, primary }]
            }
            Data::Recovery => vec![self.leave_source(), Step::Start { how: Start::Recovery, primary: None }],
            Data::CrashedPrimary | Data::Restored | Data::Backup => {
                vec![self.leave_source(), Step::Start { how: Start::Standby, primary }]
            }
            Data::Standby => vec![Step::Start { how: Start::Standby, primary }],
        }
    }

    /// SAFE-13: further WAL on this disk is not the last primary's, and must never count as seen there.
    pub(super) fn leave_source(&mut self) -> Step {
        self.positions.source = None;
        Step::SavePositions(Saving::AndWait)
    }

    /// Refuses if the recovery from a crash takes longer than a takeover by a standby.
    fn give_way_to_standby(&mut self, is_marked: bool, now: Instant) -> Vec<Step> {
        if self.counted().is_empty() {
            return Vec::new();
        }
        let is_late = self.recovery_deadline.take_if(|deadline| now > *deadline).is_some();
        if !is_late && !is_marked {
            return Vec::new();
        }
        let mut steps = vec![Step::MarkGivingWay(is_late)];
        steps.extend(self.refuse(Refusal::RecoversSlowly, now));
        steps
    }

    /// A partial replica neither starts nor counts, until it has followed a primary.
    fn give_way_to_newer(&mut self, host: String, now: Instant) -> Vec<Step> {
        let Role::Promoting(promotion) = &self.role else { return Vec::new() };
        let file = CopyFile { state: ReplicaState::Partial, ..promotion.file.clone() };
        let mut steps = vec![Step::Write(file.clone())];
        steps.extend(self.report(&file));
        steps.extend(self.refuse(Refusal::RolledBack(host), now));
        steps
    }

    fn refuse(&mut self, why: Refusal, now: Instant) -> Vec<Step> {
        self.end_promotion(now);
        vec![Step::Refuse(why)]
    }

    fn become_primary(&mut self, now: Instant) -> Vec<Step> {
        let Role::Promoting(promotion) = &self.role else { return Vec::new() };
        let mut primary = Primary::new(promotion.hosts.clone(), now);
        if promotion.is_undermined {
            primary.distrust(now);
        }
        // The server may have ended in the midst of these orders.
        if let Some((host, order)) = self.orders.catch_up {
            primary.catch_up(host, order);
        }
        let confirmed =
            self.orders.waits_order.map(|order| Step::Report(ReplicaReport::WaitOrderConfirmed(order)));
        self.role = Role::Primary(primary);
        self.recovery_deadline = None;
        [Step::MarkGivingWay(false)].into_iter().chain(confirmed).collect()
    }
}

impl Promotion {
    /// Since its start, PostgreSQL waits for a host that does not exist. So no commit can pass before it waits for the right ones.
    fn configure(&mut self, next: Phase) -> Vec<Step> {
        self.phase = next;
        vec![
            Step::Configure { primary: None, waits_for: WaitsFor::Hosts(self.hosts.clone()) },
            Step::EndSlotCopies,
        ]
    }
}
