//! One device on its way to what is wanted of it: switch, then read back until it reads so (SAFE-4).
//!
//! Decides: the device's next command, whether an answer brings it nearer. Never: takes an acknowledgement for a success,
//! accepts an answer to an earlier attempt, orders a cycle.

use core::fmt;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use crate::proof::OffReading;
use crate::{Command, DeviceId, Failure, Opening, PlannedDevice, Reading, Response};

/// How long a reading before the off may hold the off up.
pub const FIRST_READING: Duration = Duration::ms(500);
/// The pause before the second reading; it doubles from there. Real switches take from 10 ms to seconds.
pub const READ_PAUSE: Duration = Duration::ms(5);
/// The longest pause between readings.
pub const READ_PAUSE_MAX: Duration = Duration::ms(1000);
/// The longest pause while a host is being powered off, since its workloads wait for the next reading.
pub const OFF_PAUSE_MAX: Duration = Duration::ms(100);
/// A power device that reports `off` wrongly does so for less than this time (PROTOCOL, "Assumptions").
pub const FLICKER: Duration = Duration::ms(400);
/// A host may need so many times its `power_timeout` until it reads `on`.
pub const ON_IS_SLOWER: u64 = 3;
/// From a reading of a doubted device to the one that confirms it.
pub const SECOND_READING: Duration = Duration::ms(1000);
/// The pause before the next try, so that a device which refuses at once is not asked in a tight loop.
pub const TRY_PAUSE: Duration = Duration::ms(100);
/// The pause before another look while the budget forbids to cut.
pub const LOOK_PAUSE: Duration = Duration::ms(1000);
/// Power comes back no earlier than this many device deadlines after an off that was never answered: it may yet execute.
pub const SETTLE_DEADLINES: u64 = 3;

/// One command for one device. Each is carried out and answered, or withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "each order to a fence device must be carried out and answered, or withdrawn"]
pub struct Order {
    /// Which device.
    pub device: DeviceId,
    /// What to do.
    pub command: Command,
    /// When an answer counts no more; the driver stops then.
    pub deadline: Time,
    /// Goes back with the answer; answers to earlier attempts are ignored.
    pub attempt: u32,
}

/// Why a try of a device did not reach its goal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setback {
    /// The command brought no answer to build on.
    Failed(Failure),
    /// The device took the order, yet reads so.
    Reads(Reading),
    /// The device took the order, and nothing could be read afterwards: assumed, never proven.
    Unread,
    /// The answer is of a shape that this command cannot have.
    Misfit(Response),
    /// The level was given up, or the order's time ended, before this device came to an end.
    Stopped,
}

impl fmt::Display for Setback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failure) => failure.fmt(f),
            Self::Reads(Reading::On) => f.write_str("the device accepted the command but still reports `on`"),
            Self::Reads(Reading::Off) => {
                f.write_str("the device accepted the command but still reports `off`")
            }
            Self::Reads(Reading::Unknown) => {
                f.write_str("the device accepted the command but then reports neither on nor off")
            }
            Self::Unread => {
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
pub(crate) enum Goal {
    Off(Opening),
    On,
}

impl Goal {
    fn switch(self) -> Command {
        match self {
            Self::Off(_) => Command::Off,
            Self::On => Command::On,
        }
    }

    fn wanted(self) -> Reading {
        match self {
            Self::Off(_) => Reading::Off,
            Self::On => Reading::On,
        }
    }

    fn first_step(self) -> Step {
        match self {
            Self::Off(Opening::LookFirst | Opening::OnlyIfOff | Opening::OnlyIfRead) => Step::Look,
            Self::Off(Opening::CutAtOnce) | Self::On => Step::Switch,
        }
    }
}

/// What the device is asked next, or now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Read before the off. Proves nothing.
    Look,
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
    last: Option<Reading>,
    /// The reading before the order was `on`.
    #[serde(default)]
    was_on: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Flight {
    Due(Time),
    Sent { at: Time, deadline: Time },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    Going {
        step: Step,
        flight: Flight,
    },
    Reached(OffReading),
    /// Every try of this run is used up.
    Failed(Setback),
    /// Another host's device: not asked again within this fence.
    Refused(Failure),
}

/// What the ladder is told when something worth a record happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// The budget forbids to cut what reads so.
    Withheld {
        reads: Reading,
    },
    /// A try ended with an acknowledgement and no reading.
    Assumed,
    WrongIdentity(Failure),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeviceAttempt {
    device: PlannedDevice,
    goal: Goal,
    state: State,
    attempt: u32,
    tries: u32,
    run_ends: Time,
    last_reading: Option<Reading>,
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
        goal: Goal,
        first_attempt: u32,
        now: Time,
        run_ends: Time,
    ) -> Self {
        Self {
            device,
            goal,
            state: State::Going { step: goal.first_step(), flight: Flight::Due(now) },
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

    fn first_step(&self) -> Step {
        if self.owes_answer { Step::Look } else { self.goal.first_step() }
    }

    fn is_power(&self) -> bool {
        self.device.power_timeout > Duration(0)
    }

    /// How long the device may take from an order to the new state.
    fn switch_takes(&self) -> Duration {
        let is_slow =
            self.device.power_timeout > self.device.deadline && !mutant::is_active(Mutant::PowerHasDeadline);
        match self.goal {
            Goal::Off(_) if is_slow => self.device.power_timeout,
            Goal::On if is_slow => self.device.power_timeout.times(ON_IS_SLOWER),
            Goal::Off(_) | Goal::On => self.device.deadline,
        }
    }

    /// Another run; a refused device stays refused.
    pub(crate) fn begin(&mut self, now: Time, run_ends: Time) {
        if !matches!(self.state, State::Refused(_)) {
            self.state = State::Going { step: self.first_step(), flight: Flight::Due(now) };
            self.tries = 0;
            self.off_since = None;
            self.run_ends = run_ends;
        }
    }

    /// No further command in this run.
    pub(crate) fn stop(&mut self, now: Time) {
        if let State::Going { step, flight } = self.state {
            self.note_unanswered(step, flight, now);
            self.state = State::Failed(Setback::Stopped);
        }
    }

    pub(crate) fn id(&self) -> DeviceId {
        self.device.id
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn attempt(&self) -> u32 {
        self.attempt
    }

    pub(crate) fn in_flight(&self) -> bool {
        matches!(self.state, State::Going { flight: Flight::Sent { .. }, .. })
    }

    pub(crate) fn last_reading(&self) -> Option<Reading> {
        self.last_reading
    }

    /// The device took a switch order that may have changed something, or has one that the device has not answered yet.
    pub(crate) fn switched(&self) -> bool {
        let open = matches!(self.state, State::Going { step: Step::Switch, flight: Flight::Sent { .. } });
        self.switched
            || self.unanswered_switch.is_some()
            || (open && self.last_reading != Some(self.goal.wanted()))
    }

    /// From when on no unanswered switch of this device can be expected to execute any more.
    pub(crate) fn settled_at(&self) -> Time {
        self.unsettled_until
    }

    pub(crate) fn wake(&self) -> Option<Time> {
        match &self.state {
            State::Going { flight: Flight::Due(at) | Flight::Sent { deadline: at, .. }, .. } => Some(*at),
            State::Reached(_) | State::Failed(_) | State::Refused(_) => None,
        }
    }

    pub(crate) fn poll_order(&mut self, now: Time) -> Option<Order> {
        let State::Going { step, flight: Flight::Due(due) } = self.state else { return None };
        if now < due {
            return None;
        }
        let (command, allowed) = match step {
            Step::Look
                if self.owes_answer
                    || matches!(self.goal, Goal::Off(Opening::OnlyIfOff | Opening::OnlyIfRead)) =>
            {
                (Command::Read, self.device.deadline)
            }
            Step::Look => (Command::Read, Duration(FIRST_READING.0.min(self.device.deadline.0))),
            // Some devices answer only when they have switched. One that is silent anyway does not get that long.
            Step::Switch if self.is_there || self.device.verifies => {
                (self.goal.switch(), self.switch_takes())
            }
            Step::Switch => (self.goal.switch(), self.device.deadline),
            Step::ReadBack { .. } => (Command::Read, self.device.deadline),
        };
        match step {
            // A look and each switch are attempts of their own, so that a late look never passes for a reading back (SAFE-4).
            Step::Look | Step::Switch => self.attempt = self.attempt.saturating_add(1),
            Step::ReadBack { .. } => {}
        }
        let deadline = now.after(allowed).min(self.run_ends);
        self.state = State::Going { step, flight: Flight::Sent { at: now, deadline } };
        Some(Order { device: self.device.id, command, deadline, attempt: self.attempt })
    }

    /// The order in flight was not sent; it is due again after a pause.
    pub(crate) fn withdraw(&mut self, now: Time) {
        if let State::Going { step, flight: Flight::Sent { .. } } = self.state {
            self.state = State::Going { step, flight: Flight::Due(now.after(TRY_PAUSE)) };
        }
    }

    /// An order that outlived its deadline counts as unanswered.
    pub(crate) fn handle_time(&mut self, now: Time) -> Option<Note> {
        match self.state {
            State::Going { flight: Flight::Sent { at, deadline }, .. } if now >= deadline => {
                self.take(Err(Failure::NoAnswer { waited_ms: now.since(at).0 }), now)
            }
            State::Going { .. } | State::Reached(_) | State::Failed(_) | State::Refused(_) => None,
        }
    }

    /// Whether this answers the order in flight.
    pub(crate) fn awaits(&self, command: Command, attempt: u32) -> bool {
        let State::Going { step, flight: Flight::Sent { .. } } = self.state else { return false };
        let sent = match step {
            Step::Look | Step::ReadBack { .. } => Command::Read,
            Step::Switch => self.goal.switch(),
        };
        sent == command && self.attempt == attempt
    }

    pub(crate) fn handle_answer(
        &mut self,
        command: Command,
        attempt: u32,
        answer: Result<Response, Failure>,
        now: Time,
    ) -> Option<Note> {
        if self.awaits(command, attempt) { self.take(answer, now) } else { None }
    }

    fn take(&mut self, answer: Result<Response, Failure>, now: Time) -> Option<Note> {
        let State::Going { step, flight } = self.state else { return None };
        if let Err(failure @ Failure::WrongIdentity { .. }) = &answer {
            self.state = State::Refused(failure.clone());
            return Some(Note::WrongIdentity(failure.clone()));
        }
        match step {
            Step::Look => self.take_look(answer, now),
            Step::Switch => {
                if answer.as_ref().is_err_and(may_have_acted) {
                    self.note_unanswered(step, flight, now);
                }
                // A device that cannot be reached is read before it gets the next order.
                self.owes_answer |= matches!(answer, Err(Failure::NotSent { .. }));
                self.take_switch(answer, now);
                self.is_there = false;
                None
            }
            Step::ReadBack { back } => {
                let (Flight::Sent { at: asked, .. } | Flight::Due(asked)) = flight;
                self.take_reading(back, answer, asked, now)
            }
        }
    }

    fn take_look(&mut self, answer: Result<Response, Failure>, now: Time) -> Option<Note> {
        self.is_there = answer.is_ok();
        let waits = matches!(self.goal, Goal::Off(Opening::CutAtOnce | Opening::LookFirst) | Goal::On);
        match answer {
            Err(failure) if (self.owes_answer && waits) || self.goal == Goal::Off(Opening::OnlyIfRead) => {
                self.fail(Setback::Failed(failure), now);
                return None;
            }
            Ok(_) => self.owes_answer = false,
            Err(_) => {}
        }
        let reads = match answer {
            Ok(Response::Reads(power)) => power,
            Ok(Response::Acknowledged | Response::AlreadySo | Response::Proven(_)) | Err(_) => {
                Reading::Unknown
            }
        };
        let before = self.last_reading.replace(reads);
        self.device.doubted &= reads != Reading::On;
        // SAFE-4: an `off` from before the fence was wrong, so it confirms no later one.
        self.device.has_read_off &= reads != Reading::On;
        let is_first_off = reads == Reading::Off && self.off_since.is_none();
        self.off_since = self
            .off_since
            .or(Some((now, self.off_must_last(self.is_power() && !self.device.has_read_off))))
            .filter(|_| reads == Reading::Off);
        let looks_again = match self.goal {
            // One wrong reading must not cost a host its power.
            Goal::Off(Opening::OnlyIfOff) => {
                !self.device.has_read_off && !mutant::is_active(Mutant::OneLookFindsOff)
            }
            // A host that was off before the order stays off, and spends no budget.
            Goal::Off(Opening::LookFirst | Opening::OnlyIfRead) => !self.device.has_read_off,
            Goal::Off(Opening::CutAtOnce) | Goal::On => false,
        };
        match (reads, self.goal) {
            (Reading::Off, _) if is_first_off && self.is_power() && looks_again => {
                self.go(Step::Look, now.after(FLICKER));
                None
            }
            // The host must not be powered off now, and has power or may have.
            (Reading::On | Reading::Unknown, Goal::Off(Opening::OnlyIfOff)) => {
                self.device.has_read_off = false;
                self.go(Step::Look, now.after(LOOK_PAUSE));
                (before != Some(reads)).then_some(Note::Withheld { reads })
            }
            (
                Reading::On | Reading::Unknown,
                Goal::Off(Opening::CutAtOnce | Opening::LookFirst | Opening::OnlyIfRead) | Goal::On,
            )
            | (Reading::Off, Goal::Off(_) | Goal::On) => {
                self.go(Step::Switch, now);
                None
            }
        }
    }

    fn take_switch(&mut self, answer: Result<Response, Failure>, now: Time) {
        let already = match answer {
            Ok(Response::Acknowledged) => false,
            Ok(Response::AlreadySo) => true,
            Ok(misfit @ (Response::Reads(_) | Response::Proven(_))) => {
                return self.fail(Setback::Misfit(misfit), now);
            }
            Err(failure) => return self.fail(Setback::Failed(failure), now),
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
        let (until, was_on) = (now.after(self.switch_takes()), self.last_reading == Some(Reading::On));
        let back = ReadBack { already, answered_at: now, until, pause: READ_PAUSE, last: None, was_on };
        self.go(Step::ReadBack { back }, now);
    }

    fn take_reading(
        &mut self,
        mut back: ReadBack,
        answer: Result<Response, Failure>,
        asked: Time,
        now: Time,
    ) -> Option<Note> {
        let reads = if let Ok(Response::Reads(power)) = answer { Some(power) } else { None };
        let before = back.last;
        back.last = reads.or(before);
        self.last_reading = reads.or(self.last_reading);
        self.device.has_read_off &= reads != Some(Reading::On);
        self.device.doubted = reads.map_or(self.device.doubted || self.is_power(), |reads| {
            self.device.doubted && reads != Reading::On
        });
        if reads == Some(self.goal.wanted()) {
            if self.device.min_off_time > Duration(0) {
                // The device has switched in time. One failed reading while it stays off must not end the try.
                back.until = back.until.max(now.after(self.switch_takes()).after(READ_PAUSE_MAX));
            }
            match self.confirm_at(before, back.was_on, asked, now) {
                Some(at) => self.go(Step::ReadBack { back }, at),
                // SAFE-4: read after the device's answer to the switch, in the same attempt.
                None => self.reach(back.already, back.answered_at, now),
            }
            return None;
        }
        self.off_since = None;
        // The look was wrong, or the host has been powered on since: the order has something to cut.
        self.switched |= reads == Some(Reading::On) && !back.already;
        let next = now.after(back.pause);
        if next <= back.until {
            let is_awaited = self.is_power() && self.goal != Goal::On && reads.is_some();
            let longest = if is_awaited { OFF_PAUSE_MAX } else { READ_PAUSE_MAX };
            back.pause = Duration(back.pause.0.saturating_mul(2).min(longest.0));
            self.go(Step::ReadBack { back }, next);
            return None;
        }
        // A slow device has had the time of all its tries.
        if self.switch_takes() > self.device.deadline {
            self.tries = self.device.retries;
        }
        match back.last {
            Some(power) => {
                self.fail(Setback::Reads(power), now);
                None
            }
            None => {
                self.fail(Setback::Unread, now);
                Some(Note::Assumed)
            }
        }
    }

    /// PROTOCOL, "Death and shrinking", Power: for how long the readings must stay `off`. `is_unseen`: the first `off` has not followed the order at once, so it
    /// may be the error of a moment.
    fn off_must_last(&self, is_unseen: bool) -> Duration {
        let outlasts_wrong_readings = if self.device.doubted {
            SECOND_READING
        } else if is_unseen && !mutant::is_active(Mutant::OffNeedNotLast) {
            FLICKER
        } else {
            Duration(0)
        };
        if mutant::is_active(Mutant::OutletOffCountsAtOnce) {
            return outlasts_wrong_readings;
        }
        outlasts_wrong_readings.max(self.device.min_off_time)
    }

    /// When the wanted state has to be read again. `None`: this reading is enough. `before` is the previous reading since the order.
    fn confirm_at(&mut self, before: Option<Reading>, was_on: bool, asked: Time, now: Time) -> Option<Time> {
        if self.goal == Goal::On || !(self.is_power() || self.device.doubted) {
            return None;
        }
        let is_seen = before.is_none() && (was_on || self.device.has_read_off || self.device.verifies);
        let lasts = self.off_must_last(!is_seen);
        let (since, lasts) = *self.off_since.get_or_insert((now, lasts));
        let is_second = before == Some(Reading::Off)
            || (before.is_none() && self.device.verifies)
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
        self.state = State::Reached(OffReading { device, attempt, already_off, answered_at, read_at });
    }

    fn go(&mut self, step: Step, at: Time) {
        self.state = State::Going { step, flight: Flight::Due(at) };
    }

    /// One try is over.
    fn fail(&mut self, setback: Setback, now: Time) {
        self.tries = self.tries.saturating_add(1);
        if self.tries < self.device.retries.max(1) {
            self.go(self.first_step(), now.after(TRY_PAUSE));
        } else {
            self.state = State::Failed(setback);
        }
    }

    fn note_unanswered(&mut self, step: Step, flight: Flight, now: Time) {
        if step == Step::Switch && matches!(flight, Flight::Sent { .. }) {
            let settled = now.after(self.device.deadline.times(SETTLE_DEADLINES));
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
pub fn may_have_acted(failure: &Failure) -> bool {
    match failure {
        Failure::NoAnswer { .. }
        | Failure::Unreachable { .. }
        | Failure::Garbage { .. }
        | Failure::Cancelled => true,
        Failure::LoginRefused { .. }
        | Failure::PrivilegeTooLow { .. }
        | Failure::WrongIdentity { .. }
        | Failure::NoCommonCipher { .. }
        | Failure::NotReserved { .. }
        | Failure::NotSent { .. }
        | Failure::Refused { .. } => false,
    }
}

#[cfg(test)]
mod tests;
