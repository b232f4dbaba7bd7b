//! This host as it finds itself: its probes, storages and journal, and what a failure leads to.

mod drain;
mod probes;
mod reports;

use std::collections::BTreeMap;

use palisade_proto::message::HealthClass;
use palisade_proto::{Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use crate::action::StorageHealth;
use crate::config::{Cluster, ProbeId};
use crate::health::UnhealthyProbe;
use crate::persisted::Saved;

/// The state of a probe that is not healthy, or was not healthy in its last sample.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ProbeState {
    unhealthy: UnhealthyProbe,
    /// From when on a verdict of failure may be acted on.
    due: Time,
}

/// The health of this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OwnHealth {
    storages: Vec<StorageHealth>,
    class: HealthClass,
    /// Recordings have this field.
    unused: u16,
    unhealthy_probes: BTreeMap<ProbeId, ProbeState>,
    /// Whether this process has heard of its own probes.
    looked: bool,
    /// The health in the last heartbeat of this host.
    told: HealthClass,
    /// The workloads that are to leave this host, and that no other host can take.
    stays: WorkloadSet,
    /// When this host was last not served in time.
    stalled: Option<Time>,
    unfit: Vec<String>,
    journal_failing: Option<String>,
    /// The agent has alarms that this engine does not know.
    #[serde(default)]
    alarmed: bool,
    /// Workloads that are not to run here, and that no other host runs or could take, with the time since when.
    #[serde(default)]
    orphans: BTreeMap<WorkloadId, Time>,
    #[serde(default)]
    is_about_to_fail: bool,
}

impl OwnHealth {
    pub(crate) fn new(cluster: &Cluster, saved: &Saved) -> Self {
        Self {
            storages: cluster.storages.iter().map(|_| StorageHealth::Unknown).collect(),
            class: HealthClass::Healthy,
            unused: 0,
            unhealthy_probes: BTreeMap::new(),
            looked: false,
            told: HealthClass::Healthy,
            stays: saved.stays.iter().copied().collect(),
            stalled: None,
            unfit: Vec::new(),
            journal_failing: None,
            alarmed: false,
            orphans: BTreeMap::new(),
            is_about_to_fail: false,
        }
    }

    pub(crate) fn storages(&self) -> &[StorageHealth] {
        &self.storages
    }

    /// The workloads that are to leave this host, and that no other host can take.
    pub(crate) fn stays(&self) -> &WorkloadSet {
        &self.stays
    }

    /// Why this host must not be armed; empty: it may be.
    pub(crate) fn unfit(&self) -> &[String] {
        &self.unfit
    }

    /// Why the journal takes no records, if it does not.
    pub(crate) fn journal_failing(&self) -> Option<&String> {
        self.journal_failing.as_ref()
    }

    /// Whether this process has heard of its own probes.
    pub(crate) fn has_looked(&self) -> bool {
        self.looked
    }

    /// Notes the health in a heartbeat of this host.
    pub(crate) fn was_told(&mut self, class: HealthClass) {
        self.told = class;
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
