//! Mutation testing: searches for a simulated history that fails when one rule of the protocol is disabled.
//!
//! Each disabled rule is a *mutant*. If no history detects a mutant, the simulation would miss a real bug in
//! that rule.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use palisade_proto::mutant::Mutant;

use super::shrink::failed_invariant;
use super::{HistorySpec, Plot, run};

/// Where and how far to search for a history that detects one mutant.
#[derive(Clone, Copy, Debug)]
pub struct MutantSearch {
    /// The disabled rule.
    pub mutant: Mutant,
    /// The fault pattern to use, or `None` to let each seed choose.
    pub plot: Option<Plot>,
    /// The seed that last detected the mutant. This seed is tried first.
    pub known_seed: u64,
    /// The mutant must be detected by a seed below this number.
    pub max_seeds: u64,
}

/// A history that detected a mutant.
#[derive(Clone, Debug)]
pub struct Detection {
    /// Which invariant failed.
    pub invariant: String,
    /// The seed of the history.
    pub seed: u64,
}

/// Returns a search for each mutant that random histories detect. The seed limits leave a margin, because any
/// change to the production code can change which seeds fail.
///
/// The other mutants are detected by the model checker ([`crate::explore::DETECTED_MUTANTS`]) or by the
/// engine's regression tests ([`Mutant::IN_REGRESSION_TESTS`]).
#[must_use]
pub fn all_searches() -> Vec<MutantSearch> {
    let search = |mutant: &Mutant| {
        let (plot, known_seed, max_seeds) = search_parameters(*mutant)?;
        Some(MutantSearch { mutant: *mutant, plot, known_seed, max_seeds })
    };
    Mutant::ALL.iter().filter_map(search).collect()
}

/// Returns the plot, the known seed and the seed limit for `mutant`, or `None` if other tests detect it.
fn search_parameters(mutant: Mutant) -> Option<(Option<Plot>, u64, u64)> {
    use Mutant as M;
    Some(match mutant {
        M::RemoveDeadVoterImmediately => (None, 2, 300),
        M::AcceptOutdatedPackets => (None, 2, 300),
        M::AcceptOutdatedWitnessRequests => (Some(Plot::EvenSplits), 374, 1500),
        M::ReuseVotesWhenViewReverts => (None, 1, 300),
        M::SkipHeartbeatFreshnessCheck => (Some(Plot::StaleHeartbeats), 16, 100),
        M::ApplyProofToCurrentIncarnation => (None, 15, 2000),
        M::UseSingleTimeoutAsWatchdogBound => (Some(Plot::WatchdogOnly), 40, 200),
        M::OmitFeederTimeFromWatchdogBound => (Some(Plot::WatchdogOnly), 91, 400),
        M::OmitClosingFeedFromWatchdogBound => (Some(Plot::WatchdogOnly), 91, 400),
        M::ContinueWatchdogWaitWithoutQuorum => (Some(Plot::AlternatingMajority), 12, 100),
        M::AssumeWatchdogIsArmed => (Some(Plot::LateJoin), 3, 100),
        M::FeedWatchdogWithoutQuorum => (Some(Plot::WatchdogOnly), 24, 200),
        M::ForgetElectorateOnRestart => (None, 2, 300),
        M::RevokeAdmission => (None, 1, 300),
        M::AssumeSilentHostsOffInColdStart => (None, 6, 300),
        M::NeverReleaseColdStartLock => (Some(Plot::ColdStartChaos), 1, 200),
        M::SkipSavingClaims => (None, 93, 2000),
        M::SkipInitialListening => (Some(Plot::Harmless), 1, 100),
        M::ExpectVotesDuringSilentPeriod => (Some(Plot::Harmless), 15, 100),
        M::ApplyLeaveToAllIncarnations => (Some(Plot::StaleHeartbeats), 21, 100),
        M::AnnounceLeaveBeforeSaving => (None, 2, 300),
        M::KeepVotingWhileLeaving => (Some(Plot::FlappingPartitions), 2470, 6000),
        M::KeepVotesOfRestartingAgent => (None, 2, 300),
        M::EndRestartHoldOnAnyHeartbeat => (Some(Plot::Harmless), 165, 400),
        M::KeepOnlyLatestDeath => (None, 35, 300),
        M::ForgetDeathsOfRemovedVoters => (None, 5641, 8000),
        M::SkipHostSilentPeriod => (None, 65, 300),
        M::SkipWitnessSilentPeriod => (None, 1577, 6000),
        M::StartLeaseAtVoteReceipt => (None, 0, 300),
        M::OmitClockDriftMargin => (None, 0, 300),
        M::CheckLeaseConflictOneWayOnly => (None, 2, 300),
        M::AcceptHalfAsQuorum => (None, 2, 300),
        M::VoteBeforeAdmission => (None, 4, 300),
        M::AdmitOnMajorityConfirmation => (None, 4, 300),
        M::AddVoterWhileMembersMissing => (Some(Plot::JoinDuringHostLoss), 0, 100),
        M::ApplyDeathToAllIncarnations => (None, 1, 300),
        M::AcceptAcknowledgementAsProof => (None, 2, 300),
        M::SkipQuorumRecheckBeforeOrder => (Some(Plot::FrozenHosts), 15, 2000),
        M::SendOrderBeforeJournaling => (None, 1, 300),
        M::StartBeforeClaimConfirmed => (Some(Plot::CutOffWithBmc), 513, 1100),
        M::ConfirmClaimWithReachableMembersOnly => (None, 8, 300),
        M::StartWorkloadBeforeJournaling => (None, 0, 300),
        M::IgnoreFenceBudget => (Some(Plot::EvenSplits), 24, 300),
        M::OmitFencesFromHeartbeat => (Some(Plot::EvenSplits), 440, 1000),
        M::TrustOperatorWithoutAskingWitness => (Some(Plot::WrongConfirmations), 1, 100),
        M::PowerOnHostInMaintenance => (Some(Plot::Maintenance), 121, 500),
        M::KeepWorkloadsAfterQuorumLoss => (None, 9, 300),
        M::SkipWorkloadCheckInNewIncarnation => (Some(Plot::StrayWorkloads), 29, 100),
        M::PowerOffWithoutWitnessConsent => (Some(Plot::ColdStartChaos), 4, 200),
        M::AllowColdStartWhileClusterRuns => (Some(Plot::ColdStartChaos), 87, 200),
        M::IgnoreRestartHold => (Some(Plot::Harmless), 3, 100),
        M::StayMemberWhenIsolated => (Some(Plot::CutOffWithBmc), 174, 500),
        M::ReleaseAllWorkloadsOnIsolation => (Some(Plot::CutOffWithBmc), 10, 500),
        M::RestoreAccessOfIsolatedIncarnation => (Some(Plot::CutOffWithBmc), 489, 1000),
        M::AcceptSingleFirewallBlockAsProof => (Some(Plot::CutOffWithBmc), 35, 100),
        M::RemoveFirewallBlockWhenOrderEnds => (Some(Plot::LostProof), 779, 3000),
        M::AddFirewallBlockWithoutQuorum => (Some(Plot::CutOffWithBmc), 558, 3000),
        M::DrainOnClusterWideFault => (Some(Plot::ProbeFailures), 0, 100),
        M::StopGracefullyAfterQuorumLoss => (None, 23, 300),
        M::IgnoreAddressInStorageIsolation => (Some(Plot::CutOffWithBmc), 52, 500),
        M::IgnoreAddressInFirewallIsolation => (Some(Plot::CutOffWithBmc), 22, 100),
        M::TreatPartialStopAsStopped => (None, 12, 300),
        M::StartDespiteDuplicateAddress => (None, 668, 2000),
        M::NeverRetryFailedWorkload => (None, 1397, 4000),
        M::NeverFallBackToDrainedHost => (Some(Plot::ProbeFailures), 541, 2000),
        M::TreatInterruptedStartAsStopped => (None, 428, 3000),
        M::RestartHungServiceBeforeJournaling => (None, 2, 300),
        M::RestartHungServiceWithoutQuorum => (None, 58, 300),
        M::ApplyUnconfirmedSyncSet => (Some(Plot::Replicas), 438, 1500),
        M::PromoteReplicaOutsideSyncSet => (Some(Plot::Replicas), 2, 100),
        M::PromoteBeforeCompleteReplicasReturn => (Some(Plot::Replicas), 2, 100),
        M::AddLaggingReplicaToSyncSet => (Some(Plot::Replicas), 43, 300),
        M::StopWaitingForReplicaEarly => (Some(Plot::Replicas), 121, 300),
        M::IgnorePeerSyncSetsOnTakeover => (Some(Plot::Replicas), 43, 100),
        M::IgnoreIncarnationInSyncSet => (Some(Plot::Replicas), 2, 100),
        M::StartPrimaryWithoutWaitingForReplicas => (Some(Plot::Replicas), 3533, 5000),
        M::IgnoreMaxLoss => (Some(Plot::Replicas), 127, 500),
        M::RestartPrimaryWithoutSuccessors => (Some(Plot::Replicas), 1114, 2500),
        M::KeepGenerationWhenDataReplaced => (Some(Plot::DataGenerations), 36, 300),
        M::TreatUnreadReplicaAsAbsent => (Some(Plot::DataGenerations), 534, 5000),
        M::AllowLossyTakeoverByOldGeneration => (Some(Plot::DataGenerations), 413, 3000),
        M::NeverExpireStandby => (Some(Plot::SilentStandby), 19, 300),
        M::ResetStandbyTimeoutOnRestart => (Some(Plot::SilentStandby), 530, 2000),
        M::SkipConsentForStorageFence => (Some(Plot::LostStorage), 0, 300),
        M::RenewStandbyOnOldHeartbeat => (Some(Plot::SilentStandby), 19, 1000),
        M::DropStandbyDespiteFailedDisk => (Some(Plot::DiskFailures), 29, 500),
        M::KeepWorkloadDespiteFailedDisk => (Some(Plot::DiskFailures), 14, 100),
        M::KeepReplicaOpenAfterInvitation => (Some(Plot::ReplicatedGuests), 25, 300),
        M::SkipTakeoverAfterMigration => (Some(Plot::ReplicatedGuests), 7, 100),
        M::AcceptLargerSiteAloneAsQuorum => (Some(Plot::Sites), 1, 300),
        M::LowerLastSiteQuorumByOne => (Some(Plot::Sites), 1, 3000),
        M::LowerSiteQuorumWithWitnessByOne => (Some(Plot::Sites), 320, 3000),
        M::SkipWitnessDelayForCrossSiteGroup => (Some(Plot::SiteScenarios), 26, 1000),
        M::IgnorePreferredSite => (Some(Plot::SiteScenarios), 2, 300),
        M::FenceSilentSiteImmediately => (Some(Plot::SiteScenarios), 2, 300),
        M::ChargeBudgetPerHostOfLostSite => (Some(Plot::SiteScenarios), 6, 300),
        M::DrainOnlyOneHostOfSite => (Some(Plot::SiteScenarios), 7, 300),
        M::RelayLeaveBeforeWorkloadsEnd => (Some(Plot::Sites), 1, 300),
        M::ApplyRelayedLeaveToAllIncarnations => (Some(Plot::Sites), 975, 3000),
        M::FenceWithoutBeingResponsible => (Some(Plot::Sites), 27, 3000),
        M::LeaveHomeSiteWithoutOperator => (Some(Plot::Sites), 25, 300),
        M::ForecastWithLocalWitnessStatus => (Some(Plot::Forecast), 222, 3000),
        M::ForecastWithAnyHostsFencePath => (Some(Plot::Forecast), 618, 3000),
        M::ForecastDrainedHostAsAvailable => (Some(Plot::Forecast), 163, 3000),
        M::AcceptSingleOffReadingAsProof => (None, 284, 1000),
        M::OmitFalseOffMargin => (None, 10, 1000),
        M::SkipPowerOffWaitAfterQuorumGap => (Some(Plot::AlternatingSilence), 13, 1000),
        M::IgnoreRivalCluster => (Some(Plot::LyingBmc), 0, 100),
        M::RequireQuorumToConfirmMemberOff => (Some(Plot::PowerDip), 1, 100),
        M::IgnoreFenceDelay => (Some(Plot::ToleratedFaults), 2, 100),
        M::UseNormalFenceDelayAfterOutage => (Some(Plot::ToleratedFaults), 17, 100),
        M::IgnoreKeepOnQuorumLoss => (Some(Plot::ToleratedFaults), 19, 100),
        M::YieldImmediatelyAfterSiteSplit => (Some(Plot::ToleratedFaults), 17, 100),
        M::SkipWatchdogFeedDuringGrace => (Some(Plot::ToleratedFaults), 0, 100),
        M::KillWorkloadsWhileDisarmed => (Some(Plot::ToleratedFaults), 12, 100),
        M::SkipSavingWatchdogPause => (Some(Plot::ToleratedFaults), 15, 100),
        M::GrantFullFenceDelayRepeatedly
        | M::DelayFenceOfPoweredOffHost
        | M::RecoverWorkloadsRightAfterOutage
        | M::OmitGraceFeedingFromWatchdogBound
        | M::ApplyUnconfirmedWatchdogChange
        | M::AcceptOutdatedWatchdogBound
        | M::LeaveWithoutFlushingWrites
        | M::KeepRefutedOperatorConfirmation
        | M::TreatUnmanagedExitAsFailure
        | M::KeepLastRunAfterQuorumLoss
        | M::KeepLastRunAfterMigration
        | M::TrustLastRunDespitePeerClaim
        | M::RecordUnclaimedWorkloadAsLastRun
        | M::IgnoreLastRunInPlacement
        | M::SkipAdoptingUnmanagedWorkload
        | M::AdoptWorkloadClaimedElsewhere
        | M::SkipWorkloadCheckWhenManagedAgain
        | M::IgnoreWorkloadsOfJoiningHost
        | M::KeepAdoptedWorkloadWhileJoining
        | M::SendOrderAfterSingleOffReading
        | M::AcceptSingleReadingInColdStart
        | M::OmitPendingPowerOffsFromHeartbeat
        | M::ForgetPowerOffOrdersOnRestart
        | M::IgnorePowerTimeout
        | M::SkipPowerOffOrderInColdStart
        | M::SkipAskingWitnessInColdStart
        | M::StayMemberDespitePendingPowerOff
        | M::AdmitDespitePendingPowerOff
        | M::SkipPowerOffWaitAfterWitnessConsent
        | M::IgnoreDoubleRun
        | M::OverwriteReplicaAfterDoubleRun
        | M::DropClaimOfRemovedWorkload
        | M::LeaveWhileRemovedWorkloadRuns
        | M::RestartVmMigratedToUnknownHost
        | M::LetWatchdogResetIdleHost
        | M::AnnounceUnappliedWatchdogTimeout
        | M::SkipColdStartConfirmation
        | M::JoinDespiteColdStartLock
        | M::ReleaseColdStartLockOnSilence
        | M::ReleaseColdStartLockOnOldPacket
        | M::VoteForAnyHostAfterWitnessRestart
        | M::InferDeathsWhileJoining
        | M::KeyWitnessLeasesByHost
        | M::AcceptOutdatedLeaveInColdStart
        | M::AcceptOutdatedReadingInColdStart
        | M::IgnoreRecentlyDeadVotersOnJoin
        | M::FenceNeverHeardMemberImmediately
        | M::PowerOnDeliberatelyShutDownHost
        | M::StopMigratedVmGracefully
        | M::AssumeSilentHostReleasedAddress
        | M::AddReplicaBeforePrimaryWaitsForIt
        | M::SaveReplicaRemovalBeforeConfirmation
        | M::AnnounceAddedReplicaBeforeSaving
        | M::TrustPeerWithoutReplica
        | M::SaveTakeoverBeforeConfirmation
        | M::KeepTermOnTakeover
        | M::ForgetKnownSyncSetsOnRestart
        | M::StoreReceivedSyncSetsWithReplica
        | M::AcceptSyncSetFromDeadHost
        | M::AdoptSyncSetBeforeAdmission
        | M::IgnoreUnconfiguredSuccessors
        | M::TrustPeerSyncSetWithoutLocalOne
        | M::DropSuccessorNotHeardSinceRestart
        | M::AcceptOutdatedReplicaNotice
        | M::AdoptSyncSetWhileReplicaOpen
        | M::SkipSavingUnprovenFences
        | M::ChargeDrillToFenceBudget
        | M::ApplySiteChangeImmediately
        | M::RaiseAlarmPerHostOfLostSite
        | M::ForgetFormerSitesOnRestart
        | M::ConfirmSiteChangeByOldHeartbeat
        | M::IgnoreReplicasInSiteRanking
        | M::SkipAskingNeighbourInColdStart
        | M::AcceptWorkloadsDuringPowerDown
        | M::IgnoreDependenciesInPowerDown
        | M::IgnorePowerDownDeadline
        | M::NeverExpirePowerDown
        | M::SkipReplicaCatchUpInPowerDown
        | M::AcceptDataLossAfterBootingAlone
        | M::SkipRecordingDataLoss
        | M::NeverClearStaysOffAlarm
        | M::SkipPowerOnAfterUnprovenFence
        | M::ForgetPendingPowerOnsOnRestart
        | M::SkipInheritingPendingPowerOns
        | M::IgnoreVoterHistoryAfterQuorumGap
        | M::AcceptTooShortVoterHistory
        | M::TrustVoterHistoryAfterElectorateChange
        | M::AbandonSentFenceOnQuorumLoss
        | M::ForgetWatchdogBoundsOnRestart
        | M::DateEarlierFencesToBoot
        | M::SkipAlarmWhenPresumedDead
        | M::IgnoreQuorumWhenRankingRivals
        | M::IgnoreOutletMinOffTime
        | M::ChargeUnsentOrderToFenceBudget
        | M::CheckOnlyOneSilentMember
        | M::KeepWorkloadsDespitePossibleIsolation
        | M::SkipWitnessVoteAsSoleMember
        | M::FenceImmediatelyWhenBmcReturns
        | M::CountDisarmedTimeTowardsGrace
        | M::DelayFenceAfterAcknowledgedRestart
        | M::TrustUnacknowledgedRestartHold
        | M::TrustRestartHoldAfterReturn
        | M::AcceptExcessiveSuspectTimeout
        | M::AllowTakeoverByOldGeneration
        | M::AssumeUnannouncedStandbyTimeout
        | M::RebuildReplicaWhileInSyncSet => return None,
    })
}

/// Tries the known seed, and searches from seed 0 if that seed no longer detects the mutant.
#[must_use]
pub fn detect(search: &MutantSearch) -> Option<Detection> {
    let known_seed_failure = violated_invariant(HistorySpec { seed: search.known_seed, plot: search.plot });
    known_seed_failure
        .map(|invariant| Detection { invariant, seed: search.known_seed })
        .or_else(|| first_failing_seed(search, 1))
}

/// Runs a history, and returns the invariant that it violates, if any.
fn violated_invariant(history: HistorySpec) -> Option<String> {
    // A mutant may also trigger an assertion.
    match std::panic::catch_unwind(|| run(history, false)) {
        Ok(report) => failed_invariant(&report),
        Err(_) => Some("panic".to_owned()),
    }
}

/// Searches on all cores for the lowest failing seed below `max_seeds * limit_factor`.
#[must_use]
pub fn first_failing_seed(search: &MutantSearch, limit_factor: u64) -> Option<Detection> {
    let max_seeds = search.max_seeds.saturating_mul(limit_factor);
    let (next_seed, lowest_failing_seed) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
    let found = Mutex::new(None::<Detection>);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let work = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= max_seeds || seed > lowest_failing_seed.load(Ordering::Relaxed) {
                return;
            }
            if let Some(invariant) = violated_invariant(HistorySpec { seed, plot: search.plot })
                && lowest_failing_seed.fetch_min(seed, Ordering::Relaxed) > seed
                && let Ok(mut found) = found.lock()
                && found.as_ref().is_none_or(|found| found.seed > seed)
            {
                *found = Some(Detection { invariant, seed });
            }
        }
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    found.into_inner().ok().flatten()
}
