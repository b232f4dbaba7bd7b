//! Replaces the files of a standby so that the change can be taken back. A file that only this host has had is kept aside.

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

/// A tool may put its own file back again and again. Beyond so many files, only the last version of each is added.
const ASIDE_MAX: usize = 50;
/// So many of them are named to the operator.
const NAMED_MAX: usize = 5;

/// The files that were changed so far.
#[derive(Default)]
#[must_use]
pub(super) struct ConfigFileChanges {
    files: Vec<Change>,
    has_new_mode: bool,
}

struct Change {
    path: PathBuf,
    /// The previous file, under a name that PostgreSQL does not read.
    previous: Option<PathBuf>,
    keeps_previous: bool,
    /// The file that has taken its place.
    written: Option<CreatedFile>,
}

impl ConfigFileChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.has_new_mode
    }

    /// Gives a file the mode that it has on the primary. That is never taken back.
    pub(super) fn set_mode(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        fs::set_permissions(path, Permissions::from_mode(mode)).inspect(|()| self.has_new_mode = true)
    }

    /// Gives a file this content and mode, or removes it.
    pub(super) fn apply(
        &mut self,
        path: &Path,
        new: Option<(&[u8], u32)>,
        keeps_previous: bool,
    ) -> io::Result<()> {
        let previous = path.symlink_metadata().is_ok().then(|| path.with_added_extension("palisade-old"));
        if let Some(previous) = &previous {
            PrivateFiles.remove(previous)?;
            // With a link, the file is never missing. Linux may forbid a link to a file of another user.
            if new.is_none() || fs::hard_link(path, previous).is_err() {
                rename_no_replace(path, previous)?;
            }
        }
        let mut change = Change { path: path.to_owned(), previous, keeps_previous, written: None };
        if let Some((content, mode)) = new {
            let written = write(path, content, mode);
            change.written = CreatedFile::from_path(path).ok();
            written.inspect_err(|_| drop(change.take_back()))?;
        }
        self.files.push(change);
        Ok(())
    }

    pub(super) fn roll_back(self) -> Result<(), String> {
        self.files
            .iter()
            .map(|change| change.take_back().map_err(with_path(&change.path)))
            .fold(Ok(()), Result::and)
    }

    pub(super) fn commit(self, cluster: &LocalCluster) -> Result<(), String> {
        let finish = |change: &Change| match &change.previous {
            Some(previous) if change.keeps_previous => put_aside(cluster, &change.path, previous),
            Some(previous) => PrivateFiles.remove(previous).map_err(with_path(previous)),
            None => Ok(()),
        };
        self.files.iter().map(finish).fold(Ok(()), Result::and)
    }
}

impl Change {
    fn take_back(&self) -> io::Result<()> {
        // An editor may have replaced the file meanwhile.
        let present =
            self.written.map_or_else(|| DatalessFile.claim(&self.path), |made| made.claim(&self.path))?;
        let Some(previous) = &self.previous else { return present.remove() };
        present.replace_with(previous)?;
        // A rename leaves both names if they are links to the same file.
        PrivateFiles.remove(previous)
    }
}

/// Replaces a file, and makes its folder if that is missing.
pub(super) fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    file::replace(path, content, FileAccess::Mode(mode), Durability::PowerFailure)
}

fn put_aside(cluster: &LocalCluster, path: &Path, previous: &Path) -> Result<(), String> {
    let folder = cluster.cluster.config_folder().join(REPLACED_CONFIG_FOLDER);
    fs::create_dir_all(&folder).map_err(with_path(&folder))?;
    let now = unix_now().as_secs();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let free =
        (now..).take(ASIDE_MAX).map(|time| folder.join(format!("{name}.{time}"))).find(|kept| !kept.exists());
    let has_room = folder_entries(&folder)?.len() < ASIDE_MAX;
    let kept = free.filter(|_| has_room);
    let kept = kept.unwrap_or_else(|| folder.join(format!("{name}.last")));
    // The data directory may be on another disk.
    GeneratedFiles(&cluster.cluster.config_folder())
        .claim(&kept)
        .and_then(|earlier| earlier.replace_with(previous))
        .or_else(|_| fs::copy(previous, &kept).and_then(|_| PrivateFiles.remove(previous)))
        .map_err(with_path(&kept))?;
    eprintln!(
        "{} differed from the primary's configuration, and is kept as {}",
        path.display(),
        kept.display()
    );
    Ok(())
}

/// Tells of the files that are kept aside, until an operator removes them.
pub(in crate::postgres) fn describe_replaced_files(cluster: &LocalCluster) -> Option<String> {
    let folder = cluster.cluster.config_folder();
    let paths = match folder_entries(&folder.join(REPLACED_CONFIG_FOLDER)) {
        Ok(paths) => paths,
        Err(error) => return Some(error.into()),
    };
    let names: Vec<String> = paths
        .iter()
        .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
        .take(NAMED_MAX)
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "files of this host differed from those of the primary, and are kept in {} ({}). Make changes on the primary, put this host's own settings into {HOST_SETTINGS_FILE}, and then remove the folder",
            folder.join(REPLACED_CONFIG_FOLDER).display(),
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_change_is_taken_back_unless_an_editor_has_replaced_the_file_since() {
        for before in [None, Some("before")] {
            for (new, edited) in
                [(Some("new"), None), (None, None), (Some("new"), Some("edited")), (None, Some("edited"))]
            {
                let folder = tempfile::tempdir().unwrap();
                let (path, mut changes) = (folder.path().join("pg_hba.conf"), ConfigFileChanges::default());
                before.iter().for_each(|text| fs::write(&path, text).unwrap());
                changes.apply(&path, new.map(|text| (text.as_bytes(), 0o600)), false).unwrap();
                assert_eq!(fs::read_to_string(&path).ok().as_deref(), new);
                edited.iter().for_each(|text| write(&path, text.as_bytes(), 0o600).unwrap());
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
