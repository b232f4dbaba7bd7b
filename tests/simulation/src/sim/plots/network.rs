//! Plots with network faults: partitions, one-way cuts, a late witness, and duplicated heartbeats. Each
//! function adds faults to a timeline.

use super::super::faults::{BmcMode, Fault, FaultTimeline, NetworkConditions};
use super::super::timeline::{add_echo, add_partition};
use super::super::{ClusterSetup, Micros, Rng, ms};

/// Partitions change faster than votes expire, so that votes for earlier memberships are still valid.
pub(super) fn flapping(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    if rng.chance(500) {
        timeline.push((begin, Fault::HostNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    let mut at = begin;
    for _ in 0..rng.range(3, 14) {
        let duration = ms(rng.log_range(setup.lease_ms / 10, setup.lease_ms * 2));
        add_partition(rng, setup, at, duration, timeline);
        at += duration + ms(rng.below(setup.lease_ms / 2));
        if rng.chance(250) {
            let (host, back_after) = (rng.index(setup.host_count), ms(rng.log_range(50, 5000)));
            timeline.push((at, Fault::PowerLoss { host, back_after: Some(back_after) }));
        }
        if rng.chance(150) {
            let (host, back_after) = (rng.index(setup.host_count), Some(ms(rng.log_range(20, 3000))));
            timeline.push((at, Fault::Leave { host, back_after }));
        }
        if at > begin + length {
            break;
        }
    }
}

/// The cluster is partitioned while the witness restarts or is slow.
pub(super) fn witness_in_a_split(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let at = begin + rng.below(length / 2);
    add_partition(rng, setup, at, length, timeline);
    for _ in 0..rng.range(1, 4) {
        let restart = at + ms(rng.log_range(1, setup.lease_ms * 8));
        timeline
            .push((restart, Fault::WitnessRestart { downtime: ms(rng.log_range(1, setup.lease_ms * 2)) }));
    }
    if rng.chance(500) {
        timeline.push((at, Fault::BrokerNetworkChanges(NetworkConditions::draw(rng, setup.lease_ms))));
    }
    if rng.chance(200) {
        let downtime = ms(rng.log_range(20, setup.lease_ms * 4));
        timeline.push((
            at + ms(rng.below(setup.lease_ms * 4)),
            Fault::BrokerRestart { downtime, keeps_unsent: true },
        ));
    }
}

/// The cluster is repeatedly split into different halves, while old requests reach the witness a second time.
pub(super) fn even_splits(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let duration = ms(rng.log_range(setup.lease_ms / 2, setup.lease_ms * 5));
        let mut order: Vec<usize> = (0..setup.host_count).collect();
        for last in (1..order.len()).rev() {
            order.swap(last, rng.index(last + 1));
        }
        let (left, right) = order.split_at(setup.host_count / 2);
        for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
            cut_link(one, other, at, at + duration, timeline);
        }
        for host in 0..setup.host_count {
            if rng.chance(400) {
                let (echo_duration, delay) =
                    (ms(rng.log_range(50, setup.lease_ms * 2)), ms(rng.log_range(50, setup.lease_ms * 4)));
                let echo_at = at + rng.below(duration);
                timeline.push((echo_at, Fault::HeartbeatEcho { host, duration: echo_duration, delay }));
            }
        }
        at += duration;
    }
}

/// The cluster splits into two parts, and all fence devices fail. On each host, an operator repeatedly
/// confirms the other part as dead.
pub(super) fn wrong_confirmations(
    rng: &mut Rng,
    setup: &ClusterSetup,
    _: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    // This plot needs a formed cluster, so it ignores the start time that was drawn.
    let begin = ms(15_000);
    timeline.retain(|(_, fault)| !matches!(fault, Fault::HostNetworkChanges(_)));
    for host in 0..setup.host_count {
        timeline.push((begin, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
        timeline.push((begin, Fault::IsolationModeChanges { host, mode: BmcMode::Dead }));
    }
    let left_size = rng.range(1, setup.host_count as u64) as usize;
    let mut order: Vec<usize> = (0..setup.host_count).collect();
    for last in (1..order.len()).rev() {
        order.swap(last, rng.index(last + 1));
    }
    let (left, right) = order.split_at(left_size);
    for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
        cut_link(one, other, begin, begin + length, timeline);
        // Wait until one part has a quorum and the other part has lost its quorum.
        let mut at = begin + ms(rng.range(5000, 20_000));
        while at < begin + length {
            timeline.push((at, Fault::OperatorConfirmsWrongly { issued_on: one, victim: other }));
            timeline.push((at, Fault::OperatorConfirmsWrongly { issued_on: other, victim: one }));
            at += ms(rng.range(500, 10_000));
        }
    }
}

/// Two of three hosts cannot reach each other, and take turns in reaching the third. Each turn is short
/// enough that no watchdog expires.
pub(super) fn alternating_majority(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let timeout = ms(setup.watchdog_timeout_s.unwrap_or(0) * 1000);
    let third = rng.index(setup.host_count);
    let (one, other) = ((third + 1) % setup.host_count, (third + 2) % setup.host_count);
    for host in 0..setup.host_count {
        timeline
            .push((0, Fault::BmcModeChanges { host, mode: rng.pick(&[BmcMode::Dead, BmcMode::Refusing]) }));
    }
    cut_link(one, other, begin, begin + length, timeline);
    let mut at = begin;
    let mut cut_off_host = one;
    while at < begin + length {
        // Losing a quorum takes one lease, and regaining it takes another.
        let duration = ms(setup.lease_ms * 2) + rng.below(timeout / 2);
        cut_link(cut_off_host, third, at, at + duration, timeline);
        cut_off_host = if cut_off_host == one { other } else { one };
        at += duration;
    }
}

/// Heartbeats that a host sent before it failed or left are delivered again afterwards.
pub(super) fn stale_heartbeats(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let mut at = begin;
    for _ in 0..rng.range(1, 4) {
        let host = rng.index(setup.host_count);
        add_echo(rng, setup, at, host, timeline);
        let (lost_at, downtime) = (at + ms(rng.below(setup.lease_ms * 2)), ms(rng.log_range(20, 3000)));
        timeline.push((
            lost_at,
            match rng.below(6) {
                0..=1 => Fault::PowerLoss { host, back_after: Some(downtime) },
                2 => Fault::AgentCrash { host, downtime, after_actions: rng.index(6) },
                3 => Fault::AgentRestart { host, downtime },
                4 => Fault::Leave { host, back_after: Some(downtime) },
                _ => Fault::Freeze { host, duration: downtime },
            },
        ));
        if rng.chance(500) {
            let duration = ms(rng.log_range(setup.lease_ms / 8, setup.lease_ms * 4));
            let partition_at = at + ms(rng.below(setup.lease_ms * 2));
            add_partition(rng, setup, partition_at, duration, timeline);
        }
        at += ms(rng.log_range(setup.lease_ms, setup.lease_ms * 8));
        if at > begin + length {
            break;
        }
    }
}

/// Cuts both directions between two hosts for the given period.
pub(in crate::sim) fn cut_link(
    one: usize,
    other: usize,
    from: Micros,
    until: Micros,
    timeline: &mut FaultTimeline,
) {
    for (sender, to) in [(one, other), (other, one)] {
        timeline.push((from, Fault::OneWayCut { from: sender, to, is_cut: true }));
        timeline.push((until, Fault::OneWayCut { from: sender, to, is_cut: false }));
    }
}

/// Cuts one host off from all other hosts for the given period.
pub(in crate::sim) fn isolate(
    setup: &ClusterSetup,
    from: Micros,
    until: Micros,
    host: usize,
    timeline: &mut FaultTimeline,
) {
    for other in (0..setup.host_count).filter(|other| *other != host) {
        cut_link(host, other, from, until, timeline);
    }
}
