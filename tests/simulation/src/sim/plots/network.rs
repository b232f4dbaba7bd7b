//! Links that fail and heal, votes that are late, and words that arrive twice.

use super::super::faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
use super::super::timeline::{add_echo, add_partition};
use super::super::{ClusterSetup, Micros, Rng, ms};

/// Partitions that change within a lease, so that old votes and old views are still about.
pub(super) fn flapping(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    if rng.chance(500) {
        line.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    let mut at = begin;
    for _ in 0..rng.range(3, 14) {
        let stays = ms(rng.log_range(setup.lease_ms / 10, setup.lease_ms * 2));
        add_partition(rng, setup, at, stays, line);
        at += stays + ms(rng.below(setup.lease_ms / 2));
        if rng.chance(250) {
            let (host, back) = (rng.index(setup.host_count), ms(rng.log_range(50, 5000)));
            line.push((at, Fault::PowerLoss { host, back_after: Some(back) }));
        }
        if rng.chance(150) {
            let (host, back) = (rng.index(setup.host_count), Some(ms(rng.log_range(20, 3000))));
            line.push((at, Fault::Leave { host, back_after: back }));
        }
        if at > begin + length {
            break;
        }
    }
}

/// A split, and the witness lost, restarted or late in it.
pub(super) fn witness_in_a_split(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let at = begin + rng.below(length / 2);
    add_partition(rng, setup, at, length, line);
    for _ in 0..rng.range(1, 4) {
        let restart = at + ms(rng.log_range(1, setup.lease_ms * 8));
        line.push((restart, Fault::WitnessRestart { downtime: ms(rng.log_range(1, setup.lease_ms * 2)) }));
    }
    if rng.chance(500) {
        line.push((at, Fault::BrokerNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    if rng.chance(200) {
        let down = ms(rng.log_range(20, setup.lease_ms * 4));
        line.push((
            at + ms(rng.below(setup.lease_ms * 4)),
            Fault::BrokerRestart { downtime: down, keeps_unsent: true },
        ));
    }
}

/// An even cluster falls into halves, in other ways again and again, and old asks come to the witness once more.
pub(super) fn even_splits(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let stays = ms(rng.log_range(setup.lease_ms / 2, setup.lease_ms * 5));
        let mut order: Vec<usize> = (0..setup.host_count).collect();
        for last in (1..order.len()).rev() {
            order.swap(last, rng.index(last + 1));
        }
        let (left, right) = order.split_at(setup.host_count / 2);
        for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
            cut_link(one, other, at, at + stays, line);
        }
        for host in 0..setup.host_count {
            if rng.chance(400) {
                let (speaks, late) =
                    (ms(rng.log_range(50, setup.lease_ms * 2)), ms(rng.log_range(50, setup.lease_ms * 4)));
                let later = at + rng.below(stays);
                line.push((later, Fault::HeartbeatEcho { host, duration: speaks, delay: late }));
            }
        }
        at += stays;
    }
}

/// Two parts do not hear each other or reach each other's BMCs. At each host an operator says again and again that the other part is dead.
pub(super) fn wrong_confirmations(
    rng: &mut Rng,
    setup: &ClusterSetup,
    _: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    // The plot begins with a cluster that stands, whatever the seed says of its boots.
    let begin = ms(15_000);
    line.retain(|(_, fault)| !matches!(fault, Fault::HostNetworkChanges(_)));
    for host in 0..setup.host_count {
        line.push((begin, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
        line.push((begin, Fault::IsolationModeChanges { host, mode: BmcMode::Dead }));
    }
    let first = rng.range(1, setup.host_count as u64) as usize;
    let mut order: Vec<usize> = (0..setup.host_count).collect();
    for last in (1..order.len()).rev() {
        order.swap(last, rng.index(last + 1));
    }
    let (left, right) = order.split_at(first);
    for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
        cut_link(one, other, begin, begin + length, line);
        // One part has its quorum by then, and the other one has lost it.
        let mut at = begin + ms(rng.range(5000, 20_000));
        while at < begin + length {
            line.push((at, Fault::OperatorConfirmsWrongly { issued_on: one, victim: other }));
            line.push((at, Fault::OperatorConfirmsWrongly { issued_on: other, victim: one }));
            at += ms(rng.range(500, 10_000));
        }
    }
}

/// Two of three hosts do not hear each other and share the third by turns, each for less than its watchdog bears.
pub(super) fn alternating_majority(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let timeout = ms(setup.watchdog_timeout_s.unwrap_or(0) * 1000);
    let third = rng.index(setup.host_count);
    let (one, other) = ((third + 1) % setup.host_count, (third + 2) % setup.host_count);
    for host in 0..setup.host_count {
        line.push((0, Fault::BmcModeChanges { host, mode: rng.pick(&[BmcMode::Dead, BmcMode::Refusing]) }));
    }
    cut_link(one, other, begin, begin + length, line);
    let mut at = begin;
    let mut turn = one;
    while at < begin + length {
        // A quorum takes a lease to be lost, and as long to be had again.
        let stays = ms(setup.lease_ms * 2) + rng.below(timeout / 2);
        cut_link(turn, third, at, at + stays, line);
        turn = if turn == one { other } else { one };
        at += stays;
    }
}

/// What a host said before it was lost, left or changed its mind arrives once more when all that is over.
pub(super) fn stale_heartbeats(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let mut at = begin;
    for _ in 0..rng.range(1, 4) {
        let host = rng.index(setup.host_count);
        add_echo(rng, setup, at, host, line);
        let (lost, soon) = (at + ms(rng.below(setup.lease_ms * 2)), ms(rng.log_range(20, 3000)));
        line.push((
            lost,
            match rng.below(6) {
                0..=1 => Fault::PowerLoss { host, back_after: Some(soon) },
                2 => Fault::AgentCrash { host, downtime: soon, after_actions: rng.index(6) },
                3 => Fault::AgentRestart { host, downtime: soon },
                4 => Fault::Leave { host, back_after: Some(soon) },
                _ => Fault::Freeze { host, duration: soon },
            },
        ));
        if rng.chance(500) {
            let stays = ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 4));
            let later = at + ms(rng.below(setup.lease_ms * 2));
            add_partition(rng, setup, later, stays, line);
        }
        at += ms(rng.log_range(setup.lease_ms, setup.lease_ms * 8));
        if at > begin + length {
            break;
        }
    }
}

/// Nothing goes either way.
pub(in crate::sim) fn cut_link(
    one: usize,
    other: usize,
    from: Micros,
    until: Micros,
    line: &mut FaultTimeline,
) {
    for (sender, to) in [(one, other), (other, one)] {
        line.push((from, Fault::OneWayCut { from: sender, to, is_cut: true }));
        line.push((until, Fault::OneWayCut { from: sender, to, is_cut: false }));
    }
}

pub(in crate::sim) fn isolate(
    setup: &ClusterSetup,
    from: Micros,
    until: Micros,
    one: usize,
    line: &mut FaultTimeline,
) {
    for other in (0..setup.host_count).filter(|other| *other != one) {
        cut_link(one, other, from, until, line);
    }
}
