//! When the regular check lets libvirt try a guest, and when its failure counts.

use std::time::{Duration, Instant};

use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestKeeper;
use crate::trial_start::{TrialFailure, TrialStart};

/// A trial takes the processor and the ports of a guest, so none begins so soon after a real start.
const START_DELAY: Duration = Duration::from_secs(10);

/// A new workload looks like one that is down until all hosts have the new configuration.
const NEW_WORKLOAD_TIME: Duration = Duration::from_secs(30);

pub(super) struct TrialSchedule {
    due: Option<TrialStart>,
    /// The last result. It counts until there is a newer one. `None`: this process has had none yet.
    result: Option<TrialFailure>,
    /// Until when the guest does not count as down, unless it is seen running before that.
    new_until: Option<Instant>,
    /// The guest is down, and no other host could start it. So this host tries, until the guest runs or is stopped.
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

    /// What speaks against the start of this definition, without ruling it out: the `other_doubt`, or a failed trial. `None` for `guest`:
    /// no trial is needed.
    pub(super) fn start_failure(
        &mut self,
        guest: Option<&GuestDefinition>,
        other_doubt: Option<String>,
        workload: &str,
        keeper: &GuestKeeper,
    ) -> TrialFailure {
        let cluster = lock(&keeper.cluster_view);
        let has_other_host = cluster.down_with_can_start_elsewhere.get(workload).copied();
        self.new_until.take_if(|until| cluster.running.contains(workload) || *until <= Instant::now());
        drop(cluster);
        self.is_last_chance = self.new_until.is_none()
            && has_other_host.is_some_and(|has_other| self.is_last_chance || !has_other);

        self.due = None;
        match guest.and_then(TrialStart::for_definition) {
            None if guest.is_none() && self.result.is_none() => return None,
            None => self.result = Some(None),
            Some(trial) => match trial.cached_result() {
                Some(result) => self.result = Some(result),
                None => {
                    self.result.get_or_insert_with(|| trial.last_failure_of_guest());
                    self.due = has_other_host.is_none().then_some(trial);
                }
            },
        }
        if self.is_last_chance { None } else { other_doubt.or(self.result.clone().flatten()) }
    }

    /// Returns whether there is a new result.
    pub(super) fn run_if_due(&mut self, keeper: &GuestKeeper) -> bool {
        let is_calm = lock(&keeper.last_start).is_none_or(|last| last.elapsed() > START_DELAY);
        let result = self.due.take().filter(|_| is_calm).and_then(|attempt| attempt.run(false));
        result.map(|result| self.result = Some(result)).is_some()
    }
}
