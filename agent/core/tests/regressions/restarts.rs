//! Tests that the restart of an agent or a host loses nothing that a fence or a quorum depends on.
//!
//! The engine under test runs on host a, and the test plays the other hosts. The *view* of a host is the set
//! of members that it can reach. A prefix such as `ce72` gives the number of a counterexample in
//! `witness/proto/PROTOCOL.md`.

use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::{Duration, Heartbeat, Time};

use crate::common::{Bench, HOST_B, HOST_C, START_MS, WATCHDOG, incarnation, peers};
use crate::pending_power_offs::run_with_bmcs;

fn restarted(bench: &Bench) -> Bench {
    Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 50,
    )
}

/// Host c and its BMC are both lost, so c counts as dead only once its watchdog must have reset it. If the
/// agent on host a restarts, it begins that wait again.
#[test]
pub(crate) fn ce72_a_restarted_agent_restarts_the_wait_for_a_peers_watchdog() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |heartbeat| {
        heartbeat.watchdog_bound = Duration::secs(32)
    });
    bench.run_with_peers(15_000, &[b]);
    let mut bench = restarted(&bench);
    bench.run_with_peers(32_000, &[b]);
    assert!(!bench.is_dead(c));
    bench.run_with_peers(3_000, &[b]);
    assert!(bench.is_dead(c));
}

/// Only one fence is allowed within `budget_window`. An earlier fence must stop counting when its own window
/// ends, even if that fence happened before this host booted.
#[test]
pub(crate) fn ce72_a_fence_from_before_the_boot_keeps_its_age() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let fenced_incarnation = incarnation(HOST_C, 7);

    // This host booted 1,000 s ago, so the reported fence happened before its boot.
    let mut bench = Bench::new(3, "[fencing]\nbudget_window = \"1h\"\n", &[b, c, fenced_incarnation]);
    let report_old_fence = |heartbeat: &mut Heartbeat| {
        heartbeat.dead = [fenced_incarnation].into_iter().collect();
        heartbeat.fenced = [fenced_incarnation].into_iter().collect();
        heartbeat.fenced_secs_ago = [3_590].into_iter().collect();
    };
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, report_old_fence);
    let mut bench = restarted(&bench);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 5_000, &[b], DeviceReading::On, |_| ());
    assert!(bench.hosts_ordered_off().is_empty());
    run_with_bmcs(&mut bench, 5_000, &[b], DeviceReading::On, |_| ());
    assert!(bench.hosts_ordered_off() == [HOST_C] && bench.now < START_MS + 15_000);
}

/// Host b crashes, and c notices that first. For a moment, the view of host a consists of a and b. If host a
/// then granted the last vote request of b, that vote would block host a from voting for the new view of a
/// and c until the vote expired.
#[test]
fn ce74_a_crashed_host_gets_no_late_vote() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(500, &[b, c]);
    bench.run_with_view(850, &[c], &[b, c]);
    bench.run_with_peers(50, &[c]);
    assert!(bench.engine.view().contains(&b) && !bench.engine.view().contains(&c));
    assert_eq!(bench.leased_view(b), None);
    bench.run_with_peers(300, &[c]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
}
