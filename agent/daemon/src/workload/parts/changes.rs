//! Parts that a reload adds to a running workload, or removes from it. The parts before them are never stopped for that.
//!
//! Removed parts stop at once, and count as parts of the workload until they read as stopped (SAFE-1). Added parts start when the engine says
//! so, and do not count until then.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use palisade_os::sync::lock;
use tokio::time::Instant;

use super::{Part, Parts, after, stop};
use crate::workload::driver::{Host, Stops};
use crate::workload::{Observed, Spec, TaskError};

/// The time between two attempts to start added parts. Each attempt is recorded in the journal.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(super) struct Changes {
    /// In the order of their start.
    pub(super) removed: Vec<Arc<Part>>,
    /// The position of the first part that waits for its start, and the time of the next attempt.
    pub(super) added: Option<(usize, Instant)>,
}

/// Why added parts do not run.
pub(in crate::workload) enum NotAdded {
    /// They read as stopped, and the workload runs as before.
    Harmless(String),
    /// One of them may run.
    Left(TaskError),
}

impl Parts {
    /// The parts of `new` for a workload that runs with these parts, which are those of `old`.
    pub(in crate::workload) fn changed(&self, old: &Spec, new: &Spec, host: &Arc<Host>) -> Self {
        let pairs = old.parts.iter().zip(&new.parts);
        let same = pairs.take_while(|(old, new)| old.kind.starts_same_resource(&new.kind)).count();
        let (kept, mut removed) = (same.min(self.active().len()), self.changes().removed.clone());
        // The parts that were removed earlier came later in the workload.
        removed.splice(..0, self.active().iter().skip(kept).cloned());
        let parts = Self::new(new, host);
        let added = (kept < new.parts.len()).then(|| (kept, Instant::now()));
        *parts.changes() = Changes { removed, added };
        parts
    }

    pub(super) fn changes(&self) -> MutexGuard<'_, Changes> {
        lock(&self.changes)
    }

    /// The parts without those that wait for their first start.
    pub(super) fn active(&self) -> &[Arc<Part>] {
        self.added().and_then(|from| self.parts.get(..from)).unwrap_or(&self.parts)
    }

    pub(in crate::workload) fn has_removed(&self) -> bool {
        !self.changes().removed.is_empty()
    }

    /// The position of the first part that waits for its first start.
    pub(in crate::workload) fn added(&self) -> Option<usize> {
        self.changes().added.map(|(from, _)| from)
    }

    /// The position of the first part that waits for its first start, if it is time for an attempt.
    pub(in crate::workload) fn added_due(&self) -> Option<usize> {
        self.changes().added.filter(|(_, due)| *due <= Instant::now()).map(|(from, _)| from)
    }

    /// Stops the removed parts. The error is about one that may still run.
    pub(in crate::workload) async fn stop_removed(&self) -> Result<(), TaskError> {
        loop {
            let Some(last) = self.changes().removed.last().cloned() else { return Ok(()) };
            match stop(&[last]).await {
                Err(error) if error.after != Observed::Stopped => return Err(error),
                Ok(_) | Err(_) => drop(self.changes().removed.pop()),
            }
        }
    }

    /// Starts the added parts. If one fails, only these are stopped again.
    pub(in crate::workload) async fn start_added(
        &self,
        begins: &(impl Fn(&str) + Sync),
        mut stops: Stops,
    ) -> Result<(), NotAdded> {
        let from = self.active().len();
        let added = self.parts.get(from..).unwrap_or_default();
        let harmless = |why: String| {
            self.changes().added = Some((from, Instant::now() + RETRY_DELAY));
            NotAdded::Harmless(why)
        };
        self.stop_removed().await.map_err(|error| harmless(error.why))?;
        for part in added {
            let found = part.driver.status().await;
            // `palisade guest add --copy` adds a guest that runs. libvirt never starts it a second time.
            let is_adopted = found == Observed::Running && part.driver.condition().is_some();
            if found != Observed::Stopped && !is_adopted {
                return Err(harmless(format!("{}: before its start, it was {found}", part.name)));
            }
        }
        // SAFE-1: from now on, a stop or a kill of the workload ends them too.
        self.changes().added = None;
        for (at, part) in added.iter().enumerate() {
            begins(&part.name);
            let started = part.driver.start_unless(&mut stops).await;
            if stops.have_come() {
                return Err(NotAdded::Left(Stops::came()));
            }
            if let Err(failed) = part.named(started, &Observed::Running) {
                let may_run = failed.after != Observed::Stopped;
                let ended = stop(added.get(..at + usize::from(may_run)).unwrap_or_default()).await;
                return Err(match after(&ended).clone() {
                    Observed::Stopped => harmless(failed.why),
                    after @ (Observed::Running
                    | Observed::Paused
                    | Observed::Left { .. }
                    | Observed::Partly { .. }
                    | Observed::Unknown { .. }
                    | Observed::Missing { .. }) => NotAdded::Left(TaskError { after, ..failed }),
                });
            }
        }
        Ok(())
    }
}
