//! Which copy of a workload's data may start (SAFE-13): histories that random search rarely finds.

use std::sync::Arc;

use palisade_core::action::{
    EngineAction, OrderRequest, ReplicaOrder, ReplicaReport, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::Event;
use palisade_proto::message::{HealthClass, MemberPresence, VoteGrant};
use palisade_proto::replication::{
    NoticeAge, ReplicaMigration, ReplicaNotice, ReplicaState, SuccessorSet, SyncSet,
};
use palisade_proto::wire::{HEARTBEAT_VERSION, MACS_VERSION, encode_heartbeat};
use palisade_proto::{ColdStartId, HostId, Incarnation, Time, WorkloadId};

use crate::cluster::{World, config};
use crate::common::{BEGIN, Bench, life, parsed, text};

const SHOP: WorkloadId = WorkloadId(0);

/// Host a of three. It and b copy the data of a workload. `admitted`: it is a member.
fn bench(extra: &str, admitted: bool) -> Bench {
    bench_of(&format!("postgres = \"15/main\"\n{extra}"), admitted)
}

fn bench_of(parts: &str, admitted: bool) -> Bench {
    let shop = format!("[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{parts}");
    let cluster = parsed(&(text(3, "", &[]) + &shop));
    let mut saved = PersistedState::new(0);
    let me = Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.admitted = admitted;
    if admitted {
        saved.cold_start_id = Some(ColdStartId { decider: life(9, 9), epoch: 1 });
        saved.electorate = vec![me, life(1, 1), life(2, 1)];
    }
    Bench::start(cluster, StateFileContent::Found(Box::new(saved)), BEGIN)
}

fn sync_set(term: u64, version: u64, by: Incarnation, complete: &[Incarnation]) -> SyncSet {
    let complete = complete.iter().copied().collect();
    SyncSet { term, version, written_by: Some(by), complete_replicas: complete, ..SyncSet::default() }
}

fn report(bench: &mut Bench, report: ReplicaReport) {
    bench.engine.handle_replica_report(SHOP, report, Time(bench.now));
    bench.drain();
}

fn found(bench: &mut Bench, sync_set: &SyncSet) {
    report(bench, ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: sync_set.clone() });
}

/// Host b tells this sync set for a while, and runs the workload under it or not. Host c has no copy.
fn live(bench: &mut Bench, ms: u64, sync_set: &SyncSet, runs: bool) {
    live_with(bench, ms, &[life(1, 1), life(2, 1)], Some(&notice(sync_set, runs)));
}

/// Host b is dead.
fn live_without_b(bench: &mut Bench, ms: u64) {
    live_with(bench, ms, &[life(2, 1)], None);
}

fn live_with(bench: &mut Bench, ms: u64, members: &[Incarnation], told_by_b: Option<&ReplicaNotice>) {
    for _ in 0..ms / 50 {
        bench.wait(50);
        for from in members.iter().copied() {
            let mut word = bench.word(from, bench.now * 1000, members);
            word.max_wire_version = HEARTBEAT_VERSION;
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            if let Some(notice) = told_by_b.filter(|_| from == life(1, 1)) {
                word.replica_notices = [notice.clone()].into_iter().collect();
                // It may lack what this host has written after its own loss.
                word.refused_workloads =
                    [SHOP].into_iter().filter(|_| !notice.sync_set.generations.is_empty()).collect();
                word.busy_workloads = [SHOP].into_iter().filter(|_| notice.is_in_force).collect();
            }
            bench.hear(word);
        }
    }
}

fn notice(sync_set: &SyncSet, in_force: bool) -> ReplicaNotice {
    let state = ReplicaState::Usable;
    ReplicaNotice {
        workload: SHOP,
        sync_set: sync_set.clone(),
        state,
        max_lag: None,
        is_in_force: in_force,
        migration: ReplicaMigration::None,
        is_disk_unread: false,
        standby_timeout: None,
    }
}

fn accept_loss(bench: &mut Bench) {
    let request = OrderRequest::AcceptLoss {
        workload: SHOP,
        generation_nonce: 5,
        reason: "b is gone".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(request, Time(bench.now)).unwrap();
    bench.drain();
}

fn told(bench: &Bench) -> SyncSet {
    bench.last_heartbeat().replica_notices.first().expect("a notice").sync_set.clone()
}

fn orders(bench: &Bench, is_wanted: fn(&ReplicaOrder) -> bool) -> usize {
    let wanted = |(_, action): &&(u64, EngineAction)| matches!(action, EngineAction::Replica { order, .. } if is_wanted(order));
    bench.done.iter().filter(wanted).count()
}

fn stores(bench: &Bench) -> usize {
    orders(bench, |order| matches!(order, ReplicaOrder::StoreSyncSet(_)))
}

fn starts(bench: &Bench) -> bool {
    bench.acts.contains(&(SHOP, WorkloadAction::Start))
}

/// If it were on the disk earlier, and all hosts lost their power, this host could return alone although b has gone on meanwhile. A new term
/// is newer than every change within an older one.
#[test]
pub(crate) fn safe_13_a_takeover_is_stored_only_once_the_other_copy_knows_it() {
    let mut bench = bench("", true);
    let me = bench.me();
    let before = sync_set(3, 7, life(0, 9), &[me, life(1, 1)]);
    found(&mut bench, &before);
    live(&mut bench, 3000, &before, false);
    let proposed = told(&bench);
    assert_eq!((proposed.term, proposed.version, proposed.written_by), (4, 0, Some(me)));
    assert_eq!(stores(&bench), 0, "b does not know the register yet");
    live(&mut bench, 200, &proposed, false);
    assert_eq!(stores(&bench), 1);
}

/// Host b sends its notices in turns. It may have gone on without this host since the last one.
#[test]
pub(crate) fn safe_13_a_notice_that_has_changed_since_decides_nothing() {
    let mut bench = bench("", true);
    let (b, c) = (life(1, 1), life(2, 1));
    let before = sync_set(3, 7, b, &[life(0, 9), b]);
    found(&mut bench, &before);
    let mut seq = 0;
    let mut live = |bench: &mut Bench, sent: Option<ReplicaNotice>, age| {
        for _ in 0..60 {
            bench.wait(50);
            seq += 1;
            for from in [b, c] {
                let mut word = bench.word(from, seq, &[b, c]);
                word.max_wire_version = HEARTBEAT_VERSION;
                word.grants =
                    [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
                if from == b {
                    word.busy_workloads = sent
                        .iter()
                        .filter(|notice| notice.is_in_force)
                        .map(|notice| notice.workload)
                        .collect();
                    word.refused_workloads =
                        [SHOP].into_iter().filter(|id| !word.busy_workloads.contains(*id)).collect();
                    word.replica_notices = sent.iter().cloned().collect();
                    word.notice_ages =
                        [NoticeAge { workload: SHOP, unchanged_heartbeats: age }].into_iter().collect();
                }
                bench.hear(word);
            }
        }
    };
    live(&mut bench, Some(notice(&before, true)), 0);
    live(&mut bench, None, 0);
    assert_eq!(told(&bench), before);
    live(&mut bench, Some(notice(&before, false)), 1);
    let proposed = told(&bench);
    assert_eq!((proposed.written_by, stores(&bench)), (Some(bench.me()), 0));
}

/// Host b goes on alone as soon as this host repeats its sync set. By then, no guest may arrive here any more.
#[test]
pub(crate) fn safe_13_an_open_copy_is_closed_before_it_is_left_out() {
    let parts = r#"parts = [{ drbd = "shop" }, { libvirt = { domain = "shop", migrate = true, state = "/dev/drbd100" } }]"#;
    let mut bench = bench_of(parts, true);
    let (b, c) = (life(1, 1), life(2, 1));
    let (both, alone) = (sync_set(3, 7, b, &[bench.me(), b]), sync_set(3, 8, b, &[b]));
    let tell = |bench: &mut Bench, report| {
        bench.engine.handle_workload_report(SHOP, report, Time(bench.now));
        bench.drain();
    };
    found(&mut bench, &both);
    live(&mut bench, 2_500, &both, true);
    tell(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    let invites = ReplicaNotice { migration: ReplicaMigration::InvitesTarget, ..notice(&both, true) };
    live_with(&mut bench, 500, &[b, c], Some(&invites));
    assert_eq!(orders(&bench, |order| *order == ReplicaOrder::OpenForMigration), 1);
    live(&mut bench, 500, &alone, true);
    assert_eq!(told(&bench), both);
    tell(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    live(&mut bench, 200, &alone, true);
    assert_eq!((bench.acts.last(), told(&bench)), (Some(&(SHOP, WorkloadAction::Kill)), both));
    tell(&mut bench, WorkloadReport::Stopped);
    live(&mut bench, 200, &alone, true);
    assert_eq!(told(&bench), alone);
    // The kill has not closed the copy.
    bench.acts.clear();
    report(&mut bench, ReplicaReport::OpenForMigration);
    tell(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    live(&mut bench, 200, &alone, true);
    assert_eq!(bench.acts.last(), Some(&(SHOP, WorkloadAction::Kill)));
}

/// Each step protects from a loss of power in between: the writes that were acknowledged so far are on a disk that may start.
#[test]
pub(crate) fn safe_13_a_primary_goes_on_without_a_copy_and_counts_it_again_step_by_step() {
    let mut bench = bench("", true);
    let (me, b) = (bench.me(), life(1, 1));
    let before = sync_set(3, 0, life(0, 9), &[me, b]);
    found(&mut bench, &before);
    live(&mut bench, 3000, &before, false);
    let both = told(&bench);
    live(&mut bench, 200, &both, false);
    report(&mut bench, ReplicaReport::SyncSetStored(both.clone()));
    assert!(!starts(&bench), "the data program does not wait for b yet");
    let (hosts, number) = waits_for(&bench);
    assert_eq!(hosts, [b.host]);
    report(&mut bench, ReplicaReport::WaitOrderConfirmed(number));
    live(&mut bench, 100, &both, false);
    assert!(starts(&bench));
    bench.report(WorkloadReport::Started);

    // The copy hangs.
    let stored = stores(&bench);
    report(&mut bench, ReplicaReport::StandbyLagging(b.host));
    live(&mut bench, 200, &both, false);
    let alone = told(&bench);
    assert_eq!((alone.term, alone.version, alone.complete_replicas.len()), (both.term, both.version + 1, 1));
    assert_eq!((stores(&bench), waits_for(&bench)), (stored, (hosts, number)), "b does not know it yet");
    live(&mut bench, 200, &alone, false);
    assert_eq!((stores(&bench), waits_for(&bench).1), (stored + 1, number), "it is not on the disk yet");
    report(&mut bench, ReplicaReport::SyncSetStored(alone.clone()));
    let (hosts, number) = waits_for(&bench);
    assert_eq!(hosts, []);
    report(&mut bench, ReplicaReport::WaitOrderConfirmed(number));

    // It follows again.
    report(&mut bench, ReplicaReport::StandbyConnected(b.host));
    live(&mut bench, 200, &alone, false);
    let (hosts, number) = waits_for(&bench);
    let questions = |bench: &Bench| orders(bench, |order| matches!(order, ReplicaOrder::AwaitCatchUp { .. }));
    assert_eq!((hosts, questions(&bench)), (vec![b.host], 0), "writes do not wait for b yet");
    report(&mut bench, ReplicaReport::WaitOrderConfirmed(number));
    live(&mut bench, 100, &alone, false);
    assert_eq!((questions(&bench), stores(&bench)), (1, stored + 1), "b may lack earlier writes");
    let question = |(_, action): &(u64, EngineAction)| match action {
        EngineAction::Replica { order: ReplicaOrder::AwaitCatchUp { order_number: order, .. }, .. } => {
            Some(*order)
        }
        _ => None,
    };
    let order = bench.done.iter().find_map(question).unwrap();
    report(&mut bench, ReplicaReport::CaughtUp { host: b.host, order_number: order });
    live(&mut bench, 100, &alone, false);
    assert_eq!((stores(&bench), told(&bench)), (stored + 2, alone.clone()), "b learns it only from the disk");
    let again = sync_set(alone.term, alone.version + 1, me, &both.complete_replicas);
    report(&mut bench, ReplicaReport::SyncSetStored(again.clone()));
    live(&mut bench, 100, &alone, false);
    assert_eq!(told(&bench), again);
}

/// The last order about the copies that the data program waits for.
fn waits_for(bench: &Bench) -> (Vec<HostId>, u64) {
    let last = bench.done.iter().rev().find_map(|(_, action)| match action {
        EngineAction::Replica {
            order: ReplicaOrder::WaitForStandbys { hosts, order_number: order }, ..
        } => Some((hosts.clone(), *order)),
        _ => None,
    });
    last.expect("an order to wait")
}

/// The other host runs the workload without this copy. Then it dies.
#[test]
pub(crate) fn safe_13_a_restarted_agent_knows_that_its_copy_was_left_out() {
    let mut bench = bench("", true);
    let (me, b) = (bench.me(), life(1, 1));
    let before = sync_set(3, 0, b, &[me, b]);
    found(&mut bench, &before);
    let without = sync_set(3, 1, b, &[b]);
    live(&mut bench, 1000, &without, true);
    assert_eq!(told(&bench), without);
    assert_eq!(stores(&bench), 0, "only a primary writes beside its copy");

    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(Arc::clone(&bench.cluster), saved, bench.now);
    found(&mut bench, &before);
    bench.wait(3000);
    bench.confirm(1).unwrap();
    live_without_b(&mut bench, 3000);
    assert!(!starts(&bench), "b has acknowledged writes that this copy lacks");
    // An operator accepts the loss.
    accept_loss(&mut bench);
    live_without_b(&mut bench, 500);
    assert_eq!((told(&bench).generations.len(), told(&bench).term), (1, 4));
}

/// All hosts have lost their power, and this one returns in a new life.
#[test]
pub(crate) fn safe_13_after_a_power_failure_only_the_newest_sync_set_counts() {
    let (old, b) = (life(0, 9), life(1, 1));
    let (own, both) = (sync_set(3, 0, old, &[old]), sync_set(3, 0, old, &[old, life(1, 9)]));
    let newer = sync_set(4, 0, life(1, 9), &[life(1, 9)]);
    let disk = |sync_set: &SyncSet, state| Some(ReplicaNotice { state, ..notice(sync_set, false) });
    let with_successor = SyncSet { successors: SuccessorSet(0b11), ..own.clone() };
    for (why, extra, stored, other, may_start) in [
        ("only this copy counted", "", &own, None, true),
        ("b may have gone on", "", &both, None, false),
        (
            "b may have gone on, and lost its disk",
            "",
            &both,
            disk(&SyncSet::default(), ReplicaState::Absent),
            false,
        ),
        (
            "this copy was made anew, so a newer register than that of b may be forgotten",
            "",
            &SyncSet::default(),
            disk(&both, ReplicaState::Usable),
            false,
        ),
        ("b has gone on", "", &own, disk(&newer, ReplicaState::Usable), false),
        ("b may have taken over with a loss", "max_loss = \"1min\"\n", &own, None, false),
        ("the same, and `max_loss` was removed since", "", &with_successor, None, false),
    ] {
        let mut bench = bench(extra, true);
        found(&mut bench, stored);
        let members = if other.is_some() { vec![b, life(2, 1)] } else { vec![life(2, 1)] };
        if other.is_none() {
            bench.confirm(1).unwrap();
        }
        live_with(&mut bench, 3000, &members, other.as_ref());
        assert_eq!(told(&bench).written_by == Some(bench.me()), may_start, "{why}");
    }
}

/// The copy is brought up to date now and then, and the primary does not wait for it.
#[test]
pub(crate) fn safe_13_the_configuration_accepts_the_loss_of_the_last_writes_only() {
    for (behind, successors, may_start) in
        [(10_000, 0b11, true), (70_000, 0b11, false), (10_000, 0b10, false)]
    {
        let mut bench = bench("max_loss = \"1min\"\n", true);
        let b = life(1, 1);
        let alone = SyncSet { successors: SuccessorSet(successors), ..sync_set(3, 1, b, &[b]) };
        found(&mut bench, &sync_set(2, 0, b, &[b]));
        live(&mut bench, 500, &alone, true);
        report(&mut bench, ReplicaReport::LagMeasured { lag_ms: behind });
        live(&mut bench, 500, &alone, true);
        assert_eq!(told(&bench), alone, "b lives");
        bench.wait(3000);
        bench.confirm(1).unwrap();
        live_without_b(&mut bench, 3000);
        let losses = told(&bench).generations.len();
        assert_eq!((told(&bench).term, losses), if may_start { (4, 1) } else { (3, 0) }, "{behind} ms");
        // The copy was 10 s behind 3.5 s before the proof.
        let is_told = |event: &Event| {
            matches!(event, Event::DataLoss(loss) if loss.in_sync_hosts == ["b"]
                && loss.loss_start_ago_ms.is_some_and(|from| from - loss.loss_end_ago_ms == 13_500))
        };
        assert_eq!(bench.recorded(is_told), usize::from(may_start));
    }
}

/// Host b may have gone on for weeks, with a configuration that does not name this host as a successor.
#[test]
pub(crate) fn safe_13_a_host_that_has_booted_alone_accepts_no_loss() {
    let shop = "[[workload]]\nid = 0\nname = \"shop\"\nhosts = [\"a\", \"b\"]\npostgres = \"15/main\"\nmax_loss = \"1min\"\n";
    let (mut world, b) = (World::new(&(config(2, 0) + shop), 1), life(1, 1));
    let sync_set = SyncSet { successors: SuccessorSet(0b11), ..sync_set(3, 1, b, &[b]) };
    world.report_all_copies(0, &ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set });
    world.report_all_copies(0, &ReplicaReport::LagMeasured { lag_ms: 1_000 });
    world.until(10_000, "a is quorate", World::all_quorate);
    world.run(2_000);
    assert_eq!(world.runs_on(0), None, "{}", world.story());
}

/// Host c is taken out of `hosts`, and the primary's agent restarts. If c is cut off, it can still take over by the sync set that it knows.
#[test]
pub(crate) fn safe_13_a_successor_is_removed_only_when_it_is_heard() {
    let before = bench("max_loss = \"1min\"\n", true);
    let (me, b) = (before.me(), life(1, 1));
    let saved = StateFileContent::Found(Box::new(before.saved.clone()));
    let mut bench = Bench::start_unseen(Arc::clone(&before.cluster), saved, before.now);
    let with_c = SyncSet { successors: SuccessorSet(0b111), ..sync_set(3, 1, me, &[me]) };
    found(&mut bench, &with_c);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    live_with(&mut bench, 1500, &[b], Some(&notice(&with_c, false)));
    let without_c = told(&bench);
    assert_eq!(without_c.successors, SuccessorSet(0b11));
    live_with(&mut bench, 200, &[b], Some(&notice(&without_c, false)));
    assert_eq!(stores(&bench), 0, "c may still have its copy");
    live(&mut bench, 200, &without_c, false);
    assert_eq!(stores(&bench), 1, "c has no copy");
}

/// A sync set that b wrote before its death, and that no other host has confirmed, is not in force.
#[test]
pub(crate) fn safe_13_a_delayed_word_of_a_dead_host_changes_no_sync_set() {
    let mut bench = bench("", true);
    let (me, b) = (bench.me(), life(1, 1));
    let before = sync_set(3, 0, b, &[me, b]);
    found(&mut bench, &before);
    live(&mut bench, 1000, &before, true);
    let mut late = bench.word(b, (bench.now + 10) * 1000, &[b, life(2, 1)]);
    late.replica_notices = [notice(&sync_set(3, 1, b, &[b]), true)].into_iter().collect();
    late.max_wire_version = HEARTBEAT_VERSION;
    bench.wait(3000);
    bench.confirm(1).unwrap();
    bench.hear(late);
    live_without_b(&mut bench, 500);
    assert_eq!(told(&bench).generations.len(), 0);
    assert!(told(&bench).complete_replicas.contains(&me), "{:?}", told(&bench));
}

/// The members do not wait for the word of a host that joins, so it must not pass a sync set on.
#[test]
pub(crate) fn safe_13_a_host_that_joins_takes_no_sync_set() {
    let mut bench = bench("", false);
    let (me, b) = (bench.me(), life(1, 1));
    let old = sync_set(2, 0, life(0, 9), &[life(0, 9), b]);
    found(&mut bench, &old);
    bench.wait(2000);
    for _ in 0..5 {
        bench.wait(50);
        let mut word = bench.word(b, bench.now * 1000, &[]);
        word.max_wire_version = HEARTBEAT_VERSION;
        word.view = [b].into_iter().collect();
        word.electorate = [me, b, life(2, 1)].into_iter().collect();
        word.replica_notices = [notice(&sync_set(3, 1, b, &[b]), true)].into_iter().collect();
        bench.hear(word);
    }
    assert_eq!(bench.last_heartbeat().presence, MemberPresence::Joining);
    assert_eq!(bench.last_heartbeat().lineage, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    assert_eq!(told(&bench), old);
}

/// If the primary died meanwhile, the last complete copy would be gone.
#[test]
pub(crate) fn safe_13_a_copy_that_counts_is_not_made_anew() {
    let mut bench = bench("", true);
    let (me, b) = (bench.me(), life(1, 1));
    let both = sync_set(3, 0, b, &[me, b]);
    found(&mut bench, &both);
    live(&mut bench, 500, &both, true);
    report(&mut bench, ReplicaReport::CannotFollow);
    let reinitialises =
        |bench: &Bench| orders(bench, |order| matches!(order, ReplicaOrder::Reinitialise { .. }));
    live(&mut bench, 500, &both, true);
    assert_eq!(reinitialises(&bench), 0);
    live(&mut bench, 500, &sync_set(3, 1, b, &[b]), true);
    assert_eq!(reinitialises(&bench), 1);
}

/// Two hosts have written apart from each other, each after a loss was accepted there.
#[test]
fn safe_13_after_two_accepted_losses_an_operator_chooses() {
    let mut bench = bench("", true);
    let (me, b) = (bench.me(), life(1, 1));
    let after =
        |loss: u64, by| SyncSet { generations: [loss].into_iter().collect(), ..sync_set(4, 0, by, &[by]) };
    let (own, other) = (after(1 << 32 | 7, me), after(1 << 32 | 8, b));
    found(&mut bench, &own);
    live(&mut bench, 3000, &other, false);
    assert_eq!(told(&bench), own);
    assert!(bench.last_heartbeat().refused_workloads.contains(SHOP));
    accept_loss(&mut bench);
    live(&mut bench, 3000, &other, false);
    assert_eq!(
        (told(&bench).generations.len(), told(&bench).is_newer(&own), told(&bench).is_newer(&other)),
        (3, true, true)
    );
}

/// Hosts of the release before form one cluster with hosts of this one.
#[test]
fn without_copies_a_heartbeat_is_that_of_the_release_before() {
    let b = life(1, 1);
    let mut plain = Bench::new(2, "", &[b]);
    plain.live(2000, &[b]);
    let mut bytes = [0; 1400];
    for heartbeat in &plain.sent {
        assert_eq!((heartbeat.max_wire_version, heartbeat.replica_notices.len()), (HEARTBEAT_VERSION, 0));
        let length = encode_heartbeat(heartbeat, &mut bytes).unwrap();
        assert!(length > 0 && bytes[0] <= MACS_VERSION);
    }
    // With copies, a host says nothing about them that an older agent cannot read.
    let mut copied = bench("", true);
    let before = sync_set(3, 0, b, &[copied.me(), b]);
    found(&mut copied, &before);
    copied.live(3000, &[b, life(2, 1)]);
    assert_eq!(
        (copied.last_heartbeat().max_wire_version, copied.last_heartbeat().replica_notices.len()),
        (HEARTBEAT_VERSION, 0)
    );
    assert!(!starts(&copied));
    copied.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
}

#[test]
fn a_standby_says_what_would_hold_up_its_takeover() {
    let mut bench = bench("", true);
    let before = sync_set(3, 0, life(0, 9), &[bench.me(), life(1, 1)]);
    found(&mut bench, &before);
    live(&mut bench, 3000, &before, false);
    for _ in 0..3 {
        let both = told(&bench);
        live(&mut bench, 200, &both, false);
        report(&mut bench, ReplicaReport::SyncSetStored(both.clone()));
        let (_, number) = waits_for(&bench);
        report(&mut bench, ReplicaReport::WaitOrderConfirmed(number));
        bench.report(WorkloadReport::StartFailed("it recovers from a crash".to_owned()));
        live(&mut bench, 1000, &both, false);
    }
    let own = |bench: &Bench| {
        let copies = bench.engine.status(Time(bench.now)).workloads[0].replication.clone().unwrap();
        (copies.replicas[0].max_takeover_ms, copies.replicas[0].takeover_obstacle.is_some())
    };
    assert_eq!(own(&bench), (Some(9000), false), "the host rests for 10 s after the third failure");
    bench.engine.handle_journal_state(Some("the disk is full".to_owned()), Time(bench.now));
    assert!(own(&bench).1);
}

/// Host b belongs to another cluster, which goes on. Only an operator may discard what this host has written meanwhile.
#[test]
pub(crate) fn safe_13_the_copy_of_a_workload_that_has_run_twice_follows_nobody() {
    let (mut bench, b) = (bench("", true), life(1, 1));
    let before = sync_set(3, 7, life(0, 9), &[bench.me()]);
    found(&mut bench, &before);
    live(&mut bench, 3000, &before, false);
    let proposed = told(&bench);
    live(&mut bench, 200, &proposed, false);
    report(&mut bench, ReplicaReport::SyncSetStored(proposed.clone()));
    for (_, action) in bench.done.clone() {
        if let EngineAction::Replica {
            order: ReplicaOrder::WaitForStandbys { order_number: order, .. },
            ..
        } = action
        {
            report(&mut bench, ReplicaReport::WaitOrderConfirmed(order));
        }
    }
    live(&mut bench, 200, &proposed, false);
    bench.report(WorkloadReport::Started);
    live(&mut bench, 200, &proposed, false);
    assert!(bench.last_heartbeat().is_running(SHOP));

    let theirs = sync_set(9, 0, b, &[b]);
    let mut word = bench.word(b, bench.now * 1000 + 1, &[]);
    (word.lineage, word.replica_notices) =
        (Some(ColdStartId { decider: b, epoch: 1 }), [notice(&theirs, true)].into_iter().collect());
    crate::split_brain::runs_too(&mut word);
    bench.hear(word);
    bench.report(WorkloadReport::Stopped);
    bench.wait(100);
    let stored = bench.done.iter().rev().find_map(|(_, action)| match action {
        EngineAction::Replica { order: ReplicaOrder::StoreSyncSet(sync_set), .. } => Some(sync_set.clone()),
        _ => None,
    });

    let mut bench = self::bench("", true);
    found(&mut bench, &stored.unwrap());
    live(&mut bench, 5000, &theirs, true);
    assert_eq!(
        orders(&bench, |order| matches!(
            order,
            ReplicaOrder::FollowPrimary(_)
                | ReplicaOrder::Reinitialise { .. }
                | ReplicaOrder::StoreSyncSet(_)
        )),
        0
    );
    assert!(bench.has_alarm("Choose the data to keep"));
}

/// This host went on alone, with a loss that an operator accepted. It has rebooted, and b has run the workload all the time.
#[test]
fn safe_13_a_split_brain_that_a_reboot_has_ended_is_found_by_the_sync_sets() {
    let (mut bench, b, before) = (bench("", true), life(1, 1), life(0, 9));
    found(
        &mut bench,
        &SyncSet { generations: [1 << 32].into_iter().collect(), ..sync_set(4, 0, before, &[before]) },
    );
    live(&mut bench, 3000, &sync_set(3, 9, b, &[b]), true);
    assert_eq!(
        bench.recorded(|event| event.to_string().contains("split brain: workload shop has run on a while b")),
        1
    );
    assert_eq!(
        orders(
            &bench,
            |order| matches!(order, ReplicaOrder::StoreSyncSet(sync_set) if sync_set.is_disputed())
        ),
        1
    );
}

#[test]
fn safe_13_a_disk_whose_host_has_rebooted_starts_only_if_the_other_host_has_too() {
    for (counted_b, expected) in [(life(1, 1), "b"), (life(1, 9), "a")] {
        let mut bench =
            bench_of(r#"parts = [{ drbd = "shop" }, { systemd = { unit = "shop.service" } }]"#, true);
        let both = sync_set(3, 7, life(0, 9), &[life(0, 9), counted_b]);
        found(&mut bench, &both);
        live(&mut bench, 3000, &both, false);
        let first = bench.done.iter().find_map(|(_, action)| {
            let EngineAction::Record { event, .. } = action else { return None };
            let Event::Placed(placed) = &**event else { return None };
            Some(placed.host.host.as_str())
        });
        assert_eq!(first, Some(expected));
    }
}

#[test]
fn a_takeover_is_said_to_wait_while_the_agent_of_the_primary_restarts() {
    let (mut bench, b) = (bench("", true), life(1, 1));
    let both = sync_set(3, 7, b, &[bench.me(), b]);
    found(&mut bench, &both);
    live(&mut bench, 3000, &both, true);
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
    let mut word = bench.word(b, bench.now * 1000 + 1, &[]);
    (word.presence, word.view, word.recently_heard) =
        (MemberPresence::AgentRestarting, Default::default(), Default::default());
    bench.hear(word);
    live_without_b(&mut bench, 500);
    assert_eq!(wait_ms(&bench), Some(bench.cluster.timing.restart_hold.0 - 500));
}

/// A restore has replaced the data there, and its own load may be what degrades the host.
#[test]
fn a_stopped_database_starts_on_its_last_primary_although_that_is_degraded() {
    let (mut bench, b, c) = (bench("", true), life(1, 1), life(2, 1));
    let both = sync_set(3, 0, b, &[bench.me(), b]);
    found(&mut bench, &both);
    live(&mut bench, 3_000, &both, true);
    crate::orders_under_way::live(&mut bench, 1_000, &[b, c], palisade_ladder::DeviceReading::On, |word| {
        if word.from == b {
            word.replica_notices = [notice(&both, false)].into_iter().collect();
            word.health = HealthClass::Degraded;
        }
    });
    assert_eq!(bench.last_heartbeat().placements.iter().map(|place| place.target).collect::<Vec<_>>(), [b]);
}
