//! Sites lose their power, the link between them breaks, their UPS runs out, and operators order them away and back or change them.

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
    line: &mut FaultTimeline,
) {
    let Some(sites) = setup.sites else { return };
    let lease = setup.lease_ms;
    if rng.chance(500) {
        let round_trip = rng.log_range(1, lease / 8);
        line.push((
            0,
            Fault::SiteNetworkChanges(NetworkConditions::long_distance(round_trip, rng.pick(&[0, 10, 50]))),
        ));
    }
    // What goes wrong without sites goes wrong with them, too.
    let other = if setup.replica_count > 0 { Plot::Replicas } else { rng.pick(&Plot::RANDOM_POOL) };
    let with_other = rng.chance(500) && (other.applies_to(setup) || setup.replica_count > 0);
    if with_other {
        other.add_faults(rng, setup, begin, length, line);
    }
    for _ in 0..rng.range(u64::from(!with_other), 3) {
        let (at, site, on) = (begin + rng.below(length), rng.index(2), rng.index(setup.host_count));
        let there: Vec<usize> = sites.hosts_at(site, setup.host_count).collect();
        let until = at + ms(rng.log_range(lease / 2, lease * 12));
        let mut aside = rng.fork(at);
        if aside.chance(150) {
            power_fails(&mut aside, setup, &there, at, line);
        }
        // Other settings and the budget depend on the sites.
        let may_change =
            !(sites.has_site_local_bmcs || sites.has_pinned_workload || sites.has_async_replication)
                && setup.fence_budget > 8;
        for _ in 0..if may_change { aside.below(3) } else { 0 } {
            let south =
                if aside.chance(400) { 0 } else { aside.range(1, (1 << setup.host_count) - 2) as u32 };
            line.push((
                (at + ms(aside.below(3000))).saturating_sub(ms(2000)),
                Fault::SitesChange { south_hosts: south },
            ));
        }
        match rng.below(10) {
            0..=3 => {
                for (one, other) in sites.cross_site_pairs(setup.host_count) {
                    cut_link(one, other, at, until, line);
                }
                if rng.chance(300) {
                    there.iter().for_each(|host| without_witness(*host, at, until, line));
                }
            }
            4..=5 => {
                let with_bmcs = rng.chance(500);
                for host in there {
                    line.extend(
                        with_bmcs.then_some((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead })),
                    );
                    let back = Some(ms(rng.log_range(50, 20_000)));
                    line.push((
                        at + ms(rng.log_range(1, lease)),
                        Fault::PowerLoss { host, back_after: back },
                    ));
                }
            }
            6 => {
                line.push((at, Fault::OperatorOrdersSite { issued_on: on, site, is_away: true }));
                line.push((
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
                let gone = rng.index(setup.host_count);
                for host in (0..setup.host_count).filter(|host| *host != on) {
                    cut_link(on, host, at, until, line);
                    without_witness(host, at, until, line);
                }
                line.push((
                    at + ms(rng.below(lease)),
                    Fault::Leave { host: gone, back_after: Some(until - at) },
                ));
            }
            _ => {}
        }
        if rng.chance(500) {
            let (kind, soon) = (rng.below(13), ms(rng.below(lease * 6)));
            draw_fault(rng, setup, at + soon, kind, line);
        }
    }
}

/// The UPS of some hosts runs out. At any moment after that, each of them shuts down, loses its power, or gets the mains back.
fn power_fails(rng: &mut Rng, setup: &ClusterSetup, there: &[usize], at: Micros, line: &mut FaultTimeline) {
    let (within, all) = (ms(rng.log_range(1000, 20_000)), rng.chance(300));
    for host in (0..setup.host_count).filter(|host| all || there.contains(host)) {
        line.push((at + ms(rng.below(500)), Fault::PowerDown { host, within }));
        let back = Some(ms(rng.log_range(50, 20_000)));
        let end = match rng.below(3) {
            0 => Fault::Leave { host, back_after: back },
            1 => Fault::PowerLoss { host, back_after: back },
            _ => Fault::PowerDown { host, within: 0 },
        };
        line.push((at + ms(500 + rng.below(6000)), end));
    }
}

fn without_witness(host: usize, from: Micros, until: Micros, line: &mut FaultTimeline) {
    line.push((from, Fault::WitnessLinkCut { host, is_cut: true }));
    line.push((until, Fault::WitnessLinkCut { host, is_cut: false }));
}
