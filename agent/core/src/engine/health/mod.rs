//! Tracks the health of this host, and decides how to respond to a failure.
//!
//! A *probe* is a configured check that the daemon runs regularly, for example of a storage or of a network
//! link. Depending on the probe's policy, its failure is only reported, makes the host hand its workloads
//! over, or makes the host reboot.
//!
//! This module holds the state, and its submodules hold the rules:
//!
//! - `reports` receives the daemon's findings about the journal, the storages and the links.
//! - `probes` receives the results of probes, and tells a failure of this host from one that many hosts
//!   share.
//! - `drain` moves workloads away from a host that has failed, or that an operator has drained.
//! - `doubts` keeps workloads away from hosts on which they may not work.

mod doubts;
mod drain;
mod probes;
mod reports;

use std::collections::BTreeMap;

use palisade_proto::message::{HealthClass, WorkloadDoubts};
use palisade_proto::{Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use crate::action::StorageHealth;
use crate::health::UnhealthyProbe;
use crate::persisted::PersistedState;
use palisade_config::{Cluster, ProbeId};

/// The state of a probe that is unhealthy, or whose last run did not succeed.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ProbeState {
    unhealthy: UnhealthyProbe,
    /// The earliest time to act on a failure. By then, the peers have reported whether they have the same
    /// failure.
    actionable_at: Time,
    /// The time of the first report since the probe was last healthy.
    #[serde(default)]
    unhealthy_since: Time,
}

/// The health of this host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocalHealth {
    /// The health of each storage, in the order of the configuration.
    storages: Vec<StorageHealth>,
    /// The overall health that the daemon has reported, before probes are taken into account.
    class: HealthClass,
    /// An obsolete field, which is kept because snapshots of the engine identify fields by position.
    unused: u16,
    unhealthy_probes: BTreeMap<ProbeId, ProbeState>,
    /// Whether the daemon has reported the results of the probes at least once.
    has_probe_results: bool,
    /// The health that this host reported in its last heartbeat.
    advertised_class: HealthClass,
    /// The workloads that should leave this host, but that no other host can take.
    stuck_workloads: WorkloadSet,
    /// When the engine last noticed that it had been called much too late, for example because the host was
    /// overloaded.
    last_stall_at: Option<Time>,
    must_not_arm_reasons: Vec<String>,
    journal_error: Option<String>,
    /// Whether the daemon has raised alarms of its own.
    #[serde(default)]
    has_external_alarms: bool,
    /// The *orphaned* workloads, each with the time at which it became orphaned. Such a workload runs
    /// nowhere, and its only possible host is this one, which is drained or unhealthy.
    #[serde(default)]
    orphaned_since: BTreeMap<WorkloadId, Time>,
    /// Whether a hardware component shows signs of imminent failure.
    #[serde(default)]
    is_about_to_fail: bool,
    /// The workloads that may not work on this host.
    #[serde(default)]
    doubts: WorkloadDoubts,
    /// The running workloads whose network is silent on every host that would accept them, each with the time
    /// since which this has been the case.
    #[serde(default)]
    silent_elsewhere_since: BTreeMap<WorkloadId, Time>,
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
            doubts: WorkloadDoubts::default(),
            silent_elsewhere_since: BTreeMap::new(),
        }
    }

    pub(crate) fn storages(&self) -> &[StorageHealth] {
        &self.storages
    }

    /// Returns the workloads that should leave this host, but that no other host can take.
    pub(crate) fn stuck_workloads(&self) -> &WorkloadSet {
        &self.stuck_workloads
    }

    /// Returns the reasons why this host must not be *armed*, that is, must not become a member. The list is
    /// empty if there are none.
    pub(crate) fn must_not_arm_reasons(&self) -> &[String] {
        &self.must_not_arm_reasons
    }

    /// Returns the error that keeps the journal from being written, if any.
    pub(crate) fn journal_error(&self) -> Option<&String> {
        self.journal_error.as_ref()
    }

    /// Whether the daemon has reported the results of the probes at least once.
    pub(crate) fn has_probe_results(&self) -> bool {
        self.has_probe_results
    }

    /// Notes the health that this host has just sent in a heartbeat.
    pub(crate) fn note_advertised(&mut self, class: HealthClass) {
        self.advertised_class = class;
    }

    /// Switches to the storages of a new configuration. An unchanged storage keeps its health, even if its
    /// index has changed.
    pub(crate) fn reconfigure(&mut self, old: &Cluster, new: &Cluster) {
        let previous_health = |storage| {
            let old_index = old.storages.iter().position(|old_storage| old_storage == storage);
            old_index.and_then(|index| self.storages.get(index).cloned()).unwrap_or(StorageHealth::Unknown)
        };
        self.storages = new.storages.iter().map(previous_health).collect();
    }
}
