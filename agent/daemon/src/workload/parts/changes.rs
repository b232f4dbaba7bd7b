//! Parts that a reload adds to a running workload, or removes from it. The parts before them are never stopped for that.
//!
//! Removed parts stop at once, and count as parts of the workload until they read as stopped (SAFE-1). Added parts start when the engine says
//! so, and do not count until then.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use palisade_os::sync::lock;
use tokio::time::Instant;

use super::{WorkloadPart, WorkloadParts, resulting_state, stop_in_reverse};
use crate::workload::driver::{SharedDriverState, StopSignal};
use crate::workload::{ObservedState, TaskError, WorkloadSpec};

/// The time between two attempts to start added parts. Each attempt is recorded in the journal.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct PartChanges {
    /// In the order of their start.
    pub(super) removed: Vec<Arc<WorkloadPart>>,
    /// The position of the first part that waits for its start, and the time of the next attempt.
    pub(super) added: Option<(usize, Instant)>,
}

/// Why added parts do not run.
pub(in crate::workload) enum AddPartsError {
    /// They read as stopped, and the workload runs as before.
    AddedPartsStopped(String),
    /// One of them may run.
    AddedPartsMayRun(TaskError),
}

impl WorkloadParts {
    /// The parts of `new` for a workload that runs with these parts, which are those of `old`.
    pub(in crate::workload) fn with_changed_spec(
        &self,
        old: &WorkloadSpec,
        new: &WorkloadSpec,
        host: &Arc<SharedDriverState>,
    ) -> Self {
        let pairs = old.parts.iter().zip(&new.parts);
        let same = pairs.take_while(|(old, new)| old.kind.starts_same_resource(&new.kind)).count();
        let (kept, mut removed) = (same.min(self.active_parts().len()), self.changes().removed.clone());
        // The parts that were removed earlier came later in the workload.
        removed.splice(..0, self.active_parts().iter().skip(kept).cloned());
        let parts = Self::new(new, host);
        let added = (kept < new.parts.len()).then(|| (kept, Instant::now()));
        *parts.changes() = PartChanges { removed, added };
        parts
    }

    pub(super) fn changes(&self) -> MutexGuard<'_, PartChanges> {
        lock(&self.changes)
    }

    /// The parts without those that wait for their first start.
    pub(super) fn active_parts(&self) -> &[Arc<WorkloadPart>] {
        self.first_added_index().and_then(|from| self.parts.get(..from)).unwrap_or(&self.parts)
    }

    pub(in crate::workload) fn has_removed_parts(&self) -> bool {
        !self.changes().removed.is_empty()
    }

    /// The position of the first part that waits for its first start.
    pub(in crate::workload) fn first_added_index(&self) -> Option<usize> {
        self.changes().added.map(|(from, _)| from)
    }

    /// The position of the first part that waits for its first start, if it is time for an attempt.
    pub(in crate::workload) fn first_added_index_if_due(&self) -> Option<usize> {
        self.changes().added.filter(|(_, due)| *due <= Instant::now()).map(|(from, _)| from)
    }

    /// Stops the removed parts. The error is about one that may still run.
    pub(in crate::workload) async fn stop_removed(&self) -> Result<(), TaskError> {
        loop {
            let Some(last) = self.changes().removed.last().cloned() else { return Ok(()) };
            match stop_in_reverse(&[last]).await {
                Err(error) if error.state_after != ObservedState::Stopped => return Err(error),
                Ok(_) | Err(_) => drop(self.changes().removed.pop()),
            }
        }
    }

    /// Starts the added parts. If one fails, only these are stopped again.
    pub(in crate::workload) async fn start_added(
        &self,
        begins: &(impl Fn(&str) + Sync),
        mut stops: StopSignal,
    ) -> Result<(), AddPartsError> {
        let from = self.active_parts().len();
        let added = self.parts.get(from..).unwrap_or_default();
        let harmless = |why: String| {
            self.changes().added = Some((from, Instant::now() + RETRY_DELAY));
            AddPartsError::AddedPartsStopped(why)
        };
        self.stop_removed().await.map_err(|error| harmless(error.reason))?;
        for part in added {
            let found = part.driver.status().await;
            // `palisade guest add --copy` adds a guest that runs. libvirt never starts it a second time.
            let is_adopted = found == ObservedState::Running && part.driver.guest_condition().is_some();
            if found != ObservedState::Stopped && !is_adopted {
                return Err(harmless(format!("{}: before its start, it was {found}", part.name)));
            }
        }
        // SAFE-1: from now on, a stop or a kill of the workload ends them too.
        self.changes().added = None;
        for (at, part) in added.iter().enumerate() {
            begins(&part.name);
            let started = part.driver.start_interruptible(&mut stops).await;
            if stops.is_requested() {
                return Err(AddPartsError::AddedPartsMayRun(StopSignal::interrupted_error()));
            }
            if let Err(failed) = part.add_part_name_to_result(started, &ObservedState::Running) {
                let may_run = failed.state_after != ObservedState::Stopped;
                let ended = stop_in_reverse(added.get(..at + usize::from(may_run)).unwrap_or_default()).await;
                return Err(match resulting_state(&ended).clone() {
                    ObservedState::Stopped => harmless(failed.reason),
                    after @ (ObservedState::Running
                    | ObservedState::Paused
                    | ObservedState::StoppedWithLeftovers { .. }
                    | ObservedState::PartlyRunning { .. }
                    | ObservedState::Unknown { .. }
                    | ObservedState::StatusProgramMissing { .. }) => {
                        AddPartsError::AddedPartsMayRun(TaskError { state_after: after, ..failed })
                    }
                });
            }
        }
        Ok(())
    }
}
