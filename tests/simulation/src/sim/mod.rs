//! A deterministic simulation of whole clusters, which runs the production code of the hosts and the witness
//! in virtual time.
//!
//! A seed determines one *history*: the cluster's settings, its faults and all random delays. A *plot*
//! selects the kind of faults. The simulation knows the true state, such as which hosts have power and what
//! runs where, and checks the protocol's invariants against it after every event.

#![allow(
    clippy::indexing_slicing,
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "a simulated world that contradicts itself should stop at once"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "the world acts on the few events that it knows")]

mod actions;
mod bmc_behavior;
mod clock;
mod event;
mod faults;
mod forecast;
mod guests;
mod hosts;
mod invariants;
mod lemmas;
mod lost_storage;
mod lying_bmc;
mod machine;
mod maintenance;
pub mod measure;
pub mod mutant_search;
mod plots;
mod power_dip;
mod probe_failures;
mod replicas;
mod rng;
mod setup;
pub mod shrink;
mod single_failure;
pub mod sites;
pub mod sweep;
mod timeline;
mod tolerated_faults;
mod unbroken_quorum;
mod watchdog;
mod workload_parts;
mod world;

pub use bmc_behavior::BmcBehavior;
pub use clock::{DriftingClock, Micros, ms};
pub use faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
pub use forecast::ForecastStats;
pub use plots::Plot;
pub use replicas::{DataReplacement, ReplicationStats};
pub use rng::Rng;
pub use setup::{ClusterSetup, HOST_NAMES, IsolatedFrom, PlacementConstraints};
pub use world::{SimReport, SimWorld};

/// Identifies a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistorySpec {
    /// The seed of all random choices.
    pub seed: u64,
    /// The kind of faults, or `None` to let the seed choose.
    pub plot: Option<Plot>,
}

impl From<u64> for HistorySpec {
    fn from(seed: u64) -> Self {
        Self { seed, plot: None }
    }
}

/// Runs a history.
#[must_use]
pub fn run(history: impl Into<HistorySpec>, tracing: bool) -> SimReport {
    run_with_faults(history.into(), |_| true, tracing)
}

/// Runs a history with only those faults whose index in the timeline `keeps_fault` accepts.
#[must_use]
pub fn run_with_faults(
    history: HistorySpec,
    keeps_fault: impl Fn(usize) -> bool,
    tracing: bool,
) -> SimReport {
    if history.plot == Some(Plot::SiteScenarios) {
        return sites::scenarios::run(history.seed, tracing).report;
    }
    let report = build_world(history, keeps_fault, tracing).run(Micros::MAX);
    match (history.plot, report.power_cuts) {
        (Some(Plot::Harmless), 1..) if report.failure.is_none() => {
            let failure = Some(format!("I4: {} power cuts, and every host stood well", report.power_cuts));
            SimReport { failure, ..report }
        }
        _ => report,
    }
}

/// Runs a history with tracing, and serializes and deserializes each engine after every input.
#[must_use]
pub fn run_through_snapshots(history: impl Into<HistorySpec>) -> SimReport {
    let mut world = build_world(history.into(), |_| true, true);
    world.enable_snapshot_round_trips();
    world.run(Micros::MAX)
}

/// Draws a cluster that suits the plot. Also returns the generator for the rest of the history.
fn draw_cluster(history: HistorySpec) -> (ClusterSetup, Rng) {
    let mut rng = Rng::new(history.seed);
    loop {
        let setup = ClusterSetup::draw(&mut rng);
        if history.plot.is_none_or(|plot| plot.applies_to(&setup)) {
            let device_timeout = (history.seed % 2 == 1).then_some(1 + history.seed % 3);
            return (ClusterSetup { short_watchdog_timeout_s: device_timeout, ..setup }, rng);
        }
    }
}

fn build_world(history: HistorySpec, keeps_fault: impl Fn(usize) -> bool, tracing: bool) -> SimWorld {
    let has_fence_delay = history.plot == Some(Plot::FenceDelay);
    let history =
        if has_fence_delay { tolerated_faults::history_with_fence_delay(history.seed) } else { history };
    let (setup, mut rng) = draw_cluster(history);
    let setup = match history.plot {
        Some(Plot::Replicas) => setup.with_replicas(&rng),
        Some(Plot::DataGenerations) => {
            let standby_timeout =
                if history.seed.is_multiple_of(2) && !setup.exceeds_drift_bound { 10_000 } else { 0 };
            ClusterSetup {
                has_late_keepers: true,
                standby_timeout_ms: standby_timeout,
                ..setup.with_replicas(&rng)
            }
        }
        Some(Plot::SilentStandby) => ClusterSetup {
            standby_timeout_ms: 10_000,
            replication_interval_ms: None,
            ..setup.with_replicas(&rng)
        },
        Some(Plot::DiskFailures) => ClusterSetup {
            replica_count: 2,
            max_loss_ms: 0,
            replication_interval_ms: None,
            ..setup.with_replicas(&rng)
        },
        Some(Plot::ReplicatedGuests) => ClusterSetup {
            has_guests: true,
            has_addresses: false,
            replica_count: 2,
            max_loss_ms: 0,
            replication_interval_ms: None,
            ..setup.with_replicas(&rng)
        },
        Some(Plot::Guests) => ClusterSetup { has_guests: true, has_addresses: false, ..setup },
        Some(Plot::LostStorage) => ClusterSetup {
            has_guests: true,
            has_storage_losses: true,
            has_addresses: false,
            workload_count: setup.host_count * 2 - 1,
            fence_budget: rng.pick(&[1, (setup.host_count as u64 / 2).max(1), 31]),
            budget_window_ms: rng.pick(&[30_000, 60_000]),
            ..setup.without_probes(&rng)
        },
        Some(Plot::Sites) => setup.with_sites(&rng, false),
        Some(Plot::LargeSites) => setup.with_sites(&rng, true),
        Some(Plot::Forecast) => {
            ClusterSetup { bmc_behavior: BmcBehavior::default(), ..setup.with_constraints(&rng) }
        }
        Some(Plot::ToleratedFaults) => setup.for_tolerated_faults(&rng),
        Some(Plot::SingleFailure) => ClusterSetup { isolation: None, ..setup.without_probes(&rng) },
        _ => setup,
    };
    let setup = if has_fence_delay { setup.with_fence_delay(&rng) } else { setup };
    let (boots, mut timeline) = if history.plot == Some(Plot::LostStorage) {
        lost_storage::draw_timeline(&mut rng, &setup, lost_storage::has_other_faults(history.seed))
    } else {
        timeline::draw(&mut rng, &setup, history.plot)
    };
    if has_fence_delay && history.plot != Some(Plot::WrongConfirmations) {
        tolerated_faults::add_watchdog_changes(&mut rng, &setup, &mut timeline);
    }
    let faults = timeline.into_iter().enumerate();
    // The events that end a history are always kept.
    let kept = faults.filter(|(index, (_, fault))| {
        keeps_fault(*index)
            || matches!(
                fault,
                Fault::RepairAll { .. } | Fault::FinalHostLoss { .. } | Fault::RecoveryIsDue { .. }
            )
    });
    let timeline = kept.map(|(_, fault)| fault).collect();
    let mut world = SimWorld::new(setup, &boots, timeline, rng, tracing);
    if history.plot == Some(Plot::Harmless) {
        world.expect_unbroken_quorum();
    }
    world.has_time_limits |= history.plot == Some(Plot::SingleFailure);
    world.storage.has_other_faults = lost_storage::has_other_faults(history.seed);
    world.expects_no_harm = history.plot == Some(Plot::ToleratedFaults);
    world.checks_common_cause = history.plot == Some(Plot::ProbeFailures);
    world
}
