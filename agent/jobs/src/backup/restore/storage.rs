//! Decides whether the directory of a guest's missing disk is still on its storage.
//!
//! Storage that is neither mounted nor in /etc/fstab leaves only an empty directory. Disks that were restored
//! there would fill the host's own disk, and would vanish from view when the storage returns.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use palisade_os::{file, host};

use super::STAGE_PREFIX;
use crate::mounts::{MountLayout, exists, is_directory};

/// The folder beside the disks that has the states of guests.
const STATE_FOLDER: &str = ".palisade";

/// Checks a `folder` without links in its path. If it is missing, it passes only if the caller `may_create`
/// it.
///
/// The host of a running guest saves its state also into a bare mount point. So a state counts as content
/// only if it `has_seen_disk` there.
pub(in crate::backup) fn check_storage_is_there(
    folder: &Path,
    may_create: bool,
    has_seen_disk: bool,
    layout: &MountLayout,
) -> Result<(), String> {
    let nearest = folder.ancestors().find(|above| exists(above)).unwrap_or(folder);
    // No other storage is usually mounted inside of a shared file system.
    if !is_directory(nearest) || host::is_on_shared_fs(nearest).is_ok_and(|is_shared| is_shared) {
        return Ok(());
    }
    let names = file::list(nearest)?;
    let is_content = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default();
        !name.as_bytes().starts_with(STAGE_PREFIX.as_bytes()) && (name != STATE_FOLDER || has_seen_disk)
    };
    if !names.iter().any(is_content) && !layout.is_mount_point(nearest) {
        return Err(format!(
            "{} is empty, and may be the mount point of storage that is not mounted. Mount the storage",
            nearest.display()
        ));
    }
    if nearest != folder && !may_create {
        return Err(format!(
            "{} does not exist, so its storage may be gone. Mount the storage",
            folder.display()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn nothing_is_restored_into_or_below_an_empty_directory() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        for folder in ["empty", "used/other", "state/.palisade", "interrupted/.palisade-restore-1"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        let layout = MountLayout::read().unwrap();
        for (folder, may_create, has_seen_disk, is_there) in [
            ("used", false, false, true),
            ("state", false, true, true),
            ("state", false, false, false),
            ("empty", true, true, false),
            ("empty/images", true, false, false),
            ("interrupted", true, false, false),
            ("gone", false, false, false),
            ("gone", true, false, true),
        ] {
            let checked = check_storage_is_there(&root.join(folder), may_create, has_seen_disk, &layout);
            assert_eq!(checked.is_ok(), is_there, "{folder}: {checked:?}");
        }
    }
}
