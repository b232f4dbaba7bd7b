//! Finds the file systems that systemd mounts for a workload, and not at boot.

use std::collections::BTreeSet;

use super::{ActiveState, BusError, SystemdManager, UNIT_INTERFACE};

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
    /// needs them. `workload_units` are in start order. A mount that several of them require belongs to the
    /// first one, which stops last.
    pub(crate) async fn exclusive_mounts(
        &self,
        unit: &str,
        workload_units: &[String],
    ) -> Result<Vec<String>, BusError> {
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
            if self.are_all_stopped_services(&dependents).await? {
                exclusive.push(mount.clone());
            }
        }
        Ok(exclusive)
    }

    /// Whether `units` has only services that do not need their mounts now, such as a backup between its runs.
    async fn are_all_stopped_services(&self, units: &[String]) -> Result<bool, BusError> {
        if !units.iter().all(|unit| unit.ends_with(".service")) {
            return Ok(false);
        }
        for unit in units {
            if !matches!(self.state_with_job(unit).await?.0, ActiveState::Inactive | ActiveState::Failed) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
