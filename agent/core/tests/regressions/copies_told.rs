//! What people are told about the copies of a workload's data, and the orders that they can give.

use palisade_core::action::{OrderRequest, ReplicaReport};
use palisade_core::record::{AlarmCode, ReplicaChange};
use palisade_core::status::ReplicationStatus;
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{Duration, Incarnation, Time};

use crate::common::life;
use crate::shop::{SHOP, Shop, WORKLOAD, b, notice, origin, sync_set};

#[test]
fn safe_13_a_host_says_which_copy_it_waits_for_until_an_operator_accepts_the_loss() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.0.me();
    let runs = |version, complete: &[Incarnation]| {
        notice(sync_set(&[], version, b(), complete), ReplicaState::Usable, true)
    };
    shop.live(2_500, Some(&runs(0, &[a, b()])));
    let copies = shop.copies();
    let told = |copies: &ReplicationStatus| -> Vec<(String, bool)> {
        copies.replicas.iter().map(|copy| (copy.state.to_string(), copy.is_in_sync)).collect()
    };
    assert_eq!(told(&copies), [("standby".to_owned(), true), ("primary".to_owned(), true)]);
    assert_eq!(copies.start_obstacle, None);
    let refused = shop.accept_loss().unwrap_err().to_string();
    assert!(refused.starts_with("the replica of shop on b is in sync"), "{refused}");

    // b goes on without this copy, and is lost for good.
    shop.live(500, Some(&runs(1, &[b()])));
    assert_eq!(told(&shop.copies()), [("standby".to_owned(), false), ("primary".to_owned(), true)]);
    assert_eq!(shop.changes(), [(ReplicaChange::RemovedFromSyncSet, "a".to_owned())]);
    shop.live(2_000, None);
    shop.0.confirm(1).unwrap();
    shop.live(15_000, None);
    let waits = "shop waits for b, which may have newer writes than the replica on a. Start b, or repair the network to it. If its data is lost for good, run `palisade workload start shop --accept-loss` on a";
    assert_eq!(shop.copies().start_obstacle.as_deref(), Some(waits));
    let alarm = shop.alarm(AlarmCode::RunsNowhere).unwrap();
    assert!(alarm.contains(waits), "{alarm}");
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("no other host accepts writes to shop now"), "{refused}");

    shop.accept_loss().unwrap();
    shop.live(3_000, None);
    assert_eq!(shop.copies().replicas[0].state.name(), "primary");
    assert_eq!(shop.changes().last(), Some(&(ReplicaChange::Promoted, "a".to_owned())));
    assert_eq!(shop.alarm(AlarmCode::ReplicaMissing), None, "a standby that restarts is back sooner");
    shop.live(10_000, None);
    let alarm = shop.alarm(AlarmCode::ReplicaMissing).unwrap();
    assert!(
        alarm.starts_with("only a has an in-sync replica of shop") && alarm.contains("Start b"),
        "{alarm}"
    );
    let refused = shop.rebuild(None).unwrap_err().to_string();
    assert!(refused.starts_with("a runs shop, and the other replicas follow this one"), "{refused}");
}

#[test]
fn a_copy_that_is_recent_enough_for_the_configuration_raises_no_alarm() {
    let programs = "copy = { folder = \"/x\", promote = [\"/x\"], follow = [\"/x\"], stop = [\"/x\"], state = [\"/x\"] }\n";
    for (max_loss, behind, expected) in [
        ("max_loss = \"1min\"\n", Some(Duration::secs(1)), None),
        ("max_loss = \"1min\"\n", Some(Duration::secs(61)), Some("does not follow a yet")),
        ("", None, Some("set `max_loss`")),
    ] {
        let workload =
            format!("[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{max_loss}{programs}");
        let mut shop = Shop::with_workload(&workload, origin());
        shop.follow_behind(14_000, behind);
        assert_eq!(shop.copies().replicas[0].state.name(), "primary");
        let alarm = shop.alarm(AlarmCode::ReplicaMissing);
        assert_eq!(alarm.is_some(), expected.is_some(), "{alarm:?}");
        assert!(alarm.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
    }
}

#[test]
fn writes_that_wait_for_a_lost_standby_raise_an_alarm_until_it_is_confirmed_off() {
    let mut shop = Shop::new(origin());
    shop.follow(3_000);
    shop.report(ReplicaReport::StandbyConnected(b().host));
    shop.follow(1_000);
    let changes = [(ReplicaChange::Promoted, "a".to_owned()), (ReplicaChange::BackInSync, "b".to_owned())];
    assert_eq!(shop.changes(), changes);
    assert!(shop.copies().has_two_in_sync());

    shop.report(ReplicaReport::StandbyLagging(b().host));
    shop.live(2_000, None);
    assert_eq!(shop.alarm(AlarmCode::WritesWaitForReplica), None, "it is usually confirmed off sooner");
    shop.live(2_000, None);
    let alarm = shop.alarm(AlarmCode::WritesWaitForReplica).unwrap();
    assert!(alarm.starts_with("writes to shop wait for the replica on b, which does not follow"), "{alarm}");
    assert!(
        alarm.contains("b must be confirmed off first") && alarm.contains("`palisade confirm b"),
        "{alarm}"
    );
    shop.0.confirm(1).unwrap();
    shop.live(200, None);
    assert_eq!(shop.alarm(AlarmCode::WritesWaitForReplica), None);
    assert_eq!(shop.changes().last(), Some(&(ReplicaChange::RemovedFromSyncSet, "b".to_owned())));

    let problem = "the replica could not be rebuilt: no space left on device".to_owned();
    shop.report(ReplicaReport::Problem(Some(problem.clone())));
    let alarm = format!("the replica of shop on a has a problem: {problem}");
    assert_eq!(shop.alarm(AlarmCode::ReplicaFailed), Some(alarm));
    shop.report(ReplicaReport::Problem(None));
    assert_eq!(shop.alarm(AlarmCode::ReplicaFailed), None);
}

#[test]
fn an_operator_has_a_standby_made_anew_on_its_own_host() {
    let mut shop = Shop::new(SyncSet::default());
    let a = shop.0.me();
    let runs = |version, complete: &[Incarnation]| {
        notice(sync_set(&[], version, b(), complete), ReplicaState::Usable, true)
    };
    shop.live(2_500, Some(&runs(0, &[a, b()])));
    let (reason, by) = ("no room".to_owned(), "root".to_owned());
    let on_b = OrderRequest::RebuildReplica { workload: SHOP, host: Some(b().host), reason, ordered_by: by };
    assert_eq!(shop.0.engine.executing_host(&on_b, Time(shop.0.now)), Some(b().host));
    assert_eq!(
        shop.0.engine.protection_losses(
            &OrderRequest::RebuildReplica {
                workload: SHOP,
                host: None,
                reason: String::new(),
                ordered_by: String::new()
            },
            None,
            Time(shop.0.now)
        ),
        [
            "until the replica on a is rebuilt, only b has an in-sync replica of shop. If b fails meanwhile, no other host can start it"
        ]
    );
    shop.rebuild(None).unwrap();
    shop.live(200, Some(&runs(0, &[a, b()])));
    assert_eq!(shop.changes(), [], "the copy may still be needed");
    shop.live(200, Some(&runs(1, &[b()])));
    assert_eq!(
        shop.changes(),
        [(ReplicaChange::RemovedFromSyncSet, "a".to_owned()), (ReplicaChange::Rebuilding, "a".to_owned())]
    );
}

#[test]
fn after_two_accepted_losses_an_operator_chooses_the_data() {
    let mut shop = Shop::new(sync_set(&[1], 0, life(0, 8), &[life(0, 8)]));
    let of_b = notice(sync_set(&[2], 0, life(1, 8), &[life(1, 8)]), ReplicaState::Usable, false);
    shop.live(15_000, Some(&of_b));
    let words =
        "the replicas of shop have different writes, because two hosts have written without each other";
    assert!(shop.alarm(AlarmCode::ReplicasDiverged).unwrap().starts_with(words));
    assert!(shop.copies().start_obstacle.unwrap().starts_with(words));
    shop.accept_loss().unwrap();
    shop.follow(3_000);
    assert_eq!(shop.copies().replicas[0].state.name(), "primary");
    assert_eq!(shop.alarm(AlarmCode::ReplicasDiverged), None);
}

/// Seed 173334 of the simulation: b was taken out of `hosts` while it had the only complete copy. Starting b would not help.
#[test]
fn a_host_without_a_copy_asks_for_the_host_that_was_taken_out() {
    let only_b = sync_set(&[], 1, life(1, 8), &[life(1, 8)]);
    for (hosts, way_out) in [("\"b\"", "Start b"), ("\"c\"", "Add b there again")] {
        let mut shop = Shop::with_workload(&WORKLOAD.replace("\"b\"", hosts), only_b.clone());
        shop.report(ReplicaReport::FoundOnDisk {
            state: ReplicaState::Partial,
            sync_set: SyncSet::default(),
        });
        shop.live(15_000, Some(&notice(only_b.clone(), ReplicaState::Usable, false)));
        let waits = shop.copies().start_obstacle.unwrap();
        assert!(waits.contains(way_out), "{waits}");
    }
}

/// The only complete copy has turned out to be rolled back. The copy on b was left out, so it does not start by itself.
#[test]
fn a_host_whose_copy_has_given_way_says_where_to_accept_the_loss() {
    let only_a = sync_set(&[], 1, life(0, 8), &[life(0, 8)]);
    for (of_b, way_out) in [
        (ReplicaState::Usable, "--accept-loss` on b"),
        (ReplicaState::Absent, "`palisade replica setup shop`"),
    ] {
        let mut shop = Shop::new(only_a.clone());
        shop.report(ReplicaReport::FoundOnDisk { state: ReplicaState::Partial, sync_set: only_a.clone() });
        shop.live(15_000, Some(&notice(only_a.clone(), of_b, false)));
        let waits = shop.copies().start_obstacle.unwrap();
        assert!(waits.ends_with(way_out), "{waits}");
    }
}
