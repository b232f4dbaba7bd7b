//! Builds short histories that test the cluster's forecast of whether it survives a loss of hosts.
//!
//! The cluster forms, gets up to three *weaknesses* (faults that its hosts can notice), and then loses hosts.

use std::fmt::Write as _;

use palisade_core::status::DepartureKind;

use super::Plot;
use crate::sim::faults::{Fault, FaultTimeline};
use crate::sim::setup::PlacementConstraints;
use crate::sim::{ClusterSetup, Micros, Rng, SimWorld, ms};

/// A duration that outlasts each of these histories.
const FOREVER: Micros = ms(600_000);

impl ClusterSetup {
    /// Adds random placement rules to the workloads, and sometimes replicas or sites.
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
            // Workload 1 may be pinned to its home site, and that setting requires hosts at both sites.
            let may_run_anywhere = rng.chance(500) || (id == 1 && setup.sites.is_some());
            PlacementConstraints {
                host_count: if may_run_anywhere {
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

/// Draws the boot time of each host, and the timeline.
pub(in crate::sim) fn draw_timeline(rng: &mut Rng, setup: &ClusterSetup) -> (Vec<Micros>, FaultTimeline) {
    let boot_times = (0..setup.host_count).map(|_| rng.below(ms(100))).collect();
    let formed_at = ms(setup.lease_ms * 2 + 1000);
    let (mut timeline, mut all_known_at) = (FaultTimeline::new(), formed_at);
    let mut host = rng.index(setup.host_count);
    for _ in 0..rng.below(4) {
        // Favour the same host again, because one weakness of a host can mask another.
        host = if rng.chance(500) { host } else { rng.index(setup.host_count) };
        let at = formed_at + rng.below(ms(setup.lease_ms));
        for fault in draw_weakness(rng, setup, host) {
            all_known_at = all_known_at.max(at + SimWorld::detection_delay(setup, &fault).unwrap_or(0));
            timeline.push((at, fault));
        }
    }
    // If a host reboots, widen the window so that the loss can coincide with its admission.
    let has_reboot =
        timeline.iter().any(|(_, fault)| matches!(fault, Fault::PowerLoss { back_after: Some(_), .. }));
    let at = all_known_at + 1 + rng.below(ms(if has_reboot { setup.rejoin_hold_ms + 2000 } else { 1500 }));
    timeline.push((at, draw_final_loss(rng, setup)));
    timeline.sort_by_key(|(at, _)| *at);
    (boot_times, timeline)
}

fn draw_weakness(rng: &mut Rng, setup: &ClusterSetup, host: usize) -> Vec<Fault> {
    let (issued_on, all_hosts) = (rng.index(setup.host_count), 0..setup.host_count);
    vec![match rng.below(15) {
        0..=1 => Fault::OperatorDrains { issued_on, host, drain: true },
        // Both faults make the host refuse workloads. The other hosts know about the drain, so they cannot
        // tell from that refusal that the journal has failed too.
        2 => {
            return vec![
                Fault::OperatorDrains { issued_on, host, drain: true },
                Fault::JournalFails { host, fails: true },
            ];
        }
        3 => Fault::OperatorSetsMaintenance { issued_on, host, begins: true },
        4 => Fault::PowerLoss { host, back_after: rng.chance(600).then(|| ms(rng.log_range(50, 2000))) },
        5 => Fault::JournalFails { host, fails: true },
        6 if setup.has_witness => Fault::WitnessLinkCut { host, is_cut: true },
        7 => return all_hosts.map(|other| Fault::BmcLinkCut { from: host, host: other }).collect(),
        8 => return all_hosts.map(|from| Fault::BmcLinkCut { from, host }).collect(),
        9 => Fault::OperatorDisarms { issued_on, duration: FOREVER },
        10 => Fault::OperatorSetsDesired {
            issued_on,
            workload: rng.index(setup.workload_count),
            should_run: false,
        },
        11 => Fault::AgentRestart { host, downtime: ms(rng.log_range(5, 2000)) },
        12 if setup.has_probes => Fault::ProbeFails { host, probe: 0, fails: true },
        13 if setup.sites.is_some() => {
            Fault::OperatorOrdersSite { issued_on, site: rng.index(2), is_away: true }
        }
        _ if host < setup.replica_count && setup.sites.is_none_or(|sites| !sites.has_async_replication) => {
            Fault::StandbyHangs { host, duration: FOREVER }
        }
        _ => return Vec::new(),
    }]
}

fn draw_final_loss(rng: &mut Rng, setup: &ClusterSetup) -> Fault {
    // Favour the first hosts, because they run the workloads.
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
