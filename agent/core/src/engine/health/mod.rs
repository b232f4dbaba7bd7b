//! This host as it finds itself: its probes, storages and journal, and what a failure leads to.

mod drain;
mod probes;
mod reports;

use std::collections::BTreeMap;

use palisade_proto::message::HealthClass;
use palisade_proto::{Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use crate::action::StorageHealth;
use crate::health::UnhealthyProbe;
use crate::persisted::PersistedState;
use palisade_config::{Cluster, ProbeId};

/// The state of a probe that is not healthy, or was not healthy in its last sample.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ProbeState {
    unhealthy: UnhealthyProbe,
    /// From when on a verdict of failure may be acted on.
    actionable_at: Time,
}

/// The health of this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocalHealth {
    storages: Vec<StorageHealth>,
    class: HealthClass,
    /// Recordings have this field.
    unused: u16,
    unhealthy_probes: BTreeMap<ProbeId, ProbeState>,
    /// Whether this process has heard of its own probes.
    has_probe_results: bool,
    /// The health in the last heartbeat of this host.
    advertised_class: HealthClass,
    /// The workloads that are to leave this host, and that no other host can take.
    stuck_workloads: WorkloadSet,
    /// When this host was last not served in time.
    last_stall_at: Option<Time>,
    must_not_arm_reasons: Vec<String>,
    journal_error: Option<String>,
    /// The agent has alarms that this engine does not know.
    #[serde(default)]
    has_external_alarms: bool,
    /// Workloads that are not to run here, and that no other host runs or could take, with the time since when.
    #[serde(default)]
    orphaned_since: BTreeMap<WorkloadId, Time>,
    #[serde(default)]
    is_about_to_fail: bool,
}

impl LocalHealth {
    pub(crate) fn new(cluster: &Cluster, saved: &PersistedState) -> Self {
        Self {
            storages: cluster.storages.iter().map(|_| StorageHealth::Unknown).collect(),
            class: HealthClass::Healthy,
            unused: 0,
            unhealthy_probes: BTreeMap::new(),
            has_probe_results: false,
            advertised_class: HealthClass::Healthy,
            stuck_workloads: saved.stuck_workloads.iter().copied().collect(),
            last_stall_at: None,
            must_not_arm_reasons: Vec::new(),
            journal_error: None,
            has_external_alarms: false,
            orphaned_since: BTreeMap::new(),
            is_about_to_fail: false,
        }
    }

    pub(crate) fn storages(&self) -> &[StorageHealth] {
        &self.storages
    }

    /// The workloads that are to leave this host, and that no other host can take.
    pub(crate) fn stuck_workloads(&self) -> &WorkloadSet {
        &self.stuck_workloads
    }

    /// Why this host must not be armed; empty: it may be.
    pub(crate) fn must_not_arm_reasons(&self) -> &[String] {
        &self.must_not_arm_reasons
    }

    /// Why the journal takes no records, if it does not.
    pub(crate) fn journal_error(&self) -> Option<&String> {
        self.journal_error.as_ref()
    }

    /// Whether this process has heard of its own probes.
    pub(crate) fn has_probe_results(&self) -> bool {
        self.has_probe_results
    }

    /// Notes the health in a heartbeat of this host.
    pub(crate) fn note_advertised(&mut self, class: HealthClass) {
        self.advertised_class = class;
    }

    /// Keeps what is known of the storages that another configuration has as well.
    pub(crate) fn reconfigure(&mut self, old: &Cluster, new: &Cluster) {
        let known = |storage| {
            let before = old.storages.iter().position(|other| other == storage);
            before.and_then(|at| self.storages.get(at).cloned()).unwrap_or(StorageHealth::Unknown)
        };
        self.storages = new.storages.iter().map(known).collect();
    }
}
