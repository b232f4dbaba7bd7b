//! SAFE-9: whether this host would start a workload by itself, for example at boot. The host then refuses that workload, which could
//! otherwise run on two hosts at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::WorkloadReport;
use palisade_proto::{HostId, WorkloadId};

use super::driver::{ProcessTracking, SharedDriverState};
use super::parts::WorkloadParts;
use super::{CanStart, ExecutorReport, STATUS_TIMEOUT, WorkloadOptions, WorkloadSpec};

/// Whether the host starts a workload by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Autostart {
    /// The host does not start the workload.
    Off,
    /// The host would start the workload.
    On {
        /// The setting that starts the workload, and how to disable it.
        description: String,
    },
    /// The workload is not installed on this host, so neither the host nor the agent could start it.
    NotInstalled {
        /// The missing unit, program or domain.
        missing: String,
    },
    /// Nothing can start the workload on this host, not even the agent.
    StartBlocked {
        /// The setting that bars it, and how to change it.
        reason: String,
    },
    /// The setting cannot be read.
    Unknown {
        /// The reason.
        reason: String,
    },
}

/// A workload cannot be used on this host as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AutostartObstacle {
    /// The host must not start the workload, for this reason.
    MustNotStart(String),
    /// An alarm: the workload may run on this host, but is not installed there.
    NotInstalled(String),
}

/// The obstacle that the autostart setting of a workload causes.
pub(crate) fn obstacle(name: &str, may_run_here: bool, autostart: &Autostart) -> Option<AutostartObstacle> {
    match autostart {
        Autostart::Off | Autostart::StartBlocked { .. } => None,
        // SAFE-9: a guarded workload starts through the agent alone, also on hosts where it may not run.
        Autostart::On { description: what } => {
            Some(AutostartObstacle::MustNotStart(format!("workload {name} would start by itself: {what}")))
        }
        Autostart::NotInstalled { missing: what } => may_run_here.then(|| {
            AutostartObstacle::NotInstalled(format!(
                "workload {name} cannot run here: {what} does not exist on this host. Install or create it, or remove this host from the workload's `hosts`"
            ))
        }),
        Autostart::Unknown { reason: why } => Some(AutostartObstacle::MustNotStart(format!(
            "cannot determine whether workload {name} starts by itself at boot: {why}"
        ))),
    }
}

/// The autostart settings of all workloads, as far as they are known.
#[derive(Default)]
pub(super) struct AutostartSettings {
    known: BTreeMap<WorkloadId, Option<AutostartObstacle>>,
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
    pub(super) fn may_autostart(&self, id: WorkloadId) -> bool {
        self.reported_unfit.contains_key(&id) || !self.known.contains_key(&id)
    }

    /// The question was interrupted, so it must be asked again.
    pub(super) fn note_read_interrupted(&mut self, id: WorkloadId) {
        self.known.remove(&id);
    }

    /// Another task is under way with the workload, so its setting is read afterwards.
    pub(super) fn postpone_read(&mut self, id: WorkloadId) {
        self.postponed.insert(id);
    }

    /// Whether to read the setting now instead of in the next round. If the workload `has_stopped`, then whatever could start it, such as a
    /// socket, may have ended as well.
    pub(super) fn is_outdated(&self, id: WorkloadId, has_stopped: bool) -> bool {
        match self.known.get(&id) {
            _ if self.postponed.contains(&id) => true,
            None => true,
            Some(Some(AutostartObstacle::MustNotStart(_))) => has_stopped,
            Some(Some(AutostartObstacle::NotInstalled(_)) | None) => false,
        }
    }

    pub(super) fn are_all_known(&self, cluster: &Cluster) -> bool {
        cluster.workloads.iter().all(|workload| self.known.contains_key(&workload.id))
    }

    /// Takes the setting of one workload, and reports what has changed.
    pub(super) fn update(
        &mut self,
        cluster: &Cluster,
        me: HostId,
        id: WorkloadId,
        found: &Autostart,
    ) -> Vec<ExecutorReport> {
        self.postponed.remove(&id);
        let Some(workload) = cluster.workload(id) else { return Vec::new() };
        let obstacle = obstacle(&workload.name, workload.hosts.contains(&me), found);
        let reason = match &obstacle {
            Some(AutostartObstacle::MustNotStart(reason)) => Some(reason.clone()),
            Some(AutostartObstacle::NotInstalled(_)) | None => None,
        };
        self.known.insert(id, obstacle);
        let mut reports = Vec::new();
        if self.reported_unfit.get(&id) != reason.as_ref() {
            self.reported_unfit.remove(&id);
            self.reported_unfit.extend(reason.clone().map(|reason| (id, reason)));
            reports.push(ExecutorReport::Workload(id, WorkloadReport::AutostartReason(reason)));
        }
        let absent = self.absent();
        if self.are_all_known(cluster) && self.reported_absent != absent {
            reports.push(ExecutorReport::NotInstalledAlarms(absent.clone()));
            self.reported_absent = absent;
        }
        reports
    }

    /// The alarms about workloads that are not installed.
    fn absent(&self) -> Vec<String> {
        let alarm = |obstacle: &AutostartObstacle| match obstacle {
            AutostartObstacle::NotInstalled(alarm) => Some(alarm.clone()),
            AutostartObstacle::MustNotStart(_) => None,
        };
        self.known.values().flatten().filter_map(alarm).collect()
    }
}

/// Whether the boot may still start workloads. A systemd that does not answer may be booting.
pub(super) async fn may_be_booting(host: &SharedDriverState) -> bool {
    if !matches!(host.process_tracking, ProcessTracking::SystemdUnits) {
        return false;
    }
    let work = async { host.systemd().await?.is_booting().await };
    host.run_on_bus(STATUS_TIMEOUT, work).await.unwrap_or(true)
}

/// What the agent of a host reads about one workload.
#[derive(Clone, Debug)]
pub struct WorkloadReadiness {
    /// Its name.
    pub workload: String,
    /// Why the host must not start it (SAFE-9).
    pub must_not_start_reason: Option<String>,
    /// Whether a unit, a program or a container of it does not exist, although no part mounts a file system before it.
    pub is_not_installed: bool,
    /// Whether the host could start it. `Yes` if the host is not one of its `hosts`.
    pub can_start: CanStart,
}

/// Takes the readings that the agent of this host would take with this configuration.
pub async fn read_readiness(
    cluster: &Cluster,
    me: HostId,
    options: WorkloadOptions,
) -> Vec<WorkloadReadiness> {
    let (cluster, host) =
        (Arc::new(cluster.clone()).with_parts_at_site_of(me), Arc::new(SharedDriverState::new(options)));
    let mut readings = Vec::new();
    for workload in &cluster.workloads {
        let (autostart, can_start) =
            WorkloadParts::new(&WorkloadSpec::from(workload), &host).readiness(&cluster, workload.id).await;
        let (unfit, is_absent) = match obstacle(&workload.name, workload.hosts.contains(&me), &autostart) {
            Some(AutostartObstacle::MustNotStart(why)) => (Some(why), false),
            Some(AutostartObstacle::NotInstalled(_)) => (None, true),
            None => (None, false),
        };
        readings.push(WorkloadReadiness {
            workload: workload.name.clone(),
            must_not_start_reason: unfit,
            is_not_installed: is_absent,
            can_start: can_start.for_workload(workload, me),
        });
    }
    readings
}

#[cfg(test)]
mod tests;
