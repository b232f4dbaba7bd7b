use palisade_proto::HostId;

use super::*;

const BMC: DeviceId = DeviceId(0);
const SENT: Time = Time(1_000);
const UNTIL: Time = Time(31_000);

/// A host for which an order has just been sent, after this reading.
fn ordered_off(reading: DeviceReading) -> HostPower {
    let has_power = reading != DeviceReading::Off;
    let mut power = HostPower::default();
    power.reading(reading, Time(900), false);
    power.order_sent(OwnOff {
        victim: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        device: BMC,
        sent: SENT,
        until: UNTIL,
        may_expect: has_power,
        is_expected: reading == DeviceReading::On,
        is_repeated: false,
        may_find_power: has_power,
        cuts_power: has_power,
    });
    power
}

#[test]
fn power_is_owed_only_if_the_order_may_have_cut_it() {
    let not_sent = Err(DeviceError::NotSent { reason: "no route".to_owned() });
    let table = [
        (DeviceReading::On, Ok(DeviceResponse::Acknowledged), true),
        (DeviceReading::Unknown, Err(DeviceError::NoAnswer { waited_ms: 2_000 }), true),
        (DeviceReading::Unknown, not_sent, false),
        (DeviceReading::Unknown, Ok(DeviceResponse::AlreadyInState), false),
        (DeviceReading::On, Err(DeviceError::Refused { code: "0xc0".to_owned() }), false),
        (DeviceReading::Off, Ok(DeviceResponse::Acknowledged), false),
    ];
    for (reading, answer, is_owed) in table {
        let mut power = ordered_off(reading);
        power.order_answered(BMC, &answer, None, UNTIL);
        assert_eq!(power.is_owed(), is_owed, "{reading:?}, {answer:?}");
        power.order_ended(BMC, UNTIL);
        let expected = if is_owed { PowerState::PowerOnDue(UNTIL) } else { PowerState::Untouched };
        assert_eq!(power.state, expected, "{reading:?}, {answer:?}");
    }
}

#[test]
fn a_reading_of_on_after_the_order_corrects_a_reading_of_off_before_it() {
    for (asked, is_owed) in [(Time(999), false), (SENT, true)] {
        let mut power = ordered_off(DeviceReading::Off);
        power.device_reads_on(BMC, asked, Time(1_100));
        assert_eq!(power.is_owed(), is_owed, "{asked:?}");
    }
}

#[test]
fn a_host_is_watched_until_it_reads_on_after_the_last_order_can_strike() {
    let mut power = ordered_off(DeviceReading::On);
    power.proven_off(Time(0), Time(2_000));
    assert_eq!(power.state, PowerState::PowerOnDue(Time(2_000)));
    power.state = PowerState::PoweredOn(Time(3_000));
    for (reading, asked) in [(DeviceReading::On, Time(30_999)), (DeviceReading::Off, UNTIL)] {
        power.reading(reading, asked, true);
        assert!(power.may_be_struck_again(), "{reading:?}");
    }
    power.reading(DeviceReading::On, UNTIL, true);
    assert!(!power.may_be_struck_again());
    power.reading(DeviceReading::Off, Time(40_000), true);
    assert_eq!(power.state, PowerState::Untouched);
}

#[test]
fn a_confirmed_host_stays_off_until_a_device_changes_to_on() {
    let mut power = ordered_off(DeviceReading::On);
    power.state = PowerState::ConfirmedOff;
    power.order_ended(BMC, UNTIL);
    power.reading(DeviceReading::On, Time(40_000), true);
    assert!(power.state == PowerState::ConfirmedOff && !power.is_owed());
    power.reading(DeviceReading::Unknown, Time(50_000), true);
    power.reading(DeviceReading::On, Time(60_000), true);
    assert_eq!(power.state, PowerState::PoweredOn(Time(60_000)));
}
