//! I6: no disturbance that the settings promise to bear stops a workload (PROTOCOL, "Brief disturbances").

use palisade_proto::Time;

use super::faults::{Fault, FaultTimeline};
use super::plots::{cut_link, isolate};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, HistorySpec, Micros, Plot, Rng, ms};

/// The cluster stands, and its workloads run.
const BEGIN: Micros = ms(12_000);

/// The plots that are played with `fence_delay`. `None`: the seed draws one.
const DELAYED: [Option<Plot>; 13] = [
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
    HistorySpec { seed, plot: DELAYED[(seed % DELAYED.len() as u64) as usize] }
}

impl ClusterSetup {
    /// This cluster with `fence_delay`, and with the `grace` of one link or of two.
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

    /// This cluster without probes, and with `fence_delay` or without.
    pub(super) fn without_probes(self, rng: &Rng) -> Self {
        let setup = Self {
            has_probes: false,
            grace_ms: 3000,
            watchdog_timeout_s: self.watchdog_timeout_s.map(|_| 10),
            ..self
        };
        if rng.fork(102).chance(500) { setup.with_fence_delay(rng) } else { setup }
    }

    /// This cluster without probes. One in five has the timing of an older file.
    pub(super) fn varied_without_probes(self, rng: &Rng) -> Self {
        let mut aside = rng.fork(101);
        let setup = Self {
            has_probes: false,
            grace_ms: 3000,
            watchdog_timeout_s: self.watchdog_timeout_s.map(|_| 10),
            ..self
        };
        let setup = match aside.below(4) {
            0 if Plot::Replicas.applies_to(&setup) => setup.with_replicas(rng),
            1 if Plot::Sites.applies_to(&setup) => setup.with_sites(rng, false),
            _ => setup,
        };
        if aside.chance(800) { setup.with_fence_delay(rng) } else { setup }
    }
}

/// When the hosts boot, and the disturbances. Each is often as long as promised, less what the clocks may differ by.
pub(super) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let (cluster, mut line) = (setup.to_config(), FaultTimeline::new());
    let certain = |time: palisade_proto::Duration| ms(time.0) * (1_000_000 - setup.drift_ppm) / 1_000_000;
    let bears = cluster.outage_tolerance();
    let (cable, late_port) = (
        certain(bears.one_host_cut_off),
        certain(cluster.timing.fence_delay_after_outage()).saturating_sub(ms(setup.lease_ms)),
    );
    let network = bears.all_hosts_cut_off.map_or(late_port * 3, certain);
    let unplug = |host: usize, from: Micros, until: Micros, line: &mut FaultTimeline| {
        isolate(setup, from, until, host, line);
        line.push((from, Fault::WitnessLinkCut { host, is_cut: true }));
        line.push((until, Fault::WitnessLinkCut { host, is_cut: false }));
    };
    let up_to = |rng: &mut Rng, most: Micros| if rng.chance(500) { most } else { rng.below(most + 1) };
    let (mut lost, mut end) = (0, BEGIN);
    for _ in 0..rng.pick(&[1, 1, 1, 1, 1, 1, 2, 3]) {
        // Earlier losses are forgiven by then.
        let at = end + lost * 10 + rng.below(ms(1000));
        let (host, brief) = (rng.index(setup.host_count), up_to(rng, cable));
        let mut length = brief;
        lost = brief + ms(setup.suspect_ms);
        match (rng.below(7), setup.sites) {
            (0, _) if setup.watchdog_timeout_s.is_none() => {
                line.push((at, Fault::Freeze { host, duration: length }))
            }
            (1, Some(sites)) => sites
                .cross_site_pairs(setup.host_count)
                .for_each(|(one, other)| cut_link(one, other, at, at + length, &mut line)),
            (2, _) => {
                length = up_to(rng, ms(30_000));
                line.push((at, Fault::WitnessRestart { downtime: length }));
            }
            // The switch restarts, and its ports return one by one.
            (3 | 4, _) if setup.fence_delay_ms > 0 && network > ms(setup.suspect_ms * 5) => {
                length = up_to(rng, network).max(ms(setup.suspect_ms * 5));
                let spread = late_port.min(length - ms(setup.suspect_ms * 5));
                (0..setup.host_count).for_each(|host| {
                    unplug(host, at, at + length - up_to(rng, spread) * rng.below(2), &mut line)
                });
            }
            // Announced work, which outlasts every time-out.
            (5, _) => {
                let (from, work) = (at + ms(2000), up_to(rng, ms(setup.grace_ms + 45_000)));
                length = work + ms(10_000);
                line.push((at, Fault::OperatorDisarms { issued_on: host, duration: length }));
                let is_whole_switch = rng.chance(600);
                for one in (0..setup.host_count).filter(|one| is_whole_switch || *one == host) {
                    unplug(one, from, from + work, &mut line);
                }
                if rng.chance(500) {
                    let (host, down) = (rng.index(setup.host_count), ms(rng.log_range(20, 2000)));
                    line.push((from + rng.below(work + 1), Fault::AgentRestart { host, downtime: down }));
                }
            }
            _ => unplug(host, at, at + length, &mut line),
        }
        end = at + length + ms(setup.suspect_ms * 4);
    }
    line.push((end, Fault::RepairAll { dead_for_good: None }));
    line.sort_by_key(|(at, _)| *at);
    ((0..setup.host_count).map(|_| rng.below(ms(300))).collect(), line)
}

/// Adds orders and reloads after which a watchdog is fed for another time, just before other faults.
pub(super) fn add_watchdog_changes(rng: &mut Rng, setup: &ClusterSetup, line: &mut FaultTimeline) {
    let end = line.last().map_or(0, |(at, _)| *at);
    for _ in 0..rng.below(4) {
        let at = line[rng.index(line.len())].0.saturating_sub(ms(rng.log_range(1, 3000)));
        let fault = match rng.chance(600) {
            true => Fault::OperatorDisarms {
                issued_on: rng.index(setup.host_count),
                duration: ms(rng.log_range(100, 40_000)),
            },
            false => Fault::GraceChanges { grace_ms: rng.pick(&[3000, 8000, 30_000]) },
        };
        line.extend((at < end).then_some((at, fault)));
    }
    line.sort_by_key(|(at, _)| *at);
}

impl SimWorld {
    pub(super) fn check_fault_tolerated(&mut self, host: usize, harm: &str) {
        // A history with copies ends with the loss of a host.
        if self.expects_no_harm && self.now >= BEGIN && self.machines.iter().all(|machine| !machine.is_broken)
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

    /// In most histories a storage hangs, so that the watchdog is needed.
    pub(super) fn flush_disks(&mut self, host: usize, asked: Time) {
        let (ends, machine) =
            (self.setup.fence_delay_ms > 0 && self.rng.chance(500), &mut self.machines[host]);
        if let Some(process) = machine.process.as_mut().filter(|_| ends) {
            process.engine.handle_flushed(asked, machine.clock.time(self.now));
        }
    }
}
