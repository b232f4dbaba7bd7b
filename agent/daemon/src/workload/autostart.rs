//! Checks whether this host would start a workload without the agent, for example because its unit is enabled
//! at boot. This is called *autostart*.
//!
//! SAFE-9: a host with autostart refuses to run that workload, because after a reboot the workload could
//! otherwise run on two hosts at once.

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
        /// The setting that prevents the start, and how to change it.
        reason: String,
    },
    /// The setting cannot be read.
    Unknown {
        /// Why the setting cannot be read.
        reason: String,
    },
}

/// A reason why a workload cannot be used on this host as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AutostartObstacle {
    /// The host must not start the workload, for this reason.
    MustNotStart(String),
    /// The workload is allowed on this host, but is not installed. The string is the text of the alarm.
    NotInstalled(String),
}

/// Returns the obstacle, if any, that results from the autostart setting of the workload `name`.
pub(crate) fn autostart_obstacle(
    name: &str,
    may_run_here: bool,
    autostart: &Autostart,
) -> Option<AutostartObstacle> {
    match autostart {
        Autostart::Off | Autostart::StartBlocked { .. } => None,
        // SAFE-9: only the agent may start a workload. This also applies to hosts on which the workload is
        // not allowed to run.
        Autostart::On { description } => Some(AutostartObstacle::MustNotStart(format!(
            "workload {name} could start outside the agent's control: {description}"
        ))),
        Autostart::NotInstalled { .. } if !may_run_here => None,
        Autostart::NotInstalled { missing } => Some(AutostartObstacle::NotInstalled(format!(
            "workload {name} cannot run here: {missing} does not exist on this host. Install or create it, or remove this host from the workload's `hosts`"
        ))),
        Autostart::Unknown { reason } => Some(AutostartObstacle::MustNotStart(format!(
            "cannot determine whether workload {name} starts automatically at boot: {reason}"
        ))),
    }
}

/// The autostart settings of all workloads, as far as they are known.
#[derive(Default)]
pub(super) struct AutostartSettings {
    /// The obstacle for each workload whose setting has been read. `None` means that there is no obstacle.
    obstacles: BTreeMap<WorkloadId, Option<AutostartObstacle>>,
    /// The workloads that were busy with another task when their settings were due to be read.
    postponed: BTreeSet<WorkloadId>,
    /// The workloads that may start by themselves, each with the reason that was reported to the engine.
    reported_reasons: BTreeMap<WorkloadId, String>,
    /// The alarms about missing workloads that were reported last.
    reported_alarms: Vec<String>,
}

impl AutostartSettings {
    /// Forgets the workloads that are no longer configured. The others keep their last known settings until
    /// the next read.
    pub(super) fn reload(&mut self, cluster: &Cluster) {
        self.obstacles.retain(|id, _| cluster.workload(*id).is_some());
        self.reported_reasons.retain(|id, _| cluster.workload(*id).is_some());
    }

    /// Whether the host may start this workload by itself. This is assumed until the setting has been read.
    pub(super) fn may_autostart(&self, id: WorkloadId) -> bool {
        self.reported_reasons.contains_key(&id) || !self.obstacles.contains_key(&id)
    }

    /// Marks the setting as unknown after a read was interrupted, so that it is read again.
    pub(super) fn note_read_interrupted(&mut self, id: WorkloadId) {
        self.obstacles.remove(&id);
    }

    /// Schedules a read for when the workload's current task has finished.
    pub(super) fn postpone_read(&mut self, id: WorkloadId) {
        self.postponed.insert(id);
    }

    /// Whether the setting should be read now instead of at the next periodic check. That is the case if a
    /// read was postponed or has never completed. It is also the case if a workload with autostart
    /// `has_stopped`, because the stop may have removed the cause of the autostart, such as an active socket
    /// unit.
    pub(super) fn is_outdated(&self, id: WorkloadId, has_stopped: bool) -> bool {
        if self.postponed.contains(&id) {
            return true;
        }
        let Some(obstacle) = self.obstacles.get(&id) else { return true };
        has_stopped && matches!(obstacle, Some(AutostartObstacle::MustNotStart(_)))
    }

    pub(super) fn are_all_known(&self, cluster: &Cluster) -> bool {
        cluster.workloads.iter().all(|workload| self.obstacles.contains_key(&workload.id))
    }

    /// Stores the setting of one workload, and reports what has changed.
    pub(super) fn update(
        &mut self,
        cluster: &Cluster,
        me: HostId,
        id: WorkloadId,
        autostart: &Autostart,
    ) -> Vec<ExecutorReport> {
        self.postponed.remove(&id);
        let Some(workload) = cluster.workload(id) else { return Vec::new() };
        let obstacle = autostart_obstacle(&workload.name, workload.hosts.contains(&me), autostart);
        let reason = match &obstacle {
            Some(AutostartObstacle::MustNotStart(reason)) => Some(reason.clone()),
            Some(AutostartObstacle::NotInstalled(_)) | None => None,
        };
        self.obstacles.insert(id, obstacle);
        let mut reports = Vec::new();
        if self.reported_reasons.get(&id) != reason.as_ref() {
            match &reason {
                Some(reason) => self.reported_reasons.insert(id, reason.clone()),
                None => self.reported_reasons.remove(&id),
            };
            reports.push(ExecutorReport::Workload(id, WorkloadReport::AutostartReason(reason)));
        }
        let alarms = self.not_installed_alarms();
        if self.are_all_known(cluster) && self.reported_alarms != alarms {
            reports.push(ExecutorReport::NotInstalledAlarms(alarms.clone()));
            self.reported_alarms = alarms;
        }
        reports
    }

    /// The alarms about workloads that are not installed.
    fn not_installed_alarms(&self) -> Vec<String> {
        let alarm = |obstacle: &AutostartObstacle| match obstacle {
            AutostartObstacle::NotInstalled(alarm) => Some(alarm.clone()),
            AutostartObstacle::MustNotStart(_) => None,
        };
        self.obstacles.values().flatten().filter_map(alarm).collect()
    }
}

/// Whether the host may still be booting, and could therefore still start workloads. This is assumed if
/// systemd does not answer.
pub(super) async fn may_be_booting(shared: &SharedDriverState) -> bool {
    if !matches!(shared.process_tracking, ProcessTracking::SystemdUnits) {
        return false;
    }
    let work = async { shared.systemd().await?.is_booting().await };
    shared.run_on_bus(STATUS_TIMEOUT, work).await.unwrap_or(true)
}

/// The results of the checks that a host runs on one workload.
#[derive(Clone, Debug)]
pub struct WorkloadReadiness {
    /// The name of the workload.
    pub workload: String,
    /// Why the host must not start the workload: it has autostart, or that cannot be ruled out (SAFE-9).
    pub must_not_start_reason: Option<String>,
    /// Whether one of the workload's units, programs or containers is missing, and no earlier part of the
    /// workload could mount a file system that contains it.
    pub is_not_installed: bool,
    /// Whether the host could start the workload. This is `Yes` if the host is not among the workload's
    /// `hosts`.
    pub can_start: CanStart,
}

/// Runs the checks that the agent of this host would run with this configuration.
pub async fn read_readiness(
    cluster: &Cluster,
    me: HostId,
    options: WorkloadOptions,
) -> Vec<WorkloadReadiness> {
    let cluster = Arc::new(cluster.clone()).with_parts_at_site_of(me);
    let shared = Arc::new(SharedDriverState::new(options));
    let mut readings = Vec::new();
    for workload in &cluster.workloads {
        let (autostart, can_start) =
            WorkloadParts::new(&WorkloadSpec::from(workload), &shared).readiness(&cluster, workload.id).await;
        let (must_not_start_reason, is_not_installed) =
            match autostart_obstacle(&workload.name, workload.hosts.contains(&me), &autostart) {
                Some(AutostartObstacle::MustNotStart(reason)) => (Some(reason), false),
                Some(AutostartObstacle::NotInstalled(_)) => (None, true),
                None => (None, false),
            };
        readings.push(WorkloadReadiness {
            workload: workload.name.clone(),
            must_not_start_reason,
            is_not_installed,
            can_start: can_start.for_workload(workload, me),
        });
    }
    readings
}

#[cfg(test)]
mod tests;
