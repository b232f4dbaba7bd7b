//! Keeps guests from starting on a host that knows that it has missed a restore.
//!
//! Each host announces the sum of the versions of its notes about restores in its heartbeats. A higher sum
//! shows that a VM has moved to another directory, but not which VM. The details need TCP, which may be
//! blocked. So no guest starts until they have arrived, even if the announcing host fails in the meantime.
//! The gap is stored in a file, so that it also outlasts a restart of the keeper and a reboot.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use palisade_client::Status;
use palisade_client::format_versions::GUEST_STATE;
use palisade_os::destroy::{OwnershipCheck, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

/// This file exists only while a restore is missing. An operator can delete it to let guests start.
pub(super) const MISSED_RESTORES_FILE: &str = "/var/lib/palisade/missed-restores.json";

/// The advice for an operator who cannot get the details from any other host.
const LAST_RESORT: &str = "look on the shared storage for the VM that has disks in two directories. Repeat its restore here with `--to` and `--no-start`, which sets the VM back to its backup";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Announcements {
    /// The peers that have announced a higher version than this host knew, each with that version.
    announced_versions: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum StoredAnnouncements {
    #[default]
    NotReadYet,
    /// No reading has succeeded so far. The value is the last error.
    Unreadable(String),
    /// What the file contained when it was last read or written.
    Known(Announcements),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MissedRestores {
    current: Announcements,
    stored: StoredAnnouncements,
}

impl MissedRestores {
    /// Notes the peers that are ahead of `known_version`, which covers all notes that this host has seen.
    pub(super) fn update(&mut self, status: &Status, known_version: u64) {
        let versions = &mut self.current.announced_versions;
        for host in status.hosts.iter().filter(|host| status.view.contains(&host.name)) {
            if let Some(version) = host.restore_notes_version.filter(|version| *version > known_version) {
                versions.insert(host.name.clone(), version);
            }
        }
        // A higher version is no evidence here, because another restore on this host also raises it. Removing
        // or renaming the peer does not undo its restore either.
        versions.retain(|_, version| *version != known_version);
    }

    /// Notes that `peer` has sent its notes, and that `known_version` includes them.
    pub(super) fn record_answer(&mut self, peer: &str, known_version: u64) {
        self.current.announced_versions.retain(|other, version| other != peer && *version > known_version);
    }

    /// Whether the details of a restore are missing, so that the peers have to be asked for them.
    pub(super) fn needs_details(&self) -> bool {
        !self.current.announced_versions.is_empty()
    }

    /// SAFE-13: fails if a guest must not start yet, because its disks may be outdated.
    pub(super) fn check_none(&self) -> Result<(), String> {
        if let Some(peer) = self.current.announced_versions.keys().next() {
            return Err(format!(
                "this or another VM was restored to another directory, and this host cannot get the details from {peer}. It starts no VM until then, because it might use outdated disks. Check that the agents reach each other over TCP. If {peer} is gone for good, {LAST_RESORT}. Then delete {MISSED_RESTORES_FILE}"
            ));
        }
        match &self.stored {
            StoredAnnouncements::Known(_) => Ok(()),
            StoredAnnouncements::NotReadYet => {
                Err("this host has not yet checked whether it has missed a restore".to_owned())
            }
            StoredAnnouncements::Unreadable(error) => Err(format!(
                "this host may have missed the restore of a VM to another directory, and cannot read its record of that: {error}. It starts no VM, because it might use outdated disks. If the host that restored the VM is reachable over TCP, or no VM was ever restored with `--to`, delete that file. Otherwise, {LAST_RESORT}. Then delete {MISSED_RESTORES_FILE}"
            )),
        }
    }

    /// Writes the file if the announcements have changed, and otherwise reads them from it. After an error,
    /// the announcements stay as they are, and the next call tries again.
    pub(super) fn synchronise(&mut self, path: &Path) -> io::Result<()> {
        let StoredAnnouncements::Known(stored) = &self.stored else { return self.load(path) };
        if self.current == *stored {
            self.current = GUEST_STATE.read(path)?.unwrap_or_default();
        } else if self.needs_details() {
            let bytes = GUEST_STATE.encode(&self.current)?;
            file::replace(path, &bytes, FileAccess::Private, Durability::PowerFailure)?;
        } else {
            PrivateFiles.remove(path)?;
        }
        self.stored = StoredAnnouncements::Known(self.current.clone());
        Ok(())
    }

    /// Adds what an earlier process has stored. The file is never replaced before this has succeeded.
    fn load(&mut self, path: &Path) -> io::Result<()> {
        let stored: Announcements = GUEST_STATE
            .read(path)
            .inspect_err(|error| self.stored = StoredAnnouncements::Unreadable(error.to_string()))?
            .unwrap_or_default();
        for (peer, version) in &stored.announced_versions {
            self.current.announced_versions.entry(peer.clone()).or_insert(*version);
        }
        self.stored = StoredAnnouncements::Known(stored);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::HostStatus;

    use super::*;

    /// Returns the status of host `a`, to which `c` announces `version`. Each letter of `view` is a host.
    fn status(view: &str, version: Option<u64>) -> Status {
        let host = |name: &str, restore_notes_version| HostStatus {
            name: name.to_owned(),
            restore_notes_version,
            ..HostStatus::default()
        };
        Status {
            hosts: vec![host("a", None), host("b", None), host("c", version)],
            view: view.chars().map(String::from).collect(),
            ..Status::default()
        }
    }

    fn without_file() -> MissedRestores {
        MissedRestores {
            stored: StoredAnnouncements::Known(Announcements::default()),
            ..MissedRestores::default()
        }
    }

    fn after_announcement_of_5() -> MissedRestores {
        let mut missed = without_file();
        missed.update(&status("abc", Some(5)), 4);
        missed
    }

    #[test]
    fn only_a_reachable_peer_with_a_higher_version_holds_starts_back() {
        for (view, version, may_start) in
            [("abc", Some(5), false), ("ab", Some(5), true), ("abc", Some(4), true), ("abc", None, true)]
        {
            let mut missed = without_file();
            missed.update(&status(view, version), 4);
            assert_eq!(missed.check_none().is_ok(), may_start, "{view} {version:?}");
        }
    }

    #[test]
    fn a_missed_restore_outlasts_the_peer_and_a_local_restore() {
        for (known_version, may_start) in [(4, false), (9, false), (5, true)] {
            let mut missed = after_announcement_of_5();
            missed.update(&status("a", None), known_version);
            assert_eq!(missed.check_none().is_ok(), may_start, "{known_version}");
        }
    }

    #[test]
    fn safe_13_a_missed_restore_outlasts_the_removal_of_the_peer() {
        let mut missed = after_announcement_of_5();
        let mut status = status("ab", None);
        status.hosts.retain(|host| host.name != "c");
        missed.update(&status, 4);
        assert!(missed.check_none().is_err());
    }

    #[test]
    fn safe_13_a_missed_restore_outlasts_a_restart_until_its_file_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("missed-restores.json");
        after_announcement_of_5().synchronise(&path).unwrap();

        let mut missed = MissedRestores::default();
        missed.synchronise(&path).unwrap();
        assert!(missed.needs_details());

        palisade_os::destroy::set_aside(&path).unwrap();
        missed.synchronise(&path).unwrap();
        assert_eq!(missed.check_none(), Ok(()));
    }

    #[test]
    fn safe_13_an_unreadable_file_is_kept_and_holds_starts_back_until_it_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("missed-restores.json");
        for content in ["", r#"{"announced_versions":{"c""#, r#"{"format":99}"#] {
            std::fs::write(&path, content).unwrap();
            let mut missed = MissedRestores::default();
            missed.update(&status("abc", Some(5)), 4);
            missed.synchronise(&path).unwrap_err();
            missed.record_answer("c", 5);
            missed.synchronise(&path).unwrap_err();
            assert!(missed.check_none().unwrap_err().contains(path.to_str().unwrap()), "{content}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), content);

            palisade_os::destroy::set_aside(&path).unwrap();
            missed.synchronise(&path).unwrap();
            assert_eq!(missed.check_none(), Ok(()), "{content}");
        }
    }

    #[test]
    fn an_answer_counts_if_it_is_from_the_peer_or_closes_the_gap() {
        for (peer, known_version, may_start) in [("b", 4, false), ("b", 6, true), ("c", 4, true)] {
            let mut missed = after_announcement_of_5();
            missed.record_answer(peer, known_version);
            assert_eq!(missed.check_none().is_ok(), may_start, "{peer} {known_version}");
        }
    }
}
