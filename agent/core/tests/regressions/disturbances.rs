//! PROTOCOL, "Brief disturbances": what is done about silence, and what is not.

use palisade_core::action::{
    EngineAction, OrderRequest, ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::message::WitnessVerdict;
use palisade_proto::{Duration, Heartbeat, Incarnation, Time, WitnessAnswer, WorkloadId};

use crate::common::{Bench, WATCHDOG, WITNESS, life};
use crate::orders_under_way::live;

const DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";
const W0: WorkloadId = WorkloadId(0);

fn peers() -> [Incarnation; 2] {
    [life(1, 1), life(2, 1)]
}

/// Host a of three, which runs the workload, and has armed its watchdog if `tables` has one.
fn running(tables: &str) -> Bench {
    let mut bench = Bench::new(3, tables, &peers());
    pass(&mut bench, 3_000, &peers());
    bench.report(WorkloadReport::Started);
    if tables.contains(WATCHDOG) {
        bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    }
    pass(&mut bench, 500, &peers());
    assert_eq!(bench.acts, [(W0, WorkloadAction::Start)]);
    bench.acts.clear();
    bench
}

fn pass(bench: &mut Bench, ms: u64, members: &[Incarnation]) {
    live(bench, ms, members, DeviceReading::On, |_| ());
}

fn stands(bench: &Bench, code: AlarmCode) -> bool {
    bench.engine.status(Time(bench.now)).active_alarms().any(|alarm| alarm.code == code)
}

/// When such an action was last taken.
fn last(bench: &Bench, is_meant: fn(&EngineAction) -> bool) -> Option<u64> {
    bench.done.iter().rev().find(|(_, action)| is_meant(action)).map(|(at, _)| *at)
}

fn order(bench: &mut Bench, request: impl FnOnce(String, String) -> OrderRequest) -> bool {
    let outcome = bench.engine.handle_request(request("test".to_owned(), "root".to_owned()), Time(bench.now));
    bench.drain();
    outcome.is_ok()
}

#[test]
fn ce62_a_host_that_returns_in_time_leaves_one_record_and_its_workload_is_not_placed() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, DELAY, &peers());
    let runs_on_b =
        |word: &mut Heartbeat| word.busy_workloads = (word.from == b).then_some(W0).into_iter().collect();
    live(&mut bench, 3_000, &[b, c], DeviceReading::On, runs_on_b);
    bench.done.clear();
    live(&mut bench, 10_000, &[c], DeviceReading::On, runs_on_b);
    assert!(
        bench.engine.status(Time(bench.now)).hosts[1].fence_delay_remaining_ms.is_some_and(|ms| ms < 1_100)
    );
    live(&mut bench, 2_000, &[b, c], DeviceReading::On, runs_on_b);
    let is_of_view = |event: &Event| matches!(event, Event::View { .. } | Event::Quorum { .. });
    assert_eq!(bench.recorded(|event| !is_of_view(event)), 1, "{:?}", bench.done);
    assert!(bench.offs().is_empty() && bench.looks(1) >= 9);
}

#[test]
pub(crate) fn ce63_only_a_host_that_is_not_off_is_waited_for() {
    let ordered_after = |tables, reads| {
        let mut bench = running(tables);
        let lost = bench.now;
        while bench.offs().is_empty() {
            live(&mut bench, 50, &peers()[..1], reads, |word| {
                word.recently_heard = word.recently_heard.iter().chain(peers()).collect();
            });
        }
        bench.now - lost
    };
    assert_eq!(ordered_after(DELAY, DeviceReading::Off), ordered_after("", DeviceReading::Off));
    for reads in [DeviceReading::On, DeviceReading::Unknown] {
        assert!((11_000..11_300).contains(&ordered_after(DELAY, reads)));
    }
}

#[test]
pub(crate) fn ce63_a_link_that_flaps_raises_an_alarm_and_ends_in_a_fence() {
    let mut bench = running(DELAY);
    for returns in 0..4 {
        assert!(
            bench.offs().is_empty() && stands(&bench, AlarmCode::LinkFlaps) == (returns == 3),
            "{returns}"
        );
        pass(&mut bench, 9_000, &peers()[..1]);
        pass(&mut bench, 2_000, &peers());
    }
    assert_eq!(bench.offs(), [2]);
    assert!(bench.has_alarm("c (10.0.0.3)"));
}

#[test]
pub(crate) fn ce64_a_check_has_time_to_recover_from_a_disturbance() {
    let mut bench = running(DELAY);
    pass(&mut bench, 300_000, &[]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "its address is gone".to_owned(),
    )));
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 0,
        reason: "no route".to_owned(),
        has_answered: true,
    }));
    pass(&mut bench, 25_000, &peers());
    assert_eq!(bench.acts, []);
    pass(&mut bench, 6_000, &peers());
    assert_eq!(bench.acts, [(W0, WorkloadAction::Restart { first_part: 0 })]);
}

#[test]
pub(crate) fn ce65_the_watchdog_is_fed_without_a_quorum_as_long_as_all_members_have_heard() {
    for (is_heard, fed_for) in [(true, 58_000..61_100), (false, 0..1_100)] {
        let mut bench = running(WATCHDOG);
        let delayed = crate::common::cluster(3, &format!("{DELAY}{WATCHDOG}"));
        bench.engine.handle_reload(delayed, Time(bench.now)).unwrap();
        pass(&mut bench, 3_000, &peers()[..if is_heard { 2 } else { 1 }]);
        assert_eq!(bench.last_heartbeat().watchdog_bound, Duration::ms(32_300 + 60_600));
        let lost = bench.now;
        pass(&mut bench, 100_000, &[]);
        let fed =
            last(&bench, |action| matches!(action, EngineAction::FeedWatchdog)).unwrap().saturating_sub(lost);
        let killed = last(&bench, |action| matches!(action, EngineAction::Workload { .. })).unwrap() - lost;
        assert!(fed_for.contains(&fed) && killed.abs_diff(fed_for.end + 3_000) < 300, "{fed} {killed}");
    }
}

#[test]
pub(crate) fn ce65_a_bound_from_before_this_process_proves_nothing() {
    let [b, c] = peers();
    for is_delayed in [false, true] {
        let before = running(WATCHDOG);
        let mut old = before.word(c, 1, &[b]);
        let mut bench = Bench::start(
            before.cluster.clone(),
            StateFileContent::Found(Box::new(before.saved)),
            before.now + 100,
        );
        bench.wait(1_500);
        old.watchdog_bound = Duration::secs(20);
        if !is_delayed {
            old.echoes = bench.word(c, 1, &[]).echoes;
        }
        bench.hear(old);
        bench.live_in_view(200, &[b], &[b, c]);
        bench.live(25_000, &[b]);
        assert_eq!(bench.is_dead(c), !is_delayed);
    }
}

#[test]
fn ce66_a_watchdog_is_stopped_only_when_all_members_have_heard_that_it_proves_nothing() {
    let mut bench = running(WATCHDOG);
    let is_stopped =
        |bench: &Bench| last(bench, |action| matches!(action, EngineAction::DisarmWatchdog)).is_some();
    let awaited = |bench: &Bench| bench.engine.status(Time(bench.now)).disarm_unacknowledged_by;
    assert!(order(&mut bench, |reason, by| OrderRequest::SetDisarm {
        disarm_for: Duration::secs(100),
        reason,
        ordered_by: by
    }));
    pass(&mut bench, 500, &peers()[..1]);
    assert!(
        bench.last_heartbeat().watchdog_bound.0 == 0
            && !is_stopped(&bench)
            && awaited(&bench) == ["a", "b", "c"]
    );
    pass(&mut bench, 500, &peers());
    assert!(
        is_stopped(&bench)
            && bench.last_heartbeat().admin_orders.is_disarm_acknowledged
            && awaited(&bench) == ["b", "c"]
    );
    pass(&mut bench, 90_000, &[]);
    bench.done.clear();
    pass(&mut bench, 10_000, &peers());
    assert!(
        bench.acts.is_empty() && last(&bench, |action| matches!(action, EngineAction::ArmWatchdog)).is_some()
    );
}

#[test]
pub(crate) fn ce67_a_host_leaves_instead_of_being_reset_once_its_writes_have_ended() {
    let mut bench = running(WATCHDOG);
    pass(&mut bench, 4_500, &[]);
    let asked = |bench: &Bench| last(bench, |action| matches!(action, EngineAction::FlushDisks(_)));
    assert_eq!((bench.acts.as_slice(), asked(&bench)), ([(W0, WorkloadAction::Kill)].as_slice(), None));
    bench.report(WorkloadReport::Stopped);
    pass(&mut bench, 3_500, &[]);
    for (ended, leaves) in [(0, false), (asked(&bench).unwrap(), true)] {
        bench.engine.handle_flushed(Time(ended), Time(bench.now));
        bench.drain();
        assert_eq!(last(&bench, |action| matches!(action, EngineAction::DisarmWatchdog)).is_some(), leaves);
    }
}

#[test]
pub(crate) fn ce68_a_confirmation_that_the_witness_has_refuted_never_counts() {
    for (refused_for, counts) in [(15_000, true), (25_000, false)] {
        let b = life(1, 1);
        let mut bench = Bench::new(3, &format!("{DELAY}{WITNESS}"), &peers());
        pass(&mut bench, 3_000, &peers());
        pass(&mut bench, 3_000, &[]);
        bench.confirm(1).unwrap();
        for passed in (0..40_000).step_by(100) {
            bench.wait(100);
            let verdict = if passed < refused_for {
                WitnessVerdict::ElectorateMayBeAlive
            } else {
                WitnessVerdict::Granted
            };
            for ask in std::mem::take(&mut bench.asks) {
                let answer = WitnessAnswer {
                    witness_start_id: [1; 8],
                    seq: ask.seq,
                    requester: bench.me(),
                    request_seq: ask.seq,
                    verdict,
                };
                bench.engine.handle_witness_answer(&answer, Time(bench.now));
            }
            bench.drain();
            std::mem::take(&mut bench.orders)
                .iter()
                .for_each(|order| bench.answer(order, DeviceResponse::Reading(DeviceReading::On)));
        }
        assert_eq!(bench.is_dead(b), counts);
    }
}

#[test]
pub(crate) fn an_unmanaged_workload_is_left_alone_until_it_is_managed_again() {
    let mut bench = running("");
    let unmanage = |length| {
        move |reason, by| OrderRequest::SetUnmanaged {
            workload: W0,
            duration: length,
            reason,
            ordered_by: by,
        }
    };
    assert!(order(&mut bench, unmanage(Some(Duration::secs(10)))));
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 0,
        reason: "stopped".to_owned(),
        has_answered: true,
    }));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(!order(&mut bench, |reason, by| OrderRequest::Move {
        workload: W0,
        target_host: None,
        reason,
        ordered_by: by
    }));
    assert!(!order(&mut bench, |reason, by| OrderRequest::SetDesiredState {
        workload: W0,
        should_run: false,
        reason,
        ordered_by: by
    }));
    let (host, length) = (bench.me().host, Some(Duration::secs(10)));
    assert!(!order(&mut bench, |reason, by| OrderRequest::SetMaintenance {
        host,
        duration: length,
        reason,
        ordered_by: by
    }));
    assert!(stands(&bench, AlarmCode::WorkloadUnmanaged));
    pass(&mut bench, 11_000, &peers());
    assert!(stands(&bench, AlarmCode::UnmanagedOverdue) && !stands(&bench, AlarmCode::WorkloadUnmanaged));
    assert!(
        bench.acts.is_empty()
            && bench.last_heartbeat().is_running(W0)
            && bench.last_heartbeat().admin_orders.unmanaged.len() == 1
    );
    assert!(order(&mut bench, unmanage(None)));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    pass(&mut bench, 2_000, &peers());
    assert!(bench.acts == [(W0, WorkloadAction::Start)] && !stands(&bench, AlarmCode::UnmanagedOverdue));
}

#[test]
fn a_stopped_workload_waits_for_the_lost_host_that_ran_it() {
    let [b, c] = peers();
    for (lost, waits_for) in [(b, vec!["b"]), (c, vec![])] {
        let mut bench = Bench::new(3, DELAY, &peers());
        let runs_on_b =
            |word: &mut Heartbeat| word.busy_workloads = (word.from == b).then_some(W0).into_iter().collect();
        live(&mut bench, 3_000, &[b, c], DeviceReading::On, runs_on_b);
        pass(&mut bench, 3_000, &[if lost == b { c } else { b }]);
        assert!(order(&mut bench, |reason, by| OrderRequest::SetDesiredState {
            workload: W0,
            should_run: false,
            reason,
            ordered_by: by
        }));
        assert_eq!(bench.engine.status(Time(bench.now)).workloads[0].awaits_fencing_of, waits_for);
    }
}
