//! The backups of guests that were removed from the configuration. Their repositories stay, and can still be read.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use palisade_client::backups::LEDGER_NOTE_PREFIX;
use palisade_client::join_with_and;
use palisade_jobs::backup::LocalBackup;

use super::BackupContext;
use crate::command::CommandError;

/// A share that hangs must not hold up the list of the configured backups for longer than this.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

impl BackupContext {
    /// Like [`Self::find`], but also finds the backup of a removed guest. Use it only to read a repository.
    pub(crate) fn find_stored(&self, name: &str) -> Result<LocalBackup, CommandError> {
        self.find(name).or_else(|unknown| {
            self.removed_guest(name).filter(LocalBackup::may_have_repository).ok_or(unknown)
        })
    }

    /// The backup that a guest with this name would have had. `None`: the name is in use, or no table saves all guests.
    pub(crate) fn removed_guest(&self, name: &str) -> Option<LocalBackup> {
        let table = self.cluster.guest_backup.as_ref()?;
        if name == table.settings.name || self.cluster.backups.iter().any(|backup| backup.name == name) {
            return None;
        }
        Some(self.local_backup(&table.backup_of_removed_guest(name)?))
    }

    /// A line that names the removed guests with backups. It is empty if there are none.
    pub(crate) fn describe_removed_guests(&self) -> String {
        let notes = self.status.iter().flat_map(|status| &status.notes);
        let candidates: Vec<LocalBackup> = notes
            .filter_map(|note| self.removed_guest(note.name.strip_prefix(LEDGER_NOTE_PREFIX)?))
            .collect();
        let (sender, found) = mpsc::channel();
        std::thread::spawn(move || {
            for backup in candidates.into_iter().filter(LocalBackup::has_used_repository) {
                drop(sender.send(backup.settings.name));
            }
        });
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut names = Vec::new();
        while let Ok(name) = found.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            names.push(name);
        }
        let Some(first) = names.first() else { return String::new() };
        format!(
            "No longer saved, but with earlier backups: {}. To list them, run `palisade backup list {first}`\n",
            join_with_and(&names)
        )
    }
}
