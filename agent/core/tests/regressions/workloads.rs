//! Claims and starts.

use std::sync::Arc;

use palisade_core::action::{
    EngineAction, OrderRequest, StorageHealth, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::message::{HealthClass, HeartbeatEcho, Placement, VoteGrant};
use palisade_proto::{ColdStartId, Time, WorkloadId};

use crate::common::{BEGIN, Bench, cluster, cluster_of, life};

const W: WorkloadId = WorkloadId(0);
const STORAGE: &str = "[[storage]]\nname = \"images\"\npath = \"/srv/images\"\n\
    [[workload]]\nid = 1\nname = \"stored\"\nhosts = [\"a\", \"b\"]\nstorage = [\"images\"]\n\
    [workload.command]\nstart = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";

/// Host a has claimed what is placed on it and waits for c, whose words echo nothing new.
fn claimed(extra: &str) -> Bench {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, extra, &[b, c]);
    if !extra.is_empty() {
        bench.engine.handle_storage_health(0, StorageHealth::Healthy, Time(bench.now));
        bench.drain();
    }
    bench.wait(250);
    stale_words(&mut bench, 2_500);
    assert!(bench.sent.last().unwrap().busy_workloads.contains(W), "claimed");
    bench
}

fn stale_words(bench: &mut Bench, ms: u64) {
    let (b, c) = (life(1, 1), life(2, 1));
    let stale = bench.sent[0].seq;
    for _ in 0..ms / 50 {
        bench.wait(50);
        for from in [b, c] {
            let mut word = bench.word(from, bench.now * 1000, &[b, c]);
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            if from == c {
                word.echoes = [HeartbeatEcho { sender: bench.me(), seq: stale }].into_iter().collect();
                word.grants = Default::default();
            }
            bench.hear(word);
        }
    }
}

/// What this host cannot start any more is not kept from the others: "A claim is withdrawn when place names another", and place
/// names another only for what nobody is busy with.
#[test]
fn a_claim_that_cannot_start_here_is_given_back() {
    let [journal, unfit, storage]: [fn(&mut Bench); 3] = [
        |bench| bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now)),
        |bench| bench.engine.handle_must_not_be_armed(vec!["an enabled unit".to_owned()], Time(bench.now)),
        |bench| {
            bench.engine.handle_storage_health(0, StorageHealth::Failed("EIO".to_owned()), Time(bench.now))
        },
    ];
    for (extra, id, fail) in [("", W, journal), ("", W, unfit), (STORAGE, WorkloadId(1), storage)] {
        let mut bench = claimed(extra);
        assert!(bench.sent.last().unwrap().busy_workloads.contains(id));
        fail(&mut bench);
        bench.drain();
        stale_words(&mut bench, 100);
        let said = bench.sent.last().unwrap();
        assert!(!said.busy_workloads.contains(id) && said.refused_workloads.contains(id));
        assert!(
            said.placements.iter().any(|place| place.workload == id && place.target == life(1, 1)),
            "b has it now"
        );
        assert!(bench.acts.is_empty());
    }
}

/// A claim is also withdrawn for a start whose intent the disk never takes.
#[test]
fn a_start_that_waits_for_a_dead_disk_is_given_back() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.disk_hangs = true;
    bench.live(2_500, &[b, c]);
    assert!(bench.sent.last().unwrap().busy_workloads.contains(W) && bench.waiting.len() == 1);
    bench.engine.handle_journal_state(Some("the disk has not answered".to_owned()), Time(bench.now));
    bench.drain();
    bench.live(100, &[b, c]);
    assert!(!bench.sent.last().unwrap().busy_workloads.contains(W));
    // The disk answers late: what was given back does not start.
    bench.release_disk();
    assert_eq!(bench.acts, []);
}

/// ARCHITECTURE, "Workloads": after three failures another host is placed; the first may be tried again. A workload that dies a moment after
/// each start fails as often as one that never starts.
#[test]
fn failures_are_counted_within_a_window_and_forgotten_after_it_or_when_an_operator_says_so() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_000, &[b, c]);
    for failure in 1..=3 {
        bench.live(500, &[b, c]);
        assert_eq!(bench.acts.len(), failure);
        if failure == 2 {
            bench.report(WorkloadReport::StartFailed("its storage is away".to_owned()));
        } else {
            bench.report(WorkloadReport::Started);
            bench.live(500, &[b, c]);
            bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        }
    }
    bench.live(3_000, &[b, c]);
    assert!(bench.sent.last().unwrap().refused_workloads.contains(W) && bench.acts.len() == 3);
    assert!(bench.has_alarm("failed 3 times"));
    bench.wait(600_000);
    bench.live(3_000, &[b, c]);
    assert!(!bench.sent.last().unwrap().refused_workloads.contains(W));
    assert_eq!(bench.acts.len(), 4, "tried again");
    assert!(!bench.has_alarm("failed 3 times"));
    for _ in 0..3 {
        bench.report(WorkloadReport::StartFailed("its storage is away".to_owned()));
        bench.live(500, &[b, c]);
    }
    assert!(bench.last_heartbeat().refused_workloads.contains(W) && bench.has_alarm("failed 3 times"));
    // Mended: it was never stopped, and is to be tried again wherever it has failed.
    let version = bench.last_heartbeat().desired_workloads.version;
    let (reason, by) = ("mended".to_owned(), "root".to_owned());
    let start = OrderRequest::SetDesiredState { workload: W, should_run: true, reason, ordered_by: by };
    assert!(bench.engine.handle_request(start, Time(bench.now)).is_ok());
    bench.live(500, &[b, c]);
    assert!(!bench.last_heartbeat().refused_workloads.contains(W) && !bench.has_alarm("failed 3 times"));
    assert!(bench.last_heartbeat().desired_workloads.version > version, "the others hear of it");
}

/// A start that waits for another workload waits until that one runs, here or elsewhere: a claim serves nobody.
#[test]
fn a_workload_starts_once_those_before_it_run() {
    const LATE: &str = "[[workload]]\nid = 1\nname = \"late\"\nhosts = [\"a\"]\nstart_after = [\"w0\"]\n\
        [workload.command]\nstart = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let (b, c, late) = (life(1, 1), life(2, 1), WorkloadId(1));
    let mut bench = Bench::new(3, LATE, &[b, c]);
    bench.live(30_000, &[b, c]);
    assert_eq!(bench.acts, [(W, WorkloadAction::Start)]);
    assert!(
        bench.last_heartbeat().busy_workloads.contains(W) && !bench.last_heartbeat().is_running(W),
        "the others wait as well"
    );
    assert!(!bench.has_alarm("late"), "a start may take its time");
    bench.report(WorkloadReport::Started);
    bench.live(500, &[b, c]);
    assert!(bench.last_heartbeat().is_running(W));
    assert_eq!(bench.acts[1..], [(late, WorkloadAction::Start)]);

    // Nor is it claimed while b starts it.
    let mut bench = Bench::new(3, LATE, &[b, c]);
    let lives = |bench: &mut Bench, runs: bool| {
        for _ in 0..100 {
            bench.wait(50);
            for from in [b, c] {
                let mut word = bench.word(from, bench.now * 1000, &[b, c]);
                word.grants =
                    [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
                if from == b {
                    word.busy_workloads.insert(W);
                    word.placements =
                        (!runs).then_some(Placement { workload: W, target: b }).into_iter().collect();
                }
                bench.hear(word);
            }
        }
    };
    let of_w = |bench: &Bench| {
        let w = bench.engine.status(Time(bench.now)).workloads.remove(0);
        (w.is_down(), w.busy_hosts, w.claimed_on)
    };
    let on_b = vec!["b".to_owned()];
    lives(&mut bench, false);
    assert_eq!(bench.acts, []);
    assert_eq!(of_w(&bench), (true, on_b.clone(), on_b.clone()), "it is only claimed there");
    lives(&mut bench, true);
    assert_eq!(of_w(&bench), (false, on_b, vec![]));
    assert_eq!(bench.acts, [(late, WorkloadAction::Start)]);
}

/// What may run is not started beside itself, and somebody is told which program is missing.
#[test]
fn a_workload_whose_state_cannot_be_told_is_not_started_here() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown(
        "its status program /srv/w cannot be run".to_owned(),
    )));
    bench.live(3_000, &[b, c]);
    assert!(bench.last_heartbeat().refused_workloads.contains(W) && bench.acts.is_empty());
    assert!(
        bench.has_alarm("the state of workload w0 on a is unknown: its status program /srv/w cannot be run")
    );
    assert_eq!(
        bench.last_heartbeat().placements.first().map(|place| place.target),
        Some(b),
        "b may run it as well"
    );
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    bench.live(500, &[b, c]);
    assert!(!bench.last_heartbeat().refused_workloads.contains(W) && !bench.has_alarm("is unknown"));
}

/// SAFE-1: of too many alarms the last ones are dropped, and none that keeps a workload from starting.
#[test]
fn safe_1_a_state_that_is_unknown_counts_however_many_alarms_there_are() {
    let (b, c) = (life(1, 1), life(2, 1));
    let all: Vec<u8> = (0..=255).collect();
    let cluster = cluster_of(3, "", &all);
    let mut saved = PersistedState { admitted: true, ..PersistedState::new(0) };
    saved.cold_start_id = Some(ColdStartId { decider: life(9, 9), epoch: 1 });
    let me = Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "an alarm of its own".to_owned(),
    )));
    for id in all {
        let unknown =
            WorkloadReport::StateObserved(WorkloadRunState::Unknown("libvirt does not answer".to_owned()));
        bench.engine.handle_workload_report(WorkloadId(id), unknown, Time(bench.now));
    }
    bench.drain();
    bench.live(3_000, &[b, c]);
    assert!(bench.last_heartbeat().refused_workloads.contains(WorkloadId(255)));
    assert_eq!(bench.acts, [(W, WorkloadAction::Kill)]);
}

/// PROTOCOL, "Acting": "claim = its next seq; in /run". A process that is killed right after the start must not have forgotten.
#[test]
fn a_claim_is_in_run_before_its_start() {
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let me = Bench::start(cluster(2, ""), StateFileContent::Absent, BEGIN).me();
    saved.electorate = vec![me];
    // Alone in E: its own heartbeat makes it quorate, and nobody's word is waited for.
    let mut bench = Bench::start(cluster(2, ""), StateFileContent::Found(Box::new(saved)), BEGIN);
    while !bench.engine.is_quorate(Time(bench.now)) {
        assert!(bench.now < BEGIN + 3_000);
        bench.wait(1);
    }
    assert_eq!(bench.acts, []);
    // An input within the gap in which no other heartbeat goes out.
    bench.now += 1;
    bench.engine.handle_health(HealthClass::Healthy, Time(bench.now));
    bench.drain();
    assert_eq!(bench.acts, [(W, WorkloadAction::Start)]);
    let start =
        bench.done.iter().position(|(_, action)| matches!(action, EngineAction::Workload { .. })).unwrap();
    let saved = bench.done[..start].iter().rev().find_map(|(_, action)| match action {
        EngineAction::SaveState(saved) => Some(saved),
        _ => None,
    });
    assert_eq!(saved.expect("saved").claims, [W]);
}

/// A database may repair its data for hours before it has started.
#[test]
fn a_workload_can_be_stopped_while_it_starts() {
    let (reason, by) = ("test".to_owned(), "root".to_owned());
    let stop = OrderRequest::SetDesiredState { workload: W, should_run: false, reason, ordered_by: by };
    for order in [Some(stop), None] {
        let (b, c) = (life(1, 1), life(2, 1));
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.live(2_500, &[b, c]);
        assert_eq!(bench.acts, [(W, WorkloadAction::Start)]);
        match order {
            Some(order) => drop(bench.engine.handle_request(order, Time(bench.now)).unwrap()),
            None => bench.engine.handle_leave("test", Time(bench.now)),
        }
        bench.live(500, &[b, c]);
        assert_eq!(bench.acts[1..], [(W, WorkloadAction::Stop)]);
        assert!(bench.last_heartbeat().busy_workloads.contains(W), "SAFE-1: it may still run");
        bench.report(WorkloadReport::Stopped);
        bench.live(500, &[b, c]);
        assert!(!bench.last_heartbeat().busy_workloads.contains(W) && bench.acts.len() == 2);
    }
}

/// ARCHITECTURE, "Workloads": "desired state, which persists: what an operator stopped stays stopped".
#[test]
fn what_an_operator_stopped_stays_stopped_until_it_is_started() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let desire = |bench: &mut Bench, run: bool| {
        let request = OrderRequest::SetDesiredState {
            workload: WorkloadId(0),
            should_run: run,
            reason: "test".into(),
            ordered_by: "root".into(),
        };
        bench.engine.handle_request(request, Time(bench.now)).unwrap();
        bench.drain();
    };
    desire(&mut bench, false);
    assert_eq!(bench.acts.last(), Some(&(WorkloadId(0), WorkloadAction::Stop)));
    bench.report(WorkloadReport::Stopped);
    bench.live(2_000, &[b, c]);
    assert_eq!(bench.acts.len(), 2, "not placed again");
    // Over a leave and the next life of the same boot, too.
    assert!(bench.saved.stopped_by_operator == [WorkloadId(0)] && bench.saved.desired_version == 1);
    let left = PersistedState { has_left: true, ..bench.saved.clone() };
    let mut next = Bench::start(
        std::sync::Arc::clone(&bench.cluster),
        StateFileContent::Found(Box::new(left)),
        bench.now,
    );
    next.wait(700);
    assert!(next.sent.last().unwrap().desired_workloads.stopped.contains(WorkloadId(0)));
    // A peer that knows less takes it over; then it is started again.
    desire(&mut bench, true);
    bench.live(2_000, &[b, c]);
    assert_eq!(bench.acts.last(), Some(&(WorkloadId(0), WorkloadAction::Start)));
}
