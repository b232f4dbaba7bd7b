//! Tests how workloads are claimed, started and stopped.
//!
//! Before a start, a host announces a *claim*, and waits until every other member has confirmed that the
//! workload does not run there. A host is *busy* with a workload from its claim until the workload has
//! stopped. The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-1, or the test prefix `safe_1`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_core::action::{
    EngineAction, OrderRequest, StorageHealth, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::message::{HealthClass, HeartbeatEcho, Placement};
use palisade_proto::{Time, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, cluster_with_workloads, incarnation, peers, test_cluster,
};

const WORKLOAD: WorkloadId = WorkloadId(0);
const STORAGE: &str = "[[storage]]\nname = \"images\"\npath = \"/srv/images\"\n\
    [[workload]]\nid = 1\nname = \"stored\"\nhosts = [\"a\", \"b\"]\nstorage = [\"images\"]\n\
    [workload.command]\nstart = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";

/// Returns a test bench in which host a has claimed its workloads. The starts still wait for c, which has
/// acknowledged only a heartbeat from before the claim.
fn with_pending_claim(extra_config: &str) -> Bench {
    let [b, c] = peers();
    let mut bench = Bench::new(3, extra_config, &[b, c]);
    if !extra_config.is_empty() {
        bench.engine.handle_storage_health(0, StorageHealth::Healthy, Time(bench.now));
        bench.process_actions();
    }
    bench.advance(250);
    run_with_stale_echoes(&mut bench, 2_500);
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD), "the workload is claimed");
    bench
}

fn run_with_stale_echoes(bench: &mut Bench, ms: u64) {
    let [b, c] = peers();
    let stale = bench.sent_heartbeats[0].seq;
    for _ in 0..ms / 50 {
        bench.advance(50);
        for from in [b, c] {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            if from == c {
                heartbeat.echoes = [HeartbeatEcho { sender: bench.me(), seq: stale }].into_iter().collect();
                heartbeat.grants = Default::default();
            }
            bench.receive(heartbeat);
        }
    }
}

/// A workload is assigned to another host only if no host is busy with it. So a host that can no longer start
/// a workload has to withdraw its claim.
#[test]
fn a_claim_is_withdrawn_if_the_workload_can_no_longer_start_here() {
    let [fail_journal, forbid_arming, fail_storage]: [fn(&mut Bench); 3] = [
        |bench| bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now)),
        |bench| bench.engine.handle_must_not_be_armed(vec!["an enabled unit".to_owned()], Time(bench.now)),
        |bench| {
            bench.engine.handle_storage_health(0, StorageHealth::Failed("EIO".to_owned()), Time(bench.now))
        },
    ];
    for (extra_config, id, fail) in
        [("", WORKLOAD, fail_journal), ("", WORKLOAD, forbid_arming), (STORAGE, WorkloadId(1), fail_storage)]
    {
        let mut bench = with_pending_claim(extra_config);
        assert!(bench.last_heartbeat().busy_workloads.contains(id));
        fail(&mut bench);
        bench.process_actions();
        run_with_stale_echoes(&mut bench, 100);
        let heartbeat = bench.last_heartbeat();
        assert!(!heartbeat.busy_workloads.contains(id) && heartbeat.refused_workloads.contains(id));
        assert!(
            heartbeat
                .placements
                .iter()
                .any(|placement| placement.workload == id && placement.target == incarnation(HOST_B, 1)),
            "the workload is now placed on b"
        );
        assert!(bench.workload_actions.is_empty());
    }
}

/// A start waits until it has been recorded in the audit log. Here, the disk hangs, so the write never
/// completes in time.
#[test]
fn a_claim_is_withdrawn_if_the_audit_log_disk_hangs() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.disk_hangs = true;
    bench.run_with_peers(2_500, &[b, c]);
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD) && bench.pending_records.len() == 1);
    bench.engine.handle_journal_state(Some("the disk has not answered".to_owned()), Time(bench.now));
    bench.process_actions();
    bench.run_with_peers(100, &[b, c]);
    assert!(!bench.last_heartbeat().busy_workloads.contains(WORKLOAD));

    // The write completes after the claim was withdrawn, so the workload must not start.
    bench.release_disk();
    assert_eq!(bench.workload_actions, []);
}

/// The host refuses the workload until the failures expire, or until an operator starts it. A workload that
/// dies right after its start counts as a failure, just like one that does not start.
#[test]
fn a_host_refuses_a_workload_after_three_failures() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    for failure in 1..=3 {
        bench.run_with_peers(500, &[b, c]);
        assert_eq!(bench.workload_actions.len(), failure);
        if failure == 2 {
            bench.report(WorkloadReport::StartFailed("its storage is away".to_owned()));
        } else {
            bench.report(WorkloadReport::Started);
            bench.run_with_peers(500, &[b, c]);
            bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        }
    }
    bench.run_with_peers(3_000, &[b, c]);
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && bench.workload_actions.len() == 3);
    assert!(bench.has_alarm("failed 3 times"));
    bench.advance(600_000);
    bench.run_with_peers(3_000, &[b, c]);
    assert!(!bench.last_heartbeat().refused_workloads.contains(WORKLOAD));
    assert_eq!(bench.workload_actions.len(), 4, "the start is retried");
    assert!(!bench.has_alarm("failed 3 times"));
    for _ in 0..3 {
        bench.report(WorkloadReport::StartFailed("its storage is away".to_owned()));
        bench.run_with_peers(500, &[b, c]);
    }
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && bench.has_alarm("failed 3 times"));

    // An operator has repaired the cause. The start order clears the failures on all hosts, although the
    // workload was never stopped.
    let version = bench.last_heartbeat().desired_workloads.version;
    let reason = "mended".to_owned();
    let ordered_by = "root".to_owned();
    let start = OrderRequest::SetDesiredState { workload: WORKLOAD, should_run: true, reason, ordered_by };
    assert!(bench.engine.handle_request(start, Time(bench.now)).is_ok());
    bench.run_with_peers(500, &[b, c]);
    assert!(
        !bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && !bench.has_alarm("failed 3 times")
    );
    assert!(
        bench.last_heartbeat().desired_workloads.version > version,
        "the start order is announced to the other hosts"
    );
}

/// With `start_after`, the other workload has to be running, on this host or another. A claim is not enough.
#[test]
fn a_workload_starts_once_its_dependencies_run() {
    const LATE: &str = "[[workload]]\nid = 1\nname = \"late\"\nhosts = [\"a\"]\nstart_after = [\"w0\"]\n\
        [workload.command]\nstart = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let late = WorkloadId(1);
    let mut bench = Bench::new(3, LATE, &[b, c]);
    bench.run_with_peers(30_000, &[b, c]);
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
    assert!(
        bench.last_heartbeat().busy_workloads.contains(WORKLOAD)
            && !bench.last_heartbeat().is_running(WORKLOAD),
        "the workload is reported as busy but not running, so dependents on other hosts wait too"
    );
    assert!(!bench.has_alarm("late"), "a start may take some time");
    bench.report(WorkloadReport::Started);
    bench.run_with_peers(500, &[b, c]);
    assert!(bench.last_heartbeat().is_running(WORKLOAD));
    assert_eq!(bench.workload_actions[1..], [(late, WorkloadAction::Start)]);

    // The dependent workload also waits while b is still starting the first one.
    let mut bench = Bench::new(3, LATE, &[b, c]);
    let run_with_workload_on_b = |bench: &mut Bench, is_running: bool| {
        for _ in 0..100 {
            bench.advance(50);
            for from in [b, c] {
                let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
                if from == b {
                    heartbeat.busy_workloads.insert(WORKLOAD);
                    if !is_running {
                        heartbeat.placements =
                            [Placement { workload: WORKLOAD, target: b }].into_iter().collect();
                    }
                }
                bench.receive(heartbeat);
            }
        }
    };
    let workload_status = |bench: &Bench| {
        let workload = bench.engine.status(Time(bench.now)).workloads.remove(0);
        (workload.is_down(), workload.busy_hosts, workload.claimed_on)
    };
    let on_b = vec!["b".to_owned()];
    run_with_workload_on_b(&mut bench, false);
    assert_eq!(bench.workload_actions, []);
    assert_eq!(
        workload_status(&bench),
        (true, on_b.clone(), on_b.clone()),
        "the workload is only claimed on b, and not running yet"
    );
    run_with_workload_on_b(&mut bench, true);
    assert_eq!(workload_status(&bench), (false, on_b, vec![]));
    assert_eq!(bench.workload_actions, [(late, WorkloadAction::Start)]);
}

/// The status program cannot be run, so the workload may already be running on this host. The alarm names
/// that program.
#[test]
fn a_workload_with_an_unknown_state_is_not_started_here() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown(
        "its status program /srv/w cannot be run".to_owned(),
    )));
    bench.run_with_peers(3_000, &[b, c]);
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && bench.workload_actions.is_empty());
    assert!(
        bench.has_alarm("the state of workload w0 on a is unknown: its status program /srv/w cannot be run")
    );
    assert_eq!(
        bench.last_heartbeat().placements.first().map(|placement| placement.target),
        Some(b),
        "b is also allowed to run the workload"
    );
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    bench.run_with_peers(500, &[b, c]);
    assert!(!bench.last_heartbeat().refused_workloads.contains(WORKLOAD) && !bench.has_alarm("is unknown"));
}

/// The number of alarms is limited. An unknown state must prevent a start even if its alarm is dropped
/// (SAFE-1).
#[test]
fn safe_1_an_unknown_state_prevents_a_start_however_many_alarms_there_are() {
    let [b, c] = peers();
    let ids: Vec<u8> = (0..=255).collect();
    let cluster = cluster_with_workloads(3, "", &ids);
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "an alarm of its own".to_owned(),
    )));
    for id in ids {
        let unknown =
            WorkloadReport::StateObserved(WorkloadRunState::Unknown("libvirt does not answer".to_owned()));
        bench.engine.handle_workload_report(WorkloadId(id), unknown, Time(bench.now));
    }
    bench.process_actions();
    bench.run_with_peers(3_000, &[b, c]);
    assert!(bench.last_heartbeat().refused_workloads.contains(WorkloadId(255)));
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Kill)]);
}

/// An agent that is killed right after the start must find the claim in its state file.
#[test]
fn a_claim_is_saved_before_the_workload_starts() {
    let mut saved = admitted_state();
    let me = Bench::start(test_cluster(2, ""), StateFileContent::Absent, START_MS).me();
    saved.electorate = vec![me];

    // Host a is the only voter, so its own heartbeat gives it a quorum, and the claim waits for no peer.
    let mut bench = Bench::start(test_cluster(2, ""), StateFileContent::Found(Box::new(saved)), START_MS);
    while !bench.engine.is_quorate(Time(bench.now)) {
        assert!(bench.now < START_MS + 3_000);
        bench.advance(1);
    }
    assert_eq!(bench.workload_actions, []);

    // This input arrives so soon after a heartbeat that the engine does not send another one.
    bench.now += 1;
    bench.engine.handle_health(HealthClass::Healthy, Time(bench.now));
    bench.process_actions();
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
    let start =
        bench.actions.iter().position(|(_, action)| matches!(action, EngineAction::Workload { .. })).unwrap();
    let saved = bench.actions[..start].iter().rev().find_map(|(_, action)| match action {
        EngineAction::SaveState(saved) => Some(saved),
        _ => None,
    });
    assert_eq!(saved.expect("the state was saved").claims, [WORKLOAD]);
}

/// A database may spend hours on recovery before its start completes.
#[test]
fn a_workload_can_be_stopped_while_it_starts() {
    let reason = "test".to_owned();
    let ordered_by = "root".to_owned();
    let stop = OrderRequest::SetDesiredState { workload: WORKLOAD, should_run: false, reason, ordered_by };
    for order in [Some(stop), None] {
        let [b, c] = peers();
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
        match order {
            Some(order) => drop(bench.engine.handle_request(order, Time(bench.now)).unwrap()),
            None => bench.engine.handle_leave("test", Time(bench.now)),
        }
        bench.run_with_peers(500, &[b, c]);
        assert_eq!(bench.workload_actions[1..], [(WORKLOAD, WorkloadAction::Stop)]);
        assert!(
            bench.last_heartbeat().busy_workloads.contains(WORKLOAD),
            "SAFE-1: the workload may still be running"
        );
        bench.report(WorkloadReport::Stopped);
        bench.run_with_peers(500, &[b, c]);
        assert!(
            !bench.last_heartbeat().busy_workloads.contains(WORKLOAD) && bench.workload_actions.len() == 2
        );
    }
}

/// The order to stop a workload is saved, and holds until an operator starts the workload again.
#[test]
fn a_workload_that_an_operator_has_stopped_stays_stopped_until_it_is_started() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let set_desired_state = |bench: &mut Bench, should_run: bool| {
        let request = OrderRequest::SetDesiredState {
            workload: WorkloadId(0),
            should_run,
            reason: "test".into(),
            ordered_by: "root".into(),
        };
        bench.engine.handle_request(request, Time(bench.now)).unwrap();
        bench.process_actions();
    };
    set_desired_state(&mut bench, false);
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Stop)));
    bench.report(WorkloadReport::Stopped);
    bench.run_with_peers(2_000, &[b, c]);
    assert_eq!(bench.workload_actions.len(), 2, "the stopped workload is not placed again");

    // The order also survives if the host leaves and joins again within the same boot.
    assert!(bench.saved.stopped_by_operator == [WorkloadId(0)] && bench.saved.desired_version == 1);
    let left = PersistedState { has_left: true, ..bench.saved.clone() };
    let mut next =
        Bench::start(Arc::clone(&bench.cluster), StateFileContent::Found(Box::new(left)), bench.now);
    next.advance(700);
    assert!(next.last_heartbeat().desired_workloads.stopped.contains(WorkloadId(0)));

    // An operator starts the workload again.
    set_desired_state(&mut bench, true);
    bench.run_with_peers(2_000, &[b, c]);
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Start)));
}
