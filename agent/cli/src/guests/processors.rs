//! Whether the processors allow a live migration, for the commands that promise one.

use std::collections::BTreeMap;

use palisade_client::join_with_and;
use palisade_config::Workload;
use palisade_guests::cpu_compatibility::{self, CpuMismatches, libvirt_uri};
use palisade_libvirt::SYSTEM_URI;

/// Follows the sentences about processors that do not fit.
const REMEDY: &str = "To migrate live, give such a guest a processor model that all its hosts have, as `virsh hypervisor-cpu-baseline` finds it";

/// What libvirt has answered about the processor of one other host.
pub(crate) struct ProcessorComparison {
    pub(crate) target_host: String,
    pub(crate) incompatibilities: Result<CpuMismatches, String>,
}

impl ProcessorComparison {
    /// Whether the processor is known not to fit this guest.
    pub(crate) fn is_incompatible_with(&self, guest: &str) -> bool {
        self.incompatibilities.as_ref().is_ok_and(|misfits| misfits.contains_key(guest))
    }

    /// The sentences about the guests that `is_meant` accepts. Guests that lack the same share one.
    pub(crate) fn warnings(&self, is_meant: impl Fn(&str) -> bool) -> Vec<String> {
        let to = &self.target_host;
        let misfits = match &self.incompatibilities {
            Ok(misfits) => misfits,
            Err(why) => {
                return vec![format!(
                    "a live migration to {to} may fail, because the processors could not be compared: {why}"
                )];
            }
        };
        let mut by_reason: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (guest, why) in misfits.iter().filter(|(guest, _)| is_meant(guest)) {
            by_reason.entry(why).or_default().push(guest);
        }
        let warning = |(why, guests): (&String, Vec<&String>)| {
            format!(
                "{} cannot migrate live to {to}, because the processor there does not fit: {why}. {REMEDY}",
                join_with_and(&guests)
            )
        };
        by_reason.into_iter().map(warning).collect()
    }
}

/// The warnings about these moves, each of a workload from one host to another. `me` is this host.
pub(crate) fn compatibility_warnings(me: &str, moves: &[(&Workload, &str, &str)]) -> Vec<String> {
    let mut by_hosts: BTreeMap<(&str, &str), Vec<String>> = BTreeMap::new();
    for (workload, from, to) in moves.iter().filter(|(workload, ..)| workload.can_migrate()) {
        by_hosts.entry((from, to)).or_default().extend(workload.guests().map(|guest| guest.domain.clone()));
    }
    let uri = |host: &str| if host == me { SYSTEM_URI.to_owned() } else { libvirt_uri(host) };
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

    #[test]
    fn guests_that_lack_the_same_share_a_warning_and_a_failed_comparison_rules_nothing_out() {
        let lacking = [("erp", "avx2"), ("mail", "avx2"), ("web", "aes")]
            .map(|(guest, why)| (guest.to_owned(), why.to_owned()));
        let known =
            ProcessorComparison { target_host: "b".to_owned(), incompatibilities: Ok(lacking.into()) };
        let expected = format!(
            "erp and mail cannot migrate live to b, because the processor there does not fit: avx2. {REMEDY}"
        );
        assert_eq!(known.warnings(|guest| guest != "web"), [expected]);
        assert!(known.is_incompatible_with("web") && !known.is_incompatible_with("wiki"));
        let unknown = ProcessorComparison {
            target_host: "b".to_owned(),
            incompatibilities: Err("no answer".to_owned()),
        };
        assert!(!unknown.is_incompatible_with("web") && unknown.warnings(|_| true).len() == 1);
    }
}
