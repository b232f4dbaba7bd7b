//! Tests the state machine for a single device, with scripted answers and a simulated clock.
//!
//! An *order* is a command that switches the device, and a *read-back* is a reading after the order. A *false
//! off* is a brief report of `off` from a management controller (BMC) whose host is still running. A *proof*
//! is the conclusion, drawn from the read-backs, that the host is off.

use super::*;
use crate::{DeviceIdentity, VerifiedFencePath};

const ANSWER_TIMEOUT: Duration = Duration::ms(4000);
const NOW: Time = Time(1000);

fn device() -> PlannedDevice {
    PlannedDevice {
        id: DeviceId(7),
        answer_timeout: ANSWER_TIMEOUT,
        max_tries: 2,
        needs_second_reading: false,
        power_timeout: Duration(0),
        verifies_own_commands: false,
        read_off_before_fence: false,
        min_off_time: Duration(0),
        slow_reading_timeout: Duration(0),
    }
}

fn new_attempt(goal: SwitchGoal) -> DeviceAttempt {
    DeviceAttempt::new(device(), goal, 0, NOW, Time(100_000))
}

/// Returns an attempt that is waiting for the answer to the named step. The steps "look first" and "only if
/// off" are the reading before the order, in the modes `ReadFirst` and `OnlyIfOff`.
fn attempt_at_step(step: &str) -> DeviceAttempt {
    let mut attempt = match step {
        "look first" => new_attempt(SwitchGoal::Off(FenceStartMode::ReadFirst)),
        "only if off" => new_attempt(SwitchGoal::Off(FenceStartMode::OnlyIfOff)),
        "off" | "read back" => new_attempt(SwitchGoal::Off(FenceStartMode::CutAtOnce)),
        "power on" | "read on" => new_attempt(SwitchGoal::On),
        other => panic!("{other}"),
    };
    let first = attempt.poll_order(NOW).unwrap();
    if matches!(step, "read back" | "read on") {
        assert_eq!(
            attempt.handle_answer(first.command, first.attempt, Ok(DeviceResponse::Acknowledged), NOW),
            None
        );
        assert_eq!(attempt.poll_order(NOW).unwrap().command, DeviceCommand::Read, "read back at once");
    }
    attempt
}

fn all_answers() -> Vec<(&'static str, Result<DeviceResponse, DeviceError>)> {
    let identity = |name: &str| DeviceIdentity(name.into());
    let verified_path =
        VerifiedFencePath { identity: identity("a1"), may_fence: true, reading: DeviceReading::Off };
    vec![
        ("ack", Ok(DeviceResponse::Acknowledged)),
        ("already", Ok(DeviceResponse::AlreadyInState)),
        ("on", Ok(DeviceResponse::Reading(DeviceReading::On))),
        ("off", Ok(DeviceResponse::Reading(DeviceReading::Off))),
        ("unknown", Ok(DeviceResponse::Reading(DeviceReading::Unknown))),
        ("proven", Ok(DeviceResponse::PathVerified(verified_path))),
        ("no answer", Err(DeviceError::NoAnswer { waited_ms: 4000 })),
        ("unreachable", Err(DeviceError::Unreachable { error: "no route".into() })),
        ("login", Err(DeviceError::LoginRefused { step: "RAKP 4".into() })),
        ("privilege", Err(DeviceError::PrivilegeTooLow { detail: "user".into() })),
        ("identity", Err(DeviceError::WrongIdentity { expected: identity("a1"), found: identity("b2") })),
        ("cipher", Err(DeviceError::NoCommonCipher { detail: "0".into() })),
        ("refused", Err(DeviceError::Refused { code: "0xc1".into() })),
        ("garbage", Err(DeviceError::MalformedResponse { detail: "short".into() })),
        ("cancelled", Err(DeviceError::Cancelled)),
    ]
}

/// Returns a label for the attempt's next action. In these labels, "look" is the reading before the order,
/// and "read" is a read-back.
fn describe_state(attempt: &DeviceAttempt) -> &'static str {
    match attempt.state() {
        AttemptState::GoalReached(_) => "REACHED",
        AttemptState::Failed(_) => "failed",
        AttemptState::WrongDevice(_) => "refused",
        AttemptState::InProgress { step, dispatch: CommandDispatch::Due(due) } => match (step, *due == NOW) {
            (AttemptStep::ReadBeforeSwitch, true) => "look now",
            (AttemptStep::ReadBeforeSwitch, false) => "look later",
            (AttemptStep::Switch, true) => "switch now",
            (AttemptStep::Switch, false) => "switch later",
            (AttemptStep::ReadBack { .. }, true) => "read now",
            (AttemptStep::ReadBack { .. }, false) => "read later",
        },
        AttemptState::InProgress { dispatch: CommandDispatch::Sent { .. }, .. } => "in flight",
    }
}

/// SAFE-4: checks every combination of a step and an answer.
#[test]
fn only_a_read_back_of_the_target_state_reaches_the_goal() {
    let expected_after_switch = |answer: &str| match answer {
        "ack" | "already" => "read now",
        "identity" => "refused",
        // The device may have queued the order, so it is read before it gets another one.
        "no answer" | "unreachable" | "garbage" | "cancelled" => "look later",
        _ => "switch later",
    };
    let expected = |step: &str, answer: &str| match step {
        "look first" => match answer {
            "identity" => "refused",
            _ => "switch now",
        },
        "only if off" => match answer {
            "identity" => "refused",
            "off" => "switch now",
            _ => "look later",
        },
        "off" | "power on" => expected_after_switch(answer),
        "read back" => match answer {
            "off" => "REACHED",
            "identity" => "refused",
            _ => "read later",
        },
        "read on" => match answer {
            "on" => "REACHED",
            "identity" => "refused",
            _ => "read later",
        },
        other => panic!("{other}"),
    };
    for step in ["look first", "only if off", "off", "read back", "power on", "read on"] {
        for (name, answer) in all_answers() {
            let mut attempt = attempt_at_step(step);
            attempt.apply_answer(answer, NOW);
            assert_eq!(describe_state(&attempt), expected(step, name), "{step} x {name}");
        }
    }
}

/// SAFE-4: only an answer to the command in flight counts.
#[test]
fn an_answer_to_another_attempt_changes_nothing() {
    for step in ["look first", "only if off", "off", "read back"] {
        let mut attempt = attempt_at_step(step);
        let attempt_number = attempt.attempt_number();
        let state_before = attempt.state().clone();
        for command in [DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read, DeviceCommand::VerifyPath]
        {
            for (_, answer) in all_answers() {
                assert_eq!(attempt.handle_answer(command, attempt_number + 1, answer.clone(), NOW), None);
                assert_eq!(
                    attempt.handle_answer(command, attempt_number.wrapping_sub(1), answer.clone(), NOW),
                    None
                );
                if !attempt.awaits_answer(command, attempt_number) {
                    assert_eq!(attempt.handle_answer(command, attempt_number, answer, NOW), None);
                }
            }
        }
        assert_eq!(attempt.state(), &state_before, "{step}");
    }
}

/// SAFE-4: the reading before the order times out, and its answer arrives during the read-back.
#[test]
fn a_late_first_reading_does_not_count_as_a_read_back() {
    let mut attempt = new_attempt(SwitchGoal::Off(FenceStartMode::ReadFirst));
    let first_reading = attempt.poll_order(NOW).unwrap();
    assert_eq!(first_reading.deadline, NOW.after(FIRST_READING_TIMEOUT), "the look does not hold the off up");
    assert_eq!(attempt.handle_time(first_reading.deadline), None);
    let off = attempt.poll_order(first_reading.deadline).unwrap();
    assert_eq!(off.command, DeviceCommand::Off);
    attempt.handle_answer(DeviceCommand::Off, off.attempt, Ok(DeviceResponse::Acknowledged), Time(1600));
    assert_eq!(attempt.poll_order(Time(1600)).unwrap().command, DeviceCommand::Read);
    attempt.handle_answer(
        DeviceCommand::Read,
        first_reading.attempt,
        Ok(DeviceResponse::Reading(DeviceReading::Off)),
        Time(1601),
    );
    assert_eq!(describe_state(&attempt), "in flight");
}

#[test]
fn read_back_pauses_grow_until_the_answer_timeout() {
    let mut attempt = attempt_at_step("read back");
    let mut now = NOW;
    let mut pauses = Vec::new();
    while matches!(attempt.state(), AttemptState::InProgress { step: AttemptStep::ReadBack { .. }, .. }) {
        attempt.handle_answer(
            DeviceCommand::Read,
            attempt.attempt_number(),
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            now,
        );
        let wakeup = attempt.next_wakeup().unwrap();
        pauses.push(wakeup.since(now).0);
        now = wakeup;
        attempt.poll_order(now);
    }
    assert_eq!(
        pauses,
        [5, 10, 20, 40, 80, 160, 320, 640, 1000, 1000, 100],
        "then the next try, after a pause"
    );
    assert!(now <= NOW.after(ANSWER_TIMEOUT).after(RETRY_DELAY));
}

/// SAFE-4: measures the time from the order to the proof. The BMC reports `first_reading` before the order,
/// and `reading_at(ms)` afterwards.
#[test]
fn off_readings_of_a_bmc_must_outlast_a_false_off() {
    let ms_until_proof = |first_reading: DeviceReading, reading_at: fn(u64) -> DeviceReading| {
        let device =
            PlannedDevice { needs_second_reading: true, power_timeout: Duration::secs(30), ..device() };
        let mut attempt =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::ReadFirst), 0, NOW, Time(100_000));
        let mut now = NOW;
        let mut orders = 0;
        while let Some(order) = attempt.poll_order(now) {
            let answer = match order.command {
                DeviceCommand::Read => DeviceResponse::Reading(if orders == 0 {
                    first_reading
                } else {
                    reading_at(now.since(NOW).0)
                }),
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            orders += u32::from(order.command == DeviceCommand::Off);
            attempt.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = attempt.next_wakeup().unwrap_or(now);
        }
        assert_eq!(orders, 1);
        if describe_state(&attempt) == "REACHED" { Some(now.since(NOW).0) } else { None }
    };
    use DeviceReading::{Off, On};
    assert_eq!(ms_until_proof(On, |_| Off), Some(0), "it was seen to change at once");
    assert_eq!(ms_until_proof(Off, |_| Off), Some(1000), "it was never seen to read on");
    assert_eq!(ms_until_proof(On, |ms| if ms < 20_000 { On } else { Off }), Some(20_455));
    assert_eq!(ms_until_proof(On, |ms| if ms % 1000 < 610 { On } else { Off }), None);
}

/// SAFE-4: a proof needs two readings that are `MAX_FALSE_OFF_DURATION` apart. On a slow BMC, additional
/// readings between these two must not delay the second one.
#[test]
fn intermediate_readings_do_not_delay_the_proof() {
    for (latency_ms, readings) in [(0, 5), (150, 3), (400, 2), (1500, 2)] {
        let device = PlannedDevice { power_timeout: Duration::secs(30), ..device() };
        let mut attempt =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::CutAtOnce), 0, NOW, Time(100_000));
        let mut now = NOW;
        let mut reading_times = Vec::new();
        while let Some(order) = attempt.poll_order(now) {
            let answer = match order.command {
                DeviceCommand::Read => {
                    reading_times.push(now);
                    DeviceResponse::Reading(DeviceReading::Off)
                }
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            now = now.after(Duration(latency_ms));
            attempt.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = attempt.next_wakeup().unwrap_or(now);
        }
        assert_eq!((describe_state(&attempt), reading_times.len()), ("REACHED", readings), "{latency_ms} ms");
        let first_answered_at = reading_times[0].after(Duration(latency_ms));
        assert_eq!(
            reading_times.last(),
            Some(&first_answered_at.after(MAX_FALSE_OFF_DURATION)),
            "{latency_ms} ms"
        );
    }
}

/// SAFE-8: a running host that the fence powers off must count against the limit on fences. The BMC in this
/// test switches at once, so only a second reading before the order can reveal that the first `off` was
/// false.
#[test]
fn a_false_off_does_not_count_as_already_off() {
    for (false_off_ms, counts_as_cut) in [(MAX_FALSE_OFF_DURATION.0 - 1, true), (u64::MAX, false)] {
        let device = PlannedDevice { power_timeout: Duration::secs(30), ..device() };
        let mut attempt =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::ReadFirst), 0, NOW, Time(100_000));
        let mut now = NOW;
        let mut off_was_sent = false;
        while let Some(order) = attempt.poll_order(now) {
            off_was_sent |= order.command == DeviceCommand::Off;
            let answer = match order.command {
                DeviceCommand::Read if off_was_sent || now.since(NOW).0 < false_off_ms => {
                    DeviceResponse::Reading(DeviceReading::Off)
                }
                DeviceCommand::Read => DeviceResponse::Reading(DeviceReading::On),
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            attempt.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = attempt.next_wakeup().unwrap_or(now);
        }
        assert_eq!(
            (describe_state(&attempt), attempt.may_have_switched(), now.since(NOW)),
            ("REACHED", counts_as_cut, MAX_FALSE_OFF_DURATION)
        );
    }
}

#[test]
fn a_device_is_tried_exactly_max_tries_times() {
    let mut attempt = new_attempt(SwitchGoal::Off(FenceStartMode::CutAtOnce));
    let mut now = NOW;
    for attempt_number in 1..=2 {
        let order = attempt.poll_order(now).unwrap();
        assert_eq!((order.command, order.attempt), (DeviceCommand::Off, attempt_number));
        attempt.handle_answer(
            order.command,
            attempt_number,
            Err(DeviceError::Refused { code: "0xc0".into() }),
            now,
        );
        now = now.after(RETRY_DELAY);
    }
    assert_eq!(
        attempt.state(),
        &AttemptState::Failed(AttemptFailure::Failed(DeviceError::Refused { code: "0xc0".into() }))
    );
    assert_eq!(attempt.poll_order(now), None);
}

#[test]
fn an_acknowledgement_without_a_reading_is_reported_as_unverified() {
    let mut attempt = attempt_at_step("read back");
    let mut now = NOW;
    let mut events = Vec::new();
    while !matches!(attempt.state(), AttemptState::Failed(_)) {
        let order = attempt.poll_order(now);
        events.extend(attempt.handle_time(now));
        if let Some(order) = order
            && order.command == DeviceCommand::Off
        {
            events.extend(attempt.handle_answer(
                order.command,
                order.attempt,
                Ok(DeviceResponse::Acknowledged),
                now,
            ));
        }
        now = attempt.next_wakeup().unwrap_or(now);
    }
    assert_eq!(events, [AttemptEvent::AcknowledgedUnverified, AttemptEvent::AcknowledgedUnverified]);
    assert_eq!(attempt.state(), &AttemptState::Failed(AttemptFailure::ReadBackFailed));
}

/// SAFE-8: only an order that may have cut the power counts against the limit on fences.
#[test]
fn an_order_counts_as_a_power_cut_unless_the_host_was_off() {
    let counts_as_cut = |start_mode,
                         first_reading: Option<DeviceReading>,
                         order_answer: Result<DeviceResponse, DeviceError>| {
        let mut attempt = new_attempt(SwitchGoal::Off(start_mode));
        if let Some(reading) = first_reading {
            let order = attempt.poll_order(NOW).unwrap();
            attempt.handle_answer(order.command, order.attempt, Ok(DeviceResponse::Reading(reading)), NOW);
        }
        let order = attempt.poll_order(NOW).unwrap();
        assert_eq!(order.command, DeviceCommand::Off);
        attempt.handle_answer(order.command, order.attempt, order_answer, NOW);
        attempt.may_have_switched()
    };
    let no_answer = || Err(DeviceError::NoAnswer { waited_ms: 4000 });
    assert!(counts_as_cut(FenceStartMode::CutAtOnce, None, Ok(DeviceResponse::Acknowledged)));
    assert!(!counts_as_cut(FenceStartMode::CutAtOnce, None, Ok(DeviceResponse::AlreadyInState)));
    assert!(counts_as_cut(FenceStartMode::CutAtOnce, None, no_answer()), "it may have acted");
    assert!(!counts_as_cut(
        FenceStartMode::CutAtOnce,
        None,
        Err(DeviceError::LoginRefused { step: "RAKP 2".into() })
    ));
    assert!(counts_as_cut(
        FenceStartMode::ReadFirst,
        Some(DeviceReading::On),
        Ok(DeviceResponse::Acknowledged)
    ));
    assert!(counts_as_cut(
        FenceStartMode::ReadFirst,
        Some(DeviceReading::Unknown),
        Ok(DeviceResponse::Acknowledged)
    ));
    assert!(!counts_as_cut(
        FenceStartMode::ReadFirst,
        Some(DeviceReading::Off),
        Ok(DeviceResponse::Acknowledged)
    ));
    assert!(!counts_as_cut(
        FenceStartMode::OnlyIfOff,
        Some(DeviceReading::Off),
        Ok(DeviceResponse::Acknowledged)
    ));
}

/// SAFE-8: the cluster may power off only a limited number of hosts in a short time, and uses `OnlyIfOff`
/// once that limit is reached.
#[test]
fn only_if_off_keeps_polling_a_running_host_and_sends_no_order() {
    let mut attempt = new_attempt(SwitchGoal::Off(FenceStartMode::OnlyIfOff));
    let mut now = NOW;
    let mut events = Vec::new();
    for reading in [DeviceReading::On, DeviceReading::On, DeviceReading::Unknown, DeviceReading::On] {
        let order = attempt.poll_order(now).unwrap();
        assert_eq!(order.command, DeviceCommand::Read);
        events.extend(attempt.handle_answer(
            order.command,
            order.attempt,
            Ok(DeviceResponse::Reading(reading)),
            now,
        ));
        now = attempt.next_wakeup().unwrap();
    }
    let expected = [DeviceReading::On, DeviceReading::Unknown, DeviceReading::On]
        .map(|reading| AttemptEvent::WithheldByBudget { reading });
    assert_eq!(events, expected, "told when it changes");
}
