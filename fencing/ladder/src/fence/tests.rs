//! Tests whole fences with scripted devices and a simulated clock.
//!
//! The property tests at the end check the central rule: the fence proves that a host is off only if the
//! device reports `off` after it has answered the *order*, which is the command to switch off. The *budget*
//! is the cluster's limit on the number of hosts that it may cut off in a short time. A plan groups the
//! devices into *levels*, which are tried in sequence, and a *run* is one pass through all levels.

use super::*;
use crate::attempt::{RETRY_DELAY, SETTLE_DEADLINE_FACTOR};
use crate::{DeviceIdentity, FenceEffect, FenceLevel, FenceStartMode, ProofEvidence, ProofKind};
use palisade_proto::HostId;
use proptest::prelude::*;

const ANSWER_TIMEOUT: Duration = Duration::ms(4000);

fn victim() -> Incarnation {
    Incarnation::new(HostId::new(2).unwrap(), [5; 8])
}

fn plan(levels: &[&[u16]]) -> FencePlan {
    let device = |id: &u16| PlannedDevice {
        id: DeviceId(*id),
        answer_timeout: ANSWER_TIMEOUT,
        max_tries: 2,
        needs_second_reading: false,
        power_timeout: Duration(0),
        verifies_own_commands: false,
        read_off_before_fence: false,
        min_off_time: Duration(0),
        slow_reading_timeout: Duration(0),
    };
    let level = |ids: &&[u16]| FenceLevel { devices: ids.iter().map(device).collect() };
    FencePlan {
        effect: FenceEffect::Power,
        levels: levels.iter().map(level).collect(),
        start_mode: FenceStartMode::CutAtOnce,
        after_off: AfterFence::SwitchBackOn,
        order_deadline: Duration::secs(20),
        follows_earlier_off: false,
    }
}

fn answer(fence: &mut Fence, order: LadderOrder, answer: Result<DeviceResponse, DeviceError>, now: Time) {
    fence.handle_answer(order.device, order.command, order.attempt, answer, now);
}

fn refused() -> Result<DeviceResponse, DeviceError> {
    Err(DeviceError::Refused { code: "0xc0".into() })
}

fn is_proven(outcome: &Option<FenceOutcome>) -> bool {
    matches!(outcome, Some(FenceOutcome::Proven(_)))
}

/// SAFE-4: the acknowledgement alone must not yield a proof.
#[test]
fn an_acknowledged_order_and_an_off_reading_yield_a_proof() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let off = fence.poll_order(Time(0)).unwrap();
    assert_eq!((off.command, off.deadline), (DeviceCommand::Off, Time(4000)));
    assert_eq!(fence.poll_order(Time(0)), None, "one order at a time");
    answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), Time(10));
    assert_eq!(fence.poll_outcome(), None, "an acknowledgement says nothing");
    let read = fence.poll_order(Time(10)).unwrap();
    assert_eq!(read.command, DeviceCommand::Read);
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
    let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
    assert_eq!((proof.victim(), proof.kind(), proof.proven_at()), (victim(), ProofKind::PowerOff, Time(20)));
    assert!(proof.proves_death() && proof.counts_against_budget());
    assert_eq!(
        proof.to_string(),
        "2/0505050505050505 is off: device 1 acknowledged the command, then reported `off`"
    );
    assert!(fence.is_done() && fence.poll_order(Time(30)).is_none());
}

/// SAFE-8: the budget limits only the fences that cut power.
#[test]
fn a_host_that_is_already_off_costs_no_budget() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let off = fence.poll_order(Time(0)).unwrap();
    answer(&mut fence, off, Ok(DeviceResponse::AlreadyInState), Time(10));
    let read = fence.poll_order(Time(10)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
    let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
    assert!(!proof.counts_against_budget());
}

#[test]
fn every_device_of_a_level_must_report_off() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2]]), Time(0));
    let off_orders = [fence.poll_order(Time(0)).unwrap(), fence.poll_order(Time(0)).unwrap()];
    assert_eq!(off_orders.map(|order| order.device), [DeviceId(1), DeviceId(2)], "both at once");
    for (index, off) in off_orders.into_iter().enumerate() {
        answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), Time(10));
        let read = fence.poll_order(Time(10)).unwrap();
        assert_eq!(read.device, off.device);
        answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
        assert_eq!(is_proven(&fence.poll_outcome()), index == 1);
    }
}

#[test]
fn the_next_level_is_tried_when_a_level_fails() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2], &[3]]), Time(0));
    let mut now = Time(0);
    let first_orders = [fence.poll_order(now).unwrap(), fence.poll_order(now).unwrap()];
    answer(&mut fence, first_orders[0], refused(), now);
    now = now.after(RETRY_DELAY);
    let retry = fence.poll_order(now).unwrap();
    answer(&mut fence, retry, refused(), now);
    let Some(FenceOutcome::LevelFailed { level: 0, failures }) = fence.poll_outcome() else { panic!() };
    assert_eq!(failures[1], (DeviceId(2), AttemptFailure::Stopped), "its sibling is stopped");
    let off = fence.poll_order(now).unwrap();
    assert_eq!((off.device, off.command), (DeviceId(3), DeviceCommand::Off));
    answer(&mut fence, first_orders[1], Ok(DeviceResponse::Acknowledged), now);
    assert_eq!(fence.poll_order(now), None, "the old level's late answer starts nothing");
    answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), now);
    let read = fence.poll_order(now).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), now);
    assert!(is_proven(&fence.poll_outcome()));
}

/// SAFE-4: cutting storage or network proves that the host is isolated, but not that it is dead.
#[test]
fn the_kind_of_proof_matches_the_effect_of_the_devices() {
    for (effect, kind) in
        [(FenceEffect::Storage, ProofKind::StorageRevoked), (FenceEffect::Network, ProofKind::NetworkCut)]
    {
        let mut fence = Fence::new(victim(), FencePlan { effect, ..plan(&[&[1, 2]]) }, Time(0));
        for device in [1, 2] {
            let off = fence.poll_order(Time(0)).unwrap();
            assert_eq!((off.device, off.command), (DeviceId(device), DeviceCommand::Off));
            answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), Time(10));
            let read = fence.poll_order(Time(10)).unwrap();
            assert_eq!(fence.poll_outcome(), None, "one path is still open");
            answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
        }
        let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
        assert_eq!((proof.kind(), proof.proves_death(), proof.counts_against_budget()), (kind, false, true));
        assert!(
            proof.to_string().contains(": device 1 acknowledged the command, then reported `off`, device 2"),
            "{proof}"
        );
    }
}

/// Also checks `settles_at`, the time after which an unanswered order to switch on can no longer take effect.
/// Before that time, the order could switch on a host that a later fence has cut off.
#[test]
fn a_restore_switches_every_device_on() {
    let mut fence = Fence::for_restore(
        victim(),
        FencePlan { effect: FenceEffect::Network, ..plan(&[&[1], &[2]]) },
        Time(0),
    );
    assert!(!fence.is_done());
    let first = fence.poll_order(Time(0)).unwrap();
    assert_eq!((first.device, first.command), (DeviceId(2), DeviceCommand::On), "the last level first");
    let second = fence.poll_order(Time(0)).unwrap();
    answer(&mut fence, second, Ok(DeviceResponse::AlreadyInState), Time(5));
    let read = fence.poll_order(Time(5)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(6));
    // The order to the other device gets no answer. The fence reads that device, repeats the order, and then
    // reads it back as `on`.
    fence.handle_time(Time(4000));
    let first_reading = fence.poll_order(Time(4100)).unwrap();
    assert_eq!(first_reading.command, DeviceCommand::Read, "first an answer to anything");
    answer(&mut fence, first_reading, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4101));
    let retry = fence.poll_order(Time(4101)).unwrap();
    answer(&mut fence, retry, Ok(DeviceResponse::AlreadyInState), Time(4102));
    let read = fence.poll_order(Time(4102)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4103));
    let restored: Vec<_> = std::iter::from_fn(|| fence.poll_outcome()).collect();
    assert_eq!(restored, [2, 1].map(|device| FenceOutcome::AccessRestored { device: DeviceId(device) }));
    assert!(fence.is_done());
    assert_eq!(fence.settles_at(), Time(4000).after(ANSWER_TIMEOUT.times(SETTLE_DEADLINE_FACTOR)));
}

#[test]
fn the_pause_between_runs_doubles_up_to_a_minute() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let mut now = Time(0);
    let mut pauses = Vec::new();
    while pauses.len() < 8 {
        if let Some(order) = fence.poll_order(now) {
            answer(&mut fence, order, refused(), now);
        }
        while let Some(outcome) = fence.poll_outcome() {
            if let FenceOutcome::Exhausted { reason, retry_at } = outcome {
                assert_eq!(reason, ExhaustionReason::EveryLevelFailed);
                pauses.push(retry_at.unwrap().since(now).0);
            }
        }
        now = fence.next_wakeup().unwrap();
    }
    assert_eq!(pauses, [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000]);
}

#[test]
fn a_run_ends_at_its_deadline() {
    let mut fence =
        Fence::new(victim(), FencePlan { order_deadline: Duration::secs(5), ..plan(&[&[1]]) }, Time(0));
    let _unanswered = fence.poll_order(Time(0)).unwrap();
    fence.handle_time(Time(4000));
    let second = fence.poll_order(Time(4100)).unwrap();
    assert_eq!(second.deadline, Time(5000), "no order outlives its run");
    assert_eq!(fence.next_wakeup(), Some(Time(5000)));
    fence.handle_time(Time(5000));
    assert!(matches!(fence.poll_outcome(), Some(FenceOutcome::LevelFailed { level: 0, .. })));
    let Some(FenceOutcome::Exhausted { retry_at, .. }) = fence.poll_outcome() else { panic!() };
    assert_eq!(retry_at, Some(Time(6000)));
}

#[test]
fn a_device_of_another_host_is_never_retried() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let off = fence.poll_order(Time(0)).unwrap();
    let failure = DeviceError::WrongIdentity {
        expected: DeviceIdentity("a1".into()),
        found: DeviceIdentity("b2".into()),
    };
    answer(&mut fence, off, Err(failure.clone()), Time(10));
    assert_eq!(
        fence.poll_outcome(),
        Some(FenceOutcome::WrongIdentity { device: DeviceId(1), error: failure })
    );
    assert!(matches!(fence.poll_outcome(), Some(FenceOutcome::LevelFailed { .. })));
    let nothing_to_try = FenceOutcome::Exhausted { reason: ExhaustionReason::NothingToTry, retry_at: None };
    assert_eq!(fence.poll_outcome(), Some(nothing_to_try));
    assert_eq!((fence.next_wakeup(), fence.poll_order(Time(1_000_000))), (None, None));
}

#[test]
fn a_fence_without_devices_reports_nothing_to_try_at_once() {
    let mut fence = Fence::new(victim(), plan(&[]), Time(0));
    let nothing_to_try = FenceOutcome::Exhausted { reason: ExhaustionReason::NothingToTry, retry_at: None };
    assert_eq!(fence.poll_outcome(), Some(nothing_to_try));
}

/// SAFE-2: the caller withdraws an order if it loses its quorum before sending. Such an order does not use up
/// a try.
#[test]
fn a_withdrawn_order_is_due_again_after_a_pause() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    for _ in 0..10 {
        let now = fence.next_wakeup().unwrap();
        assert_eq!(fence.poll_order(now).unwrap().command, DeviceCommand::Off);
        fence.withdraw(DeviceId(1), now);
        assert_eq!(fence.poll_order(now), None, "after a pause");
        assert!(!fence.may_have_cut());
    }
}

#[test]
fn power_is_not_restored_while_an_unanswered_order_may_take_effect() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    assert!(!fence.begin_restore(Time(0)), "not before a proof");
    let _lost = fence.poll_order(Time(0)).unwrap();
    fence.handle_time(Time(4000));
    let first_reading = fence.poll_order(Time(4100)).unwrap();
    answer(&mut fence, first_reading, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4105));
    let off = fence.poll_order(Time(4105)).unwrap();
    answer(&mut fence, off, Ok(DeviceResponse::AlreadyInState), Time(4110));
    let read = fence.poll_order(Time(4110)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(4120));
    let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
    assert!(proof.counts_against_budget(), "the lost off may have cut it");
    assert!(fence.begin_restore(Time(4120)));
    let settles_at = Time(4000).after(ANSWER_TIMEOUT.times(SETTLE_DEADLINE_FACTOR));
    assert_eq!((fence.poll_order(Time(4120)), fence.next_wakeup()), (None, Some(settles_at)));
    let on = fence.poll_order(settles_at).unwrap();
    assert_eq!(on.command, DeviceCommand::On);
    answer(&mut fence, on, Ok(DeviceResponse::Acknowledged), settles_at);
    let read = fence.poll_order(settles_at).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::On)), settles_at);
    assert_eq!(fence.poll_outcome(), Some(FenceOutcome::AccessRestored { device: DeviceId(1) }));
    assert!(fence.is_done() && fence.poll_order(settles_at).is_none());
}

/// A slow device may queue its orders, and a duplicate order could switch the host off again after it has
/// been restored.
#[test]
fn an_unanswered_order_is_repeated_only_after_a_reading() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let mut now = Time(0);
    let mut off_count = 0;
    for _ in 0..40 {
        if let Some(order) = fence.poll_order(now) {
            off_count += usize::from(order.command == DeviceCommand::Off);
        }
        now = fence.next_wakeup().unwrap();
    }
    assert_eq!(off_count, 1, "nothing was ever answered");
    let first_reading = loop {
        if let Some(order) = fence.poll_order(now) {
            break order;
        }
        now = fence.next_wakeup().unwrap();
    };
    assert_eq!(first_reading.command, DeviceCommand::Read);
    answer(&mut fence, first_reading, Ok(DeviceResponse::Reading(DeviceReading::On)), now);
    assert_eq!(fence.poll_order(now).unwrap().command, DeviceCommand::Off);
}

#[test]
fn a_plan_with_stay_off_does_not_restore_the_power() {
    let mut fence =
        Fence::new(victim(), FencePlan { after_off: AfterFence::StayOff, ..plan(&[&[1]]) }, Time(0));
    for reply in [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::Off)] {
        let order = fence.poll_order(Time(0)).unwrap();
        answer(&mut fence, order, Ok(reply), Time(0));
    }
    assert!(is_proven(&fence.poll_outcome()));
    assert!(!fence.begin_restore(Time(1)));
}

#[test]
fn an_abandoned_fence_lists_the_orders_to_cancel() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2]]), Time(0));
    let order = fence.poll_order(Time(0)).unwrap();
    let settles_at = Time(7).after(ANSWER_TIMEOUT.times(SETTLE_DEADLINE_FACTOR));
    let expected = AbandonedFence { victim: victim(), in_flight: vec![order.device], settles_at };
    assert_eq!(fence.abandon(Time(7)), expected);
}

/// SAFE-8: a fence is abandoned if the quorum is lost between an order and its answer. The next fence then
/// finds the host already off and costs no budget, so the abandoned fence has to count instead.
#[test]
fn an_order_in_flight_counts_as_possibly_having_cut_the_power() {
    let mut fence =
        Fence::new(victim(), FencePlan { start_mode: FenceStartMode::ReadFirst, ..plan(&[&[1]]) }, Time(0));
    let first_reading = fence.poll_order(Time(0)).unwrap();
    answer(&mut fence, first_reading, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(10));
    assert!(!fence.may_have_cut());
    let off = fence.poll_order(Time(10)).unwrap();
    assert!(off.command == DeviceCommand::Off && fence.may_have_cut());
    fence.withdraw(off.device, Time(11));
    assert!(!fence.may_have_cut(), "it was not sent");
}

/// Something that the caller can do to a fence.
#[derive(Clone, Copy, Debug)]
enum CallerAction {
    Wait(u64),
    Poll,
    /// Answers an earlier command, even one that has timed out. The first field selects the command, counting
    /// back from the most recent one. The second is a code for [`answer_for_code`].
    Answer(usize, u8),
    Withdraw,
}

fn any_action() -> impl Strategy<Value = CallerAction> {
    prop_oneof![
        (0u64..6000).prop_map(CallerAction::Wait),
        Just(CallerAction::Poll),
        Just(CallerAction::Poll),
        (0usize..6, 0u8..8).prop_map(|(order, answer)| CallerAction::Answer(order, answer)),
        (0usize..2, 0u8..4).prop_map(|(order, answer)| CallerAction::Answer(order, answer)),
        Just(CallerAction::Withdraw),
    ]
}

fn answer_for_code(code: u8) -> Result<DeviceResponse, DeviceError> {
    match code {
        0 => Ok(DeviceResponse::Acknowledged),
        1 => Ok(DeviceResponse::AlreadyInState),
        2 => Ok(DeviceResponse::Reading(DeviceReading::Off)),
        3 => Ok(DeviceResponse::Reading(DeviceReading::On)),
        4 => Ok(DeviceResponse::Reading(DeviceReading::Unknown)),
        5 => Err(DeviceError::NoAnswer { waited_ms: 1 }),
        6 => refused(),
        _ => Err(DeviceError::MalformedResponse { detail: "noise".into() }),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// SAFE-4: answers arrive in any order and with any delay. A proof still requires that each device of one
    /// level has answered the order, and has read off afterwards in the same attempt.
    #[test]
    fn every_proof_has_a_reading_that_follows_the_order(
        actions in prop::collection::vec(any_action(), 1..120),
        start_mode in prop_oneof![Just(FenceStartMode::CutAtOnce), Just(FenceStartMode::ReadFirst), Just(FenceStartMode::OnlyIfOff)],
        levels in prop_oneof![Just(vec![vec![1u16]]), Just(vec![vec![1, 2]]), Just(vec![vec![1], vec![2, 3]])],
    ) {
        let level_slices: Vec<&[u16]> = levels.iter().map(Vec::as_slice).collect();
        let mut fence = Fence::new(victim(), FencePlan { start_mode, ..plan(&level_slices) }, Time(0));
        let mut now = Time(0);
        let mut orders: Vec<LadderOrder> = Vec::new();
        // Each command is logged as "sent", and each answer as "good" or "bad", depending on whether it
        // supports a proof.
        let mut log: Vec<(LadderOrder, &str)> = Vec::new();
        for action in actions {
            match action {
                CallerAction::Wait(ms) => now = now.after(Duration::ms(ms)),
                CallerAction::Poll => if let Some(order) = fence.poll_order(now) {
                    prop_assert!(order.command != DeviceCommand::VerifyPath);
                    prop_assert!(order.command != DeviceCommand::On, "never a cycle");
                    prop_assert!(order.deadline > now);
                    orders.push(order);
                    log.push((order, "sent"));
                },
                CallerAction::Withdraw => if let Some(order) = orders.last() {
                    fence.withdraw(order.device, now);
                },
                CallerAction::Answer(age, code) => if let Some(order) = orders.iter().rev().nth(age).copied() {
                    let supports_proof = if order.command == DeviceCommand::Off { code <= 1 } else { code == 2 };
                    log.push((order, if supports_proof { "good" } else { "bad" }));
                    answer(&mut fence, order, answer_for_code(code), now);
                },
            }
            while let Some(outcome) = fence.poll_outcome() {
                let FenceOutcome::Proven(proof) = outcome else { continue };
                let ProofEvidence::PowerOff { readings, .. } = proof.evidence() else { panic!() };
                let proving_devices: Vec<u16> = readings.iter().map(|reading| reading.device.0).collect();
                prop_assert!(levels.contains(&proving_devices), "a whole level");
                for reading in readings {
                    let log_positions = |command: DeviceCommand, expected_label: &str| {
                        log.iter().enumerate().filter(move |(_, (order, label))| {
                            order.device == reading.device && order.attempt == reading.attempt
                                && order.command == command && *label == expected_label
                        }).map(|(position, _)| position).collect::<Vec<_>>()
                    };
                    let order_answers = log_positions(DeviceCommand::Off, "good");
                    prop_assert!(!order_answers.is_empty());
                    let read_requests = log_positions(DeviceCommand::Read, "sent");
                    let off_readings = log_positions(DeviceCommand::Read, "good");
                    prop_assert!(
                        read_requests.iter().any(|position| position > &order_answers[0]),
                        "read sent after the answer to the off"
                    );
                    prop_assert!(off_readings.iter().any(|position| position > &order_answers[0]));
                }
            }
        }
    }

    /// The devices give no answer or a useless one. The fence must keep scheduling wake-ups, each of them in
    /// the future.
    #[test]
    fn a_failing_fence_retries_forever_without_spinning(answer_code in 0u8..8) {
        let mut fence = Fence::new(victim(), plan(&[&[1], &[2, 3]]), Time(0));
        let mut now = Time(0);
        let mut orders = 0;
        while now < Time(600_000) {
            while let Some(order) = fence.poll_order(now) {
                orders += 1;
                if answer_code != 0 && order.command == DeviceCommand::Off {
                    answer(&mut fence, order, answer_for_code(answer_code), now);
                }
            }
            while let Some(outcome) = fence.poll_outcome() {
                prop_assert!(!matches!(outcome, FenceOutcome::Proven(_)));
            }
            let wakeup = fence.next_wakeup().unwrap();
            prop_assert!(wakeup > now);
            now = wakeup;
        }
        prop_assert!(orders > 20 && orders < 2000, "{orders}");
    }
}

/// Fences a host through a slow device with the default settings for Redfish, and returns the first outcome
/// and its time.
///
/// Each reading takes `reading_time`. An order is answered at once if it directly follows a successful
/// reading. Otherwise it also takes `reading_time`, because the driver reads the device first. The host goes
/// off 3 s after the order.
fn fence_slow_device(reading_time: Duration, slow_reading_timeout: Duration) -> (FenceOutcome, Time) {
    let mut plan = FencePlan { start_mode: FenceStartMode::ReadFirst, ..plan(&[&[1]]) };
    let device = &mut plan.levels[0].devices[0];
    *device = PlannedDevice {
        answer_timeout: Duration::secs(6),
        max_tries: 3,
        needs_second_reading: true,
        power_timeout: Duration::secs(30),
        slow_reading_timeout,
        ..*device
    };
    let mut now = Time(0);
    let mut fence = Fence::new(victim(), plan, now);
    let mut off_at: Option<Time> = None;
    let mut has_just_read = false;
    loop {
        if let Some(outcome) = fence.poll_outcome() {
            return (outcome, now);
        }
        let Some(order) = fence.poll_order(now) else {
            now = fence.next_wakeup().unwrap();
            continue;
        };
        let is_off = off_at.is_some_and(|off_at| off_at <= now);
        let is_order = order.command == DeviceCommand::Off;
        let answered_at = if is_order && has_just_read { now } else { now.after(reading_time) };
        now = answered_at.min(order.deadline);
        has_just_read = !is_order && answered_at < order.deadline;
        if answered_at >= order.deadline {
            fence.handle_time(now);
        } else if is_order {
            off_at = Some(now.after(Duration::secs(3)));
            answer(&mut fence, order, Ok(DeviceResponse::Acknowledged), now);
        } else {
            let state = if is_off { DeviceReading::Off } else { DeviceReading::On };
            answer(&mut fence, order, Ok(DeviceResponse::Reading(state)), now);
        }
    }
}

#[test]
fn a_fence_succeeds_if_readings_stay_within_the_slow_reading_timeout() {
    for (limit, max_reading_secs) in [(60, 59), (12, 11)] {
        for seconds in 1..=max_reading_secs {
            let (outcome, _) = fence_slow_device(Duration::secs(seconds), Duration::secs(limit));
            assert!(matches!(outcome, FenceOutcome::Proven(_)), "{seconds} s: {outcome:?}");
        }
    }
}

#[test]
fn a_hanging_device_gets_the_slow_reading_timeout_only_once() {
    for (limit, fails_at) in [(0, 18_700), (12, 18_600), (60, 66_600)] {
        let (outcome, failed_at) = fence_slow_device(Duration::secs(3600), Duration::secs(limit));
        assert!(matches!(outcome, FenceOutcome::LevelFailed { .. }), "{outcome:?}");
        assert_eq!(failed_at, Time(fails_at), "{limit} s");
    }
}
