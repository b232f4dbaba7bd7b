//! Decides when the periodic check of a guest runs a trial start, and when a failed trial is reported.
//!
//! A failed trial does not prove that a real start would fail. So if the guest is down and no other host can
//! start it, the failure is withheld and this host gets to try.

use std::time::{Duration, Instant};

use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestKeeper;
use crate::trial_start::{IfBusy, TrialResult, TrialStart};

/// A trial competes with real guests for the processor and for ports, so none runs this soon after a real
/// start.
const START_DELAY: Duration = Duration::from_secs(10);

/// A new workload looks like one that is down until all hosts have the new configuration.
const NEW_WORKLOAD_TIME: Duration = Duration::from_secs(30);

pub(super) struct TrialSchedule {
    due: Option<TrialStart>,
    /// The latest result, or `None` if this process has had none yet.
    result: Option<TrialResult>,
    /// Until this time, or until it is seen running, the guest is new and does not count as down.
    new_until: Option<Instant>,
    /// Whether the guest went down with no other host able to start it. This lasts until the guest runs or is
    /// stopped.
    is_last_chance: bool,
}

impl TrialSchedule {
    pub(super) fn new() -> Self {
        Self {
            due: None,
            result: None,
            new_until: Some(Instant::now() + NEW_WORKLOAD_TIME),
            is_last_chance: false,
        }
    }

    /// Returns a reason to doubt that the guest would start: the `other_doubt`, or else a failed trial. This
    /// also schedules a trial if one is due. `guest` is `None` if no trial is needed.
    pub(super) fn start_failure(
        &mut self,
        guest: Option<&GuestDefinition>,
        other_doubt: Option<String>,
        workload: &str,
        keeper: &GuestKeeper,
    ) -> Option<String> {
        let cluster = lock(&keeper.cluster_view);
        let can_start_elsewhere = cluster.down_with_can_start_elsewhere.get(workload).copied();
        self.new_until.take_if(|until| cluster.running.contains(workload) || *until <= Instant::now());
        drop(cluster);
        self.is_last_chance = self.new_until.is_none()
            && can_start_elsewhere.is_some_and(|can_start| self.is_last_chance || !can_start);

        self.due = None;
        match guest.and_then(TrialStart::for_definition) {
            None if guest.is_none() && self.result.is_none() => return None,
            None => self.result = Some(TrialResult::Passed),
            Some(trial) => match trial.cached_result() {
                Some(result) => self.result = Some(result),
                None => {
                    self.result.get_or_insert_with(|| trial.last_result_of_guest());
                    let is_down = can_start_elsewhere.is_some();
                    if !is_down {
                        self.due = Some(trial);
                    }
                }
            },
        }
        if self.is_last_chance {
            None
        } else {
            other_doubt.or(self.result.clone().and_then(TrialResult::into_failure))
        }
    }

    /// Runs the scheduled trial, and returns whether there is a new result.
    pub(super) fn run_if_due(&mut self, keeper: &GuestKeeper) -> bool {
        let follows_real_start =
            lock(&keeper.last_start).is_some_and(|last_start| last_start.elapsed() <= START_DELAY);
        let Some(trial) = self.due.take() else { return false };
        if follows_real_start {
            return false;
        }
        let Some(result) = trial.run(IfBusy::Skip) else { return false };
        self.result = Some(result);
        true
    }
}
