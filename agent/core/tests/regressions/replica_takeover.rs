//! Tests when a host may take over a workload with its replica after a failure or a split brain.
//!
//! The *sync set* lists the replicas that have every acknowledged write. Any other replica starts only if an
//! operator accepts the loss of data, or if its host is a *successor*, which may lose writes up to
//! `max_loss`. Hosts announce the sync set that they know in a *notice* in their heartbeats.
//!
//! The engine under test runs on host a, and the test plays the other hosts. Hosts a and b have a replica,
//! and c has none.
//!
//! A test prefix such as `safe_13` refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_core::action::{EngineAction, ReplicaOrder, ReplicaReport, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::Event;
use palisade_ladder::DeviceReading;
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SuccessorSet, SyncSet};
use palisade_proto::{ColdStartId, Time};

use crate::common::{Bench, HOST_A, HOST_B, HOST_C, incarnation};
use crate::pending_power_offs::run_with_bmcs;
use crate::replicas::{
    SHOP, accept_loss, announced_sync_set, count_replica_orders, has_started, last_wait_order,
    member_with_database, notice, report_found_on_disk, report_replica, run_with_b_as_primary,
    run_with_b_idle, run_with_notice, run_without_b, store_count, sync_set, with_replicated_parts,
};
use crate::shop::{Shop, WORKLOAD, host_b};
use crate::split_brain::report_workload_running;
use crate::world::{World, world_config};

/// Host b runs the workload without the replica on a, and then dies.
#[test]
pub(crate) fn safe_13_a_restarted_agent_remembers_that_its_replica_is_out_of_sync() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let before = sync_set(3, 0, b, &[me, b]);
    report_found_on_disk(&mut bench, &before);
    let without_a = sync_set(3, 1, b, &[b]);
    run_with_b_as_primary(&mut bench, 1000, &without_a);
    assert_eq!(announced_sync_set(&bench), without_a);
    assert_eq!(store_count(&bench), 0, "only a primary stores the sync set beside its replica");

    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(Arc::clone(&bench.cluster), saved, bench.now);
    report_found_on_disk(&mut bench, &before);
    bench.advance(3000);
    bench.confirm_off(HOST_B).unwrap();
    run_without_b(&mut bench, 3000);
    assert!(!has_started(&bench), "b has acknowledged writes that this replica lacks");

    // An operator accepts the loss.
    accept_loss(&mut bench);
    run_without_b(&mut bench, 500);
    assert_eq!((announced_sync_set(&bench).generations.len(), announced_sync_set(&bench).term), (1, 4));
}

/// All hosts have lost their power, and this one has rebooted.
#[test]
pub(crate) fn safe_13_after_a_power_failure_only_the_newest_sync_set_counts() {
    let old = incarnation(HOST_A, 9);
    let b = incarnation(HOST_B, 1);
    let own = sync_set(3, 0, old, &[old]);
    let both = sync_set(3, 0, old, &[old, incarnation(HOST_B, 9)]);
    let newer = sync_set(4, 0, incarnation(HOST_B, 9), &[incarnation(HOST_B, 9)]);
    let notice_for = |sync_set: &SyncSet, state| Some(ReplicaNotice { state, ..notice(sync_set, false) });
    let with_successor = SyncSet { successors: SuccessorSet(0b11), ..own.clone() };
    for (case, extra_config, stored, notice_of_b, may_start) in [
        ("only this copy counted", "", &own, None, true),
        ("b may have gone on", "", &both, None, false),
        (
            "b may have gone on, and lost its disk",
            "",
            &both,
            notice_for(&SyncSet::default(), ReplicaState::Absent),
            false,
        ),
        (
            "this copy was made anew, so a newer register than that of b may be forgotten",
            "",
            &SyncSet::default(),
            notice_for(&both, ReplicaState::Usable),
            false,
        ),
        ("b has gone on", "", &own, notice_for(&newer, ReplicaState::Usable), false),
        ("b may have taken over with a loss", "max_loss = \"1min\"\n", &own, None, false),
        ("the same, and `max_loss` was removed since", "", &with_successor, None, false),
    ] {
        let mut bench = member_with_database(extra_config);
        report_found_on_disk(&mut bench, stored);
        let members = if notice_of_b.is_some() {
            vec![b, incarnation(HOST_C, 1)]
        } else {
            vec![incarnation(HOST_C, 1)]
        };
        if notice_of_b.is_none() {
            bench.confirm_off(HOST_B).unwrap();
        }
        run_with_notice(&mut bench, 3000, &members, notice_of_b.as_ref());
        assert_eq!(announced_sync_set(&bench).written_by == Some(bench.me()), may_start, "{case}");
    }
}

/// With `max_loss`, the replica is updated periodically, and the primary does not wait for it.
#[test]
pub(crate) fn safe_13_a_successor_takes_over_only_within_max_loss() {
    for (lag_ms, successors, may_start) in
        [(10_000, 0b11, true), (70_000, 0b11, false), (10_000, 0b10, false)]
    {
        let mut bench = member_with_database("max_loss = \"1min\"\n");
        let b = incarnation(HOST_B, 1);
        let alone = SyncSet { successors: SuccessorSet(successors), ..sync_set(3, 1, b, &[b]) };
        report_found_on_disk(&mut bench, &sync_set(2, 0, b, &[b]));
        run_with_b_as_primary(&mut bench, 500, &alone);
        report_replica(&mut bench, ReplicaReport::LagMeasured { lag_ms });
        run_with_b_as_primary(&mut bench, 500, &alone);
        assert_eq!(announced_sync_set(&bench), alone, "b is still alive");
        bench.advance(3000);
        bench.confirm_off(HOST_B).unwrap();
        run_without_b(&mut bench, 3000);
        let losses = announced_sync_set(&bench).generations.len();
        assert_eq!(
            (announced_sync_set(&bench).term, losses),
            if may_start { (4, 1) } else { (3, 0) },
            "{lag_ms} ms"
        );
        // The lag of 10 s was measured 3.5 s before b was confirmed off.
        let is_expected_loss = |event: &Event| {
            matches!(event, Event::DataLoss(loss) if loss.in_sync_hosts == ["b"]
                && loss.loss_start_ago_ms.is_some_and(|start| start - loss.loss_end_ago_ms == 13_500))
        };
        assert_eq!(bench.count_events(is_expected_loss), usize::from(may_start));
    }
}

/// Host a boots while b is off. Host b may have kept running the workload for weeks, with a configuration
/// that does not list a as a successor. So host a must not take over by itself.
#[test]
pub(crate) fn safe_13_a_successor_that_has_booted_alone_does_not_take_over() {
    let shop = "[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\nmax_loss = \"1min\"\n";
    let mut world = World::new(&(world_config(2, 0) + shop), 1);
    let b = incarnation(HOST_B, 1);
    let sync_set = SyncSet { successors: SuccessorSet(0b11), ..sync_set(3, 1, b, &[b]) };
    world.report_for_all_replicas(
        HOST_A,
        &ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set },
    );
    world.report_for_all_replicas(HOST_A, &ReplicaReport::LagMeasured { lag_ms: 1_000 });
    world.run_until(10_000, "a is quorate", World::all_quorate);
    world.run(2_000);
    assert_eq!(world.runs_on(0), None, "{}", world.event_log());
}

/// Two hosts have written independently, each after an operator accepted a loss of data there.
#[test]
fn safe_13_an_operator_chooses_between_diverged_replicas() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let after_loss = |loss: u64, writer| SyncSet {
        generations: [loss].into_iter().collect(),
        ..sync_set(4, 0, writer, &[writer])
    };
    let own = after_loss(1 << 32 | 7, me);
    let other = after_loss(1 << 32 | 8, b);
    report_found_on_disk(&mut bench, &own);
    run_with_b_idle(&mut bench, 3000, &other);
    assert_eq!(announced_sync_set(&bench), own);
    assert!(bench.last_heartbeat().refused_workloads.contains(SHOP));
    accept_loss(&mut bench);
    run_with_b_idle(&mut bench, 3000, &other);
    assert_eq!(
        (
            announced_sync_set(&bench).generations.len(),
            announced_sync_set(&bench).is_newer(&own),
            announced_sync_set(&bench).is_newer(&other)
        ),
        (3, true, true)
    );
}

#[test]
fn a_standby_reports_what_would_delay_its_takeover() {
    let mut bench = member_with_database("");
    let before = sync_set(3, 0, incarnation(HOST_A, 9), &[bench.me(), incarnation(HOST_B, 1)]);
    report_found_on_disk(&mut bench, &before);
    run_with_b_idle(&mut bench, 3000, &before);
    for _ in 0..3 {
        let both = announced_sync_set(&bench);
        run_with_b_idle(&mut bench, 200, &both);
        report_replica(&mut bench, ReplicaReport::SyncSetStored(both.clone()));
        let (_, order_number) = last_wait_order(&bench);
        report_replica(&mut bench, ReplicaReport::WaitOrderConfirmed(order_number));
        bench.report(WorkloadReport::StartFailed("it recovers from a crash".to_owned()));
        run_with_b_idle(&mut bench, 1000, &both);
    }
    let takeover_status = |bench: &Bench| {
        let replication = bench.engine.status(Time(bench.now)).workloads[0].replication.clone().unwrap();
        (replication.replicas[0].max_takeover_ms, replication.replicas[0].takeover_obstacle.is_some())
    };
    assert_eq!(
        takeover_status(&bench),
        (Some(9000), false),
        "the host backs off for 10 s after the third failure"
    );
    bench.engine.handle_journal_state(Some("the disk is full".to_owned()), Time(bench.now));
    assert!(takeover_status(&bench).1);
}

/// Host b belongs to another cluster, which keeps the workload. Only an operator may discard what this host
/// has written in the meantime.
#[test]
pub(crate) fn safe_13_a_replica_follows_no_primary_after_a_split_brain() {
    let mut bench = member_with_database("");
    let b = incarnation(HOST_B, 1);
    let before = sync_set(3, 7, incarnation(HOST_A, 9), &[bench.me()]);
    report_found_on_disk(&mut bench, &before);
    run_with_b_idle(&mut bench, 3000, &before);
    let proposed = announced_sync_set(&bench);
    run_with_b_idle(&mut bench, 200, &proposed);
    report_replica(&mut bench, ReplicaReport::SyncSetStored(proposed.clone()));
    for (_, action) in bench.actions.clone() {
        if let EngineAction::Replica {
            order: ReplicaOrder::WaitForStandbys { order_number: order, .. },
            ..
        } = action
        {
            report_replica(&mut bench, ReplicaReport::WaitOrderConfirmed(order));
        }
    }
    run_with_b_idle(&mut bench, 200, &proposed);
    bench.report(WorkloadReport::Started);
    run_with_b_idle(&mut bench, 200, &proposed);
    assert!(bench.last_heartbeat().is_running(SHOP));

    let theirs = sync_set(9, 0, b, &[b]);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[]);
    heartbeat.lineage = Some(ColdStartId { decider: b, epoch: 1 });
    heartbeat.replica_notices = [notice(&theirs, true)].into_iter().collect();
    report_workload_running(&mut heartbeat);
    bench.receive(heartbeat);
    bench.report(WorkloadReport::Stopped);
    bench.advance(100);
    let stored = bench.actions.iter().rev().find_map(|(_, action)| match action {
        EngineAction::Replica { order: ReplicaOrder::StoreSyncSet(sync_set), .. } => Some(sync_set.clone()),
        _ => None,
    });

    let mut bench = member_with_database("");
    report_found_on_disk(&mut bench, &stored.unwrap());
    run_with_b_as_primary(&mut bench, 5000, &theirs);
    assert_eq!(
        count_replica_orders(&bench, |order| matches!(
            order,
            ReplicaOrder::FollowPrimary(_)
                | ReplicaOrder::Reinitialise { .. }
                | ReplicaOrder::StoreSyncSet(_)
        )),
        0
    );
    assert!(bench.has_alarm("Choose the data to keep"));
}

/// Host a ran the workload alone after an operator accepted a loss of data, and has rebooted since. Host b
/// has run the workload all the time.
#[test]
fn safe_13_a_past_split_brain_is_detected_from_the_sync_sets() {
    let mut bench = member_with_database("");
    let b = incarnation(HOST_B, 1);
    let before = incarnation(HOST_A, 9);
    report_found_on_disk(
        &mut bench,
        &SyncSet { generations: [1 << 32].into_iter().collect(), ..sync_set(4, 0, before, &[before]) },
    );
    run_with_b_as_primary(&mut bench, 3000, &sync_set(3, 9, b, &[b]));
    assert_eq!(
        bench.count_events(|event| event
            .to_string()
            .contains("split brain: workload shop has run on a while it also ran on b")),
        1
    );
    assert_eq!(
        count_replica_orders(
            &bench,
            |order| matches!(order, ReplicaOrder::StoreSyncSet(sync_set) if sync_set.is_disputed())
        ),
        1
    );
}

/// Host a has rebooted since the sync set was written. The workload is placed on a only if b has rebooted
/// too.
#[test]
fn safe_13_a_drbd_workload_prefers_the_host_that_has_not_rebooted() {
    for (b_in_sync_set, expected) in [(incarnation(HOST_B, 1), "b"), (incarnation(HOST_B, 9), "a")] {
        let mut bench = with_replicated_parts(
            r#"parts = [{ drbd = "shop" }, { systemd = { unit = "shop.service" } }]"#,
            true,
        );
        let both = sync_set(3, 7, incarnation(HOST_A, 9), &[incarnation(HOST_A, 9), b_in_sync_set]);
        report_found_on_disk(&mut bench, &both);
        run_with_b_idle(&mut bench, 3000, &both);
        let first = bench.actions.iter().find_map(|(_, action)| {
            let EngineAction::Record { event, .. } = action else { return None };
            let Event::Placed(placed) = &**event else { return None };
            Some(placed.host.host.as_str())
        });
        assert_eq!(first, Some(expected));
    }
}

#[test]
fn the_status_shows_the_takeover_delay_while_the_agent_of_the_primary_restarts() {
    let mut bench = member_with_database("");
    let b = incarnation(HOST_B, 1);
    let both = sync_set(3, 7, b, &[bench.me(), b]);
    report_found_on_disk(&mut bench, &both);
    run_with_b_as_primary(&mut bench, 3000, &both);
    let wait_ms = |bench: &Bench| {
        bench.engine.status(Time(bench.now)).workloads[0]
            .replication
            .as_ref()
            .unwrap()
            .replica_on("a")
            .unwrap()
            .max_takeover_ms
    };
    assert_eq!(wait_ms(&bench), None);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::AgentRestarting;
    heartbeat.view = Default::default();
    heartbeat.recently_heard = Default::default();
    bench.receive(heartbeat);
    run_without_b(&mut bench, 500);
    assert_eq!(wait_ms(&bench), Some(bench.cluster.timing.restart_hold.0 - 500));
}

/// A restore may have replaced the data on the last primary, so the database must start there. This holds
/// even if that host reports degraded health, which the load of the restore itself can cause.
#[test]
fn a_stopped_database_starts_on_its_last_primary_even_if_degraded() {
    let mut bench = member_with_database("");
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let both = sync_set(3, 0, b, &[bench.me(), b]);
    report_found_on_disk(&mut bench, &both);
    run_with_b_as_primary(&mut bench, 3_000, &both);
    run_with_bmcs(&mut bench, 1_000, &[b, c], DeviceReading::On, |heartbeat| {
        if heartbeat.from == b {
            heartbeat.replica_notices = [notice(&both, false)].into_iter().collect();
            heartbeat.health = HealthClass::Degraded;
        }
    });
    assert_eq!(
        bench.last_heartbeat().placements.iter().map(|placement| placement.target).collect::<Vec<_>>(),
        [b]
    );
}

#[test]
fn only_a_planned_handover_drops_a_standby_that_has_missed_the_last_writes() {
    for is_planned in [true, false] {
        let mut shop = Shop::with_standby(WORKLOAD, None);
        if is_planned {
            shop.bench.engine.handle_leave("reboot", Time(shop.bench.now));
        } else {
            shop.bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        }
        shop.report(ReplicaReport::StandbyMissedLastWrites(host_b().host));
        assert_eq!(announced_sync_set(&shop.bench).contains_host(host_b().host), !is_planned);
    }
}
