//! Links that fail and heal, votes that are late, and words that arrive twice.

use super::super::faults::{BmcMode, Fault, Timeline, Weather};
use super::super::timeline::{echo, partition};
use super::super::{Micros, Rng, Setup, ms};

/// Partitions that change within a lease, so that old votes and old views are still about.
pub(super) fn flapping(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    if rng.chance(500) {
        line.push((begin, Fault::Weather(Weather::draw(rng, setup.lease))));
    }
    let mut at = begin;
    for _ in 0..rng.range(3, 14) {
        let stays = ms(rng.scale(setup.lease / 10, setup.lease * 2));
        partition(rng, setup, at, stays, line);
        at += stays + ms(rng.below(setup.lease / 2));
        if rng.chance(250) {
            let (host, back) = (rng.index(setup.hosts), ms(rng.scale(50, 5000)));
            line.push((at, Fault::PowerLoss { host, back: Some(back) }));
        }
        if rng.chance(150) {
            let (host, back) = (rng.index(setup.hosts), Some(ms(rng.scale(20, 3000))));
            line.push((at, Fault::Leave { host, back }));
        }
        if at > begin + length {
            break;
        }
    }
}

/// A split, and the witness lost, restarted or late in it.
pub(super) fn witness_in_a_split(
    rng: &mut Rng,
    setup: &Setup,
    begin: Micros,
    length: Micros,
    line: &mut Timeline,
) {
    let at = begin + rng.below(length / 2);
    partition(rng, setup, at, length, line);
    for _ in 0..rng.range(1, 4) {
        let restart = at + ms(rng.scale(1, setup.lease * 8));
        line.push((restart, Fault::WitnessRestart { down: ms(rng.scale(1, setup.lease * 2)) }));
    }
    if rng.chance(500) {
        line.push((at, Fault::Broker(Weather::draw(rng, setup.lease))));
    }
    if rng.chance(200) {
        let down = ms(rng.scale(20, setup.lease * 4));
        line.push((at + ms(rng.below(setup.lease * 4)), Fault::BrokerRestart { down, keeps: true }));
    }
}

/// An even cluster falls into halves, in other ways again and again, and old asks come to the witness once more.
pub(super) fn halves(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let mut at = begin;
    while at < begin + length {
        let stays = ms(rng.scale(setup.lease / 2, setup.lease * 5));
        let mut order: Vec<usize> = (0..setup.hosts).collect();
        for last in (1..order.len()).rev() {
            order.swap(last, rng.index(last + 1));
        }
        let (left, right) = order.split_at(setup.hosts / 2);
        for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
            between(one, other, at, at + stays, line);
        }
        for host in 0..setup.hosts {
            if rng.chance(400) {
                let (speaks, late) = (ms(rng.scale(50, setup.lease * 2)), ms(rng.scale(50, setup.lease * 4)));
                let later = at + rng.below(stays);
                line.push((later, Fault::Echo { host, length: speaks, late }));
            }
        }
        at += stays;
    }
}

/// Two parts do not hear each other or reach each other's BMCs. At each host an operator says again and again that the other part is dead.
pub(super) fn misjudged(rng: &mut Rng, setup: &Setup, _: Micros, length: Micros, line: &mut Timeline) {
    // The plot begins with a cluster that stands, whatever the seed says of its boots.
    let begin = ms(15_000);
    line.retain(|(_, fault)| !matches!(fault, Fault::Weather(_)));
    for host in 0..setup.hosts {
        line.push((begin, Fault::Bmc { host, mode: BmcMode::Dead }));
        line.push((begin, Fault::Path { host, mode: BmcMode::Dead }));
    }
    let first = rng.range(1, setup.hosts as u64) as usize;
    let mut order: Vec<usize> = (0..setup.hosts).collect();
    for last in (1..order.len()).rev() {
        order.swap(last, rng.index(last + 1));
    }
    let (left, right) = order.split_at(first);
    for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
        between(one, other, begin, begin + length, line);
        // One part has its quorum by then, and the other one has lost it.
        let mut at = begin + ms(rng.range(5000, 20_000));
        while at < begin + length {
            line.push((at, Fault::OperatorMisjudges { on: one, victim: other }));
            line.push((at, Fault::OperatorMisjudges { on: other, victim: one }));
            at += ms(rng.range(500, 10_000));
        }
    }
}

/// Two of three hosts do not hear each other and share the third by turns, each for less than its watchdog bears.
pub(super) fn seesaw(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let timeout = ms(setup.watchdog.unwrap_or(0) * 1000);
    let third = rng.index(setup.hosts);
    let (one, other) = ((third + 1) % setup.hosts, (third + 2) % setup.hosts);
    for host in 0..setup.hosts {
        line.push((0, Fault::Bmc { host, mode: rng.pick(&[BmcMode::Dead, BmcMode::Refusing]) }));
    }
    between(one, other, begin, begin + length, line);
    let mut at = begin;
    let mut turn = one;
    while at < begin + length {
        // A quorum takes a lease to be lost, and as long to be had again.
        let stays = ms(setup.lease * 2) + rng.below(timeout / 2);
        between(turn, third, at, at + stays, line);
        turn = if turn == one { other } else { one };
        at += stays;
    }
}

/// What a host said before it was lost, left or changed its mind arrives once more when all that is over.
pub(super) fn old_words(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let mut at = begin;
    for _ in 0..rng.range(1, 4) {
        let host = rng.index(setup.hosts);
        echo(rng, setup, at, host, line);
        let (lost, soon) = (at + ms(rng.below(setup.lease * 2)), ms(rng.scale(20, 3000)));
        line.push((
            lost,
            match rng.below(6) {
                0..=1 => Fault::PowerLoss { host, back: Some(soon) },
                2 => Fault::AgentCrash { host, down: soon, after_actions: rng.index(6) },
                3 => Fault::AgentRestart { host, down: soon },
                4 => Fault::Leave { host, back: Some(soon) },
                _ => Fault::Freeze { host, length: soon },
            },
        ));
        if rng.chance(500) {
            let stays = ms(rng.scale(setup.lease / 8, setup.lease * 4));
            let later = at + ms(rng.below(setup.lease * 2));
            partition(rng, setup, later, stays, line);
        }
        at += ms(rng.scale(setup.lease, setup.lease * 8));
        if at > begin + length {
            break;
        }
    }
}

/// Nothing goes either way.
pub(in crate::sim) fn between(one: usize, other: usize, from: Micros, until: Micros, line: &mut Timeline) {
    for (sender, to) in [(one, other), (other, one)] {
        line.push((from, Fault::Way { from: sender, to, cut: true }));
        line.push((until, Fault::Way { from: sender, to, cut: false }));
    }
}

pub(in crate::sim) fn isolate(setup: &Setup, from: Micros, until: Micros, one: usize, line: &mut Timeline) {
    for other in (0..setup.hosts).filter(|other| *other != one) {
        between(one, other, from, until, line);
    }
}
