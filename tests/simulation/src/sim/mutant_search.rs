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
    /// The plot to use, or `None` to let each seed choose.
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

/// Returns a search for each mutant that random histories detect. The limits leave a margin, because a change
/// to the engine shifts the seeds.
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
        M::DeadLeaveAtOnce => (None, 2, 300),
        M::OldPacketsCount => (None, 2, 300),
        M::WitnessTakesOldAsks => (Some(Plot::EvenSplits), 374, 1500),
        M::ViewsReturnWithGrants => (None, 1, 300),
        M::DeadBootsSpeak => (Some(Plot::StaleHeartbeats), 16, 100),
        M::ProofNamesTheLiving => (None, 15, 2000),
        M::WatchdogBoundOnce => (Some(Plot::WatchdogOnly), 40, 200),
        M::WatchdogBoundWithoutHold => (Some(Plot::WatchdogOnly), 91, 400),
        M::WatchdogBoundWithoutClose => (Some(Plot::WatchdogOnly), 91, 400),
        M::WatchdogGapForgotten => (Some(Plot::AlternatingMajority), 12, 100),
        M::WatchdogNeverArmed => (Some(Plot::LateJoin), 3, 100),
        M::WatchdogFedUnasked => (Some(Plot::WatchdogOnly), 24, 200),
        M::RestartForgetsElectorate => (None, 2, 300),
        M::AdmissionTakenBack => (None, 1, 300),
        M::ColdStartWithoutSilent => (None, 6, 300),
        M::LockNeverReleased => (Some(Plot::ColdStartChaos), 1, 200),
        M::ClaimsUnwritten => (None, 93, 2000),
        M::SpeaksAtOnce => (Some(Plot::Harmless), 1, 100),
        M::SilentCountAsVoters => (Some(Plot::Harmless), 15, 100),
        M::LeftByHost => (Some(Plot::StaleHeartbeats), 21, 100),
        M::LeftUnwritten => (None, 2, 300),
        M::LeftLifeGrants => (Some(Plot::FlappingPartitions), 2470, 6000),
        M::AwayKeepsGrants => (None, 2, 300),
        M::HoldEndsWhenHeard => (Some(Plot::Harmless), 165, 400),
        M::DeathsForgotten => (None, 35, 300),
        M::DeathsKeptInEOnly => (None, 5641, 8000),
        M::HostSkipsSilence => (None, 65, 300),
        M::WitnessSkipsSilence => (None, 1577, 6000),
        M::LeaseFromReceipt => (None, 0, 300),
        M::NoDrift => (None, 0, 300),
        M::OneSidedConflict => (None, 2, 300),
        M::HalfIsQuorum => (None, 2, 300),
        M::UnadmittedVote => (None, 4, 300),
        M::AdmittedByMost => (None, 4, 300),
        M::TakenInWithoutAll => (Some(Plot::JoinBesideLoss), 0, 100),
        M::LivesAreOne => (None, 1, 300),
        M::ProofWithoutReading => (None, 2, 300),
        M::StaleQuorum => (Some(Plot::FrozenHosts), 15, 2000),
        M::OrderUnintended => (None, 1, 300),
        M::ClaimUnawaited => (Some(Plot::CutOffWithBmc), 513, 1100),
        M::ClaimAwaitsViewOnly => (None, 8, 300),
        M::StartUnintended => (None, 0, 300),
        M::BudgetIgnored => (Some(Plot::EvenSplits), 24, 300),
        M::FencesUntold => (Some(Plot::EvenSplits), 440, 1000),
        M::StatementUndoubted => (Some(Plot::WrongConfirmations), 1, 100),
        M::MaintenanceForgotten => (Some(Plot::Maintenance), 121, 500),
        M::LoserRunsOn => (None, 9, 300),
        M::NewLifeLooksAway => (Some(Plot::StrayWorkloads), 29, 100),
        M::ColdOffUnasked => (Some(Plot::ColdStartChaos), 4, 200),
        M::ConsentWhileAlive => (Some(Plot::ColdStartChaos), 87, 200),
        M::HoldIgnored => (Some(Plot::Harmless), 3, 100),
        M::CutLifeGoesOn => (Some(Plot::CutOffWithBmc), 174, 500),
        M::CutFreesAll => (Some(Plot::CutOffWithBmc), 10, 500),
        M::CutOpenedAgain => (Some(Plot::CutOffWithBmc), 489, 1000),
        M::WallOfOneProves => (Some(Plot::CutOffWithBmc), 35, 100),
        M::WallFallsWithOrder => (Some(Plot::LostProof), 779, 3000),
        M::WallUnasked => (Some(Plot::CutOffWithBmc), 558, 3000),
        M::CommonCauseDrains => (Some(Plot::ProbeFailures), 0, 100),
        M::LoserStopsGently => (None, 23, 300),
        M::StorageFreesAddress => (Some(Plot::CutOffWithBmc), 52, 500),
        M::WallFreesAddress => (Some(Plot::CutOffWithBmc), 22, 100),
        M::HalfStopCounts => (None, 12, 300),
        M::SharedAddressStarts => (None, 668, 2000),
        M::FailedStaysBarred => (None, 1397, 4000),
        M::DrainedStaysEmpty => (Some(Plot::ProbeFailures), 541, 2000),
        M::StoppedStartForgotten => (None, 428, 3000),
        M::HungStartsUnintended => (None, 2, 300),
        M::HungStartsAlone => (None, 58, 300),
        M::CopyUnconfirmed => (Some(Plot::Replicas), 438, 1500),
        M::CopyAnyStarts => (Some(Plot::Replicas), 2, 100),
        M::CopyColdAlone => (Some(Plot::Replicas), 2, 100),
        M::CopyCountsBehind => (Some(Plot::Replicas), 43, 300),
        M::CopyReleasedEarly => (Some(Plot::Replicas), 121, 300),
        M::CopyOthersIgnored => (Some(Plot::Replicas), 43, 100),
        M::CopyLivesAreOne => (Some(Plot::Replicas), 2, 100),
        M::CopyStartsUnwaited => (Some(Plot::Replicas), 3533, 5000),
        M::CopyLossUnlimited => (Some(Plot::Replicas), 127, 500),
        M::CopyGivenUpStarts => (Some(Plot::Replicas), 1114, 2500),
        M::GenerationIgnored => (Some(Plot::DataGenerations), 36, 300),
        M::UnreadCopyIsAbsent => (Some(Plot::DataGenerations), 534, 5000),
        M::OldGenerationSucceeds => (Some(Plot::DataGenerations), 413, 3000),
        M::StandbyNeverExpires => (Some(Plot::SilentStandby), 19, 300),
        M::StandbyRestartRenews => (Some(Plot::SilentStandby), 530, 2000),
        M::StorageFenceUnagreed => (Some(Plot::LostStorage), 0, 300),
        M::StandbyTrustsOldHeartbeat => (Some(Plot::SilentStandby), 19, 1000),
        M::CopyDisklessLeavesOut => (Some(Plot::DiskFailures), 29, 500),
        M::CopyDisklessStays => (Some(Plot::DiskFailures), 14, 100),
        M::CopyStaysOpen => (Some(Plot::ReplicatedGuests), 25, 300),
        M::CopyArrivalUntaken => (Some(Plot::ReplicatedGuests), 7, 100),
        M::SiteLargerAlone => (Some(Plot::Sites), 1, 300),
        M::SiteAllButOne => (Some(Plot::Sites), 1, 3000),
        M::SiteSmallerButOne => (Some(Plot::Sites), 320, 3000),
        M::SiteSpanAsksAtOnce => (Some(Plot::SiteScenarios), 26, 1000),
        M::SiteNotPreferred => (Some(Plot::SiteScenarios), 2, 300),
        M::SiteFencedAtOnce => (Some(Plot::SiteScenarios), 2, 300),
        M::SiteSpendsAll => (Some(Plot::SiteScenarios), 6, 300),
        M::SiteAwayInPart => (Some(Plot::SiteScenarios), 7, 300),
        M::SiteLeftWhileRunning => (Some(Plot::Sites), 1, 300),
        M::SiteLeftByHost => (Some(Plot::Sites), 975, 3000),
        M::SiteEveryHostFences => (Some(Plot::Sites), 27, 3000),
        M::SiteLeftUnordered => (Some(Plot::Sites), 25, 300),
        M::ForecastOwnWitness => (Some(Plot::Forecast), 222, 3000),
        M::ForecastAnyPath => (Some(Plot::Forecast), 618, 3000),
        M::ForecastDrainedAble => (Some(Plot::Forecast), 163, 3000),
        M::OneReadingProves => (None, 284, 1000),
        M::OffNeedNotLast => (None, 10, 1000),
        M::OffAfterGap => (Some(Plot::AlternatingSilence), 13, 1000),
        M::RivalsGoOn => (Some(Plot::LyingBmc), 0, 100),
        M::OffNeedsQuorum => (Some(Plot::PowerDip), 1, 100),
        M::DelayIgnored => (Some(Plot::ToleratedFaults), 2, 100),
        M::DelayShortAfterGap => (Some(Plot::ToleratedFaults), 17, 100),
        M::DelayedStillKills => (Some(Plot::ToleratedFaults), 19, 100),
        M::SiteYieldsAtOnce => (Some(Plot::ToleratedFaults), 17, 100),
        M::WatchdogImpatient => (Some(Plot::ToleratedFaults), 0, 100),
        M::DisarmedKills => (Some(Plot::ToleratedFaults), 12, 100),
        M::PauseUnwritten => (Some(Plot::ToleratedFaults), 15, 100),
        M::DelayForEver
        | M::DelayForOff
        | M::RemediesAtOnce
        | M::WatchdogBoundWithoutPatience
        | M::WatchdogChangesUnheard
        | M::WatchdogOldBoundCounts
        | M::LeavesUnflushed
        | M::StatementOutlives
        | M::UnmanagedRestarts
        | M::LastRunOutlivesQuorum
        | M::LastRunOutlivesMigration
        | M::LastRunIgnoresClaim
        | M::LastRunCountsStray
        | M::LastRunNotPreferred
        | M::UnmanagedNotAdopted
        | M::AdoptedBesideClaim
        | M::HandedBackUnseen
        | M::JoiningHostIgnored
        | M::JoiningKeepsAdopted
        | M::OneLookFindsOff
        | M::ColdReadsOnce
        | M::OffUntold
        | M::OffUnwritten
        | M::PowerHasDeadline
        | M::ColdUnordered
        | M::ColdIgnoresWitness
        | M::OffIgnored
        | M::OffAdmitted
        | M::ColdOffAtOnce
        | M::TwiceGoesOn
        | M::TwiceOverwrites
        | M::RemovedUnclaimed
        | M::OutsideLeftBehind
        | M::MigratedRestarts
        | M::IdleHostReset
        | M::WatchdogBoundUnshortened
        | M::ColdStartUnconfirmed
        | M::LockedJoinsAnyone
        | M::LockReleasedOnSilence
        | M::LockReleasedOnOldPacket
        | M::WitnessServesAnyone
        | M::NewcomerBuries
        | M::WitnessLeasesByHost
        | M::OldLeftCounts
        | M::OldReadingCounts
        | M::NewcomerSkipsDead
        | M::UnknownsFenced
        | M::ShutDownPoweredOn
        | M::MigratedStopsGently
        | M::SilentHasNoAddress
        | M::CopyCountsUnwaited
        | M::CopyRemovalStoredFirst
        | M::CopyToldFirst
        | M::CopyEmptyCounts
        | M::CopyTakeoverStoredFirst
        | M::CopyPlainCounter
        | M::CopyRestartForgets
        | M::CopyMembersStore
        | M::CopyDeadSpeak
        | M::CopyNewcomerTakes
        | M::CopySuccessorForgotten
        | M::CopyOwnEmptyCounts
        | M::CopySuccessorUnheard
        | M::CopyOldNoticeCounts
        | M::CopyOpenLearns
        | M::UnprovenFenceUnwritten
        | M::DrillCounts
        | M::SiteChangesLive
        | M::SiteAlarmsEach
        | M::SiteChangeUnwritten
        | M::SiteChangeOldWord
        | M::SiteDataIgnored
        | M::SiteNeighbourUnasked
        | M::PowerDownTakesWork
        | M::PowerDownUnordered
        | M::PowerDownUnlimited
        | M::PowerDownLasts
        | M::PowerDownLosesWrites
        | M::CopyLossAfterBoot
        | M::CopyLossUntold
        | M::StaysOffForEver
        | M::OwedOnlyByProof
        | M::OwedUnwritten
        | M::OwedUntold
        | M::VotersUnasked
        | M::VotesUndated
        | M::VotersOfAnotherElectorate
        | M::ReadingsNeedQuorum
        | M::WatchdogBoundUnwritten
        | M::BootDatesFences
        | M::DeadRunsUntold
        | M::RivalWithoutQuorumWins
        | M::OutletOffCountsAtOnce
        | M::UnsentOrderCounts
        | M::OneOffIsEnough
        | M::IsolatedSurvivorGoesOn
        | M::SurvivorLeavesVote
        | M::ReturnedDeviceFencesAtOnce
        | M::DisarmEndKills
        | M::RestartAlwaysDoubts
        | M::RestartUnheardHolds
        | M::RestartHoldOutlastsReturn
        | M::SiteSuspectTooLong
        | M::OldGenerationTakesOver
        | M::StandbyUnpromised
        | M::CopyRemadeWhileNamed => return None,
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
