//! Tests the status and the alarms about replicas, and the orders with which an operator repairs them.
//!
//! [`Shop`] runs the engine of host a, which shares the database `shop` with b. The *sync set* lists the
//! replicas that have every acknowledged write. Each host announces the latest sync set that it knows in a
//! *notice* in its heartbeats.
//!
//! A test prefix such as `safe_13` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, ReplicaReport};
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_core::status::ReplicationStatus;
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{Duration, Incarnation, Time};

use crate::common::{HOST_A, HOST_B, incarnation};
use crate::shop::{SHOP, Shop, WORKLOAD, host_b, initial_sync_set, notice, sync_set};

/// While the workload waits, the status and an alarm say which host has the newer data.
#[test]
fn safe_13_an_outdated_replica_waits_until_an_operator_accepts_the_data_loss() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.bench.me();
    let primary_notice = |version, in_sync: &[Incarnation]| {
        notice(sync_set(&[], version, host_b(), in_sync), ReplicaState::Usable, true)
    };
    shop.run_with_peers(2_500, Some(&primary_notice(0, &[a, host_b()])));
    let replication = shop.replication();
    let replica_states = |replication: &ReplicationStatus| -> Vec<(String, bool)> {
        replication.replicas.iter().map(|replica| (replica.state.to_string(), replica.is_in_sync)).collect()
    };
    assert_eq!(replica_states(&replication), [("standby".to_owned(), true), ("primary".to_owned(), true)]);
    assert_eq!(replication.start_obstacle, None);
    let refused = shop.accept_loss().unwrap_err().to_string();
    assert!(refused.starts_with("the replica of shop on b is in sync"), "{refused}");

    // Host b continues without the replica on a, and is then lost for good.
    shop.run_with_peers(500, Some(&primary_notice(1, &[host_b()])));
    assert_eq!(
        replica_states(&shop.replication()),
        [("standby".to_owned(), false), ("primary".to_owned(), true)]
    );
    assert_eq!(shop.replica_changes(), [(ReplicaChange::RemovedFromSyncSet, "a".to_owned())]);
    shop.run_with_peers(2_000, None);
    shop.bench.confirm_off(HOST_B).unwrap();
    shop.run_with_peers(15_000, None);
    let obstacle = "shop waits for b, which may have newer writes than the replica on a. Start b, or repair the network to it. If its data is lost for good, run `palisade workload start shop --accept-loss` on a";
    assert_eq!(shop.replication().start_obstacle.as_deref(), Some(obstacle));
    let alarm = shop.alarm(AlarmCode::RunsNowhere).unwrap();
    assert!(alarm.contains(obstacle), "{alarm}");
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("no other host accepts writes to shop now"), "{refused}");

    shop.accept_loss().unwrap();
    shop.run_with_peers(3_000, None);
    assert_eq!(shop.replication().replicas[0].state.name(), "primary");
    assert_eq!(shop.replica_changes().last(), Some(&(ReplicaChange::Promoted, "a".to_owned())));
    assert_eq!(
        shop.alarm(AlarmCode::ReplicaMissing),
        None,
        "no alarm is raised within the time that a standby needs to restart"
    );
    shop.run_with_peers(10_000, None);
    let alarm = shop.alarm(AlarmCode::ReplicaMissing).unwrap();
    assert!(
        alarm.starts_with("only a has an in-sync replica of shop") && alarm.contains("Start b"),
        "{alarm}"
    );
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("a runs shop, and the other replicas follow this one"), "{refused}");
}

#[test]
fn a_replica_within_max_loss_raises_no_alarm() {
    let programs = "copy = { folder = \"/x\", promote = [\"/x\"], follow = [\"/x\"], stop = [\"/x\"], state = [\"/x\"] }\n";
    for (max_loss, lag, expected) in [
        ("max_loss = \"1min\"\n", Some(Duration::secs(1)), None),
        ("max_loss = \"1min\"\n", Some(Duration::secs(61)), Some("does not follow a yet")),
        ("", None, Some("set `max_loss`")),
    ] {
        let workload =
            format!("[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{max_loss}{programs}");
        let mut shop = Shop::with_workload(&workload, initial_sync_set());
        shop.run_with_lagging_standby(14_000, lag);
        assert_eq!(shop.replication().replicas[0].state.name(), "primary");
        let alarm = shop.alarm(AlarmCode::ReplicaMissing);
        assert_eq!(alarm.is_some(), expected.is_some(), "{alarm:?}");
        assert!(alarm.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
    }
}

#[test]
fn writes_that_wait_for_a_lost_standby_raise_an_alarm_until_it_is_confirmed_off() {
    let mut shop = Shop::new(initial_sync_set());
    shop.run_with_standby(3_000);
    shop.report(ReplicaReport::StandbyConnected(host_b().host));
    shop.run_with_standby(1_000);
    let changes = [(ReplicaChange::Promoted, "a".to_owned()), (ReplicaChange::BackInSync, "b".to_owned())];
    assert_eq!(shop.replica_changes(), changes);
    assert!(shop.replication().has_two_in_sync());

    shop.report(ReplicaReport::StandbyLagging(host_b().host));
    shop.run_with_peers(2_000, None);
    assert_eq!(
        shop.alarm(AlarmCode::WritesWaitForReplica),
        None,
        "no alarm is raised within the time that a fence usually takes"
    );
    shop.run_with_peers(2_000, None);
    let alarm = shop.alarm(AlarmCode::WritesWaitForReplica).unwrap();
    assert!(
        alarm.starts_with("writes to shop wait for the replica on b, which is not replicating"),
        "{alarm}"
    );
    assert!(
        alarm.contains("b must be confirmed off first") && alarm.contains("`palisade confirm b"),
        "{alarm}"
    );
    shop.bench.confirm_off(HOST_B).unwrap();
    shop.run_with_peers(200, None);
    assert_eq!(shop.alarm(AlarmCode::WritesWaitForReplica), None);
    assert_eq!(shop.replica_changes().last(), Some(&(ReplicaChange::RemovedFromSyncSet, "b".to_owned())));

    let problem = "the replica could not be rebuilt: no space left on device".to_owned();
    shop.report(ReplicaReport::Problem(Some(problem.clone())));
    let alarm = format!("the replica of shop on a has a problem: {problem}");
    assert_eq!(shop.alarm(AlarmCode::ReplicaFailed), Some(alarm));
    shop.report(ReplicaReport::Problem(None));
    assert_eq!(shop.alarm(AlarmCode::ReplicaFailed), None);
}

/// The order to rebuild a replica is carried out by the host of that replica, and warns the operator that
/// only one in-sync replica will remain.
#[test]
fn a_standby_is_rebuilt_only_after_it_has_left_the_sync_set() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.bench.me();
    let primary_notice = |version, in_sync: &[Incarnation]| {
        notice(sync_set(&[], version, host_b(), in_sync), ReplicaState::Usable, true)
    };
    shop.run_with_peers(2_500, Some(&primary_notice(0, &[a, host_b()])));
    let reason = "no room".to_owned();
    let ordered_by = "root".to_owned();
    let on_b = OrderRequest::RebuildReplica { workload: SHOP, host: Some(host_b().host), reason, ordered_by };
    assert_eq!(shop.bench.engine.executing_host(&on_b, Time(shop.bench.now)), Some(host_b().host));
    assert_eq!(
        shop.bench.engine.protection_losses(
            &OrderRequest::RebuildReplica {
                workload: SHOP,
                host: None,
                reason: String::new(),
                ordered_by: String::new()
            },
            None,
            Time(shop.bench.now)
        ),
        [
            "until the replica on a is rebuilt, only b has an in-sync replica of shop. If b fails meanwhile, no other host can start it"
        ]
    );
    shop.rebuild(None).unwrap();
    shop.run_with_peers(200, Some(&primary_notice(0, &[a, host_b()])));
    assert_eq!(shop.replica_changes(), [], "the replica may still be needed");
    shop.run_with_peers(200, Some(&primary_notice(1, &[host_b()])));
    assert_eq!(
        shop.replica_changes(),
        [(ReplicaChange::RemovedFromSyncSet, "a".to_owned()), (ReplicaChange::Rebuilding, "a".to_owned())]
    );
}

/// Operators have accepted a loss of data on both hosts, so each replica has writes that the other lacks.
#[test]
fn an_operator_chooses_the_data_when_replicas_have_diverged() {
    let mut shop = Shop::new(sync_set(&[1], 0, incarnation(HOST_A, 8), &[incarnation(HOST_A, 8)]));
    let notice_of_b = notice(
        sync_set(&[2], 0, incarnation(HOST_B, 8), &[incarnation(HOST_B, 8)]),
        ReplicaState::Usable,
        false,
    );
    shop.run_with_peers(15_000, Some(&notice_of_b));
    let expected =
        "the replicas of shop have different writes, because two hosts accepted writes independently";
    assert!(shop.alarm(AlarmCode::ReplicasDiverged).unwrap().starts_with(expected));
    assert!(shop.replication().start_obstacle.unwrap().starts_with(expected));
    shop.accept_loss().unwrap();
    shop.run_with_standby(3_000);
    assert_eq!(shop.replication().replicas[0].state.name(), "primary");
    assert_eq!(shop.alarm(AlarmCode::ReplicasDiverged), None);
}

/// Host b was removed from the workload's `hosts` while it had the only in-sync replica, so starting b would
/// not help. The simulation found this with seed 173334.
#[test]
fn the_status_advises_adding_back_a_removed_host_that_has_the_data() {
    let only_b = sync_set(&[], 1, incarnation(HOST_B, 8), &[incarnation(HOST_B, 8)]);
    for (hosts, remedy) in [("\"b\"", "Start b"), ("\"c\"", "Add b back")] {
        let mut shop = Shop::with_workload(&WORKLOAD.replace("\"b\"", hosts), only_b.clone());
        shop.report(ReplicaReport::FoundOnDisk {
            state: ReplicaState::Partial,
            sync_set: SyncSet::default(),
        });
        shop.run_with_peers(15_000, Some(&notice(only_b.clone(), ReplicaState::Usable, false)));
        let obstacle = shop.replication().start_obstacle.unwrap();
        assert!(obstacle.contains(remedy), "{obstacle}");
    }
}

/// The only in-sync replica turns out to have been rolled back. The replica on b is not in the sync set, so
/// it does not start by itself.
#[test]
fn a_host_whose_replica_is_unusable_tells_the_operator_how_to_recover() {
    let only_a = sync_set(&[], 1, incarnation(HOST_A, 8), &[incarnation(HOST_A, 8)]);
    for (state_on_b, remedy) in [
        (ReplicaState::Usable, "--accept-loss` on b"),
        (ReplicaState::Absent, "`palisade replica setup shop`"),
    ] {
        let mut shop = Shop::new(only_a.clone());
        shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Partial, sync_set: only_a.clone() });
        shop.run_with_peers(15_000, Some(&notice(only_a.clone(), state_on_b, false)));
        let obstacle = shop.replication().start_obstacle.unwrap();
        assert!(obstacle.ends_with(remedy), "{obstacle}");
    }
}
