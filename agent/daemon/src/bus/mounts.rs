//! Finds the file systems that systemd mounts for a workload, and not at boot.

use std::collections::BTreeSet;

use super::{ActiveState, BusError, SERVICE_INTERFACE, SystemdManager, UNIT_INTERFACE};

/// The file systems that several hosts may mount from the same block device.
const CLUSTER_FILE_SYSTEMS: [&str; 2] = ["gfs2", "ocfs2"];

/// A mount that has to be unmounted when a workload stops.
#[derive(Clone)]
pub(crate) struct WorkloadMount {
    pub(crate) unit: String,
    pub(crate) other_user: Option<MountUser>,
}

/// A unit outside a workload that uses one of its mounts.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum MountUser {
    /// An automount unit, which mounts the file system again at the next access.
    Automount,
    /// A running job, such as a backup.
    Job,
    /// This running service, which does not start at boot.
    Service(String),
}

impl WorkloadMount {
    pub(crate) fn is_required_by_other_unit(&self) -> bool {
        matches!(self.other_user, Some(MountUser::Job | MountUser::Service(_)))
    }
}

/// Whose a mount is.
enum MountOwner {
    Workload {
        other_user: Option<MountUser>,
    },
    /// The file system stays mounted when the workload stops.
    Host,
}

impl SystemdManager {
    /// Returns a unit with its member services, and the mounts that they require (`RequiresMountsFor=`).
    async fn services_and_mounts(&self, unit: &str) -> Result<(Vec<String>, BTreeSet<String>), BusError> {
        let mut services = self.member_services(unit).await?.unwrap_or_default();
        services.push(unit.to_owned());
        let mut mounts = BTreeSet::new();
        for service in &services {
            let path = self.load_unit(service).await?;
            for property in ["Requires", "BindsTo"] {
                mounts.extend(self.property::<Vec<String>>(service, &path, UNIT_INTERFACE, property).await?);
            }
        }
        mounts.retain(|mount| mount.ends_with(".mount") && mount != "-.mount");
        Ok((services, mounts))
    }

    /// Returns the mounts that have to be unmounted when `unit` stops, because nothing outside its workload
    /// needs them permanently. `workload_units` are in start order. A mount that several of them require
    /// belongs to the first one, which stops last. `managed_units` are the units of all workloads.
    pub(crate) async fn exclusive_mounts(
        &self,
        unit: &str,
        workload_units: &[String],
        managed_units: &[String],
    ) -> Result<Vec<WorkloadMount>, BusError> {
        let (mut services, mut mounts) = self.services_and_mounts(unit).await?;
        let mut workload_mounts = mounts.clone();
        let mut is_earlier = true;
        for other in workload_units {
            if other == unit {
                is_earlier = false;
            } else if !mounts.is_empty() {
                let (other_services, other_mounts) = self.services_and_mounts(other).await?;
                if is_earlier {
                    mounts.retain(|mount| !other_mounts.contains(mount));
                }
                services.extend(other_services);
                workload_mounts.extend(other_mounts);
            }
        }
        let mut exclusive = Vec::new();
        for mount in &mounts {
            let path = self.load_unit(mount).await?;
            let mut dependents = Vec::new();
            for property in ["RequiredBy", "WantedBy", "BoundBy", "TriggeredBy"] {
                dependents
                    .extend(self.property::<Vec<String>>(mount, &path, UNIT_INTERFACE, property).await?);
            }
            // A nested mount always requires its parent mount. If the workload requires both, the parent is
            // still exclusive to it.
            dependents.retain(|name| !services.contains(name) && !workload_mounts.contains(name));
            let owner = self.mount_owner(mount, &dependents, &services, managed_units).await?;
            if let MountOwner::Workload { other_user } = owner {
                exclusive.push(WorkloadMount { unit: mount.clone(), other_user });
            }
        }
        Ok(exclusive)
    }

    /// Decides whose a mount is, from the units outside the workload that depend on it.
    async fn mount_owner(
        &self,
        mount: &str,
        dependents: &[String],
        own_services: &[String],
        managed_units: &[String],
    ) -> Result<MountOwner, BusError> {
        let (services, others): (Vec<&String>, Vec<&String>) =
            dependents.iter().partition(|unit| unit.ends_with(".service"));
        let mut other_user = None;
        for unit in others {
            if !unit.ends_with(".automount") || !self.is_for_one_host(mount).await? {
                return Ok(MountOwner::Host);
            }
            other_user = Some(MountUser::Automount);
        }
        for service in services {
            let (state, _) = self.state_with_job(service).await?;
            if matches!(state, ActiveState::Inactive | ActiveState::Failed) {
                continue;
            }
            if self.is_job(service, &state).await? {
                other_user = Some(MountUser::Job);
                continue;
            }
            // A service that starts at boot mounts the file system on every host anyway. Another workload
            // unmounts it when that workload stops.
            let started_by = self.activating_units(service).await?;
            let is_permanent =
                managed_units.contains(service) || started_by.iter().any(|unit| !own_services.contains(unit));
            if is_permanent || !self.is_for_one_host(mount).await? {
                return Ok(MountOwner::Host);
            }
            if other_user != Some(MountUser::Job) {
                other_user = Some(MountUser::Service(service.clone()));
            }
        }
        Ok(MountOwner::Workload { other_user })
    }

    async fn is_job(&self, service: &str, state: &ActiveState) -> Result<bool, BusError> {
        let path = self.load_unit(service).await?;
        let kind: String = self.property(service, &path, SERVICE_INTERFACE, "Type").await?;
        // A `oneshot` service is `activating` for as long as it runs, and any other one while it starts.
        if kind == "oneshot" && *state == ActiveState::Activating {
            return Ok(true);
        }
        Ok(self.active_triggers(service).await?.iter().any(|trigger| trigger.ends_with(".timer")))
    }

    /// Whether mounting the file system on a second host could corrupt it, unlike a network share.
    async fn is_for_one_host(&self, mount: &str) -> Result<bool, BusError> {
        let path = self.load_unit(mount).await?;
        let kind: String = self.property(mount, &path, "org.freedesktop.systemd1.Mount", "Type").await?;
        let is_on_device = self.mount_source(mount).await?.starts_with("/dev/");
        Ok(is_on_device && !CLUSTER_FILE_SYSTEMS.contains(&kind.as_str()))
    }
}
