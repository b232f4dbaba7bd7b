//! Hosts that copy the data of a workload are lost together or one after the other, and standbys hang.

use crate::sim::faults::{Fault, Timeline};
use crate::sim::timeline::{draw_fault, partition};
use crate::sim::{Micros, Rng, Setup, ms};

/// The guest is moved again and again, and most migrations meet a fault.
pub(super) fn copied_guests(
    rng: &mut Rng,
    setup: &Setup,
    begin: Micros,
    length: Micros,
    line: &mut Timeline,
) {
    for _ in 0..rng.range(2, 6) {
        let at = begin + rng.below(length);
        line.extend((0..setup.copies).map(|on| (at, Fault::OperatorMoves { on, workload: 0, to: None })));
        let soon = at + ms(rng.scale(1, 4000));
        match rng.below(8) {
            0 | 1 => {
                let length = ms(rng.scale(setup.lease / 2, setup.lease * 10));
                line.extend((0..setup.copies).map(|host| (soon, Fault::StandbyHangs { host, length })));
            }
            2 => line.push((soon, Fault::PrimaryDiskFails { length: ms(rng.scale(50, 20_000)) })),
            3 => line.push((
                soon,
                Fault::PowerLoss { host: rng.index(setup.copies), back: Some(ms(rng.scale(50, 20_000))) },
            )),
            4 | 5 => {
                let kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]);
                draw_fault(rng, setup, soon, kind, line);
            }
            _ => {}
        }
    }
    if rng.chance(300) {
        crate::sim::guests::guests(rng, setup, begin, length, line);
    }
}

/// The primary's disk fails, often shortly before something happens to the other copy.
pub(super) fn disks(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for _ in 0..rng.range(1, 4) {
        let at = begin + rng.below(length);
        line.push((at, Fault::PrimaryDiskFails { length: ms(rng.scale(50, 20_000)) }));
        if rng.chance(600) {
            let before = ms(rng.below(setup.lease * 2)).min(at - begin);
            copies(rng, setup, at - before, ms(setup.lease * 3), line);
        }
    }
}

pub(super) fn copies(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    let lease = setup.lease;
    for _ in 0..rng.range(1, 7) {
        let at = begin + rng.below(length);
        let host = rng.index(setup.hosts);
        match rng.below(12) {
            // Nearly all hosts lose their power at about the same time, and return one by one.
            0..=2 => {
                for host in (0..setup.hosts).filter(|_| rng.chance(850)).collect::<Vec<_>>() {
                    let at = at + ms(rng.scale(1, lease * 4));
                    line.push((at, Fault::PowerLoss { host, back: Some(ms(rng.scale(50, 30_000))) }));
                }
            }
            // One host after the other loses its power.
            3..=4 => {
                let mut at = at;
                for _ in 0..rng.range(2, 4) {
                    let host = rng.index(setup.copies);
                    line.push((at, Fault::PowerLoss { host, back: Some(ms(rng.scale(50, 20_000))) }));
                    at += ms(rng.scale(lease / 4, lease * 12));
                }
            }
            5..=6 => {
                let length = ms(rng.scale(lease / 2, lease * 10));
                line.push((at, Fault::StandbyHangs { host: rng.index(setup.copies), length }));
                let kind = rng.pick(&[1, 2, 3, 3, 4, 5, 7]);
                let later = at + ms(rng.below(lease * 3));
                draw_fault(rng, setup, later, kind, line);
            }
            7 => {
                let to = rng.chance(500).then(|| rng.index(setup.copies));
                line.push((at, Fault::OperatorMoves { on: host, workload: 0, to }));
            }
            8 => {
                let stays = ms(rng.scale(lease / 4, lease * 8));
                partition(rng, setup, at, stays, line);
                let down = ms(rng.scale(20, lease * 2));
                let crash = Fault::AgentCrash { host, down, after_actions: rng.index(6) };
                line.push((at + ms(rng.below(lease)), crash));
            }
            9 => {
                let host = rng.index(setup.copies);
                if rng.chance(500) {
                    line.push((at, Fault::CopyRemoved { host }));
                    continue;
                }
                line.push((at, Fault::CopyLost { host }));
                line.push((at, Fault::PowerLoss { host, back: Some(ms(rng.scale(50, 20_000))) }));
            }
            _ => {
                let kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]);
                draw_fault(rng, setup, at, kind, line);
            }
        }
    }
}
