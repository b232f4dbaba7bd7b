//! Workloads that no host seems able to run: each has a way back without a person.

use palisade_core::action::{EngineAction, OrderRequest, WorkloadAction, WorkloadReport};
use palisade_proto::{Heartbeat, Incarnation, Time, WorkloadId};

use crate::common::{Bench, life};

const W: WorkloadId = WorkloadId(0);

fn b_and_c() -> [Incarnation; 2] {
    [life(1, 1), life(2, 1)]
}

/// b, the only other host that may run the workload, cannot.
fn refuses(word: &mut Heartbeat) {
    if word.from == life(1, 1) {
        word.refused_workloads.insert(W);
    }
}

impl Bench {
    fn starts(&self) -> Vec<u64> {
        let starts = self.done.iter().filter_map(|(at, action)| match action {
            EngineAction::Workload { action: WorkloadAction::Start, .. } => Some(*at),
            _ => None,
        });
        starts.collect()
    }

    /// Every start fails at once.
    fn fail_for(&mut self, ms: u64, change: fn(&mut Heartbeat)) {
        let end = self.now + ms;
        while self.now < end {
            let before = self.starts().len();
            self.wait(150);
            self.live_new(50, &b_and_c(), change);
            if self.starts().len() > before {
                self.report(WorkloadReport::StartFailed("the address is in use".to_owned()));
            }
        }
    }

    fn next_try_ms(&self) -> Option<u64> {
        self.engine.status(Time(self.now)).workloads.remove(0).retry_in_ms
    }
}

/// A switch that answers for the address, a share that is away: the cause is gone before any host has forgotten its failures.
#[test]
fn what_fails_on_every_host_is_tried_again_less_and_less_often() {
    let mut bench = Bench::new(3, "", &b_and_c());
    bench.fail_for(5_000, refuses);
    assert_eq!(bench.starts().len(), 3);
    assert!(bench.has_alarm("If no other host can run the workload, a tries again 10 s after this failure"));
    assert!(bench.next_try_ms().is_some_and(|left| (5_000..10_000).contains(&left)));
    bench.fail_for(240_000, refuses);
    let starts = bench.starts();
    let rests: Vec<u64> = starts.windows(2).map(|two| (two[1] - two[0]) / 1_000).collect();
    assert_eq!(rests, [0, 0, 10, 20, 40, 60, 60]);
    assert!(bench.has_alarm("workload w0 runs nowhere"), "{:?}", bench.engine.status(Time(bench.now)).alarms);
    // While b can run it, it is b's.
    bench.fail_for(70_000, |_| ());
    assert_eq!((bench.starts().len(), bench.next_try_ms()), (starts.len(), None));
    assert!(bench.last_heartbeat().refused_workloads.contains(W));
    // b has failed, too: this host failed least recently.
    bench.live_new(500, &b_and_c(), refuses);
    assert_eq!(bench.starts().len(), starts.len() + 1);
    bench.report(WorkloadReport::Started);
    bench.live_new(500, &b_and_c(), refuses);
    assert!(!bench.has_alarm("runs nowhere") && !bench.last_heartbeat().refused_workloads.contains(W));
}

/// "A drained host keeps its duty": what the other hosts then fail to start returns to it, and so does what a probe has driven away.
#[test]
fn what_no_other_host_can_start_returns_to_the_drained_host() {
    let mut bench = Bench::new(3, "", &b_and_c());
    bench.live_new(11_000, &b_and_c(), |_| ());
    bench.report(WorkloadReport::Started);
    bench.drain_host(0, true).unwrap();
    bench.live_new(200, &b_and_c(), |_| ());
    assert_eq!(bench.acts, [(W, WorkloadAction::Start), (W, WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    bench.live_new(5_000, &b_and_c(), |_| ());
    assert!(bench.last_heartbeat().refused_workloads.contains(W), "b may take its time");
    // A storage may come a moment after an agent.
    bench.live_new(2_000, &b_and_c(), refuses);
    bench.live_new(2_000, &b_and_c(), |_| ());
    bench.live_new(2_500, &b_and_c(), refuses);
    assert!(bench.last_heartbeat().refused_workloads.contains(W) && bench.acts.len() == 2);
    bench.live_new(1_000, &b_and_c(), refuses);
    assert_eq!(bench.acts[2..], [(W, WorkloadAction::Start)]);
    bench.report(WorkloadReport::Started);
    assert!(bench.has_alarm(
        "workload w0 should leave a (an operator drains this host), but no other host can run it"
    ));
    // b is repaired: the drain goes on.
    bench.live_new(200, &b_and_c(), |_| ());
    assert_eq!(bench.acts[3..], [(W, WorkloadAction::Stop)]);
}

/// The service works where it is: it is not stopped for a host on which it failed, before an operator says that the cause is repaired.
#[test]
fn what_runs_on_a_drained_host_is_not_stopped_for_another_try() {
    let mut bench = Bench::new(3, "", &b_and_c());
    bench.fail_for(2_600, refuses);
    bench.drain_host(1, true).unwrap();
    let runs_on_b = |word: &mut Heartbeat| {
        if word.from == life(1, 1) {
            word.busy_workloads.insert(W);
        }
    };
    bench.fail_for(610_000, runs_on_b);
    assert!(bench.last_heartbeat().refused_workloads.contains(W) && bench.starts().len() == 3);
}

/// A move whose target fails is over, and not only when all the time-outs of the workload have passed.
#[test]
fn what_the_target_of_a_move_cannot_start_returns() {
    let mut bench = Bench::new(3, "", &b_and_c());
    bench.live_new(2_500, &b_and_c(), |_| ());
    bench.report(WorkloadReport::Started);
    let (reason, by) = ("a new board".to_owned(), "root".to_owned());
    let request =
        OrderRequest::Move { workload: W, target_host: Some(life(1, 1).host), reason, ordered_by: by };
    bench.engine.handle_request(request, Time(bench.now)).unwrap();
    bench.drain();
    bench.report(WorkloadReport::Stopped);
    bench.live_new(500, &b_and_c(), |_| ());
    assert_eq!(bench.acts, [(W, WorkloadAction::Start), (W, WorkloadAction::Stop)], "b is to start it");
    bench.live_new(500, &b_and_c(), refuses);
    assert_eq!(bench.acts[2..], [(W, WorkloadAction::Start)]);
}
