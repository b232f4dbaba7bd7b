//! Decides when the periodic check of a guest runs a trial start, and when a failed trial is reported.
//!
//! A *trial start* briefly creates a paused copy of the guest to test its definition. A failed trial does not
//! prove that a real start would fail. So if the guest is down and no other host can start it, the failure is
//! withheld and this host gets to try.

use std::time::{Duration, Instant};

use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestKeeper;
use crate::trial_start::{IfBusy, TrialResult, TrialStart};

/// A trial competes with real guests for the processor and for ports, so none runs this soon after a real
/// start.
const DELAY_AFTER_REAL_START: Duration = Duration::from_secs(10);

/// How long a new workload is not considered down. Until all hosts have the new configuration, it only
/// appears to be down.
const NEW_WORKLOAD_GRACE_PERIOD: Duration = Duration::from_secs(30);

pub(super) struct TrialSchedule {
    due_trial: Option<TrialStart>,
    /// The latest result, or `None` if this process has had none yet.
    result: Option<TrialResult>,
    /// The end of [`NEW_WORKLOAD_GRACE_PERIOD`]. `None` once that time has passed or the guest has been seen
    /// running.
    grace_period_ends_at: Option<Instant>,
    /// Whether the guest went down with no other host able to start it. This lasts until the guest runs or is
    /// stopped.
    is_last_resort: bool,
}

impl TrialSchedule {
    pub(super) fn new() -> Self {
        Self {
            due_trial: None,
            result: None,
            grace_period_ends_at: Some(Instant::now() + NEW_WORKLOAD_GRACE_PERIOD),
            is_last_resort: false,
        }
    }

    /// Returns a warning that the guest may fail to start: `other_warning` if there is one, or else the
    /// message of a failed trial. Returns `None` if this host is the guest's last resort. This also schedules
    /// a trial if one is due. `guest` is `None` if no trial is needed.
    pub(super) fn start_failure(
        &mut self,
        guest: Option<&GuestDefinition>,
        other_warning: Option<String>,
        workload: &str,
        keeper: &GuestKeeper,
    ) -> Option<String> {
        let cluster = lock(&keeper.cluster_view);
        let can_start_elsewhere = cluster.down_workloads.get(workload).copied();
        self.grace_period_ends_at
            .take_if(|until| cluster.running.contains(workload) || *until <= Instant::now());
        drop(cluster);
        self.is_last_resort = self.grace_period_ends_at.is_none()
            && can_start_elsewhere.is_some_and(|can_start| self.is_last_resort || !can_start);

        self.due_trial = None;
        match guest.and_then(TrialStart::for_definition) {
            None if guest.is_none() && self.result.is_none() => return None,
            None => self.result = Some(TrialResult::Passed),
            Some(trial) => match trial.cached_result() {
                Some(result) => self.result = Some(result),
                None => {
                    self.result.get_or_insert_with(|| trial.last_result_of_guest());
                    let is_down = can_start_elsewhere.is_some();
                    if !is_down {
                        self.due_trial = Some(trial);
                    }
                }
            },
        }
        if self.is_last_resort {
            None
        } else {
            other_warning.or(self.result.clone().and_then(TrialResult::into_failure))
        }
    }

    /// Runs the scheduled trial, and returns whether there is a new result.
    pub(super) fn run_if_due(&mut self, keeper: &GuestKeeper) -> bool {
        let follows_real_start =
            lock(&keeper.last_start).is_some_and(|last_start| last_start.elapsed() <= DELAY_AFTER_REAL_START);
        let Some(trial) = self.due_trial.take() else { return false };
        if follows_real_start {
            return false;
        }
        let Some(result) = trial.run(IfBusy::Skip) else { return false };
        self.result = Some(result);
        true
    }
}
