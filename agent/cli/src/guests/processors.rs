//! Warns when a guest (VM) cannot migrate live because the target host's CPU lacks features that the guest
//! uses.

use std::collections::BTreeMap;

use palisade_client::join_with_and;
use palisade_config::Workload;
use palisade_guests::cpu_compatibility::{self, CpuMismatches, libvirt_uri};
use palisade_libvirt::SYSTEM_URI;

/// The advice at the end of each warning about an incompatible CPU.
const REMEDY: &str = "For live migration, give the VM a CPU model that all its hosts support. Run `virsh hypervisor-cpu-baseline` to find one";

/// The result of libvirt's comparison of guests with the CPU of one target host.
pub(crate) struct ProcessorComparison {
    pub(crate) target_host: String,
    pub(crate) incompatibilities: Result<CpuMismatches, String>,
}

impl ProcessorComparison {
    /// Whether the target's CPU is known to be incompatible with `guest`.
    pub(crate) fn is_incompatible_with(&self, guest: &str) -> bool {
        self.incompatibilities.as_ref().is_ok_and(|mismatches| mismatches.contains_key(guest))
    }

    /// Returns warnings for the guests that `is_selected` accepts. Guests with the same mismatch share a
    /// warning.
    pub(crate) fn warnings(&self, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
        let to = &self.target_host;
        let mismatches = match &self.incompatibilities {
            Ok(mismatches) => mismatches,
            Err(reason) => {
                return vec![format!(
                    "a live migration to {to} may fail, because the CPUs could not be compared: {reason}"
                )];
            }
        };
        let mut by_reason: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (guest, reason) in mismatches.iter().filter(|(guest, _)| is_selected(guest)) {
            by_reason.entry(reason).or_default().push(guest);
        }
        let warning = |(reason, guests): (&String, Vec<&String>)| {
            format!(
                "{} cannot migrate live to {to}, because the CPU there is not compatible: {reason}. {REMEDY}",
                join_with_and(&guests)
            )
        };
        by_reason.into_iter().map(warning).collect()
    }
}

/// Returns warnings for planned moves, each given as the workload, its source host and its target host.
pub(crate) fn compatibility_warnings(local_host: &str, moves: &[(&Workload, &str, &str)]) -> Vec<String> {
    let mut by_hosts: BTreeMap<(&str, &str), Vec<String>> = BTreeMap::new();
    for (workload, from, to) in moves.iter().filter(|(workload, ..)| workload.can_migrate()) {
        by_hosts.entry((from, to)).or_default().extend(workload.guests().map(|guest| guest.domain.clone()));
    }
    let uri = |host: &str| if host == local_host { SYSTEM_URI.to_owned() } else { libvirt_uri(host) };
    let compare = |((from, to), guests): ((&str, &str), Vec<String>)| {
        ProcessorComparison {
            target_host: to.to_owned(),
            incompatibilities: cpu_compatibility::find_cpu_mismatches(&uri(from), &uri(to), &guests),
        }
        .warnings(|_| true)
    };
    by_hosts.into_iter().flat_map(compare).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also checks that a failed comparison gives a warning, but marks no guest as incompatible.
    #[test]
    fn warnings_are_grouped_by_reason() {
        let missing_features = [("erp", "avx2"), ("mail", "avx2"), ("web", "aes")]
            .map(|(guest, reason)| (guest.to_owned(), reason.to_owned()));
        let successful = ProcessorComparison {
            target_host: "b".to_owned(),
            incompatibilities: Ok(missing_features.into()),
        };
        let expected = format!(
            "erp and mail cannot migrate live to b, because the CPU there is not compatible: avx2. {REMEDY}"
        );
        assert_eq!(successful.warnings(|guest| guest != "web"), [expected]);
        assert!(successful.is_incompatible_with("web") && !successful.is_incompatible_with("wiki"));
        let failed = ProcessorComparison {
            target_host: "b".to_owned(),
            incompatibilities: Err("no answer".to_owned()),
        };
        assert!(!failed.is_incompatible_with("web") && failed.warnings(|_| true).len() == 1);
    }
}
