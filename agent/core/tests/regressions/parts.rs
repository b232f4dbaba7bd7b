//! Tests workloads of which one part stops while the others keep running. A *part* is a service, a mount or a
//! virtual IP.
//!
//! The stopped part is started again on the same host, under the same rules as any other start. The engine
//! under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-5, or the test prefix `safe_5`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::record::{self, Event, WorkloadState};
use palisade_proto::message::Placement;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, HOST_B, incarnation, peers};

const WORKLOAD: WorkloadId = WorkloadId(0);

/// Returns a test bench in which host a runs the workload.
fn with_running_workload() -> Bench {
    let mut bench = Bench::new(3, "", &peers());
    run_for(&mut bench, 2_500);
    bench.report(WorkloadReport::Started);
    run_for(&mut bench, 500);
    assert!(
        bench.last_heartbeat().is_running(WORKLOAD)
            && bench.workload_actions == [(WORKLOAD, WorkloadAction::Start)]
    );
    bench
}

fn run_for(bench: &mut Bench, ms: u64) {
    bench.run_with_peers(ms, &peers());
}

fn report_stopped_part(bench: &mut Bench) {
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 (systemd db.service) has stopped".to_owned(),
    )));
}

fn start_intent_count(bench: &Bench) -> usize {
    bench.count_events(|event| matches!(event, Event::StartIntended { .. }))
}

/// Each stop of a part counts as a failure, and the third one moves the workload to another host.
#[test]
fn a_stopped_part_restarts_in_place() {
    let mut bench = with_running_workload();
    for failure in 1..=2 {
        report_stopped_part(&mut bench);
        assert_eq!(bench.workload_actions[failure..], [(WORKLOAD, WorkloadAction::Start)]);
        assert_eq!(
            start_intent_count(&bench),
            1 + failure,
            "SAFE-5: the intent is recorded before the start"
        );
        run_for(&mut bench, 500);
        assert!(
            bench.last_heartbeat().busy_workloads.contains(WORKLOAD)
                && !bench.last_heartbeat().is_running(WORKLOAD),
            "the workload stays on this host, but is not reported as running"
        );
        let part = "part 2 (systemd db.service)".to_owned();
        bench.report(WorkloadReport::PartStarting(part.clone()));
        assert_eq!(
            bench.engine.status(Time(bench.now)).workloads.remove(0).starting_part,
            Some(part.clone())
        );
        let mentions_part = |event: &Event| {
            matches!(event, Event::Workload(record::Workload { detail, .. })
                if *detail == part)
        };
        assert_eq!(bench.count_events(mentions_part), failure);
        bench.report(WorkloadReport::Started);
        run_for(&mut bench, 500);
        assert!(bench.last_heartbeat().is_running(WORKLOAD) && bench.workload_actions.len() == 1 + failure);
        let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
        let expected = format!("part 2 (systemd db.service) has stopped (failure {failure})");
        assert_eq!((status.last_failure, status.starting_part), (Some(expected), None));
    }
    report_stopped_part(&mut bench);
    assert_eq!(
        bench.workload_actions[3..],
        [(WORKLOAD, WorkloadAction::Stop)],
        "the other parts are stopped gracefully"
    );
    assert!(bench.has_alarm("workload w0 failed 3 times on a: part 2 (systemd db.service) has stopped."));
    bench.report(WorkloadReport::KilledAfterFailedStop("part 1: exit status 1".to_owned()));
    let last_failure = bench.engine.status(Time(bench.now)).workloads.remove(0).last_failure.unwrap();
    assert!(last_failure.ends_with("could not be stopped: part 1: exit status 1"), "{last_failure}");
    run_for(&mut bench, 500);
    let on_b = Placement { workload: WORKLOAD, target: incarnation(HOST_B, 1) };
    assert!(
        bench.last_heartbeat().refused_workloads.contains(WORKLOAD)
            && bench.last_heartbeat().placements.contains(&on_b)
    );
    assert_eq!(
        bench.count_events(|event| matches!(
            event,
            Event::Workload(record::Workload { state: WorkloadState::Failed, .. })
        )),
        3
    );
    bench.advance(600_000);
    assert_eq!(bench.engine.status(Time(bench.now)).workloads.remove(0).last_failure, None);
}

/// A start waits until it has been recorded in the journal, the host's audit log (SAFE-5), and needs a quorum
/// (SAFE-3).
#[test]
fn safe_5_a_part_restarts_only_with_an_audit_record_and_a_quorum() {
    let fail_journal = |bench: &mut Bench| {
        bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
        bench.process_actions();
    };
    let order_stop = |bench: &mut Bench| {
        let reason = "an upgrade".to_owned();
        let ordered_by = "root".to_owned();
        let stop =
            OrderRequest::SetDesiredState { workload: WORKLOAD, should_run: false, reason, ordered_by };
        bench.engine.handle_request(stop, Time(bench.now)).unwrap();
        bench.process_actions();
    };
    let interruptions: [fn(&mut Bench); 4] = [|_| {}, fail_journal, order_stop, |bench| bench.advance(5_000)];
    for (interrupt, expected) in interruptions.into_iter().zip([
        WorkloadAction::Start,
        WorkloadAction::Stop,
        WorkloadAction::Stop,
        WorkloadAction::Kill,
    ]) {
        let mut bench = with_running_workload();
        bench.disk_hangs = true;
        report_stopped_part(&mut bench);
        assert_eq!(
            (bench.workload_actions.len(), bench.pending_records.len()),
            (1, 1),
            "the restart waits until its intent is on disk"
        );
        interrupt(&mut bench);
        bench.release_disk();
        assert_eq!(bench.workload_actions[1..], [(WORKLOAD, expected)]);
    }

    // If the journal has failed beforehand, no start is attempted.
    let mut bench = with_running_workload();
    fail_journal(&mut bench);
    report_stopped_part(&mut bench);
    assert_eq!(
        (&bench.workload_actions[1..], start_intent_count(&bench)),
        ([(WORKLOAD, WorkloadAction::Stop)].as_slice(), 1)
    );
}

/// After a failed start, the driver reports an unknown state while it keeps trying to stop the remaining
/// parts.
#[test]
fn a_workload_has_an_unknown_state_until_its_failed_start_is_cleaned_up() {
    let mut bench = with_running_workload();
    report_stopped_part(&mut bench);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown(
        "it has not been stopped completely yet".to_owned(),
    )));
    assert_eq!(bench.engine.status(Time(bench.now)).workloads.remove(0).local_state.name(), "unknown");
    run_for(&mut bench, 500);
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD), "SAFE-1");
}

#[test]
fn the_status_shows_no_starting_part_after_the_workload_is_killed() {
    let mut bench = with_running_workload();
    report_stopped_part(&mut bench);
    bench.report(WorkloadReport::PartStarting("part 2 (systemd db.service)".to_owned()));
    bench.advance(5_000);
    assert_eq!(bench.workload_actions[2..], [(WORKLOAD, WorkloadAction::Kill)]);
    let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
    assert_eq!((status.local_state.name(), status.starting_part), ("stopping", None));
}

/// The agent has not started the workload here, so it may also run on another host (SAFE-1).
#[test]
fn a_partly_running_workload_that_the_agent_did_not_start_is_killed() {
    let mut bench = Bench::new(3, "", &peers());
    report_stopped_part(&mut bench);
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Kill)]);
    assert!(bench.has_alarm("workload w0 is killed on a, because the agent did not start it"));
}
