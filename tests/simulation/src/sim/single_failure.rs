//! Checks invariant I8 of `witness/proto/PROTOCOL.md`: the cluster recovers from a single failure within the
//! time that `palisade check config` states.
//!
//! The failure may coincide with an agent restart, an unreachable witness or a stalling BMC. Each of these
//! extends the time limit by its own duration.

use super::faults::{BmcMode, Fault, FaultTimeline};
use super::machine::RunPhase;
use super::world::SimWorld;
use super::{ClusterSetup, Micros, Rng, ms};

/// By this time the cluster has formed and its workloads are running.
const FAULTS_START: Micros = ms(12_000);
/// An allowance for the BMC's response times and the start of the workload.
const RESPONSE_ALLOWANCE: Micros = ms(200);

/// Draws the boot time of each host, and a timeline with one failure and its recovery deadline.
pub(super) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let stated_times = setup.to_config().recovery_times().expect("the plot suits");
    let (host, mut timeline) = (rng.index(setup.host_count), FaultTimeline::new());
    let survivor = (host + 1 + rng.index(setup.host_count - 1)) % setup.host_count;
    let (suspect, mut at) = (ms(setup.suspect_ms), FAULTS_START + rng.below(ms(1000)));
    let restart =
        |rng: &mut Rng, host| Fault::AgentRestart { host, downtime: rng.range(ms(20), suspect / 2) };
    if rng.chance(200) {
        let host = rng.index(setup.host_count);
        timeline.push((at, restart(rng, host)));
        at += suspect * 6;
    }
    let (mut time_limit, mut measured_from) =
        (ms(stated_times.with_power_fence.0 + setup.bmc_behavior.power_off_ms), at);
    let forever = ms(3_600_000);
    match (rng.below(5), stated_times.with_watchdog_proof) {
        (0, Some(time)) => {
            timeline.push((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
            timeline.push((at, Fault::PowerLoss { host, back_after: None }));
            time_limit = ms(time.0);
        }
        (0 | 1, _) => timeline.push((at, Fault::PowerLoss { host, back_after: None })),
        (2, _) => {
            timeline.push((at, Fault::OperatorFences { issued_on: survivor, victim: host }));
            // Measure from the moment at which the BMC actually cuts the power.
            measured_from += ms(setup.bmc_behavior.power_off_ms);
        }
        (3, _) => {
            let (from, stall_duration) =
                (at + ms(setup.fence_delay_ms) + rng.below(suspect * 2), rng.below(ms(3000)));
            timeline.push((at, Fault::Freeze { host, duration: forever }));
            timeline.push((from, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
            timeline.push((
                from + stall_duration,
                Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) },
            ));
            // Allow for the timeout of an unanswered request, the pause before the retry, and a second fence
            // delay.
            time_limit += stall_duration + ms(setup.bmc_deadline_ms + 1000 + setup.fence_delay_ms);
        }
        _ => timeline.push((at, Fault::Freeze { host, duration: forever })),
    }
    match rng.below(3) {
        0 if setup.has_witness => {
            let (from, length) = (measured_from + rng.below(suspect * 2), rng.below(ms(setup.lease_ms)));
            timeline.push((from, Fault::WitnessLinkCut { host: survivor, is_cut: true }));
            timeline.push((from + length, Fault::WitnessLinkCut { host: survivor, is_cut: false }));
            time_limit += length;
        }
        1 => {
            // A restarted agent starts its timeouts from zero, so measure from the restart.
            measured_from += suspect * 4 + rng.below(time_limit);
            timeline.push((measured_from, restart(rng, survivor)));
            time_limit += suspect + ms(setup.restart_hold_ms);
        }
        _ => {}
    }
    timeline.push((measured_from + time_limit + RESPONSE_ALLOWANCE, Fault::RecoveryIsDue { host }));
    timeline.push((
        measured_from + time_limit + RESPONSE_ALLOWANCE + 1,
        Fault::RepairAll { dead_for_good: None },
    ));
    timeline.sort_by_key(|(at, _)| *at);
    ((0..setup.host_count).map(|_| rng.below(ms(300))).collect(), timeline)
}

impl SimWorld {
    /// Postpones the recovery deadline after a power-off order was lost. Some BMCs only answer a power-off
    /// once they have switched, so the agent waits longer for this answer (`waited`) than the normal BMC
    /// timeout that the deadline includes.
    pub(super) fn allow_for_lost_power_off(&mut self, waited: Micros) {
        let is_before_deadline =
            |(_, fault): &&mut (Micros, Fault)| !matches!(fault, Fault::RecoveryIsDue { .. });
        for (at, _) in self.timeline.iter_mut().skip_while(is_before_deadline) {
            *at += waited.saturating_sub(ms(self.setup.bmc_deadline_ms));
        }
    }

    pub(super) fn check_recovered(&mut self, failed_host: usize) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in
            cluster.workloads.iter().filter(|workload| cluster.workload_hazard(workload.id).is_none())
        {
            let mut runs = self
                .machines
                .iter()
                .filter(|machine| !machine.is_frozen)
                .filter_map(|machine| machine.workload_runs.get(&workload.id));
            if !runs.any(|run| run.phase == RunPhase::Running) {
                let stated_times = cluster.recovery_times().expect("the plot suits");
                self.fail(format!("I8: {} does not run, and should start {stated_times}", workload.name));
            }
        }
        // Reset a frozen host, as an operator would.
        if self.machines[failed_host].is_frozen {
            self.reset(failed_host);
        }
    }
}
