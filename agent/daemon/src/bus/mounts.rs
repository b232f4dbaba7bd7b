//! Finds the file systems that systemd mounts for a workload, and not at boot.

use std::collections::BTreeSet;

use super::{ActiveState, BusError, SERVICE_INTERFACE, SystemdManager, UNIT_INTERFACE};

/// A mount that has to be unmounted when a workload stops.
pub(crate) struct WorkloadMount {
    pub(crate) unit: String,
    /// Whether a job outside the workload, such as a backup, requires the mount at the moment.
    pub(crate) is_required_by_job: bool,
}

/// How the units outside a workload use one of its mounts.
enum OutsideUse {
    None,
    RunningJob,
    /// The mount is wanted at boot, or by a service that keeps running.
    Permanent,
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
    /// belongs to the first one, which stops last.
    pub(crate) async fn exclusive_mounts(
        &self,
        unit: &str,
        workload_units: &[String],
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
            let is_required_by_job = match self.outside_use(&dependents).await? {
                OutsideUse::None => false,
                OutsideUse::RunningJob => true,
                OutsideUse::Permanent => continue,
            };
            exclusive.push(WorkloadMount { unit: mount.clone(), is_required_by_job });
        }
        Ok(exclusive)
    }

    async fn outside_use(&self, units: &[String]) -> Result<OutsideUse, BusError> {
        if !units.iter().all(|unit| unit.ends_with(".service")) {
            return Ok(OutsideUse::Permanent);
        }
        let mut outside_use = OutsideUse::None;
        for unit in units {
            let (state, _) = self.state_with_job(unit).await?;
            if matches!(state, ActiveState::Inactive | ActiveState::Failed) {
                continue;
            }
            // A `oneshot` service is `activating` for as long as it runs, and any other one while it starts.
            let kind: String =
                self.property(unit, &self.load_unit(unit).await?, SERVICE_INTERFACE, "Type").await?;
            let is_job = (kind == "oneshot" && state == ActiveState::Activating)
                || self.active_triggers(unit).await?.iter().any(|trigger| trigger.ends_with(".timer"));
            if !is_job {
                return Ok(OutsideUse::Permanent);
            }
            outside_use = OutsideUse::RunningJob;
        }
        Ok(outside_use)
    }
}
