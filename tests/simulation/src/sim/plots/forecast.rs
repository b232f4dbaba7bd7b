//! Short histories for the forecast: a cluster forms, gets up to three weaknesses that its hosts can know, and then loses hosts.

use std::fmt::Write as _;

use palisade_core::status::DepartureKind;

use super::Plot;
use crate::sim::faults::{Fault, Timeline};
use crate::sim::setup::Constraints;
use crate::sim::{Micros, Rng, Setup, World, ms};

/// Longer than any such history.
const FOR_GOOD: Micros = ms(600_000);

impl Setup {
    /// This cluster, now and then with copies or sites, and with rules for the placement of its workloads.
    pub(in crate::sim) fn with_constraints(self, rng: &Rng) -> Self {
        let mut rng = rng.aside(95);
        let mut setup =
            if rng.chance(250) && Plot::Copies.suits(&self) { self.with_copies(&rng) } else { self };
        if rng.chance(400) && Plot::Sites.suits(&setup) {
            setup = setup.with_sites(&rng, false);
        }
        if let Some(sites) = &mut setup.sites {
            sites.is_async &= setup.copied_every.is_none();
        }
        let draw = |id: usize| {
            let mut settings = format!("priority = {}\n", rng.below(3));
            if rng.chance(400) {
                let _ = writeln!(settings, "memory = \"{}GiB\"", rng.range(1, 5));
            }
            if rng.chance(300) {
                settings.push_str("anti_affinity = \"apart\"\n");
            }
            if id > 0 && rng.chance(250) {
                let _ = writeln!(settings, "start_after = [\"w{}\"]", rng.index(id));
            }
            // A workload that stays at its home needs hosts at both sites.
            let has_all = rng.chance(500) || (id == 1 && setup.sites.is_some());
            Constraints {
                hosts: if has_all { setup.hosts } else { rng.range(2, setup.hosts as u64) as usize },
                settings,
            }
        };
        let constraints = (0..setup.workloads).map(draw).collect();
        Self { constraints, shared_address: false, ..setup }
    }
}

/// When each host boots, and what happens.
pub(in crate::sim) fn forecast(rng: &mut Rng, setup: &Setup) -> (Vec<Micros>, Timeline) {
    let boots = (0..setup.hosts).map(|_| rng.below(ms(100))).collect();
    let formed = ms(setup.lease * 2 + 1000);
    let (mut line, mut known) = (Timeline::new(), formed);
    let mut host = rng.index(setup.hosts);
    for _ in 0..rng.below(4) {
        // Weaknesses of one host hide each other.
        host = if rng.chance(500) { host } else { rng.index(setup.hosts) };
        let at = formed + rng.below(ms(setup.lease));
        for fault in weakness(rng, setup, host) {
            known = known.max(at + World::noticed_after(setup, &fault).unwrap_or(0));
            line.push((at, fault));
        }
    }
    // A host that returns is admitted at any moment of this time.
    let returns = line.iter().any(|(_, fault)| matches!(fault, Fault::PowerLoss { back: Some(_), .. }));
    let at = known + 1 + rng.below(ms(if returns { setup.rejoin_hold + 2000 } else { 1500 }));
    line.push((at, loss(rng, setup)));
    line.sort_by_key(|(at, _)| *at);
    (boots, line)
}

fn weakness(rng: &mut Rng, setup: &Setup, host: usize) -> Vec<Fault> {
    let (on, all) = (rng.index(setup.hosts), 0..setup.hosts);
    vec![match rng.below(15) {
        0..=1 => Fault::OperatorDrains { on, host, drain: true },
        // In a heartbeat, the drain hides the other reason to refuse a workload.
        2 => {
            return vec![
                Fault::OperatorDrains { on, host, drain: true },
                Fault::Journal { host, fails: true },
            ];
        }
        3 => Fault::OperatorMaintains { on, host, begins: true },
        4 => Fault::PowerLoss { host, back: rng.chance(600).then(|| ms(rng.scale(50, 2000))) },
        5 => Fault::Journal { host, fails: true },
        6 if setup.witness => Fault::WitnessWay { host, cut: true },
        7 => return all.map(|other| Fault::BmcWay { from: host, host: other }).collect(),
        8 => return all.map(|from| Fault::BmcWay { from, host }).collect(),
        9 => Fault::OperatorDisarms { on, length: FOR_GOOD },
        10 => Fault::OperatorDesires { on, workload: rng.index(setup.workloads), run: false },
        11 => Fault::AgentRestart { host, down: ms(rng.scale(5, 2000)) },
        12 if setup.probes => Fault::FailedProbeId { host, probe: 0, fails: true },
        13 if setup.sites.is_some() => Fault::OperatorOrdersSite { on, site: rng.index(2), away: true },
        _ if host < setup.copies && setup.sites.is_none_or(|sites| !sites.is_async) => {
            Fault::StandbyHangs { host, length: FOR_GOOD }
        }
        _ => return Vec::new(),
    }]
}

fn loss(rng: &mut Rng, setup: &Setup) -> Fault {
    // The first hosts run the workloads.
    let host =
        if rng.chance(700) { rng.index(setup.workloads.min(setup.hosts)) } else { rng.index(setup.hosts) };
    let (other, hangs) = (rng.index(setup.hosts), rng.chance(500));
    let (hosts, departure) = match (rng.below(10), setup.sites) {
        (0..=1, Some(sites)) => {
            (sites.hosts_at(sites.of(host), setup.hosts).collect(), DepartureKind::PowerOutage)
        }
        (2, Some(sites)) => (sites.hosts_at(sites.of(host), setup.hosts).collect(), DepartureKind::Drain),
        (0, None) => (vec![host], DepartureKind::PowerOutage),
        (1..=2, None) if other != host => (vec![host, other], DepartureKind::Crash),
        (3, _) => (vec![host], DepartureKind::Drain),
        (4..=6, _) => (vec![host], DepartureKind::Leave),
        _ => (vec![host], DepartureKind::Crash),
    };
    Fault::Loss { hosts, departure, hangs }
}
