//! Drives a single fence device to the state `off` or `on`.
//!
//! An *order* is a command that switches the device, and a *reading* is a query of its state. A device can
//! acknowledge an order without carrying it out, so only a later reading counts as success (SAFE-4). Each try
//! has up to three steps (`AttemptStep`):
//!
//! 1. Read the device, if the plan asks for that or an earlier order got no answer.
//! 2. Send the order to switch.
//! 3. Read the device back until it reports the target state, or the time is up.
//!
//! A *fence* cuts a host off by switching its devices, and a *run* is one pass of the fence through these
//! devices. In each run, a device gets up to `max_tries` tries. Every command carries an *attempt number*, so
//! that a late answer to an earlier command is ignored.
//!
//! This file chooses the next command and its deadline. The `answers` module evaluates the answers.

mod answers;

use core::fmt;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use crate::proof::OffReading;
use crate::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceStartMode, PlannedDevice,
};

/// The timeout for the optional reading that precedes an order to switch off.
pub const FIRST_READING_TIMEOUT: Duration = Duration::ms(500);
/// The first pause between two read-backs. The pause then doubles, because devices need anything from 10 ms
/// to several seconds to switch.
pub const FIRST_READ_BACK_PAUSE: Duration = Duration::ms(5);
/// The longest pause between two read-backs.
pub const MAX_READ_BACK_PAUSE: Duration = Duration::ms(1000);
/// The longest pause between two read-backs while a host is being powered off. The pause is short, because
/// the failover cannot begin until a read-back shows that the host is off.
pub const MAX_POWER_OFF_READ_BACK_PAUSE: Duration = Duration::ms(100);
/// The longest time for which a power device is assumed to report `off` falsely while its host is still
/// running.
pub const MAX_FALSE_OFF_DURATION: Duration = Duration::ms(400);
/// Powering a host on may take this many times as long as powering it off.
pub const POWER_ON_TIMEOUT_FACTOR: u64 = 3;
/// How long a device with [`PlannedDevice::needs_second_reading`] must keep reading `off`.
pub const SECOND_READING_DELAY: Duration = Duration::ms(1000);
/// The pause before the next try, so that a device which fails at once is not retried in a tight loop.
pub const RETRY_DELAY: Duration = Duration::ms(100);
/// The pause between readings while [`FenceStartMode::OnlyIfOff`] holds the order back.
pub const ONLY_IF_OFF_POLL_INTERVAL: Duration = Duration::ms(1000);
/// How long a device may still carry out an unanswered order, as a multiple of its `answer_timeout`. The host
/// is not switched on again until this time has passed.
pub const SETTLE_DEADLINE_FACTOR: u64 = 3;

/// A command for one device, which is either an order or a reading. The caller must either send it and report
/// the answer, or withdraw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "each order to a fence device must be carried out and answered, or withdrawn"]
pub struct LadderOrder {
    /// The device to send the command to.
    pub device: DeviceId,
    /// The command to send.
    pub command: DeviceCommand,
    /// The time at which the driver gives up, and the command counts as unanswered.
    pub deadline: Time,
    /// The attempt number, which the caller passes back with the answer.
    pub attempt: u32,
}

/// The reason why a device did not reach its target state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttemptFailure {
    /// A command failed.
    Failed(DeviceError),
    /// The device accepted the order, but still reports this state.
    Reads(DeviceReading),
    /// The device accepted the order, but could not be read afterwards. This proves nothing.
    ReadBackFailed,
    /// The device gave a kind of response that does not belong to the command.
    #[serde(rename = "misfit")]
    UnexpectedResponse(DeviceResponse),
    /// The fence gave up on this device before it had finished, because another required device failed or the
    /// run reached its deadline.
    Stopped,
}

impl fmt::Display for AttemptFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(error) => error.fmt(f),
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
            Self::UnexpectedResponse(response) => {
                write!(f, "the device gave an unexpected response to the command: {response:?}")
            }
            Self::Stopped => f.write_str("the command to the device was cancelled before it finished"),
        }
    }
}

/// The state that a device is to be switched to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SwitchGoal {
    Off(FenceStartMode),
    On,
}

impl SwitchGoal {
    fn command(self) -> DeviceCommand {
        match self {
            Self::Off(_) => DeviceCommand::Off,
            Self::On => DeviceCommand::On,
        }
    }

    fn target_reading(self) -> DeviceReading {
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

/// The steps of one try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptStep {
    /// Reads the device before the order. This reading alone never proves anything.
    ReadBeforeSwitch,
    /// Sends the order.
    Switch,
    /// Reads the device after it has answered the order.
    ReadBack {
        #[serde(rename = "back")]
        progress: ReadBack,
    },
}

/// The progress of reading a device back after an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadBack {
    /// Whether the device answered the order with [`DeviceResponse::AlreadyInState`].
    #[serde(rename = "already")]
    was_already_in_state: bool,
    /// When the device answered the order.
    answered_at: Time,
    /// The time by which the device must have switched.
    #[serde(rename = "until")]
    switch_deadline: Time,
    /// The pause before the next reading.
    pause: Duration,
    /// The latest successful reading since the order.
    #[serde(rename = "last")]
    last_reading: Option<DeviceReading>,
    /// Whether the last reading before the order was `on`.
    #[serde(default)]
    was_on: bool,
}

/// Whether the current step's command is waiting to be sent, or has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandDispatch {
    Due(Time),
    Sent { at: Time, deadline: Time },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptState {
    InProgress {
        step: AttemptStep,
        dispatch: CommandDispatch,
    },
    GoalReached(OffReading),
    /// The device has no tries left in this run.
    Failed(AttemptFailure),
    /// The device belongs to another host, and is not used again in this fence.
    WrongDevice(DeviceError),
}

/// An event that the fence reports to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttemptEvent {
    /// The order was held back, because [`FenceStartMode::OnlyIfOff`] applies and the device does not read
    /// `off`. The cluster uses that mode, for example, when it has reached its limit on fences (the
    /// *budget*).
    WithheldByBudget {
        reading: DeviceReading,
    },
    /// A try ended with an acknowledgement, but without any reading.
    AcknowledgedUnverified,
    WrongIdentity(DeviceError),
}

/// The state machine for one device.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeviceAttempt {
    device: PlannedDevice,
    goal: SwitchGoal,
    state: AttemptState,
    /// The current attempt number.
    attempt: u32,
    /// The number of tries that have failed in this run.
    #[serde(rename = "tries")]
    failed_tries: u32,
    #[serde(rename = "run_ends")]
    run_deadline: Time,
    last_reading: Option<DeviceReading>,
    /// Whether an order has, or may have, changed the device's state.
    #[serde(rename = "switched")]
    has_switched: bool,
    /// The time after which no unanswered order can take effect. The time is in the past if there was no such
    /// order.
    #[serde(rename = "unsettled_until")]
    settles_at: Time,
    /// Whether an order got no answer, or could not be sent. A slow device may still have the order in its
    /// queue, so no new order is sent until the device has answered a reading.
    #[serde(rename = "owes_answer")]
    must_read_first: bool,
    /// Whether the device answered the reading just before the current order.
    #[serde(default, rename = "is_there")]
    has_just_answered: bool,
    /// When the current streak of consecutive `off` readings began, and how long the streak has to last.
    #[serde(default, rename = "off_since")]
    off_streak: Option<(Time, Duration)>,
    /// The attempt number of the last order that got no answer and may have switched the device. Such an
    /// order does not set `has_switched`, because the driver may still report that it never sent the order.
    #[serde(default, rename = "unanswered_switch")]
    unanswered_order: Option<u32>,
}

impl DeviceAttempt {
    pub(crate) fn new(
        device: PlannedDevice,
        goal: SwitchGoal,
        first_attempt: u32,
        now: Time,
        run_deadline: Time,
    ) -> Self {
        Self {
            device,
            goal,
            state: AttemptState::InProgress { step: goal.first_step(), dispatch: CommandDispatch::Due(now) },
            attempt: first_attempt,
            failed_tries: 0,
            run_deadline,
            last_reading: None,
            has_switched: false,
            settles_at: Time(0),
            must_read_first: false,
            has_just_answered: false,
            off_streak: None,
            unanswered_order: None,
        }
    }

    fn first_step(&self) -> AttemptStep {
        if self.must_read_first { AttemptStep::ReadBeforeSwitch } else { self.goal.first_step() }
    }

    /// Whether the device switches power, as opposed to storage or network access.
    fn switches_power(&self) -> bool {
        self.device.power_timeout > Duration(0)
    }

    fn reading_timeout(&self) -> Duration {
        self.device.answer_timeout.max(self.device.slow_reading_timeout)
    }

    /// Returns how long the device may take from an order to the new state.
    fn switch_timeout(&self) -> Duration {
        let switches_slowly = self.device.power_timeout > self.device.answer_timeout
            && !mutant::is_active(Mutant::IgnorePowerTimeout);
        match self.goal {
            SwitchGoal::Off(_) if switches_slowly => self.device.power_timeout,
            SwitchGoal::On if switches_slowly => self.device.power_timeout.times(POWER_ON_TIMEOUT_FACTOR),
            SwitchGoal::Off(_) | SwitchGoal::On => self.device.answer_timeout,
        }
    }

    /// Resets the tries for a new run. A device that belongs to another host stays excluded.
    pub(crate) fn begin_run(&mut self, now: Time, run_deadline: Time) {
        if !matches!(self.state, AttemptState::WrongDevice(_)) {
            self.state =
                AttemptState::InProgress { step: self.first_step(), dispatch: CommandDispatch::Due(now) };
            self.failed_tries = 0;
            self.off_streak = None;
            self.run_deadline = run_deadline;
        }
    }

    /// Gives up on the device for the rest of this run.
    pub(crate) fn stop(&mut self, now: Time) {
        if let AttemptState::InProgress { step, dispatch } = self.state {
            self.record_unanswered_order(step, dispatch, now);
            self.state = AttemptState::Failed(AttemptFailure::Stopped);
        }
    }

    /// Stops counting an `off` from before the fence as the first of the required readings.
    pub(crate) fn forget_earlier_off(&mut self) {
        if std::mem::take(&mut self.device.read_off_before_fence) {
            // The length of the current streak was chosen in reliance on that reading.
            self.off_streak = None;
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

    pub(crate) fn has_command_in_flight(&self) -> bool {
        matches!(self.state, AttemptState::InProgress { dispatch: CommandDispatch::Sent { .. }, .. })
    }

    pub(crate) fn last_reading(&self) -> Option<DeviceReading> {
        self.last_reading
    }

    /// Whether an order may have changed the device's state, including an order that is still awaiting its
    /// answer.
    pub(crate) fn may_have_switched(&self) -> bool {
        let is_order_in_flight = matches!(
            self.state,
            AttemptState::InProgress { step: AttemptStep::Switch, dispatch: CommandDispatch::Sent { .. } }
        );
        self.has_switched
            || self.unanswered_order.is_some()
            || (is_order_in_flight && self.last_reading != Some(self.goal.target_reading()))
    }

    /// Returns the time after which no unanswered order can take effect.
    pub(crate) fn settles_at(&self) -> Time {
        self.settles_at
    }

    pub(crate) fn next_wakeup(&self) -> Option<Time> {
        match &self.state {
            AttemptState::InProgress {
                dispatch: CommandDispatch::Due(wakeup) | CommandDispatch::Sent { deadline: wakeup, .. },
                ..
            } => Some(*wakeup),
            AttemptState::GoalReached(_) | AttemptState::Failed(_) | AttemptState::WrongDevice(_) => None,
        }
    }

    /// Returns the next command if it is due, and marks it as sent.
    pub(crate) fn poll_order(&mut self, now: Time) -> Option<LadderOrder> {
        let AttemptState::InProgress { step, dispatch: CommandDispatch::Due(due_at) } = self.state else {
            return None;
        };
        if now < due_at {
            return None;
        }
        // SAFE-4: every command except a read-back gets a new attempt number. A read-back keeps the number of
        // its order, so a late answer to a reading from before the order is never mistaken for the read-back.
        if matches!(step, AttemptStep::ReadBeforeSwitch | AttemptStep::Switch) {
            self.attempt = self.attempt.saturating_add(1);
        }
        let deadline = now.after(self.timeout_for(step)).min(self.run_deadline);
        self.state = AttemptState::InProgress { step, dispatch: CommandDispatch::Sent { at: now, deadline } };
        Some(LadderOrder {
            device: self.device.id,
            command: self.command_for(step),
            deadline,
            attempt: self.attempt,
        })
    }

    fn command_for(&self, step: AttemptStep) -> DeviceCommand {
        match step {
            AttemptStep::ReadBeforeSwitch | AttemptStep::ReadBack { .. } => DeviceCommand::Read,
            AttemptStep::Switch => self.goal.command(),
        }
    }

    fn timeout_for(&self, step: AttemptStep) -> Duration {
        let order_depends_on_reading = self.must_read_first
            || matches!(
                self.goal,
                SwitchGoal::Off(FenceStartMode::OnlyIfOff | FenceStartMode::OnlyAfterReading)
            );
        match step {
            AttemptStep::ReadBeforeSwitch if order_depends_on_reading => self.reading_timeout(),
            AttemptStep::ReadBeforeSwitch => FIRST_READING_TIMEOUT.min(self.device.answer_timeout),
            // Some devices answer an order only after they have switched. Allow the full switching time if
            // the device is known to work that way, or has just shown that it is reachable. Any other device
            // gets the shorter timeout, so that an unreachable device fails quickly.
            AttemptStep::Switch if self.has_just_answered || self.device.verifies_own_commands => {
                self.switch_timeout()
            }
            AttemptStep::Switch => self.device.answer_timeout,
            AttemptStep::ReadBack { .. } => self.reading_timeout(),
        }
    }

    /// Takes back the last command, which the caller has not sent. The command is due again after a pause.
    pub(crate) fn withdraw(&mut self, now: Time) {
        if let AttemptState::InProgress { step, dispatch: CommandDispatch::Sent { .. } } = self.state {
            self.state =
                AttemptState::InProgress { step, dispatch: CommandDispatch::Due(now.after(RETRY_DELAY)) };
        }
    }

    /// Treats a command that has passed its deadline as unanswered.
    pub(crate) fn handle_time(&mut self, now: Time) -> Option<AttemptEvent> {
        match self.state {
            AttemptState::InProgress { dispatch: CommandDispatch::Sent { at, deadline }, .. }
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

    /// Whether `command` and `attempt` identify the command that is awaiting its answer.
    pub(crate) fn awaits_answer(&self, command: DeviceCommand, attempt: u32) -> bool {
        let AttemptState::InProgress { step, dispatch: CommandDispatch::Sent { .. } } = self.state else {
            return false;
        };
        self.command_for(step) == command && self.attempt == attempt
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

    fn schedule(&mut self, step: AttemptStep, due_at: Time) {
        self.state = AttemptState::InProgress { step, dispatch: CommandDispatch::Due(due_at) };
    }

    /// Ends the current try, and schedules the next one if any are left.
    fn fail_try(&mut self, failure: AttemptFailure, now: Time) {
        self.failed_tries = self.failed_tries.saturating_add(1);
        if self.failed_tries < self.device.max_tries.max(1) {
            self.schedule(self.first_step(), now.after(RETRY_DELAY));
        } else {
            self.state = AttemptState::Failed(failure);
        }
    }

    /// Records that the order in flight, if there is one, may still take effect although no answer has
    /// arrived.
    fn record_unanswered_order(&mut self, step: AttemptStep, dispatch: CommandDispatch, now: Time) {
        if step != AttemptStep::Switch || !matches!(dispatch, CommandDispatch::Sent { .. }) {
            return;
        }
        let settles_at = now.after(self.device.answer_timeout.times(SETTLE_DEADLINE_FACTOR));
        self.settles_at = self.settles_at.max(settles_at);
        self.must_read_first = true;
        if self.last_reading != Some(self.goal.target_reading()) {
            // Only the latest unanswered order is tracked, so an earlier one is assumed to have switched the
            // device.
            self.has_switched |= self.unanswered_order.is_some();
            self.unanswered_order = Some(self.attempt);
        }
    }

    /// Records that the driver never sent the order of `attempt`. The driver may find that out only at the
    /// deadline, after the order has been counted as unanswered.
    pub(crate) fn forget_unsent_order(&mut self, attempt: u32) {
        if self.unanswered_order == Some(attempt)
            && !mutant::is_active(Mutant::ChargeUnsentOrderToFenceBudget)
        {
            self.unanswered_order = None;
        }
    }
}

/// Whether a device may have received a command that ended with `error`, and so may still carry it out.
#[must_use]
pub fn may_have_acted(error: &DeviceError) -> bool {
    match error {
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
