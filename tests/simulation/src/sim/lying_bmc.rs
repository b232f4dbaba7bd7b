//! Simulates a BMC that violates the protocol's assumptions, by reporting `off` indefinitely while its host
//! runs.
//!
//! No invariant can hold in that case, and a workload may run twice. The cluster must still report this split
//! brain, and end it once the network is repaired. See `witness/proto/PROTOCOL.md`, "Split brain".

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::machine::RunPhase;
use super::plots::isolate;
use super::world::SimWorld;
use super::{ClusterSetup, Micros, Rng, ms};

/// The time allowed from the repair of the network until no workload runs twice.
const SPLIT_BRAIN_DEADLINE: Micros = ms(3000);

/// The consequences of the false readings so far.
#[derive(Default)]
pub(super) struct LyingBmcState {
    pub(super) has_lied: bool,
    pub(super) was_reported: bool,
    ran_twice_at_repair: bool,
}

/// Cuts one host off from the network, and makes BMCs lie. Either that host freezes and its BMC tells the
/// others that it is off, or it reboots and the other hosts' BMCs tell it that they are off.
pub(super) fn add_lying_bmc(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let (host, at) = (rng.index(setup.host_count), begin + rng.below(ms(1000)));
    let reboots = rng.chance(700);
    for other in 0..setup.host_count {
        let mode =
            if (other == host) == reboots { BmcMode::Healthy(ms(10)) } else { BmcMode::AlwaysReadsOff };
        timeline.push((at, Fault::BmcModeChanges { host: other, mode }));
    }
    isolate(setup, at, begin + length, host, timeline);
    if reboots {
        timeline.push((at, Fault::WitnessLinkCut { host, is_cut: true }));
        timeline.push((at, Fault::PowerLoss { host, back_after: Some(ms(500)) }));
    } else {
        timeline.push((
            at + rng.below(ms(setup.lease_ms)),
            Fault::Freeze { host, duration: begin + length - at },
        ));
    }
}

impl SimWorld {
    /// Whether a lying BMC currently excuses violations of the invariants.
    pub(super) fn is_misled_by_bmc(&self) -> bool {
        self.lying_bmc.has_lied && !self.is_repaired_for(SPLIT_BRAIN_DEADLINE)
    }

    pub(super) fn note_double_run_at_repair(&mut self) {
        self.lying_bmc.ran_twice_at_repair = self.runs_twice();
    }

    pub(super) fn check_split_brain_has_ended(&mut self) {
        if self.lying_bmc.has_lied && self.runs_twice() {
            self.fail(format!(
                "Split brain: a workload still runs twice, {} s after the repair",
                SPLIT_BRAIN_DEADLINE / 1_000_000
            ));
        }
        if self.lying_bmc.has_lied && self.lying_bmc.ran_twice_at_repair && !self.lying_bmc.was_reported {
            self.fail("Split brain: a workload has run twice, and no host has raised the alarm".to_owned());
        }
    }

    fn runs_twice(&self) -> bool {
        self.cluster.workloads.iter().any(|workload| {
            let awake = self.machines.iter().filter(|machine| !machine.is_frozen);
            awake
                .filter(|machine| {
                    machine.workload_runs.get(&workload.id).is_some_and(|run| run.phase == RunPhase::Running)
                })
                .count()
                > 1
        })
    }
}
