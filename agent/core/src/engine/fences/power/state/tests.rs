use palisade_proto::HostId;

use super::*;

const BMC: DeviceId = DeviceId(0);
const SENT: Time = Time(1_000);
const UNTIL: Time = Time(31_000);

/// A host for which an order has just been sent, after this reading.
fn ordered_off(reading: DeviceReading) -> HostPower {
    let has_power = reading != DeviceReading::Off;
    let mut power = HostPower::default();
    power.note_reading(reading, Time(900), false);
    power.note_order_sent(LocalPowerOff {
        victim: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        device: BMC,
        sent_at: SENT,
        may_act_until: UNTIL,
        must_leave_if_accepted: has_power,
        victim_must_leave: reading == DeviceReading::On,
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
        power.note_order_answered(BMC, &answer, None, UNTIL);
        assert_eq!(power.is_power_on_owed(), is_owed, "{reading:?}, {answer:?}");
        power.end_order(BMC, UNTIL);
        let expected = if is_owed { HostPowerState::PowerOnDue(UNTIL) } else { HostPowerState::Untouched };
        assert_eq!(power.state, expected, "{reading:?}, {answer:?}");
    }
}

#[test]
fn a_reading_of_on_after_the_order_corrects_a_reading_of_off_before_it() {
    for (asked, is_owed) in [(Time(999), false), (SENT, true)] {
        let mut power = ordered_off(DeviceReading::Off);
        power.note_device_reads_on(BMC, asked, Time(1_100));
        assert_eq!(power.is_power_on_owed(), is_owed, "{asked:?}");
    }
}

#[test]
fn a_host_is_watched_until_it_reads_on_after_the_last_order_can_strike() {
    let mut power = ordered_off(DeviceReading::On);
    power.note_proven_off(Time(0), Time(2_000));
    assert_eq!(power.state, HostPowerState::PowerOnDue(Time(2_000)));
    power.state = HostPowerState::PoweredOn(Time(3_000));
    for (reading, asked) in [(DeviceReading::On, Time(30_999)), (DeviceReading::Off, UNTIL)] {
        power.note_reading(reading, asked, true);
        assert!(power.may_lose_power_again(), "{reading:?}");
    }
    power.note_reading(DeviceReading::On, UNTIL, true);
    assert!(!power.may_lose_power_again());
    power.note_reading(DeviceReading::Off, Time(40_000), true);
    assert_eq!(power.state, HostPowerState::Untouched);
}

#[test]
fn a_confirmed_host_stays_off_until_a_device_changes_to_on() {
    let mut power = ordered_off(DeviceReading::On);
    power.state = HostPowerState::ConfirmedOff;
    power.end_order(BMC, UNTIL);
    power.note_reading(DeviceReading::On, Time(40_000), true);
    assert!(power.state == HostPowerState::ConfirmedOff && !power.is_power_on_owed());
    power.note_reading(DeviceReading::Unknown, Time(50_000), true);
    power.note_reading(DeviceReading::On, Time(60_000), true);
    assert_eq!(power.state, HostPowerState::PoweredOn(Time(60_000)));
}
