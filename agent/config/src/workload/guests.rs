//! Queries and validation for workloads that contain a virtual machine (a *guest*), and for workloads that
//! `affinity` keeps on one host.

use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::{Libvirt, PartKind};
use crate::probe::ProbeKind;

impl Workload {
    /// Returns the workload's virtual machines.
    pub fn guests(&self) -> impl Iterator<Item = &Libvirt> {
        self.parts
            .iter()
            .filter_map(|part| if let PartKind::Libvirt(guest) = &part.kind { Some(guest) } else { None })
    }

    /// Whether the workload has a virtual machine.
    #[must_use]
    pub fn has_guest(&self) -> bool {
        self.guests().next().is_some()
    }

    /// Returns the virtual machine that a health check applies to: the first one at or after the index
    /// `first_part`.
    #[must_use]
    pub fn guest_for_check(&self, first_part: usize) -> Option<&Libvirt> {
        self.parts
            .iter()
            .skip(first_part)
            .find_map(|part| if let PartKind::Libvirt(guest) = &part.kind { Some(guest) } else { None })
    }

    /// Whether the workload's only part is a virtual machine that is defined in libvirt. Such a VM remains
    /// usable without Palisade.
    #[must_use]
    pub fn is_plain_libvirt_guest(&self) -> bool {
        self.parts.len() == 1 && self.guests().any(|guest| guest.xml.is_none())
    }

    /// Whether `other` is a different workload that must run on the same host as this one.
    #[must_use]
    pub fn has_affinity_with(&self, other: &Self) -> bool {
        self.id != other.id && self.affinity.is_some() && self.affinity == other.affinity
    }
}

impl ConfigReader<'_> {
    /// Checks that each `guest_agent` check has a virtual machine, and that each `affinity` can be satisfied.
    pub(super) fn check_guests(
        &self,
        raw: &[Spanned<RawWorkload>],
        workloads: &[Workload],
    ) -> Result<(), ConfigError> {
        for (raw, workload) in raw.iter().map(Spanned::get_ref).zip(workloads) {
            let name = &workload.name;
            let mut guest_agent_checks =
                workload.checks().filter(|check| matches!(check.probe.kind, ProbeKind::GuestAgent(_)));
            if guest_agent_checks.any(|check| workload.guest_for_check(check.first_part_to_restart).is_none())
            {
                let message =
                    format!("workload `{name}` has the check `guest_agent` without a virtual machine");
                return Err(self.error(
                    raw.name.span(),
                    message,
                    "add this check to a `libvirt` part, or use another check",
                ));
            }
            let Some(group) = &raw.affinity else { continue };
            for other in workloads.iter().filter(|other| workload.has_affinity_with(other)) {
                let same_affinity =
                    format!("workloads `{name}` and `{}` have the same `affinity`", other.name);
                if workload.anti_affinity.is_some() && workload.anti_affinity == other.anti_affinity {
                    let message = format!("{same_affinity} and the same `anti_affinity`");
                    return Err(self.error(group.span(), message, "remove one of the two settings"));
                }
                if !workload.hosts.iter().any(|host| other.hosts.contains(host)) {
                    let message = format!("{same_affinity}, but no host in common");
                    return Err(self.error(group.span(), message, "write the same `hosts` for both"));
                }
            }
        }
        Ok(())
    }
}
