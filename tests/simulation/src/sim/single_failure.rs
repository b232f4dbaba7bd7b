//! I8: a single failure is recovered within the time that `palisade check config` states, also beside an agent that restarts, a witness that is
//! late and a BMC that stalls. Each of these adds its own length.

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::machine::RunPhase;
use super::world::SimWorld;
use super::{ClusterSetup, Micros, Rng, ms};

/// The cluster stands, and its workloads run.
const BEGIN: Micros = ms(12_000);
/// What a BMC takes for each request, and a workload to start.
const QUICK: Micros = ms(200);

/// When the hosts boot, and the failure with all around it.
pub(super) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let stated = setup.to_config().recovery_times().expect("the plot suits");
    let (host, mut line) = (rng.index(setup.host_count), FaultTimeline::new());
    let survivor = (host + 1 + rng.index(setup.host_count - 1)) % setup.host_count;
    let (suspect, mut at) = (ms(setup.suspect_ms), BEGIN + rng.below(ms(1000)));
    let restart =
        |rng: &mut Rng, host| Fault::AgentRestart { host, downtime: rng.range(ms(20), suspect / 2) };
    if rng.chance(200) {
        let host = rng.index(setup.host_count);
        line.push((at, restart(rng, host)));
        at += suspect * 6;
    }
    let (mut takes, mut last) = (ms(stated.with_power_fence.0 + setup.bmc_behavior.power_off_ms), at);
    let for_good = ms(3_600_000);
    match (rng.below(5), stated.with_watchdog_proof) {
        (0, Some(time)) => {
            line.push((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
            line.push((at, Fault::PowerLoss { host, back_after: None }));
            takes = ms(time.0);
        }
        (0 | 1, _) => line.push((at, Fault::PowerLoss { host, back_after: None })),
        (2, _) => {
            line.push((at, Fault::OperatorFences { issued_on: survivor, victim: host }));
            // The host fails when its power goes.
            last += ms(setup.bmc_behavior.power_off_ms);
        }
        (3, _) => {
            let (from, stalls) =
                (at + ms(setup.fence_delay_ms) + rng.below(suspect * 2), rng.below(ms(3000)));
            line.push((at, Fault::Freeze { host, duration: for_good }));
            line.push((from, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
            line.push((from + stalls, Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) }));
            // A request that gets no answer is waited for, and so is the rest after the last try. Then the host gets its delay anew.
            takes += stalls + ms(setup.bmc_deadline_ms + 1000 + setup.fence_delay_ms);
        }
        _ => line.push((at, Fault::Freeze { host, duration: for_good })),
    }
    match rng.below(3) {
        0 if setup.has_witness => {
            let (from, length) = (last + rng.below(suspect * 2), rng.below(ms(setup.lease_ms)));
            line.push((from, Fault::WitnessLinkCut { host: survivor, is_cut: true }));
            line.push((from + length, Fault::WitnessLinkCut { host: survivor, is_cut: false }));
            takes += length;
        }
        1 => {
            // The wait begins anew.
            last += suspect * 4 + rng.below(takes);
            line.push((last, restart(rng, survivor)));
            takes += suspect + ms(setup.restart_hold_ms);
        }
        _ => {}
    }
    line.push((last + takes + QUICK, Fault::RecoveryIsDue { host }));
    line.push((last + takes + QUICK + 1, Fault::RepairAll { dead_for_good: None }));
    line.sort_by_key(|(at, _)| *at);
    ((0..setup.host_count).map(|_| rng.below(ms(300))).collect(), line)
}

impl SimWorld {
    /// A BMC may answer `off` only when it has switched. So an order that it has lost is waited for longer than a reading, and the
    /// history ends that much later.
    pub(super) fn allow_for_lost_power_off(&mut self, waited: Micros) {
        let is_earlier = |(_, fault): &&mut (Micros, Fault)| !matches!(fault, Fault::RecoveryIsDue { .. });
        for (at, _) in self.timeline.iter_mut().skip_while(is_earlier) {
            *at += waited.saturating_sub(ms(self.setup.bmc_deadline_ms));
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
                .filter(|machine| !machine.is_frozen)
                .filter_map(|it| it.workload_runs.get(&workload.id));
            if !runs.any(|run| run.phase == RunPhase::Running) {
                let stated = cluster.recovery_times().expect("the plot suits");
                self.fail(format!("I8: {} does not run, and should start {stated}", workload.name));
            }
        }
        // A host that hangs for good is reset by hand.
        if self.machines[failed].is_frozen {
            self.reset(failed);
        }
    }
}
