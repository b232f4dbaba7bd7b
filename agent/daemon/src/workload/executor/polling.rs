//! Decides when the executor polls the state of a workload, and when it checks whether the host would start a
//! workload by itself (its *autostart* setting).
//!
//! Workloads are polled periodically, and more often while a change is expected. In addition, a watcher
//! triggers a poll as soon as a part of a running workload exits.

use std::time::Duration;

use palisade_client::guests::has_arrived_by_migration;
use palisade_config::{PartKind, Workload};
use palisade_core::action::WorkloadAction;
use palisade_proto::WorkloadId;
use tokio::time::Instant;

use super::{WorkloadEntry, WorkloadExecutor};
use crate::workload::PartSpec;
use crate::workload::task::WorkloadTask;

/// How often workloads are polled when no change is expected.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long fast polling lasts after the agent or a workload has started. A workload that crashes right after
/// its start is then restarted quickly.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(20);

impl WorkloadExecutor {
    /// Polls the workloads if that is due, and repeats the readiness checks that have found a problem.
    pub(super) fn handle_poll_timer(&mut self, last_poll_at: &mut Instant) {
        if self.expects_changes() || last_poll_at.elapsed() >= POLL_INTERVAL {
            *last_poll_at = Instant::now();
            self.poll_periodically();
            for id in self.can_start.doubtful_workloads() {
                self.read_autostart_of(id);
            }
        }
        for id in self.can_start.unstartable_workloads() {
            self.read_autostart_of(id);
        }
    }

    /// Polls a workload in which a part may have exited, unless a package upgrade may have caused that.
    pub(super) fn handle_part_exit(&mut self, id: WorkloadId) {
        let may_be_upgrading = self.runs_unit_here(id) && self.package_manager.may_have_stopped_unit();
        if !may_be_upgrading {
            self.poll_after_change(id);
        }
    }

    /// Polls a workload whose state may have changed. No poll is needed during a start or stop, because both
    /// read the state when they finish.
    pub(super) fn poll_after_change(&mut self, id: WorkloadId) {
        let Some(entry) = self.entries.get(&id) else { return };
        let is_idle_or_read_only = entry.task.as_ref().is_none_or(|running| running.task.is_read_only());
        if entry.queued_action.is_none() && is_idle_or_read_only {
            self.begin_or_queue(id, WorkloadAction::PollState);
        }
    }

    /// Makes sure that a task watches for the parts of a running workload to exit. A watcher that has failed
    /// is replaced.
    pub(super) fn watch_for_exit(&mut self, id: WorkloadId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.exit_watcher.try_join_next();
        if entry.exit_watcher.is_empty() {
            let parts = entry.parts.clone();
            let part_exits = self.part_exits.sender.clone();
            // If the queue is full, the next periodic poll detects the exit.
            let on_exit = move || part_exits.try_send(id).unwrap_or(());
            entry.exit_watcher.spawn(async move { parts.watch_for_exit(&on_exit).await });
        }
    }

    /// Whether the state of any workload is likely to change soon, or is not known yet.
    fn expects_changes(&self) -> bool {
        self.last_start_at.elapsed() < FAST_POLL_PERIOD
            || self.entries.values().any(|entry| {
                entry.failed_start_reason.is_some()
                    || entry.is_stop_unconfirmed
                    || !entry.was_state_read
                    || entry.parts.first_added_index_if_due().is_some()
            })
    }

    /// Polls every workload that could be present on this host.
    pub(super) fn poll_workloads(&mut self) {
        self.poll_except(|_, _| false);
    }

    /// Like [`Self::poll_workloads`], but skips systemd units while a package manager is running.
    fn poll_periodically(&mut self) {
        let is_upgrading = self.package_manager.is_busy();
        self.poll_except(|executor, id| is_upgrading && executor.runs_unit_here(id));
    }

    /// Whether the workload runs on this host and contains a systemd unit, which a package upgrade may stop.
    fn runs_unit_here(&self, id: WorkloadId) -> bool {
        let is_unit = |part: &PartSpec| matches!(part.kind, PartKind::Systemd(_));
        self.entries
            .get(&id)
            .is_some_and(|entry| !entry.exit_watcher.is_empty() && entry.spec.parts.iter().any(is_unit))
    }

    /// Polls the workloads that are not skipped. A workload with leftovers from a failed start is killed
    /// again instead.
    fn poll_except(&mut self, is_skipped: impl Fn(&Self, WorkloadId) -> bool) {
        let selected: Vec<_> = self
            .entries
            .iter()
            .filter(|(id, entry)| self.could_be_present(**id, entry) && !is_skipped(self, **id))
            .map(|(id, entry)| (*id, entry.failed_start_reason.is_some()))
            .collect();
        for (id, has_leftovers) in selected {
            if has_leftovers {
                self.begin_or_queue(id, WorkloadAction::Kill);
            } else {
                self.begin_if_idle(id, WorkloadTask::Order(WorkloadAction::PollState));
            }
        }
    }

    /// Whether the workload could be on this host, and so needs polling. A workload that is not allowed here
    /// is polled only until it is seen to be stopped, unless an administrator has migrated its guest (its
    /// virtual machine) here by hand.
    fn could_be_present(&self, id: WorkloadId, entry: &WorkloadEntry) -> bool {
        let workload = self.cluster.workload(id);
        workload.is_some_and(|workload| workload.hosts.contains(&self.me))
            || !entry.was_state_read
            || entry.is_stop_unconfirmed
            || entry.was_present_at_last_poll
            || workload.is_some_and(is_guest_migrated_here)
    }

    /// Reads the autostart setting of all workloads. This includes those that are not allowed on this host,
    /// because the host must not start them by itself either.
    pub(super) fn read_autostart(&mut self) {
        let ids: Vec<_> = self.entries.keys().copied().collect();
        for id in ids {
            self.read_autostart_of(id);
        }
    }

    fn read_autostart_of(&mut self, id: WorkloadId) {
        if self.entries.get(&id).is_some_and(|entry| entry.task.is_some()) {
            self.autostart.postpone_read(id);
        }
        self.begin_if_idle(id, WorkloadTask::ReadAutostart);
    }
}

/// Whether the workload consists of a single guest that has arrived on this host by migration.
fn is_guest_migrated_here(workload: &Workload) -> bool {
    let [part] = workload.parts.as_slice() else { return false };
    matches!(&part.kind, PartKind::Libvirt(guest) if has_arrived_by_migration(&guest.domain))
}
