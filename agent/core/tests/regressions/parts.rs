//! A workload of which a part ends while the others run.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::record::{self, Event, WorkloadState};
use palisade_proto::message::Placement;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, life};

const W: WorkloadId = WorkloadId(0);

/// Host a runs the workload.
fn running() -> Bench {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    lives(&mut bench, 2_500);
    bench.report(WorkloadReport::Started);
    lives(&mut bench, 500);
    assert!(bench.last_heartbeat().is_running(W) && bench.acts == [(W, WorkloadAction::Start)]);
    bench
}

fn lives(bench: &mut Bench, ms: u64) {
    bench.live(ms, &[life(1, 1), life(2, 1)]);
}

fn a_part_ends(bench: &mut Bench) {
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 (systemd db.service) has stopped".to_owned(),
    )));
}

fn intents(bench: &Bench) -> usize {
    bench.recorded(|event| matches!(event, Event::StartIntended { .. }))
}

/// It is one failure, and the third one gives the workload to another host.
#[test]
fn a_part_that_ends_starts_again_in_place() {
    let mut bench = running();
    for failure in 1..=2 {
        a_part_ends(&mut bench);
        assert_eq!(bench.acts[failure..], [(W, WorkloadAction::Start)]);
        assert_eq!(intents(&bench), 1 + failure, "SAFE-5: recorded before");
        lives(&mut bench, 500);
        assert!(
            bench.last_heartbeat().busy_workloads.contains(W) && !bench.last_heartbeat().is_running(W),
            "it stays here, and does not serve"
        );
        let part = "part 2 (systemd db.service)".to_owned();
        bench.report(WorkloadReport::PartStarting(part.clone()));
        assert_eq!(
            bench.engine.status(Time(bench.now)).workloads.remove(0).starting_part,
            Some(part.clone())
        );
        let told = |event: &Event| matches!(event, Event::Workload(record::Workload { detail, .. }) if *detail == part);
        assert_eq!(bench.recorded(told), failure);
        bench.report(WorkloadReport::Started);
        lives(&mut bench, 500);
        assert!(bench.last_heartbeat().is_running(W) && bench.acts.len() == 1 + failure);
        let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
        let expected = format!("part 2 (systemd db.service) has stopped (failure {failure})");
        assert_eq!((status.last_failure, status.starting_part), (Some(expected), None));
    }
    a_part_ends(&mut bench);
    assert_eq!(bench.acts[3..], [(W, WorkloadAction::Stop)], "the other parts end as they want to");
    assert!(bench.has_alarm("workload w0 failed 3 times on a: part 2 (systemd db.service) has stopped."));
    bench.report(WorkloadReport::KilledAfterFailedStop("part 1: exit status 1".to_owned()));
    let killed = bench.engine.status(Time(bench.now)).workloads.remove(0).last_failure.unwrap();
    assert!(killed.ends_with("could not be stopped: part 1: exit status 1"), "{killed}");
    lives(&mut bench, 500);
    let elsewhere = Placement { workload: W, target: life(1, 1) };
    assert!(
        bench.last_heartbeat().refused_workloads.contains(W)
            && bench.last_heartbeat().placements.contains(&elsewhere)
    );
    assert_eq!(
        bench.recorded(|event| matches!(
            event,
            Event::Workload(record::Workload { state: WorkloadState::Failed, .. })
        )),
        3
    );
    bench.wait(600_000);
    assert_eq!(bench.engine.status(Time(bench.now)).workloads.remove(0).last_failure, None);
}

/// SAFE-5: "Intent is durable before [...] a workload start"; SAFE-3: "A host that is not quorate starts nothing".
#[test]
fn safe_5_a_part_waits_for_the_disk_and_starts_only_where_a_start_is_allowed() {
    let fails = |bench: &mut Bench| {
        bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
        bench.drain();
    };
    let is_stopped = |bench: &mut Bench| {
        let (reason, by) = ("an upgrade".to_owned(), "root".to_owned());
        let stop = OrderRequest::SetDesiredState { workload: W, should_run: false, reason, ordered_by: by };
        bench.engine.handle_request(stop, Time(bench.now)).unwrap();
        bench.drain();
    };
    let waits: [fn(&mut Bench); 4] = [|_| {}, fails, is_stopped, |bench| bench.wait(5_000)];
    for (then, act) in waits.into_iter().zip([
        WorkloadAction::Start,
        WorkloadAction::Stop,
        WorkloadAction::Stop,
        WorkloadAction::Kill,
    ]) {
        let mut bench = running();
        bench.disk_hangs = true;
        a_part_ends(&mut bench);
        assert_eq!((bench.acts.len(), bench.waiting.len()), (1, 1), "the intent is on its way");
        then(&mut bench);
        bench.release_disk();
        assert_eq!(bench.acts[1..], [(W, act)]);
    }
    // Known beforehand: nothing is intended.
    let mut bench = running();
    fails(&mut bench);
    a_part_ends(&mut bench);
    assert_eq!((&bench.acts[1..], intents(&bench)), ([(W, WorkloadAction::Stop)].as_slice(), 1));
}

/// Its driver tries again and again to end the rest.
#[test]
fn a_failed_start_that_cannot_be_ended_is_said_to_be_unknown() {
    let mut bench = running();
    a_part_ends(&mut bench);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown(
        "it has not been stopped completely yet".to_owned(),
    )));
    assert_eq!(bench.engine.status(Time(bench.now)).workloads.remove(0).local_state.name(), "unknown");
    lives(&mut bench, 500);
    assert!(bench.last_heartbeat().busy_workloads.contains(W), "SAFE-1");
}

#[test]
fn a_start_that_is_killed_is_no_longer_said_to_start_a_part() {
    let mut bench = running();
    a_part_ends(&mut bench);
    bench.report(WorkloadReport::PartStarting("part 2 (systemd db.service)".to_owned()));
    bench.wait(5_000);
    assert_eq!(bench.acts[2..], [(W, WorkloadAction::Kill)]);
    let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
    assert_eq!((status.local_state.name(), status.starting_part), ("stopping", None));
}

/// SAFE-1: the agent has not started it here.
#[test]
fn what_runs_in_part_on_another_host_is_ended() {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    a_part_ends(&mut bench);
    assert_eq!(bench.acts, [(W, WorkloadAction::Kill)]);
    assert!(bench.has_alarm("workload w0 is killed on a, because the agent did not start it"));
}
