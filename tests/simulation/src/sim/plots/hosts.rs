//! Plots in which hosts and agents fail, freeze, restart or rejoin.
//!
//! Each function adds faults to a timeline. The numbers for `kind` are explained at [`draw_fault`].

use super::super::faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
use super::super::timeline::{add_partition, draw_fault};
use super::super::{ClusterSetup, Micros, Rng, ms};
use super::network::isolate;

/// Agents repeatedly crash or restart while the network is unreliable.
pub(super) fn restarts(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    if rng.chance(500) {
        timeline.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    for _ in 0..rng.range(2, 8) {
        let at = begin + rng.below(length);
        let (host, downtime) = (rng.index(setup.host_count), ms(rng.log_range(20, setup.lease_ms * 2)));
        timeline.push((
            at,
            match rng.below(3) {
                0 => Fault::AgentRestart { host, downtime },
                _ => Fault::AgentCrash { host, downtime, after_actions: rng.index(6) },
            },
        ));
        if rng.chance(600) {
            // Partition the network around the time of the restart.
            let (lead_time, duration) =
                (ms(rng.below(setup.lease_ms)), ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 3)));
            add_partition(rng, setup, at.saturating_sub(lead_time), duration, timeline);
        }
    }
}

/// Hosts are lost one after another, and some return quickly.
pub(super) fn deaths_in_a_row(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let mut at = begin;
    for _ in 0..rng.range(2, 6) {
        let host = rng.index(setup.host_count);
        timeline.push((
            at,
            match rng.below(5) {
                0 => Fault::Leave { host, back_after: rng.chance(700).then(|| ms(rng.log_range(20, 5000))) },
                _ => {
                    let back_after = rng.chance(700).then(|| ms(rng.log_range(50, 8000)));
                    Fault::PowerLoss { host, back_after: back_after.or(Some(ms(setup.lease_ms * 4))) }
                }
            },
        ));
        if rng.chance(500) {
            let duration = ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 4));
            let partition_at = at + ms(rng.below(setup.lease_ms));
            add_partition(rng, setup, partition_at, duration, timeline);
        }
        if rng.chance(300) {
            let (host, downtime) = (rng.index(setup.host_count), ms(rng.log_range(20, setup.lease_ms)));
            timeline.push((
                at + ms(rng.below(setup.lease_ms * 2)),
                Fault::AgentCrash { host, downtime, after_actions: rng.index(6) },
            ));
        }
        at += ms(rng.log_range(setup.lease_ms / 4, setup.lease_ms * 6));
        if at > begin + length {
            break;
        }
    }
}

/// Faults of many kinds occur while the cluster first forms.
pub(super) fn cold_start_chaos(
    rng: &mut Rng,
    setup: &ClusterSetup,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let length = length.min(ms(setup.boot_wait_ms * 6 + 2000));
    for _ in 0..rng.range(2, 9) {
        let at = rng.below(length);
        let kind = rng.pick(&[0, 1, 2, 2, 3, 3, 4, 5, 6, 7, 10]);
        draw_fault(rng, setup, at, kind, timeline);
    }
}

/// Hosts freeze, sometimes just before they fence another host, and another fault occurs while they are
/// frozen.
pub(super) fn frozen_hosts(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 4) {
        let at = begin + rng.below(length);
        let (host, cut_off_host) = pick_two_hosts(rng, setup);
        let length = ms(rng.log_range(setup.lease_ms / 2, setup.lease_ms * 12));
        if rng.chance(250) {
            timeline.push((at, Fault::FreezeAtIntent { host, duration: length }));
            isolate(setup, at, at + length, cut_off_host, timeline);
        } else {
            timeline.push((at, Fault::Freeze { host, duration: length }));
        }
        let kind = rng.pick(&[0, 1, 2, 3, 4, 10, 10]);
        let fault_at = at + ms(rng.below(setup.lease_ms * 2));
        draw_fault(rng, setup, fault_at, kind, timeline);
        if rng.chance(400) {
            // The frozen host cannot be powered off, so it resumes with its old state.
            timeline.push((
                at,
                Fault::BmcModeChanges {
                    host,
                    mode: rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::AcksWithoutActing]),
                },
            ));
        }
    }
}

/// A host returns, and is cut off from some members around the time of its admission.
pub(super) fn late_join(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let host = rng.index(setup.host_count);
    let back_after = ms(rng.log_range(50, 2000));
    if rng.chance(700) {
        timeline.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    timeline.push((
        begin,
        match rng.below(3) {
            0 => Fault::Leave { host, back_after: Some(back_after) },
            _ => Fault::PowerLoss { host, back_after: Some(back_after) },
        },
    ));
    if rng.chance(700) {
        let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::AcksWithoutActing]);
        timeline.push((begin + ms(1), Fault::BmcModeChanges { host, mode }));
    }
    let joins_at = begin + back_after + ms(setup.rejoin_hold_ms) + ms(rng.below(setup.lease_ms * 3));
    let duration =
        if rng.chance(500) { length } else { ms(rng.log_range(setup.lease_ms / 4, setup.lease_ms * 8)) };
    for other in (0..setup.host_count).filter(|other| *other != host) {
        for (from, to) in [(host, other), (other, host)] {
            if rng.chance(600) {
                timeline.push((joins_at, Fault::OneWayCut { from, to, is_cut: true }));
                timeline.push((joins_at + duration, Fault::OneWayCut { from, to, is_cut: false }));
            }
        }
    }
    for _ in 0..rng.below(3) {
        let (at, kind) = (joins_at + ms(rng.below(setup.lease_ms * 4)), rng.pick(&[1, 2, 3, 4, 6, 7, 11]));
        draw_fault(rng, setup, at, kind, timeline);
    }
}

/// A host leaves and rejoins at about the time at which another host is lost together with its BMC.
pub(super) fn join_during_host_loss(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let (joining_host, lost) = pick_two_hosts(rng, setup);
    timeline
        .push((begin, Fault::Leave { host: joining_host, back_after: Some(ms(rng.log_range(50, 1000))) }));
    let admitted_at = begin + ms(setup.lease_ms * 2 + setup.rejoin_hold_ms);
    let at = (admitted_at + rng.below(ms(setup.rejoin_hold_ms))).saturating_sub(ms(setup.lease_ms * 2));
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing]);
    timeline.push((at, Fault::BmcModeChanges { host: lost, mode }));
    if rng.chance(500) {
        timeline.push((at, Fault::PowerLoss { host: lost, back_after: None }));
    } else {
        isolate(setup, at, begin + length, lost, timeline);
        timeline.push((at, Fault::WitnessLinkCut { host: lost, is_cut: true }));
    }
}

/// Machines are lost and come back with workloads running that no agent started.
pub(super) fn stray_workloads(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for host in 0..setup.host_count {
        if rng.chance(600) {
            timeline.push((0, Fault::Autostart { host, workload: rng.index(setup.workload_count) }));
        }
    }
    deaths_in_a_row(rng, setup, begin, length, timeline);
}

/// Adds events that never justify a fence: agent restarts, short crashes and freezes, planned leaves, and
/// witness restarts. Returns the time by which the cluster has settled again.
pub(in crate::sim) fn harmless_events(
    rng: &mut Rng,
    setup: &ClusterSetup,
    formed_at: Micros,
    timeline: &mut FaultTimeline,
) -> Micros {
    let mut at = formed_at;
    if rng.chance(300) {
        // With these delays, a vote request, the wait for the next heartbeat and the answer still fit into
        // one lease.
        timeline.push((
            0,
            Fault::HostNetworkChanges(NetworkConditions {
                delay_range: (100, ms(setup.heartbeat_ms)),
                ..NetworkConditions::HEALTHY_LAN
            }),
        ));
    }
    for _ in 0..rng.range(1, 6) {
        let host = rng.index(setup.host_count);
        let short_downtime = ms(rng.log_range(5, setup.lease_ms / 4));
        if rng.chance(150) {
            upgrade(rng, setup, at, timeline);
        } else {
            timeline.push((
                at,
                match rng.below(5) {
                    0 => Fault::AgentRestart {
                        host,
                        downtime: ms(rng.log_range(5, setup.restart_hold_ms / 2)),
                    },
                    1 => Fault::AgentCrash { host, downtime: short_downtime, after_actions: rng.index(6) },
                    2 => Fault::Leave { host, back_after: Some(ms(rng.log_range(5, 5000))) },
                    3 => Fault::WitnessRestart { downtime: short_downtime },
                    _ => Fault::Freeze { host, duration: short_downtime },
                },
            ));
        }
        // Wait until all hosts are back and all votes count again.
        at += ms(setup.restart_hold_ms + setup.rejoin_hold_ms + setup.lease_ms * 6 + 10_000);
    }
    at
}

/// Restarts the agents of several hosts at about the same time, as an upgrade does.
fn upgrade(rng: &mut Rng, setup: &ClusterSetup, at: Micros, timeline: &mut FaultTimeline) {
    for host in 0..setup.host_count {
        if rng.chance(700) {
            let (after, downtime) =
                (rng.below(setup.restart_hold_ms / 2), rng.log_range(5, setup.restart_hold_ms / 2));
            timeline.push((at + ms(after), Fault::AgentRestart { host, downtime: ms(downtime) }));
        }
    }
}

/// Picks two different hosts.
fn pick_two_hosts(rng: &mut Rng, setup: &ClusterSetup) -> (usize, usize) {
    let one = rng.index(setup.host_count);
    (one, (one + 1 + rng.index(setup.host_count - 1)) % setup.host_count)
}
