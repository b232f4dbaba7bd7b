//! Hosts that are about to shut down, because their UPS runs out.

use palisade_core::action::OrderRequest;
use palisade_core::record::AlarmCode;
use palisade_proto::{Duration, WorkloadId};

use crate::cluster::{World, config};
use crate::sites::with_database;

fn power_down(world: &mut World, hosts: &[u8], seconds: u64) {
    for host in hosts {
        let (reason, by) = ("the UPS is empty".to_owned(), "root".to_owned());
        world.order(
            *host,
            OrderRequest::PowerDown { timeout: Duration::secs(seconds), reason, ordered_by: by },
        );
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
    world.restart_agent(1);
    world.until(5_000, "c runs all", |world| [0, 1].map(|id| world.runs_on(id)) == [Some(2); 2]);
    world.until(1_000, "ready", |world| is_ready(world, 0) && is_ready(world, 1));
    assert!(!world.story().contains(" b b claims"), "{}", world.story());

    // The order is void after a boot.
    (0..3).for_each(|host| world.crash(host));
    (0..3).for_each(|host| world.boot(host));
    world.until(10_000, "all run", World::each_runs_once);
    assert_eq!((world.runs_on(0), world.status(0).power_down), (Some(0), None));
}

/// The application w1 on b starts after the database w0 on a, and does not stop by itself. Workload w2 needs neither.
#[test]
pub(crate) fn workloads_stop_in_order_within_the_deadline_and_return_if_the_hosts_stay_on() {
    let text = config(2, 3).replace(
        "name = \"w1\"\nhosts = [\"a\", \"b\"]",
        "name = \"w1\"\nhosts = [\"b\", \"a\"]\nstart_after = [\"w0\"]",
    );
    let mut world = World::new(&text, 2);
    world.until(20_000, "all run", World::each_runs_once);
    world.hanging.insert(WorkloadId(1));
    power_down(&mut world, &[0, 1], 20);
    let seen = |world: &World| ([0, 1, 2].map(|id| world.runs_on(id).is_some()), is_ready(world, 0));
    for (ms, expected) in [
        (9_000, ([true, true, false], false)),
        (2_000, ([false, true, false], false)),
        (9_500, ([false, false, false], true)),
    ] {
        world.run(ms);
        assert_eq!(seen(&world), expected, "{}", world.story());
    }
    world.until(301_000, "all run again", World::each_runs_once);
}

#[test]
pub(crate) fn an_asynchronous_copy_gets_every_write_first() {
    let mut world = with_database("replication = \"async\"\nmax_loss = \"1min\"\n");
    power_down(&mut world, &[2, 3], 60);
    world.until(5_000, "a runs the database", |world| world.runs_on(1) == Some(0));
    assert!(!world.story().contains("without the writes"), "{}", world.story());
}

#[test]
pub(crate) fn a_host_that_is_on_again_is_not_said_to_stay_off() {
    let mut world = World::settled(3, 1);
    world.crash(2);
    let stays_off = |world: &World| world.status(0).alarm(AlarmCode::HostStaysOff).is_some();
    world.until(10_000, "c stays off", stays_off);
    world.finds_on(0, 2);
    assert!(!stays_off(&world));
}
