//! How long a cluster takes from the loss of a host to its workload running elsewhere: a clean network, one loss of power, a
//! BMC that answers in 10 ms, a workload that starts in 20 ms; everything else as an operator gets it by default.

use super::{BmcBehavior, ClusterSetup, Fault, Micros, Rng, SimWorld, ms};

/// The whole history is over by then.
const END: Micros = ms(60_000);

/// Which cluster to measure.
#[derive(Clone, Copy, Debug)]
pub struct Subject {
    /// What to call it.
    pub name: &'static str,
    /// How many hosts.
    pub hosts: usize,
    /// Whether there is a witness.
    pub witness: bool,
    /// The fast profile.
    pub fast: bool,
}

/// The clusters that PROTOCOL.md has numbers for.
pub const MEASURED_CLUSTERS: [Subject; 4] = [
    Subject { name: "3 hosts, default", hosts: 3, witness: false, fast: false },
    Subject { name: "2 + witness, default", hosts: 2, witness: true, fast: false },
    Subject { name: "3 hosts, fast", hosts: 3, witness: false, fast: true },
    Subject { name: "2 + witness, fast", hosts: 2, witness: true, fast: true },
];

/// From the crash to the workload running again.
///
/// # Errors
/// What went wrong instead.
pub fn recovery_time(subject: Subject, seed: u64) -> Result<Micros, Box<super::SimReport>> {
    let report = history(subject, seed, false);
    match report.recovery_time {
        Some(took) if report.failure.is_none() => Ok(took),
        Some(_) | None => Err(report.into()),
    }
}

/// The recovery from a host that hangs, and whose BMC needs so many ms to power it off. The report has the whole trace.
#[must_use]
pub fn run_with_slow_bmc(subject: Subject, seed: u64, off_takes: u64) -> super::SimReport {
    let chassis = BmcBehavior { power_off_ms: off_takes, power_on_ms: 55_000, false_off_permille: 0 };
    history_of(subject, seed, chassis, Fault::Freeze { host: 0, duration: END }, true)
}

/// The history of a recovery, told line by line.
#[must_use]
pub fn trace(subject: Subject, seed: u64) -> super::SimReport {
    history(subject, seed, true)
}

fn history(subject: Subject, seed: u64, tracing: bool) -> super::SimReport {
    history_of(subject, seed, BmcBehavior::default(), Fault::PowerLoss { host: 0, back_after: None }, tracing)
}

fn history_of(
    subject: Subject,
    seed: u64,
    chassis: BmcBehavior,
    loss: Fault,
    tracing: bool,
) -> super::SimReport {
    let mut rng = Rng::new(seed);
    let setup = ClusterSetup {
        bmc_behavior: chassis,
        ..ClusterSetup::with_defaults(subject.hosts, subject.witness, subject.fast)
    };
    let boots: Vec<Micros> = (0..subject.hosts).map(|_| rng.below(ms(300))).collect();
    // The cluster has formed and, by chance, is at any point of its heartbeats; the first workload runs on the first host.
    let crash = ms(20_000) + rng.below(ms(1000));
    let timeline = vec![(crash, loss)];
    let mut world = SimWorld::new(setup, &boots, timeline, rng, tracing);
    world.measure_recovery();
    world.run(END)
}

/// p50, p99 and the largest of many; `None` if there is none.
#[must_use]
pub fn percentiles(mut took: Vec<Micros>) -> Option<[Micros; 3]> {
    took.sort_unstable();
    let at =
        |percent: usize| took.get((took.len() * percent / 100).min(took.len().saturating_sub(1))).copied();
    Some([at(50)?, at(99)?, took.last().copied()?])
}
