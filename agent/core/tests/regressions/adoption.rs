//! An unmanaged workload that an operator starts by hand after a reboot is left alone, and runs once when it is handed back.

use palisade_core::action::{OrderRequest, ReplicaReport, WorkloadRunState};
use palisade_core::record::AlarmCode;
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{Duration, WorkloadId};

use crate::cluster::{World, config};

const W0: WorkloadId = WorkloadId(0);
const A: u8 = 0;
const B: u8 = 1;
const C: u8 = 2;

fn set_unmanaged(world: &mut World, length: Option<Duration>) {
    world.order(
        B,
        OrderRequest::SetUnmanaged {
            workload: W0,
            duration: length,
            reason: "test".to_owned(),
            ordered_by: "root".to_owned(),
        },
    );
}

fn unmanage(world: &mut World) {
    // b has to hear first that the workload runs.
    world.run(500);
    set_unmanaged(world, Some(Duration::secs(3_600)));
    world.run(500);
}

fn manage(world: &mut World) {
    set_unmanaged(world, None);
}

fn is_member(world: &World, host: u8) -> bool {
    world.ask(host, |engine, _| engine.admitted())
}

/// The workload was unmanaged on a, which has rebooted. The new life has heard of that, and is not a member yet.
fn joining_after_reboot() -> World {
    let mut world = World::settled(3, 1);
    unmanage(&mut world);
    world.crash(A);
    world.boot(A);
    world.until(5_000, "a hears a member", |world| {
        world.ask(A, |engine, _| engine.unmanaged_workloads().contains(W0))
    });
    world.run(500);
    assert!(!is_member(&world, A));
    world
}

fn member_after_reboot() -> World {
    let mut world = joining_after_reboot();
    world.until(60_000, "all quorate", World::all_quorate);
    world
}

fn start_and_look(world: &mut World, host: u8) {
    world.start_by_hand(host, W0);
    world.sees(host, W0, WorkloadRunState::Running);
}

/// For two seconds, the workload runs on this host and on no other.
fn assert_stays_on(world: &mut World, host: u8) {
    for _ in 0..2_000 {
        assert!(world.each_runs_once() && world.runs_on(0) == Some(host), "{}", world.story());
        world.run(1);
    }
}

#[test]
pub(crate) fn a_workload_that_is_started_by_hand_after_a_reboot_is_left_alone() {
    for seen in
        [WorkloadRunState::Running, WorkloadRunState::PartlyRunning("the address is missing".to_owned())]
    {
        let mut world = member_after_reboot();
        world.run(20_000);
        for host in [A, B, C] {
            assert!(world.status(host).active_alarms().all(|alarm| alarm.code != AlarmCode::RunsNowhere));
        }
        world.start_by_hand(C, W0);
        world.sees(C, W0, seen);
        assert_stays_on(&mut world, C);
        world.restart_agent(C);
        world.until(20_000, "all quorate", World::all_quorate);
        manage(&mut world);
        assert_stays_on(&mut world, C);
        assert_eq!(world.starts(), 1, "{}", world.story());
    }
}

#[test]
pub(crate) fn safe_1_a_workload_that_another_host_holds_is_not_adopted() {
    let mut world = World::settled(3, 1);
    unmanage(&mut world);
    start_and_look(&mut world, C);
    assert_stays_on(&mut world, A);
}

#[test]
pub(crate) fn safe_1_a_workload_that_is_handed_back_before_the_next_look_runs_once() {
    for host in [A, B, C] {
        let mut world = member_after_reboot();
        world.start_by_hand(host, W0);
        manage(&mut world);
        assert_stays_on(&mut world, host);
        assert_eq!(world.starts(), 1, "{}", world.story());
    }
}

#[test]
fn a_workload_that_no_operator_has_started_starts_when_it_is_handed_back() {
    let mut world = member_after_reboot();
    manage(&mut world);
    world.until(2_000, "the workload runs", World::each_runs_once);
}

#[test]
fn safe_1_of_two_hosts_that_adopt_at_once_one_kills_the_workload() {
    let mut world = member_after_reboot();
    start_and_look(&mut world, B);
    start_and_look(&mut world, C);
    world.until(1_000, "c kills it", World::each_runs_once);
    assert_stays_on(&mut world, B);
}

#[test]
fn a_joining_host_keeps_the_workload_through_an_agent_restart_and_its_admission() {
    let mut world = joining_after_reboot();
    start_and_look(&mut world, A);
    world.restart_agent(A);
    world.until(60_000, "all quorate", World::all_quorate);
    manage(&mut world);
    assert_stays_on(&mut world, A);
    assert_eq!(world.starts(), 1, "{}", world.story());
}

/// The workload was started by hand on a, which is still joining, and b and c have a quorum without it.
fn started_on_joining_host(is_seen: bool) -> World {
    let mut world = joining_after_reboot();
    world.until(5_000, "b has a quorum", |world| world.ask(B, |engine, now| engine.is_quorate(now)));
    world.start_by_hand(A, W0);
    if is_seen {
        world.sees(A, W0, WorkloadRunState::Running);
    }
    world.run(100);
    assert!(!is_member(&world, A));
    world
}

#[test]
pub(crate) fn safe_1_a_joining_host_kills_a_workload_that_the_members_may_start() {
    for is_seen in [true, false] {
        let mut world = started_on_joining_host(is_seen);
        manage(&mut world);
        world.until(1_000, "a member starts it", |world| world.starts() == 2);
        world.run(100);
        assert_stays_on(&mut world, B);
    }

    let mut world = started_on_joining_host(true);
    world.panic(B);
    world.panic(C);
    world.until(10_000, "a kills it", |world| world.runs_on(0).is_none());
}

#[test]
pub(crate) fn safe_1_a_start_waits_for_a_joining_host_that_may_run_the_workload() {
    for is_seen in [true, false] {
        let mut world = started_on_joining_host(is_seen);
        // The members cannot tell this from a host that is cut off, and still has to kill the workload.
        world.panic(A);
        manage(&mut world);
        world.run(5_000);
        assert_eq!(world.starts(), 1, "{}", world.story());
        world.until(30_000, "the workload runs", World::each_runs_once);
    }
}

#[test]
fn safe_13_an_adopted_workload_takes_over_its_replica() {
    let workload = "[[workload]]\nid = 0\nname = \"w0\"\nhosts = [\"a\", \"b\"]\n\
        parts = [ { drbd = \"r0\" }, { systemd = \"w0.service\" } ]\n";
    let mut world = World::new(&(config(3, 0) + workload), 3);
    world.copy_from(A, B);
    let sync_set = |world: &World| -> Option<SyncSet> {
        world.ask(A, |engine, _| engine.sync_set_in_force(W0).cloned())
    };
    let before = sync_set(&world).unwrap();
    unmanage(&mut world);
    world.crash(A);
    world.boot(A);
    world.report_all_copies(
        A,
        &ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: before.clone() },
    );
    world.until(60_000, "all quorate", World::all_quorate);
    world.run(2_000);
    start_and_look(&mut world, A);
    assert_stays_on(&mut world, A);
    assert!(sync_set(&world).is_some_and(|after| after.term > before.term), "{}", world.story());
}
