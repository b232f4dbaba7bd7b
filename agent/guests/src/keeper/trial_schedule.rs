//! When the regular check lets libvirt try a guest, and when its failure counts.

use std::time::Duration;

use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestKeeper;
use crate::trial_start::{TrialFailure, TrialStart};

/// A trial takes the processor and the ports of a guest, so none begins so soon after a real start.
const START_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct TrialSchedule {
    due: Option<TrialStart>,
    /// The last result. It counts until there is a newer one.
    doubt: TrialFailure,
    /// The guest is down, and no other host could start it. So this host tries, until the guest runs or is stopped.
    is_last_chance: bool,
}

impl TrialSchedule {
    /// What speaks against the start of this definition. `None` for `guest`: no trial is needed.
    pub(super) fn start_failure(
        &mut self,
        guest: Option<&GuestDefinition>,
        workload: &str,
        keeper: &GuestKeeper,
    ) -> TrialFailure {
        let attempt = guest.and_then(TrialStart::for_definition);
        let known = attempt.as_ref().map_or(Some(None), TrialStart::cached_result);
        let has_other_host = lock(&keeper.cluster_view).down_with_can_start_elsewhere.get(workload).copied();
        self.due = attempt.filter(|_| known.is_none() && has_other_host.is_none());
        self.doubt = known.unwrap_or(self.doubt.take());
        self.is_last_chance = has_other_host.is_some_and(|has_other| self.is_last_chance || !has_other);
        self.doubt.clone().filter(|_| !self.is_last_chance)
    }

    /// Returns whether there is a new result.
    pub(super) fn run_if_due(&mut self, keeper: &GuestKeeper) -> bool {
        let is_calm = lock(&keeper.last_start).is_none_or(|last| last.elapsed() > START_DELAY);
        let result = self.due.take().filter(|_| is_calm).and_then(|attempt| attempt.run(false));
        result.map(|doubt| self.doubt = doubt).is_some()
    }
}
