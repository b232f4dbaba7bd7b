//! Inspects the live files that a backup saves.
//!
//! A backup tool also succeeds on an empty mount point or a symbolic link, and with a repository on the same
//! disk as the data. These checks detect such backups, which would be of no use in a restore.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use palisade_config::Repository;
use palisade_os::{file, host};

use super::shrink_detection::SizeHistory;
use super::swap::is_reserved_entry;
use crate::disks;

/// The maximum number of directories that are watched for becoming empty (SAFE-12).
const WATCHED_MAX: usize = 128;
/// File systems of these types come and go with containers, and hold no lasting data.
const TRANSIENT_FS_TYPES: [&str; 5] = ["overlay", "nsfs", "proc", "sysfs", "squashfs"];

/// Fails if the repository is on the same disk as one of the `paths`, since both would be lost together.
pub(super) fn check_separate_storage(paths: &[PathBuf], repository: &Repository) -> Result<(), String> {
    let Some(directory) = repository.local_directory() else { return Ok(()) };
    let existing_folder = directory.ancestors().find(|folder| folder.exists()).unwrap_or(directory);
    match paths.iter().find(|path| disks::share_a_disk(existing_folder, path).unwrap_or(false)) {
        Some(path) => Err(format!(
            "the repository {} is on the same disk as {}: if the disk breaks, both are lost. Mount its share or disk, or use a repository on another machine",
            directory.display(),
            path.display()
        )),
        None => Ok(()),
    }
}

/// Fails if a path is missing or is a symbolic link. The tools exit with status 0 if only some of their paths
/// are missing.
pub(super) fn check_exist(paths: &[PathBuf]) -> Result<(), String> {
    for path in paths {
        let path_text = path.display();
        let metadata = path.symlink_metadata().map_err(|error| {
            format!("{path_text} is missing: {error}. Correct cluster.toml, or mount the file system")
        })?;
        if metadata.is_symlink() {
            return Err(format!(
                "{path_text} is a symbolic link, so only the link itself would be saved. Use the path that it points to"
            ));
        }
    }
    Ok(())
}

/// Returns the non-empty directories among `paths` and the mount points inside them.
pub(super) fn non_empty_folders(paths: &[PathBuf]) -> Vec<PathBuf> {
    // If the mount table cannot be read, the directories themselves are still watched.
    let mounts = host::mounts()
        .unwrap_or_default()
        .into_iter()
        .filter(|mount| !TRANSIENT_FS_TYPES.contains(&mount.fs_type.as_str()));
    let inner_mount_points = mounts
        .map(|mount| mount.mount_point)
        .filter(|point| !paths.contains(point) && is_saved(point, paths));
    paths
        .iter()
        .cloned()
        .chain(inner_mount_points)
        .filter(|path| has_content(path) == Some(true))
        .take(WATCHED_MAX)
        .collect()
}

/// Returns the directories that had content in earlier backups, and are empty now.
pub(super) fn emptied_folders(paths: &[PathBuf], sizes: &SizeHistory) -> Vec<PathBuf> {
    sizes
        .watched_folders()
        .filter(|path| is_saved(path, paths) && has_content(path) == Some(false))
        .cloned()
        .collect()
}

/// Returns the warning for a file backup that includes the disk image of a running guest.
pub(super) fn live_image_warning(image: &Path) -> String {
    format!(
        "{} is a disk of a running VM, so its copy may be inconsistent. Give the VM a backup with `restic` and without `paths`, and leave the image out here",
        image.display()
    )
}

fn is_saved(path: &Path, paths: &[PathBuf]) -> bool {
    paths.iter().any(|saved| path.starts_with(saved))
}

/// Whether a directory has any entry other than `lost+found` and the files that a restore has left. Returns
/// `None` if it cannot be listed, which is left for the backup tool to report.
pub(super) fn has_content(path: &Path) -> Option<bool> {
    let first = file::entries(path)
        .find(|entry| !entry.as_ref().is_ok_and(|entry| is_reserved_entry(&entry.file_name())));
    Some(first.transpose().ok()?.is_some())
}

/// Returns the name and uid of each user who owns one of the `paths`.
pub(super) fn owning_users(paths: &[PathBuf]) -> BTreeMap<String, u32> {
    let user = |path: &PathBuf| User::from_uid(Uid::from_raw(path.metadata().ok()?.uid())).ok()?;
    paths.iter().filter_map(user).map(|user| (user.name, user.uid.as_raw())).collect()
}

/// Whether a restored path is a file, or contains one at any depth.
pub(super) fn has_file(path: &Path) -> bool {
    let mut pending = vec![path.to_owned()];
    while let Some(path) = pending.pop() {
        if path.symlink_metadata().is_ok_and(|file| !file.is_dir()) {
            return true;
        }
        // Unreadable entries are skipped, which can only make the restore test fail.
        pending.extend(file::entries(&path).flatten().map(|entry| entry.path()));
    }
    false
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn files_that_a_restore_has_set_aside_do_not_hide_an_emptied_folder() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["lost+found", "before-restore-of-2026-12-24T15:30:00Z", ".palisade-restore-1"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }
        assert_eq!(has_content(folder.path()), Some(false));

        fs::write(folder.path().join("orders"), "").unwrap();
        assert_eq!(has_content(folder.path()), Some(true));
    }
}
