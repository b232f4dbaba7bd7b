//! Which workloads operators have stopped. Every host knows it by the heartbeats; the higher version wins.

use palisade_proto::{Heartbeat, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::record;

impl Engine {
    /// ARCHITECTURE, "Workloads": "desired state, which persists: what an operator stopped stays stopped".
    pub(in crate::engine) fn desire(&mut self, id: WorkloadId, run: bool, by: &str) {
        self.set_desired(id, run, format!("operator {by}"));
    }

    pub(super) fn set_desired(&mut self, id: WorkloadId, run: bool, by: String) {
        let changed = if run {
            self.workloads.desired.stopped.remove(id)
        } else {
            self.workloads.desired.stopped.insert(id)
        };
        if run {
            self.forgive(id);
        }
        // Also where it was not stopped: the others hear by the version that it is to be tried again, wherever it has failed.
        if changed || run {
            self.workloads.desired.version = self.workloads.desired.version.saturating_add(1);
            self.dirty = true;
            self.record_desired(by);
        }
    }

    /// A workload that an operator stopped stays stopped as long as the configuration of any host has it. After that, its id may belong to
    /// another workload, which no operator has stopped.
    pub(super) fn forget_stopped(&mut self) {
        let gone: Vec<WorkloadId> =
            self.workloads.desired.stopped.iter().filter(|id| self.cluster.workload(*id).is_none()).collect();
        let agree = |who: Incarnation| {
            who == self.me || self.heartbeat_of(who).is_some_and(|said| said.config_digest == self.digest)
        };
        if gone.is_empty() || !self.electorate.living().all(agree) {
            return;
        }
        for id in gone {
            self.workloads.desired.stopped.remove(id);
        }
        self.workloads.desired.version = self.workloads.desired.version.saturating_add(1);
        self.dirty = true;
        self.record_desired(
            "the agent. Workloads that are no longer in the configuration were removed from this list"
                .to_owned(),
        );
    }

    fn record_desired(&mut self, by: String) {
        let stopped = self.workloads.desired.stopped.iter().map(|id| self.named_workload(id)).collect();
        self.record(record::Desired { version: self.workloads.desired.version, stopped, by });
    }

    pub(in crate::engine) fn merge_desired(&mut self, heartbeat: &Heartbeat) {
        let (theirs, mine) = (heartbeat.desired_workloads, self.workloads.desired);
        if (theirs.version, theirs.stopped.to_bytes()) > (mine.version, mine.stopped.to_bytes()) {
            self.workloads.desired = theirs;
            self.dirty = true;
            let failed: Vec<WorkloadId> = self.workloads.failures.keys().copied().collect();
            failed.into_iter().for_each(|id| self.forgive(id));
            self.record_desired(format!("host {}", self.name(heartbeat.from.host)));
        }
    }
}
