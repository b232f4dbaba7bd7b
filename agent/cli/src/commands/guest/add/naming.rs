//! Chooses the name of the workload for a new virtual machine (guest).
//!
//! libvirt accepts almost any name for a guest, but a workload's name may only contain ASCII letters, digits,
//! dots, underscores and hyphens, and must be unique.

use palisade_config::{Cluster, PartKind};

use crate::command::CommandError;

const NAME_MAX: usize = 64;
/// The number of characters that are reserved at the end of a long name for a suffix such as `-2`.
const SUFFIX_MAX: usize = 4;

/// Checks the argument of `--name`.
pub(super) fn check_chosen_name(name: &str, guest_count: usize) -> Result<(), CommandError> {
    if guest_count > 1 {
        return Err(CommandError::usage(
            "--name only works with a single VM. Add each VM with a separate command",
        ));
    }
    let valid_name = derive_name(name);
    if name != valid_name {
        return Err(CommandError::usage(format!(
            "`{name}` is not a valid workload name. Use at most {NAME_MAX} letters, digits, dots, underscores and hyphens, such as `{valid_name}`"
        )));
    }
    Ok(())
}

/// Derives a valid name from the guest's name `domain`, and appends a number if that name is taken.
pub(super) fn unused_name(domain: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = derive_name(domain);
    let stem: String = name.chars().take(NAME_MAX - SUFFIX_MAX).collect();
    let mut number = 1;
    while is_taken(&name) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

/// Whether a workload has this name, ignoring case.
///
/// A workload with only a DRBD part of the same name does not count. Such a workload is left over from an
/// interrupted `guest add --copy`, and the next run has to choose the same name in order to continue.
pub(super) fn is_used(cluster: &Cluster, name: &str) -> bool {
    cluster.workloads.iter().any(|workload| {
        let is_unfinished = match workload.parts.as_slice() {
            [part] => matches!(&part.kind, PartKind::Drbd(drbd) if drbd.resource == name),
            _ => false,
        };
        workload.name.eq_ignore_ascii_case(name) && !is_unfinished
    })
}

/// Transliterates `domain` to ASCII, and replaces each run of invalid characters with a hyphen.
fn derive_name(domain: &str) -> String {
    let ascii = deunicode::deunicode(domain);
    let words =
        ascii.split(|character: char| !character.is_ascii_alphanumeric() && !"._-".contains(character));
    let joined = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    if joined.is_empty() { "guest".to_owned() } else { joined.chars().take(NAME_MAX).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_are_valid_and_unique() {
        let long = "x".repeat(100);
        for (domain, taken, expected) in [
            ("erp", &[][..], "erp"),
            ("Win 10", &["Win-10"], "Win-10-2"),
            ("Win 10", &["Win-10", "Win-10-2"], "Win-10-3"),
            ("почта", &[], "pochta"),
            ("büro", &[], "buro"),
            ("+++", &["guest"], "guest-2"),
            (&long, &[&long[..64]], &format!("{}-2", &long[..60])),
        ] {
            let name = unused_name(domain, |name| taken.contains(&name));
            assert_eq!(name, expected);
            assert!(check_chosen_name(&name, 1).is_ok());
        }
        assert!(check_chosen_name("my guest", 1).is_err() && check_chosen_name("erp", 2).is_err());
    }
}
