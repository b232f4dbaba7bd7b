//! Tests orders that several hosts accept at the same moment, as when a tool runs a command on all hosts in
//! parallel. No host has then heard of the other orders, and each order must still take effect.

use palisade_core::action::OrderRequest;
use palisade_proto::{Duration, HostId, WorkloadId};

use crate::admin_orders::HOUR;
use crate::world::World;

fn drain_order(host: u8, drain: bool) -> OrderRequest {
    let host = HostId::new(host).unwrap();
    OrderRequest::SetDrain { host, drain, reason: "test".to_owned(), ordered_by: "root".to_owned() }
}

fn maintenance_order(host: u8, duration: Option<Duration>) -> OrderRequest {
    let host = HostId::new(host).unwrap();
    OrderRequest::SetMaintenance { host, duration, reason: "test".to_owned(), ordered_by: "root".to_owned() }
}

fn run_order(workload: u8, should_run: bool) -> OrderRequest {
    OrderRequest::SetDesiredState {
        workload: WorkloadId(workload),
        should_run,
        reason: "test".to_owned(),
        ordered_by: "root".to_owned(),
    }
}

/// Returns the mask of drained hosts, on which all hosts must agree.
fn agreed_drains(world: &World) -> u32 {
    let masks: Vec<u32> =
        world.hosts.values().map(|host| host.engine.admin_state().drained_host_mask).collect();
    assert!(masks.iter().all(|mask| *mask == masks[0]), "{masks:?}");
    masks[0]
}

#[test]
fn simultaneous_drains_and_undrains_all_take_effect() {
    for host_count in [2, 3, 7] {
        let mut world = World::settled(host_count, 0);
        for should_drain in [true, false] {
            for host in 0..host_count {
                world.submit(host, drain_order(host, should_drain));
            }
            world.run(1_000);
            let expected = if should_drain { (1 << host_count) - 1 } else { 0 };
            assert_eq!(agreed_drains(&world), expected, "{host_count} hosts");
        }
    }
}

#[test]
fn simultaneous_stops_and_starts_all_take_effect() {
    let mut world = World::settled(3, 3);
    for should_run in [false, true] {
        for host in 0..3 {
            world.submit(host, run_order(host, should_run));
        }
        world.run(3_000);
        assert_eq!([0, 1, 2].map(|workload| world.runs_on(workload).is_some()), [should_run; 3]);
    }
}

#[test]
fn hosts_that_end_their_maintenance_simultaneously_all_rejoin() {
    let mut world = World::settled(4, 1);
    for host in [2, 3] {
        world.submit(host, maintenance_order(host, Some(HOUR)));
        world.run(3_000);
    }
    assert_eq!(world.status(0).view, ["a", "b"]);

    for host in [2, 3] {
        world.submit(host, maintenance_order(host, None));
    }
    world.run_until(15_000, "c and d rejoin", |world| world.hosts[&0].engine.view().len() == 4);
}

/// The agent restarts to rejoin. A host that accepts another order during that restart must already know that
/// the maintenance has ended, or its own set of orders would bring the maintenance back.
#[test]
fn a_host_announces_the_end_of_its_maintenance_before_its_agent_restarts() {
    let mut world = World::settled(3, 0);
    world.submit(2, maintenance_order(2, Some(HOUR)));
    world.run(3_000);

    world.submit(2, maintenance_order(2, None));
    world.panic(2);
    world.run(10);
    assert!(world.hosts.values().all(|host| host.engine.admin_state().maintenance_until.is_empty()));
}

#[test]
fn an_adopted_order_can_be_ended_on_another_host() {
    let mut world = World::settled(3, 0);
    world.submit(0, drain_order(2, true));
    world.run(300);
    let version = world.hosts[&0].engine.admin_state().version;

    world.submit(1, drain_order(2, false));
    world.run(1_000);
    assert_eq!(agreed_drains(&world), 0);
    assert_eq!(world.hosts[&0].engine.admin_state().version, version + 1, "no order was repeated");
}

#[test]
fn contradictory_orders_end_in_agreement() {
    let mut world = World::settled(3, 1);
    world.submit(0, run_order(0, false));
    world.submit(1, run_order(0, true));
    world.run(10_000);

    let (log, start_count) = (world.event_log(), world.start_count());
    assert!(start_count <= 2, "the workload was started {start_count} times");
    world.run(3_000);
    assert_eq!(world.event_log(), log);
}
