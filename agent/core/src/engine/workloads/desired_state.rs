//! Which workloads operators have stopped. Every host knows it by the heartbeats; the higher version wins.

use palisade_proto::{Heartbeat, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::record;

impl Engine {
    /// ARCHITECTURE, "Workloads": "desired state, which persists: what an operator stopped stays stopped".
    pub(in crate::engine) fn order_desired_state(&mut self, id: WorkloadId, run: bool, by: &str) {
        self.set_desired_state(id, run, format!("operator {by}"));
    }

    pub(super) fn set_desired_state(&mut self, id: WorkloadId, run: bool, by: String) {
        let changed = if run {
            self.workloads.desired_state.stopped.remove(id)
        } else {
            self.workloads.desired_state.stopped.insert(id)
        };
        if run {
            self.clear_failures(id);
        }
        // Also where it was not stopped: the others hear by the version that it is to be tried again, wherever it has failed.
        if changed || run {
            self.workloads.desired_state.version = self.workloads.desired_state.version.saturating_add(1);
            self.has_unsent_changes = true;
            self.record_desired(by);
        }
    }

    /// A workload that an operator stopped stays stopped as long as the configuration of any host has it. After that, its id may belong to
    /// another workload, which no operator has stopped.
    pub(super) fn forget_removed_stopped(&mut self) {
        let gone: Vec<WorkloadId> = self
            .workloads
            .desired_state
            .stopped
            .iter()
            .filter(|id| self.cluster.workload(*id).is_none())
            .collect();
        let agree = |who: Incarnation| {
            who == self.me
                || self.heartbeat_of(who).is_some_and(|said| said.config_digest == self.config_digest)
        };
        if gone.is_empty() || !self.electorate.living_voters().all(agree) {
            return;
        }
        for id in gone {
            self.workloads.desired_state.stopped.remove(id);
        }
        self.workloads.desired_state.version = self.workloads.desired_state.version.saturating_add(1);
        self.has_unsent_changes = true;
        self.record_desired(
            "the agent. Workloads that are no longer in the configuration were removed from this list"
                .to_owned(),
        );
    }

    fn record_desired(&mut self, by: String) {
        let stopped = self.workloads.desired_state.stopped.iter().map(|id| self.named_workload(id)).collect();
        self.record(record::Desired {
            version: self.workloads.desired_state.version,
            stopped,
            ordered_by: by,
        });
    }

    pub(in crate::engine) fn merge_desired_state(&mut self, heartbeat: &Heartbeat) {
        let (theirs, mine) = (heartbeat.desired_workloads, self.workloads.desired_state);
        if (theirs.version, theirs.stopped.to_bytes()) > (mine.version, mine.stopped.to_bytes()) {
            self.workloads.desired_state = theirs;
            self.has_unsent_changes = true;
            let failed: Vec<WorkloadId> = self.workloads.failures.keys().copied().collect();
            failed.into_iter().for_each(|id| self.clear_failures(id));
            self.record_desired(format!("host {}", self.host_name(heartbeat.from.host)));
        }
    }
}
