//! Plots in which fencing by power is slow or fails, so that the cluster has to wait, or rely on isolation or
//! watchdogs.
//!
//! Each function adds faults to a timeline. The numbers for `kind` are explained at [`draw_fault`].

use super::super::faults::{BmcMode, Fault, FaultTimeline};
use super::super::timeline::{draw_fault, maybe_fail_isolation_device};
use super::super::{ClusterSetup, Micros, Rng, ms};
use super::network::isolate;

/// Makes fences outlast the faults that triggered them, by late execution, late answers and failing journals.
pub(super) fn slow_fences(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for host in 0..setup.host_count {
        if rng.chance(700) {
            let delay = ms(rng.log_range(20, 12_000));
            let mode = rng.pick(&[
                BmcMode::Healthy(delay),
                BmcMode::ActsLate(delay),
                BmcMode::AnswersLost(delay),
                BmcMode::SometimesUnknown,
                BmcMode::ActsTwice(delay),
            ]);
            timeline.push((begin, Fault::BmcModeChanges { host, mode }));
        }
        if rng.chance(200) {
            timeline.push((begin, Fault::JournalFails { host, fails: true }));
            timeline.push((begin + rng.below(length), Fault::JournalFails { host, fails: false }));
        }
    }
    for _ in 0..rng.range(1, 4) {
        let kind = rng.pick(&[1, 2, 3, 3, 4, 7]);
        let at = begin + rng.below(length);
        draw_fault(rng, setup, at, kind, timeline);
    }
}

/// Silences the hosts in turn. Each host returns before its power-off takes effect, and then loses contact
/// with the host that sent that order.
pub(super) fn alternating_fences(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    _: Micros,
    timeline: &mut FaultTimeline,
) {
    let (mut at, first) = (begin, rng.index(setup.host_count));
    for turn in 0..rng.range(2, 5) as usize {
        let host = (first + turn) % setup.host_count;
        let length = ms(setup.suspect_ms + rng.below(setup.grace_ms));
        match rng.below(4) {
            0 => isolate(setup, at, at + length, host, timeline),
            1 => {
                timeline.push((at, Fault::AgentCrash { host, downtime: length, after_actions: rng.index(6) }))
            }
            _ => timeline.push((at, Fault::Freeze { host, duration: length })),
        }
        if rng.chance(200) {
            let host = rng.index(setup.host_count);
            timeline.push((
                at + rng.below(length),
                Fault::AgentCrash { host, downtime: ms(50), after_actions: rng.index(6) },
            ));
        }
        at = (at + length + rng.below(ms(setup.lease_ms * 3))).saturating_sub(ms(setup.lease_ms));
    }
}

/// Hosts freeze or are cut off while their BMCs fail, and later return without a reboot.
pub(super) fn cut_off_with_bmc(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 4) {
        let (host, at) = (rng.index(setup.host_count), begin + rng.below(length));
        let duration = ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20));
        let mode = rng.pick(&[
            BmcMode::Dead,
            BmcMode::Refusing,
            BmcMode::SometimesUnknown,
            BmcMode::AcksWithoutActing,
        ]);
        timeline.push((at, Fault::BmcModeChanges { host, mode }));
        maybe_fail_isolation_device(rng, setup, at, host, timeline);
        if rng.chance(600) {
            timeline.push((at + ms(1), Fault::Freeze { host, duration }));
        } else {
            isolate(setup, at, at + duration, host, timeline);
        }
        if rng.chance(300) {
            let (kind, later) = (rng.below(13), at + rng.below(duration));
            draw_fault(rng, setup, later, kind, timeline);
        }
    }
}

/// A host is isolated because its BMC fails. The coordinator is then cut off, possibly before it can announce
/// the proof.
pub(super) fn lost_proof(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let at = begin + rng.below(length);
    // Host 0 is the coordinator, so the victim must be another host.
    let victim = 1 + rng.index(setup.host_count - 1);
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing]);
    timeline.push((at, Fault::BmcModeChanges { host: victim, mode }));
    let suspected_at = at + ms(setup.suspect_ms);
    let duration = ms(setup.suspect_ms + rng.below(setup.lease_ms * 3));
    timeline.push((at + 1, Fault::Freeze { host: victim, duration }));
    let cut_at = suspected_at + rng.below(ms(setup.lease_ms));
    isolate(setup, cut_at, cut_at + ms(rng.range(setup.lease_ms, setup.lease_ms * 6)), 0, timeline);
}

/// A host is cut off and its BMC fails, so only its watchdog can prove it dead. Further faults delay the last
/// feed of that watchdog.
pub(super) fn watchdog_only(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    _: Micros,
    timeline: &mut FaultTimeline,
) {
    let (victim, timeout) = (rng.index(setup.host_count), ms(setup.watchdog_timeout_s.unwrap_or(0) * 1000));
    let mode = rng.pick(&[BmcMode::Dead, BmcMode::Refusing, BmcMode::SometimesUnknown]);
    timeline.push((0, Fault::BmcModeChanges { host: victim, mode }));
    // Sometimes the victim is cut off while it is still joining.
    let at = if rng.chance(300) { begin.saturating_sub(rng.below(ms(setup.lease_ms * 6))) } else { begin };
    isolate(setup, at, at + timeout * 5, victim, timeline);
    if setup.has_witness {
        timeline.push((at, Fault::WitnessLinkCut { host: victim, is_cut: true }));
        timeline.push((at + timeout * 5, Fault::WitnessLinkCut { host: victim, is_cut: false }));
    }
    if rng.chance(600) {
        let lead_time = ms(rng.below(setup.lease_ms * 2));
        let duration = timeout.saturating_sub(ms(rng.log_range(1, 1000)));
        timeline.push((
            (at + ms(setup.lease_ms)).saturating_sub(lead_time),
            Fault::FreezeAtFeed { host: victim, duration },
        ));
    }
    if rng.chance(400) {
        let downtime = ms(rng.log_range(20, setup.lease_ms * 4));
        let crash_at = at + rng.below(timeout);
        timeline.push((crash_at, Fault::AgentCrash { host: victim, downtime, after_actions: rng.index(6) }));
    }
    for _ in 0..rng.below(3) {
        // A host that is waiting for the watchdog to expire loses its quorum or freezes.
        let (host, fault_at) = (rng.index(setup.host_count), at + rng.below(timeout * 4));
        let duration = ms(rng.log_range(setup.lease_ms, setup.lease_ms * 6));
        if rng.chance(500) {
            isolate(setup, fault_at, fault_at + duration, host, timeline);
        } else {
            timeline.push((fault_at, Fault::Freeze { host, duration }));
        }
    }
}

/// A host is briefly silent or is fenced by an operator. Its BMC stops answering while it switches, and
/// another host is disturbed at the same time.
pub(in crate::sim) fn brief_silence(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let (host, at) = (rng.index(setup.host_count), begin + rng.below(length));
    let other = (host + 1 + rng.index(setup.host_count - 1)) % setup.host_count;
    let mut ordered_at = at;
    if rng.chance(300) {
        timeline.push((at, Fault::OperatorFences { issued_on: other, victim: host }));
    } else {
        ordered_at += ms(setup.suspect_ms + setup.fence_delay_ms);
        isolate(setup, at, ordered_at + ms(rng.log_range(100, setup.lease_ms * 4)), host, timeline);
    }
    let (from, stall_duration) =
        (at + rng.below(ordered_at - at + ms(setup.lease_ms)), ms(rng.log_range(200, 6000)));
    timeline.push((
        from,
        Fault::BmcModeChanges {
            host,
            mode: BmcMode::AnswersLost(ms(rng.log_range(5, setup.bmc_deadline_ms / 2))),
        },
    ));
    timeline.push((
        from.max(ordered_at) + stall_duration,
        Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) },
    ));
    let (fault_at, downtime) = (
        ordered_at + rng.below(stall_duration + ms(setup.bmc_behavior.power_off_ms)),
        ms(rng.log_range(20, setup.lease_ms * 2)),
    );
    match rng.below(6) {
        0 => timeline.push((fault_at, Fault::AgentRestart { host: other, downtime })),
        1 => timeline
            .push((fault_at, Fault::AgentCrash { host: other, downtime, after_actions: rng.index(6) })),
        2 => timeline.push((fault_at, Fault::Leave { host: other, back_after: Some(downtime) })),
        3 => timeline.push((fault_at, Fault::PowerLoss { host: other, back_after: Some(downtime) })),
        4 => {
            timeline.push((fault_at, Fault::WitnessLinkCut { host: other, is_cut: true }));
            timeline.push((fault_at + downtime, Fault::WitnessLinkCut { host: other, is_cut: false }));
        }
        _ => {}
    }
}
