//! Evaluates a fence device's answers, and decides which command to send next.
//!
//! Each *try* to switch a device consists of an optional reading, the *order* (the command to switch), and
//! *read-backs* (readings that confirm the new state).
//!
//! Most of the rules here guard against a false `off`. A BMC (a server's management controller) can report
//! `off` for a moment while its host runs, and a host's power supply keeps it running for a moment after its
//! outlet is switched off. A power device therefore has to read `off` at least twice in a row, and often for
//! a minimum time, before the goal counts as reached.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time};

use super::{
    AttemptEvent, AttemptFailure, AttemptState, AttemptStep, CommandDispatch, DeviceAttempt,
    FIRST_READ_BACK_PAUSE, MAX_FALSE_OFF_DURATION, MAX_POWER_OFF_READ_BACK_PAUSE, MAX_READ_BACK_PAUSE,
    ONLY_IF_OFF_POLL_INTERVAL, ReadBack, SECOND_READING_DELAY, SwitchGoal, may_have_acted,
};
use crate::{DeviceError, DeviceReading, DeviceResponse, FenceStartMode, OffReading};

type DeviceAnswer = Result<DeviceResponse, DeviceError>;

impl DeviceAttempt {
    /// Applies the answer to the current step's command.
    pub(super) fn apply_answer(&mut self, answer: DeviceAnswer, now: Time) -> Option<AttemptEvent> {
        let AttemptState::InProgress { step, dispatch } = self.state else { return None };
        if let Err(error @ DeviceError::WrongIdentity { .. }) = &answer {
            self.state = AttemptState::WrongDevice(error.clone());
            return Some(AttemptEvent::WrongIdentity(error.clone()));
        }
        let (CommandDispatch::Sent { at: sent_at, .. } | CommandDispatch::Due(sent_at)) = dispatch;
        match step {
            AttemptStep::ReadBeforeSwitch => self.handle_reading_before_switch(answer, sent_at, now),
            AttemptStep::Switch => {
                if answer.as_ref().is_err_and(may_have_acted) {
                    self.record_unanswered_order(step, dispatch, now);
                }
                // A device that cannot be reached is read before it gets the next order.
                self.must_read_first |= matches!(answer, Err(DeviceError::NotSent { .. }));
                self.handle_switch_answer(answer, now);
                self.has_just_answered = false;
                None
            }
            AttemptStep::ReadBack { progress } => self.handle_read_back(progress, answer, sent_at, now),
        }
    }

    /// Records that the device has reported `on`. The device is evidently working normally, so a later `off`
    /// does not have to be confirmed after `SECOND_READING_DELAY`.
    fn record_on_reading(&mut self) {
        self.device.needs_second_reading = false;
        // SAFE-4: the host is on now, so any `off` from before the fence was wrong or is outdated. That
        // reading must not count as confirmation of a later `off`.
        self.device.read_off_before_fence = false;
    }

    /// Returns how long the device must keep reading `off`. `may_be_false_off` is true if no other evidence
    /// confirms the device's first `off`.
    fn required_off_duration(&self, may_be_false_off: bool) -> Duration {
        let false_off_margin = if self.device.needs_second_reading {
            SECOND_READING_DELAY
        } else if may_be_false_off && !mutant::is_active(Mutant::OmitFalseOffMargin) {
            MAX_FALSE_OFF_DURATION
        } else {
            Duration(0)
        };
        if mutant::is_active(Mutant::IgnoreOutletMinOffTime) {
            return false_off_margin;
        }
        false_off_margin.max(self.device.min_off_time)
    }
}

// Step 1: the reading before the order.
impl DeviceAttempt {
    fn handle_reading_before_switch(
        &mut self,
        answer: DeviceAnswer,
        sent_at: Time,
        now: Time,
    ) -> Option<AttemptEvent> {
        self.has_just_answered = answer.is_ok();
        let reading = match answer {
            Ok(response) => {
                self.must_read_first = false;
                extract_reading(&response).unwrap_or(DeviceReading::Unknown)
            }
            Err(error) if self.failed_reading_ends_try() => {
                self.count_extra_failed_tries(now.since(sent_at));
                self.fail_try(AttemptFailure::Failed(error), now);
                return None;
            }
            Err(_) => DeviceReading::Unknown,
        };
        let previous_reading = self.last_reading.replace(reading);
        if reading == DeviceReading::Off {
            self.handle_off_before_switch(now);
            return None;
        }
        if reading == DeviceReading::On {
            self.record_on_reading();
        }
        self.off_streak = None;
        if self.goal != SwitchGoal::Off(FenceStartMode::OnlyIfOff) {
            self.schedule(AttemptStep::Switch, now);
            return None;
        }

        // The host may be running, and this fence is not allowed to cut it off.
        self.device.read_off_before_fence = false;
        self.schedule(AttemptStep::ReadBeforeSwitch, now.after(ONLY_IF_OFF_POLL_INTERVAL));
        if previous_reading == Some(reading) {
            None
        } else {
            Some(AttemptEvent::WithheldByBudget { reading })
        }
    }

    fn failed_reading_ends_try(&self) -> bool {
        match self.goal {
            SwitchGoal::Off(FenceStartMode::OnlyAfterReading) => true,
            // This mode keeps polling after a failed reading, because it sends no order until the device
            // reports `off`.
            SwitchGoal::Off(FenceStartMode::OnlyIfOff) => false,
            SwitchGoal::Off(FenceStartMode::CutAtOnce | FenceStartMode::ReadFirst) | SwitchGoal::On => {
                self.must_read_first
            }
        }
    }

    /// Counts a slow, failed reading as several failed tries: one for each `answer_timeout` that it took.
    /// Otherwise, a device that hangs would delay the fence by the long `slow_reading_timeout` once per try.
    /// The caller counts one of these tries with [`Self::fail_try`], so this function adds only the rest.
    fn count_extra_failed_tries(&mut self, waited: Duration) {
        if self.device.slow_reading_timeout <= self.device.answer_timeout {
            return;
        }
        let timeout_ms = self.device.answer_timeout.0.max(1);
        let rounded_timeouts = waited.0.saturating_add(timeout_ms / 2) / timeout_ms;
        let tries = u32::try_from(rounded_timeouts).unwrap_or(u32::MAX);
        self.failed_tries = self.failed_tries.saturating_add(tries.saturating_sub(1));
    }

    fn handle_off_before_switch(&mut self, now: Time) {
        let may_be_false_off = self.switches_power() && !self.device.read_off_before_fence;
        let is_first_off = self.off_streak.is_none();
        if is_first_off {
            self.off_streak = Some((now, self.required_off_duration(may_be_false_off)));
        }
        let must_confirm_off = match self.goal {
            // This mode must never power off a running host. If it trusted a single `off` that was false, it
            // would send the order while the host is running.
            SwitchGoal::Off(FenceStartMode::OnlyIfOff) => {
                !mutant::is_active(Mutant::SendOrderAfterSingleOffReading)
            }
            // If the host was already off before the order, it is not powered on again after the fence, and
            // does not count against the cluster's limit on fences. A single false `off` must not cause a
            // running host to be treated that way.
            SwitchGoal::Off(FenceStartMode::ReadFirst | FenceStartMode::OnlyAfterReading) => true,
            SwitchGoal::Off(FenceStartMode::CutAtOnce) | SwitchGoal::On => false,
        };
        if is_first_off && may_be_false_off && must_confirm_off {
            self.schedule(AttemptStep::ReadBeforeSwitch, now.after(MAX_FALSE_OFF_DURATION));
        } else {
            self.schedule(AttemptStep::Switch, now);
        }
    }
}

// Step 2: the order.
impl DeviceAttempt {
    fn handle_switch_answer(&mut self, answer: DeviceAnswer, now: Time) {
        match answer {
            Ok(response @ (DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState)) => {
                let was_already_in_state = response == DeviceResponse::AlreadyInState;
                self.begin_read_back(was_already_in_state, now);
            }
            Ok(response @ (DeviceResponse::Reading(_) | DeviceResponse::PathVerified(_))) => {
                self.fail_try(AttemptFailure::UnexpectedResponse(response), now);
            }
            Err(error) => self.fail_try(AttemptFailure::Failed(error), now),
        }
    }

    fn begin_read_back(&mut self, was_already_in_state: bool, now: Time) {
        if !was_already_in_state && self.last_reading != Some(self.goal.target_reading()) {
            self.has_switched = true;
        }
        if !was_already_in_state && self.device.min_off_time > Duration(0) {
            // SAFE-4: the outlet may have been on since its last reading, so `min_off_time` starts again.
            self.off_streak = None;
        }
        let read_back = ReadBack {
            was_already_in_state,
            answered_at: now,
            switch_deadline: now.after(self.switch_timeout()),
            pause: FIRST_READ_BACK_PAUSE,
            last_reading: None,
            was_on: self.last_reading == Some(DeviceReading::On),
        };
        if mutant::is_active(Mutant::AcceptAcknowledgementAsProof) {
            self.reach_goal(&read_back, now);
        } else {
            self.schedule(AttemptStep::ReadBack { progress: read_back }, now);
        }
    }
}

// Step 3: the readings after the order.
impl DeviceAttempt {
    fn handle_read_back(
        &mut self,
        mut read_back: ReadBack,
        answer: DeviceAnswer,
        sent_at: Time,
        now: Time,
    ) -> Option<AttemptEvent> {
        let reading = answer.as_ref().ok().and_then(extract_reading);
        let previous_reading = read_back.last_reading;
        read_back.last_reading = reading.or(previous_reading);
        self.last_reading = reading.or(self.last_reading);
        match reading {
            Some(DeviceReading::On) => self.record_on_reading(),
            Some(DeviceReading::Off | DeviceReading::Unknown) => {}
            // A BMC that does not answer may be restarting, and may then report a false `off`.
            None => self.device.needs_second_reading |= self.switches_power(),
        }
        if reading == Some(self.goal.target_reading()) {
            self.handle_target_reading(read_back, previous_reading, sent_at, now);
            None
        } else {
            self.handle_other_reading(read_back, reading, sent_at, now)
        }
    }

    fn handle_target_reading(
        &mut self,
        mut read_back: ReadBack,
        previous_reading: Option<DeviceReading>,
        sent_at: Time,
        now: Time,
    ) {
        if self.device.min_off_time > Duration(0) {
            // The device has switched in time, but now has to stay off for `min_off_time`. Extend the
            // deadline, so that a single failed reading during that wait does not end the try.
            let extended_deadline = now.after(self.switch_timeout()).after(MAX_READ_BACK_PAUSE);
            read_back.switch_deadline = read_back.switch_deadline.max(extended_deadline);
        }
        match self.next_confirmation_at(&read_back, previous_reading, sent_at, now) {
            Some(due_at) => self.schedule(AttemptStep::ReadBack { progress: read_back }, due_at),
            // SAFE-4: this reading was requested after the device had answered the order of the same attempt.
            None => self.reach_goal(&read_back, now),
        }
    }

    /// Returns when the target state has to be read again, or `None` if the current reading is enough.
    /// `previous_reading` is the preceding read-back, or `None` if this is the first successful one after the
    /// order.
    fn next_confirmation_at(
        &mut self,
        read_back: &ReadBack,
        previous_reading: Option<DeviceReading>,
        sent_at: Time,
        now: Time,
    ) -> Option<Time> {
        let needs_confirmation = self.switches_power() || self.device.needs_second_reading;
        if self.goal == SwitchGoal::On || !needs_confirmation {
            return None;
        }
        // The first `off` after the order is credible in three cases: the device reported `on` just before
        // the order, it already reported `off` before the fence, or it verifies its own commands.
        let is_first_reading = previous_reading.is_none();
        let is_credible = is_first_reading
            && (read_back.was_on || self.device.read_off_before_fence || self.device.verifies_own_commands);
        let required_duration = self.required_off_duration(!is_credible);
        let (off_since, required_duration) = *self.off_streak.get_or_insert((now, required_duration));
        let confirmable_at = off_since.after(required_duration);

        let has_enough_off_readings = previous_reading == Some(DeviceReading::Off)
            || (is_first_reading && self.device.verifies_own_commands)
            || mutant::is_active(Mutant::AcceptSingleOffReadingAsProof);
        // Compare `sent_at` rather than `now`, because the device may have sampled its state as soon as the
        // request was sent.
        let has_lasted_long_enough = required_duration == Duration(0) || sent_at >= confirmable_at;
        if has_enough_off_readings && has_lasted_long_enough {
            return None;
        }

        let pause = if self.switches_power() { Duration(required_duration.0 / 4) } else { required_duration };
        let next_at = now.after(pause);
        let round_trip = now.since(sent_at);
        // Only a reading that is sent at or after `confirmable_at` can confirm that the device is off. Do not
        // start an earlier reading that would still be in flight at that time, because the confirming reading
        // would have to wait for it.
        if next_at.after(round_trip) <= confirmable_at {
            Some(next_at)
        } else {
            Some(confirmable_at.max(now))
        }
    }

    /// Handles a read-back that does not show the target state. `reading` is `None` if the read failed.
    fn handle_other_reading(
        &mut self,
        mut read_back: ReadBack,
        reading: Option<DeviceReading>,
        sent_at: Time,
        now: Time,
    ) -> Option<AttemptEvent> {
        self.off_streak = None;
        // The host is on, even if an earlier reading said otherwise. The acknowledged order will therefore
        // cut it off, and counts as having switched the device.
        self.has_switched |= reading == Some(DeviceReading::On) && !read_back.was_already_in_state;

        let next_at = now.after(read_back.pause);
        // A slow reading that was requested before the deadline may show the device's state from that earlier
        // time. The device may have switched in time nevertheless, so read it again.
        let may_be_outdated = reading.is_some()
            && sent_at < read_back.switch_deadline
            && self.device.slow_reading_timeout > Duration(0)
            && now.since(sent_at) > self.device.answer_timeout;
        if next_at <= read_back.switch_deadline || may_be_outdated {
            let is_urgent = self.switches_power() && self.goal != SwitchGoal::On && reading.is_some();
            let max_pause = if is_urgent { MAX_POWER_OFF_READ_BACK_PAUSE } else { MAX_READ_BACK_PAUSE };
            read_back.pause = read_back.pause.times(2).min(max_pause);
            self.schedule(AttemptStep::ReadBack { progress: read_back }, next_at);
            return None;
        }

        // Do not retry a device that switches slowly. Waiting for its long `power_timeout` has already taken
        // the time that was meant for all of its tries.
        if self.switch_timeout() > self.device.answer_timeout {
            self.failed_tries = self.device.max_tries;
        }
        match read_back.last_reading {
            Some(last_reading) => {
                self.fail_try(AttemptFailure::Reads(last_reading), now);
                None
            }
            None => {
                self.fail_try(AttemptFailure::ReadBackFailed, now);
                Some(AttemptEvent::AcknowledgedUnverified)
            }
        }
    }

    fn reach_goal(&mut self, read_back: &ReadBack, read_at: Time) {
        self.state = AttemptState::GoalReached(OffReading {
            device: self.device.id,
            attempt: self.attempt,
            already_off: read_back.was_already_in_state,
            answered_at: read_back.answered_at,
            read_at,
        });
    }
}

fn extract_reading(response: &DeviceResponse) -> Option<DeviceReading> {
    match response {
        DeviceResponse::Reading(reading) => Some(*reading),
        DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::PathVerified(_) => {
            None
        }
    }
}
