//! Carries out the fence of one host, the *victim*, until it is proven to be cut off.
//!
//! A plan groups the victim's fence devices into *levels*. A [`Fence`] tries the levels in sequence. For the
//! current level, it sends each device an *order* (a command to switch) in parallel, and then reads the
//! devices back. If all devices report `off`, the fence produces a proof. If any device fails, the fence
//! moves on to the next level. One pass through the levels is a *run*, and a run without a proof is repeated
//! after a growing pause. After the proof, the fence can switch the devices on again.
//!
//! The caller decides whether to fence at all. A device that does not answer is never assumed to have
//! switched.

use std::collections::VecDeque;

use palisade_proto::{Duration, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::attempt::{AttemptEvent, AttemptState, DeviceAttempt, POWER_ON_TIMEOUT_FACTOR, SwitchGoal};
use crate::{
    AfterFence, AttemptFailure, DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse,
    FencePlan, FenceProof, LadderOrder, PlannedDevice,
};

/// The pause after the first run that ends without a proof.
pub const FIRST_RUN_PAUSE: Duration = Duration::secs(1);
/// The longest pause between runs. The pause doubles after each run until it reaches this limit.
pub const MAX_RUN_PAUSE: Duration = Duration::secs(60);

/// An event of a fence, which the caller collects with [`Fence::poll_outcome`].
#[derive(Debug, PartialEq, Eq)]
#[must_use = "record the outcome of the fence. If the outcome is a proof, let the workloads of the fenced host start elsewhere"]
pub enum FenceOutcome {
    /// The victim is cut off. The fence sends no further commands unless [`Fence::begin_restore`] is called.
    Proven(FenceProof),
    /// A device acknowledged the order, but could not be read back. This is not a proof, so the fence
    /// continues.
    AcknowledgedUnverified {
        /// The device that acknowledged the order.
        device: DeviceId,
    },
    /// SAFE-8: the order was held back, because the victim may be running and
    /// [`crate::FenceStartMode::OnlyIfOff`] applies. The cluster uses that mode, for example, when it has
    /// reached its limit on fences (the *budget*). The fence keeps reading the device, and reports this again
    /// only when the reading changes.
    WithheldByBudget {
        /// The device that was read.
        device: DeviceId,
        /// The state that the device reported.
        reading: DeviceReading,
    },
    /// The device belongs to another host, and is not used again in this fence. The caller should raise an
    /// alarm.
    WrongIdentity {
        /// The misconfigured device.
        device: DeviceId,
        /// The error, which contains the expected and the reported identity.
        error: DeviceError,
    },
    /// A level has failed in this run. The fence continues with the next level, if there is one and time
    /// remains.
    LevelFailed {
        /// The index of the level.
        level: usize,
        /// The devices that did not reach `off`, each with the reason.
        failures: Vec<(DeviceId, AttemptFailure)>,
    },
    /// A run has ended without a proof. The caller should raise an alarm.
    Exhausted {
        /// The reason why the run ended.
        reason: ExhaustionReason,
        /// When the next run begins, or `None` if no further run could succeed.
        retry_at: Option<Time>,
    },
    /// A device was switched on again, and reads `on`.
    AccessRestored {
        /// The device that was switched on.
        device: DeviceId,
    },
    /// A device could not be switched on again, so the host stays cut off. The caller should raise an alarm.
    AccessNotRestored {
        /// The device that failed.
        device: DeviceId,
        /// The reason for the failure.
        failure: AttemptFailure,
    },
}

/// Why a run ended without a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ExhaustionReason {
    /// Each level was tried, and each one failed.
    EveryLevelFailed,
    /// The run's time limit was reached.
    OrderDeadline,
    /// The victim has no devices, or each level contains a device that belongs to another host.
    NothingToTry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Phase {
    /// The devices of `level` are being switched off, in a run that must finish by `deadline`.
    Cutting {
        level: usize,
        #[serde(rename = "ends")]
        deadline: Time,
    },
    /// The last run has failed. The next one begins at `until`, or never if that is `None`.
    #[serde(rename = "Resting")]
    Paused { until: Option<Time> },
    /// The proof has been produced, and the devices are off.
    Proven,
    /// The devices are being switched on again.
    Restoring,
    /// Every device has either been switched on again, or has failed to switch on.
    Done,
}

/// A fence in progress. The caller must poll it until it is done, or end it with [`Fence::abandon`].
#[derive(Debug, Serialize, Deserialize)]
#[must_use = "a running fence must be continued to its end, or abandoned explicitly"]
pub struct Fence {
    victim: Incarnation,
    plan: FencePlan,
    phase: Phase,
    /// The pause that will follow the next failed run.
    #[serde(rename = "rest")]
    run_pause: Duration,
    /// The attempts to switch the devices off, grouped by level as in the plan.
    levels: Vec<Vec<DeviceAttempt>>,
    /// The attempts to switch the devices on again.
    restoring: Vec<DeviceAttempt>,
    /// The outcomes that the caller has not collected yet. The caller collects them after each input, so the
    /// queue is empty whenever the fence is serialised.
    #[serde(skip)]
    outcomes: VecDeque<FenceOutcome>,
}

/// Describes which commands of an abandoned fence may still take effect, and until when.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "cancel the orders that have been sent and not answered"]
pub struct AbandonedFence {
    /// The incarnation that was being fenced.
    pub victim: Incarnation,
    /// The devices with an unanswered command, which the caller must cancel.
    pub in_flight: Vec<DeviceId>,
    /// The time after which no unanswered order can take effect.
    pub settles_at: Time,
}

impl Fence {
    /// Starts a fence against `victim`, which is one *incarnation* of a host: the period from joining the
    /// cluster until rebooting or leaving.
    ///
    /// The proof applies only to that incarnation, even if the host has rebooted and rejoined by the time a
    /// device answers.
    pub fn new(victim: Incarnation, plan: FencePlan, now: Time) -> Self {
        let deadline = now.after(plan.max_run_duration());
        let mut fence = Self::with_phase(victim, plan, Phase::Cutting { level: 0, deadline }, now);
        fence.advance(now);
        fence
    }

    fn with_phase(victim: Incarnation, plan: FencePlan, phase: Phase, now: Time) -> Self {
        let deadline = now.after(plan.max_run_duration());
        let goal = SwitchGoal::Off(plan.start_mode);
        let new_attempt = |device: &PlannedDevice| DeviceAttempt::new(*device, goal, 0, now, deadline);
        let levels =
            plan.levels.iter().map(|level| level.devices.iter().map(new_attempt).collect()).collect();
        Self {
            victim,
            plan,
            phase,
            run_pause: FIRST_RUN_PAUSE,
            levels,
            restoring: Vec::new(),
            outcomes: VecDeque::new(),
        }
    }

    /// Returns the incarnation that is being fenced.
    #[must_use]
    pub fn victim(&self) -> Incarnation {
        self.victim
    }

    /// Whether the fence has produced its proof.
    #[must_use]
    pub fn has_proven(&self) -> bool {
        match self.phase {
            Phase::Proven | Phase::Restoring | Phase::Done => true,
            Phase::Cutting { .. } | Phase::Paused { .. } => false,
        }
    }

    /// Whether the fence has produced its proof, and is not switching any device on again.
    #[must_use]
    pub fn is_done(&self) -> bool {
        match self.phase {
            Phase::Proven | Phase::Done => true,
            Phase::Cutting { .. } | Phase::Paused { .. } | Phase::Restoring => false,
        }
    }

    /// Returns the next command that is due. Call this until it returns `None`.
    ///
    /// Before sending an order, the caller must record the order in the journal (SAFE-5), and check that the
    /// local host still has a quorum (SAFE-2). If either fails, the caller calls [`Fence::withdraw`] instead.
    pub fn poll_order(&mut self, now: Time) -> Option<LadderOrder> {
        self.handle_time(now);
        self.active_attempts().iter_mut().find_map(|attempt| attempt.poll_order(now))
    }

    /// Withdraws the last command for `device`, which the caller has not sent. The command is due again after
    /// a pause.
    pub fn withdraw(&mut self, device: DeviceId, now: Time) {
        if let Some(attempt) = self.active_attempts().iter_mut().find(|attempt| attempt.id() == device) {
            attempt.withdraw(now);
        }
    }

    /// Applies a device's answer to a command. An answer that does not belong to the device's current command
    /// is ignored, except for the report that an order was never sent.
    pub fn handle_answer(
        &mut self,
        device: DeviceId,
        command: DeviceCommand,
        attempt: u32,
        answer: Result<DeviceResponse, DeviceError>,
        now: Time,
    ) {
        if matches!(answer, Err(DeviceError::NotSent { .. })) {
            for device_attempt in
                self.levels.iter_mut().flatten().filter(|device_attempt| device_attempt.id() == device)
            {
                device_attempt.forget_unsent_order(attempt);
            }
        }
        let Some(device_attempt) =
            self.active_attempts().iter_mut().find(|device_attempt| device_attempt.id() == device)
        else {
            return;
        };
        if let Some(event) = device_attempt.handle_answer(command, attempt, answer, now) {
            self.report_event(device, event);
        }
        self.handle_time(now);
    }

    /// Notes that `device` has reported `on` to a reading that may not belong to this fence, such as a
    /// periodic test. SAFE-4: an `off` from before the fence was then wrong, and confirms no later one.
    pub fn handle_on_reading(&mut self, device: DeviceId) {
        for attempt in self.levels.iter_mut().flatten().filter(|attempt| attempt.id() == device) {
            attempt.forget_earlier_off();
        }
    }

    /// Processes the deadlines of commands, runs and pauses. [`Fence::poll_order`] calls this too.
    pub fn handle_time(&mut self, now: Time) {
        if let Phase::Paused { until: Some(until) } = self.phase
            && now >= until
        {
            self.begin_run(now);
        }
        let timeout_events: Vec<(DeviceId, AttemptEvent)> = self
            .active_attempts()
            .iter_mut()
            .filter_map(|attempt| attempt.handle_time(now).map(|event| (attempt.id(), event)))
            .collect();
        for (device, event) in timeout_events {
            self.report_event(device, event);
        }
        self.advance(now);
    }

    /// Returns the oldest outcome that the caller has not collected yet.
    pub fn poll_outcome(&mut self) -> Option<FenceOutcome> {
        self.outcomes.pop_front()
    }

    /// Returns when [`Fence::poll_order`] or [`Fence::handle_time`] must be called next.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Time> {
        match self.phase {
            Phase::Cutting { level, deadline } => {
                let attempts = self.levels.get(level).map(Vec::as_slice).unwrap_or_default();
                attempts.iter().filter_map(DeviceAttempt::next_wakeup).chain([deadline]).min()
            }
            Phase::Paused { until } => until,
            Phase::Restoring => self.restoring.iter().filter_map(DeviceAttempt::next_wakeup).min(),
            Phase::Proven | Phase::Done => None,
        }
    }

    /// Creates a fence that only switches all devices of the plan on, for a host that an earlier fence may
    /// have cut off.
    pub fn for_restore(host: Incarnation, plan: FencePlan, now: Time) -> Self {
        let mut fence = Self::with_phase(host, plan, Phase::Restoring, now);
        let deadline = now.after(fence.plan.max_run_duration().times(POWER_ON_TIMEOUT_FACTOR));
        // The levels are restored in reverse order.
        let devices = fence.plan.levels.iter().rev().flat_map(|level| &level.devices);
        fence.restoring =
            devices.map(|device| DeviceAttempt::new(*device, SwitchGoal::On, 0, now, deadline)).collect();
        fence.advance(now);
        fence
    }

    /// Begins to switch the devices on again, and returns whether the restore has started. This requires a
    /// proof, and a plan with [`AfterFence::SwitchBackOn`]. The caller decides whether the host may return.
    ///
    /// If an earlier order to switch off got no answer, the first command is delayed until that order can no
    /// longer take effect.
    pub fn begin_restore(&mut self, now: Time) -> bool {
        if self.phase != Phase::Proven || self.plan.after_off == AfterFence::StayOff {
            return false;
        }
        let start_at = self.settles_at().max(now);
        let deadline = start_at.after(self.plan.max_run_duration().times(POWER_ON_TIMEOUT_FACTOR));
        // Every device that was used is switched on, including those of a level that failed.
        let used_attempts =
            self.levels.iter().flatten().filter(|off_attempt| off_attempt.attempt_number() > 0);
        self.restoring = used_attempts
            .filter_map(|off_attempt| {
                let planned_devices = self.plan.levels.iter().flat_map(|level| &level.devices);
                let device = planned_devices.copied().find(|device| device.id == off_attempt.id())?;
                Some(DeviceAttempt::new(
                    device,
                    SwitchGoal::On,
                    off_attempt.attempt_number(),
                    start_at,
                    deadline,
                ))
            })
            .collect();
        self.phase = Phase::Restoring;
        self.advance(now);
        true
    }

    /// Returns the time after which no unanswered order of this fence can take effect. The time is in the
    /// past if there was no such order.
    #[must_use]
    pub fn settles_at(&self) -> Time {
        let attempts = self.levels.iter().flatten().chain(&self.restoring);
        attempts.map(DeviceAttempt::settles_at).fold(Time(0), Time::max)
    }

    /// Ends the fence early, for example because the victim was proven dead in another way. An order in
    /// flight counts as unanswered.
    pub fn abandon(mut self, now: Time) -> AbandonedFence {
        let attempts = self.active_attempts();
        let in_flight = attempts
            .iter()
            .filter(|attempt| attempt.has_command_in_flight())
            .map(DeviceAttempt::id)
            .collect();
        for attempt in attempts {
            attempt.stop(now);
        }
        AbandonedFence { victim: self.victim, in_flight, settles_at: self.settles_at() }
    }

    /// Combines the latest readings of all devices: `On` if any device is on, otherwise `Unknown` if any is
    /// unknown, otherwise `Off`. Returns `None` if no device has been read yet.
    #[must_use]
    pub fn last_reading(&self) -> Option<DeviceReading> {
        let readings = || self.levels.iter().flatten().filter_map(DeviceAttempt::last_reading);
        [DeviceReading::On, DeviceReading::Unknown, DeviceReading::Off]
            .into_iter()
            .find(|candidate| readings().any(|reading| reading == *candidate))
    }

    /// Returns when the next run begins, if the fence is pausing after a failed one.
    #[must_use]
    pub fn retry_at(&self) -> Option<Time> {
        match self.phase {
            Phase::Paused { until } => until,
            Phase::Cutting { .. } | Phase::Proven | Phase::Restoring | Phase::Done => None,
        }
    }

    /// Returns whether this fence may have switched off a device that was not off already. SAFE-8: the
    /// cluster allows only a limited number of such fences in a short time. This can be true before there is
    /// a proof.
    #[must_use]
    pub fn may_have_cut(&self) -> bool {
        self.plan.follows_earlier_off || self.levels.iter().flatten().any(DeviceAttempt::may_have_switched)
    }

    fn active_attempts(&mut self) -> &mut [DeviceAttempt] {
        match self.phase {
            Phase::Cutting { level, .. } => {
                self.levels.get_mut(level).map(Vec::as_mut_slice).unwrap_or_default()
            }
            Phase::Restoring => &mut self.restoring,
            Phase::Paused { .. } | Phase::Proven | Phase::Done => &mut [],
        }
    }

    fn report_event(&mut self, device: DeviceId, event: AttemptEvent) {
        self.outcomes.push_back(match event {
            AttemptEvent::WithheldByBudget { reading } => FenceOutcome::WithheldByBudget { device, reading },
            AttemptEvent::AcknowledgedUnverified => FenceOutcome::AcknowledgedUnverified { device },
            AttemptEvent::WrongIdentity(error) => FenceOutcome::WrongIdentity { device, error },
        });
    }

    fn begin_run(&mut self, now: Time) {
        let deadline = now.after(self.plan.max_run_duration());
        for attempt in self.levels.iter_mut().flatten() {
            attempt.begin_run(now, deadline);
        }
        self.phase = Phase::Cutting { level: 0, deadline };
    }

    /// Moves to the next level or phase if the devices of the current one have finished.
    fn advance(&mut self, now: Time) {
        match self.phase {
            Phase::Cutting { level, deadline } => self.advance_cutting(level, deadline, now),
            Phase::Restoring => self.advance_restoring(),
            Phase::Paused { .. } | Phase::Proven | Phase::Done => {}
        }
    }

    fn advance_cutting(&mut self, mut level: usize, deadline: Time, now: Time) {
        while let Some(attempts) = self.levels.get_mut(level) {
            let readings: Vec<_> = attempts.iter().filter_map(DeviceAttempt::off_reading).collect();
            // SAFE-4: a proof requires that every device of the level has reported `off` after answering the
            // order.
            if !attempts.is_empty() && readings.len() == attempts.len() {
                let proof = FenceProof::from_off_readings(
                    self.victim,
                    self.plan.effect,
                    readings,
                    self.may_have_cut(),
                    now,
                );
                self.outcomes.push_back(FenceOutcome::Proven(proof));
                self.phase = Phase::Proven;
                return;
            }
            let has_failed =
                attempts.is_empty() || attempts.iter().any(|attempt| attempt.failure().is_some());
            if !has_failed && now < deadline {
                self.phase = Phase::Cutting { level, deadline };
                return;
            }

            for attempt in attempts.iter_mut() {
                attempt.stop(now);
            }
            let failures =
                attempts.iter().filter_map(|attempt| Some((attempt.id(), attempt.failure()?))).collect();
            self.outcomes.push_back(FenceOutcome::LevelFailed { level, failures });
            if now >= deadline {
                self.end_run(ExhaustionReason::OrderDeadline, now);
                return;
            }
            level += 1;
            for attempt in self.levels.get_mut(level).into_iter().flatten() {
                attempt.begin_run(now, deadline);
            }
        }
        self.end_run(ExhaustionReason::EveryLevelFailed, now);
    }

    fn end_run(&mut self, reason: ExhaustionReason, now: Time) {
        let can_never_succeed = |attempts: &Vec<DeviceAttempt>| {
            attempts.is_empty() || attempts.iter().any(DeviceAttempt::is_wrong_device)
        };
        if self.levels.iter().all(can_never_succeed) {
            self.phase = Phase::Paused { until: None };
            self.outcomes.push_back(FenceOutcome::Exhausted {
                reason: ExhaustionReason::NothingToTry,
                retry_at: None,
            });
            return;
        }
        let until = Some(now.after(self.run_pause));
        self.run_pause = self.run_pause.times(2).min(MAX_RUN_PAUSE);
        self.phase = Phase::Paused { until };
        self.outcomes.push_back(FenceOutcome::Exhausted { reason, retry_at: until });
    }

    fn advance_restoring(&mut self) {
        if self.restoring.iter().any(|attempt| matches!(attempt.state(), AttemptState::InProgress { .. })) {
            return;
        }
        for attempt in &self.restoring {
            let device = attempt.id();
            self.outcomes.push_back(match attempt.failure() {
                None => FenceOutcome::AccessRestored { device },
                Some(failure) => FenceOutcome::AccessNotRestored { device, failure },
            });
        }
        self.phase = Phase::Done;
    }
}

impl DeviceAttempt {
    fn off_reading(&self) -> Option<crate::OffReading> {
        match self.state() {
            AttemptState::GoalReached(reading) => Some(reading.clone()),
            AttemptState::InProgress { .. } | AttemptState::Failed(_) | AttemptState::WrongDevice(_) => None,
        }
    }

    fn failure(&self) -> Option<AttemptFailure> {
        match self.state() {
            AttemptState::Failed(failure) => Some(failure.clone()),
            AttemptState::WrongDevice(error) => Some(AttemptFailure::Failed(error.clone())),
            AttemptState::InProgress { .. } | AttemptState::GoalReached(_) => None,
        }
    }

    fn is_wrong_device(&self) -> bool {
        matches!(self.state(), AttemptState::WrongDevice(_))
    }
}

#[cfg(test)]
mod tests;
