//! Chooses the name of a new guest's workload. libvirt accepts almost any name, but a workload's name has only ASCII letters, digits, dots,
//! underscores and hyphens.

use palisade_config::{Cluster, PartKind};

use crate::command::CommandError;

const NAME_MAX: usize = 64;
/// This much of a long name is left out for a number.
const SUFFIX_MAX: usize = 4;

/// Checks the argument of `--name`.
pub(super) fn check_chosen_name(name: &str, guest_count: usize) -> Result<(), CommandError> {
    if guest_count > 1 {
        return Err(CommandError::usage(
            "--name names one workload. Add each guest with a command of its own",
        ));
    }
    let valid = derive_name(name);
    if name != valid {
        return Err(CommandError::usage(format!(
            "`{name}` is not a valid name of a workload. Use at most {NAME_MAX} letters, digits, dots, underscores and hyphens, such as `{valid}`"
        )));
    }
    Ok(())
}

/// The name that follows from the guest's name, with a number if it `is_taken`.
pub(super) fn free_name(domain: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = derive_name(domain);
    let stem: String = name.chars().take(NAME_MAX - SUFFIX_MAX).collect();
    let mut number = 1;
    while is_taken(&name) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

/// Whether a workload has this name. One that an interrupted `guest add --copy` has left does not count, because that command goes on with it.
pub(super) fn is_used(cluster: &Cluster, name: &str) -> bool {
    cluster.workloads.iter().any(|workload| {
        let is_unfinished = match workload.parts.as_slice() {
            [part] => matches!(&part.kind, PartKind::Drbd(drbd) if drbd.resource == name),
            _ => false,
        };
        workload.name.eq_ignore_ascii_case(name) && !is_unfinished
    })
}

fn derive_name(domain: &str) -> String {
    let ascii = deunicode::deunicode(domain);
    let words = ascii.split(|letter: char| !letter.is_ascii_alphanumeric() && !"._-".contains(letter));
    let joined = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    if joined.is_empty() { "guest".to_owned() } else { joined.chars().take(NAME_MAX).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_guest_gets_a_valid_name_of_its_own() {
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
            let name = free_name(domain, |name| taken.contains(&name));
            assert_eq!(name, expected);
            assert!(check_chosen_name(&name, 1).is_ok());
        }
        assert!(check_chosen_name("my guest", 1).is_err() && check_chosen_name("erp", 2).is_err());
    }
}
