//! A BMC that lies beyond the assumptions: it reads `off` while its host runs, for as long as it likes. No invariant holds then. What must
//! hold is that the damage is reported, and that it ends (PROTOCOL, "Split brain").

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::machine::RunPhase;
use super::plots::isolate;
use super::world::SimWorld;
use super::{ClusterSetup, Micros, Rng, ms};

/// From the repair of the network until nothing runs twice.
const ENDS_WITHIN: Micros = ms(3000);

/// What has come of the lies so far.
#[derive(Default)]
pub(super) struct LyingBmcState {
    pub(super) has_lied: bool,
    pub(super) was_reported: bool,
    ran_twice_at_repair: bool,
}

/// One host is cut off. Either the others take it for fenced, or it boots and takes them for off.
pub(super) fn add_lying_bmc(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let (host, at) = (rng.index(setup.host_count), begin + rng.below(ms(1000)));
    let boots = rng.chance(700);
    for other in 0..setup.host_count {
        let mode = if (other == host) == boots { BmcMode::Healthy(ms(10)) } else { BmcMode::AlwaysReadsOff };
        line.push((at, Fault::BmcModeChanges { host: other, mode }));
    }
    isolate(setup, at, begin + length, host, line);
    if boots {
        line.push((at, Fault::WitnessLinkCut { host, is_cut: true }));
        line.push((at, Fault::PowerLoss { host, back_after: Some(ms(500)) }));
    } else {
        line.push((
            at + rng.below(ms(setup.lease_ms)),
            Fault::Freeze { host, duration: begin + length - at },
        ));
    }
}

impl SimWorld {
    /// Whether a broken invariant is the fault of the BMC.
    pub(super) fn is_misled_by_bmc(&self) -> bool {
        self.lying_bmc.has_lied && !self.is_repaired_for(ENDS_WITHIN)
    }

    pub(super) fn note_double_run_at_repair(&mut self) {
        self.lying_bmc.ran_twice_at_repair = self.runs_twice();
    }

    pub(super) fn check_damage_ends(&mut self) {
        if self.lying_bmc.has_lied && self.runs_twice() {
            self.fail(format!(
                "Split brain: a workload still runs twice, {} s after the repair",
                ENDS_WITHIN / 1_000_000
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
