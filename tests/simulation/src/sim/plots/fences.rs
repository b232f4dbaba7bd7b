//! Fences that are slow, fail or lie, so that something else has to help.

use super::super::faults::{BmcMode, Fault, Timeline};
use super::super::timeline::{draw_fault, path_beside};
use super::super::{Micros, Rng, Setup, ms};
use super::network::isolate;

/// Fences that take longer than what they are about: late commands, late answers, journals that hang.
pub(super) fn slow_fences(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for host in 0..setup.hosts {
        if rng.chance(700) {
            let takes = ms(rng.scale(20, 12_000));
            let mode = rng.pick(&[
                BmcMode::Fine(takes),
                BmcMode::Late(takes),
                BmcMode::Deaf(takes),
                BmcMode::Vague,
                BmcMode::Twice(takes),
            ]);
            line.push((begin, Fault::Bmc { host, mode }));
        }
        if rng.chance(200) {
            line.push((begin, Fault::Journal { host, fails: true }));
            line.push((begin + rng.below(length), Fault::Journal { host, fails: false }));
        }
    }
    for _ in 0..rng.range(1, 4) {
        let kind = rng.pick(&[1, 2, 3, 3, 4, 7]);
        let at = begin + rng.below(length);
        draw_fault(rng, setup, at, kind, line);
    }
}

/// Each host is back before the order for it takes effect, and then loses the host that has sent that order.
pub(super) fn by_turns(rng: &mut Rng, setup: &Setup, begin: Micros, _: Micros, line: &mut Timeline) {
    let (mut at, first) = (begin, rng.index(setup.hosts));
    for turn in 0..rng.range(2, 5) as usize {
        let host = (first + turn) % setup.hosts;
        let length = ms(setup.suspect + rng.below(setup.grace));
        match rng.below(4) {
            0 => isolate(setup, at, at + length, host, line),
            1 => line.push((at, Fault::AgentCrash { host, down: length, after_actions: rng.index(6) })),
            _ => line.push((at, Fault::Freeze { host, length })),
        }
        if rng.chance(200) {
            let host = rng.index(setup.hosts);
            line.push((
                at + rng.below(length),
                Fault::AgentCrash { host, down: ms(50), after_actions: rng.index(6) },
            ));
        }
        at = (at + length + rng.below(ms(setup.lease * 3))).saturating_sub(ms(setup.lease));
    }
}

/// Hosts stand still or are cut off, their BMCs are lost with them, and they come back as they were.
pub(super) fn cut_off(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for _ in 0..rng.range(1, 4) {
        let (host, at) = (rng.index(setup.hosts), begin + rng.below(length));
        let stays = ms(rng.scale(setup.lease, setup.lease * 20));
        let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::Vague, BmcMode::Lying]);
        line.push((at, Fault::Bmc { host, mode }));
        path_beside(rng, setup, at, host, line);
        if rng.chance(600) {
            line.push((at + ms(1), Fault::Freeze { host, length: stays }));
        } else {
            isolate(setup, at, at + stays, host, line);
        }
        if rng.chance(300) {
            let (kind, later) = (rng.below(13), at + rng.below(stays));
            draw_fault(rng, setup, later, kind, line);
        }
    }
}

pub(super) fn lost_proof(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let at = begin + rng.below(length);
    // The lowest one coordinates.
    let victim = 1 + rng.index(setup.hosts - 1);
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing]);
    line.push((at, Fault::Bmc { host: victim, mode }));
    let suspected = at + ms(setup.suspect);
    let stays = ms(setup.suspect + rng.below(setup.lease * 3));
    line.push((at + 1, Fault::Freeze { host: victim, length: stays }));
    let cut = suspected + rng.below(ms(setup.lease));
    isolate(setup, cut, cut + ms(rng.range(setup.lease, setup.lease * 6)), 0, line);
}

/// A host is cut off and no BMC helps: its watchdog is all that there is, and everything delays its last feed.
pub(super) fn watchdog_alone(rng: &mut Rng, setup: &Setup, begin: Micros, _: Micros, line: &mut Timeline) {
    let (victim, timeout) = (rng.index(setup.hosts), ms(setup.watchdog.unwrap_or(0) * 1000));
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::Vague]);
    line.push((0, Fault::Bmc { host: victim, mode }));
    // Now and then it is lost while it joins.
    let at = if rng.chance(300) { begin.saturating_sub(rng.below(ms(setup.lease * 6))) } else { begin };
    isolate(setup, at, at + timeout * 5, victim, line);
    if setup.witness {
        line.push((at, Fault::WitnessWay { host: victim, cut: true }));
        line.push((at + timeout * 5, Fault::WitnessWay { host: victim, cut: false }));
    }
    if rng.chance(600) {
        let before = ms(rng.below(setup.lease * 2));
        let stays = timeout.saturating_sub(ms(rng.scale(1, 1000)));
        line.push((
            (at + ms(setup.lease)).saturating_sub(before),
            Fault::FreezeAtFeed { host: victim, length: stays },
        ));
    }
    if rng.chance(400) {
        let down = ms(rng.scale(20, setup.lease * 4));
        let crash = at + rng.below(timeout);
        line.push((crash, Fault::AgentCrash { host: victim, down, after_actions: rng.index(6) }));
    }
    for _ in 0..rng.below(3) {
        // The host that counts the time has a gap in its quorum, or stands still.
        let (host, when) = (rng.index(setup.hosts), at + rng.below(timeout * 4));
        let stays = ms(rng.scale(setup.lease, setup.lease * 6));
        if rng.chance(500) {
            isolate(setup, when, when + stays, host, line);
        } else {
            line.push((when, Fault::Freeze { host, length: stays }));
        }
    }
}

/// A host is silent for a moment or is fenced by hand. Its BMC answers nothing while it switches, and others are disturbed just then.
pub(in crate::sim) fn stutter(
    rng: &mut Rng,
    setup: &Setup,
    begin: Micros,
    length: Micros,
    line: &mut Timeline,
) {
    let (host, at) = (rng.index(setup.hosts), begin + rng.below(length));
    let other = (host + 1 + rng.index(setup.hosts - 1)) % setup.hosts;
    let mut ordered = at;
    if rng.chance(300) {
        line.push((at, Fault::OperatorFence { on: other, victim: host }));
    } else {
        ordered += ms(setup.suspect + setup.fence_delay);
        isolate(setup, at, ordered + ms(rng.scale(100, setup.lease * 4)), host, line);
    }
    let (from, stalls) = (at + rng.below(ordered - at + ms(setup.lease)), ms(rng.scale(200, 6000)));
    line.push((from, Fault::Bmc { host, mode: BmcMode::Deaf(ms(rng.scale(5, setup.deadline / 2))) }));
    line.push((from.max(ordered) + stalls, Fault::Bmc { host, mode: BmcMode::Fine(ms(10)) }));
    let (when, down) =
        (ordered + rng.below(stalls + ms(setup.chassis.off_takes)), ms(rng.scale(20, setup.lease * 2)));
    match rng.below(6) {
        0 => line.push((when, Fault::AgentRestart { host: other, down })),
        1 => line.push((when, Fault::AgentCrash { host: other, down, after_actions: rng.index(6) })),
        2 => line.push((when, Fault::Leave { host: other, back: Some(down) })),
        3 => line.push((when, Fault::PowerLoss { host: other, back: Some(down) })),
        4 => {
            line.push((when, Fault::WitnessWay { host: other, cut: true }));
            line.push((when + down, Fault::WitnessWay { host: other, cut: false }));
        }
        _ => {}
    }
}
