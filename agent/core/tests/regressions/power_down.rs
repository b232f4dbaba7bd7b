//! Tests the order `PowerDown`, which prepares a host for a shutdown when its UPS runs low.
//!
//! Workloads move to the hosts that stay on. If there are none, they stop in the reverse of their start
//! order, and are killed at the deadline.

use palisade_core::action::OrderRequest;
use palisade_core::record::AlarmCode;
use palisade_proto::{Duration, WorkloadId};

use crate::common::{HOST_A, HOST_B, HOST_C};
use crate::sites::with_database;
use crate::world::{World, world_config};

fn power_down(world: &mut World, hosts: &[u8], seconds: u64) {
    for host in hosts {
        let reason = "the UPS is empty".to_owned();
        let ordered_by = "root".to_owned();
        world.submit(*host, OrderRequest::PowerDown { timeout: Duration::secs(seconds), reason, ordered_by });
    }
}

fn is_ready(world: &World, host: u8) -> bool {
    world.status(host).power_down.is_some_and(|order| order.is_ready)
}

#[test]
pub(crate) fn workloads_move_only_to_hosts_that_stay_on() {
    let mut world = World::settled(3, 2);
    power_down(&mut world, &[0], 60);
    world.run(1_000);
    power_down(&mut world, &[1], 60);
    world.restart_agent(HOST_B);
    world.run_until(5_000, "c runs all", |world| [0, 1].map(|id| world.runs_on(id)) == [Some(2); 2]);
    world.run_until(1_000, "ready", |world| is_ready(world, 0) && is_ready(world, 1));
    assert!(!world.event_log().contains(" b b claims"), "{}", world.event_log());

    // A reboot cancels the order.
    for host in 0..3 {
        world.crash(host);
    }
    for host in 0..3 {
        world.boot(host);
    }
    world.run_until(10_000, "all run", World::each_runs_once);
    assert_eq!((world.runs_on(0), world.status(HOST_A).power_down), (Some(0), None));
}

/// The application w1 on b depends on the database w0 on a, and ignores the request to stop. Workload w2
/// depends on neither. If the hosts are not shut down after all, the workloads start again.
#[test]
pub(crate) fn workloads_stop_in_reverse_order_within_the_deadline() {
    let text = world_config(2, 3).replace(
        "name = \"w1\"\nhosts = [\"a\", \"b\"]",
        "name = \"w1\"\nhosts = [\"b\", \"a\"]\nstart_after = [\"w0\"]",
    );
    let mut world = World::new(&text, 2);
    world.run_until(20_000, "all run", World::each_runs_once);
    world.unstoppable.insert(WorkloadId(1));
    power_down(&mut world, &[0, 1], 20);
    let running_and_ready =
        |world: &World| ([0, 1, 2].map(|id| world.runs_on(id).is_some()), is_ready(world, 0));
    for (ms, expected) in [
        (9_000, ([true, true, false], false)),
        (2_000, ([false, true, false], false)),
        (9_500, ([false, false, false], true)),
    ] {
        world.run(ms);
        assert_eq!(running_and_ready(&world), expected, "{}", world.event_log());
    }
    world.run_until(301_000, "all run again", World::each_runs_once);
}

#[test]
pub(crate) fn an_asynchronous_replica_receives_all_writes_before_its_primary_shuts_down() {
    let mut world = with_database("replication = \"async\"\nmax_loss = \"1min\"\n");
    power_down(&mut world, &[2, 3], 60);
    world.run_until(5_000, "a runs the database", |world| world.runs_on(1) == Some(0));
    assert!(!world.event_log().contains("without the writes"), "{}", world.event_log());
}

#[test]
pub(crate) fn the_alarm_that_a_host_stays_off_ends_when_its_bmc_reports_on() {
    let mut world = World::settled(3, 1);
    world.crash(HOST_C);
    let stays_off = |world: &World| world.status(HOST_A).alarm(AlarmCode::HostStaysOff).is_some();
    world.run_until(10_000, "c stays off", stays_off);
    world.report_device_on(HOST_A, 2);
    assert!(!stays_off(&world));
}
