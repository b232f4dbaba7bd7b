//! The ladder as a whole, and the one property that everything rests on: no proof without a reading.

use super::*;
use crate::attempt::{RETRY_DELAY, SETTLE_DEADLINE_FACTOR};
use crate::{DeviceIdentity, FenceEffect, FenceLevel, FenceStartMode, ProofEvidence, ProofKind};
use palisade_proto::HostId;
use proptest::prelude::*;

const DEADLINE: Duration = Duration::ms(4000);

fn victim() -> Incarnation {
    Incarnation::new(HostId::new(2).unwrap(), [5; 8])
}

fn plan(levels: &[&[u16]]) -> FencePlan {
    let device = |id: &u16| PlannedDevice {
        id: DeviceId(*id),
        answer_timeout: DEADLINE,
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

/// SAFE-4
#[test]
fn off_acknowledged_and_read_back_is_the_proof() {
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
        "2/0505050505050505 is off: device 1 acknowledged the order, then reported `off`"
    );
    assert!(fence.is_done() && fence.poll_order(Time(30)).is_none());
}

/// SAFE-8
#[test]
fn a_host_that_was_off_already_is_proven_and_costs_no_budget() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let off = fence.poll_order(Time(0)).unwrap();
    answer(&mut fence, off, Ok(DeviceResponse::AlreadyInState), Time(10));
    let read = fence.poll_order(Time(10)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
    let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
    assert!(!proof.counts_against_budget());
}

#[test]
fn every_device_of_a_level_must_read_off() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2]]), Time(0));
    let offs = [fence.poll_order(Time(0)).unwrap(), fence.poll_order(Time(0)).unwrap()];
    assert_eq!(offs.map(|order| order.device), [DeviceId(1), DeviceId(2)], "both at once");
    for (index, off) in offs.into_iter().enumerate() {
        answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), Time(10));
        let read = fence.poll_order(Time(10)).unwrap();
        assert_eq!(read.device, off.device);
        answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(20));
        assert_eq!(is_proven(&fence.poll_outcome()), index == 1);
    }
}

#[test]
fn the_next_level_works_when_one_cannot() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2], &[3]]), Time(0));
    let mut now = Time(0);
    let hanging = [fence.poll_order(now).unwrap(), fence.poll_order(now).unwrap()];
    answer(&mut fence, hanging[0], refused(), now);
    now = now.after(RETRY_DELAY);
    let again = fence.poll_order(now).unwrap();
    answer(&mut fence, again, refused(), now);
    let Some(FenceOutcome::LevelFailed { level: 0, failures: setbacks }) = fence.poll_outcome() else {
        panic!()
    };
    assert_eq!(setbacks[1], (DeviceId(2), AttemptFailure::Stopped), "its sibling is stopped");
    let off = fence.poll_order(now).unwrap();
    assert_eq!((off.device, off.command), (DeviceId(3), DeviceCommand::Off));
    answer(&mut fence, hanging[1], Ok(DeviceResponse::Acknowledged), now);
    assert_eq!(fence.poll_order(now), None, "the old level's late answer starts nothing");
    answer(&mut fence, off, Ok(DeviceResponse::Acknowledged), now);
    let read = fence.poll_order(now).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), now);
    assert!(is_proven(&fence.poll_outcome()));
}

/// SAFE-4, ARCHITECTURE "Proof": what is proven is what the devices take, and isolation is not death.
#[test]
fn a_fence_proves_what_its_devices_take() {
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
            proof.to_string().contains(": device 1 acknowledged the order, then reported `off`, device 2"),
            "{proof}"
        );
    }
}

/// A path is opened only once nothing that was sent earlier can still close it, or open it after a later cut.
#[test]
fn a_restore_gives_back_at_every_device_and_tells_when_it_is_settled() {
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
    // The other one stays without an answer, is sent again, and reads on.
    fence.handle_time(Time(4000));
    let look = fence.poll_order(Time(4100)).unwrap();
    assert_eq!(look.command, DeviceCommand::Read, "first an answer to anything");
    answer(&mut fence, look, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4101));
    let again = fence.poll_order(Time(4101)).unwrap();
    answer(&mut fence, again, Ok(DeviceResponse::AlreadyInState), Time(4102));
    let read = fence.poll_order(Time(4102)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4103));
    let restored: Vec<_> = std::iter::from_fn(|| fence.poll_outcome()).collect();
    assert_eq!(restored, [2, 1].map(|device| FenceOutcome::AccessRestored { device: DeviceId(device) }));
    assert!(fence.is_done());
    assert_eq!(fence.settles_at(), Time(4000).after(DEADLINE.times(SETTLE_DEADLINE_FACTOR)));
}

#[test]
fn runs_repeat_with_a_rest_that_doubles_up_to_a_minute() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let mut now = Time(0);
    let mut rests = Vec::new();
    while rests.len() < 8 {
        if let Some(order) = fence.poll_order(now) {
            answer(&mut fence, order, refused(), now);
        }
        while let Some(outcome) = fence.poll_outcome() {
            if let FenceOutcome::Exhausted { reason: why, retry_at } = outcome {
                assert_eq!(why, ExhaustionReason::EveryLevelFailed);
                rests.push(retry_at.unwrap().since(now).0);
            }
        }
        now = fence.next_wakeup().unwrap();
    }
    assert_eq!(rests, [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000]);
}

#[test]
fn a_run_ends_with_the_order_deadline_whatever_the_device_does() {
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
fn another_hosts_device_is_refused_for_good() {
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
    let nothing = FenceOutcome::Exhausted { reason: ExhaustionReason::NothingToTry, retry_at: None };
    assert_eq!(fence.poll_outcome(), Some(nothing));
    assert_eq!((fence.next_wakeup(), fence.poll_order(Time(1_000_000))), (None, None));
}

#[test]
fn a_host_without_a_device_is_never_proven_and_says_so_at_once() {
    let mut fence = Fence::new(victim(), plan(&[]), Time(0));
    let nothing = FenceOutcome::Exhausted { reason: ExhaustionReason::NothingToTry, retry_at: None };
    assert_eq!(fence.poll_outcome(), Some(nothing));
}

/// SAFE-2: an order that lost its quorum between decision and sending is not lost and not counted.
#[test]
fn a_withdrawn_order_comes_again() {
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
fn power_comes_back_only_once_no_unanswered_off_can_execute() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    assert!(!fence.begin_restore(Time(0)), "not before a proof");
    let _lost = fence.poll_order(Time(0)).unwrap();
    fence.handle_time(Time(4000));
    let look = fence.poll_order(Time(4100)).unwrap();
    answer(&mut fence, look, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(4105));
    let off = fence.poll_order(Time(4105)).unwrap();
    answer(&mut fence, off, Ok(DeviceResponse::AlreadyInState), Time(4110));
    let read = fence.poll_order(Time(4110)).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::Off)), Time(4120));
    let Some(FenceOutcome::Proven(proof)) = fence.poll_outcome() else { panic!() };
    assert!(proof.counts_against_budget(), "the lost off may have cut it");
    assert!(fence.begin_restore(Time(4120)));
    let settled = Time(4000).after(DEADLINE.times(SETTLE_DEADLINE_FACTOR));
    assert_eq!((fence.poll_order(Time(4120)), fence.next_wakeup()), (None, Some(settled)));
    let on = fence.poll_order(settled).unwrap();
    assert_eq!(on.command, DeviceCommand::On);
    answer(&mut fence, on, Ok(DeviceResponse::Acknowledged), settled);
    let read = fence.poll_order(settled).unwrap();
    answer(&mut fence, read, Ok(DeviceResponse::Reading(DeviceReading::On)), settled);
    assert_eq!(fence.poll_outcome(), Some(FenceOutcome::AccessRestored { device: DeviceId(1) }));
    assert!(fence.is_done() && fence.poll_order(settled).is_none());
}

/// A slow device that queues what it is sent must not be given a second off before it has answered something.
#[test]
fn an_unanswered_off_is_followed_by_looks_until_the_device_answers() {
    let mut fence = Fence::new(victim(), plan(&[&[1]]), Time(0));
    let mut now = Time(0);
    let mut offs = 0;
    for _ in 0..40 {
        if let Some(order) = fence.poll_order(now) {
            offs += usize::from(order.command == DeviceCommand::Off);
        }
        now = fence.next_wakeup().unwrap();
    }
    assert_eq!(offs, 1, "nothing was ever answered");
    let look = loop {
        if let Some(order) = fence.poll_order(now) {
            break order;
        }
        now = fence.next_wakeup().unwrap();
    };
    assert_eq!(look.command, DeviceCommand::Read);
    answer(&mut fence, look, Ok(DeviceResponse::Reading(DeviceReading::On)), now);
    assert_eq!(fence.poll_order(now).unwrap().command, DeviceCommand::Off);
}

#[test]
fn a_plan_that_leaves_the_power_off_never_gives_it_back() {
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
fn an_abandoned_fence_names_the_orders_to_cancel() {
    let mut fence = Fence::new(victim(), plan(&[&[1, 2]]), Time(0));
    let order = fence.poll_order(Time(0)).unwrap();
    let settled_at = Time(7).after(DEADLINE.times(SETTLE_DEADLINE_FACTOR));
    let left = AbandonedFence { victim: victim(), in_flight: vec![order.device], settles_at: settled_at };
    assert_eq!(fence.abandon(Time(7)), left);
}

/// SAFE-8: found by the simulation (seed 1549): the quorum was lost between an off and its answer, the next fence found the host
/// off already, and nobody had counted the cut.
#[test]
fn an_off_in_flight_may_have_cut() {
    let mut fence =
        Fence::new(victim(), FencePlan { start_mode: FenceStartMode::ReadFirst, ..plan(&[&[1]]) }, Time(0));
    let look = fence.poll_order(Time(0)).unwrap();
    answer(&mut fence, look, Ok(DeviceResponse::Reading(DeviceReading::On)), Time(10));
    assert!(!fence.may_have_cut());
    let off = fence.poll_order(Time(10)).unwrap();
    assert!(off.command == DeviceCommand::Off && fence.may_have_cut());
    fence.withdraw(off.device, Time(11));
    assert!(!fence.may_have_cut(), "it was not sent");
}

/// One thing that the outside may do to a fence.
#[derive(Clone, Copy, Debug)]
enum Act {
    Wait(u64),
    Poll,
    /// Answers the n-th last order ever polled, whatever became of it.
    Answer(usize, u8),
    Withdraw,
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        (0u64..6000).prop_map(Act::Wait),
        Just(Act::Poll),
        Just(Act::Poll),
        (0usize..6, 0u8..8).prop_map(|(order, answer)| Act::Answer(order, answer)),
        (0usize..2, 0u8..4).prop_map(|(order, answer)| Act::Answer(order, answer)),
        Just(Act::Withdraw),
    ]
}

fn any_answer(n: u8) -> Result<DeviceResponse, DeviceError> {
    match n {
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

    /// SAFE-4: whatever answers come, in whatever order and however late: a proof means that each device of one level
    /// answered an off, and afterwards a reading that was sent after that answer said off, both of one attempt.
    #[test]
    fn no_proof_without_a_reading_after_the_off(
        acts in prop::collection::vec(act(), 1..120),
        opening in prop_oneof![Just(FenceStartMode::CutAtOnce), Just(FenceStartMode::ReadFirst), Just(FenceStartMode::OnlyIfOff)],
        levels in prop_oneof![Just(vec![vec![1u16]]), Just(vec![vec![1, 2]]), Just(vec![vec![1], vec![2, 3]])],
    ) {
        let refs: Vec<&[u16]> = levels.iter().map(Vec::as_slice).collect();
        let mut fence = Fence::new(victim(), FencePlan { start_mode: opening, ..plan(&refs) }, Time(0));
        let mut now = Time(0);
        let mut orders: Vec<LadderOrder> = Vec::new();
        let mut log: Vec<(LadderOrder, &str)> = Vec::new(); // "sent", then what was answered
        for act in acts {
            match act {
                Act::Wait(ms) => now = now.after(Duration::ms(ms)),
                Act::Poll => if let Some(order) = fence.poll_order(now) {
                    prop_assert!(order.command != DeviceCommand::VerifyPath);
                    prop_assert!(order.command != DeviceCommand::On, "never a cycle");
                    prop_assert!(order.deadline > now);
                    orders.push(order);
                    log.push((order, "sent"));
                },
                Act::Withdraw => if let Some(order) = orders.last() {
                    fence.withdraw(order.device, now);
                },
                Act::Answer(back, n) => if let Some(order) = orders.iter().rev().nth(back).copied() {
                    let fits = if order.command == DeviceCommand::Off { n <= 1 } else { n == 2 };
                    log.push((order, if fits { "good" } else { "bad" }));
                    answer(&mut fence, order, any_answer(n), now);
                },
            }
            while let Some(outcome) = fence.poll_outcome() {
                let FenceOutcome::Proven(proof) = outcome else { continue };
                let ProofEvidence::PowerOff { readings, .. } = proof.evidence() else { panic!() };
                let proving: Vec<u16> = readings.iter().map(|reading| reading.device.0).collect();
                prop_assert!(levels.contains(&proving), "a whole level");
                for reading in readings {
                    let of = |want: DeviceCommand, what: &str| {
                        log.iter().enumerate().filter(move |(_, (order, said))| {
                            order.device == reading.device && order.attempt == reading.attempt
                                && order.command == want && *said == what
                        }).map(|(at, _)| at).collect::<Vec<_>>()
                    };
                    let answered = of(DeviceCommand::Off, "good");
                    prop_assert!(!answered.is_empty());
                    let sent = of(DeviceCommand::Read, "sent");
                    let read = of(DeviceCommand::Read, "good");
                    prop_assert!(sent.iter().any(|sent| sent > &answered[0]) , "read sent after the answer to the off");
                    prop_assert!(read.iter().any(|read| read > &answered[0]));
                }
            }
        }
    }

    /// A fence whose devices answer nothing, or nonsense, wakes for ever and never spins.
    #[test]
    fn a_fence_that_is_kept_goes_on_for_ever_and_never_spins(seed in 0u8..8) {
        let mut fence = Fence::new(victim(), plan(&[&[1], &[2, 3]]), Time(0));
        let (mut now, mut orders) = (Time(0), 0);
        while now < Time(600_000) {
            while let Some(order) = fence.poll_order(now) {
                orders += 1;
                if seed != 0 && order.command == DeviceCommand::Off {
                    answer(&mut fence, order, any_answer(seed), now);
                }
            }
            while let Some(outcome) = fence.poll_outcome() {
                prop_assert!(!matches!(outcome, FenceOutcome::Proven(_)));
            }
            let wake = fence.next_wakeup().unwrap();
            prop_assert!(wake > now);
            now = wake;
        }
        prop_assert!(orders > 20 && orders < 2000, "{orders}");
    }
}

/// Runs a fence through a device with Redfish's defaults, which needs `reading` for each reading and also reads once before an order, unless
/// the previous command was a reading that it answered. The host is off 3 s after the order. Returns the first outcome and its time.
fn fence_slow_device(reading: Duration, slow_reading_timeout: Duration) -> (FenceOutcome, Time) {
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
        let is_off = off_at.is_some_and(|at| at <= now);
        let is_order = order.command == DeviceCommand::Off;
        let answered_at = if is_order && has_just_read { now } else { now.after(reading) };
        now = answered_at.min(order.deadline);
        has_just_read = !is_order && answered_at < order.deadline;
        if answered_at >= order.deadline {
            fence.handle_time(now);
        } else if is_order {
            off_at = Some(now.after(Duration::secs(3)));
            answer(&mut fence, order, Ok(DeviceResponse::Acknowledged), now);
        } else {
            let power = if is_off { DeviceReading::Off } else { DeviceReading::On };
            answer(&mut fence, order, Ok(DeviceResponse::Reading(power)), now);
        }
    }
}

#[test]
fn a_device_fences_with_any_reading_within_its_slow_reading_timeout() {
    for (limit, longest) in [(60, 59), (12, 11)] {
        for seconds in 1..=longest {
            let (outcome, _) = fence_slow_device(Duration::secs(seconds), Duration::secs(limit));
            assert!(matches!(outcome, FenceOutcome::Proven(_)), "{seconds} s: {outcome:?}");
        }
    }
}

#[test]
fn a_device_that_hangs_gets_the_time_of_a_slow_reading_only_once() {
    for (limit, fails_at) in [(0, 18_700), (12, 18_600), (60, 66_600)] {
        let (outcome, at) = fence_slow_device(Duration::secs(3600), Duration::secs(limit));
        assert!(matches!(outcome, FenceOutcome::LevelFailed { .. }), "{outcome:?}");
        assert_eq!(at, Time(fails_at), "{limit} s");
    }
}
