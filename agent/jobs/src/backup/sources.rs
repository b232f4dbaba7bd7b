//! The live files that a backup saves, as they are at its time.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use palisade_config::Repository;
use palisade_os::{file, host};

use super::shrink_detection::SizeHistory;
use crate::disks;

/// The most directories whose content is watched (SAFE-12).
const WATCHED_MAX: usize = 128;
/// These come and go with containers, and are not where data lasts.
const PASSING: [&str; 5] = ["overlay", "nsfs", "proc", "sysfs", "squashfs"];

/// A repository must not be lost together with the paths that it saves.
pub(super) fn check_separate_storage(paths: &[PathBuf], repository: &Repository) -> Result<(), String> {
    let Some(directory) = repository.local_directory() else { return Ok(()) };
    let there = directory.ancestors().find(|folder| folder.exists()).unwrap_or(directory);
    match paths.iter().find(|path| disks::share_a_disk(there, path).unwrap_or(false)) {
        Some(path) => Err(format!(
            "the repository {} is on the same disk as {}: if the disk breaks, both are lost. Mount its share or disk, or use a repository on another machine",
            directory.display(),
            path.display()
        )),
        None => Ok(()),
    }
}

/// Tools end with status 0 if only some of their paths are missing.
pub(super) fn check_exist(paths: &[PathBuf]) -> Result<(), String> {
    for path in paths {
        let shown = path.display();
        let file = path.symlink_metadata().map_err(|error| {
            format!("{shown} is missing: {error}. Correct cluster.toml, or mount the file system")
        })?;
        if file.is_symlink() {
            return Err(format!(
                "{shown} is a symbolic link, of which only the link would be saved. Write the path to which the link leads"
            ));
        }
    }
    Ok(())
}

/// The directories and the mount points in them, as far as they have content.
pub(super) fn non_empty_folders(paths: &[PathBuf]) -> Vec<PathBuf> {
    // Without the mounts, the directories themselves are still watched.
    let mounts = host::mounts()
        .unwrap_or_default()
        .into_iter()
        .filter(|mount| !PASSING.contains(&mount.fs_type.as_str()));
    let within = mounts
        .map(|mount| mount.mount_point)
        .filter(|point| !paths.contains(point) && is_saved(point, paths));
    paths
        .iter()
        .cloned()
        .chain(within)
        .filter(|path| has_content(path) == Some(true))
        .take(WATCHED_MAX)
        .collect()
}

/// The directories that had content at earlier backups, and have none now.
pub(super) fn emptied_folders(paths: &[PathBuf], sizes: &SizeHistory) -> Vec<PathBuf> {
    sizes
        .watched_folders()
        .filter(|path| is_saved(path, paths) && has_content(path) == Some(false))
        .cloned()
        .collect()
}

/// Why a backup of files that has this image of a running guest is of doubtful use.
pub(super) fn live_image_warning(image: &Path) -> String {
    format!(
        "{} is a disk of a running guest, so its copy may be inconsistent. Give the guest a backup with `restic` and without `paths`, and leave the image out here",
        image.display()
    )
}

fn is_saved(path: &Path, paths: &[PathBuf]) -> bool {
    paths.iter().any(|saved| path.starts_with(saved))
}

/// `None`: it is not a directory, or cannot be read, which the tool of the backup reports.
pub(super) fn has_content(path: &Path) -> Option<bool> {
    let first = file::entries(path)
        .find(|entry| !entry.as_ref().is_ok_and(|entry| entry.file_name() == "lost+found"));
    Some(first.transpose().ok()?.is_some())
}

/// The users that own the paths, with their numbers.
pub(super) fn owning_users(paths: &[PathBuf]) -> BTreeMap<String, u32> {
    let user = |path: &PathBuf| User::from_uid(Uid::from_raw(path.metadata().ok()?.uid())).ok()?;
    paths.iter().filter_map(user).map(|user| (user.name, user.uid.as_raw())).collect()
}

/// Whether a restored path is a file, or has one somewhere below it.
pub(super) fn has_file(path: &Path) -> bool {
    let mut unseen = vec![path.to_owned()];
    while let Some(path) = unseen.pop() {
        if path.symlink_metadata().is_ok_and(|file| !file.is_dir()) {
            return true;
        }
        // A file that cannot be found does not pass the restore test.
        unseen.extend(file::entries(&path).flatten().map(|entry| entry.path()));
    }
    false
}
