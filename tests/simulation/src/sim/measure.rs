//! Measures the recovery time: from the loss of a host until its workload runs on another host.
//!
//! The network is healthy, the BMC answers in 10 ms, and the workload starts in 20 ms. All other settings
//! have their defaults.

use super::{BmcBehavior, ClusterSetup, Fault, Micros, Rng, SimWorld, ms};

/// The time limit of a measured history.
const TIME_LIMIT: Micros = ms(60_000);

/// A cluster whose recovery time is measured.
#[derive(Clone, Copy, Debug)]
pub struct MeasuredCluster {
    /// The label in the output.
    pub name: &'static str,
    /// The number of hosts.
    pub hosts: usize,
    /// Whether there is a witness.
    pub witness: bool,
    /// Whether the cluster uses the fast timing profile.
    pub fast: bool,
}

/// The clusters whose recovery times are listed in `tests/MEASUREMENTS.md`.
pub const MEASURED_CLUSTERS: [MeasuredCluster; 4] = [
    MeasuredCluster { name: "3 hosts, default", hosts: 3, witness: false, fast: false },
    MeasuredCluster { name: "2 + witness, default", hosts: 2, witness: true, fast: false },
    MeasuredCluster { name: "3 hosts, fast", hosts: 3, witness: false, fast: true },
    MeasuredCluster { name: "2 + witness, fast", hosts: 2, witness: true, fast: true },
];

/// Returns the time from a host's power loss until its workload runs again.
///
/// # Errors
/// Returns the report if an invariant was violated or the workload did not recover.
pub fn recovery_time(cluster: MeasuredCluster, seed: u64) -> Result<Micros, Box<super::SimReport>> {
    let report = run_with_power_loss(cluster, seed, false);
    match report.recovery_time {
        Some(duration) if report.failure.is_none() => Ok(duration),
        Some(_) | None => Err(report.into()),
    }
}

/// Runs a recovery from a frozen host whose BMC needs `power_off_ms` to power it off. The report includes the
/// trace.
#[must_use]
pub fn run_with_slow_bmc(cluster: MeasuredCluster, seed: u64, power_off_ms: u64) -> super::SimReport {
    let bmc_behavior = BmcBehavior { power_off_ms, power_on_ms: 55_000, false_off_permille: 0 };
    run_with_loss(cluster, seed, bmc_behavior, Fault::Freeze { host: 0, duration: TIME_LIMIT }, true)
}

/// Runs a recovery from a power loss. The report includes the trace.
#[must_use]
pub fn trace(cluster: MeasuredCluster, seed: u64) -> super::SimReport {
    run_with_power_loss(cluster, seed, true)
}

fn run_with_power_loss(cluster: MeasuredCluster, seed: u64, tracing: bool) -> super::SimReport {
    run_with_loss(
        cluster,
        seed,
        BmcBehavior::default(),
        Fault::PowerLoss { host: 0, back_after: None },
        tracing,
    )
}

fn run_with_loss(
    cluster: MeasuredCluster,
    seed: u64,
    bmc_behavior: BmcBehavior,
    loss: Fault,
    tracing: bool,
) -> super::SimReport {
    let mut rng = Rng::new(seed);
    let setup = ClusterSetup {
        bmc_behavior,
        ..ClusterSetup::with_defaults(cluster.hosts, cluster.witness, cluster.fast)
    };
    let boots: Vec<Micros> = (0..cluster.hosts).map(|_| rng.below(ms(300))).collect();
    // By this time the cluster has formed and the workload runs on host 0. The random offset varies the phase
    // of the heartbeats.
    let loss_at = ms(20_000) + rng.below(ms(1000));
    let timeline = vec![(loss_at, loss)];
    let mut world = SimWorld::new(setup, &boots, timeline, rng, tracing);
    world.measure_recovery();
    world.run(TIME_LIMIT)
}

/// Returns the median, the 99th percentile and the maximum, or `None` if `durations` is empty.
#[must_use]
pub fn percentiles(mut durations: Vec<Micros>) -> Option<[Micros; 3]> {
    durations.sort_unstable();
    let percentile = |percent: usize| {
        durations.get((durations.len() * percent / 100).min(durations.len().saturating_sub(1))).copied()
    };
    Some([percentile(50)?, percentile(99)?, durations.last().copied()?])
}
