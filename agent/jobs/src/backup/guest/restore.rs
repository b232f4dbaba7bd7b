//! The steps of restoring a guest (virtual machine) that are the same for every backup tool.
//!
//! A guest's backup consists of its disks and its *state*: the libvirt definition and related files, such as
//! the UEFI variables. Both are first restored into a staging folder.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use palisade_guests::backup as state;
use palisade_libvirt::backup_xml::WritableDisk;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, remove_empty_folder};

use crate::backup::restore::{STAGE_PREFIX, create_staging_folder};
use crate::backup::restore_test;
use crate::backup::tool::{FetchRequest, path_below};
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

/// The folder for local files that are not needed after a reboot.
pub(crate) const RUNTIME_FOLDER: &str = "/run/palisade/jobs";

/// The uid, gid and mode of a file.
pub(crate) type FileOwnership = (u32, u32, u32);

pub(crate) fn read_ownership(file: &Path) -> Option<FileOwnership> {
    fs::metadata(file).ok().map(|file| (file.uid(), file.gid(), file.mode()))
}

/// Unpacks the guest's state into the staging folder.
pub(crate) fn restore_guest_state(bytes: &[u8], fetch: &FetchRequest<'_>) -> Result<(), String> {
    let target = fetch.staged_path();
    restore_test::create_traversable_folders(
        fetch.staging_folder,
        target.parent().unwrap_or(fetch.staging_folder),
    )?;
    match fetch.guest_placement {
        Some(placement) => state::restore_state(fetch.host, placement, bytes, &target, fetch.is_whole_backup),
        None => state::unpack_state(bytes, &target),
    }
}

/// Returns the saved disk with the path and format that it will have after the restore.
pub(crate) fn disk_at_destination(
    saved: &WritableDisk,
    fetch: &FetchRequest<'_>,
) -> Result<WritableDisk, String> {
    let Some(placement) = fetch.guest_placement else { return Ok(saved.clone()) };
    let destination = placement.disk(fetch.path).ok_or("the backup has changed. Run the command again")?;
    Ok(WritableDisk {
        file: destination.path.clone(),
        format: destination.format.clone(),
        has_backing: destination.has_backing,
        ..saved.clone()
    })
}

/// Restores a disk. `write` creates the image, given its path and a socket path for qemu-nbd.
pub(crate) fn restore_disk(
    disk: &WritableDisk,
    saved_ownership: Option<FileOwnership>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
    write: impl FnOnce(&Path, PathBuf) -> Result<(), JobError>,
) -> Result<(), JobError> {
    // Other users can traverse the staging folder, so the image is written in a private subfolder until it
    // has its final permissions.
    let private_folder = fetch.staging_folder.join(STAGE_PREFIX);
    let target = fetch.staged_path();
    create_staging_folder(&private_folder, run)?;
    let image = private_folder.join("image");
    write(&image, Path::new(RUNTIME_FOLDER).join(format!("{}.nbd", run.files.0)))?;

    // Uids differ between hosts, so the owner of the current image takes precedence over the saved one.
    set_image_ownership(&image, read_ownership(&disk.file).or(saved_ownership)).map_err(with_path(&image))?;
    restore_test::create_traversable_folders(
        fetch.staging_folder,
        target.parent().unwrap_or(fetch.staging_folder),
    )?;
    PrivateFiles.claim(&target).and_then(|target| target.replace_with(&image)).map_err(with_path(&target))?;
    Ok(remove_empty_folder(&private_folder).map_err(with_path(&private_folder))?)
}

/// Sets the owner and mode of a new image. Without `ownership`, the image is made private to its current
/// owner.
pub(crate) fn set_image_ownership(image: &Path, ownership: Option<FileOwnership>) -> std::io::Result<()> {
    let metadata = fs::metadata(image)?;
    let (user, group, mode) = ownership.unwrap_or((metadata.uid(), metadata.gid(), 0o600));
    fs::set_permissions(image, fs::Permissions::from_mode(mode & 0o777))?;
    // An NFS server may forbid changing the owner. If the guest then cannot open the image, libvirt reports
    // that.
    chown(image, Some(user), Some(group)).unwrap_or_else(|error| eprintln!("{}: {error}", image.display()));
    Ok(())
}

/// Returns the disks with the paths that they have after being restored below `folder`.
pub(crate) fn relocate_disks(disks: Vec<WritableDisk>, folder: &Path) -> Vec<WritableDisk> {
    disks.into_iter().map(|disk| WritableDisk { file: path_below(folder, &disk.file), ..disk }).collect()
}
