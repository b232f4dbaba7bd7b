//! Short histories for the forecast: a cluster forms, gets up to three weaknesses that its hosts can know, and then loses hosts.

use std::fmt::Write as _;

use palisade_core::status::DepartureKind;

use super::Plot;
use crate::sim::faults::{Fault, FaultTimeline};
use crate::sim::setup::PlacementConstraints;
use crate::sim::{ClusterSetup, Micros, Rng, SimWorld, ms};

/// Longer than any such history.
const FOR_GOOD: Micros = ms(600_000);

impl ClusterSetup {
    /// This cluster, now and then with copies or sites, and with rules for the placement of its workloads.
    pub(in crate::sim) fn with_constraints(self, rng: &Rng) -> Self {
        let mut rng = rng.fork(95);
        let mut setup =
            if rng.chance(250) && Plot::Replicas.applies_to(&self) { self.with_replicas(&rng) } else { self };
        if rng.chance(400) && Plot::Sites.applies_to(&setup) {
            setup = setup.with_sites(&rng, false);
        }
        if let Some(sites) = &mut setup.sites {
            sites.has_async_replication &= setup.replication_interval_ms.is_none();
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
            PlacementConstraints {
                host_count: if has_all {
                    setup.host_count
                } else {
                    rng.range(2, setup.host_count as u64) as usize
                },
                settings,
            }
        };
        let constraints = (0..setup.workload_count).map(draw).collect();
        Self { constraints, has_shared_address: false, ..setup }
    }
}

/// When each host boots, and what happens.
pub(in crate::sim) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let boots = (0..setup.host_count).map(|_| rng.below(ms(100))).collect();
    let formed = ms(setup.lease_ms * 2 + 1000);
    let (mut line, mut known) = (FaultTimeline::new(), formed);
    let mut host = rng.index(setup.host_count);
    for _ in 0..rng.below(4) {
        // Weaknesses of one host hide each other.
        host = if rng.chance(500) { host } else { rng.index(setup.host_count) };
        let at = formed + rng.below(ms(setup.lease_ms));
        for fault in weakness(rng, setup, host) {
            known = known.max(at + SimWorld::detection_delay(setup, &fault).unwrap_or(0));
            line.push((at, fault));
        }
    }
    // A host that returns is admitted at any moment of this time.
    let returns = line.iter().any(|(_, fault)| matches!(fault, Fault::PowerLoss { back_after: Some(_), .. }));
    let at = known + 1 + rng.below(ms(if returns { setup.rejoin_hold_ms + 2000 } else { 1500 }));
    line.push((at, loss(rng, setup)));
    line.sort_by_key(|(at, _)| *at);
    (boots, line)
}

fn weakness(rng: &mut Rng, setup: &ClusterSetup, host: usize) -> Vec<Fault> {
    let (on, all) = (rng.index(setup.host_count), 0..setup.host_count);
    vec![match rng.below(15) {
        0..=1 => Fault::OperatorDrains { issued_on: on, host, drain: true },
        // In a heartbeat, the drain hides the other reason to refuse a workload.
        2 => {
            return vec![
                Fault::OperatorDrains { issued_on: on, host, drain: true },
                Fault::JournalFails { host, fails: true },
            ];
        }
        3 => Fault::OperatorSetsMaintenance { issued_on: on, host, begins: true },
        4 => Fault::PowerLoss { host, back_after: rng.chance(600).then(|| ms(rng.log_range(50, 2000))) },
        5 => Fault::JournalFails { host, fails: true },
        6 if setup.has_witness => Fault::WitnessLinkCut { host, is_cut: true },
        7 => return all.map(|other| Fault::BmcLinkCut { from: host, host: other }).collect(),
        8 => return all.map(|from| Fault::BmcLinkCut { from, host }).collect(),
        9 => Fault::OperatorDisarms { issued_on: on, duration: FOR_GOOD },
        10 => Fault::OperatorSetsDesired {
            issued_on: on,
            workload: rng.index(setup.workload_count),
            should_run: false,
        },
        11 => Fault::AgentRestart { host, downtime: ms(rng.log_range(5, 2000)) },
        12 if setup.has_probes => Fault::ProbeFails { host, probe: 0, fails: true },
        13 if setup.sites.is_some() => {
            Fault::OperatorOrdersSite { issued_on: on, site: rng.index(2), is_away: true }
        }
        _ if host < setup.replica_count && setup.sites.is_none_or(|sites| !sites.has_async_replication) => {
            Fault::StandbyHangs { host, duration: FOR_GOOD }
        }
        _ => return Vec::new(),
    }]
}

fn loss(rng: &mut Rng, setup: &ClusterSetup) -> Fault {
    // The first hosts run the workloads.
    let host = if rng.chance(700) {
        rng.index(setup.workload_count.min(setup.host_count))
    } else {
        rng.index(setup.host_count)
    };
    let (other, hangs) = (rng.index(setup.host_count), rng.chance(500));
    let (hosts, departure) = match (rng.below(10), setup.sites) {
        (0..=1, Some(sites)) => {
            (sites.hosts_at(sites.site_of(host), setup.host_count).collect(), DepartureKind::PowerOutage)
        }
        (2, Some(sites)) => {
            (sites.hosts_at(sites.site_of(host), setup.host_count).collect(), DepartureKind::Drain)
        }
        (0, None) => (vec![host], DepartureKind::PowerOutage),
        (1..=2, None) if other != host => (vec![host, other], DepartureKind::Crash),
        (3, _) => (vec![host], DepartureKind::Drain),
        (4..=6, _) => (vec![host], DepartureKind::Leave),
        _ => (vec![host], DepartureKind::Crash),
    };
    Fault::FinalHostLoss { hosts, departure, hangs }
}
