//! Replaces the configuration files of a standby in a way that can be rolled back.
//!
//! If the previous content existed only on this host, it is moved to a backup folder, so that an
//! administrator's local edit is never lost.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use palisade_os::destroy::{CreatedFile, DatalessFile, OwnershipCheck as _, PrivateFiles, rename_no_replace};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::time::unix_now;
use palisade_postgres::files::{GeneratedFiles, HOST_SETTINGS_FILE, REPLACED_CONFIG_FOLDER};

use super::collect::folder_entries;
use crate::files::with_path;
use crate::postgres::upkeep::LocalCluster;

/// The limit on the number of backups, since a configuration management tool may keep restoring its own file.
/// Beyond it, only the latest version of each file is added.
const BACKUPS_MAX: usize = 50;
/// The maximum number of backups that are listed in a message.
const LISTED_BACKUPS_MAX: usize = 5;

/// What happens to the previous version of a file when a change is committed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PreviousVersion {
    BackUp,
    Discard,
}

/// The files that were changed so far.
#[derive(Default)]
#[must_use]
pub(super) struct ConfigFileChanges {
    files: Vec<FileChange>,
    has_new_mode: bool,
}

struct FileChange {
    path: PathBuf,
    /// The previous file, under a name that PostgreSQL does not read.
    previous: Option<PathBuf>,
    previous_version: PreviousVersion,
    /// The new file, unless the change is a removal.
    written: Option<CreatedFile>,
}

impl ConfigFileChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.has_new_mode
    }

    /// Gives a file the mode that it has on the primary. A rollback does not undo this.
    pub(super) fn set_mode(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        self.has_new_mode = true;
        Ok(())
    }

    /// Replaces a file with the content and mode in `new`, or removes it if `new` is `None`.
    pub(super) fn apply(
        &mut self,
        path: &Path,
        new: Option<(&[u8], u32)>,
        previous_version: PreviousVersion,
    ) -> io::Result<()> {
        let exists = path.symlink_metadata().is_ok();
        let previous = if exists { Some(path.with_added_extension("palisade-old")) } else { None };
        if let Some(previous) = &previous {
            PrivateFiles.remove(previous)?;
            // A hard link is preferred, because the file then never disappears. However, Linux may forbid
            // linking to another user's file.
            if new.is_none() || fs::hard_link(path, previous).is_err() {
                rename_no_replace(path, previous)?;
            }
        }

        let mut change = FileChange { path: path.to_owned(), previous, previous_version, written: None };
        if let Some((content, mode)) = new {
            let written = write(path, content, mode);
            change.written = CreatedFile::from_path(path).ok();
            written.inspect_err(|_| drop(change.undo()))?;
        }
        self.files.push(change);
        Ok(())
    }

    /// Undoes all changes, even if some fail, and returns the first error.
    pub(super) fn roll_back(self) -> Result<(), String> {
        self.files
            .iter()
            .map(|change| change.undo().map_err(with_path(&change.path)))
            .fold(Ok(()), Result::and)
    }

    /// Backs up or deletes the previous version of each file, and returns the first error.
    pub(super) fn commit(self, cluster: &LocalCluster) -> Result<(), String> {
        let finish = |change: &FileChange| match &change.previous {
            Some(previous) if change.previous_version == PreviousVersion::BackUp => {
                back_up(cluster, &change.path, previous)
            }
            Some(previous) => PrivateFiles.remove(previous).map_err(with_path(previous)),
            None => Ok(()),
        };
        self.files.iter().map(finish).fold(Ok(()), Result::and)
    }
}

impl FileChange {
    fn undo(&self) -> io::Result<()> {
        // `claim` checks that the file is still the one that this change wrote. If an editor has replaced it
        // in the meantime, the rollback fails, so that the edit is not lost.
        let current = self
            .written
            .map_or_else(|| DatalessFile.claim(&self.path), |written| written.claim(&self.path))?;
        let Some(previous) = &self.previous else { return current.remove() };
        current.replace_with(previous)?;
        // A rename leaves both names if they are links to the same file.
        PrivateFiles.remove(previous)
    }
}

/// Replaces a file, and creates its folder if that is missing.
pub(super) fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    file::replace(path, content, FileAccess::Mode(mode), Durability::PowerFailure)
}

fn back_up(cluster: &LocalCluster, path: &Path, previous: &Path) -> Result<(), String> {
    let folder = cluster.config_folder().join(REPLACED_CONFIG_FOLDER);
    fs::create_dir_all(&folder).map_err(with_path(&folder))?;
    let now = unix_now().as_secs();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unused_path = (now..)
        .take(BACKUPS_MAX)
        .map(|time| folder.join(format!("{name}.{time}")))
        .find(|path| !path.exists());
    let has_room = folder_entries(&folder)?.len() < BACKUPS_MAX;
    let backup_path = match unused_path {
        Some(path) if has_room => path,
        Some(_) | None => folder.join(format!("{name}.last")),
    };

    // The rename fails if the data directory is on another disk. The file is then copied.
    GeneratedFiles(&cluster.config_folder())
        .claim(&backup_path)
        .and_then(|earlier| earlier.replace_with(previous))
        .or_else(|_| fs::copy(previous, &backup_path).and_then(|_| PrivateFiles.remove(previous)))
        .map_err(with_path(&backup_path))?;
    eprintln!(
        "{} differed from the primary's configuration, and was saved as {}",
        path.display(),
        backup_path.display()
    );
    Ok(())
}

/// Returns a note about the backups, until an operator removes them.
pub(in crate::postgres) fn describe_replaced_files(cluster: &LocalCluster) -> Option<String> {
    let folder = cluster.config_folder();
    let paths = match folder_entries(&folder.join(REPLACED_CONFIG_FOLDER)) {
        Ok(paths) => paths,
        Err(error) => return Some(error.into()),
    };
    let names: Vec<String> = paths
        .iter()
        .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
        .take(LISTED_BACKUPS_MAX)
        .collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "files on this host differed from the primary's, and were saved in {} ({}). Make changes on the primary, put this host's own settings into {HOST_SETTINGS_FILE}, and then remove the folder",
        folder.join(REPLACED_CONFIG_FOLDER).display(),
        names.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_change_is_rolled_back_unless_an_editor_has_replaced_the_file() {
        for before in [None, Some("before")] {
            for (new, edited) in
                [(Some("new"), None), (None, None), (Some("new"), Some("edited")), (None, Some("edited"))]
            {
                let folder = tempfile::tempdir().unwrap();
                let path = folder.path().join("pg_hba.conf");
                let mut changes = ConfigFileChanges::default();
                if let Some(text) = before {
                    fs::write(&path, text).unwrap();
                }
                changes
                    .apply(&path, new.map(|text| (text.as_bytes(), 0o600)), PreviousVersion::Discard)
                    .unwrap();
                assert_eq!(fs::read_to_string(&path).ok().as_deref(), new);
                if let Some(text) = edited {
                    write(&path, text.as_bytes(), 0o600).unwrap();
                }
                assert_eq!(changes.roll_back().is_ok(), edited.is_none());
                assert_eq!(
                    fs::read_to_string(&path).ok().as_deref(),
                    edited.or(before),
                    "{before:?} {new:?}"
                );
            }
        }
    }
}
