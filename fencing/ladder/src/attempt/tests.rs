//! Every step against every answer.

use super::*;
use crate::{DeviceIdentity, VerifiedFencePath};

const DEADLINE: Duration = Duration::ms(4000);
const NOW: Time = Time(1000);

fn device() -> PlannedDevice {
    PlannedDevice {
        id: DeviceId(7),
        answer_timeout: DEADLINE,
        max_tries: 2,
        needs_second_reading: false,
        power_timeout: Duration(0),
        verifies_own_commands: false,
        read_off_before_fence: false,
        min_off_time: Duration(0),
        slow_reading_timeout: Duration(0),
    }
}

fn course(goal: SwitchGoal) -> DeviceAttempt {
    DeviceAttempt::new(device(), goal, 0, NOW, Time(100_000))
}

/// A course with the order of the named step in flight.
fn at(step: &str) -> DeviceAttempt {
    let mut course = match step {
        "look first" => course(SwitchGoal::Off(FenceStartMode::ReadFirst)),
        "only if off" => course(SwitchGoal::Off(FenceStartMode::OnlyIfOff)),
        "off" | "read back" => course(SwitchGoal::Off(FenceStartMode::CutAtOnce)),
        "power on" | "read on" => course(SwitchGoal::On),
        other => panic!("{other}"),
    };
    let first = course.poll_order(NOW).unwrap();
    if matches!(step, "read back" | "read on") {
        assert_eq!(
            course.handle_answer(first.command, first.attempt, Ok(DeviceResponse::Acknowledged), NOW),
            None
        );
        assert_eq!(course.poll_order(NOW).unwrap().command, DeviceCommand::Read, "read back at once");
    }
    course
}

fn answers() -> Vec<(&'static str, Result<DeviceResponse, DeviceError>)> {
    let identity = |name: &str| DeviceIdentity(name.into());
    let proven = VerifiedFencePath { identity: identity("a1"), may_fence: true, reading: DeviceReading::Off };
    vec![
        ("ack", Ok(DeviceResponse::Acknowledged)),
        ("already", Ok(DeviceResponse::AlreadyInState)),
        ("on", Ok(DeviceResponse::Reading(DeviceReading::On))),
        ("off", Ok(DeviceResponse::Reading(DeviceReading::Off))),
        ("unknown", Ok(DeviceResponse::Reading(DeviceReading::Unknown))),
        ("proven", Ok(DeviceResponse::PathVerified(proven))),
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

/// What the course does next, in a word.
fn word(course: &DeviceAttempt) -> &'static str {
    match course.state() {
        AttemptState::GoalReached(_) => "REACHED",
        AttemptState::Failed(_) => "failed",
        AttemptState::WrongDevice(_) => "refused",
        AttemptState::InProgress { step, dispatch: OrderDispatch::Due(due) } => match (step, *due == NOW) {
            (AttemptStep::ReadBeforeSwitch, true) => "look now",
            (AttemptStep::ReadBeforeSwitch, false) => "look later",
            (AttemptStep::Switch, true) => "switch now",
            (AttemptStep::Switch, false) => "switch later",
            (AttemptStep::ReadBack { .. }, true) => "read now",
            (AttemptStep::ReadBack { .. }, false) => "read later",
        },
        AttemptState::InProgress { dispatch: OrderDispatch::Sent { .. }, .. } => "in flight",
    }
}

/// SAFE-4: of all steps and answers, only a reading back that says the wanted state reaches the goal.
#[test]
fn every_step_against_every_answer() {
    let off = |answer: &str| match answer {
        "ack" | "already" => "read now",
        "identity" => "refused",
        // It may hold the order in a queue of its own: it is asked before anything more is put there.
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
        "off" | "power on" => off(answer),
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
        for (name, answer) in answers() {
            let mut course = at(step);
            course.apply_answer(answer, NOW);
            assert_eq!(word(&course), expected(step, name), "{step} x {name}");
        }
    }
}

/// SAFE-4: an answer counts for the order in flight and for no other.
#[test]
fn an_answer_to_another_attempt_changes_nothing() {
    for step in ["look first", "only if off", "off", "read back"] {
        let mut course = at(step);
        let (attempt, before) = (course.attempt_number(), course.state().clone());
        for command in [DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read, DeviceCommand::VerifyPath]
        {
            for (_, answer) in answers() {
                assert_eq!(course.handle_answer(command, attempt + 1, answer.clone(), NOW), None);
                assert_eq!(course.handle_answer(command, attempt.wrapping_sub(1), answer.clone(), NOW), None);
                if !course.awaits_answer(command, attempt) {
                    assert_eq!(course.handle_answer(command, attempt, answer, NOW), None);
                }
            }
        }
        assert_eq!(course.state(), &before, "{step}");
    }
}

/// SAFE-4: a look that was given up and answers late must not pass for the reading back.
#[test]
fn a_late_look_is_not_a_reading_back() {
    let mut course = course(SwitchGoal::Off(FenceStartMode::ReadFirst));
    let look = course.poll_order(NOW).unwrap();
    assert_eq!(look.deadline, NOW.after(FIRST_READING_TIMEOUT), "the look does not hold the off up");
    assert_eq!(course.handle_time(look.deadline), None);
    let off = course.poll_order(look.deadline).unwrap();
    assert_eq!(off.command, DeviceCommand::Off);
    course.handle_answer(DeviceCommand::Off, off.attempt, Ok(DeviceResponse::Acknowledged), Time(1600));
    assert_eq!(course.poll_order(Time(1600)).unwrap().command, DeviceCommand::Read);
    course.handle_answer(
        DeviceCommand::Read,
        look.attempt,
        Ok(DeviceResponse::Reading(DeviceReading::Off)),
        Time(1601),
    );
    assert_eq!(word(&course), "in flight");
}

#[test]
fn readings_back_off_from_5_ms_to_1_s_and_end_with_the_device_deadline() {
    let mut course = at("read back");
    let (mut now, mut gaps) = (NOW, Vec::new());
    while matches!(course.state(), AttemptState::InProgress { step: AttemptStep::ReadBack { .. }, .. }) {
        course.handle_answer(
            DeviceCommand::Read,
            course.attempt_number(),
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            now,
        );
        let wake = course.next_wakeup().unwrap();
        gaps.push(wake.since(now).0);
        now = wake;
        course.poll_order(now);
    }
    assert_eq!(gaps, [5, 10, 20, 40, 80, 160, 320, 640, 1000, 1000, 100], "then the next try, after a pause");
    assert!(now <= NOW.after(DEADLINE).after(RETRY_DELAY));
}

/// SAFE-4: how long after the order a BMC is believed. It reads `look` before the order, and then `reads` at each ms after it.
#[test]
fn a_bmc_must_read_off_for_longer_than_it_can_do_so_wrongly() {
    let proven_after = |look: DeviceReading, reads: fn(u64) -> DeviceReading| {
        let device =
            PlannedDevice { needs_second_reading: true, power_timeout: Duration::secs(30), ..device() };
        let mut course =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::ReadFirst), 0, NOW, Time(100_000));
        let (mut now, mut orders) = (NOW, 0);
        while let Some(order) = course.poll_order(now) {
            let answer = match order.command {
                DeviceCommand::Read => {
                    DeviceResponse::Reading(if orders == 0 { look } else { reads(now.since(NOW).0) })
                }
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            orders += u32::from(order.command == DeviceCommand::Off);
            course.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = course.next_wakeup().unwrap_or(now);
        }
        assert_eq!(orders, 1);
        (word(&course) == "REACHED").then(|| now.since(NOW).0)
    };
    use DeviceReading::{Off, On};
    assert_eq!(proven_after(On, |_| Off), Some(0), "it was seen to change at once");
    assert_eq!(proven_after(Off, |_| Off), Some(1000), "it was never seen to read on");
    assert_eq!(proven_after(On, |ms| if ms < 20_000 { On } else { Off }), Some(20_455));
    assert_eq!(proven_after(On, |ms| if ms % 1000 < 610 { On } else { Off }), None);
}

/// SAFE-4: two readings that are `MAX_FALSE_OFF_DURATION` apart, and between them only those that delay nothing.
#[test]
fn a_slow_bmc_is_not_asked_for_a_reading_that_proves_nothing() {
    for (answers_in, readings) in [(0, 5), (150, 3), (400, 2), (1500, 2)] {
        let device = PlannedDevice { power_timeout: Duration::secs(30), ..device() };
        let mut course =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::CutAtOnce), 0, NOW, Time(100_000));
        let (mut now, mut asked) = (NOW, Vec::new());
        while let Some(order) = course.poll_order(now) {
            let answer = match order.command {
                DeviceCommand::Read => {
                    asked.push(now);
                    DeviceResponse::Reading(DeviceReading::Off)
                }
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            now = now.after(Duration(answers_in));
            course.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = course.next_wakeup().unwrap_or(now);
        }
        assert_eq!((word(&course), asked.len()), ("REACHED", readings), "{answers_in} ms");
        let first_answered = asked[0].after(Duration(answers_in));
        assert_eq!(asked.last(), Some(&first_answered.after(MAX_FALSE_OFF_DURATION)), "{answers_in} ms");
    }
}

/// SAFE-8: the BMC switches at once, so no reading after the order can correct the look.
#[test]
fn one_wrong_look_does_not_make_a_running_host_already_off() {
    for (wrong_for, is_cut) in [(MAX_FALSE_OFF_DURATION.0 - 1, true), (u64::MAX, false)] {
        let device = PlannedDevice { power_timeout: Duration::secs(30), ..device() };
        let mut course =
            DeviceAttempt::new(device, SwitchGoal::Off(FenceStartMode::ReadFirst), 0, NOW, Time(100_000));
        let (mut now, mut is_ordered) = (NOW, false);
        while let Some(order) = course.poll_order(now) {
            is_ordered |= order.command == DeviceCommand::Off;
            let answer = match order.command {
                DeviceCommand::Read if is_ordered || now.since(NOW).0 < wrong_for => {
                    DeviceResponse::Reading(DeviceReading::Off)
                }
                DeviceCommand::Read => DeviceResponse::Reading(DeviceReading::On),
                DeviceCommand::Off | DeviceCommand::On | DeviceCommand::VerifyPath => {
                    DeviceResponse::Acknowledged
                }
            };
            course.handle_answer(order.command, order.attempt, Ok(answer), now);
            now = course.next_wakeup().unwrap_or(now);
        }
        assert_eq!(
            (word(&course), course.may_have_switched(), now.since(NOW)),
            ("REACHED", is_cut, MAX_FALSE_OFF_DURATION)
        );
    }
}

#[test]
fn a_device_is_tried_as_often_as_planned_and_no_more() {
    let mut course = course(SwitchGoal::Off(FenceStartMode::CutAtOnce));
    let mut now = NOW;
    for attempt in 1..=2 {
        let order = course.poll_order(now).unwrap();
        assert_eq!((order.command, order.attempt), (DeviceCommand::Off, attempt));
        course.handle_answer(order.command, attempt, Err(DeviceError::Refused { code: "0xc0".into() }), now);
        now = now.after(RETRY_DELAY);
    }
    assert_eq!(
        course.state(),
        &AttemptState::Failed(AttemptFailure::Failed(DeviceError::Refused { code: "0xc0".into() }))
    );
    assert_eq!(course.poll_order(now), None);
}

#[test]
fn an_acknowledgement_without_any_reading_is_assumed_and_said_so() {
    let mut course = at("read back");
    let (mut now, mut assumed) = (NOW, Vec::new());
    while !matches!(course.state(), AttemptState::Failed(_)) {
        let order = course.poll_order(now);
        assumed.extend(course.handle_time(now));
        if let Some(order) = order
            && order.command == DeviceCommand::Off
        {
            assumed.extend(course.handle_answer(
                order.command,
                order.attempt,
                Ok(DeviceResponse::Acknowledged),
                now,
            ));
        }
        now = course.next_wakeup().unwrap_or(now);
    }
    assert_eq!(assumed, [AttemptEvent::AcknowledgedUnverified, AttemptEvent::AcknowledgedUnverified]);
    assert_eq!(course.state(), &AttemptState::Failed(AttemptFailure::ReadBackFailed));
}

/// SAFE-8
#[test]
fn power_counts_as_cut_unless_it_was_off_before() {
    let run = |opening, look: Option<DeviceReading>, off: Result<DeviceResponse, DeviceError>| {
        let mut course = course(SwitchGoal::Off(opening));
        if let Some(power) = look {
            let order = course.poll_order(NOW).unwrap();
            course.handle_answer(order.command, order.attempt, Ok(DeviceResponse::Reading(power)), NOW);
        }
        let order = course.poll_order(NOW).unwrap();
        assert_eq!(order.command, DeviceCommand::Off);
        course.handle_answer(order.command, order.attempt, off, NOW);
        course.may_have_switched()
    };
    let late = || Err(DeviceError::NoAnswer { waited_ms: 4000 });
    assert!(run(FenceStartMode::CutAtOnce, None, Ok(DeviceResponse::Acknowledged)));
    assert!(!run(FenceStartMode::CutAtOnce, None, Ok(DeviceResponse::AlreadyInState)));
    assert!(run(FenceStartMode::CutAtOnce, None, late()), "it may have acted");
    assert!(!run(FenceStartMode::CutAtOnce, None, Err(DeviceError::LoginRefused { step: "RAKP 2".into() })));
    assert!(run(FenceStartMode::ReadFirst, Some(DeviceReading::On), Ok(DeviceResponse::Acknowledged)));
    assert!(run(FenceStartMode::ReadFirst, Some(DeviceReading::Unknown), Ok(DeviceResponse::Acknowledged)));
    assert!(!run(FenceStartMode::ReadFirst, Some(DeviceReading::Off), Ok(DeviceResponse::Acknowledged)));
    assert!(!run(FenceStartMode::OnlyIfOff, Some(DeviceReading::Off), Ok(DeviceResponse::Acknowledged)));
}

/// SAFE-8
#[test]
fn with_the_budget_spent_a_host_that_reads_on_is_looked_at_and_never_cut() {
    let mut course = course(SwitchGoal::Off(FenceStartMode::OnlyIfOff));
    let (mut now, mut notes) = (NOW, Vec::new());
    for reads in [DeviceReading::On, DeviceReading::On, DeviceReading::Unknown, DeviceReading::On] {
        let order = course.poll_order(now).unwrap();
        assert_eq!(order.command, DeviceCommand::Read);
        notes.extend(course.handle_answer(
            order.command,
            order.attempt,
            Ok(DeviceResponse::Reading(reads)),
            now,
        ));
        now = course.next_wakeup().unwrap();
    }
    let told = [DeviceReading::On, DeviceReading::Unknown, DeviceReading::On]
        .map(|reads| AttemptEvent::WithheldByBudget { reading: reads });
    assert_eq!(notes, told, "told when it changes");
}
