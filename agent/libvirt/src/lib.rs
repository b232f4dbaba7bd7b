//! The arguments and the answers of `virsh`, and the XML of libvirt. This crate runs no program: each caller does that with its own time limits.

#![forbid(unsafe_code)]

pub mod definition;
pub mod description;
mod domain;
pub mod mark;
pub mod network;
pub mod processor;
mod state;
pub mod trial;
mod xml;

pub use domain::{DomainRef, LIST_ALL, in_shell, listed, shutdown_in_shell};
pub use state::{Pause, State, has_migrated, runs_by_status, was_never_handed_over};

/// The QEMU guests of this host.
pub const SYSTEM: &str = "qemu:///system";
/// libvirt keeps a file NAME.xml in this folder for each guest that has a process.
pub const RUNNING: &str = "/run/libvirt/qemu";
/// libvirt keeps a file NAME.xml in this folder for each guest that is defined.
pub const DEFINITIONS: &str = "/etc/libvirt/qemu";

/// The arguments that come before each command. `virsh` also needs `LC_ALL=C`, because it translates its answers.
#[must_use]
pub fn connect(uri: &str) -> [&str; 3] {
    ["--quiet", "--connect", uri]
}

/// The errors that `virsh` has printed, in one line.
#[must_use]
pub fn errors(printed: &str) -> String {
    let lines = printed.lines().map(|line| line.trim().trim_start_matches("error: "));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
}

/// Whether these errors mean that libvirt was not reached, or went away before its answer. The command may have taken effect then.
#[must_use]
pub fn is_silent(errors: &str) -> bool {
    ["failed to connect", "Disconnected from", "Cannot recv data", "End of file"]
        .iter()
        .any(|words| errors.contains(words))
}

/// The size of a disk as its guest sees it, in the answer of `domblkinfo`.
#[must_use]
pub fn capacity(answer: &str) -> Option<u64> {
    answer.lines().find_map(|line| line.strip_prefix("Capacity:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_libvirt_that_was_not_reached_has_not_refused() {
        let stopped = "error: failed to connect to the hypervisor\nerror: Failed to connect socket to '/var/run/libvirt/libvirt-sock': No such file or directory\n\n";
        assert!(
            errors(stopped).starts_with("failed to connect to the hypervisor; Failed to connect socket to ")
        );
        assert!(is_silent(&errors(stopped)));
        assert!(!is_silent(&errors("error: failed to get domain 'db'\n\n")));
    }

    #[test]
    fn a_size_that_is_not_printed_is_unknown() {
        assert_eq!(
            capacity("Capacity:       8388608\nAllocation:     200704\nPhysical:       196616\n"),
            Some(8 << 20)
        );
        assert_eq!(capacity(""), None);
    }
}
