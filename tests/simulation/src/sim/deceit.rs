//! A BMC that lies beyond the assumptions: it reads `off` while its host runs, for as long as it likes. No invariant holds then. What must
//! hold is that the damage is reported, and that it ends (PROTOCOL, "Split brain").

use super::faults::{BmcMode, Fault, Timeline};
use super::machine::Phase;
use super::plots::isolate;
use super::world::World;
use super::{Micros, Rng, Setup, ms};

/// From the repair of the network until nothing runs twice.
const ENDS_WITHIN: Micros = ms(3000);

/// What has come of the lies so far.
#[derive(Default)]
pub(super) struct Deceit {
    pub(super) has_lied: bool,
    pub(super) was_reported: bool,
    ran_twice_at_repair: bool,
}

/// One host is cut off. Either the others take it for fenced, or it boots and takes them for off.
pub(super) fn deceit(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let (host, at) = (rng.index(setup.hosts), begin + rng.below(ms(1000)));
    let boots = rng.chance(700);
    for other in 0..setup.hosts {
        let mode = if (other == host) == boots { BmcMode::Fine(ms(10)) } else { BmcMode::ReadsOff };
        line.push((at, Fault::Bmc { host: other, mode }));
    }
    isolate(setup, at, begin + length, host, line);
    if boots {
        line.push((at, Fault::WitnessWay { host, cut: true }));
        line.push((at, Fault::PowerLoss { host, back: Some(ms(500)) }));
    } else {
        line.push((at + rng.below(ms(setup.lease)), Fault::Freeze { host, length: begin + length - at }));
    }
}

impl World {
    /// Whether a broken invariant is the fault of the BMC.
    pub(super) fn is_deceived(&self) -> bool {
        self.deceit.has_lied && !self.is_mended_since(ENDS_WITHIN)
    }

    pub(super) fn note_repair(&mut self) {
        self.deceit.ran_twice_at_repair = self.runs_twice();
    }

    pub(super) fn check_damage_ends(&mut self) {
        if self.deceit.has_lied && self.runs_twice() {
            self.fail(format!(
                "Split brain: a workload still runs twice, {} s after the repair",
                ENDS_WITHIN / 1_000_000
            ));
        }
        if self.deceit.has_lied && self.deceit.ran_twice_at_repair && !self.deceit.was_reported {
            self.fail("Split brain: a workload has run twice, and no host has raised the alarm".to_owned());
        }
    }

    fn runs_twice(&self) -> bool {
        self.cluster.workloads.iter().any(|workload| {
            let awake = self.machines.iter().filter(|machine| !machine.frozen);
            awake
                .filter(|machine| {
                    machine.runs.get(&workload.id).is_some_and(|run| run.phase == Phase::Running)
                })
                .count()
                > 1
        })
    }
}
