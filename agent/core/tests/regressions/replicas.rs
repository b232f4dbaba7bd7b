//! Tests which replica of a workload's data may start (SAFE-13), in sequences of events that the randomised
//! simulation rarely produces.
//!
//! The *sync set* lists the replicas that have every acknowledged write. The sync set has a term, which
//! increases with each takeover, and a version, which increases with every other change. A sync set is *in
//! force* once its primary has stored it, and the other hosts with a replica have confirmed it. Hosts
//! announce the sync set that they know in a *notice* in their heartbeats. A *successor* is a host that may
//! take over although it lacks the last writes.
//!
//! The engine under test runs on host a, and the test plays the other hosts. Hosts a and b have a replica,
//! and c has none.
//!
//! A tag such as SAFE-13, or the test prefix `safe_13`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_core::action::{
    EngineAction, OrderRequest, ReplicaOrder, ReplicaReport, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::message::MemberPresence;
use palisade_proto::replication::{
    NoticeAge, ReplicaMigration, ReplicaNotice, ReplicaState, SuccessorSet, SyncSet,
};
use palisade_proto::wire::{HEARTBEAT_VERSION, MACS_VERSION, encode_heartbeat};
use palisade_proto::{HostId, Incarnation, Time, WorkloadId};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, config_text, incarnation, parse_cluster, past_cold_start, peers,
};

pub(crate) const SHOP: WorkloadId = WorkloadId(0);

/// Returns a test bench in which host a is a member, and has a replica of a PostgreSQL database with these
/// extra settings.
pub(crate) fn member_with_database(extra_config: &str) -> Bench {
    with_database(extra_config, true)
}

/// Returns a test bench in which host a has a replica of a PostgreSQL database, but has not been admitted
/// yet.
fn joining_host_with_database() -> Bench {
    with_database("", false)
}

fn with_database(extra_config: &str, admitted: bool) -> Bench {
    with_replicated_parts(&format!("postgres = \"15/main\"\n{extra_config}"), admitted)
}

pub(crate) fn with_replicated_parts(parts: &str, admitted: bool) -> Bench {
    let shop = format!("[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{parts}");
    let cluster = parse_cluster(&(config_text(3, "", &[]) + &shop));
    let mut saved = PersistedState::new(0);
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.admitted = admitted;
    if admitted {
        saved.cold_start_id = Some(past_cold_start(1));
        saved.electorate = vec![me, incarnation(HOST_B, 1), incarnation(HOST_C, 1)];
    }
    Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS)
}

pub(crate) fn sync_set(term: u64, version: u64, writer: Incarnation, in_sync: &[Incarnation]) -> SyncSet {
    let in_sync = in_sync.iter().copied().collect();
    SyncSet { term, version, written_by: Some(writer), complete_replicas: in_sync, ..SyncSet::default() }
}

pub(crate) fn report_replica(bench: &mut Bench, report: ReplicaReport) {
    bench.engine.handle_replica_report(SHOP, report, Time(bench.now));
    bench.process_actions();
}

pub(crate) fn report_found_on_disk(bench: &mut Bench, sync_set: &SyncSet) {
    report_replica(
        bench,
        ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: sync_set.clone() },
    );
}

/// Advances the clock while b runs the workload under this sync set.
pub(crate) fn run_with_b_as_primary(bench: &mut Bench, ms: u64, sync_set: &SyncSet) {
    run_with_notice(bench, ms, &peers(), Some(&notice(sync_set, true)));
}

/// Advances the clock while b announces this sync set, but does not run the workload.
pub(crate) fn run_with_b_idle(bench: &mut Bench, ms: u64, sync_set: &SyncSet) {
    run_with_notice(bench, ms, &peers(), Some(&notice(sync_set, false)));
}

pub(crate) fn run_without_b(bench: &mut Bench, ms: u64) {
    run_with_notice(bench, ms, &[incarnation(HOST_C, 1)], None);
}

/// Advances the clock while `members` send heartbeats. Those of b carry this notice.
pub(crate) fn run_with_notice(
    bench: &mut Bench,
    ms: u64,
    members: &[Incarnation],
    notice_of_b: Option<&ReplicaNotice>,
) {
    for _ in 0..ms / 50 {
        bench.advance(50);
        for from in members.iter().copied() {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), members);
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            if let Some(notice) = notice_of_b
                && from == incarnation(HOST_B, 1)
            {
                heartbeat.replica_notices = [notice.clone()].into_iter().collect();
                // An entry in `generations` means that an operator has accepted a loss of data on b. Host b
                // may then lack writes from host a, so it refuses the workload.
                if !notice.sync_set.generations.is_empty() {
                    heartbeat.refused_workloads.insert(SHOP);
                }
                if notice.is_in_force {
                    heartbeat.busy_workloads.insert(SHOP);
                }
            }
            bench.receive(heartbeat);
        }
    }
}

pub(crate) fn notice(sync_set: &SyncSet, is_in_force: bool) -> ReplicaNotice {
    let state = ReplicaState::Usable;
    ReplicaNotice {
        workload: SHOP,
        sync_set: sync_set.clone(),
        state,
        max_lag: None,
        is_in_force,
        migration: ReplicaMigration::None,
        is_disk_unread: false,
        standby_timeout: None,
    }
}

pub(crate) fn accept_loss(bench: &mut Bench) {
    let request = OrderRequest::AcceptLoss {
        workload: SHOP,
        generation_nonce: 5,
        reason: "b is gone".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(request, Time(bench.now)).unwrap();
    bench.process_actions();
}

pub(crate) fn announced_sync_set(bench: &Bench) -> SyncSet {
    bench
        .last_heartbeat()
        .replica_notices
        .first()
        .expect("the heartbeat contains a replica notice")
        .sync_set
        .clone()
}

pub(crate) fn count_replica_orders(bench: &Bench, predicate: fn(&ReplicaOrder) -> bool) -> usize {
    let is_match = |(_, action): &&(u64, EngineAction)| {
        matches!(action, EngineAction::Replica { order, .. }
            if predicate(order))
    };
    bench.actions.iter().filter(is_match).count()
}

/// Returns how often the engine has ordered a sync set to be written to the disk.
pub(crate) fn store_count(bench: &Bench) -> usize {
    count_replica_orders(bench, |order| matches!(order, ReplicaOrder::StoreSyncSet(_)))
}

pub(crate) fn has_started(bench: &Bench) -> bool {
    bench.workload_actions.contains(&(SHOP, WorkloadAction::Start))
}

/// Host a must not store the sync set of its takeover before b has confirmed it. Otherwise b could keep
/// writing under the old term, unaware of the takeover. After a power failure, the higher term on the disk of
/// a would then win, and those writes would be lost.
#[test]
pub(crate) fn safe_13_a_takeover_is_stored_only_once_the_other_replica_knows_of_it() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let before = sync_set(3, 7, incarnation(HOST_A, 9), &[me, incarnation(HOST_B, 1)]);
    report_found_on_disk(&mut bench, &before);
    run_with_b_idle(&mut bench, 3000, &before);
    let proposed = announced_sync_set(&bench);
    assert_eq!((proposed.term, proposed.version, proposed.written_by), (4, 0, Some(me)));
    assert_eq!(store_count(&bench), 0, "b does not know the new sync set yet");
    run_with_b_idle(&mut bench, 200, &proposed);
    assert_eq!(store_count(&bench), 1);
}

/// A heartbeat has room for only some of the notices, so b rotates through them. Since its last notice about
/// this workload, b may have removed host a from the sync set.
#[test]
pub(crate) fn safe_13_an_outdated_notice_allows_no_takeover() {
    let mut bench = member_with_database("");
    let [b, c] = peers();
    let before = sync_set(3, 7, b, &[incarnation(HOST_A, 9), b]);
    report_found_on_disk(&mut bench, &before);
    let mut seq = 0;
    let mut run_with_age = |bench: &mut Bench, sent_notice: Option<ReplicaNotice>, age| {
        for _ in 0..60 {
            bench.advance(50);
            seq += 1;
            for from in [b, c] {
                let mut heartbeat = bench.heartbeat_from(from, seq, &[b, c]);
                heartbeat.max_wire_version = HEARTBEAT_VERSION;
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
                if from == b {
                    heartbeat.busy_workloads = sent_notice
                        .iter()
                        .filter(|notice| notice.is_in_force)
                        .map(|notice| notice.workload)
                        .collect();
                    heartbeat.refused_workloads =
                        [SHOP].into_iter().filter(|id| !heartbeat.busy_workloads.contains(*id)).collect();
                    heartbeat.replica_notices = sent_notice.iter().cloned().collect();
                    heartbeat.notice_ages =
                        [NoticeAge { workload: SHOP, unchanged_heartbeats: age }].into_iter().collect();
                }
                bench.receive(heartbeat);
            }
        }
    };
    run_with_age(&mut bench, Some(notice(&before, true)), 0);
    run_with_age(&mut bench, None, 0);
    assert_eq!(announced_sync_set(&bench), before);
    run_with_age(&mut bench, Some(notice(&before, false)), 1);
    let proposed = announced_sync_set(&bench);
    assert_eq!((proposed.written_by, store_count(&bench)), (Some(bench.me()), 0));
}

/// The replica on host a is *open*: it has been made writable for a virtual machine that is about to migrate
/// here. Host b then removes a from the sync set, and stops replicating to it once a has confirmed that. Host
/// a must close its replica before it confirms, so that the virtual machine cannot arrive on outdated data.
#[test]
pub(crate) fn safe_13_a_replica_opened_for_a_migration_is_closed_before_it_leaves_the_sync_set() {
    let parts = r#"parts = [{ drbd = "shop" }, { libvirt = { domain = "shop", migrate = true, state = "/dev/drbd100" } }]"#;
    let mut bench = with_replicated_parts(parts, true);
    let [b, c] = peers();
    let both = sync_set(3, 7, b, &[bench.me(), b]);
    let alone = sync_set(3, 8, b, &[b]);
    let report_workload = |bench: &mut Bench, report| {
        bench.engine.handle_workload_report(SHOP, report, Time(bench.now));
        bench.process_actions();
    };
    report_found_on_disk(&mut bench, &both);
    run_with_b_as_primary(&mut bench, 2_500, &both);
    report_workload(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    let invitation = ReplicaNotice { migration: ReplicaMigration::InvitesTarget, ..notice(&both, true) };
    run_with_notice(&mut bench, 500, &[b, c], Some(&invitation));
    assert_eq!(count_replica_orders(&bench, |order| *order == ReplicaOrder::OpenForMigration), 1);
    run_with_b_as_primary(&mut bench, 500, &alone);
    assert_eq!(announced_sync_set(&bench), both);
    report_workload(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    run_with_b_as_primary(&mut bench, 200, &alone);
    assert_eq!(
        (bench.workload_actions.last(), announced_sync_set(&bench)),
        (Some(&(SHOP, WorkloadAction::Kill)), both)
    );
    report_workload(&mut bench, WorkloadReport::Stopped);
    run_with_b_as_primary(&mut bench, 200, &alone);
    assert_eq!(announced_sync_set(&bench), alone);

    // The replica is still open after the kill, so the kill is repeated.
    bench.workload_actions.clear();
    report_replica(&mut bench, ReplicaReport::OpenForMigration);
    report_workload(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    run_with_b_as_primary(&mut bench, 200, &alone);
    assert_eq!(bench.workload_actions.last(), Some(&(SHOP, WorkloadAction::Kill)));
}

/// Removing or adding a replica takes several steps, and the power may fail between any two of them. At each
/// point, every replica that would be allowed to start must have all acknowledged writes.
#[test]
pub(crate) fn safe_13_a_primary_removes_a_replica_and_adds_it_again_in_a_safe_order() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let before = sync_set(3, 0, incarnation(HOST_A, 9), &[me, b]);
    report_found_on_disk(&mut bench, &before);
    run_with_b_idle(&mut bench, 3000, &before);
    let both = announced_sync_set(&bench);
    run_with_b_idle(&mut bench, 200, &both);
    report_replica(&mut bench, ReplicaReport::SyncSetStored(both.clone()));
    assert!(!has_started(&bench), "the database does not wait for b yet");
    let (hosts, order_number) = last_wait_order(&bench);
    assert_eq!(hosts, [b.host]);
    report_replica(&mut bench, ReplicaReport::WaitOrderConfirmed(order_number));
    run_with_b_idle(&mut bench, 100, &both);
    assert!(has_started(&bench));
    bench.report(WorkloadReport::Started);

    // The replica on b hangs.
    let stored = store_count(&bench);
    report_replica(&mut bench, ReplicaReport::StandbyLagging(b.host));
    run_with_b_idle(&mut bench, 200, &both);
    let alone = announced_sync_set(&bench);
    assert_eq!((alone.term, alone.version, alone.complete_replicas.len()), (both.term, both.version + 1, 1));
    assert_eq!(
        (store_count(&bench), last_wait_order(&bench)),
        (stored, (hosts, order_number)),
        "b does not know the new sync set yet"
    );
    run_with_b_idle(&mut bench, 200, &alone);
    assert_eq!(
        (store_count(&bench), last_wait_order(&bench).1),
        (stored + 1, order_number),
        "the new sync set is not on disk yet"
    );
    report_replica(&mut bench, ReplicaReport::SyncSetStored(alone.clone()));
    let (hosts, order_number) = last_wait_order(&bench);
    assert_eq!(hosts, []);
    report_replica(&mut bench, ReplicaReport::WaitOrderConfirmed(order_number));

    // The replica on b follows the primary again.
    report_replica(&mut bench, ReplicaReport::StandbyConnected(b.host));
    run_with_b_idle(&mut bench, 200, &alone);
    let (hosts, order_number) = last_wait_order(&bench);
    let catch_up_count = |bench: &Bench| {
        count_replica_orders(bench, |order| matches!(order, ReplicaOrder::AwaitCatchUp { .. }))
    };
    assert_eq!((hosts, catch_up_count(&bench)), (vec![b.host], 0), "writes do not wait for b yet");
    report_replica(&mut bench, ReplicaReport::WaitOrderConfirmed(order_number));
    run_with_b_idle(&mut bench, 100, &alone);
    assert_eq!((catch_up_count(&bench), store_count(&bench)), (1, stored + 1), "b may lack earlier writes");
    let catch_up_order_number = |(_, action): &(u64, EngineAction)| match action {
        EngineAction::Replica { order: ReplicaOrder::AwaitCatchUp { order_number: order, .. }, .. } => {
            Some(*order)
        }
        _ => None,
    };
    let order = bench.actions.iter().find_map(catch_up_order_number).unwrap();
    report_replica(&mut bench, ReplicaReport::CaughtUp { host: b.host, order_number: order });
    run_with_b_idle(&mut bench, 100, &alone);
    assert_eq!(
        (store_count(&bench), announced_sync_set(&bench)),
        (stored + 2, alone.clone()),
        "the new sync set is announced only after it is on disk"
    );
    let rejoined = sync_set(alone.term, alone.version + 1, me, &both.complete_replicas);
    report_replica(&mut bench, ReplicaReport::SyncSetStored(rejoined.clone()));
    run_with_b_idle(&mut bench, 100, &alone);
    assert_eq!(announced_sync_set(&bench), rejoined);
}

/// Returns the standbys that writes must wait for according to the engine's last order, and the sequence
/// number of that order.
pub(crate) fn last_wait_order(bench: &Bench) -> (Vec<HostId>, u64) {
    let last = bench.actions.iter().rev().find_map(|(_, action)| match action {
        EngineAction::Replica {
            order: ReplicaOrder::WaitForStandbys { hosts, order_number: order }, ..
        } => Some((hosts.clone(), *order)),
        _ => None,
    });
    last.expect("the keeper was told which replicas to wait for")
}

/// Host c has been removed from the workload's `hosts`, and the primary's agent restarts. While c is
/// unreachable, it still considers itself a successor, and could take over. So the primary stores a sync set
/// without c only after it has heard from c.
#[test]
pub(crate) fn safe_13_a_successor_is_removed_only_once_it_is_reachable() {
    let before = member_with_database("max_loss = \"1min\"\n");
    let me = before.me();
    let b = incarnation(HOST_B, 1);
    let saved = StateFileContent::Found(Box::new(before.saved.clone()));
    let mut bench = Bench::start_unpolled(Arc::clone(&before.cluster), saved, before.now);
    let with_c = SyncSet { successors: SuccessorSet(0b111), ..sync_set(3, 1, me, &[me]) };
    report_found_on_disk(&mut bench, &with_c);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    run_with_notice(&mut bench, 1500, &[b], Some(&notice(&with_c, false)));
    let without_c = announced_sync_set(&bench);
    assert_eq!(without_c.successors, SuccessorSet(0b11));
    run_with_notice(&mut bench, 200, &[b], Some(&notice(&without_c, false)));
    assert_eq!(store_count(&bench), 0, "c may still have its replica");
    run_with_b_idle(&mut bench, 200, &without_c);
    assert_eq!(store_count(&bench), 1, "c has no replica");
}

/// Host b wrote a sync set before it died. No other host has confirmed that set, so it is not in force.
#[test]
pub(crate) fn safe_13_a_delayed_heartbeat_of_a_dead_host_changes_no_sync_set() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let before = sync_set(3, 0, b, &[me, b]);
    report_found_on_disk(&mut bench, &before);
    run_with_b_as_primary(&mut bench, 1000, &before);
    let mut late = bench.heartbeat_from(b, (bench.now + 10) * 1000, &[b, incarnation(HOST_C, 1)]);
    late.replica_notices = [notice(&sync_set(3, 1, b, &[b]), true)].into_iter().collect();
    late.max_wire_version = HEARTBEAT_VERSION;
    bench.advance(3000);
    bench.confirm_off(HOST_B).unwrap();
    bench.receive(late);
    run_without_b(&mut bench, 500);
    assert_eq!(announced_sync_set(&bench).generations.len(), 0);
    assert!(announced_sync_set(&bench).complete_replicas.contains(&me), "{:?}", announced_sync_set(&bench));
}

/// The members do not wait for a joining host to confirm a sync set, so that host must not adopt and announce
/// the sync sets of other hosts.
#[test]
pub(crate) fn safe_13_a_joining_host_adopts_no_sync_set() {
    let mut bench = joining_host_with_database();
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let old = sync_set(2, 0, incarnation(HOST_A, 9), &[incarnation(HOST_A, 9), b]);
    report_found_on_disk(&mut bench, &old);
    bench.advance(2000);
    for _ in 0..5 {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[]);
        heartbeat.max_wire_version = HEARTBEAT_VERSION;
        heartbeat.view = [b].into_iter().collect();
        heartbeat.electorate = [me, b, incarnation(HOST_C, 1)].into_iter().collect();
        heartbeat.replica_notices = [notice(&sync_set(3, 1, b, &[b]), true)].into_iter().collect();
        bench.receive(heartbeat);
    }
    assert_eq!(bench.last_heartbeat().presence, MemberPresence::Joining);
    assert_eq!(bench.last_heartbeat().lineage, Some(past_cold_start(1)));
    assert_eq!(announced_sync_set(&bench), old);
}

/// If the primary died during the rebuild, the last in-sync replica would be gone.
#[test]
pub(crate) fn safe_13_a_replica_in_the_sync_set_is_not_rebuilt() {
    let mut bench = member_with_database("");
    let me = bench.me();
    let b = incarnation(HOST_B, 1);
    let both = sync_set(3, 0, b, &[me, b]);
    report_found_on_disk(&mut bench, &both);
    run_with_b_as_primary(&mut bench, 500, &both);
    report_replica(&mut bench, ReplicaReport::CannotFollow);
    let rebuild_count = |bench: &Bench| {
        count_replica_orders(bench, |order| matches!(order, ReplicaOrder::Reinitialise { .. }))
    };
    run_with_b_as_primary(&mut bench, 500, &both);
    assert_eq!(rebuild_count(&bench), 0);
    run_with_b_as_primary(&mut bench, 500, &sync_set(3, 1, b, &[b]));
    assert_eq!(rebuild_count(&bench), 1);
}

/// During an upgrade, hosts with the previous release must be able to read the heartbeats.
#[test]
fn heartbeats_stay_readable_for_the_previous_release() {
    let b = incarnation(HOST_B, 1);
    let mut without_replicas = Bench::new(2, "", &[b]);
    without_replicas.run_with_peers(2000, &[b]);
    let mut bytes = [0; 1400];
    for heartbeat in &without_replicas.sent_heartbeats {
        assert_eq!((heartbeat.max_wire_version, heartbeat.replica_notices.len()), (HEARTBEAT_VERSION, 0));
        let length = encode_heartbeat(heartbeat, &mut bytes).unwrap();
        assert!(length > 0 && bytes[0] <= MACS_VERSION);
    }

    // A host with replicas sends no notices while a member is too old to read them.
    let mut replicated = member_with_database("");
    let before = sync_set(3, 0, b, &[replicated.me(), b]);
    report_found_on_disk(&mut replicated, &before);
    replicated.run_with_peers(3000, &[b, incarnation(HOST_C, 1)]);
    assert_eq!(
        (replicated.last_heartbeat().max_wire_version, replicated.last_heartbeat().replica_notices.len()),
        (HEARTBEAT_VERSION, 0)
    );
    assert!(!has_started(&replicated));
    replicated.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
}
