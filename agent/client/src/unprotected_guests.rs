//! Finds the guests (virtual machines) that run on this host but belong to no workload, and so would not fail
//! over.
//!
//! The search reads libvirt's status files in /run, so it works even if libvirt or a disk hangs. The guest of
//! a restore test runs under a separate libvirt, and is not found.

use std::path::Path;

use palisade_config::Cluster;
use palisade_libvirt::{STATUS_FOLDER, trial_start, unprotected_mark};
use palisade_os::file::{self, ReadError};
use palisade_proto::HostId;

use crate::guest_identity::libvirt_name;
use crate::status::{UnprotectedGuest, UnprotectedGuestsReading};

/// Returns the unprotected guests of this host, whose id is `local_host`. A host without libvirt has none.
#[must_use]
pub fn find(cluster: &Cluster, local_host: HostId) -> UnprotectedGuestsReading {
    let local_workloads = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&local_host));
    let protected: Vec<&str> =
        local_workloads.flat_map(|workload| workload.guests()).map(|guest| guest.domain.as_str()).collect();
    match running_except(&protected) {
        Ok(guests) => UnprotectedGuestsReading::Running(guests),
        Err(error) => UnprotectedGuestsReading::Unreadable(error.to_string()),
    }
}

/// Returns the guests that run on this host, except those whose setting `domain` is in `protected`.
///
/// # Errors
/// Fails if libvirt's files cannot be read.
pub fn running_except(protected: &[&str]) -> Result<Vec<UnprotectedGuest>, ReadError> {
    let names: Vec<String> = protected.iter().map(|domain| libvirt_name(domain)).collect();
    running_in_folder(Path::new(STATUS_FOLDER), &names.iter().map(String::as_str).collect::<Vec<_>>())
}

fn running_in_folder(folder: &Path, protected: &[&str]) -> Result<Vec<UnprotectedGuest>, ReadError> {
    let mut guests = Vec::new();
    for file in file::list_names(folder)? {
        let Some(name) = file.strip_suffix(".xml") else { continue };
        if name == trial_start::DOMAIN_NAME || protected.contains(&name) {
            continue;
        }
        let status = file::read_text_or_empty(&folder.join(&file))?;
        if has_process(&status)? {
            guests.push(UnprotectedGuest {
                name: name.to_owned(),
                is_ignored: unprotected_mark::is_set(&status),
            });
        }
    }
    guests.sort_by(|first, second| first.name.cmp(&second.name));
    Ok(guests)
}

/// Whether the guest with this status file is still running. A guest that exits while libvirt's daemon is
/// stopped leaves a stale file behind.
fn has_process(status: &str) -> Result<bool, ReadError> {
    let pid = status.split_once(" pid='").and_then(|(_, rest)| rest.split_once('\''));
    match pid {
        Some((pid, _)) => file::exists(&Path::new("/proc").join(pid)),
        None => Ok(!status.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_unprotected_if_it_has_a_process_and_no_workload() {
        let folder = tempfile::tempdir().unwrap();
        let mark = r#"<palisade:ignored xmlns:palisade="urn:palisade:ignored">1</palisade:ignored>"#;
        let (live_pid, dead_pid) = (std::process::id(), u32::MAX);
        for (file, pid, metadata) in [
            ("new.xml", live_pid, ""),
            ("new.pid", live_pid, ""),
            ("lab.xml", live_pid, mark),
            ("erp.xml", live_pid, ""),
            ("ended.xml", dead_pid, ""),
            (".palisade-trial.xml", live_pid, ""),
        ] {
            let status =
                format!("<domstatus state='running' pid='{pid}'><uuid>1</uuid>{metadata}</domstatus>");
            std::fs::write(folder.path().join(file), status).unwrap();
        }
        let guest = |name: &str, is_ignored| UnprotectedGuest { name: name.to_owned(), is_ignored };
        assert_eq!(
            running_in_folder(folder.path(), &["erp"]).unwrap(),
            [guest("lab", true), guest("new", false)]
        );
        assert_eq!(running_in_folder(&folder.path().join("no libvirt"), &[]).unwrap(), []);
        std::fs::create_dir(folder.path().join("unreadable.xml")).unwrap();
        assert!(running_in_folder(folder.path(), &[]).is_err());
    }
}
