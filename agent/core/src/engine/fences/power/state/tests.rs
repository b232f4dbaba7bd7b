//! Tests of the state machine that decides whether a host has to be powered on again. A power-on is *owed*
//! if one of our power-off orders may have switched the host off.

use palisade_proto::HostId;

use super::*;

const BMC: DeviceId = DeviceId(0);
const SENT_AT: Time = Time(1_000);
const EXPIRES_AT: Time = Time(31_000);

/// Returns the state of a host whose BMC gave `reading` and was then sent a power-off order.
fn host_with_pending_order(reading: DeviceReading) -> HostPower {
    let has_power = reading != DeviceReading::Off;
    let mut power = HostPower::default();
    power.note_reading(reading, Time(900), false);
    power.note_order_sent(LocalPowerOff {
        victim: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        device: BMC,
        sent_at: SENT_AT,
        may_act_until: EXPIRES_AT,
        must_leave_if_accepted: has_power,
        victim_must_leave: reading == DeviceReading::On,
        is_repeated: false,
        may_find_power: has_power,
        cuts_power: has_power,
    });
    power
}

#[test]
fn a_power_on_is_owed_only_if_the_order_may_have_cut_the_power() {
    let not_sent = Err(DeviceError::NotSent { reason: "no route".to_owned() });
    let cases = [
        (DeviceReading::On, Ok(DeviceResponse::Acknowledged), true),
        (DeviceReading::Unknown, Err(DeviceError::NoAnswer { waited_ms: 2_000 }), true),
        (DeviceReading::Unknown, not_sent, false),
        (DeviceReading::Unknown, Ok(DeviceResponse::AlreadyInState), false),
        (DeviceReading::On, Err(DeviceError::Refused { code: "0xc0".to_owned() }), false),
        (DeviceReading::Off, Ok(DeviceResponse::Acknowledged), false),
    ];
    for (reading, answer, is_owed) in cases {
        let mut power = host_with_pending_order(reading);
        power.note_order_answered(BMC, &answer, None, EXPIRES_AT);
        assert_eq!(power.is_power_on_owed(), is_owed, "{reading:?}, {answer:?}");
        power.end_order(BMC, EXPIRES_AT);
        let expected =
            if is_owed { HostPowerState::PowerOnDue(EXPIRES_AT) } else { HostPowerState::Untouched };
        assert_eq!(power.state, expected, "{reading:?}, {answer:?}");
    }
}

#[test]
fn a_power_on_is_owed_if_the_host_is_reported_as_on_after_the_power_off_order() {
    for (requested_at, is_owed) in [(Time(999), false), (SENT_AT, true)] {
        let mut power = host_with_pending_order(DeviceReading::Off);
        power.note_device_reads_on(BMC, requested_at, Time(1_100));
        assert_eq!(power.is_power_on_owed(), is_owed, "{requested_at:?}");
    }
}

#[test]
fn a_host_may_lose_power_again_until_it_is_reported_as_on_after_the_order_expires() {
    let mut power = host_with_pending_order(DeviceReading::On);
    power.note_proven_off(Time(0), Time(2_000));
    assert_eq!(power.state, HostPowerState::PowerOnDue(Time(2_000)));
    power.state = HostPowerState::PoweredOn(Time(3_000));
    for (reading, requested_at) in [(DeviceReading::On, Time(30_999)), (DeviceReading::Off, EXPIRES_AT)] {
        power.note_reading(reading, requested_at, true);
        assert!(power.may_lose_power_again(), "{reading:?}");
    }
    power.note_reading(DeviceReading::On, EXPIRES_AT, true);
    assert!(!power.may_lose_power_again());
    power.note_reading(DeviceReading::Off, Time(40_000), true);
    assert_eq!(power.state, HostPowerState::Untouched);
}

#[test]
fn a_host_stays_confirmed_off_until_a_reading_changes_to_on() {
    let mut power = host_with_pending_order(DeviceReading::On);
    power.state = HostPowerState::ConfirmedOff;
    power.end_order(BMC, EXPIRES_AT);
    power.note_reading(DeviceReading::On, Time(40_000), true);
    assert!(power.state == HostPowerState::ConfirmedOff && !power.is_power_on_owed());
    power.note_reading(DeviceReading::Unknown, Time(50_000), true);
    power.note_reading(DeviceReading::On, Time(60_000), true);
    assert_eq!(power.state, HostPowerState::PoweredOn(Time(60_000)));
}
