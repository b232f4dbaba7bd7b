//! Hosts and agents that are lost, stand still, restart, or return.

use super::super::faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
use super::super::timeline::{add_partition, draw_fault};
use super::super::{ClusterSetup, Micros, Rng, ms};
use super::network::isolate;

/// Agents that lose their memory again and again while the network is bad.
pub(super) fn restarts(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    if rng.chance(500) {
        line.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    for _ in 0..rng.range(2, 8) {
        let at = begin + rng.below(length);
        let (host, down) = (rng.index(setup.host_count), ms(rng.log_range(20, setup.lease_ms * 2)));
        line.push((
            at,
            match rng.below(3) {
                0 => Fault::AgentRestart { host, downtime: down },
                _ => Fault::AgentCrash { host, downtime: down, after_actions: rng.index(6) },
            },
        ));
        if rng.chance(600) {
            // Its peers change their views just then.
            let (before, stays) =
                (ms(rng.below(setup.lease_ms)), ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 3)));
            add_partition(rng, setup, at.saturating_sub(before), stays, line);
        }
    }
}

/// One host after another is lost, some come back at once.
pub(super) fn deaths_in_a_row(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let mut at = begin;
    for _ in 0..rng.range(2, 6) {
        let host = rng.index(setup.host_count);
        line.push((
            at,
            match rng.below(5) {
                0 => Fault::Leave { host, back_after: rng.chance(700).then(|| ms(rng.log_range(20, 5000))) },
                _ => {
                    let back = rng.chance(700).then(|| ms(rng.log_range(50, 8000)));
                    Fault::PowerLoss { host, back_after: back.or(Some(ms(setup.lease_ms * 4))) }
                }
            },
        ));
        if rng.chance(500) {
            let stays = ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 4));
            let later = at + ms(rng.below(setup.lease_ms));
            add_partition(rng, setup, later, stays, line);
        }
        if rng.chance(300) {
            let (host, down) = (rng.index(setup.host_count), ms(rng.log_range(20, setup.lease_ms)));
            line.push((
                at + ms(rng.below(setup.lease_ms * 2)),
                Fault::AgentCrash { host, downtime: down, after_actions: rng.index(6) },
            ));
        }
        at += ms(rng.log_range(setup.lease_ms / 4, setup.lease_ms * 6));
        if at > begin + length {
            break;
        }
    }
}

/// Everything goes wrong while a first electorate forms.
pub(super) fn cold_start_chaos(
    rng: &mut Rng,
    setup: &ClusterSetup,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let length = length.min(ms(setup.boot_wait_ms * 6 + 2000));
    for _ in 0..rng.range(2, 9) {
        let at = rng.below(length);
        let kind = rng.pick(&[0, 1, 2, 2, 3, 3, 4, 5, 6, 7, 10]);
        draw_fault(rng, setup, at, kind, line);
    }
}

/// Hosts that stand still at the wrong moment, together with what they miss.
pub(super) fn frozen_hosts(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 4) {
        let at = begin + rng.below(length);
        let (host, lost) = two(rng, setup);
        let length = ms(rng.log_range(setup.lease_ms / 2, setup.lease_ms * 12));
        if rng.chance(250) {
            line.push((at, Fault::FreezeAtIntent { host, duration: length }));
            isolate(setup, at, at + length, lost, line);
        } else {
            line.push((at, Fault::Freeze { host, duration: length }));
        }
        let other = rng.pick(&[0, 1, 2, 3, 4, 10, 10]);
        let later = at + ms(rng.below(setup.lease_ms * 2));
        draw_fault(rng, setup, later, other, line);
        if rng.chance(400) {
            // Its own BMC does not help, so that it comes back as it was.
            line.push((
                at,
                Fault::BmcModeChanges {
                    host,
                    mode: rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::AcksWithoutActing]),
                },
            ));
        }
    }
}

/// A host comes back, and is cut off from some of the others about when it is taken in.
pub(super) fn late_join(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let host = rng.index(setup.host_count);
    let back = ms(rng.log_range(50, 2000));
    if rng.chance(700) {
        line.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    line.push((
        begin,
        match rng.below(3) {
            0 => Fault::Leave { host, back_after: Some(back) },
            _ => Fault::PowerLoss { host, back_after: Some(back) },
        },
    ));
    if rng.chance(700) {
        let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::AcksWithoutActing]);
        line.push((begin + ms(1), Fault::BmcModeChanges { host, mode }));
    }
    let joins = begin + back + ms(setup.rejoin_hold_ms) + ms(rng.below(setup.lease_ms * 3));
    let stays =
        if rng.chance(500) { length } else { ms(rng.log_range(setup.lease_ms / 4, setup.lease_ms * 8)) };
    for other in (0..setup.host_count).filter(|other| *other != host) {
        for (from, to) in [(host, other), (other, host)] {
            if rng.chance(600) {
                line.push((joins, Fault::OneWayCut { from, to, is_cut: true }));
                line.push((joins + stays, Fault::OneWayCut { from, to, is_cut: false }));
            }
        }
    }
    for _ in 0..rng.below(3) {
        let (at, kind) = (joins + ms(rng.below(setup.lease_ms * 4)), rng.pick(&[1, 2, 3, 4, 6, 7, 11]));
        draw_fault(rng, setup, at, kind, line);
    }
}

/// A host has left and comes back about when another is lost, whose BMC is lost with it for the while.
pub(super) fn join_beside_loss(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let (joins, lost) = two(rng, setup);
    line.push((begin, Fault::Leave { host: joins, back_after: Some(ms(rng.log_range(50, 1000))) }));
    let taken_in = begin + ms(setup.lease_ms * 2 + setup.rejoin_hold_ms);
    let at = (taken_in + rng.below(ms(setup.rejoin_hold_ms))).saturating_sub(ms(setup.lease_ms * 2));
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing]);
    line.push((at, Fault::BmcModeChanges { host: lost, mode }));
    if rng.chance(500) {
        line.push((at, Fault::PowerLoss { host: lost, back_after: None }));
    } else {
        isolate(setup, at, begin + length, lost, line);
        line.push((at, Fault::WitnessLinkCut { host: lost, is_cut: true }));
    }
}

/// Machines are lost and come back with workloads running that no agent started.
pub(super) fn stray_workloads(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for host in 0..setup.host_count {
        if rng.chance(600) {
            line.push((0, Fault::Autostart { host, workload: rng.index(setup.workload_count) }));
        }
    }
    deaths_in_a_row(rng, setup, begin, length, line);
}

/// Events after which no host may lose its power: agents restarted, crashed and back at once, hosts that leave and return, a witness
/// that restarts, on a network with nothing wrong. Returns when it is over.
pub(in crate::sim) fn harmless_events(
    rng: &mut Rng,
    setup: &ClusterSetup,
    formed: Micros,
    line: &mut FaultTimeline,
) -> Micros {
    let mut at = formed;
    if rng.chance(300) {
        // An ask, the wait for the next heartbeat and the answer take less than a lease together.
        line.push((
            0,
            Fault::HostNetworkChanges(NetworkConditions {
                delay_range: (100, ms(setup.heartbeat_ms)),
                ..NetworkConditions::HEALTHY_LAN
            }),
        ));
    }
    for _ in 0..rng.range(1, 6) {
        let host = rng.index(setup.host_count);
        let quick = ms(rng.log_range(5, setup.lease_ms / 4));
        if rng.chance(150) {
            upgrade(rng, setup, at, line);
        } else {
            line.push((
                at,
                match rng.below(5) {
                    0 => Fault::AgentRestart {
                        host,
                        downtime: ms(rng.log_range(5, setup.restart_hold_ms / 2)),
                    },
                    1 => Fault::AgentCrash { host, downtime: quick, after_actions: rng.index(6) },
                    2 => Fault::Leave { host, back_after: Some(ms(rng.log_range(5, 5000))) },
                    3 => Fault::WitnessRestart { downtime: quick },
                    _ => Fault::Freeze { host, duration: quick },
                },
            ));
        }
        // Until everybody is back and every vote counts again.
        at += ms(setup.restart_hold_ms + setup.rejoin_hold_ms + setup.lease_ms * 6 + 10_000);
    }
    at
}

/// Agents of several hosts are restarted together, each once.
fn upgrade(rng: &mut Rng, setup: &ClusterSetup, at: Micros, line: &mut FaultTimeline) {
    for host in 0..setup.host_count {
        if rng.chance(700) {
            let (after, down) =
                (rng.below(setup.restart_hold_ms / 2), rng.log_range(5, setup.restart_hold_ms / 2));
            line.push((at + ms(after), Fault::AgentRestart { host, downtime: ms(down) }));
        }
    }
}

/// Two different hosts.
fn two(rng: &mut Rng, setup: &ClusterSetup) -> (usize, usize) {
    let one = rng.index(setup.host_count);
    (one, (one + 1 + rng.index(setup.host_count - 1)) % setup.host_count)
}
