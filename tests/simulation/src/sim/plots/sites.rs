//! The plot for clusters with two sites. Sites lose power, the link between them breaks, and their UPS runs
//! out. Operators also drain sites and reassign hosts.

use super::Plot;
use super::network::cut_link;
use crate::sim::faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
use crate::sim::timeline::draw_fault;
use crate::sim::{ClusterSetup, Micros, Rng, ms};

pub(super) fn site_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let Some(sites) = setup.sites else { return };
    let lease = setup.lease_ms;
    if rng.chance(500) {
        let round_trip = rng.log_range(1, lease / 8);
        timeline.push((
            0,
            Fault::SiteNetworkChanges(NetworkConditions::long_distance(round_trip, rng.pick(&[0, 10, 50]))),
        ));
    }
    // Often add a plot that does not involve sites as well.
    let other_plot = if setup.replica_count > 0 { Plot::Replicas } else { rng.pick(&Plot::RANDOM_POOL) };
    let with_other = rng.chance(500) && (other_plot.applies_to(setup) || setup.replica_count > 0);
    if with_other {
        other_plot.add_faults(rng, setup, begin, length, timeline);
    }
    for _ in 0..rng.range(u64::from(!with_other), 3) {
        let (at, site, issued_on) = (begin + rng.below(length), rng.index(2), rng.index(setup.host_count));
        let site_hosts: Vec<usize> = sites.hosts_at(site, setup.host_count).collect();
        let until = at + ms(rng.log_range(lease / 2, lease * 12));
        let mut forked_rng = rng.fork(at);
        if forked_rng.chance(150) {
            add_ups_failure(&mut forked_rng, setup, &site_hosts, at, timeline);
        }
        // Hosts may only change sites if no other setting depends on the sites, and the fence budget is large
        // enough for any assignment.
        let may_change =
            !(sites.has_site_local_bmcs || sites.has_pinned_workload || sites.has_async_replication)
                && setup.fence_budget > 8;
        for _ in 0..if may_change { forked_rng.below(3) } else { 0 } {
            let south_hosts = if forked_rng.chance(400) {
                0
            } else {
                forked_rng.range(1, (1 << setup.host_count) - 2) as u32
            };
            timeline.push((
                (at + ms(forked_rng.below(3000))).saturating_sub(ms(2000)),
                Fault::SitesChange { south_hosts },
            ));
        }
        match rng.below(10) {
            0..=3 => {
                for (one, other) in sites.cross_site_pairs(setup.host_count) {
                    cut_link(one, other, at, until, timeline);
                }
                if rng.chance(300) {
                    site_hosts.iter().for_each(|host| cut_witness_link(*host, at, until, timeline));
                }
            }
            4..=5 => {
                let with_bmcs = rng.chance(500);
                for host in site_hosts {
                    timeline.extend(
                        with_bmcs.then_some((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead })),
                    );
                    let back_after = Some(ms(rng.log_range(50, 20_000)));
                    timeline.push((at + ms(rng.log_range(1, lease)), Fault::PowerLoss { host, back_after }));
                }
            }
            6 => {
                timeline.push((at, Fault::OperatorOrdersSite { issued_on, site, is_away: true }));
                timeline.push((
                    until,
                    Fault::OperatorOrdersSite {
                        issued_on: rng.index(setup.host_count),
                        site,
                        is_away: false,
                    },
                ));
            }
            // A host is cut off, and does not hear that another one leaves. The others have no witness.
            7 => {
                let leaving_host = rng.index(setup.host_count);
                for host in (0..setup.host_count).filter(|host| *host != issued_on) {
                    cut_link(issued_on, host, at, until, timeline);
                    cut_witness_link(host, at, until, timeline);
                }
                timeline.push((
                    at + ms(rng.below(lease)),
                    Fault::Leave { host: leaving_host, back_after: Some(until - at) },
                ));
            }
            _ => {}
        }
        if rng.chance(500) {
            let (kind, delay) = (rng.below(13), ms(rng.below(lease * 6)));
            draw_fault(rng, setup, at + delay, kind, timeline);
        }
    }
}

/// The UPS of some hosts runs out. At any moment after that, each of them shuts down, loses its power, or gets the mains back.
fn add_ups_failure(
    rng: &mut Rng,
    setup: &ClusterSetup,
    site_hosts: &[usize],
    at: Micros,
    timeline: &mut FaultTimeline,
) {
    let (within, all) = (ms(rng.log_range(1000, 20_000)), rng.chance(300));
    for host in (0..setup.host_count).filter(|host| all || site_hosts.contains(host)) {
        timeline.push((at + ms(rng.below(500)), Fault::PowerDown { host, within }));
        let back_after = Some(ms(rng.log_range(50, 20_000)));
        let end = match rng.below(3) {
            0 => Fault::Leave { host, back_after },
            1 => Fault::PowerLoss { host, back_after },
            _ => Fault::PowerDown { host, within: 0 },
        };
        timeline.push((at + ms(500 + rng.below(6000)), end));
    }
}

fn cut_witness_link(host: usize, from: Micros, until: Micros, timeline: &mut FaultTimeline) {
    timeline.push((from, Fault::WitnessLinkCut { host, is_cut: true }));
    timeline.push((until, Fault::WitnessLinkCut { host, is_cut: false }));
}
