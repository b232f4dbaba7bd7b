//! Checks that the storage for a guest's missing disk is available before the disk is restored.
//!
//! Storage that is neither mounted nor listed in /etc/fstab leaves only an empty directory. Disks restored
//! into it would fill the host's own disk, and would be hidden when the storage is mounted again.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use palisade_os::{file, host};

use super::STAGE_PREFIX;
use crate::mounts::{MountLayout, exists, is_directory};

/// The folder, next to the disks, that holds the state (definition and related files) of each guest.
const STATE_FOLDER: &str = ".palisade";

/// Checks the storage of `folder`, whose path must not contain symbolic links. A missing folder passes only
/// if the caller `may_create` it.
///
/// Palisade saves a running guest's state even if the storage is not mounted, so the state folder alone does
/// not prove that the storage is there. It counts as content only if `was_state_saved_with_disk` is set,
/// meaning that a disk was present when the state was saved.
pub(in crate::backup) fn check_storage_available(
    folder: &Path,
    may_create: bool,
    was_state_saved_with_disk: bool,
    layout: &MountLayout,
) -> Result<(), String> {
    let existing_folder = folder.ancestors().find(|ancestor| exists(ancestor)).unwrap_or(folder);
    // A directory on a shared file system is unlikely to be the mount point of further storage.
    if !is_directory(existing_folder)
        || host::is_on_shared_fs(existing_folder).is_ok_and(|is_shared| is_shared)
    {
        return Ok(());
    }
    let entries = file::list(existing_folder)?;
    let is_content = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default();
        !name.as_bytes().starts_with(STAGE_PREFIX.as_bytes())
            && (name != STATE_FOLDER || was_state_saved_with_disk)
    };
    if !entries.iter().any(is_content) && !layout.is_mount_point(existing_folder) {
        return Err(format!(
            "{} is empty, and may be the mount point of storage that is not mounted. Mount the storage",
            existing_folder.display()
        ));
    }
    if existing_folder != folder && !may_create {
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
        for (folder, may_create, was_state_saved_with_disk, is_available) in [
            ("used", false, false, true),
            ("state", false, true, true),
            ("state", false, false, false),
            ("empty", true, true, false),
            ("empty/images", true, false, false),
            ("interrupted", true, false, false),
            ("gone", false, false, false),
            ("gone", true, false, true),
        ] {
            let result =
                check_storage_available(&root.join(folder), may_create, was_state_saved_with_disk, &layout);
            assert_eq!(result.is_ok(), is_available, "{folder}: {result:?}");
        }
    }
}
