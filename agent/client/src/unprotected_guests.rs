//! Finds the guests that run on this host outside of any workload. It reads libvirt's own files below /run, so it needs neither a disk nor an
//! answer of libvirt. The guest of a restore test has a libvirt of its own, and is not among them.

use std::path::Path;

use palisade_config::Cluster;
use palisade_libvirt::{STATUS_FOLDER, trial_start, unprotected_mark};
use palisade_os::file::{self, ReadError};
use palisade_proto::HostId;

use crate::guest_identity::libvirt_name;
use crate::status::{UnprotectedGuest, UnprotectedGuestsReading};

/// The unprotected guests of this host, whose id is `me`. A host without libvirt has none.
#[must_use]
pub fn find(cluster: &Cluster, me: HostId) -> UnprotectedGuestsReading {
    let own = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&me));
    let protected: Vec<&str> =
        own.flat_map(|workload| workload.guests()).map(|guest| guest.domain.as_str()).collect();
    running_except(&protected).map_or_else(
        |error| UnprotectedGuestsReading::Unreadable(error.to_string()),
        UnprotectedGuestsReading::Running,
    )
}

/// The guests that run on this host, except those with these settings `domain`.
///
/// # Errors
/// libvirt's files cannot be read.
pub fn running_except(protected: &[&str]) -> Result<Vec<UnprotectedGuest>, ReadError> {
    let names: Vec<String> = protected.iter().map(|domain| libvirt_name(domain)).collect();
    running(Path::new(STATUS_FOLDER), &names.iter().map(String::as_str).collect::<Vec<_>>())
}

fn running(folder: &Path, protected: &[&str]) -> Result<Vec<UnprotectedGuest>, ReadError> {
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
    guests.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(guests)
}

/// A guest that ends while libvirt's daemon is stopped leaves its file behind.
fn has_process(status: &str) -> Result<bool, ReadError> {
    let pid = status.split_once(" pid='").and_then(|(_, rest)| rest.split_once('\''));
    pid.map_or(Ok(!status.is_empty()), |(pid, _)| file::exists(&Path::new("/proc").join(pid)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_unprotected_if_it_has_a_process_and_no_workload() {
        let folder = tempfile::tempdir().unwrap();
        let mark = r#"<palisade:ignored xmlns:palisade="urn:palisade:ignored">1</palisade:ignored>"#;
        let (living, ended) = (std::process::id(), u32::MAX);
        for (file, pid, metadata) in [
            ("new.xml", living, ""),
            ("new.pid", living, ""),
            ("lab.xml", living, mark),
            ("erp.xml", living, ""),
            ("ended.xml", ended, ""),
            (".palisade-trial.xml", living, ""),
        ] {
            let status =
                format!("<domstatus state='running' pid='{pid}'><uuid>1</uuid>{metadata}</domstatus>");
            std::fs::write(folder.path().join(file), status).unwrap();
        }
        let guest = |name: &str, is_ignored| UnprotectedGuest { name: name.to_owned(), is_ignored };
        assert_eq!(running(folder.path(), &["erp"]).unwrap(), [guest("lab", true), guest("new", false)]);
        assert_eq!(running(&folder.path().join("no libvirt"), &[]).unwrap(), []);
        std::fs::create_dir(folder.path().join("unreadable.xml")).unwrap();
        assert!(running(folder.path(), &[]).is_err());
    }
}
