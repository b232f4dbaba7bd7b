//! Applies a configuration reload that adds parts to a running workload or removes parts from it. The
//! unchanged parts at the beginning of the workload keep running.
//!
//! Removed parts are stopped immediately. They still count as parts of the workload until they are seen to
//! have stopped, so that no other host starts them too early (SAFE-1). Added parts start only on an order
//! from the engine, which decides where workloads run. Until then they do not affect the workload's state.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use palisade_os::sync::lock;
use tokio::time::Instant;

use super::{WorkloadPart, WorkloadParts, resulting_state, stop_in_reverse};
use crate::workload::driver::{SharedDriverState, StopSignal};
use crate::workload::{ObservedState, TaskError, WorkloadSpec};

/// The time between two attempts to start added parts. It is long because each attempt writes a log entry.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct PartChanges {
    /// The removed parts that have not stopped yet, in start order.
    pub(super) removed: Vec<Arc<WorkloadPart>>,
    pub(super) added: Option<AddedParts>,
}

/// The added parts that have not been started yet. They are always the last parts of the workload.
#[derive(Clone, Copy)]
pub(super) struct AddedParts {
    first_index: usize,
    next_attempt: Instant,
}

/// The added parts have failed to start.
pub(in crate::workload) enum AddPartsError {
    /// The added parts are stopped, and the rest of the workload runs as before.
    AddedPartsStopped(String),
    /// One of the added parts may still be running.
    AddedPartsMayRun(TaskError),
}

impl WorkloadParts {
    /// Creates the parts for the spec `new` while the workload is running. `self` holds the parts for the
    /// spec `old`, and the differences are recorded as pending changes.
    pub(in crate::workload) fn with_changed_spec(
        &self,
        old: &WorkloadSpec,
        new: &WorkloadSpec,
        shared: &Arc<SharedDriverState>,
    ) -> Self {
        let pairs = old.parts.iter().zip(&new.parts);
        let unchanged = pairs.take_while(|(old, new)| old.kind.starts_same_resource(&new.kind)).count();
        let kept = unchanged.min(self.active_parts().len());
        let mut removed = self.changes().removed.clone();
        // Parts that an earlier reload removed come later in start order, so the parts that this reload
        // removes are inserted before them.
        removed.splice(..0, self.active_parts().iter().skip(kept).cloned());
        let parts = Self::new(new, shared);
        let added = if kept < new.parts.len() {
            Some(AddedParts { first_index: kept, next_attempt: Instant::now() })
        } else {
            None
        };
        *parts.changes() = PartChanges { removed, added };
        parts
    }

    pub(super) fn changes(&self) -> MutexGuard<'_, PartChanges> {
        lock(&self.changes)
    }

    /// All parts except the added ones that have not been started yet.
    pub(super) fn active_parts(&self) -> &[Arc<WorkloadPart>] {
        self.first_added_index().and_then(|from| self.parts.get(..from)).unwrap_or(&self.parts)
    }

    pub(in crate::workload) fn has_removed_parts(&self) -> bool {
        !self.changes().removed.is_empty()
    }

    /// The index of the first added part that has not been started yet.
    pub(in crate::workload) fn first_added_index(&self) -> Option<usize> {
        self.changes().added.map(|added| added.first_index)
    }

    /// Like [`Self::first_added_index`], but only if the next start attempt is due.
    pub(in crate::workload) fn first_added_index_if_due(&self) -> Option<usize> {
        let added = self.changes().added?;
        if added.next_attempt <= Instant::now() { Some(added.first_index) } else { None }
    }

    /// Stops the removed parts in reverse order. Fails if one of them may still be running.
    pub(in crate::workload) async fn stop_removed(&self) -> Result<(), TaskError> {
        loop {
            let Some(last) = self.changes().removed.last().cloned() else { return Ok(()) };
            match stop_in_reverse(&[last]).await {
                Err(error) if error.state_after != ObservedState::Stopped => return Err(error),
                Ok(_) | Err(_) => drop(self.changes().removed.pop()),
            }
        }
    }

    /// Starts the added parts. If one fails, only the added parts are stopped again.
    pub(in crate::workload) async fn start_added(
        &self,
        on_part_start: &(impl Fn(&str) + Sync),
        mut stop_signal: StopSignal,
    ) -> Result<(), AddPartsError> {
        let from = self.active_parts().len();
        let added = self.parts.get(from..).unwrap_or_default();
        let retry_later = |reason: String| {
            self.changes().added =
                Some(AddedParts { first_index: from, next_attempt: Instant::now() + RETRY_DELAY });
            AddPartsError::AddedPartsStopped(reason)
        };
        self.stop_removed().await.map_err(|error| retry_later(error.reason))?;
        for part in added {
            let state = part.driver.status().await;
            // `palisade guest add --copy` adds a guest (a virtual machine) that is already running. Accepting
            // it is safe, because libvirt never starts a second instance of a running guest.
            let is_running_guest = state == ObservedState::Running && part.driver.guest_condition().is_some();
            if state != ObservedState::Stopped && !is_running_guest {
                return Err(retry_later(format!("{}: not started, because it is {state}", part.name)));
            }
        }
        // SAFE-1: the added parts become active before they start, so that a stop or kill of the workload
        // also ends them.
        self.changes().added = None;
        for (index, part) in added.iter().enumerate() {
            on_part_start(&part.name);
            let started = part.driver.start_interruptible(&mut stop_signal).await;
            if stop_signal.is_requested() {
                return Err(AddPartsError::AddedPartsMayRun(StopSignal::interrupted_error()));
            }
            if let Err(error) = part.add_part_name_to_result(started, &ObservedState::Running) {
                let may_run = error.state_after != ObservedState::Stopped;
                let rollback =
                    stop_in_reverse(added.get(..index + usize::from(may_run)).unwrap_or_default()).await;
                return Err(match resulting_state(&rollback).clone() {
                    ObservedState::Stopped => retry_later(error.reason),
                    state_after @ (ObservedState::Running
                    | ObservedState::Paused
                    | ObservedState::StoppedWithLeftovers { .. }
                    | ObservedState::PartlyRunning { .. }
                    | ObservedState::Unknown { .. }
                    | ObservedState::StatusProgramMissing { .. }) => {
                        AddPartsError::AddedPartsMayRun(TaskError { state_after, ..error })
                    }
                });
            }
        }
        Ok(())
    }
}
