//! Tells every host that a restore has put a guest's state into another folder.
//!
//! The previous folder is usually on storage that was lost, so the restore cannot leave a pointer there. If
//! that storage returns, a host that still looks there would start the guest from its previous disks. The
//! restore therefore announces the new folder in a *note*, a versioned document that every member stores, and
//! that a returning host gets from the others.
//!
//! Each host follows each version of the note only once, because the state may later move on with its disks.

use std::collections::BTreeMap;

use palisade_client::format_versions::GUEST_STATE;
use palisade_client::notes::NoteHead;
use palisade_core::guest::GuestStateLocation;
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

use super::LocalGuestState;
use crate::with_path;

/// The local file that stores a [`FollowedNote`].
pub(super) const FOLLOWED_NOTE_FILE: &str = "followed.json";

/// Returns the name of the note that announces the folder of this state. Its summary is the folder.
#[must_use]
pub fn state_note_name(location: &GuestStateLocation) -> String {
    format!("{}{}", NoteHead::RESTORE_PREFIX, location.series_id)
}

/// The newest known version of each note about a restored state, by name.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct RestoredLocations(BTreeMap<String, NoteHead>);

impl RestoredLocations {
    /// Adds the notes of one host. Returns whether any of them was news.
    pub(crate) fn merge(&mut self, heads: &[NoteHead]) -> bool {
        let mut has_changed = false;
        for head in heads.iter().filter(|head| head.name.starts_with(NoteHead::RESTORE_PREFIX)) {
            if self.0.get(&head.name).is_none_or(|known| head.is_newer_than(known)) {
                self.0.insert(head.name.clone(), head.clone());
                has_changed = true;
            }
        }
        has_changed
    }

    /// Returns the number that a host with these notes announces in its heartbeats.
    pub(crate) fn version(&self) -> u64 {
        NoteHead::restore_notes_version(self.0.values())
    }
}

/// The newest note that this host has followed.
#[derive(Serialize, Deserialize)]
struct FollowedNote {
    note_name: String,
    note_version: u64,
}

impl LocalGuestState {
    /// Switches to the folder that a restore has announced, unless this host has already seen that
    /// announcement. The folder stays if `should_keep_folder` says so, for example because the guest is
    /// running with its disks. Returns whether there was a new announcement.
    pub(crate) fn follow_restore(
        &self,
        restored: &RestoredLocations,
        should_keep_folder: impl FnOnce() -> bool,
    ) -> Result<bool, String> {
        let Some(recorded) = self.state_location() else { return Ok(false) };
        let Some(head) = restored.0.get(&state_note_name(&recorded)) else { return Ok(false) };
        let path = self.folder.join(FOLLOWED_NOTE_FILE);
        let followed: Option<FollowedNote> =
            GUEST_STATE.read_if_intact(&path).map_err(|error| error.to_string())?;
        if followed
            .is_some_and(|followed| followed.note_name == head.name && followed.note_version >= head.version)
        {
            return Ok(false);
        }

        if !should_keep_folder() {
            self.record_state_location(&GuestStateLocation { folder: head.summary.clone(), ..recorded })?;
        }
        let followed = FollowedNote { note_name: head.name.clone(), note_version: head.version };
        let bytes = GUEST_STATE.encode(&followed).map_err(with_path(&path))?;
        file::replace(&path, &bytes, FileAccess::Private, Durability::PowerFailure)
            .map_err(with_path(&path))?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_announced_folder_is_followed_once_and_only_by_a_stopped_guest() {
        let folder = tempfile::tempdir().unwrap();
        let local_state = LocalGuestState { name: "erp".to_owned(), folder: folder.path().to_owned() };
        let location = |series: &str, folder: &str| GuestStateLocation {
            domain: "erp".to_owned(),
            folder: folder.to_owned(),
            series_id: series.to_owned(),
        };
        let mut restored = RestoredLocations::default();
        let mut folder_after = |series: &str, version: u64, folder: &str, is_active: bool| {
            let name = state_note_name(&location(series, folder));
            restored.merge(&[NoteHead { name, version, summary: folder.to_owned(), ..NoteHead::default() }]);
            local_state.follow_restore(&restored, || is_active).unwrap();
            local_state.state_location().unwrap().folder
        };

        local_state.record_state_location(&location("own", "/lost")).unwrap();
        assert_eq!(folder_after("other", 9, "/unrelated", false), "/lost");
        assert_eq!(folder_after("own", 2, "/new", false), "/new");
        assert_eq!(folder_after("own", 1, "/outdated", false), "/new");

        local_state.record_state_location(&location("own", "/copied")).unwrap();
        assert_eq!(folder_after("own", 2, "/new", false), "/copied");
        assert_eq!(folder_after("own", 3, "/missed", true), "/copied");
        assert_eq!(folder_after("own", 3, "/missed", false), "/copied");
    }
}
