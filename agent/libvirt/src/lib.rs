//! Builds the arguments of `virsh`, and parses its output and libvirt's XML.
//!
//! A *guest* is a virtual machine, which libvirt calls a domain. This crate does no I/O. Each caller runs
//! `virsh` itself, with its own time limits.

#![forbid(unsafe_code)]

pub mod backup_xml;
pub mod definition;
mod domain;
mod errors;
pub mod network;
pub mod processor;
mod state;
pub mod trial_start;
pub mod unprotected_mark;
mod xml;

pub use domain::{DomainRef, LIST_ALL_ARGS, parse_list, quote_for_shell, shutdown_shell_command};
pub use errors::{VirshRefusal, extract_errors, has_errors, is_connection_error};
pub use state::{
    DomainState, PauseReason, has_migrated, is_running_in_status_xml, was_never_handed_over, was_powered_off,
};

/// The libvirt connection for the QEMU guests of this host.
pub const SYSTEM_URI: &str = "qemu:///system";
/// libvirt keeps a file NAME.xml in this folder for each guest that has a process.
pub const STATUS_FOLDER: &str = "/run/libvirt/qemu";
/// libvirt keeps a file NAME.xml in this folder for each guest that is defined.
pub const DEFINITIONS_FOLDER: &str = "/etc/libvirt/qemu";

/// Returns the arguments that precede every command. The caller must also set `LC_ALL=C`, because `virsh`
/// translates its output.
#[must_use]
pub fn connect_args(uri: &str) -> [&str; 3] {
    ["--quiet", "--connect", uri]
}

/// Extracts the guest's UUID from a file that libvirt has written into [`STATUS_FOLDER`] or
/// [`DEFINITIONS_FOLDER`].
#[must_use]
pub fn uuid_in_file(text: &str) -> Option<&str> {
    let (_, domain) = text.split_once("<domain ")?;
    Some(domain.split_once("<uuid>")?.1.split_once("</uuid>")?.0)
}

/// Returns the disks, such as `vda`, on which `virsh blockcommit` is merging a layer below the top one.
///
/// `status_xml` is the guest's file in [`STATUS_FOLDER`], which is the only place that shows such a job
/// (see `qemuDomainObjPrivateXMLFormatBlockjobIterator` in libvirt's source).
#[must_use]
pub fn disks_with_inner_commit(status_xml: &str) -> Vec<String> {
    let Ok(document) = roxmltree::Document::parse(status_xml) else { return Vec::new() };
    xml::children(document.root_element(), "blockjobs")
        .flat_map(|jobs| xml::children(jobs, "blockjob"))
        .filter(|job| job.attribute("type") == Some("commit"))
        .filter_map(|job| xml::child_attribute(job, "disk", "dst").map(str::to_owned))
        .collect()
}

/// Parses the output of `virsh domblkinfo`, and returns the size of the disk as the guest sees it, in bytes.
#[must_use]
pub fn parse_disk_capacity(output: &str) -> Option<u64> {
    output.lines().find_map(|line| line.strip_prefix("Capacity:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_capacity_is_unknown_unless_virsh_prints_it() {
        assert_eq!(
            parse_disk_capacity("Capacity:       8388608\nAllocation:     200704\nPhysical:       196616\n"),
            Some(8 << 20)
        );
        assert_eq!(parse_disk_capacity(""), None);
    }
}
