//! I8: a single failure is recovered within the time that `palisade check config` states, also beside an agent that restarts, a witness that is
//! late and a BMC that stalls. Each of these adds its own length.

use super::faults::{BmcMode, Fault, Timeline};
use super::machine::Phase;
use super::world::World;
use super::{Micros, Rng, Setup, ms};

/// The cluster stands, and its workloads run.
const BEGIN: Micros = ms(12_000);
/// What a BMC takes for each request, and a workload to start.
const QUICK: Micros = ms(200);

/// When the hosts boot, and the failure with all around it.
pub(super) fn fail_one(rng: &mut Rng, setup: &Setup) -> (Vec<Micros>, Timeline) {
    let stated = setup.cluster().recovery_times().expect("the plot suits");
    let (host, mut line) = (rng.index(setup.hosts), Timeline::new());
    let survivor = (host + 1 + rng.index(setup.hosts - 1)) % setup.hosts;
    let (suspect, mut at) = (ms(setup.suspect), BEGIN + rng.below(ms(1000)));
    let restart = |rng: &mut Rng, host| Fault::AgentRestart { host, down: rng.range(ms(20), suspect / 2) };
    if rng.chance(200) {
        let host = rng.index(setup.hosts);
        line.push((at, restart(rng, host)));
        at += suspect * 6;
    }
    let (mut takes, mut last) = (ms(stated.with_power_fence.0 + setup.chassis.off_takes), at);
    let for_good = ms(3_600_000);
    match (rng.below(5), stated.with_watchdog_proof) {
        (0, Some(time)) => {
            line.push((at, Fault::Bmc { host, mode: BmcMode::Dead }));
            line.push((at, Fault::PowerLoss { host, back: None }));
            takes = ms(time.0);
        }
        (0 | 1, _) => line.push((at, Fault::PowerLoss { host, back: None })),
        (2, _) => {
            line.push((at, Fault::OperatorFence { on: survivor, victim: host }));
            // The host fails when its power goes.
            last += ms(setup.chassis.off_takes);
        }
        (3, _) => {
            let (from, stalls) = (at + ms(setup.fence_delay) + rng.below(suspect * 2), rng.below(ms(3000)));
            line.push((at, Fault::Freeze { host, length: for_good }));
            line.push((from, Fault::Bmc { host, mode: BmcMode::Dead }));
            line.push((from + stalls, Fault::Bmc { host, mode: BmcMode::Fine(ms(10)) }));
            // A request that gets no answer is waited for, and so is the rest after the last try. Then the host gets its delay anew.
            takes += stalls + ms(setup.deadline + 1000 + setup.fence_delay);
        }
        _ => line.push((at, Fault::Freeze { host, length: for_good })),
    }
    match rng.below(3) {
        0 if setup.witness => {
            let (from, length) = (last + rng.below(suspect * 2), rng.below(ms(setup.lease)));
            line.push((from, Fault::WitnessWay { host: survivor, cut: true }));
            line.push((from + length, Fault::WitnessWay { host: survivor, cut: false }));
            takes += length;
        }
        1 => {
            // The wait begins anew.
            last += suspect * 4 + rng.below(takes);
            line.push((last, restart(rng, survivor)));
            takes += suspect + ms(setup.restart_hold);
        }
        _ => {}
    }
    line.push((last + takes + QUICK, Fault::RecoveryIsDue { host }));
    line.push((last + takes + QUICK + 1, Fault::Heal { dead_for_good: None }));
    line.sort_by_key(|(at, _)| *at);
    ((0..setup.hosts).map(|_| rng.below(ms(300))).collect(), line)
}

impl World {
    /// A BMC may answer `off` only when it has switched. So an order that it has lost is waited for longer than a reading, and the
    /// history ends that much later.
    pub(super) fn allow_for_lost_off(&mut self, waited: Micros) {
        let is_earlier = |(_, fault): &&mut (Micros, Fault)| !matches!(fault, Fault::RecoveryIsDue { .. });
        for (at, _) in self.timeline.iter_mut().skip_while(is_earlier) {
            *at += waited.saturating_sub(ms(self.setup.deadline));
        }
    }

    pub(super) fn check_recovered(&mut self, failed: usize) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in
            cluster.workloads.iter().filter(|workload| cluster.workload_hazard(workload.id).is_none())
        {
            let mut runs = self
                .machines
                .iter()
                .filter(|machine| !machine.frozen)
                .filter_map(|it| it.runs.get(&workload.id));
            if !runs.any(|run| run.phase == Phase::Running) {
                let stated = cluster.recovery_times().expect("the plot suits");
                self.fail(format!("I8: {} does not run, and should start {stated}", workload.name));
            }
        }
        // A host that hangs for good is reset by hand.
        if self.machines[failed].frozen {
            self.reset(failed);
        }
    }
}
