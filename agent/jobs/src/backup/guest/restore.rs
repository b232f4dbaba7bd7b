//! What each tool does to restore a guest, besides reading its own backup.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use palisade_config::Workload;
use palisade_guests::backup as state;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use palisade_libvirt::definition::DiskSource;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, remove_empty_folder};

use crate::backup::restore::{STAGE_PREFIX, create_stage};
use crate::backup::restore_test;
use crate::backup::tool::{FetchRequest, path_below};
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

/// For files that only this host needs, and only until it restarts.
pub(crate) const RUNTIME_FOLDER: &str = "/run/palisade/jobs";

/// The user, the group and the mode of a file.
pub(crate) type FileOwnership = (u32, u32, u32);

pub(crate) fn read_ownership(file: &Path) -> Option<FileOwnership> {
    fs::metadata(file).ok().map(|file| (file.uid(), file.gid(), file.mode()))
}

/// Restores the state as one more path beside the `disks`.
pub(crate) fn restore_guest_state(
    domain: &str,
    bytes: &[u8],
    disks: &[WritableDisk],
    fetch: &FetchRequest<'_>,
) -> Result<(), String> {
    let target = fetch.staged_path();
    restore_test::create_traversable_folders(
        fetch.staging_folder,
        target.parent().unwrap_or(fetch.staging_folder),
    )?;
    if fetch.replaces_live_data() {
        let image = |(device, image): &(PathBuf, PathBuf)| {
            Some((disks.iter().find(|disk| disk.file == *device)?.target.clone(), image.clone()))
        };
        let images: Vec<_> = fetch.device_images.iter().filter_map(image).collect();
        state::restore_state(fetch.host, domain, bytes, fetch.path, &target, fetch.is_whole_backup, &images)
    } else {
        state::unpack_state(bytes, &target)
    }
}

/// Restores a disk. `write` gets the path of the new image, and a socket for qemu-nbd.
pub(crate) fn restore_disk(
    disk: &WritableDisk,
    saved: Option<FileOwnership>,
    fetch: &FetchRequest<'_>,
    run: &JobRun<'_>,
    write: impl FnOnce(&Path, PathBuf) -> Result<(), JobError>,
) -> Result<(), JobError> {
    // Other users can pass the folders of a stage.
    let (closed, target) = (fetch.staging_folder.join(STAGE_PREFIX), fetch.staged_path());
    create_stage(&closed, run)?;
    let image = closed.join("image");
    write(&image, Path::new(RUNTIME_FOLDER).join(format!("{}.nbd", run.files.0)))?;
    // The numbers of users differ between hosts, so the present image counts first.
    give_to_guest(&image, read_ownership(&disk.file).or(saved)).map_err(with_path(&image))?;
    restore_test::create_traversable_folders(
        fetch.staging_folder,
        target.parent().unwrap_or(fetch.staging_folder),
    )?;
    PrivateFiles.claim(&target).and_then(|target| target.replace_with(&image)).map_err(with_path(&target))?;
    Ok(remove_empty_folder(&closed).map_err(with_path(&closed))?)
}

fn give_to_guest(image: &Path, wanted: Option<FileOwnership>) -> std::io::Result<()> {
    let made = fs::metadata(image)?;
    let (user, group, mode) = wanted.unwrap_or((made.uid(), made.gid(), 0o600));
    fs::set_permissions(image, fs::Permissions::from_mode(mode & 0o777))?;
    // An NFS server may forbid this. libvirt then says whether the guest can open the image.
    chown(image, Some(user), Some(group)).unwrap_or_else(|error| eprintln!("{}: {error}", image.display()));
    Ok(())
}

/// These disks, after they were restored below a folder.
pub(crate) fn relocate_disks(disks: Vec<WritableDisk>, folder: &Path) -> Vec<WritableDisk> {
    disks.into_iter().map(|disk| WritableDisk { file: path_below(folder, &disk.file), ..disk }).collect()
}

/// After a snapshot or a block copy, the guest starts from other files than a backup has, unless its definition is restored too.
pub(crate) fn check_guest_uses_disk(
    domain: &str,
    disk: &WritableDisk,
    gets_state: bool,
) -> Result<(), String> {
    if disk.is_encrypted {
        return Err(format!(
            "disk {} is encrypted, and a restored image is not. Restore with `--as`, and encrypt the image with `qemu-img convert`",
            disk.target
        ));
    }
    let cluster = crate::load_config()?;
    let Some(guest) =
        cluster.workloads.iter().flat_map(Workload::guests).find(|guest| guest.domain == domain)
    else {
        return Ok(());
    };
    let (xml, whose) = match &guest.xml {
        Some(file) => (Some(palisade_os::file::read_text_or_empty(file)?), file.display().to_string()),
        None if gets_state => return Ok(()),
        None => (state::saved_definition(domain), "the definition in libvirt".to_owned()),
    };
    let path = |_: &str, source: &DiskSource| match source {
        DiskSource::File(path) | DiskSource::Device(path) => Ok(path.into()),
        // A pool is not asked, since it may be stopped together with the guest.
        DiskSource::Volume { .. } | DiskSource::Network(_) | DiskSource::Empty => Ok(disk.file.clone()),
    };
    let Some(xml) = xml.filter(|xml| !xml.is_empty()) else { return Ok(()) };
    let unreadable =
        |why| format!("{whose} cannot be read: {why}. Correct that first, or restore with `--as`");
    let disks = backup_xml::disks_to_save(&xml, path).map_err(unreadable)?.0;
    match disks.iter().find(|one| one.target == disk.target) {
        Some(used) if (&used.file, &used.format) != (&disk.file, &disk.format) => Err(format!(
            "the backup has disk {} as the {} image {}, but {whose} starts the guest from the {} image {}. So the guest would not get the restored data. Correct that first, or restore with `--as`",
            disk.target,
            disk.format,
            disk.file.display(),
            used.format,
            used.file.display()
        )),
        Some(_) | None => Ok(()),
    }
}
