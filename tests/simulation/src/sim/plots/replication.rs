//! Plots for workloads with replicated data: hosts fail together or in sequence, disks fail, and standbys
//! hang.
//!
//! Each function adds faults to a timeline. The numbers for `kind` are explained at [`draw_fault`].

use crate::sim::faults::{Fault, FaultTimeline};
use crate::sim::replicas::DataReplacement;
use crate::sim::timeline::{add_partition, draw_fault};
use crate::sim::{BmcMode, ClusterSetup, Micros, Rng, ms};

/// A VM with a replicated disk is moved repeatedly, and most migrations are hit by a fault.
pub(super) fn replicated_guests(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(2, 6) {
        let at = begin + rng.below(length);
        timeline.extend(
            (0..setup.replica_count)
                .map(|issued_on| (at, Fault::OperatorMoves { issued_on, workload: 0, to: None })),
        );
        let fault_at = at + ms(rng.log_range(1, 4000));
        match rng.below(8) {
            0 | 1 => {
                let length = ms(rng.log_range(setup.lease_ms / 2, setup.lease_ms * 10));
                timeline.extend(
                    (0..setup.replica_count)
                        .map(|host| (fault_at, Fault::StandbyHangs { host, duration: length })),
                );
            }
            2 => {
                timeline.push((fault_at, Fault::PrimaryDiskFails { duration: ms(rng.log_range(50, 20_000)) }))
            }
            3 => timeline.push((
                fault_at,
                Fault::PowerLoss {
                    host: rng.index(setup.replica_count),
                    back_after: Some(ms(rng.log_range(50, 20_000))),
                },
            )),
            4 | 5 => {
                let kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]);
                draw_fault(rng, setup, fault_at, kind, timeline);
            }
            _ => {}
        }
    }
    if rng.chance(300) {
        crate::sim::guests::add_guest_faults(rng, setup, begin, length, timeline);
    }
}

/// The primary's disk fails, often at about the same time as another fault.
pub(super) fn disk_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 4) {
        let at = begin + rng.below(length);
        timeline.push((at, Fault::PrimaryDiskFails { duration: ms(rng.log_range(50, 20_000)) }));
        if rng.chance(600) {
            let lead_time = ms(rng.below(setup.lease_ms * 2)).min(at - begin);
            replica_failures(rng, setup, at - lead_time, ms(setup.lease_ms * 3), timeline);
        }
    }
}

/// Adds a random mix of power losses, hanging standbys, moves, partitions and lost replicas.
pub(super) fn replica_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let lease = setup.lease_ms;
    for _ in 0..rng.range(1, 7) {
        let at = begin + rng.below(length);
        let host = rng.index(setup.host_count);
        match rng.below(12) {
            // Nearly all hosts lose their power at about the same time, and return one by one.
            0..=2 => {
                for host in (0..setup.host_count).filter(|_| rng.chance(850)).collect::<Vec<_>>() {
                    let at = at + ms(rng.log_range(1, lease * 4));
                    timeline.push((
                        at,
                        Fault::PowerLoss { host, back_after: Some(ms(rng.log_range(50, 30_000))) },
                    ));
                }
            }
            // One host after the other loses its power.
            3..=4 => {
                let mut at = at;
                for _ in 0..rng.range(2, 4) {
                    let host = rng.index(setup.replica_count);
                    timeline.push((
                        at,
                        Fault::PowerLoss { host, back_after: Some(ms(rng.log_range(50, 20_000))) },
                    ));
                    at += ms(rng.log_range(lease / 4, lease * 12));
                }
            }
            5..=6 => {
                let length = ms(rng.log_range(lease / 2, lease * 10));
                timeline.push((
                    at,
                    Fault::StandbyHangs { host: rng.index(setup.replica_count), duration: length },
                ));
                let kind = rng.pick(&[1, 2, 3, 3, 4, 5, 7]);
                let fault_at = at + ms(rng.below(lease * 3));
                draw_fault(rng, setup, fault_at, kind, timeline);
            }
            7 => {
                let to = rng.chance(500).then(|| rng.index(setup.replica_count));
                timeline.push((at, Fault::OperatorMoves { issued_on: host, workload: 0, to }));
            }
            8 => {
                let duration = ms(rng.log_range(lease / 4, lease * 8));
                add_partition(rng, setup, at, duration, timeline);
                let downtime = ms(rng.log_range(20, lease * 2));
                let crash = Fault::AgentCrash { host, downtime, after_actions: rng.index(6) };
                timeline.push((at + ms(rng.below(lease)), crash));
            }
            9 => {
                let host = rng.index(setup.replica_count);
                if rng.chance(500) {
                    timeline.push((at, Fault::ReplicaRemoved { host }));
                    continue;
                }
                timeline.push((at, Fault::ReplicaLost { host }));
                timeline
                    .push((at, Fault::PowerLoss { host, back_after: Some(ms(rng.log_range(50, 20_000))) }));
            }
            _ => {
                let kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]);
                draw_fault(rng, setup, at, kind, timeline);
            }
        }
    }
}

/// Operators replace the data, and hosts fail at about the same time.
pub(super) fn data_replacements(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 5) {
        let at = begin + rng.below(length);
        let host = rng.index(setup.replica_count);
        match rng.below(8) {
            0..=2 => timeline.push((at, Fault::DataReplaced { replacement: DataReplacement::Restore, host })),
            3 => {
                timeline.push((at, Fault::DataReplaced { replacement: DataReplacement::FailedRestore, host }))
            }
            4 => timeline.push((at, Fault::DataReplaced { replacement: DataReplacement::Setup, host })),
            5 => timeline.push((at, Fault::OperatorRebuilds { host })),
            _ => lose_primary_and_accept_loss(rng, setup, at, host, timeline),
        }
        let fault_at = at + ms(rng.log_range(100, 8000));
        match rng.below(4) {
            0 => timeline
                .push((fault_at, Fault::PrimaryLosesPower { back_after: ms(rng.log_range(500, 30_000)) })),
            1 => replica_failures(rng, setup, fault_at, ms(setup.lease_ms * 3), timeline),
            2 => cut_power_of_all_hosts(rng, setup, fault_at, timeline),
            _ => {}
        }
    }
    if rng.chance(400) {
        replica_failures(rng, setup, begin, length, timeline);
    }
}

/// The primary stops waiting for the standby on `host`, and then fails. An operator accepts the data loss on
/// `host`, and afterwards all hosts may lose power.
fn lose_primary_and_accept_loss(
    rng: &mut Rng,
    setup: &ClusterSetup,
    at: Micros,
    host: usize,
    timeline: &mut FaultTimeline,
) {
    let lost_at = at + ms(2000 + setup.lease_ms);
    timeline.push((at, Fault::StandbyHangs { host, duration: lost_at - at }));
    timeline.push((lost_at, Fault::PrimaryLosesPower { back_after: ms(rng.log_range(5000, 30_000)) }));
    let accepted_at = lost_at + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 4));
    timeline.push((accepted_at, Fault::OperatorAcceptsLoss { host }));
    if rng.chance(600) {
        let later = accepted_at + ms(rng.log_range(200, 3000));
        cut_power_of_all_hosts(rng, setup, later, timeline);
    }
}

fn cut_power_of_all_hosts(rng: &mut Rng, setup: &ClusterSetup, at: Micros, timeline: &mut FaultTimeline) {
    let back_after = ms(rng.log_range(50, 5000));
    timeline.extend(
        (0..setup.host_count).map(|host| (at, Fault::PowerLoss { host, back_after: Some(back_after) })),
    );
}

/// A host and its BMC stop responding for about `standby_timeout`. The primary often loses power just before
/// the host returns.
pub(super) fn silent_standby(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 3) {
        let at = begin + rng.below(length / 2);
        let host = rng.index(setup.replica_count);
        let silence = ms(rng.range(6000, 22_000));
        let end = at + silence;
        timeline.push((at, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
        timeline.push((at, Fault::IsolationModeChanges { host, mode: BmcMode::Dead }));
        if rng.chance(300) {
            timeline.push((at, Fault::Freeze { host, duration: silence }));
        } else {
            cut_off_host(rng, setup, host, (at, end), timeline);
        }
        if rng.chance(400) {
            let downtime = ms(rng.log_range(20, 3000));
            timeline.push((at + rng.below(silence), Fault::AgentCrash { host, downtime, after_actions: 0 }));
        }
        if rng.chance(400) {
            // Heartbeats from before the silence arrive after it.
            for sender in (0..setup.host_count).filter(|other| *other != host) {
                let delay = silence + ms(rng.below(2000));
                timeline.push((
                    at.saturating_sub(ms(500)),
                    Fault::HeartbeatEcho { host: sender, duration: ms(1000), delay },
                ));
            }
        }
        if rng.chance(700) {
            let back_after = ms(rng.log_range(2000, 30_000));
            timeline.push((end - ms(rng.log_range(1, 5000)), Fault::PrimaryLosesPower { back_after }));
        }
        if rng.chance(200) {
            timeline.push((
                at + rng.below(silence),
                Fault::StandbyTimeoutChanges { timeout_ms: rng.pick(&[0, 10_000, 15_000]) },
            ));
        }
        if rng.chance(400) {
            let kind = rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 12]);
            let fault_at = at + rng.below(silence);
            draw_fault(rng, setup, fault_at, kind, timeline);
        }
    }
    if rng.chance(300) {
        replica_failures(rng, setup, begin, length, timeline);
    }
}

/// Cuts one host off from the others, and often from the witness. Now and then all other hosts lose the
/// witness instead.
fn cut_off_host(
    rng: &mut Rng,
    setup: &ClusterSetup,
    host: usize,
    (from, until): (Micros, Micros),
    timeline: &mut FaultTimeline,
) {
    let loses_witness = rng.chance(700);
    let others_lose_witness = rng.chance(200);
    for (at, cut) in [(from, true), (until, false)] {
        for other in (0..setup.host_count).filter(|other| *other != host) {
            timeline.push((at, Fault::OneWayCut { from: host, to: other, is_cut: cut }));
            timeline.push((at, Fault::OneWayCut { from: other, to: host, is_cut: cut }));
            if setup.has_witness && others_lose_witness {
                timeline.push((at, Fault::WitnessLinkCut { host: other, is_cut: cut }));
            }
        }
        if setup.has_witness && loses_witness {
            timeline.push((at, Fault::WitnessLinkCut { host, is_cut: cut }));
        }
    }
}
