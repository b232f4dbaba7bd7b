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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MissedRestores {
    /// The peers that have announced a higher version than this host knew, each with that version.
    announced_versions: BTreeMap<String, u64>,
}

impl MissedRestores {
    /// Notes the peers that are ahead of `known_version`, which covers all notes that this host has seen.
    pub(super) fn update(&mut self, status: &Status, known_version: u64) {
        for host in status.hosts.iter().filter(|host| status.view.contains(&host.name)) {
            if let Some(version) = host.restore_notes_version.filter(|version| *version > known_version) {
                self.announced_versions.insert(host.name.clone(), version);
            }
        }
        // A higher version is no evidence here, because another restore on this host also raises it.
        self.announced_versions
            .retain(|peer, version| *version != known_version && status.host_named(peer).is_some());
    }

    /// Notes that `peer` has sent its notes, and that `known_version` includes them.
    pub(super) fn record_answer(&mut self, peer: &str, known_version: u64) {
        self.announced_versions.retain(|other, version| other != peer && *version > known_version);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.announced_versions.is_empty()
    }

    /// Fails if a guest must not start yet.
    pub(super) fn check_none(&self) -> Result<(), String> {
        let Some(peer) = self.announced_versions.keys().next() else { return Ok(()) };
        Err(format!(
            "a VM was restored to another directory, and this host cannot get the details from {peer}. It starts no VM until then, because it might use outdated disks. Check that the agents reach each other over TCP. If {peer} is gone for good, repeat that restore here with `--to` and `--no-start`, and then delete {MISSED_RESTORES_FILE}"
        ))
    }
}

/// Keeps a [`MissedRestores`] and its file in agreement.
#[derive(Default)]
pub(super) struct MissedRestoresFile {
    /// What the file contained when it was last read or written.
    stored: MissedRestores,
}

impl MissedRestoresFile {
    /// Writes `current` if it has changed, and otherwise replaces it with the content of the file. After an
    /// error, `current` stays as it is, and the next call tries again.
    pub(super) fn synchronise(&mut self, path: &Path, current: &mut MissedRestores) -> io::Result<()> {
        if *current == self.stored {
            *current = GUEST_STATE.read(path)?.unwrap_or_default();
        } else if current.is_empty() {
            PrivateFiles.remove(path)?;
        } else {
            file::replace(
                path,
                &GUEST_STATE.encode(current)?,
                FileAccess::Private,
                Durability::PowerFailure,
            )?;
        }
        self.stored.clone_from(current);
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

    fn after_announcement_of_5() -> MissedRestores {
        let mut missed = MissedRestores::default();
        missed.update(&status("abc", Some(5)), 4);
        missed
    }

    #[test]
    fn only_a_reachable_peer_with_a_higher_version_holds_starts_back() {
        for (view, version, may_start) in
            [("abc", Some(5), false), ("ab", Some(5), true), ("abc", Some(4), true), ("abc", None, true)]
        {
            let mut missed = MissedRestores::default();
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
    fn a_missed_restore_outlasts_a_restart_until_its_file_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("missed-restores.json");
        MissedRestoresFile::default().synchronise(&path, &mut after_announcement_of_5()).unwrap();

        let (mut file, mut missed) = (MissedRestoresFile::default(), MissedRestores::default());
        file.synchronise(&path, &mut missed).unwrap();
        assert_eq!(missed, after_announcement_of_5());

        palisade_os::destroy::set_aside(&path).unwrap();
        file.synchronise(&path, &mut missed).unwrap();
        assert!(missed.is_empty());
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
