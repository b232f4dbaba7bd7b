//! The agent has ordered writes: whether this data may take them, and the way from a stopped server or a standby to a primary.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_core::status::{ReplicaStatus, WalPosition};
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use super::primary::could_take_over;
use super::{
    KeeperRole, KeeperStep, LocalReplicaState, PrimaryLink, PrimaryRole, ReplicaMachine, ServerProcess,
    StandbyRole, StartMode, StoppedData,
};
use crate::postgres::replay::{self, ReplayBlocker};
use crate::postgres::rollback_detection::{
    ExpectedPositions, host_ahead, is_older_generation, position_expected_by,
};
use crate::postgres::settings::SyncStandbys;
use crate::postgres::settings_guard;
use crate::postgres::wal_positions::SaveUrgency;
use crate::replica_file::ReplicaFile;

/// How long a promotion may take. The agent has a limit of its own.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// A promotion fails after so many starts of the server, so that another host takes over from damaged data. The first one may still meet
/// processes of a server that was killed, or WAL that needs a higher `max_connections`.
const STARTS_MAX: u32 = 2;
/// So long a start waits for the archiver of the server before. The new server archives what is left.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The last record of a stopped primary, with the header of a page, is shorter than this.
const CHECKPOINT_BYTES: u64 = 256;

pub(in crate::postgres) struct PromotingRole {
    pub(in crate::postgres) phase: PromotionPhase,
    /// The role to which a failure returns.
    pub(super) previous_role: StandbyRole,
    /// The hosts that commits are to wait for.
    hosts: Vec<HostId>,
    file: ReplicaFile,
    begun: Instant,
    expected: ExpectedPositions,
    starts: u32,
    /// Another file has overridden the setting by which commits wait.
    is_undermined: bool,
}

/// Each phase has its own kind of [`PromotionReading`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum PromotionPhase {
    /// The other hosts are asked about their replicas. `full_disk` names a disk of this host.
    QueryingPeers {
        needs_positions: bool,
        full_disk: Option<String>,
    },
    Starting,
    /// PostgreSQL carries out an administrator's recovery, and ends it by itself.
    Recovering,
    /// SAFE-13: a standby applies its WAL, until it has what other hosts have seen on it.
    ReplayingToExpected {
        was_at_end: bool,
    },
    /// Until the server has read which standbys to wait for.
    Configuring,
    Promoting,
    /// As `Promoting`, for a server that refuses the keeper's login. Clients may well be able to log in.
    PromotingWithoutLogin,
}

pub(in crate::postgres) enum PromotionReading {
    PeerStatuses(Vec<ReplicaStatus>),
    Stopped {
        data: StoppedData,
        now_ms: u64,
    },
    /// Only the archiver of the server before goes on.
    OnlyArchiving,
    /// `is_marked`: see [`KeeperStep::SetYieldRecoveryMarker`].
    Starting {
        has_yield_marker: bool,
    },
    RefusesLogin {
        accepts_writes: bool,
    },
    /// `collation_mismatch`: why queries could miss rows on this host.
    Responding {
        is_in_recovery: bool,
        collation_mismatch: Option<String>,
    },
    Replaying {
        replay: replay::ReplayReading,
        position: WalPosition,
    },
    Settings(settings_guard::SettingsStatus),
    /// A write has succeeded.
    AcceptsWrites,
}

/// Why a promotion has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum PromotionError {
    NoOrder,
    IsBeingRebuilt,
    /// Another host has room.
    FullDisk(String),
    /// This host has more WAL.
    RolledBack(String),
    StartFailed,
    RecoveryTooSlow,
    CollationMismatch(String),
    SyncSettingOverridden,
    TimedOut,
}

impl ReplicaMachine {
    /// `full_disk` names a disk without room.
    pub(in crate::postgres) fn promote(
        &mut self,
        found: LocalReplicaState,
        full_disk: Option<String>,
        now: Instant,
    ) -> Vec<KeeperStep> {
        if let KeeperRole::Rebuilding(_) = self.role {
            return vec![KeeperStep::FailPromotion(PromotionError::IsBeingRebuilt)];
        }
        let role = std::mem::replace(
            &mut self.role,
            KeeperRole::Standby(StandbyRole::new(PrimaryLink::NoPrimary, now)),
        );
        let mut before = if let KeeperRole::Standby(standby) = role {
            standby
        } else {
            StandbyRole::new(PrimaryLink::NoPrimary, now)
        };
        if let PrimaryLink::RebuildOrdered(primary) = before.link {
            before.link = primary.map_or(PrimaryLink::NoPrimary, PrimaryLink::AwaitingComparison);
        }
        let Some(hosts) = self.orders.sync_standbys.clone() else {
            self.role = KeeperRole::Standby(before);
            return vec![KeeperStep::FailPromotion(PromotionError::NoOrder)];
        };
        let has_streamed =
            matches!(found.server, ServerProcess::Standby { pid, .. } if before.streaming_pid == Some(pid));
        let needs_positions = !has_streamed;
        let phase = match self.settings.supports_ask_others && (needs_positions || full_disk.is_some()) {
            true => PromotionPhase::QueryingPeers { needs_positions, full_disk },
            false => PromotionPhase::Starting,
        };
        self.role = KeeperRole::Promoting(Box::new(PromotingRole {
            phase,
            previous_role: before,
            hosts,
            file: found.file,
            begun: now,
            expected: Vec::new(),
            starts: 0,
            is_undermined: false,
        }));
        Vec::new()
    }

    pub(in crate::postgres) fn handle_promotion_reading(
        &mut self,
        reading: PromotionReading,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &mut self.role else { return Vec::new() };
        if now > promotion.begun + TIMEOUT {
            return self.refuse(PromotionError::TimedOut, now);
        }
        match (promotion.phase.clone(), reading) {
            (
                PromotionPhase::QueryingPeers { full_disk: Some(disk), .. },
                PromotionReading::PeerStatuses(others),
            ) if others.iter().any(could_take_over) => self.refuse(PromotionError::FullDisk(disk), now),
            (phase, PromotionReading::PeerStatuses(others)) => {
                if let PromotionPhase::QueryingPeers { needs_positions: true, .. } = phase {
                    let me = self.settings.local_host;
                    let generation = promotion.file.sync_set.generation();
                    let peers = others.into_iter().filter(|copy| !is_older_generation(copy, generation));
                    promotion.expected = peers.filter_map(|copy| position_expected_by(copy, me)).collect();
                }
                promotion.phase = PromotionPhase::Starting;
                Vec::new()
            }
            (_, PromotionReading::Stopped { data, now_ms }) => self.start(data, now_ms, now),
            (_, PromotionReading::OnlyArchiving) if now > promotion.begun + ARCHIVER_TIMEOUT => {
                vec![KeeperStep::StopArchiver]
            }
            (_, PromotionReading::OnlyArchiving) => Vec::new(),
            // No other host has the data that the administrator wants.
            (PromotionPhase::Recovering, PromotionReading::Starting { .. }) => Vec::new(),
            (_, PromotionReading::Starting { has_yield_marker: is_marked }) => {
                promotion.phase = PromotionPhase::Starting;
                self.give_way_to_standby(is_marked, now)
            }
            (
                PromotionPhase::PromotingWithoutLogin,
                PromotionReading::RefusesLogin { accepts_writes: true },
            )
            | (_, PromotionReading::AcceptsWrites) => self.become_primary(now),
            (
                PromotionPhase::PromotingWithoutLogin,
                PromotionReading::RefusesLogin { accepts_writes: false },
            )
            | (PromotionPhase::Recovering, PromotionReading::RefusesLogin { accepts_writes: false })
            | (PromotionPhase::Recovering, PromotionReading::Responding { is_in_recovery: true, .. }) => {
                Vec::new()
            }
            (_, PromotionReading::RefusesLogin { .. }) => {
                let mut steps = promotion.configure(PromotionPhase::PromotingWithoutLogin);
                let promote = KeeperStep::PromoteWithoutLogin(promotion.hosts.clone());
                steps.extend([self.forget_wal_source(), promote]);
                steps
            }
            (PromotionPhase::Promoting, PromotionReading::Responding { .. }) => {
                vec![KeeperStep::TerminateBlockingQueries]
            }
            (_, PromotionReading::Responding { is_in_recovery, collation_mismatch: Some(why) }) => {
                let mut steps = Vec::from_iter((!is_in_recovery).then_some(KeeperStep::StopPrimary));
                steps.extend(self.refuse(PromotionError::CollationMismatch(why), now));
                steps
            }
            (_, PromotionReading::Responding { is_in_recovery: true, .. })
                if !promotion.expected.is_empty() =>
            {
                promotion.phase = PromotionPhase::ReplayingToExpected { was_at_end: false };
                Vec::new()
            }
            (_, PromotionReading::Responding { .. }) => promotion.configure(PromotionPhase::Configuring),
            (phase, PromotionReading::Replaying { replay, position }) => {
                let Some(host) = host_ahead(&promotion.expected, &position).map(str::to_owned) else {
                    return promotion.configure(PromotionPhase::Configuring);
                };
                if phase == (PromotionPhase::ReplayingToExpected { was_at_end: true }) {
                    return self.give_way_to_newer(host, now);
                }
                promotion.phase = PromotionPhase::ReplayingToExpected { was_at_end: replay.is_at_wal_end };
                Vec::from_iter(replay.blocker.map(|hold| match hold {
                    ReplayBlocker::Paused => KeeperStep::ResumeReplay,
                    ReplayBlocker::ConflictingQueries => KeeperStep::TerminateBlockingQueries,
                }))
            }
            (_, PromotionReading::Settings(settings_guard::SettingsStatus::InEffect)) => {
                promotion.phase = PromotionPhase::Promoting;
                vec![self.forget_wal_source(), KeeperStep::Promote]
            }
            (_, PromotionReading::Settings(settings_guard::SettingsStatus::SyncCommitBypassed))
                if promotion.is_undermined =>
            {
                self.refuse(PromotionError::SyncSettingOverridden, now)
            }
            (_, PromotionReading::Settings(found)) => {
                promotion.is_undermined |= found == settings_guard::SettingsStatus::SyncCommitBypassed;
                Vec::new()
            }
        }
    }

    /// A reading or a step has failed for good.
    pub(in crate::postgres) fn abort_promotion(&mut self, now: Instant) {
        let role = std::mem::replace(
            &mut self.role,
            KeeperRole::Standby(StandbyRole::new(PrimaryLink::NoPrimary, now)),
        );
        self.role = if let KeeperRole::Promoting(promotion) = role {
            KeeperRole::Standby(promotion.previous_role)
        } else {
            role
        };
    }

    fn start(&mut self, data: StoppedData, now_ms: u64, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &mut self.role else { return Vec::new() };
        if promotion.starts == STARTS_MAX {
            return self.refuse(PromotionError::StartFailed, now);
        }
        promotion.starts += 1;
        promotion.phase = if data == StoppedData::PreparedRecovery {
            PromotionPhase::Recovering
        } else {
            PromotionPhase::Starting
        };
        let primary = promotion.previous_role.link.connected_primary();
        match data {
            StoppedData::StoppedPrimary(checkpoint) => {
                // SAFE-13: its start would write other WAL in the place of what it has lost.
                let end = WalPosition { lsn: checkpoint.lsn + CHECKPOINT_BYTES, ..checkpoint };
                if let Some(host) = host_ahead(&promotion.expected, &end).map(str::to_owned) {
                    return self.give_way_to_newer(host, now);
                }
                self.positions.resume_at(end, now_ms);
                vec![self.forget_wal_source(), KeeperStep::Start { mode: StartMode::ResumePrimary, primary }]
            }
            StoppedData::PreparedRecovery => vec![
                self.forget_wal_source(),
                KeeperStep::Start { mode: StartMode::ArchiveRecovery, primary: None },
            ],
            StoppedData::CrashedPrimary | StoppedData::Restored | StoppedData::UnstartedBaseBackup => {
                vec![self.forget_wal_source(), KeeperStep::Start { mode: StartMode::Standby, primary }]
            }
            StoppedData::Standby => vec![KeeperStep::Start { mode: StartMode::Standby, primary }],
        }
    }

    /// SAFE-13: further WAL on this disk is not the last primary's, and must never count as seen there.
    pub(super) fn forget_wal_source(&mut self) -> KeeperStep {
        self.positions.wal_source = None;
        KeeperStep::SavePositions(SaveUrgency::AndWait)
    }

    /// Refuses if the recovery from a crash takes longer than a takeover by a standby.
    fn give_way_to_standby(&mut self, is_marked: bool, now: Instant) -> Vec<KeeperStep> {
        if self.sync_standbys().is_empty() {
            return Vec::new();
        }
        let is_late = self.recovery_deadline.take_if(|deadline| now > *deadline).is_some();
        if !is_late && !is_marked {
            return Vec::new();
        }
        let mut steps = vec![KeeperStep::SetYieldRecoveryMarker(is_late)];
        steps.extend(self.refuse(PromotionError::RecoveryTooSlow, now));
        steps
    }

    /// A partial replica neither starts nor counts, until it has followed a primary.
    fn give_way_to_newer(&mut self, host: String, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &self.role else { return Vec::new() };
        let file = ReplicaFile { state: ReplicaState::Partial, ..promotion.file.clone() };
        let mut steps = vec![KeeperStep::WriteReplicaFile(file.clone())];
        steps.extend(self.report_file_if_changed(&file));
        steps.extend(self.refuse(PromotionError::RolledBack(host), now));
        steps
    }

    fn refuse(&mut self, why: PromotionError, now: Instant) -> Vec<KeeperStep> {
        self.abort_promotion(now);
        vec![KeeperStep::FailPromotion(why)]
    }

    fn become_primary(&mut self, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &self.role else { return Vec::new() };
        let mut primary = PrimaryRole::new(promotion.hosts.clone(), now);
        if promotion.is_undermined {
            primary.distrust_standbys(now);
        }
        // The server may have ended in the midst of these orders.
        if let Some((host, order)) = self.orders.catch_up_order {
            primary.begin_catch_up(host, order);
        }
        let confirmed = self
            .orders
            .wait_order_number
            .map(|order| KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order)));
        self.role = KeeperRole::Primary(primary);
        self.recovery_deadline = None;
        [KeeperStep::SetYieldRecoveryMarker(false)].into_iter().chain(confirmed).collect()
    }
}

impl PromotingRole {
    /// Since its start, PostgreSQL waits for a host that does not exist. So no commit can pass before it waits for the right ones.
    fn configure(&mut self, next: PromotionPhase) -> Vec<KeeperStep> {
        self.phase = next;
        vec![
            KeeperStep::Configure { primary: None, sync_standbys: SyncStandbys::Hosts(self.hosts.clone()) },
            KeeperStep::StopSlotSync,
        ]
    }
}
