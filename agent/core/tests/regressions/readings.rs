//! The engine uses what a power device reports, and no more than that (PROTOCOL, counterexamples 75 and 78).

use palisade_core::action::OrderRequest;
use palisade_core::persisted::StateFileContent;
use palisade_core::record::AlarmCode;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::{Incarnation, Time};

use crate::common::{BEGIN, Bench, life, parsed, text};
use crate::orders_under_way::live;

const DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";

/// Host a of three, whose devices have this setting. With `members`, it is a member beside b and c.
fn with_outlets(min_off_time: &str, is_member: bool) -> Bench {
    let cluster = parsed(
        &text(3, "", &[0])
            .replace("user = \"u\"", &format!("user = \"u\"\nmin_off_time = \"{min_off_time}\"")),
    );
    let members = if is_member { vec![life(1, 1), life(2, 1)] } else { Vec::new() };
    Bench::start(cluster, StateFileContent::Found(Box::new(Bench::new(3, "", &members).saved)), BEGIN)
}

/// Lets time pass while these members speak, and every command to a device fails in this way.
fn live_with_failing_devices(bench: &mut Bench, ms: u64, members: &[Incarnation], failure: &DeviceError) {
    for _ in 0..ms / 50 {
        let orders = std::mem::take(&mut bench.orders);
        bench.live(50, members);
        for order in orders {
            if Time(bench.now) < order.deadline {
                bench.orders.push(order);
            } else {
                bench.engine.handle_device_answer(order.id, Err(failure.clone()), Time(bench.now));
                bench.drain();
            }
        }
    }
}

fn no_answer() -> DeviceError {
    DeviceError::NoAnswer { waited_ms: 2_000 }
}

/// SAFE-4
#[test]
pub(crate) fn ce75_an_outlet_stays_off_before_that_counts_and_before_the_power_returns() {
    let (b, c) = (life(1, 1), life(2, 1));
    // The second time is longer than `order_deadline`.
    for (min_off_time, ms) in [("5s", 5_000), ("55s", 55_000)] {
        let mut bench = with_outlets(min_off_time, true);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        live(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
        assert_eq!(bench.offs(), [2]);
        live(&mut bench, ms, &[b], DeviceReading::Off, |_| ());
        assert!(!bench.is_dead(c) && bench.ons().is_empty(), "{min_off_time}");
        live(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert!(bench.is_dead(c), "{min_off_time}");
        assert_eq!((bench.offs(), bench.ons()), (vec![2], vec![2]));
    }
}

#[test]
fn an_outlet_that_reads_on_again_begins_its_time_anew() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = with_outlets("5s", true);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    for reading in [DeviceReading::On, DeviceReading::Off, DeviceReading::On, DeviceReading::Off] {
        live(&mut bench, 4_000, &[b], reading, |_| ());
    }
    assert!(!bench.is_dead(c));
}

#[test]
fn a_cold_start_waits_for_an_outlet_too() {
    let founded_after = |min_off_time| {
        let mut bench = with_outlets(min_off_time, false);
        while !bench.engine.admitted() && bench.now < BEGIN + 60_000 {
            live(&mut bench, 50, &[], DeviceReading::Off, |_| ());
        }
        bench.now - BEGIN
    };
    assert!(founded_after("0s") < 6_000);
    // The devices do not answer that they were off already, so their time counts again from the order.
    assert!((22_000..30_000).contains(&founded_after("10s")));
}

#[test]
pub(crate) fn ce78_a_bmc_that_answers_again_gives_its_host_the_delay_once_more() {
    let (b, c) = (life(1, 1), life(2, 1));
    for silent_ms in [9_000, 11_500, 14_000, 20_000] {
        let mut bench = Bench::new(3, DELAY, &[b, c]);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        live_with_failing_devices(&mut bench, silent_ms, &[b], &no_answer());
        live(&mut bench, 9_500, &[b], DeviceReading::On, |_| ());
        assert!(bench.offs().is_empty(), "{silent_ms}");
        // A second silence earns no third delay.
        live_with_failing_devices(&mut bench, 8_000, &[b], &no_answer());
        live(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
        assert_eq!(bench.offs().first(), Some(&2), "{silent_ms}");
    }
}

#[test]
fn a_bmc_that_answers_off_after_a_silence_delays_nothing() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, DELAY, &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    live_with_failing_devices(&mut bench, 14_000, &[b], &no_answer());
    live(&mut bench, 3_000, &[b], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(c));
}

/// SAFE-8
#[test]
pub(crate) fn an_order_that_was_never_sent_uses_no_budget() {
    let (b, c) = (life(1, 1), life(2, 1));
    let not_sent = DeviceError::NotSent { reason: "no answer within 2000 ms".to_owned() };
    for (failure, fences) in [(not_sent, 0), (no_answer(), 1)] {
        let mut bench = Bench::new(3, "", &[b, c]);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        live_with_failing_devices(&mut bench, 20_000, &[b], &failure);
        assert_eq!(bench.offs(), [2]);
        bench.confirm(2).unwrap();
        bench.live(200, &[b]);
        assert_eq!(bench.saved.fence_times.len(), fences, "{failure}");
    }
}

#[test]
fn a_confirmed_host_is_shown_as_off_until_it_is_powered_on() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    live_with_failing_devices(&mut bench, 20_000, &[b], &no_answer());
    bench.confirm(2).unwrap();
    live_with_failing_devices(&mut bench, 40_000, &[b], &no_answer());
    let status = bench.engine.status(Time(bench.now));
    assert!(!status.host_named("c").unwrap().is_rebooting);
    assert!(
        status.active_alarms().all(|alarm| alarm.code != AlarmCode::HostNotBack) && bench.ons().is_empty()
    );

    let unfence =
        OrderRequest::Unfence { host: c.host, reason: "repaired".to_owned(), ordered_by: "root".to_owned() };
    bench.engine.handle_request(unfence, Time(bench.now)).unwrap();
    bench.drain();
    let order = bench.orders.pop().unwrap();
    assert_eq!(order.command, DeviceCommand::On);
    bench.answer(&order, DeviceResponse::Acknowledged);
    live(&mut bench, 200, &[b], DeviceReading::On, |_| ());
    assert!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().is_rebooting);
}

/// SAFE-4: the outlet was on again between two readings, and it is the order that cuts it.
#[test]
fn the_time_of_an_outlet_begins_anew_unless_the_order_finds_it_off() {
    let (b, c) = (life(1, 1), life(2, 1));
    for members in [vec![b], vec![]] {
        let mut bench = with_outlets("5s", true);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        while bench.offs().is_empty() {
            live(&mut bench, 50, &members, DeviceReading::Off, |_| ());
        }
        live(&mut bench, 4_900, &members, DeviceReading::Off, |_| ());
        assert!(!bench.is_dead(c), "{members:?}");
        live(&mut bench, 2_000, &members, DeviceReading::Off, |_| ());
        assert!(bench.is_dead(c), "{members:?}");
    }
}
