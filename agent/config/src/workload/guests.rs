//! The rules for workloads with a virtual machine, and for workloads that are kept together.

use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::part::{Libvirt, PartKind};
use crate::probe::ProbeKind;

impl Workload {
    /// Its virtual machines.
    pub fn guests(&self) -> impl Iterator<Item = &Libvirt> {
        self.parts
            .iter()
            .filter_map(|part| if let PartKind::Libvirt(guest) = &part.kind { Some(guest) } else { None })
    }

    /// Whether it has a virtual machine.
    #[must_use]
    pub fn has_guest(&self) -> bool {
        self.guests().next().is_some()
    }

    /// The virtual machine that a check is about, whose first part is `from`.
    #[must_use]
    pub fn guest_for_check(&self, from: usize) -> Option<&Libvirt> {
        let is_guest =
            |at: &usize| self.parts.get(*at).is_some_and(|part| matches!(part.kind, PartKind::Libvirt(_)));
        self.guests().nth((0..from).filter(is_guest).count())
    }

    /// Whether it is only a guest that is defined in libvirt. Such a guest goes on without Palisade.
    #[must_use]
    pub fn is_plain_libvirt_guest(&self) -> bool {
        self.parts.len() == 1 && self.guests().any(|guest| guest.xml.is_none())
    }

    /// Whether both are to run on the same host.
    #[must_use]
    pub fn has_affinity_with(&self, other: &Self) -> bool {
        self.id != other.id && self.affinity.is_some() && self.affinity == other.affinity
    }
}

impl ConfigReader<'_> {
    pub(super) fn check_guests(
        &self,
        raw: &[Spanned<RawWorkload>],
        workloads: &[Workload],
    ) -> Result<(), ConfigError> {
        for (raw, workload) in raw.iter().map(Spanned::get_ref).zip(workloads) {
            let name = &workload.name;
            let mut of_agent =
                workload.checks().filter(|check| matches!(check.probe.kind, ProbeKind::GuestAgent(_)));
            if of_agent.any(|check| workload.guest_for_check(check.first_part_to_restart).is_none()) {
                let what = format!("workload `{name}` has the check `guest_agent` without a virtual machine");
                return Err(self.error(
                    raw.name.span(),
                    what,
                    "write this check beside a part `libvirt`, or use another check",
                ));
            }
            let Some(group) = &raw.affinity else { continue };
            for other in workloads.iter().filter(|other| workload.has_affinity_with(other)) {
                let both = format!("workloads `{name}` and `{}` have the same `affinity`", other.name);
                if workload.anti_affinity.is_some() && workload.anti_affinity == other.anti_affinity {
                    let what = format!("{both} and the same `anti_affinity`");
                    return Err(self.error(group.span(), what, "remove one of the two settings"));
                }
                if !workload.hosts.iter().any(|host| other.hosts.contains(host)) {
                    let what = format!("{both}, but no host in common");
                    return Err(self.error(group.span(), what, "write the same `hosts` for both"));
                }
            }
        }
        Ok(())
    }
}
