//! I6: no disturbance that the settings promise to bear stops a workload (PROTOCOL, "Brief disturbances").

use palisade_proto::Time;

use super::faults::{Fault, Timeline};
use super::plots::{between, isolate};
use super::world::World;
use super::{History, Micros, NAMES, Plot, Rng, Setup, ms};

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
    Some(Plot::Copies),
    Some(Plot::Sites),
    Some(Plot::CutOff),
    Some(Plot::WatchdogAlone),
    Some(Plot::WatchdogAlone),
    Some(Plot::Misjudged),
    Some(Plot::Guests),
];

pub(super) fn under_delay(seed: u64) -> History {
    History { seed, plot: DELAYED[(seed % DELAYED.len() as u64) as usize] }
}

impl Setup {
    /// This cluster with `fence_delay`, and with the `grace` of one link or of two.
    #[must_use]
    pub fn with_delay(self, rng: &Rng) -> Self {
        let mut rng = rng.aside(100);
        let fence_delay = rng.pick(&[1000, 2000, 2000, 4000, 10_000]);
        let grace = 3000 + if rng.chance(800) { 6 * fence_delay } else { 0 };
        Self { fence_delay, grace, watchdog: self.watchdog.map(|_| 10), ..self }
    }

    /// This cluster without probes, and with `fence_delay` or without.
    pub(super) fn plainly_sound(self, rng: &Rng) -> Self {
        let setup = Self { probes: false, grace: 3000, watchdog: self.watchdog.map(|_| 10), ..self };
        if rng.aside(102).chance(500) { setup.with_delay(rng) } else { setup }
    }

    /// This cluster without probes. One in five has the timing of an older file.
    pub(super) fn sound(self, rng: &Rng) -> Self {
        let mut aside = rng.aside(101);
        let setup = Self { probes: false, grace: 3000, watchdog: self.watchdog.map(|_| 10), ..self };
        let setup = match aside.below(4) {
            0 if Plot::Copies.suits(&setup) => setup.with_copies(rng),
            1 if Plot::Sites.suits(&setup) => setup.with_sites(rng, false),
            _ => setup,
        };
        if aside.chance(800) { setup.with_delay(rng) } else { setup }
    }
}

/// When the hosts boot, and the disturbances. Each is often as long as promised, less what the clocks may differ by.
pub(super) fn disturb(rng: &mut Rng, setup: &Setup) -> (Vec<Micros>, Timeline) {
    let (cluster, mut line) = (setup.cluster(), Timeline::new());
    let certain = |time: palisade_proto::Duration| ms(time.0) * (1_000_000 - setup.drift_ppm) / 1_000_000;
    let bears = cluster.outage_tolerance();
    let (cable, late_port) = (
        certain(bears.one_host_cut_off),
        certain(cluster.timing.fence_delay_after_outage()).saturating_sub(ms(setup.lease)),
    );
    let network = bears.all_hosts_cut_off.map_or(late_port * 3, certain);
    let unplug = |host: usize, from: Micros, until: Micros, line: &mut Timeline| {
        isolate(setup, from, until, host, line);
        line.push((from, Fault::WitnessWay { host, cut: true }));
        line.push((until, Fault::WitnessWay { host, cut: false }));
    };
    let up_to = |rng: &mut Rng, most: Micros| if rng.chance(500) { most } else { rng.below(most + 1) };
    let (mut lost, mut end) = (0, BEGIN);
    for _ in 0..rng.pick(&[1, 1, 1, 1, 1, 1, 2, 3]) {
        // Earlier losses are forgiven by then.
        let at = end + lost * 10 + rng.below(ms(1000));
        let (host, brief) = (rng.index(setup.hosts), up_to(rng, cable));
        let mut length = brief;
        lost = brief + ms(setup.suspect);
        match (rng.below(7), setup.sites) {
            (0, _) if setup.watchdog.is_none() => line.push((at, Fault::Freeze { host, length })),
            (1, Some(sites)) => sites
                .pairs(setup.hosts)
                .for_each(|(one, other)| between(one, other, at, at + length, &mut line)),
            (2, _) => {
                length = up_to(rng, ms(30_000));
                line.push((at, Fault::WitnessRestart { down: length }));
            }
            // The switch restarts, and its ports return one by one.
            (3 | 4, _) if setup.fence_delay > 0 && network > ms(setup.suspect * 5) => {
                length = up_to(rng, network).max(ms(setup.suspect * 5));
                let spread = late_port.min(length - ms(setup.suspect * 5));
                (0..setup.hosts).for_each(|host| {
                    unplug(host, at, at + length - up_to(rng, spread) * rng.below(2), &mut line)
                });
            }
            // Announced work, which outlasts every time-out.
            (5, _) => {
                let (from, work) = (at + ms(2000), up_to(rng, ms(setup.grace + 45_000)));
                length = work + ms(10_000);
                line.push((at, Fault::OperatorDisarms { on: host, length }));
                let is_whole_switch = rng.chance(600);
                for one in (0..setup.hosts).filter(|one| is_whole_switch || *one == host) {
                    unplug(one, from, from + work, &mut line);
                }
                if rng.chance(500) {
                    let (host, down) = (rng.index(setup.hosts), ms(rng.scale(20, 2000)));
                    line.push((from + rng.below(work + 1), Fault::AgentRestart { host, down }));
                }
            }
            _ => unplug(host, at, at + length, &mut line),
        }
        end = at + length + ms(setup.suspect * 4);
    }
    line.push((end, Fault::Heal { dead_for_good: None }));
    line.sort_by_key(|(at, _)| *at);
    ((0..setup.hosts).map(|_| rng.below(ms(300))).collect(), line)
}

/// Adds orders and reloads after which a watchdog is fed for another time, just before other faults.
pub(super) fn change_watchdogs(rng: &mut Rng, setup: &Setup, line: &mut Timeline) {
    let end = line.last().map_or(0, |(at, _)| *at);
    for _ in 0..rng.below(4) {
        let at = line[rng.index(line.len())].0.saturating_sub(ms(rng.scale(1, 3000)));
        let fault = match rng.chance(600) {
            true => Fault::OperatorDisarms { on: rng.index(setup.hosts), length: ms(rng.scale(100, 40_000)) },
            false => Fault::GraceChanges { grace: rng.pick(&[3000, 8000, 30_000]) },
        };
        line.extend((at < end).then_some((at, fault)));
    }
    line.sort_by_key(|(at, _)| *at);
}

impl World {
    pub(super) fn check_borne(&mut self, host: usize, harm: &str) {
        // A history with copies ends with the loss of a host.
        if self.expects_no_harm && self.now >= BEGIN && self.machines.iter().all(|machine| !machine.broken) {
            self.fail(format!(
                "I6: {} {harm}, and the cluster bears {}",
                NAMES[host],
                self.cluster.outage_tolerance()
            ));
        }
    }

    pub(super) fn change_grace(&mut self, grace: u64) {
        self.setup.grace = grace;
        self.change_configuration();
    }

    /// In most histories a storage hangs, so that the watchdog is needed.
    pub(super) fn flush(&mut self, host: usize, asked: Time) {
        let (ends, machine) = (self.setup.fence_delay > 0 && self.rng.chance(500), &mut self.machines[host]);
        if let Some(process) = machine.process.as_mut().filter(|_| ends) {
            process.engine.handle_flushed(asked, machine.clock.time(self.now));
        }
    }
}
