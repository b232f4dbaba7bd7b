//! Fences that are slow, fail or lie, so that something else has to help.

use super::super::faults::{BmcMode, Fault, FaultTimeline};
use super::super::timeline::{draw_fault, maybe_fail_isolation_device};
use super::super::{ClusterSetup, Micros, Rng, ms};
use super::network::isolate;

/// Fences that take longer than what they are about: late commands, late answers, journals that hang.
pub(super) fn slow_fences(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for host in 0..setup.host_count {
        if rng.chance(700) {
            let takes = ms(rng.log_range(20, 12_000));
            let mode = rng.pick(&[
                BmcMode::Healthy(takes),
                BmcMode::ActsLate(takes),
                BmcMode::AnswersLost(takes),
                BmcMode::SometimesUnknown,
                BmcMode::ActsTwice(takes),
            ]);
            line.push((begin, Fault::BmcModeChanges { host, mode }));
        }
        if rng.chance(200) {
            line.push((begin, Fault::JournalFails { host, fails: true }));
            line.push((begin + rng.below(length), Fault::JournalFails { host, fails: false }));
        }
    }
    for _ in 0..rng.range(1, 4) {
        let kind = rng.pick(&[1, 2, 3, 3, 4, 7]);
        let at = begin + rng.below(length);
        draw_fault(rng, setup, at, kind, line);
    }
}

/// Each host is back before the order for it takes effect, and then loses the host that has sent that order.
pub(super) fn alternating_fences(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    _: Micros,
    line: &mut FaultTimeline,
) {
    let (mut at, first) = (begin, rng.index(setup.host_count));
    for turn in 0..rng.range(2, 5) as usize {
        let host = (first + turn) % setup.host_count;
        let length = ms(setup.suspect_ms + rng.below(setup.grace_ms));
        match rng.below(4) {
            0 => isolate(setup, at, at + length, host, line),
            1 => line.push((at, Fault::AgentCrash { host, downtime: length, after_actions: rng.index(6) })),
            _ => line.push((at, Fault::Freeze { host, duration: length })),
        }
        if rng.chance(200) {
            let host = rng.index(setup.host_count);
            line.push((
                at + rng.below(length),
                Fault::AgentCrash { host, downtime: ms(50), after_actions: rng.index(6) },
            ));
        }
        at = (at + length + rng.below(ms(setup.lease_ms * 3))).saturating_sub(ms(setup.lease_ms));
    }
}

/// Hosts stand still or are cut off, their BMCs are lost with them, and they come back as they were.
pub(super) fn cut_off_with_bmc(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 4) {
        let (host, at) = (rng.index(setup.host_count), begin + rng.below(length));
        let stays = ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
        let mode = rng.pick(&[
            BmcMode::Dead,
            BmcMode::Refusing,
            BmcMode::SometimesUnknown,
            BmcMode::AcksWithoutActing,
        ]);
        line.push((at, Fault::BmcModeChanges { host, mode }));
        maybe_fail_isolation_device(rng, setup, at, host, line);
        if rng.chance(600) {
            line.push((at + ms(1), Fault::Freeze { host, duration: stays }));
        } else {
            isolate(setup, at, at + stays, host, line);
        }
        if rng.chance(300) {
            let (kind, later) = (rng.below(13), at + rng.below(stays));
            draw_fault(rng, setup, later, kind, line);
        }
    }
}

pub(super) fn lost_proof(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let at = begin + rng.below(length);
    // The lowest one coordinates.
    let victim = 1 + rng.index(setup.host_count - 1);
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing]);
    line.push((at, Fault::BmcModeChanges { host: victim, mode }));
    let suspected = at + ms(setup.suspect_ms);
    let stays = ms(setup.suspect_ms + rng.below(setup.lease_ms * 3));
    line.push((at + 1, Fault::Freeze { host: victim, duration: stays }));
    let cut = suspected + rng.below(ms(setup.lease_ms));
    isolate(setup, cut, cut + ms(rng.range(setup.lease_ms, setup.lease_ms * 6)), 0, line);
}

/// A host is cut off and no BMC helps: its watchdog is all that there is, and everything delays its last feed.
pub(super) fn watchdog_only(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    _: Micros,
    line: &mut FaultTimeline,
) {
    let (victim, timeout) = (rng.index(setup.host_count), ms(setup.watchdog_timeout_s.unwrap_or(0) * 1000));
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::SometimesUnknown]);
    line.push((0, Fault::BmcModeChanges { host: victim, mode }));
    // Now and then it is lost while it joins.
    let at = if rng.chance(300) { begin.saturating_sub(rng.below(ms(setup.lease_ms * 6))) } else { begin };
    isolate(setup, at, at + timeout * 5, victim, line);
    if setup.has_witness {
        line.push((at, Fault::WitnessLinkCut { host: victim, is_cut: true }));
        line.push((at + timeout * 5, Fault::WitnessLinkCut { host: victim, is_cut: false }));
    }
    if rng.chance(600) {
        let before = ms(rng.below(setup.lease_ms * 2));
        let stays = timeout.saturating_sub(ms(rng.log_range(1, 1000)));
        line.push((
            (at + ms(setup.lease_ms)).saturating_sub(before),
            Fault::FreezeAtFeed { host: victim, duration: stays },
        ));
    }
    if rng.chance(400) {
        let down = ms(rng.log_range(20, setup.lease_ms * 4));
        let crash = at + rng.below(timeout);
        line.push((crash, Fault::AgentCrash { host: victim, downtime: down, after_actions: rng.index(6) }));
    }
    for _ in 0..rng.below(3) {
        // The host that counts the time has a gap in its quorum, or stands still.
        let (host, when) = (rng.index(setup.host_count), at + rng.below(timeout * 4));
        let stays = ms(rng.log_range(setup.lease_ms, setup.lease_ms * 6));
        if rng.chance(500) {
            isolate(setup, when, when + stays, host, line);
        } else {
            line.push((when, Fault::Freeze { host, duration: stays }));
        }
    }
}

/// A host is silent for a moment or is fenced by hand. Its BMC answers nothing while it switches, and others are disturbed just then.
pub(in crate::sim) fn brief_silence(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let (host, at) = (rng.index(setup.host_count), begin + rng.below(length));
    let other = (host + 1 + rng.index(setup.host_count - 1)) % setup.host_count;
    let mut ordered = at;
    if rng.chance(300) {
        line.push((at, Fault::OperatorFences { issued_on: other, victim: host }));
    } else {
        ordered += ms(setup.suspect_ms + setup.fence_delay_ms);
        isolate(setup, at, ordered + ms(rng.log_range(100, setup.lease_ms * 4)), host, line);
    }
    let (from, stalls) = (at + rng.below(ordered - at + ms(setup.lease_ms)), ms(rng.log_range(200, 6000)));
    line.push((
        from,
        Fault::BmcModeChanges {
            host,
            mode: BmcMode::AnswersLost(ms(rng.log_range(5, setup.bmc_deadline_ms / 2))),
        },
    ));
    line.push((from.max(ordered) + stalls, Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) }));
    let (when, down) = (
        ordered + rng.below(stalls + ms(setup.bmc_behavior.power_off_ms)),
        ms(rng.log_range(20, setup.lease_ms * 2)),
    );
    match rng.below(6) {
        0 => line.push((when, Fault::AgentRestart { host: other, downtime: down })),
        1 => {
            line.push((when, Fault::AgentCrash { host: other, downtime: down, after_actions: rng.index(6) }))
        }
        2 => line.push((when, Fault::Leave { host: other, back_after: Some(down) })),
        3 => line.push((when, Fault::PowerLoss { host: other, back_after: Some(down) })),
        4 => {
            line.push((when, Fault::WitnessLinkCut { host: other, is_cut: true }));
            line.push((when + down, Fault::WitnessLinkCut { host: other, is_cut: false }));
        }
        _ => {}
    }
}
