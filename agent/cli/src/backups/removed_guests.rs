//! Finds the backups of guests (VMs) that were removed from the configuration. Their repositories are not
//! deleted, so an operator can still list and restore them.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use palisade_client::backups::LEDGER_NOTE_PREFIX;
use palisade_client::join_with_and;
use palisade_jobs::backup::LocalBackup;

use super::BackupContext;
use crate::command::CommandError;

/// Limits the search for repositories, so that an unresponsive network share cannot block
/// `palisade backup list`.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

impl BackupContext {
    /// Like [`Self::find`], but also finds the backup of a removed guest. Use it only to read a repository.
    pub(crate) fn find_stored(&self, name: &str) -> Result<LocalBackup, CommandError> {
        self.find(name).or_else(|not_found_error| {
            self.removed_guest(name).filter(LocalBackup::may_have_repository).ok_or(not_found_error)
        })
    }

    /// Returns the backup that a guest called `name` would have. Returns `None` if a configured backup has
    /// that name, or if there is no `[[backup]]` with `guests = true`.
    pub(crate) fn removed_guest(&self, name: &str) -> Option<LocalBackup> {
        let template = self.cluster.guest_backup.as_ref()?;
        if name == template.settings.name || self.cluster.backups.iter().any(|backup| backup.name == name) {
            return None;
        }
        Some(self.local_backup(&template.backup_of_removed_guest(name)?))
    }

    /// Returns a line that lists the removed guests that still have backups, or an empty string if there are
    /// none.
    pub(crate) fn describe_removed_guests(&self) -> String {
        // The cluster keeps a note (a small replicated document) for each backup. The note remains when the
        // backup is removed from the configuration, so the names of the notes reveal the removed guests.
        let notes = self.status.iter().flat_map(|status| &status.notes);
        let candidates: Vec<LocalBackup> = notes
            .filter_map(|note| self.removed_guest(note.name.strip_prefix(LEDGER_NOTE_PREFIX)?))
            .collect();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for backup in candidates.into_iter().filter(LocalBackup::has_used_repository) {
                drop(sender.send(backup.settings.name));
            }
        });
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut names = Vec::new();
        while let Ok(name) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            names.push(name);
        }
        let Some(first) = names.first() else { return String::new() };
        format!(
            "No longer backed up, but earlier backups exist: {}. To list them, run `palisade backup list {first}`\n",
            join_with_and(&names)
        )
    }
}
