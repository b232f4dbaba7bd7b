//! SAFE-9: whether this host would start a workload by itself, for example at boot. Such a host is not armed, because the workload could
//! then run on two hosts at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use palisade_core::config::{Cluster, Workload};
use palisade_proto::{HostId, WorkloadId};

use palisade_core::action::WorkloadReport;

use super::driver::Host;
use super::parts::Parts;
use super::{Options, Report, Spec};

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
    /// The setting cannot be read.
    Unknown {
        /// The reason.
        why: String,
    },
}

/// A workload or its host cannot be used as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The host must not be armed, for this reason.
    Unfit(String),
    /// An alarm: the workload may run on this host, but is not installed there.
    Absent(String),
}

/// The obstacle that the autostart setting of a workload causes.
pub(crate) fn obstacle(name: &str, may_run_here: bool, autostart: &Autostart) -> Option<Obstacle> {
    match autostart {
        Autostart::Off => None,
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
    /// What this host lacks for each workload, as the engine knows it.
    lacks: BTreeMap<WorkloadId, String>,
    reported_unfit: Option<Vec<String>>,
    reported_absent: Vec<String>,
}

impl AutostartSettings {
    /// Drops the workloads that are no longer configured. Of the others, the earlier settings count until they are read again.
    pub(super) fn reload(&mut self, cluster: &Cluster) {
        self.known.retain(|id, _| cluster.workload(*id).is_some());
        self.lacks.retain(|id, _| cluster.workload(*id).is_some());
    }

    /// The workloads that this host cannot start. They are read more often, so that a repair counts soon.
    pub(super) fn lacking(&self) -> Vec<WorkloadId> {
        self.lacks.keys().copied().collect()
    }

    /// Takes what this host lacks for a workload. A workload of `start_after` may still provide it.
    pub(super) fn take_lack(
        &mut self,
        cluster: &Cluster,
        me: HostId,
        id: WorkloadId,
        lack: Option<String>,
    ) -> Option<Report> {
        let is_certain =
            cluster.workload(id).is_some_and(|one| one.hosts.contains(&me) && one.start_after.is_empty());
        let (lack, before) = (lack.filter(|_| is_certain), self.lacks.remove(&id));
        self.lacks.extend(lack.clone().map(|lack| (id, lack)));
        (lack != before).then_some(Report::Workload(id, WorkloadReport::Lacks(lack)))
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

    /// Takes the setting of one workload. Once all settings are known, reports what has changed.
    pub(super) fn take(
        &mut self,
        cluster: &Cluster,
        me: HostId,
        id: WorkloadId,
        found: &Autostart,
    ) -> Vec<Report> {
        self.postponed.remove(&id);
        let Some(workload) = cluster.workload(id) else { return Vec::new() };
        self.known.insert(id, obstacle(&workload.name, workload.hosts.contains(&me), found));
        let mut reports = Vec::new();
        if self.are_known(cluster) {
            let (unfit, absent) = sorted(self.known.values().flatten().cloned());
            if self.reported_absent != absent {
                reports.push(Report::Absent(absent.clone()));
                self.reported_absent = absent;
            }
            if self.reported_unfit.as_ref() != Some(&unfit) {
                reports.push(Report::Unfit(unfit.clone()));
                self.reported_unfit = Some(unfit);
            }
        }
        reports
    }
}

/// The reasons why the host must not be armed, and the alarms about workloads that are not installed.
fn sorted(obstacles: impl Iterator<Item = Obstacle>) -> (Vec<String>, Vec<String>) {
    let (mut unfit, mut absent) = (Vec::new(), Vec::new());
    for obstacle in obstacles {
        match obstacle {
            Obstacle::Unfit(why) => unfit.push(why),
            Obstacle::Absent(why) => absent.push(why),
        }
    }
    (unfit, absent)
}

/// The workloads that this machine would start without the agent. For operators, before they start the agent with this configuration.
pub async fn unguarded(cluster: &Cluster, options: Options) -> Vec<String> {
    let settings = settings(cluster, options).await.into_iter().filter_map(|(workload, autostart)| {
        let Autostart::On { what } = autostart else { return None };
        Some(format!("workload `{}` would start by itself: {what}", workload.name))
    });
    settings.collect()
}

/// The problems that the agent of this host would report about this configuration: why the host is not armed, and which workloads are not
/// installed.
pub async fn obstacles(cluster: &Cluster, me: HostId, options: Options) -> (Vec<String>, Vec<String>) {
    let cluster = Arc::new(cluster.clone()).on_host(me);
    let settings = settings(&cluster, options).await;
    sorted(settings.iter().filter_map(|(workload, autostart)| {
        obstacle(&workload.name, workload.hosts.contains(&me), autostart)
    }))
}

async fn settings(cluster: &Cluster, options: Options) -> Vec<(&Workload, Autostart)> {
    let host = Arc::new(Host::new(options));
    let mut settings = Vec::new();
    for workload in &cluster.workloads {
        settings.push((workload, Parts::new(&Spec::from(workload), &host).autostart().await.0));
    }
    settings
}

#[cfg(test)]
mod tests;
