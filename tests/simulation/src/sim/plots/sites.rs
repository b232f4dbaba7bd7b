//! Generates the faults for clusters with two sites. A site loses power, its UPS battery runs out, or the
//! link between the sites breaks. Operators also drain sites and reassign hosts.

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
    // Often also add the faults of another plot (fault pattern) that does not involve sites.
    let other_plot = if setup.replica_count > 0 { Plot::Replicas } else { rng.pick(&Plot::RANDOM_POOL) };
    let adds_other_plot = rng.chance(500) && (other_plot.applies_to(setup) || setup.replica_count > 0);
    if adds_other_plot {
        other_plot.add_faults(rng, setup, begin, length, timeline);
    }
    for _ in 0..rng.range(u64::from(!adds_other_plot), 3) {
        let (at, site, issued_on) = (begin + rng.below(length), rng.index(2), rng.index(setup.host_count));
        let site_hosts: Vec<usize> = sites.hosts_at(site, setup.host_count).collect();
        let until = at + ms(rng.log_range(lease / 2, lease * 12));
        let mut forked_rng = rng.fork(at);
        if forked_rng.chance(150) {
            add_ups_failure(&mut forked_rng, setup, &site_hosts, at, timeline);
        }
        // Hosts may only change sites if no other setting depends on the sites, and the limit on fences is
        // high enough for any assignment of hosts to sites.
        let may_change_sites =
            !(sites.has_site_local_bmcs || sites.has_pinned_workload || sites.has_async_replication)
                && setup.fence_budget > 8;
        for _ in 0..if may_change_sites { forked_rng.below(3) } else { 0 } {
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
                let bmcs_fail_too = rng.chance(500);
                for host in site_hosts {
                    timeline.extend(
                        bmcs_fail_too.then_some((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead })),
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
            // One host is cut off, and so misses that another host leaves. All other hosts lose their
            // connection to the witness.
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

/// The UPS battery of one site, or of all hosts, runs low. At a random time afterwards, each affected host
/// shuts down, loses power, or gets mains power back.
fn add_ups_failure(
    rng: &mut Rng,
    setup: &ClusterSetup,
    site_hosts: &[usize],
    at: Micros,
    timeline: &mut FaultTimeline,
) {
    let (within, affects_all_hosts) = (ms(rng.log_range(1000, 20_000)), rng.chance(300));
    for host in (0..setup.host_count).filter(|host| affects_all_hosts || site_hosts.contains(host)) {
        timeline.push((at + ms(rng.below(500)), Fault::PowerDown { host, within }));
        let back_after = Some(ms(rng.log_range(50, 20_000)));
        let outcome = match rng.below(3) {
            0 => Fault::Leave { host, back_after },
            1 => Fault::PowerLoss { host, back_after },
            _ => Fault::PowerDown { host, within: 0 },
        };
        timeline.push((at + ms(500 + rng.below(6000)), outcome));
    }
}

fn cut_witness_link(host: usize, from: Micros, until: Micros, timeline: &mut FaultTimeline) {
    timeline.push((from, Fault::WitnessLinkCut { host, is_cut: true }));
    timeline.push((until, Fault::WitnessLinkCut { host, is_cut: false }));
}
