//! Tests that the engine concludes no more from a power device than the device has reported.
//!
//! A *reading* is a device's answer to a query of the power state. A power supply can ride out a short
//! interruption, so a switched outlet counts as off only after its `min_off_time`. A silent host has
//! `fence_delay` to return before it is fenced. If its BMC was silent too, both may be behind a network
//! switch that is restarting. So `fence_delay` starts again when the BMC answers.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A prefix such as `ce75` gives
//! the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::OrderRequest;
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::{Incarnation, Time};

use crate::common::{Bench, HOST_C, START_MS, answer_all_orders, config_text, parse_cluster, peers};
use crate::pending_power_offs::run_with_bmcs;

const FENCE_DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";

/// Returns a test bench for host a in a cluster of three hosts, whose fence devices have this `min_off_time`.
/// If `is_member` is set, host a has already formed a cluster with b and c.
fn with_outlets(min_off_time: &str, is_member: bool) -> Bench {
    let cluster = parse_cluster(
        &config_text(3, "", &[0])
            .replace("user = \"u\"", &format!("user = \"u\"\nmin_off_time = \"{min_off_time}\"")),
    );
    let members = if is_member { peers().to_vec() } else { Vec::new() };
    Bench::start(cluster, StateFileContent::Found(Box::new(Bench::new(3, "", &members).saved)), START_MS)
}

/// Advances the clock while `members` send heartbeats, and every device order ends in `failure` at its
/// deadline.
fn run_with_failing_devices(bench: &mut Bench, ms: u64, members: &[Incarnation], failure: &DeviceError) {
    for _ in 0..ms / 50 {
        let orders = std::mem::take(&mut bench.device_orders);
        bench.run_with_peers(50, members);
        for order in orders {
            if Time(bench.now) < order.deadline {
                bench.device_orders.push(order);
            } else {
                bench.engine.handle_device_answer(order.id, Err(failure.clone()), Time(bench.now));
                bench.process_actions();
            }
        }
    }
}

fn no_answer() -> DeviceError {
    DeviceError::NoAnswer { waited_ms: 2_000 }
}

/// A reading of `off` proves that the host is off only once it has lasted for `min_off_time` (SAFE-4). The
/// outlet is not switched on again before then.
#[test]
pub(crate) fn ce75_a_host_counts_as_dead_only_after_its_outlet_was_off_for_min_off_time() {
    let [b, c] = peers();

    // In the second case, `min_off_time` is longer than the time limit for a device order (`order_deadline`).
    for (min_off_time, ms) in [("5s", 5_000), ("55s", 55_000)] {
        let mut bench = with_outlets(min_off_time, true);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
        assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
        run_with_bmcs(&mut bench, ms, &[b], DeviceReading::Off, |_| ());
        assert!(!bench.is_dead(c) && bench.hosts_ordered_on().is_empty(), "{min_off_time}");
        run_with_bmcs(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert!(bench.is_dead(c), "{min_off_time}");
        assert_eq!((bench.hosts_ordered_off(), bench.hosts_ordered_on()), (vec![2], vec![2]));
    }
}

/// The operator has just switched the outlet off. The agent's API has waited for 5 s before it passes the
/// confirmation on, and the power supply may bridge the rest of `min_off_time`.
#[test]
fn a_confirmation_counts_only_after_a_long_min_off_time() {
    let [b, c] = peers();
    for reachable in [vec![b], Vec::new()] {
        let mut bench = with_outlets("15s", true);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 5_000, &reachable, DeviceReading::Unknown, |_| ());
        bench.confirm_off(HOST_C).unwrap();
        run_with_bmcs(&mut bench, 9_900, &reachable, DeviceReading::Unknown, |_| ());
        assert!(!bench.is_dead(c));
        run_with_bmcs(&mut bench, 400, &reachable, DeviceReading::Unknown, |_| ());
        assert!(bench.is_dead(c));
    }
}

#[test]
fn a_reading_of_on_restarts_the_min_off_time() {
    let [b, c] = peers();
    let mut bench = with_outlets("5s", true);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    for reading in [DeviceReading::On, DeviceReading::Off, DeviceReading::On, DeviceReading::Off] {
        run_with_bmcs(&mut bench, 4_000, &[b], reading, |_| ());
    }
    assert!(!bench.is_dead(c));
}

/// In a *cold start*, a host forms a new cluster once it knows that all silent hosts are off.
#[test]
fn a_cold_start_also_waits_for_the_min_off_time() {
    let time_until_admitted = |min_off_time| {
        let mut bench = with_outlets(min_off_time, false);
        while !bench.engine.admitted() && bench.now < START_MS + 60_000 {
            run_with_bmcs(&mut bench, 50, &[], DeviceReading::Off, |_| ());
        }
        bench.now - START_MS
    };
    assert!(time_until_admitted("0s") < 6_000);

    // The devices acknowledge the power-off instead of replying that they are already off. The engine must
    // assume that the order has cut the power, so `min_off_time` starts again.
    assert!((22_000..30_000).contains(&time_until_admitted("10s")));
}

#[test]
pub(crate) fn ce78_fence_delay_restarts_once_when_a_silent_bmc_answers_again() {
    let [b, c] = peers();
    for silent_ms in [9_000, 11_500, 14_000, 20_000] {
        let mut bench = Bench::new(3, FENCE_DELAY, &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_failing_devices(&mut bench, silent_ms, &[b], &no_answer());
        run_with_bmcs(&mut bench, 9_500, &[b], DeviceReading::On, |_| ());
        assert!(bench.hosts_ordered_off().is_empty(), "{silent_ms}");
        // If the BMC falls silent and returns a second time, `fence_delay` does not start again.
        run_with_failing_devices(&mut bench, 8_000, &[b], &no_answer());
        run_with_bmcs(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
        assert_eq!(bench.hosts_ordered_off().first(), Some(&2), "{silent_ms}");
    }
}

#[test]
fn fence_delay_does_not_restart_if_a_silent_bmc_returns_and_reports_off() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, FENCE_DELAY, &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_failing_devices(&mut bench, 14_000, &[b], &no_answer());
    run_with_bmcs(&mut bench, 3_000, &[b], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(c));
}

/// The fence budget limits the number of fences within a time window, and counts only power-offs that may
/// have reached the device (SAFE-8).
#[test]
pub(crate) fn a_power_off_that_was_never_sent_does_not_use_the_fence_budget() {
    let [b, c] = peers();
    let not_sent = DeviceError::NotSent { reason: "no answer within 2000 ms".to_owned() };
    for (failure, counted_fences) in [(not_sent, 0), (no_answer(), 1)] {
        let mut bench = Bench::new(3, "", &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_failing_devices(&mut bench, 20_000, &[b], &failure);
        assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
        bench.confirm_off(HOST_C).unwrap();
        bench.run_with_peers(200, &[b]);
        assert_eq!(bench.saved.fence_times.len(), counted_fences, "{failure}");
    }
}

#[test]
fn a_host_that_an_operator_confirmed_off_is_shown_as_rebooting_only_after_a_power_on() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_failing_devices(&mut bench, 20_000, &[b], &no_answer());
    bench.confirm_off(HOST_C).unwrap();
    run_with_failing_devices(&mut bench, 40_000, &[b], &no_answer());
    let status = bench.engine.status(Time(bench.now));
    assert!(!status.host_named("c").unwrap().is_rebooting);
    assert!(
        status.active_alarms().all(|alarm| alarm.code != AlarmCode::HostNotBack)
            && bench.hosts_ordered_on().is_empty()
    );

    let unfence =
        OrderRequest::Unfence { host: c.host, reason: "repaired".to_owned(), ordered_by: "root".to_owned() };
    bench.engine.handle_request(unfence, Time(bench.now)).unwrap();
    bench.process_actions();
    let order = bench.device_orders.pop().unwrap();
    assert_eq!(order.command, DeviceCommand::On);
    bench.answer_order(&order, DeviceResponse::Acknowledged);
    run_with_bmcs(&mut bench, 200, &[b], DeviceReading::On, |_| ());
    assert!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().is_rebooting);
}

/// The outlet may have been switched on between two readings of `off`, in which case the power-off order is
/// what cuts the power. So `min_off_time` counts from the order (SAFE-4).
#[test]
fn an_acknowledged_power_off_restarts_the_min_off_time() {
    let [b, c] = peers();
    for members in [vec![b], vec![]] {
        let mut bench = with_outlets("5s", true);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        while bench.hosts_ordered_off().is_empty() {
            run_with_bmcs(&mut bench, 50, &members, DeviceReading::Off, |_| ());
        }
        run_with_bmcs(&mut bench, 4_900, &members, DeviceReading::Off, |_| ());
        assert!(!bench.is_dead(c), "{members:?}");
        run_with_bmcs(&mut bench, 2_000, &members, DeviceReading::Off, |_| ());
        assert!(bench.is_dead(c), "{members:?}");
    }
}

/// The BMC of a running host reports a false `off` before the fence, and another one as the fence begins. In
/// between, a periodic test reads `on`, so the first `off` must not confirm the second.
#[test]
fn safe_4_a_device_test_that_reads_on_cancels_an_off_from_before_the_fence() {
    let [b, c] = peers();
    for has_test_read_on in [false, true] {
        let mut bench = Bench::new(3, "", &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        bench.run_with_view(600, &[b], &[b, c]);
        assert_eq!(bench.power_read_count(HOST_C), 1);
        answer_all_orders(&mut bench, DeviceReading::Off);
        while !has_decided_to_fence(&bench) {
            bench.run_with_peers(50, &[b]);
        }
        if has_test_read_on {
            bench.report_device_test(DeviceId(2), DeviceReading::On);
        }

        run_with_bmcs(&mut bench, 300, &[b], DeviceReading::Off, |_| ());
        assert_eq!(bench.is_dead(c), !has_test_read_on);
    }
}

/// A host without a quorum polls the power of the lost members. When it regains the quorum, a poll is still in
/// flight, and will show that the previous `off` was false.
#[test]
fn safe_4_a_fence_waits_for_a_reading_that_follows_an_off() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 3_000, &[], DeviceReading::On, |_| ());
    let await_poll_of_b = |bench: &mut Bench| {
        while bench.device_orders.iter().all(|order| order.host != b.host) {
            answer_all_orders(bench, DeviceReading::On);
            bench.advance(50);
        }
    };
    await_poll_of_b(&mut bench);
    answer_all_orders(&mut bench, DeviceReading::Off);
    await_poll_of_b(&mut bench);

    bench.run_with_peers(1_000, &[c]);
    assert!(bench.engine.status(Time(bench.now)).quorate && !has_decided_to_fence(&bench));
    answer_all_orders(&mut bench, DeviceReading::On);
    run_with_bmcs(&mut bench, 300, &[c], DeviceReading::Off, |_| ());
    assert!(has_decided_to_fence(&bench) && !bench.is_dead(b));
}

fn has_decided_to_fence(bench: &Bench) -> bool {
    bench.count_events(|event| matches!(event, Event::FenceDecided(_))) > 0
}
