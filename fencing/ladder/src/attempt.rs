//! One device on its way to what is wanted of it: switch, then read back until it reads so (SAFE-4).
//!
//! Decides: the device's next command, whether an answer brings it nearer. Never: takes an acknowledgement for a success,
//! accepts an answer to an earlier attempt, orders a cycle.

use core::fmt;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use crate::proof::OffReading;
use crate::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceStartMode, PlannedDevice,
};

/// How long a reading before the off may hold the off up.
pub const FIRST_READING_TIMEOUT: Duration = Duration::ms(500);
/// The pause before the second reading; it doubles from there. Real switches take from 10 ms to seconds.
pub const READ_PAUSE: Duration = Duration::ms(5);
/// The longest pause between readings.
pub const READ_PAUSE_MAX: Duration = Duration::ms(1000);
/// The longest pause while a host is being powered off, since its workloads wait for the next reading.
pub const OFF_PAUSE_MAX: Duration = Duration::ms(100);
/// A power device that reports `off` wrongly does so for less than this time (PROTOCOL, "Assumptions").
pub const MAX_FALSE_OFF_DURATION: Duration = Duration::ms(400);
/// A host may need so many times its `power_timeout` until it reads `on`.
pub const POWER_ON_TIMEOUT_FACTOR: u64 = 3;
/// From a reading of a doubted device to the one that confirms it.
pub const SECOND_READING_DELAY: Duration = Duration::ms(1000);
/// The pause before the next try, so that a device which refuses at once is not asked in a tight loop.
pub const RETRY_DELAY: Duration = Duration::ms(100);
/// The pause before another look while the budget forbids to cut.
pub const LOOK_PAUSE: Duration = Duration::ms(1000);
/// Power comes back no earlier than this many device deadlines after an off that was never answered: it may yet execute.
pub const SETTLE_DEADLINE_FACTOR: u64 = 3;

/// One command for one device. Each is carried out and answered, or withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "each order to a fence device must be carried out and answered, or withdrawn"]
pub struct LadderOrder {
    /// Which device.
    pub device: DeviceId,
    /// What to do.
    pub command: DeviceCommand,
    /// When an answer counts no more; the driver stops then.
    pub deadline: Time,
    /// Goes back with the answer; answers to earlier attempts are ignored.
    pub attempt: u32,
}

/// Why a try of a device did not reach its goal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttemptFailure {
    /// The command brought no answer to build on.
    Failed(DeviceError),
    /// The device took the order, yet reads so.
    Reads(DeviceReading),
    /// The device took the order, and nothing could be read afterwards: assumed, never proven.
    ReadBackFailed,
    /// The answer is of a shape that this command cannot have.
    Misfit(DeviceResponse),
    /// The level was given up, or the order's time ended, before this device came to an end.
    Stopped,
}

impl fmt::Display for AttemptFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failure) => failure.fmt(f),
            Self::Reads(DeviceReading::On) => {
                f.write_str("the device accepted the command but still reports `on`")
            }
            Self::Reads(DeviceReading::Off) => {
                f.write_str("the device accepted the command but still reports `off`")
            }
            Self::Reads(DeviceReading::Unknown) => {
                f.write_str("the device accepted the command but then reports neither on nor off")
            }
            Self::ReadBackFailed => {
                f.write_str("the device accepted the command, but its state could not be read afterwards")
            }
            Self::Misfit(response) => {
                write!(f, "the device gave an answer that does not fit the command: {response:?}")
            }
            Self::Stopped => f.write_str("the command to the device was stopped before it finished"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SwitchGoal {
    Off(FenceStartMode),
    On,
}

impl SwitchGoal {
    fn switch(self) -> DeviceCommand {
        match self {
            Self::Off(_) => DeviceCommand::Off,
            Self::On => DeviceCommand::On,
        }
    }

    fn wanted(self) -> DeviceReading {
        match self {
            Self::Off(_) => DeviceReading::Off,
            Self::On => DeviceReading::On,
        }
    }

    fn first_step(self) -> AttemptStep {
        match self {
            Self::Off(
                FenceStartMode::ReadFirst | FenceStartMode::OnlyIfOff | FenceStartMode::OnlyAfterReading,
            ) => AttemptStep::ReadBeforeSwitch,
            Self::Off(FenceStartMode::CutAtOnce) | Self::On => AttemptStep::Switch,
        }
    }
}

/// What the device is asked next, or now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptStep {
    /// Read before the off. Proves nothing.
    ReadBeforeSwitch,
    /// Switch.
    Switch,
    /// Read back; only reached by an answer to the switch of the same attempt.
    ReadBack { back: ReadBack },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadBack {
    already: bool,
    answered_at: Time,
    /// After this a further reading is not begun.
    until: Time,
    pause: Duration,
    /// The last reading of this attempt.
    last: Option<DeviceReading>,
    /// The reading before the order was `on`.
    #[serde(default)]
    was_on: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OrderDispatch {
    Due(Time),
    Sent { at: Time, deadline: Time },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptState {
    InProgress {
        step: AttemptStep,
        dispatch: OrderDispatch,
    },
    GoalReached(OffReading),
    /// Every try of this run is used up.
    Failed(AttemptFailure),
    /// Another host's device: not asked again within this fence.
    WrongDevice(DeviceError),
}

/// What the ladder is told when something worth a record happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttemptEvent {
    /// The budget forbids to cut what reads so.
    WithheldByBudget {
        reading: DeviceReading,
    },
    /// A try ended with an acknowledgement and no reading.
    AcknowledgedUnverified,
    WrongIdentity(DeviceError),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeviceAttempt {
    device: PlannedDevice,
    goal: SwitchGoal,
    state: AttemptState,
    attempt: u32,
    tries: u32,
    run_ends: Time,
    last_reading: Option<DeviceReading>,
    switched: bool,
    unsettled_until: Time,
    /// A switch went unanswered: the device may be slow and hold it in its queue. Nothing more is put there before it answers
    /// something.
    owes_answer: bool,
    /// The device has answered the look before this switch.
    #[serde(default)]
    is_there: bool,
    /// Since when each reading has been `off`, and for how long that must last.
    #[serde(default)]
    off_since: Option<(Time, Duration)>,
    /// The last attempt whose switch went unanswered and may have changed something. The driver may still report that it never sent it.
    #[serde(default)]
    unanswered_switch: Option<u32>,
}

impl DeviceAttempt {
    pub(crate) fn new(
        device: PlannedDevice,
        goal: SwitchGoal,
        first_attempt: u32,
        now: Time,
        run_ends: Time,
    ) -> Self {
        Self {
            device,
            goal,
            state: AttemptState::InProgress { step: goal.first_step(), dispatch: OrderDispatch::Due(now) },
            attempt: first_attempt,
            tries: 0,
            run_ends,
            last_reading: None,
            switched: false,
            unsettled_until: Time(0),
            owes_answer: false,
            is_there: false,
            off_since: None,
            unanswered_switch: None,
        }
    }

    fn first_step(&self) -> AttemptStep {
        if self.owes_answer { AttemptStep::ReadBeforeSwitch } else { self.goal.first_step() }
    }

    fn is_power(&self) -> bool {
        self.device.power_timeout > Duration(0)
    }

    fn reading_timeout(&self) -> Duration {
        self.device.answer_timeout.max(self.device.slow_reading_timeout)
    }

    /// A failed reading uses up one try for each `answer_timeout` that it has lasted, so that a device which hangs does not get the time of a
    /// slow reading for each of its tries. This counts all but the one try that [`Self::fail`] counts.
    fn count_slow_failure(&mut self, waited: Duration) {
        if self.device.slow_reading_timeout <= self.device.answer_timeout {
            return;
        }
        let timeout = self.device.answer_timeout.0.max(1);
        let tries = u32::try_from(waited.0.saturating_add(timeout / 2) / timeout).unwrap_or(u32::MAX);
        self.tries = self.tries.saturating_add(tries.saturating_sub(1));
    }

    /// How long the device may take from an order to the new state.
    fn switch_takes(&self) -> Duration {
        let is_slow = self.device.power_timeout > self.device.answer_timeout
            && !mutant::is_active(Mutant::PowerHasDeadline);
        match self.goal {
            SwitchGoal::Off(_) if is_slow => self.device.power_timeout,
            SwitchGoal::On if is_slow => self.device.power_timeout.times(POWER_ON_TIMEOUT_FACTOR),
            SwitchGoal::Off(_) | SwitchGoal::On => self.device.answer_timeout,
        }
    }

    /// Another run; a refused device stays refused.
    pub(crate) fn begin_run(&mut self, now: Time, run_ends: Time) {
        if !matches!(self.state, AttemptState::WrongDevice(_)) {
            self.state =
                AttemptState::InProgress { step: self.first_step(), dispatch: OrderDispatch::Due(now) };
            self.tries = 0;
            self.off_since = None;
            self.run_ends = run_ends;
        }
    }

    /// No further command in this run.
    pub(crate) fn stop(&mut self, now: Time) {
        if let AttemptState::InProgress { step, dispatch: flight } = self.state {
            self.note_unanswered(step, flight, now);
            self.state = AttemptState::Failed(AttemptFailure::Stopped);
        }
    }

    pub(crate) fn id(&self) -> DeviceId {
        self.device.id
    }

    pub(crate) fn state(&self) -> &AttemptState {
        &self.state
    }

    pub(crate) fn attempt_number(&self) -> u32 {
        self.attempt
    }

    pub(crate) fn has_order_in_flight(&self) -> bool {
        matches!(self.state, AttemptState::InProgress { dispatch: OrderDispatch::Sent { .. }, .. })
    }

    pub(crate) fn last_reading(&self) -> Option<DeviceReading> {
        self.last_reading
    }

    /// The device took a switch order that may have changed something, or has one that the device has not answered yet.
    pub(crate) fn may_have_switched(&self) -> bool {
        let open = matches!(
            self.state,
            AttemptState::InProgress { step: AttemptStep::Switch, dispatch: OrderDispatch::Sent { .. } }
        );
        self.switched
            || self.unanswered_switch.is_some()
            || (open && self.last_reading != Some(self.goal.wanted()))
    }

    /// From when on no unanswered switch of this device can be expected to execute any more.
    pub(crate) fn settles_at(&self) -> Time {
        self.unsettled_until
    }

    pub(crate) fn next_wakeup(&self) -> Option<Time> {
        match &self.state {
            AttemptState::InProgress {
                dispatch: OrderDispatch::Due(at) | OrderDispatch::Sent { deadline: at, .. },
                ..
            } => Some(*at),
            AttemptState::GoalReached(_) | AttemptState::Failed(_) | AttemptState::WrongDevice(_) => None,
        }
    }

    pub(crate) fn poll_order(&mut self, now: Time) -> Option<LadderOrder> {
        let AttemptState::InProgress { step, dispatch: OrderDispatch::Due(due) } = self.state else {
            return None;
        };
        if now < due {
            return None;
        }
        let (command, allowed) = match step {
            AttemptStep::ReadBeforeSwitch
                if self.owes_answer
                    || matches!(
                        self.goal,
                        SwitchGoal::Off(FenceStartMode::OnlyIfOff | FenceStartMode::OnlyAfterReading)
                    ) =>
            {
                (DeviceCommand::Read, self.reading_timeout())
            }
            AttemptStep::ReadBeforeSwitch => {
                (DeviceCommand::Read, Duration(FIRST_READING_TIMEOUT.0.min(self.device.answer_timeout.0)))
            }
            // Some devices answer only when they have switched. One that is silent anyway does not get that long.
            AttemptStep::Switch if self.is_there || self.device.verifies_own_commands => {
                (self.goal.switch(), self.switch_takes())
            }
            AttemptStep::Switch => (self.goal.switch(), self.device.answer_timeout),
            AttemptStep::ReadBack { .. } => (DeviceCommand::Read, self.reading_timeout()),
        };
        match step {
            // A look and each switch are attempts of their own, so that a late look never passes for a reading back (SAFE-4).
            AttemptStep::ReadBeforeSwitch | AttemptStep::Switch => {
                self.attempt = self.attempt.saturating_add(1)
            }
            AttemptStep::ReadBack { .. } => {}
        }
        let deadline = now.after(allowed).min(self.run_ends);
        self.state = AttemptState::InProgress { step, dispatch: OrderDispatch::Sent { at: now, deadline } };
        Some(LadderOrder { device: self.device.id, command, deadline, attempt: self.attempt })
    }

    /// The order in flight was not sent; it is due again after a pause.
    pub(crate) fn withdraw(&mut self, now: Time) {
        if let AttemptState::InProgress { step, dispatch: OrderDispatch::Sent { .. } } = self.state {
            self.state =
                AttemptState::InProgress { step, dispatch: OrderDispatch::Due(now.after(RETRY_DELAY)) };
        }
    }

    /// An order that outlived its deadline counts as unanswered.
    pub(crate) fn handle_time(&mut self, now: Time) -> Option<AttemptEvent> {
        match self.state {
            AttemptState::InProgress { dispatch: OrderDispatch::Sent { at, deadline }, .. }
                if now >= deadline =>
            {
                self.apply_answer(Err(DeviceError::NoAnswer { waited_ms: now.since(at).0 }), now)
            }
            AttemptState::InProgress { .. }
            | AttemptState::GoalReached(_)
            | AttemptState::Failed(_)
            | AttemptState::WrongDevice(_) => None,
        }
    }

    /// Whether this answers the order in flight.
    pub(crate) fn awaits_answer(&self, command: DeviceCommand, attempt: u32) -> bool {
        let AttemptState::InProgress { step, dispatch: OrderDispatch::Sent { .. } } = self.state else {
            return false;
        };
        let sent = match step {
            AttemptStep::ReadBeforeSwitch | AttemptStep::ReadBack { .. } => DeviceCommand::Read,
            AttemptStep::Switch => self.goal.switch(),
        };
        sent == command && self.attempt == attempt
    }

    pub(crate) fn handle_answer(
        &mut self,
        command: DeviceCommand,
        attempt: u32,
        answer: Result<DeviceResponse, DeviceError>,
        now: Time,
    ) -> Option<AttemptEvent> {
        if self.awaits_answer(command, attempt) { self.apply_answer(answer, now) } else { None }
    }

    fn apply_answer(
        &mut self,
        answer: Result<DeviceResponse, DeviceError>,
        now: Time,
    ) -> Option<AttemptEvent> {
        let AttemptState::InProgress { step, dispatch: flight } = self.state else { return None };
        if let Err(failure @ DeviceError::WrongIdentity { .. }) = &answer {
            self.state = AttemptState::WrongDevice(failure.clone());
            return Some(AttemptEvent::WrongIdentity(failure.clone()));
        }
        let (OrderDispatch::Sent { at: asked, .. } | OrderDispatch::Due(asked)) = flight;
        match step {
            AttemptStep::ReadBeforeSwitch => self.take_look(answer, asked, now),
            AttemptStep::Switch => {
                if answer.as_ref().is_err_and(may_have_acted) {
                    self.note_unanswered(step, flight, now);
                }
                // A device that cannot be reached is read before it gets the next order.
                self.owes_answer |= matches!(answer, Err(DeviceError::NotSent { .. }));
                self.take_switch(answer, now);
                self.is_there = false;
                None
            }
            AttemptStep::ReadBack { back } => self.take_reading(back, answer, asked, now),
        }
    }

    fn take_look(
        &mut self,
        answer: Result<DeviceResponse, DeviceError>,
        asked: Time,
        now: Time,
    ) -> Option<AttemptEvent> {
        self.is_there = answer.is_ok();
        let waits = matches!(
            self.goal,
            SwitchGoal::Off(FenceStartMode::CutAtOnce | FenceStartMode::ReadFirst) | SwitchGoal::On
        );
        match answer {
            Err(failure)
                if (self.owes_answer && waits)
                    || self.goal == SwitchGoal::Off(FenceStartMode::OnlyAfterReading) =>
            {
                self.count_slow_failure(now.since(asked));
                self.fail(AttemptFailure::Failed(failure), now);
                return None;
            }
            Ok(_) => self.owes_answer = false,
            Err(_) => {}
        }
        let reads = match answer {
            Ok(DeviceResponse::Reading(power)) => power,
            Ok(
                DeviceResponse::Acknowledged
                | DeviceResponse::AlreadyInState
                | DeviceResponse::PathVerified(_),
            )
            | Err(_) => DeviceReading::Unknown,
        };
        let before = self.last_reading.replace(reads);
        self.device.needs_second_reading &= reads != DeviceReading::On;
        // SAFE-4: an `off` from before the fence was wrong, so it confirms no later one.
        self.device.read_off_before_fence &= reads != DeviceReading::On;
        let is_first_off = reads == DeviceReading::Off && self.off_since.is_none();
        self.off_since = self
            .off_since
            .or(Some((now, self.off_must_last(self.is_power() && !self.device.read_off_before_fence))))
            .filter(|_| reads == DeviceReading::Off);
        let looks_again = match self.goal {
            // One wrong reading must not cost a host its power.
            SwitchGoal::Off(FenceStartMode::OnlyIfOff) => {
                !self.device.read_off_before_fence && !mutant::is_active(Mutant::OneLookFindsOff)
            }
            // A host that was off before the order stays off, and spends no budget.
            SwitchGoal::Off(FenceStartMode::ReadFirst | FenceStartMode::OnlyAfterReading) => {
                !self.device.read_off_before_fence
            }
            SwitchGoal::Off(FenceStartMode::CutAtOnce) | SwitchGoal::On => false,
        };
        match (reads, self.goal) {
            (DeviceReading::Off, _) if is_first_off && self.is_power() && looks_again => {
                self.go(AttemptStep::ReadBeforeSwitch, now.after(MAX_FALSE_OFF_DURATION));
                None
            }
            // The host must not be powered off now, and has power or may have.
            (DeviceReading::On | DeviceReading::Unknown, SwitchGoal::Off(FenceStartMode::OnlyIfOff)) => {
                self.device.read_off_before_fence = false;
                self.go(AttemptStep::ReadBeforeSwitch, now.after(LOOK_PAUSE));
                (before != Some(reads)).then_some(AttemptEvent::WithheldByBudget { reading: reads })
            }
            (
                DeviceReading::On | DeviceReading::Unknown,
                SwitchGoal::Off(
                    FenceStartMode::CutAtOnce | FenceStartMode::ReadFirst | FenceStartMode::OnlyAfterReading,
                )
                | SwitchGoal::On,
            )
            | (DeviceReading::Off, SwitchGoal::Off(_) | SwitchGoal::On) => {
                self.go(AttemptStep::Switch, now);
                None
            }
        }
    }

    fn take_switch(&mut self, answer: Result<DeviceResponse, DeviceError>, now: Time) {
        let already = match answer {
            Ok(DeviceResponse::Acknowledged) => false,
            Ok(DeviceResponse::AlreadyInState) => true,
            Ok(misfit @ (DeviceResponse::Reading(_) | DeviceResponse::PathVerified(_))) => {
                return self.fail(AttemptFailure::Misfit(misfit), now);
            }
            Err(failure) => return self.fail(AttemptFailure::Failed(failure), now),
        };
        if !already && self.last_reading != Some(self.goal.wanted()) {
            self.switched = true;
        }
        if !already && self.device.min_off_time > Duration(0) {
            // SAFE-4: the outlet may have been on since its last reading, so its time begins anew.
            self.off_since = None;
        }
        if mutant::is_active(Mutant::ProofWithoutReading) {
            return self.reach(already, now, now);
        }
        let (until, was_on) = (now.after(self.switch_takes()), self.last_reading == Some(DeviceReading::On));
        let back = ReadBack { already, answered_at: now, until, pause: READ_PAUSE, last: None, was_on };
        self.go(AttemptStep::ReadBack { back }, now);
    }

    fn take_reading(
        &mut self,
        mut back: ReadBack,
        answer: Result<DeviceResponse, DeviceError>,
        asked: Time,
        now: Time,
    ) -> Option<AttemptEvent> {
        let reads = if let Ok(DeviceResponse::Reading(power)) = answer { Some(power) } else { None };
        let before = back.last;
        back.last = reads.or(before);
        self.last_reading = reads.or(self.last_reading);
        self.device.read_off_before_fence &= reads != Some(DeviceReading::On);
        self.device.needs_second_reading = reads
            .map_or(self.device.needs_second_reading || self.is_power(), |reads| {
                self.device.needs_second_reading && reads != DeviceReading::On
            });
        if reads == Some(self.goal.wanted()) {
            if self.device.min_off_time > Duration(0) {
                // The device has switched in time. One failed reading while it stays off must not end the try.
                back.until = back.until.max(now.after(self.switch_takes()).after(READ_PAUSE_MAX));
            }
            match self.confirm_at(before, back.was_on, asked, now) {
                Some(at) => self.go(AttemptStep::ReadBack { back }, at),
                // SAFE-4: read after the device's answer to the switch, in the same attempt.
                None => self.reach(back.already, back.answered_at, now),
            }
            return None;
        }
        self.off_since = None;
        // The look was wrong, or the host has been powered on since: the order has something to cut.
        self.switched |= reads == Some(DeviceReading::On) && !back.already;
        let next = now.after(back.pause);
        // A slow reading may be as old as its question, so it does not show that the device has missed its time.
        let is_outdated = reads.is_some()
            && asked < back.until
            && self.device.slow_reading_timeout > Duration(0)
            && now.since(asked) > self.device.answer_timeout;
        if next <= back.until || is_outdated {
            let is_awaited = self.is_power() && self.goal != SwitchGoal::On && reads.is_some();
            let longest = if is_awaited { OFF_PAUSE_MAX } else { READ_PAUSE_MAX };
            back.pause = Duration(back.pause.0.saturating_mul(2).min(longest.0));
            self.go(AttemptStep::ReadBack { back }, next);
            return None;
        }
        // A slow device has had the time of all its tries.
        if self.switch_takes() > self.device.answer_timeout {
            self.tries = self.device.max_tries;
        }
        match back.last {
            Some(power) => {
                self.fail(AttemptFailure::Reads(power), now);
                None
            }
            None => {
                self.fail(AttemptFailure::ReadBackFailed, now);
                Some(AttemptEvent::AcknowledgedUnverified)
            }
        }
    }

    /// PROTOCOL, "Death and shrinking", Power: for how long the readings must stay `off`. `is_unseen`: the first `off` has not followed the order at once, so it
    /// may be the error of a moment.
    fn off_must_last(&self, is_unseen: bool) -> Duration {
        let outlasts_wrong_readings = if self.device.needs_second_reading {
            SECOND_READING_DELAY
        } else if is_unseen && !mutant::is_active(Mutant::OffNeedNotLast) {
            MAX_FALSE_OFF_DURATION
        } else {
            Duration(0)
        };
        if mutant::is_active(Mutant::OutletOffCountsAtOnce) {
            return outlasts_wrong_readings;
        }
        outlasts_wrong_readings.max(self.device.min_off_time)
    }

    /// When the wanted state has to be read again. `None`: this reading is enough. `before` is the previous reading since the order.
    fn confirm_at(
        &mut self,
        before: Option<DeviceReading>,
        was_on: bool,
        asked: Time,
        now: Time,
    ) -> Option<Time> {
        if self.goal == SwitchGoal::On || !(self.is_power() || self.device.needs_second_reading) {
            return None;
        }
        let is_seen = before.is_none()
            && (was_on || self.device.read_off_before_fence || self.device.verifies_own_commands);
        let lasts = self.off_must_last(!is_seen);
        let (since, lasts) = *self.off_since.get_or_insert((now, lasts));
        let is_second = before == Some(DeviceReading::Off)
            || (before.is_none() && self.device.verifies_own_commands)
            || mutant::is_active(Mutant::OneReadingProves);
        let end = since.after(lasts);
        let pause = if self.is_power() { Duration(lasts.0 / 4) } else { lasts };
        // A reading that is asked before the end and answered after it proves nothing, and holds up the one that does.
        let next = now.after(pause);
        let next = if next.after(now.since(asked)) <= end { next } else { end.max(now) };
        // A reading may be as old as its question.
        (!is_second || (lasts > Duration(0) && asked < end)).then_some(next)
    }

    fn reach(&mut self, already_off: bool, answered_at: Time, read_at: Time) {
        let (device, attempt) = (self.device.id, self.attempt);
        self.state =
            AttemptState::GoalReached(OffReading { device, attempt, already_off, answered_at, read_at });
    }

    fn go(&mut self, step: AttemptStep, at: Time) {
        self.state = AttemptState::InProgress { step, dispatch: OrderDispatch::Due(at) };
    }

    /// One try is over.
    fn fail(&mut self, setback: AttemptFailure, now: Time) {
        self.tries = self.tries.saturating_add(1);
        if self.tries < self.device.max_tries.max(1) {
            self.go(self.first_step(), now.after(RETRY_DELAY));
        } else {
            self.state = AttemptState::Failed(setback);
        }
    }

    fn note_unanswered(&mut self, step: AttemptStep, flight: OrderDispatch, now: Time) {
        if step == AttemptStep::Switch && matches!(flight, OrderDispatch::Sent { .. }) {
            let settled = now.after(self.device.answer_timeout.times(SETTLE_DEADLINE_FACTOR));
            self.unsettled_until = self.unsettled_until.max(settled);
            self.owes_answer = true;
            if self.last_reading != Some(self.goal.wanted()) {
                self.switched |= self.unanswered_switch.is_some();
                self.unanswered_switch = Some(self.attempt);
            }
        }
    }

    /// The driver has never sent the switch of this attempt. It can report that only at the deadline, when the attempt may be over.
    pub(crate) fn forget_unsent_switch(&mut self, attempt: u32) {
        if self.unanswered_switch == Some(attempt) && !mutant::is_active(Mutant::UnsentOrderCounts) {
            self.unanswered_switch = None;
        }
    }
}

/// Whether a device that ends a command so may still carry it out.
#[must_use]
pub fn may_have_acted(failure: &DeviceError) -> bool {
    match failure {
        DeviceError::NoAnswer { .. }
        | DeviceError::Unreachable { .. }
        | DeviceError::MalformedResponse { .. }
        | DeviceError::Cancelled => true,
        DeviceError::LoginRefused { .. }
        | DeviceError::PrivilegeTooLow { .. }
        | DeviceError::WrongIdentity { .. }
        | DeviceError::NoCommonCipher { .. }
        | DeviceError::NotReserved { .. }
        | DeviceError::NotSent { .. }
        | DeviceError::Refused { .. } => false,
    }
}

#[cfg(test)]
mod tests;
