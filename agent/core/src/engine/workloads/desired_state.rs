//! Tracks which workloads are marked as stopped, and so must not run on any host until an operator starts
//! them.
//!
//! This set is called the *desired state*. Every host can change it, and sends it in its heartbeats together
//! with a version number. A host that receives a higher version replaces its own set with the received one.

use palisade_proto::message::DesiredWorkloads;
use palisade_proto::{Heartbeat, Incarnation, WorkloadId};

use crate::admin::OrderSubject;
use crate::engine::Engine;
use crate::record;

#[derive(Clone, Copy)]
pub(super) enum DesiredRunState {
    Running,
    Stopped,
}

impl Engine {
    /// Carries out an operator's order to start or stop a workload.
    pub(in crate::engine) fn order_desired_state(
        &mut self,
        id: WorkloadId,
        should_run: bool,
        operator: &str,
    ) {
        let state = if should_run { DesiredRunState::Running } else { DesiredRunState::Stopped };
        self.set_desired_state(id, state, format!("operator {operator}"));
        self.await_order_confirmation(OrderSubject::Stop(id));
    }

    /// Marks a workload as running or stopped in the whole cluster. `ordered_by` says who has made the
    /// change, for the journal.
    pub(super) fn set_desired_state(&mut self, id: WorkloadId, state: DesiredRunState, ordered_by: String) {
        match state {
            // The version is incremented even if the workload was not marked as stopped. A new version makes
            // the other hosts forget their failures too, so that they try the workload again.
            DesiredRunState::Running => {
                self.workloads.desired_state.stopped.remove(id);
                self.clear_failures(id);
                self.publish_desired_state(ordered_by);
            }
            DesiredRunState::Stopped => {
                if self.workloads.desired_state.stopped.insert(id) {
                    self.publish_desired_state(ordered_by);
                }
            }
        }
    }

    /// Clears the stopped mark of workloads that are no longer in the configuration of any living member.
    /// Their ids may be reused for new workloads, which no operator has stopped.
    pub(super) fn unmark_removed_workloads(&mut self) {
        let stopped = &self.workloads.desired_state.stopped;
        let removed: Vec<WorkloadId> =
            stopped.iter().filter(|id| self.cluster.workload(*id).is_none()).collect();
        if removed.is_empty() || !self.living_members_share_configuration() {
            return;
        }

        for id in removed {
            self.workloads.desired_state.stopped.remove(id);
        }
        self.publish_desired_state(
            "the agent. Workloads that are no longer in the configuration were removed from this list"
                .to_owned(),
        );
    }

    /// Whether every living member has reported the same configuration as this host has.
    pub(super) fn living_members_share_configuration(&self) -> bool {
        let has_same_configuration = |member: Incarnation| {
            member == self.me
                || self
                    .heartbeat_of(member)
                    .is_some_and(|heartbeat| heartbeat.config_digest == self.config_digest)
        };
        self.electorate.living_voters().all(has_same_configuration)
    }

    /// Adopts the desired state in `heartbeat` if it is newer than this host's.
    pub(in crate::engine) fn merge_desired_state(&mut self, heartbeat: &Heartbeat) {
        let received = heartbeat.desired_workloads;
        let current = self.workloads.desired_state;
        // Two hosts can create the same version at the same time. Comparing the sets breaks that tie in the
        // same way on every host.
        if (received.version, received.stopped.to_bytes()) <= (current.version, current.stopped.to_bytes()) {
            return;
        }

        self.forget_outdated_previous_host(received.version);
        self.workloads.desired_state = self.with_unconfirmed_orders(received);
        self.has_unsent_changes = true;
        // The new version may result from an operator's order to start a workload that has failed here.
        // Forget the failures, so that this host tries again.
        let failed: Vec<WorkloadId> = self.workloads.failures.keys().copied().collect();
        for id in failed {
            self.clear_failures(id);
        }
        self.record_desired_state(format!("host {}", self.host_name(heartbeat.from.host)));
    }

    /// Applies the orders to `received` that this host has accepted, and that the sender may not have known.
    fn with_unconfirmed_orders(&mut self, received: DesiredWorkloads) -> DesiredWorkloads {
        let mut merged = received;
        for subject in &self.operator_state.unconfirmed_orders().subjects {
            let OrderSubject::Stop(id) = *subject else { continue };
            if self.workloads.is_marked_stopped(id) {
                merged.stopped.insert(id);
            } else {
                merged.stopped.remove(id);
            }
        }
        if merged != received {
            merged.version = self.version_for_repeated_orders(received.version);
        }
        merged
    }

    fn publish_desired_state(&mut self, ordered_by: String) {
        self.workloads.desired_state.version = self.workloads.desired_state.version.saturating_add(1);
        self.has_unsent_changes = true;
        self.record_desired_state(ordered_by);
    }

    fn record_desired_state(&mut self, ordered_by: String) {
        let stopped = self.workloads.desired_state.stopped.iter().map(|id| self.named_workload(id)).collect();
        let version = self.workloads.desired_state.version;
        self.record(record::Desired { version, stopped, ordered_by });
    }
}
