//! The state machine for a promotion, which turns a stopped server or a standby into the primary.
//!
//! Before the server may accept writes, the promotion checks that this replica has all WAL that other hosts
//! have seen on it, and that commits will wait for the standbys that Palisade's agent has specified. A
//! promotion also fails on purpose if another host could take over sooner.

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
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3600);
/// A promotion fails after this many starts of the server, so that another host can take over from damaged
/// data. The first start may fail for a harmless reason: leftover processes of a killed server, or WAL that
/// needs a higher `max_connections`.
const STARTS_MAX: u32 = 2;
/// How long a start waits for the archiver of the previous server process. The new server archives the rest.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);
/// An upper bound on the size of a shutdown checkpoint record, including a page header.
const CHECKPOINT_BYTES: u64 = 256;

pub(in crate::postgres) struct PromotingRole {
    pub(in crate::postgres) phase: PromotionPhase,
    /// The role to return to if the promotion fails.
    pub(super) previous_role: StandbyRole,
    /// The hosts that commits must wait for.
    hosts: Vec<HostId>,
    file: ReplicaFile,
    started_at: Instant,
    expected_positions: ExpectedPositions,
    start_count: u32,
    /// Whether another file has overridden the setting that makes commits wait.
    was_sync_commit_bypassed: bool,
}

/// The phases of a promotion. Each phase takes its own kind of [`PromotionReading`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::postgres) enum PromotionPhase {
    /// The other hosts are being asked about their replicas. `full_disk` describes a full disk on this host.
    QueryingPeers {
        needs_positions: bool,
        full_disk: Option<String>,
    },
    Starting,
    /// PostgreSQL is running a recovery that an administrator has prepared, and will end it by itself.
    Recovering,
    /// The standby replays until it reaches the WAL positions that other hosts have seen on it. If it cannot
    /// reach them, it has lost WAL and must not be promoted (SAFE-13).
    ReplayingToExpected {
        was_at_wal_end: bool,
    },
    /// Waiting until the server has loaded the list of synchronous standbys.
    Configuring,
    Promoting,
    /// Like `Promoting`, for a server that refuses Palisade's login. Its clients may still be able to log in.
    PromotingWithoutLogin,
}

pub(in crate::postgres) enum PromotionReading {
    PeerStatuses(Vec<ReplicaStatus>),
    Stopped {
        data: StoppedData,
        now_ms: u64,
    },
    /// The previous server process has stopped, except for its archiver.
    OnlyArchiving,
    /// The server is not ready yet. `has_yield_marker` means that the previous promotion failed because of a
    /// slow crash recovery, and that this one should fail too, so that another host takes over.
    Starting {
        has_yield_marker: bool,
    },
    RefusesLogin {
        accepts_writes: bool,
    },
    /// The server answers queries. `collation_mismatch` explains why queries could miss rows on this host.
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
    /// The agent has not said which standbys commits must wait for.
    NoOrder,
    IsBeingRebuilt,
    /// A disk on this host is full, and another host can take over.
    FullDisk(String),
    /// The named host has WAL that this replica has lost.
    RolledBack(String),
    StartFailed,
    RecoveryTooSlow,
    CollationMismatch(String),
    SyncSettingOverridden,
    TimedOut,
}

impl ReplicaMachine {
    /// Starts a promotion. `full_disk` describes a full disk on this host, if there is one.
    pub(in crate::postgres) fn promote(
        &mut self,
        local_state: LocalReplicaState,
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
        let mut previous_role = if let KeeperRole::Standby(standby) = role {
            standby
        } else {
            StandbyRole::new(PrimaryLink::NoPrimary, now)
        };
        if let PrimaryLink::RebuildOrdered(primary) = previous_role.link {
            previous_role.link = primary.map_or(PrimaryLink::NoPrimary, PrimaryLink::AwaitingComparison);
        }

        let Some(hosts) = self.orders.sync_standbys.clone() else {
            self.role = KeeperRole::Standby(previous_role);
            return vec![KeeperStep::FailPromotion(PromotionError::NoOrder)];
        };
        // A server that has been streaming since its start cannot have been rolled back, so the other hosts
        // need not be asked for positions.
        let has_streamed = matches!(
            local_state.server,
            ServerProcess::Standby { pid, .. } if previous_role.streaming_pid == Some(pid)
        );
        let needs_positions = !has_streamed;
        let phase = if self.settings.supports_ask_others && (needs_positions || full_disk.is_some()) {
            PromotionPhase::QueryingPeers { needs_positions, full_disk }
        } else {
            PromotionPhase::Starting
        };

        self.role = KeeperRole::Promoting(Box::new(PromotingRole {
            phase,
            previous_role,
            hosts,
            file: local_state.file,
            started_at: now,
            expected_positions: Vec::new(),
            start_count: 0,
            was_sync_commit_bypassed: false,
        }));
        Vec::new()
    }

    pub(in crate::postgres) fn handle_promotion_reading(
        &mut self,
        reading: PromotionReading,
        now: Instant,
    ) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &mut self.role else { return Vec::new() };
        if now > promotion.started_at + PROMOTION_TIMEOUT {
            return self.fail_promotion(PromotionError::TimedOut, now);
        }

        match (promotion.phase.clone(), reading) {
            (
                PromotionPhase::QueryingPeers { full_disk: Some(disk), .. },
                PromotionReading::PeerStatuses(peer_statuses),
            ) if peer_statuses.iter().any(could_take_over) => {
                self.fail_promotion(PromotionError::FullDisk(disk), now)
            }
            (phase, PromotionReading::PeerStatuses(peer_statuses)) => {
                if let PromotionPhase::QueryingPeers { needs_positions: true, .. } = phase {
                    let local_host = self.settings.local_host;
                    let generation = promotion.file.sync_set.generation();
                    let peers =
                        peer_statuses.into_iter().filter(|peer| !is_older_generation(peer, generation));
                    promotion.expected_positions =
                        peers.filter_map(|peer| position_expected_by(peer, local_host)).collect();
                }
                promotion.phase = PromotionPhase::Starting;
                Vec::new()
            }
            (_, PromotionReading::Stopped { data, now_ms }) => self.start(data, now_ms, now),
            (_, PromotionReading::OnlyArchiving) if now > promotion.started_at + ARCHIVER_TIMEOUT => {
                vec![KeeperStep::StopArchiver]
            }
            (_, PromotionReading::OnlyArchiving) => Vec::new(),
            // Keep waiting however long the recovery takes, because no other host has the data that the
            // administrator is restoring.
            (PromotionPhase::Recovering, PromotionReading::Starting { .. }) => Vec::new(),
            (_, PromotionReading::Starting { has_yield_marker }) => {
                promotion.phase = PromotionPhase::Starting;
                self.yield_to_standby_if_slow(has_yield_marker, now)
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
            (_, PromotionReading::Responding { is_in_recovery, collation_mismatch: Some(mismatch) }) => {
                let mut steps = if is_in_recovery { Vec::new() } else { vec![KeeperStep::StopPrimary] };
                steps.extend(self.fail_promotion(PromotionError::CollationMismatch(mismatch), now));
                steps
            }
            (_, PromotionReading::Responding { is_in_recovery: true, .. })
                if !promotion.expected_positions.is_empty() =>
            {
                promotion.phase = PromotionPhase::ReplayingToExpected { was_at_wal_end: false };
                Vec::new()
            }
            (_, PromotionReading::Responding { .. }) => promotion.configure(PromotionPhase::Configuring),
            (phase, PromotionReading::Replaying { replay, position }) => {
                let Some(host) = host_ahead(&promotion.expected_positions, &position).map(str::to_owned)
                else {
                    return promotion.configure(PromotionPhase::Configuring);
                };
                if phase == (PromotionPhase::ReplayingToExpected { was_at_wal_end: true }) {
                    return self.yield_to_newer_replica(host, now);
                }
                promotion.phase =
                    PromotionPhase::ReplayingToExpected { was_at_wal_end: replay.is_at_wal_end };
                match replay.blocker {
                    Some(ReplayBlocker::Paused) => vec![KeeperStep::ResumeReplay],
                    Some(ReplayBlocker::ConflictingQueries) => vec![KeeperStep::TerminateBlockingQueries],
                    None => Vec::new(),
                }
            }
            (_, PromotionReading::Settings(settings_guard::SettingsStatus::InEffect)) => {
                promotion.phase = PromotionPhase::Promoting;
                vec![self.forget_wal_source(), KeeperStep::Promote]
            }
            (_, PromotionReading::Settings(settings_guard::SettingsStatus::SyncCommitBypassed))
                if promotion.was_sync_commit_bypassed =>
            {
                self.fail_promotion(PromotionError::SyncSettingOverridden, now)
            }
            (_, PromotionReading::Settings(status)) => {
                promotion.was_sync_commit_bypassed |=
                    status == settings_guard::SettingsStatus::SyncCommitBypassed;
                Vec::new()
            }
        }
    }

    /// Returns to the previous standby role after the promotion has failed.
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
        if promotion.start_count == STARTS_MAX {
            return self.fail_promotion(PromotionError::StartFailed, now);
        }

        promotion.start_count += 1;
        promotion.phase = if data == StoppedData::PreparedRecovery {
            PromotionPhase::Recovering
        } else {
            PromotionPhase::Starting
        };

        let primary = promotion.previous_role.link.connected_primary();
        match data {
            StoppedData::StoppedPrimary(checkpoint) => {
                // SAFE-13: a primary that has lost WAL must not start, because it would write different
                // records at the lost positions.
                let wal_end = WalPosition { lsn: checkpoint.lsn + CHECKPOINT_BYTES, ..checkpoint };
                if let Some(host) = host_ahead(&promotion.expected_positions, &wal_end).map(str::to_owned) {
                    return self.yield_to_newer_replica(host, now);
                }
                self.positions.resume_at(wal_end, now_ms);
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

    /// Stops attributing this replica's WAL to its last primary. SAFE-13: any WAL that is added from now on
    /// does not come from the last primary, and must never be recorded as seen on that host.
    pub(super) fn forget_wal_source(&mut self) -> KeeperStep {
        self.positions.wal_source = None;
        KeeperStep::SavePositions(SaveUrgency::AndWait)
    }

    /// Fails the promotion if the crash recovery takes longer than a takeover by a standby would.
    fn yield_to_standby_if_slow(&mut self, has_yield_marker: bool, now: Instant) -> Vec<KeeperStep> {
        if self.sync_standbys().is_empty() {
            return Vec::new();
        }
        let is_late = self.recovery_deadline.take_if(|deadline| now > *deadline).is_some();
        if !is_late && !has_yield_marker {
            return Vec::new();
        }
        let mut steps = vec![KeeperStep::SetYieldRecoveryMarker(is_late)];
        steps.extend(self.fail_promotion(PromotionError::RecoveryTooSlow, now));
        steps
    }

    /// Fails the promotion because `host` has newer data. The replica is marked as partial, so that it cannot
    /// be promoted until it has followed a primary again.
    fn yield_to_newer_replica(&mut self, host: String, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &self.role else { return Vec::new() };
        let file = ReplicaFile { state: ReplicaState::Partial, ..promotion.file.clone() };
        let mut steps = vec![KeeperStep::WriteReplicaFile(file.clone())];
        steps.extend(self.report_file_if_changed(&file));
        steps.extend(self.fail_promotion(PromotionError::RolledBack(host), now));
        steps
    }

    fn fail_promotion(&mut self, error: PromotionError, now: Instant) -> Vec<KeeperStep> {
        self.abort_promotion(now);
        vec![KeeperStep::FailPromotion(error)]
    }

    fn become_primary(&mut self, now: Instant) -> Vec<KeeperStep> {
        let KeeperRole::Promoting(promotion) = &self.role else { return Vec::new() };
        let mut primary = PrimaryRole::new(promotion.hosts.clone(), now);
        if promotion.was_sync_commit_bypassed {
            primary.distrust_standbys(now);
        }
        // The previous server process may have exited while these orders were in progress.
        if let Some((host, order_number)) = self.orders.catch_up_order {
            primary.begin_catch_up(host, order_number);
        }
        let confirmed = self
            .orders
            .wait_order_number
            .map(|order_number| KeeperStep::Report(ReplicaReport::WaitOrderConfirmed(order_number)));

        self.role = KeeperRole::Primary(primary);
        self.recovery_deadline = None;
        [KeeperStep::SetYieldRecoveryMarker(false)].into_iter().chain(confirmed).collect()
    }
}

impl PromotingRole {
    /// Enters the `next` phase, and configures the synchronous standbys. Since its start, the server has been
    /// waiting for a standby that does not exist, so no commit can complete before this takes effect.
    fn configure(&mut self, next: PromotionPhase) -> Vec<KeeperStep> {
        self.phase = next;
        vec![
            KeeperStep::Configure { primary: None, sync_standbys: SyncStandbys::Hosts(self.hosts.clone()) },
            KeeperStep::StopSlotSync,
        ]
    }
}
