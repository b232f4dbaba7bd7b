//! Tests invariant I6: a fault that the settings promise to tolerate never stops a workload. See
//! `witness/proto/PROTOCOL.md`, "Brief disturbances".
//!
//! This file also derives the variants of a cluster that use `fence_delay`, the time that an unreachable host
//! has to return before it is fenced.

use palisade_proto::Time;

use super::faults::{Fault, FaultTimeline};
use super::plots::{cut_link, isolate};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, HistorySpec, Micros, Plot, Rng, ms};

/// By this time the cluster has formed and its workloads are running.
const FAULTS_START: Micros = ms(12_000);

/// The plots that are run with a `fence_delay`. With `None`, the seed chooses the plot.
const FENCE_DELAY_PLOTS: [Option<Plot>; 13] = [
    None,
    None,
    None,
    None,
    None,
    None,
    Some(Plot::Replicas),
    Some(Plot::Sites),
    Some(Plot::CutOffWithBmc),
    Some(Plot::WatchdogOnly),
    Some(Plot::WatchdogOnly),
    Some(Plot::WrongConfirmations),
    Some(Plot::Guests),
];

pub(super) fn history_with_fence_delay(seed: u64) -> HistorySpec {
    HistorySpec { seed, plot: FENCE_DELAY_PLOTS[(seed % FENCE_DELAY_PLOTS.len() as u64) as usize] }
}

impl ClusterSetup {
    /// Adds a random `fence_delay`, and usually extends `grace` to match.
    #[must_use]
    pub fn with_fence_delay(self, rng: &Rng) -> Self {
        let mut rng = rng.fork(100);
        let fence_delay = rng.pick(&[1000, 2000, 2000, 4000, 10_000]);
        let grace = 3000 + if rng.chance(800) { 6 * fence_delay } else { 0 };
        Self {
            fence_delay_ms: fence_delay,
            grace_ms: grace,
            watchdog_timeout_s: self.watchdog_timeout_s.map(|_| 10),
            ..self
        }
    }

    /// Removes the probes, and adds a `fence_delay` to half of the clusters.
    pub(super) fn without_probes(self, rng: &Rng) -> Self {
        let setup = Self {
            has_probes: false,
            grace_ms: 3000,
            watchdog_timeout_s: self.watchdog_timeout_s.map(|_| 10),
            ..self
        };
        if rng.fork(102).chance(500) { setup.with_fence_delay(rng) } else { setup }
    }

    /// Removes the probes, and sometimes adds replicas or sites. Four in five clusters get a `fence_delay`.
    pub(super) fn for_tolerated_faults(self, rng: &Rng) -> Self {
        let mut forked_rng = rng.fork(101);
        let setup = Self {
            has_probes: false,
            grace_ms: 3000,
            watchdog_timeout_s: self.watchdog_timeout_s.map(|_| 10),
            ..self
        };
        let setup = match forked_rng.below(4) {
            0 if Plot::Replicas.applies_to(&setup) => setup.with_replicas(rng),
            1 if Plot::Sites.applies_to(&setup) => setup.with_sites(rng, false),
            _ => setup,
        };
        if forked_rng.chance(800) { setup.with_fence_delay(rng) } else { setup }
    }
}

/// Draws the boot time of each host, and the faults. A fault often lasts as long as the settings allow, minus
/// the clock drift.
pub(super) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let (cluster, mut timeline) = (setup.to_config(), FaultTimeline::new());
    let minus_drift = |time: palisade_proto::Duration| ms(time.0) * (1_000_000 - setup.drift_ppm) / 1_000_000;
    let tolerance = cluster.outage_tolerance();
    let (max_host_outage, max_port_delay) = (
        minus_drift(tolerance.one_host_cut_off),
        minus_drift(cluster.timing.fence_delay_after_outage()).saturating_sub(ms(setup.lease_ms)),
    );
    let max_network_outage = tolerance.all_hosts_cut_off.map_or(max_port_delay * 3, minus_drift);
    let unplug = |host: usize, from: Micros, until: Micros, timeline: &mut FaultTimeline| {
        isolate(setup, from, until, host, timeline);
        timeline.push((from, Fault::WitnessLinkCut { host, is_cut: true }));
        timeline.push((until, Fault::WitnessLinkCut { host, is_cut: false }));
    };
    let draw_up_to = |rng: &mut Rng, max: Micros| if rng.chance(500) { max } else { rng.below(max + 1) };
    let (mut previous_outage, mut end) = (0, FAULTS_START);
    for _ in 0..rng.pick(&[1, 1, 1, 1, 1, 1, 2, 3]) {
        // Hosts shorten the fence delay for a while after an outage, so wait until the full delay applies
        // again.
        let at = end + previous_outage * 10 + rng.below(ms(1000));
        let (host, outage) = (rng.index(setup.host_count), draw_up_to(rng, max_host_outage));
        let mut length = outage;
        previous_outage = outage + ms(setup.suspect_ms);
        match (rng.below(7), setup.sites) {
            (0, _) if setup.watchdog_timeout_s.is_none() => {
                timeline.push((at, Fault::Freeze { host, duration: length }))
            }
            (1, Some(sites)) => sites
                .cross_site_pairs(setup.host_count)
                .for_each(|(one, other)| cut_link(one, other, at, at + length, &mut timeline)),
            (2, _) => {
                length = draw_up_to(rng, ms(30_000));
                timeline.push((at, Fault::WitnessRestart { downtime: length }));
            }
            // The switch restarts, and its ports return one by one.
            (3 | 4, _) if setup.fence_delay_ms > 0 && max_network_outage > ms(setup.suspect_ms * 5) => {
                length = draw_up_to(rng, max_network_outage).max(ms(setup.suspect_ms * 5));
                let spread = max_port_delay.min(length - ms(setup.suspect_ms * 5));
                (0..setup.host_count).for_each(|host| {
                    unplug(host, at, at + length - draw_up_to(rng, spread) * rng.below(2), &mut timeline)
                });
            }
            // Planned network work with fencing disarmed, which may outlast every timeout.
            (5, _) => {
                let (from, work_duration) = (at + ms(2000), draw_up_to(rng, ms(setup.grace_ms + 45_000)));
                length = work_duration + ms(10_000);
                timeline.push((at, Fault::OperatorDisarms { issued_on: host, duration: length }));
                let is_whole_switch = rng.chance(600);
                for one in (0..setup.host_count).filter(|one| is_whole_switch || *one == host) {
                    unplug(one, from, from + work_duration, &mut timeline);
                }
                if rng.chance(500) {
                    let (host, downtime) = (rng.index(setup.host_count), ms(rng.log_range(20, 2000)));
                    timeline
                        .push((from + rng.below(work_duration + 1), Fault::AgentRestart { host, downtime }));
                }
            }
            _ => unplug(host, at, at + length, &mut timeline),
        }
        end = at + length + ms(setup.suspect_ms * 4);
    }
    timeline.push((end, Fault::RepairAll { dead_for_good: None }));
    timeline.sort_by_key(|(at, _)| *at);
    ((0..setup.host_count).map(|_| rng.below(ms(300))).collect(), timeline)
}

/// Just before other faults, adds orders that disarm fencing and changes of `grace` (how long workloads may
/// run without a quorum). Both change how long a host without a quorum feeds its watchdog.
pub(super) fn add_watchdog_changes(rng: &mut Rng, setup: &ClusterSetup, timeline: &mut FaultTimeline) {
    let end = timeline.last().map_or(0, |(at, _)| *at);
    for _ in 0..rng.below(4) {
        let at = timeline[rng.index(timeline.len())].0.saturating_sub(ms(rng.log_range(1, 3000)));
        let fault = match rng.chance(600) {
            true => Fault::OperatorDisarms {
                issued_on: rng.index(setup.host_count),
                duration: ms(rng.log_range(100, 40_000)),
            },
            false => Fault::GraceChanges { grace_ms: rng.pick(&[3000, 8000, 30_000]) },
        };
        timeline.extend((at < end).then_some((at, fault)));
    }
    timeline.sort_by_key(|(at, _)| *at);
}

impl SimWorld {
    /// Fails the history if it has only tolerated faults. The caller has observed `harm` on `host`.
    pub(super) fn check_fault_tolerated(&mut self, host: usize, harm: &str) {
        // A history with replicas ends with the permanent loss of a host, which is allowed to do harm.
        if self.expects_no_harm
            && self.now >= FAULTS_START
            && self.machines.iter().all(|machine| !machine.is_broken)
        {
            self.fail(format!(
                "I6: {} {harm}, and the cluster bears {}",
                HOST_NAMES[host],
                self.cluster.outage_tolerance()
            ));
        }
    }

    pub(super) fn change_grace(&mut self, grace: u64) {
        self.setup.grace_ms = grace;
        self.change_configuration();
    }

    /// Simulates a flush of the host's disks. In most cases the flush hangs, so that the watchdog is needed.
    /// The flush always completes on a host that can be isolated, because that host could never rejoin otherwise.
    pub(super) fn flush_disks(&mut self, host: usize, requested_at: Time) {
        let completes =
            self.setup.isolation.is_some() || (self.setup.fence_delay_ms > 0 && self.rng.chance(500));
        if completes {
            self.answer_action(host, |engine, now| engine.handle_flushed(requested_at, now));
        }
    }
}
