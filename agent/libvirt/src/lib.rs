//! The arguments and the answers of `virsh`, and the XML of libvirt. This crate runs no program: each caller does that with its own time limits.

#![forbid(unsafe_code)]

pub mod backup_xml;
pub mod definition;
mod domain;
pub mod network;
pub mod processor;
mod state;
pub mod trial_start;
pub mod unprotected_mark;
mod xml;

pub use domain::{DomainRef, LIST_ALL_ARGS, parse_list, quote_for_shell, shutdown_shell_command};
pub use state::{DomainState, PauseReason, has_migrated, is_running_in_status_xml, was_never_handed_over};

/// The QEMU guests of this host.
pub const SYSTEM_URI: &str = "qemu:///system";
/// libvirt keeps a file NAME.xml in this folder for each guest that has a process.
pub const STATUS_FOLDER: &str = "/run/libvirt/qemu";
/// libvirt keeps a file NAME.xml in this folder for each guest that is defined.
pub const DEFINITIONS_FOLDER: &str = "/etc/libvirt/qemu";

/// The arguments that come before each command. `virsh` also needs `LC_ALL=C`, because it translates its answers.
#[must_use]
pub fn connect_args(uri: &str) -> [&str; 3] {
    ["--quiet", "--connect", uri]
}

/// The errors that `virsh` has printed, in one line.
#[must_use]
pub fn extract_errors(printed: &str) -> String {
    let lines = printed.lines().map(|line| line.trim().trim_start_matches("error: "));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
}

/// Whether these errors mean that libvirt was not reached, or went away before its answer. The command may have taken effect then.
#[must_use]
pub fn is_connection_error(errors: &str) -> bool {
    ["failed to connect", "Disconnected from", "Cannot recv data", "End of file"]
        .iter()
        .any(|words| errors.contains(words))
}

/// The UUID of the guest in a file that libvirt has written into [`STATUS_FOLDER`] or [`DEFINITIONS_FOLDER`].
#[must_use]
pub fn uuid_in_file(text: &str) -> Option<&str> {
    let (_, domain) = text.split_once("<domain ")?;
    Some(domain.split_once("<uuid>")?.1.split_once("</uuid>")?.0)
}

/// The disks, such as `vda`, for which `virsh blockcommit` merges a layer below the top one. Only libvirt's file in [`STATUS_FOLDER`] shows
/// such a job (`qemuDomainObjPrivateXMLFormatBlockjobIterator`).
#[must_use]
pub fn disks_with_inner_commit(status: &str) -> Vec<String> {
    let Ok(document) = roxmltree::Document::parse(status) else { return Vec::new() };
    let jobs =
        xml::children(document.root_element(), "blockjobs").flat_map(|all| xml::children(all, "blockjob"));
    let commits = jobs.filter(|job| job.attribute("type") == Some("commit"));
    commits.filter_map(|job| xml::child_attribute(job, "disk", "dst").map(str::to_owned)).collect()
}

/// The size of a disk as its guest sees it, in the answer of `domblkinfo`.
#[must_use]
pub fn parse_disk_capacity(answer: &str) -> Option<u64> {
    answer.lines().find_map(|line| line.strip_prefix("Capacity:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_libvirt_that_was_not_reached_has_not_refused() {
        let stopped = "error: failed to connect to the hypervisor\nerror: Failed to connect socket to '/var/run/libvirt/libvirt-sock': No such file or directory\n\n";
        assert!(
            extract_errors(stopped)
                .starts_with("failed to connect to the hypervisor; Failed to connect socket to ")
        );
        assert!(is_connection_error(&extract_errors(stopped)));
        assert!(!is_connection_error(&extract_errors("error: failed to get domain 'db'\n\n")));
    }

    #[test]
    fn a_size_that_is_not_printed_is_unknown() {
        assert_eq!(
            parse_disk_capacity("Capacity:       8388608\nAllocation:     200704\nPhysical:       196616\n"),
            Some(8 << 20)
        );
        assert_eq!(parse_disk_capacity(""), None);
    }
}
