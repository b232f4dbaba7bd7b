//! Tests that a workload recovers without an operator after no host was able to run it.
//!
//! A host refuses a workload after three failed starts. If no other host can run it either, the host tries
//! again at growing intervals. A *drained* host normally hands its workloads over, but takes back those that
//! would otherwise stay down. The engine under test runs on host a, and the test plays the other hosts.

use palisade_core::action::{EngineAction, OrderRequest, WorkloadAction, WorkloadReport};
use palisade_proto::{Heartbeat, Time, WorkloadId};

use crate::common::{Bench, HOST_A, HOST_B, incarnation, peers};

const WORKLOAD: WorkloadId = WorkloadId(0);

/// Makes b refuse the workload. Host b is the only other host that may run it.
fn b_refuses(heartbeat: &mut Heartbeat) {
    if heartbeat.from == incarnation(HOST_B, 1) {
        heartbeat.refused_workloads.insert(WORKLOAD);
    }
}

impl Bench {
    fn start_times(&self) -> Vec<u64> {
        let starts = self.actions.iter().filter_map(|(time, action)| match action {
            EngineAction::Workload { action: WorkloadAction::Start, .. } => Some(*time),
            _ => None,
        });
        starts.collect()
    }

    /// Advances the clock while every start fails at once.
    fn run_with_failing_starts(&mut self, ms: u64, change: fn(&mut Heartbeat)) {
        let end = self.now + ms;
        while self.now < end {
            let before = self.start_times().len();
            self.advance(150);
            self.run_with_edited_peers(50, &peers(), change);
            if self.start_times().len() > before {
                self.report(WorkloadReport::StartFailed("the address is in use".to_owned()));
            }
        }
    }

    fn next_try_ms(&self) -> Option<u64> {
        self.engine.status(Time(self.now)).workloads.remove(0).retry_in_ms
    }
}

/// The cause may be temporary, such as an unavailable network share. Retrying lets the workload recover long
/// before the hosts' failure counts expire.
#[test]
fn a_workload_that_fails_on_every_host_is_retried_at_growing_intervals() {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_failing_starts(5_000, b_refuses);
    assert_eq!(bench.start_times().len(), 3);
    assert!(bench.has_alarm("If no other host can run the workload, a tries again 10 s after this failure"));
    assert!(bench.next_try_ms().is_some_and(|remaining_ms| (5_000..10_000).contains(&remaining_ms)));
    bench.run_with_failing_starts(240_000, b_refuses);
    let starts = bench.start_times();
    let pauses_secs: Vec<u64> = starts.windows(2).map(|pair| (pair[1] - pair[0]) / 1_000).collect();
    assert_eq!(pauses_secs, [0, 0, 10, 20, 40, 60, 60]);
    assert!(bench.has_alarm("workload w0 runs nowhere"), "{:?}", bench.engine.status(Time(bench.now)).alarms);

    // Host a does not retry while b can run the workload.
    bench.run_with_failing_starts(70_000, |_| ());
    assert_eq!((bench.start_times().len(), bench.next_try_ms()), (starts.len(), None));
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD));

    // Host b has failed too. The last failure on host a is older, so host a retries first.
    bench.run_with_edited_peers(500, &peers(), b_refuses);
    assert_eq!(bench.start_times().len(), starts.len() + 1);
    bench.report(WorkloadReport::Started);
    bench.run_with_edited_peers(500, &peers(), b_refuses);
    assert!(!bench.has_alarm("runs nowhere") && !bench.last_heartbeat().refused_workloads.contains(WORKLOAD));
}

/// A drain must not keep a workload down.
#[test]
fn a_workload_that_no_other_host_can_start_returns_to_the_drained_host() {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_edited_peers(11_000, &peers(), |_| ());
    bench.report(WorkloadReport::Started);
    bench.drain_host(HOST_A, true).unwrap();
    bench.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start), (WORKLOAD, WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    bench.run_with_edited_peers(5_000, &peers(), |_| ());
    assert!(
        bench.last_heartbeat().refused_workloads.contains(WORKLOAD),
        "b may need some time to start the workload"
    );

    // A brief refusal does not count, because the storage of b may come up a moment after its agent.
    bench.run_with_edited_peers(2_000, &peers(), b_refuses);
    bench.run_with_edited_peers(2_000, &peers(), |_| ());
    bench.run_with_edited_peers(2_500, &peers(), b_refuses);
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && bench.workload_actions.len() == 2);
    bench.run_with_edited_peers(1_000, &peers(), b_refuses);
    assert_eq!(bench.workload_actions[2..], [(WORKLOAD, WorkloadAction::Start)]);
    bench.report(WorkloadReport::Started);
    assert!(bench.has_alarm(
        "workload w0 should leave a (an operator drains this host), but no other host can run it"
    ));

    // Host b is repaired, so the drain continues.
    bench.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(bench.workload_actions[3..], [(WORKLOAD, WorkloadAction::Stop)]);
}

/// The workload runs on the drained host b, after it has failed on a. Host a keeps refusing the workload
/// until an operator reports a repair, so that the working instance is not stopped.
#[test]
fn a_workload_does_not_leave_a_drained_host_for_one_where_it_failed() {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_failing_starts(2_600, b_refuses);
    bench.drain_host(HOST_B, true).unwrap();
    let runs_on_b = |heartbeat: &mut Heartbeat| {
        if heartbeat.from == incarnation(HOST_B, 1) {
            heartbeat.busy_workloads.insert(WORKLOAD);
        }
    };
    bench.run_with_failing_starts(610_000, runs_on_b);
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && bench.start_times().len() == 3);
}

/// The move ends as soon as the destination refuses the workload, and not only after all its timeouts.
#[test]
fn a_workload_returns_if_the_destination_of_its_move_cannot_start_it() {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_edited_peers(2_500, &peers(), |_| ());
    bench.report(WorkloadReport::Started);
    let reason = "a new board".to_owned();
    let ordered_by = "root".to_owned();
    let request = OrderRequest::Move {
        workload: WORKLOAD,
        target_host: Some(incarnation(HOST_B, 1).host),
        reason,
        ordered_by,
    };
    bench.engine.handle_request(request, Time(bench.now)).unwrap();
    bench.process_actions();
    bench.report(WorkloadReport::Stopped);
    bench.run_with_edited_peers(500, &peers(), |_| ());
    assert_eq!(
        bench.workload_actions,
        [(WORKLOAD, WorkloadAction::Start), (WORKLOAD, WorkloadAction::Stop)],
        "the workload is left for b to start"
    );
    bench.run_with_edited_peers(500, &peers(), b_refuses);
    assert_eq!(bench.workload_actions[2..], [(WORKLOAD, WorkloadAction::Start)]);
}
