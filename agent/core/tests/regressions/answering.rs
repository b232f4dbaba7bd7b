//! A workload that runs and does not answer its check.

use palisade_core::action::{ServiceHealth, WorkloadAction, WorkloadReport};
use palisade_core::record::{self, Event, WorkloadChangeReason, WorkloadState};
use palisade_proto::message::{Placement, VoteGrant};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, life};

const W: WorkloadId = WorkloadId(0);
const RESTART: (WorkloadId, WorkloadAction) = (W, WorkloadAction::Restart { first_part: 1 });

/// Host a runs the workload, which answers.
fn running() -> Bench {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    lives(&mut bench, 2_500);
    started(&mut bench);
    bench.acts.clear();
    bench
}

fn started(bench: &mut Bench) {
    bench.report(WorkloadReport::Started);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    lives(bench, 500);
}

fn lives(bench: &mut Bench, ms: u64) {
    bench.live(ms, &[life(1, 1), life(2, 1)]);
}

/// Time passes, and no other host takes the workload.
fn lives_alone(bench: &mut Bench, ms: u64) {
    lives_beside(bench, ms, 1);
}

/// As [`lives_alone`], beside agents that read this version of heartbeats.
fn lives_beside(bench: &mut Bench, ms: u64, version: u8) {
    for _ in 0..ms / 250 {
        bench.wait(250);
        for member in [life(1, 1), life(2, 1)] {
            let mut word = bench.word(member, bench.now * 1000, &[life(1, 1), life(2, 1)]);
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            word.refused_workloads.insert(W);
            word.max_wire_version = version;
            bench.hear(word);
        }
    }
}

fn hangs(bench: &mut Bench, answered: bool) {
    let why = "the http check failed: no answer".to_owned();
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 1,
        reason: why,
        has_answered: answered,
    }));
}

fn elsewhere(bench: &Bench) -> bool {
    let other = Placement { workload: W, target: life(1, 1) };
    bench.last_heartbeat().refused_workloads.contains(W) && bench.last_heartbeat().placements.contains(&other)
}

#[test]
fn a_service_that_hangs_starts_again_in_place_and_the_third_time_elsewhere() {
    let mut bench = running();
    for time in 1..=2 {
        hangs(&mut bench, true);
        assert_eq!(bench.acts, vec![RESTART; time]);
        let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
        assert_eq!(status.last_failure, Some(format!("the http check failed: no answer (failure {time})")));
        started(&mut bench);
        assert!(bench.last_heartbeat().is_running(W));
    }
    hangs(&mut bench, true);
    assert_eq!(bench.acts[2..], [(W, WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    lives(&mut bench, 500);
    assert!(elsewhere(&bench));
    let answers = |event: &Event| {
        matches!(
            event,
            Event::Workload(record::Workload { reason: Some(WorkloadChangeReason::ChecksPass), .. })
        )
    };
    assert_eq!(bench.recorded(answers), 3, "for the time that it took");
}

#[test]
fn a_start_in_place_that_fails_is_enough() {
    for fails in [false, true] {
        let mut bench = running();
        hangs(&mut bench, true);
        if fails {
            bench.report(WorkloadReport::StartFailed("exit status 1".to_owned()));
        } else {
            // It starts, and does not answer in its time.
            bench.report(WorkloadReport::Started);
            hangs(&mut bench, false);
            assert_eq!(bench.acts[1..], [(W, WorkloadAction::Stop)]);
            bench.report(WorkloadReport::Stopped);
        }
        lives(&mut bench, 500);
        assert!(elsewhere(&bench), "{fails}");
    }
}

/// Another move would only end it once more.
#[test]
fn a_service_that_answers_on_no_host_stays_and_is_tried_again() {
    let mut bench = running();
    lives_alone(&mut bench, 500);
    let alarm = "workload w0 runs on a, but does not answer, and no other host can take it over";
    hangs(&mut bench, false);
    assert!(bench.acts.is_empty() && bench.has_alarm(alarm));
    lives(&mut bench, 500);
    assert!(bench.acts.is_empty(), "a host that has tried may refuse it no more");
    lives_alone(&mut bench, 600_000);
    assert_eq!(bench.acts, [RESTART]);
    bench.report(WorkloadReport::Started);
    hangs(&mut bench, false);
    lives_alone(&mut bench, 610_000);
    assert!(bench.acts.len() == 1 && bench.has_alarm(alarm), "each time after twice as long");
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    assert!(!bench.has_alarm(alarm));
    // One that has answered since its start is worth a start, however often it hangs.
    for time in 2..=5 {
        hangs(&mut bench, true);
        assert_eq!(bench.acts, vec![RESTART; time]);
        bench.report(WorkloadReport::Started);
        bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
        lives_alone(&mut bench, 500);
    }
}

/// The other hosts are drained, and one of them has given the workload to this one.
#[test]
fn a_service_that_has_never_answered_goes_back_to_a_drained_host() {
    let mut bench = running();
    lives_beside(&mut bench, 500, HEARTBEAT_VERSION);
    for host in [1, 2] {
        let (host, reason, by) = (life(host, 1).host, "a new disk".to_owned(), "root".to_owned());
        let drain =
            palisade_core::action::OrderRequest::SetDrain { host, drain: true, reason, ordered_by: by };
        bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    }
    lives_beside(&mut bench, 500, HEARTBEAT_VERSION);
    hangs(&mut bench, false);
    assert_eq!(bench.acts, [(W, WorkloadAction::Stop)]);
    // They cannot take it after all, so it starts here again, and is then left to itself.
    bench.report(WorkloadReport::Stopped);
    lives_beside(&mut bench, 11_000, HEARTBEAT_VERSION);
    bench.report(WorkloadReport::Started);
    hangs(&mut bench, false);
    assert_eq!(bench.acts[1..], [(W, WorkloadAction::Start)]);
}

/// SAFE-5: "Intent is durable before [...] a workload start"; SAFE-3: "A host that is not quorate starts nothing".
#[test]
fn safe_3_and_5_a_restart_in_place_is_a_start() {
    let mut bench = running();
    bench.disk_hangs = true;
    hangs(&mut bench, true);
    assert_eq!((bench.acts.len(), bench.waiting.len()), (0, 1), "the intent is on its way");
    bench.release_disk();
    assert_eq!(bench.acts, [RESTART]);

    // It was lost while the disk took its time, or before: nothing is done until it is back.
    for hangs_first in [true, false] {
        let mut bench = running();
        bench.disk_hangs = hangs_first;
        if hangs_first {
            hangs(&mut bench, true);
        }
        bench.wait(1_300);
        assert!(!bench.engine.is_quorate(Time(bench.now)));
        if hangs_first {
            bench.release_disk();
        } else {
            hangs(&mut bench, true);
        }
        assert!(bench.acts.is_empty(), "{:?}", bench.acts);
        lives(&mut bench, 500);
        assert_eq!(bench.acts, [RESTART]);
    }
}

/// What is asked of it counts, and not what was seen before.
#[test]
fn what_was_seen_before_a_stop_says_nothing() {
    let mut bench = running();
    bench.engine.handle_leave("an upgrade", Time(bench.now));
    bench.drain();
    let acts = bench.acts.len();
    hangs(&mut bench, true);
    lives(&mut bench, 200);
    assert!(!bench.acts[acts..].contains(&RESTART));
    let failed = |event: &Event| {
        matches!(event, Event::Workload(record::Workload { state: WorkloadState::Failed, .. }))
    };
    assert_eq!(bench.recorded(failed), 0);
}
