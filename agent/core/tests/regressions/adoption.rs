//! Tests workloads that an operator starts by hand while they are unmanaged.
//!
//! An *unmanaged* workload is neither restarted nor moved by the agents. If an operator starts it after a
//! reboot, the agent on that host *adopts* the running workload: the agent takes it over instead of killing
//! it. The workload must run on exactly one host when it is managed again.
//!
//! A test prefix such as `safe_1` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, ReplicaReport, WorkloadRunState};
use palisade_core::record::AlarmCode;
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{Duration, WorkloadId};

use crate::common::{HOST_A, HOST_B, HOST_C};
use crate::world::{World, world_config};

const WORKLOAD: WorkloadId = WorkloadId(0);

fn set_unmanaged(world: &mut World, duration: Option<Duration>) {
    world.submit(
        HOST_B,
        OrderRequest::SetUnmanaged {
            workload: WORKLOAD,
            duration,
            reason: "test".to_owned(),
            ordered_by: "root".to_owned(),
        },
    );
}

fn make_unmanaged(world: &mut World) {
    // Give host b, which receives the order, time to learn that the workload is running.
    world.run(500);
    set_unmanaged(world, Some(Duration::secs(3_600)));
    world.run(500);
}

fn make_managed(world: &mut World) {
    set_unmanaged(world, None);
}

fn is_member(world: &World, host: u8) -> bool {
    world.query(host, |engine, _| engine.admitted())
}

/// Returns a cluster in which host a has rebooted while its workload was unmanaged. Host a has learned that
/// the workload is unmanaged, but is not a member yet.
fn joining_after_reboot() -> World {
    let mut world = World::settled(3, 1);
    make_unmanaged(&mut world);
    world.crash(HOST_A);
    world.boot(HOST_A);
    world.run_until(5_000, "a hears a member", |world| {
        world.query(HOST_A, |engine, _| engine.unmanaged_workloads().contains(WORKLOAD))
    });
    world.run(500);
    assert!(!is_member(&world, HOST_A));
    world
}

fn member_after_reboot() -> World {
    let mut world = joining_after_reboot();
    world.run_until(60_000, "all quorate", World::all_quorate);
    world
}

fn start_and_poll(world: &mut World, host: u8) {
    world.start_by_hand(host, WORKLOAD);
    world.report_state(host, WORKLOAD, WorkloadRunState::Running);
}

/// Asserts that the workload runs on this host, and on no other, for the next two seconds.
fn assert_stays_on(world: &mut World, host: u8) {
    for _ in 0..2_000 {
        assert!(world.each_runs_once() && world.runs_on(0) == Some(host), "{}", world.event_log());
        world.run(1);
    }
}

#[test]
pub(crate) fn a_workload_that_is_started_by_hand_after_a_reboot_is_left_alone() {
    for state in
        [WorkloadRunState::Running, WorkloadRunState::PartlyRunning("the address is missing".to_owned())]
    {
        let mut world = member_after_reboot();
        world.run(20_000);
        for host in [HOST_A, HOST_B, HOST_C] {
            assert!(world.status(host).active_alarms().all(|alarm| alarm.code != AlarmCode::RunsNowhere));
        }
        world.start_by_hand(HOST_C, WORKLOAD);
        world.report_state(HOST_C, WORKLOAD, state);
        assert_stays_on(&mut world, HOST_C);
        world.restart_agent(HOST_C);
        world.run_until(20_000, "all quorate", World::all_quorate);
        make_managed(&mut world);
        assert_stays_on(&mut world, HOST_C);
        assert_eq!(world.start_count(), 1, "{}", world.event_log());
    }
}

#[test]
pub(crate) fn safe_1_a_workload_that_runs_on_another_host_is_not_adopted() {
    let mut world = World::settled(3, 1);
    make_unmanaged(&mut world);
    start_and_poll(&mut world, HOST_C);
    assert_stays_on(&mut world, HOST_A);
}

#[test]
pub(crate) fn safe_1_managing_a_workload_right_after_a_manual_start_does_not_duplicate_it() {
    for host in [HOST_A, HOST_B, HOST_C] {
        let mut world = member_after_reboot();
        world.start_by_hand(host, WORKLOAD);
        make_managed(&mut world);
        assert_stays_on(&mut world, host);
        assert_eq!(world.start_count(), 1, "{}", world.event_log());
    }
}

#[test]
fn a_stopped_workload_starts_when_it_is_managed_again() {
    let mut world = member_after_reboot();
    make_managed(&mut world);
    world.run_until(2_000, "the workload runs", World::each_runs_once);
}

#[test]
fn safe_1_if_two_hosts_adopt_a_workload_at_once_one_of_them_kills_it() {
    let mut world = member_after_reboot();
    start_and_poll(&mut world, HOST_B);
    start_and_poll(&mut world, HOST_C);
    world.run_until(1_000, "c kills it", World::each_runs_once);
    assert_stays_on(&mut world, HOST_B);
}

/// The workload keeps running while the agent restarts, and when the host is admitted to the cluster.
#[test]
fn a_joining_host_keeps_an_adopted_workload() {
    let mut world = joining_after_reboot();
    start_and_poll(&mut world, HOST_A);
    world.restart_agent(HOST_A);
    world.run_until(60_000, "all quorate", World::all_quorate);
    make_managed(&mut world);
    assert_stays_on(&mut world, HOST_A);
    assert_eq!(world.start_count(), 1, "{}", world.event_log());
}

/// Returns a cluster in which the workload was started by hand on host a, which is still joining. Hosts b and
/// c have a quorum without a. If `is_polled` is set, the agent on a has already noticed the running workload.
fn started_on_joining_host(is_polled: bool) -> World {
    let mut world = joining_after_reboot();
    world.run_until(5_000, "b has a quorum", |world| {
        world.query(HOST_B, |engine, now| engine.is_quorate(now))
    });
    world.start_by_hand(HOST_A, WORKLOAD);
    if is_polled {
        world.report_state(HOST_A, WORKLOAD, WorkloadRunState::Running);
    }
    world.run(100);
    assert!(!is_member(&world, HOST_A));
    world
}

#[test]
pub(crate) fn safe_1_a_joining_host_kills_a_workload_that_the_members_may_start() {
    for is_polled in [true, false] {
        let mut world = started_on_joining_host(is_polled);
        make_managed(&mut world);
        world.run_until(1_000, "a member starts it", |world| world.start_count() == 2);
        world.run(100);
        assert_stays_on(&mut world, HOST_B);
    }

    let mut world = started_on_joining_host(true);
    world.panic(HOST_B);
    world.panic(HOST_C);
    world.run_until(10_000, "a kills it", |world| world.runs_on(0).is_none());
}

#[test]
pub(crate) fn safe_1_a_start_waits_for_a_joining_host_that_may_be_running_the_workload() {
    for is_polled in [true, false] {
        let mut world = started_on_joining_host(is_polled);
        // The members cannot tell this crash from a network failure, after which a would still be running the
        // workload.
        world.panic(HOST_A);
        make_managed(&mut world);
        world.run(5_000);
        assert_eq!(world.start_count(), 1, "{}", world.event_log());
        world.run_until(30_000, "the workload runs", World::each_runs_once);
    }
}

/// The *sync set* lists the replicas that have every acknowledged write. A higher term in the sync set shows
/// that a host has taken over as the primary.
#[test]
fn safe_13_adopting_a_replicated_workload_makes_the_local_replica_the_primary() {
    let workload = "[[workload]]\nid = 0\nname = \"w0\"\nhosts = [\"a\", \"b\"]\n\
        parts = [ { drbd = \"r0\" }, { systemd = \"w0.service\" } ]\n";
    let mut world = World::new(&(world_config(3, 0) + workload), 3);
    world.start_replication(HOST_A, HOST_B);
    let sync_set = |world: &World| -> Option<SyncSet> {
        world.query(HOST_A, |engine, _| engine.sync_set_in_force(WORKLOAD).cloned())
    };
    let before = sync_set(&world).unwrap();
    make_unmanaged(&mut world);
    world.crash(HOST_A);
    world.boot(HOST_A);
    world.report_for_all_replicas(
        HOST_A,
        &ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: before.clone() },
    );
    world.run_until(60_000, "all quorate", World::all_quorate);
    world.run(2_000);
    start_and_poll(&mut world, HOST_A);
    assert_stays_on(&mut world, HOST_A);
    assert!(sync_set(&world).is_some_and(|after| after.term > before.term), "{}", world.event_log());
}
