//! Replaces a file in stages, so that several hosts can change it together.
//!
//! Each host first stages the new version, and then commits it. A host can roll back until all have
//! committed. The versions are kept in a private folder next to the file, because names such as NAME.old and
//! NAME.new may be in use for an administrator's own copies.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::destroy::{
    OwnershipCheck as _, PrivateFiles, overwrite, remove_empty_folder, rename_no_replace, unused_path,
};
use crate::file::{self, Durability, FileAccess, sync_folder};

/// The folder for the versions, which is created next to the file and exists only during a replacement.
const STAGING_FOLDER: &str = ".palisade-push";
/// The extension of the staged version.
const NEW: &str = "new";
/// The extension of the version from before the commit.
const OLD: &str = "old";
/// The extension of a copy of the committed version, which is kept to detect later edits of the file.
const COMMITTED: &str = "taken";

/// A file that is being replaced.
pub struct StagedFile(PathBuf);

impl StagedFile {
    /// Prepares to replace the file at `path`. If `path` is a link, its target is replaced.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self(fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()))
    }

    /// Writes and syncs the new version, and returns its path. The umask does not affect `mode`.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn stage(&self, content: &[u8], mode: u32) -> io::Result<PathBuf> {
        self.discard_new();
        fs::create_dir_all(self.parent())?;
        DirBuilder::new().recursive(true).mode(0o700).create(self.folder())?;
        let path = self.version_path(NEW);
        let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        new.write_all(content)?;
        new.set_permissions(Permissions::from_mode(mode))?;
        new.sync_all().map(|()| path)
    }

    /// The path of the staged version, if there is one.
    #[must_use]
    pub fn new_version(&self) -> Option<PathBuf> {
        let new = self.version_path(NEW);
        if new.exists() { Some(new) } else { None }
    }

    /// The path of the version that [`Self::roll_back`] would restore. There is none if the file has been
    /// edited since the commit.
    #[must_use]
    pub fn previous_version(&self) -> Option<PathBuf> {
        let read = |path: &Path| fs::read(path).ok().map(Zeroizing::new);
        let is_unchanged =
            read(&self.version_path(COMMITTED)).is_some_and(|committed| Some(committed) == read(&self.0));
        let old = self.version_path(OLD);
        if is_unchanged && old.exists() { Some(old) } else { None }
    }

    /// Atomically replaces the file with the staged version, if there is one.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn commit(&self) -> io::Result<()> {
        let Some(new) = self.new_version() else { return Ok(()) };
        // If an interrupted replacement has left a previous version, keep it. The running agents still use
        // that version, so it is the one to roll back to.
        if self.previous_version().is_none() {
            self.remove(&[OLD]);
            if self.0.exists() {
                fs::hard_link(&self.0, self.version_path(OLD))?;
            }
        }
        file::replace(
            &self.version_path(COMMITTED),
            &Zeroizing::new(fs::read(&new)?),
            FileAccess::Private,
            Durability::PowerFailure,
        )?;
        overwrite(&new, &self.0)?;
        sync_folder(self.parent())
    }

    /// Returns to the previous version, if there is one.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn roll_back(&self) -> io::Result<()> {
        if let Some(old) = self.previous_version() {
            overwrite(&old, &self.0)?;
            sync_folder(self.parent())?;
        }
        self.remove(&[NEW, OLD, COMMITTED]);
        Ok(())
    }

    /// Saves the previous version as NAME.previous, and returns whether there was one. An existing file of
    /// that name is renamed to a numbered one.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn keep_previous(&self) -> io::Result<bool> {
        let Some(old) = self.previous_version() else { return Ok(false) };
        let kept = self.0.with_added_extension("previous");
        if kept.symlink_metadata().is_ok() {
            rename_no_replace(&kept, &unused_path(&kept))?;
        }
        rename_no_replace(&old, &kept).map(|()| true)
    }

    /// Discards the staged version.
    pub fn discard_new(&self) {
        self.remove(&[NEW]);
    }

    /// Discards the previous version. Call this once every agent uses the new one.
    pub fn discard_previous(&self) {
        self.remove(&[OLD, COMMITTED]);
    }

    fn remove(&self, versions: &[&str]) {
        for version in versions {
            drop(PrivateFiles.remove(&self.version_path(version)));
        }
        drop(remove_empty_folder(&self.folder()));
    }

    fn parent(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    fn folder(&self) -> PathBuf {
        self.parent().join(STAGING_FOLDER)
    }

    fn version_path(&self, extension: &str) -> PathBuf {
        self.folder().join(self.0.file_name().unwrap_or_default()).with_added_extension(extension)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn files(folder: &Path) -> BTreeMap<String, String> {
        let entries = crate::file::entries(folder).map(|entry| entry.unwrap());
        entries
            .map(|entry| {
                (
                    entry.file_name().into_string().unwrap(),
                    fs::read_to_string(entry.path()).unwrap_or_default(),
                )
            })
            .collect()
    }

    /// Tries every sequence of three steps after a commit. An administrator has files under each name that
    /// Palisade has ever used for a version.
    #[test]
    fn administrator_files_are_never_used_or_lost() {
        const STEPS: usize = 6;
        let foreign = ["key.new", "key.old", "key.taken", "key.previous", "key.previous.1"];
        for sequence in 0..STEPS.pow(3) {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("key");
            for name in foreign {
                fs::write(folder.path().join(name), name).unwrap();
            }
            fs::write(&path, "first").unwrap();
            let file = StagedFile::new(&path);
            for step in [0, 1, sequence % STEPS, sequence / STEPS % STEPS, sequence / STEPS / STEPS] {
                match step {
                    0 => drop(file.stage(b"pushed", 0o600).unwrap()),
                    1 => file.commit().unwrap(),
                    2 => file.roll_back().unwrap(),
                    3 => drop(file.keep_previous().unwrap()),
                    4 => file.discard_new(),
                    _ => file.discard_previous(),
                }
                let found = files(folder.path());
                assert!(["first", "pushed"].contains(&found["key"].as_str()), "{sequence}: {found:?}");
                assert!(
                    foreign.iter().all(|text| found.values().any(|other| other == text)),
                    "{sequence}: {found:?}"
                );
            }
        }
    }

    #[test]
    fn roll_back_undoes_an_interrupted_replacement_but_keeps_edits() {
        for (edit, expected) in [(None, "first"), (Some("edited"), "edited")] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("key");
            fs::write(&path, "first").unwrap();
            let file = StagedFile::new(&path);
            let push = |text: &str| file.stage(text.as_bytes(), 0o600).and_then(|_| file.commit()).unwrap();
            push("interrupted");
            if let Some(text) = edit {
                fs::write(&path, text).unwrap();
            }
            assert_eq!(file.previous_version().is_some(), edit.is_none());
            push("rejected");
            file.roll_back().unwrap();
            assert_eq!(files(folder.path()), [("key".to_owned(), expected.to_owned())].into());
        }
    }
}
