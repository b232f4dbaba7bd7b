//! SAFE-9: whether this host would start a workload by itself, for example at boot. The host then refuses that workload, which could
//! otherwise run on two hosts at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use palisade_core::action::WorkloadReport;
use palisade_core::config::Cluster;
use palisade_proto::{HostId, WorkloadId};

use super::driver::{Host, ProcessPlace};
use super::parts::Parts;
use super::{CanStart, Options, Report, STATUS_TIMEOUT, Spec};

/// Whether the host starts a workload by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Autostart {
    /// The host does not start the workload.
    Off,
    /// The host would start the workload.
    On {
        /// The setting that starts the workload, and how to disable it.
        what: String,
    },
    /// The workload is not installed on this host, so neither the host nor the agent could start it.
    Absent {
        /// The missing unit, program or domain.
        what: String,
    },
    /// Nothing can start the workload on this host, not even the agent.
    Barred {
        /// The setting that bars it, and how to change it.
        why: String,
    },
    /// The setting cannot be read.
    Unknown {
        /// The reason.
        why: String,
    },
}

/// A workload cannot be used on this host as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The host must not start the workload, for this reason.
    Unfit(String),
    /// An alarm: the workload may run on this host, but is not installed there.
    Absent(String),
}

/// The obstacle that the autostart setting of a workload causes.
pub(crate) fn obstacle(name: &str, may_run_here: bool, autostart: &Autostart) -> Option<Obstacle> {
    match autostart {
        Autostart::Off | Autostart::Barred { .. } => None,
        // SAFE-9: a guarded workload starts through the agent alone, also on hosts where it may not run.
        Autostart::On { what } => {
            Some(Obstacle::Unfit(format!("workload {name} would start by itself: {what}")))
        }
        Autostart::Absent { what } => may_run_here.then(|| {
            Obstacle::Absent(format!(
                "workload {name} cannot run here: {what} does not exist on this host. Install or create it, or remove this host from the workload's `hosts`"
            ))
        }),
        Autostart::Unknown { why } => Some(Obstacle::Unfit(format!(
            "cannot determine whether workload {name} starts by itself at boot: {why}"
        ))),
    }
}

/// The autostart settings of all workloads, as far as they are known.
#[derive(Default)]
pub(super) struct AutostartSettings {
    known: BTreeMap<WorkloadId, Option<Obstacle>>,
    /// The workloads whose settings were to be read while another task was under way with them.
    postponed: BTreeSet<WorkloadId>,
    /// The workloads that may start by themselves, with the reason that the engine has.
    reported_unfit: BTreeMap<WorkloadId, String>,
    reported_absent: Vec<String>,
}

impl AutostartSettings {
    /// Drops the workloads that are no longer configured. Of the others, the earlier settings count until they are read again.
    pub(super) fn reload(&mut self, cluster: &Cluster) {
        self.known.retain(|id, _| cluster.workload(*id).is_some());
        self.reported_unfit.retain(|id, _| cluster.workload(*id).is_some());
    }

    /// Whether the host may start this workload by itself. A setting that has not been read yet counts, too.
    pub(super) fn may_start(&self, id: WorkloadId) -> bool {
        self.reported_unfit.contains_key(&id) || !self.known.contains_key(&id)
    }

    /// The question was interrupted, so it must be asked again.
    pub(super) fn forget(&mut self, id: WorkloadId) {
        self.known.remove(&id);
    }

    /// Another task is under way with the workload, so its setting is read afterwards.
    pub(super) fn postpone(&mut self, id: WorkloadId) {
        self.postponed.insert(id);
    }

    /// Whether to read the setting now instead of in the next round. If the workload `has_stopped`, then whatever could start it, such as a
    /// socket, may have ended as well.
    pub(super) fn is_outdated(&self, id: WorkloadId, has_stopped: bool) -> bool {
        match self.known.get(&id) {
            _ if self.postponed.contains(&id) => true,
            None => true,
            Some(Some(Obstacle::Unfit(_))) => has_stopped,
            Some(Some(Obstacle::Absent(_)) | None) => false,
        }
    }

    pub(super) fn are_known(&self, cluster: &Cluster) -> bool {
        cluster.workloads.iter().all(|workload| self.known.contains_key(&workload.id))
    }

    /// Takes the setting of one workload, and reports what has changed.
    pub(super) fn take(
        &mut self,
        cluster: &Cluster,
        me: HostId,
        id: WorkloadId,
        found: &Autostart,
    ) -> Vec<Report> {
        self.postponed.remove(&id);
        let Some(workload) = cluster.workload(id) else { return Vec::new() };
        let obstacle = obstacle(&workload.name, workload.hosts.contains(&me), found);
        let reason = match &obstacle {
            Some(Obstacle::Unfit(reason)) => Some(reason.clone()),
            Some(Obstacle::Absent(_)) | None => None,
        };
        self.known.insert(id, obstacle);
        let mut reports = Vec::new();
        if self.reported_unfit.get(&id) != reason.as_ref() {
            self.reported_unfit.remove(&id);
            self.reported_unfit.extend(reason.clone().map(|reason| (id, reason)));
            reports.push(Report::Workload(id, WorkloadReport::AutostartReason(reason)));
        }
        let absent = self.absent();
        if self.are_known(cluster) && self.reported_absent != absent {
            reports.push(Report::Absent(absent.clone()));
            self.reported_absent = absent;
        }
        reports
    }

    /// The alarms about workloads that are not installed.
    fn absent(&self) -> Vec<String> {
        let alarm = |obstacle: &Obstacle| match obstacle {
            Obstacle::Absent(alarm) => Some(alarm.clone()),
            Obstacle::Unfit(_) => None,
        };
        self.known.values().flatten().filter_map(alarm).collect()
    }
}

/// Whether the boot may still start workloads. A systemd that does not answer may be booting.
pub(super) async fn may_be_booting(host: &Host) -> bool {
    if !matches!(host.place, ProcessPlace::Units) {
        return false;
    }
    let work = async { host.systemd().await?.is_booting().await };
    host.on_bus(STATUS_TIMEOUT, work).await.unwrap_or(true)
}

/// What the agent of a host reads about one workload.
#[derive(Clone, Debug)]
pub struct Reading {
    /// Its name.
    pub workload: String,
    /// Why the host must not start it (SAFE-9).
    pub unfit: Option<String>,
    /// Whether a unit, a program or a container of it does not exist, although no part mounts a file system before it.
    pub is_absent: bool,
    /// Whether the host could start it. `Yes` if the host is not one of its `hosts`.
    pub can_start: CanStart,
}

/// Takes the readings that the agent of this host would take with this configuration.
pub async fn read(cluster: &Cluster, me: HostId, options: Options) -> Vec<Reading> {
    let (cluster, host) = (Arc::new(cluster.clone()).with_parts_at_site_of(me), Arc::new(Host::new(options)));
    let mut readings = Vec::new();
    for workload in &cluster.workloads {
        let (autostart, can_start) =
            Parts::new(&Spec::from(workload), &host).readiness(&cluster, workload.id).await;
        let (unfit, is_absent) = match obstacle(&workload.name, workload.hosts.contains(&me), &autostart) {
            Some(Obstacle::Unfit(why)) => (Some(why), false),
            Some(Obstacle::Absent(_)) => (None, true),
            None => (None, false),
        };
        readings.push(Reading {
            workload: workload.name.clone(),
            unfit,
            is_absent,
            can_start: can_start.of(workload, me),
        });
    }
    readings
}

#[cfg(test)]
mod tests;
