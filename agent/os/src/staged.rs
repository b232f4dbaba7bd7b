//! Replaces files on several hosts together: each host first gets the new version, then takes it, and can go back until all have it.
//!
//! The versions lie in a private folder beside the file, because an administrator's own copies are called NAME.old and NAME.new too.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::destroy::{
    OwnershipCheck as _, PrivateFiles, overwrite, remove_empty_folder, rename_no_replace, unused_path,
};
use crate::file::{self, Durability, FileAccess, sync_folder};

/// It exists only while a file beside it is being replaced.
const FOLDER: &str = ".palisade-push";
/// The version that waits to be taken.
const NEW: &str = "new";
/// The version that the file had before.
const OLD: &str = "old";
/// A copy of the version that was taken. By it, a later edit of the file is noticed.
const TAKEN: &str = "taken";

/// A file that is being replaced.
pub struct StagedFile(PathBuf);

impl StagedFile {
    /// If `path` is a link, its target is replaced.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self(fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()))
    }

    /// Stores the new version on the disk, and returns its place. The umask does not change its `mode`.
    ///
    /// # Errors
    /// The error of the system, which does not name the file.
    pub fn stage(&self, content: &[u8], mode: u32) -> io::Result<PathBuf> {
        self.discard_new();
        fs::create_dir_all(self.parent())?;
        DirBuilder::new().recursive(true).mode(0o700).create(self.folder())?;
        let path = self.version(NEW);
        let mut new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        new.write_all(content)?;
        new.set_permissions(Permissions::from_mode(mode))?;
        new.sync_all().map(|()| path)
    }

    /// The place of the new version, if one waits.
    #[must_use]
    pub fn new_version(&self) -> Option<PathBuf> {
        Some(self.version(NEW)).filter(|new| new.exists())
    }

    /// The place of the version to which [`Self::roll_back`] would return. There is none if the file was edited since it was replaced.
    #[must_use]
    pub fn previous_version(&self) -> Option<PathBuf> {
        let read = |path: &Path| fs::read(path).ok().map(Zeroizing::new);
        let is_unchanged = read(&self.version(TAKEN)).is_some_and(|taken| Some(taken) == read(&self.0));
        Some(self.version(OLD)).filter(|old| is_unchanged && old.exists())
    }

    /// Gives the file its new version, if one waits. The name stands for a whole file at every moment.
    ///
    /// # Errors
    /// The error of the system, which does not name the file.
    pub fn commit(&self) -> io::Result<()> {
        let Some(new) = self.new_version() else { return Ok(()) };
        // After an interrupted run, the agents still use the previous version that it has left.
        if self.previous_version().is_none() {
            self.remove(&[OLD]);
            if self.0.exists() {
                fs::hard_link(&self.0, self.version(OLD))?;
            }
        }
        file::replace(
            &self.version(TAKEN),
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
    /// The error of the system, which does not name the file.
    pub fn roll_back(&self) -> io::Result<()> {
        if let Some(old) = self.previous_version() {
            overwrite(&old, &self.0)?;
            sync_folder(self.parent())?;
        }
        self.remove(&[NEW, OLD, TAKEN]);
        Ok(())
    }

    /// Keeps the previous version as NAME.previous, and returns whether there was one. A file that has this name gets a number.
    ///
    /// # Errors
    /// The error of the system, which does not name the file.
    pub fn keep_previous(&self) -> io::Result<bool> {
        let Some(old) = self.previous_version() else { return Ok(false) };
        let kept = self.0.with_added_extension("previous");
        if kept.symlink_metadata().is_ok() {
            rename_no_replace(&kept, &unused_path(&kept))?;
        }
        rename_no_replace(&old, &kept).map(|()| true)
    }

    /// Drops the new version, which no host is to take.
    pub fn discard_new(&self) {
        self.remove(&[NEW]);
    }

    /// Drops the previous version, once every agent uses the new one.
    pub fn discard_previous(&self) {
        self.remove(&[OLD, TAKEN]);
    }

    fn remove(&self, versions: &[&str]) {
        versions.iter().for_each(|version| drop(PrivateFiles.remove(&self.version(version))));
        drop(remove_empty_folder(&self.folder()));
    }

    fn parent(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    fn folder(&self) -> PathBuf {
        self.parent().join(FOLDER)
    }

    fn version(&self, version: &str) -> PathBuf {
        self.folder().join(self.0.file_name().unwrap_or_default()).with_added_extension(version)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn files(folder: &Path) -> BTreeMap<String, String> {
        let entries = crate::file::entries(folder).map(|entry| entry.unwrap());
        entries
            .map(|one| {
                (one.file_name().into_string().unwrap(), fs::read_to_string(one.path()).unwrap_or_default())
            })
            .collect()
    }

    /// Each sequence of three steps after a file was taken, beside files of an administrator under each name that was ever used for a version.
    #[test]
    fn no_sequence_of_steps_harms_or_uses_the_files_of_an_administrator() {
        const STEPS: usize = 6;
        let foreign = ["key.new", "key.old", "key.taken", "key.previous", "key.previous.1"];
        for sequence in 0..STEPS.pow(3) {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("key");
            foreign.iter().for_each(|name| fs::write(folder.path().join(name), name).unwrap());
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
    fn a_failed_run_returns_to_the_file_of_before_an_interrupted_one_unless_that_was_edited_since() {
        for (edit, expected) in [(None, "first"), (Some("edited"), "edited")] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("key");
            fs::write(&path, "first").unwrap();
            let file = StagedFile::new(&path);
            let push = |text: &str| file.stage(text.as_bytes(), 0o600).and_then(|_| file.commit()).unwrap();
            push("interrupted");
            edit.iter().for_each(|text| fs::write(&path, text).unwrap());
            assert_eq!(file.previous_version().is_some(), edit.is_none());
            push("rejected");
            file.roll_back().unwrap();
            assert_eq!(files(folder.path()), [("key".to_owned(), expected.to_owned())].into());
        }
    }
}
