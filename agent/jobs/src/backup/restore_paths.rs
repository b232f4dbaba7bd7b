//! Decides which paths of a backup are restored, and to where.
//!
//! Restored data is fetched into a *staging folder* and then renamed to its *target*. A rename cannot cross
//! file systems, so each file system mounted inside a path is planned as a [`RestoredPath`] of its own. This
//! module changes nothing, and rejects any target at which a restore would do harm.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access, gethostname};
use palisade_client::guests::{guests_of, is_drbd_volume};
use palisade_config::BackupTool;
use palisade_guests::backup::{GuestPlacement, NEW_FOLDER_HINT, devices, disk_ownership, overlay};
use palisade_os::file;

use super::LocalBackup;
use super::guest::export::NETWORK_DISK_FOLDER;
use super::restore::plan::guest_domain;
use super::restore::storage::check_storage_available;
use super::restore::{RestoreRequest, STAGE_PREFIX};
use super::swap::{checksum, is_reserved_entry, set_aside_name};
use super::tool::{BackupSnapshot, path_below};
use crate::mounts::{
    MountLayout, are_same_file, exists, hides_files, is_directory, resolve_parent, resolve_path,
};

/// The maximum number of file systems in one restore, since the tool runs once for each.
const RESTORED_PATHS_MAX: usize = 256;
pub(super) const MANUAL_COPY_HINT: &str =
    "Restore to another place with --as DIR, and copy the files that you need";

/// A file or directory to restore, which lies entirely on one file system.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoredPath {
    /// The path in the backup.
    pub backup_path: PathBuf,
    /// The path that the workload uses. This differs from the path in the backup if a guest's disk has moved.
    pub live_path: PathBuf,
    /// The path to which the restored data is renamed.
    pub target: PathBuf,
    /// Where the current content of the target is moved. `None` if there is no content.
    pub set_aside_path: Option<PathBuf>,
    /// Whether the live path is a guest's block device. The target is then a new image file, from which the
    /// running guest moves to the device.
    pub is_for_device: bool,
    /// The folder into which the data is fetched. It is on the target's file system, so that the data can be
    /// renamed into place.
    pub(super) staging_folder: PathBuf,
    /// The mount point of the target's file system.
    pub(super) mount_point: PathBuf,
    /// The mount points below the target, each of which has a [`RestoredPath`] of its own.
    pub(super) inner_mounts: Vec<PathBuf>,
    /// If this path is itself an inner mount, its location in the staging folder of the enclosing path.
    pub(super) outer_staged_path: Option<PathBuf>,
    /// Whether nothing existed at the target, not even an empty directory.
    pub(super) was_target_missing: bool,
}

impl RestoredPath {
    /// Returns how many bytes can be written to the target's file system without endangering other data on
    /// it.
    ///
    /// # Errors
    /// Fails if the free space cannot be read.
    pub fn spare_bytes(&self) -> Result<u64, String> {
        crate::disks::usable_bytes(&self.target).map_err(|error| error.to_string())
    }

    pub(super) fn new(
        saved: PathBuf,
        target: PathBuf,
        time: SystemTime,
        layout: &MountLayout,
    ) -> Result<Self, String> {
        let target_text = target.display();
        let is_mount_point = layout.is_mount_point(&target);
        if is_mount_point && !is_directory(&target) {
            return Err(format!(
                "{target_text} is a mounted file, which cannot be replaced. {MANUAL_COPY_HINT}"
            ));
        }

        // The staging folder goes next to the target, or inside it if the target is a mount point.
        let mut folders = target.ancestors().skip(usize::from(!is_mount_point));
        let folder = folders.find(|folder| exists(folder)).unwrap_or(&target);
        if !is_directory(folder) {
            return Err(format!(
                "{target_text} cannot be restored, because {} is not a directory",
                folder.display()
            ));
        }
        if access(folder, AccessFlags::W_OK) == Err(Errno::EROFS) {
            return Err(format!("{target_text} is on a read-only file system. {MANUAL_COPY_HINT}"));
        }

        let set_aside_path = if has_content(&target, is_mount_point) {
            Some(set_aside_name(&target, is_mount_point, time))
        } else {
            None
        };
        // SAFE-14: the name includes the host. On shared storage, a host that cleans up after a crash would
        // otherwise delete the files of a restore that another host has begun since.
        let host = gethostname().map_err(|error| format!("this host's name cannot be read: {error}"))?;
        Ok(Self {
            set_aside_path,
            staging_folder: folder.join(format!("{}-{}", staging_prefix(&target), host.display())),
            mount_point: layout.mount_point_of(&target),
            inner_mounts: data_mounts_below(&target, layout),
            is_for_device: false,
            outer_staged_path: None,
            was_target_missing: !exists(&target),
            live_path: saved.clone(),
            backup_path: saved,
            target,
        })
    }

    /// Returns the path of the restored data inside the staging folder.
    pub(super) fn staged_path(&self) -> PathBuf {
        path_below(&self.staging_folder, &self.backup_path)
    }

    /// Whether there is anything to put in place. An inner file system may have been mounted only after the
    /// backup, and must then be left as it is.
    pub(super) fn has_files(&self) -> bool {
        self.outer_staged_path.is_none() || has_content(&self.staged_path(), true)
    }

    /// Maps a path below the target to its path in the backup.
    pub(super) fn backup_path_of(&self, inner: &Path) -> PathBuf {
        self.backup_path.join(inner.strip_prefix(&self.target).unwrap_or(inner))
    }

    /// Returns the mount point of a file system that has been mounted over the restored files.
    pub(super) fn hiding_mount(&self, layout: &MountLayout) -> Option<PathBuf> {
        // A mount point further up is harmless: the target's file system may have moved to another host with
        // the workload.
        let current_mount_point = layout.mount_point_of(&self.target);
        if !self.mount_point.starts_with(&current_mount_point) {
            return Some(current_mount_point);
        }
        data_mounts_below(&self.target, layout)
            .into_iter()
            .find(|point| !self.inner_mounts.contains(point) && hides_files(point))
    }

    /// Checks that the target is still as it was when the operator confirmed the restore. Hours may have
    /// passed since, and the workload may have been stopped.
    pub(super) fn check_unchanged(&self, layout: &MountLayout) -> Result<(), String> {
        let target = self.target.display();
        let current_inner_mounts = data_mounts_below(&self.target, layout);
        let is_own_mount_gone =
            layout.mount_point_of(&self.target) != self.mount_point || !exists(&self.staging_folder);
        let lost_mount = if is_own_mount_gone {
            Some(&self.mount_point)
        } else {
            self.inner_mounts.iter().find(|point| !current_inner_mounts.contains(point))
        };
        if let Some(mount_point) = lost_mount {
            return Err(format!(
                "{} is no longer mounted as it was when the restore began. If the workload unmounts it when it stops, --replace cannot be used. {MANUAL_COPY_HINT}",
                mount_point.display()
            ));
        }
        if current_inner_mounts != self.inner_mounts || resolve_parent(&self.target) != self.target {
            return Err(format!(
                "the mounts or links at {target} changed during the restore. Run the command again"
            ));
        }

        let would_receive_files = |point: &&PathBuf| {
            point.starts_with(&self.target)
                && has_content(&path_below(&self.staging_folder, &self.backup_path_of(point)), true)
        };
        if let Some(point) = layout.unmounted_fstab_points()?.iter().find(would_receive_files) {
            return Err(unmounted_message(point));
        }
        if self.set_aside_path.is_none() && has_content(&self.target, layout.is_mount_point(&self.target)) {
            return Err(format!(
                "{target} received data during the restore, and was not changed. Run the command again"
            ));
        }
        Ok(())
    }
}

/// Returns the paths to restore, outer ones first, and the paths in the backup that are left out because they
/// are no longer configured.
pub(super) fn plan_paths(
    backup: &LocalBackup,
    snapshot: &BackupSnapshot,
    request: &RestoreRequest<'_>,
    guest: Option<&GuestPlacement>,
    time: SystemTime,
) -> Result<(Vec<RestoredPath>, Vec<PathBuf>), String> {
    let replaces_live_data = request.target_folder.is_none();
    let requested = requested_paths(backup, snapshot, request.only_path)?;
    let (backup_paths, left_out) =
        if replaces_live_data { split_by_configuration(backup, requested)? } else { (requested, Vec::new()) };
    if replaces_live_data && let Some(domain) = guest_domain(backup) {
        let live_paths: Vec<PathBuf> = backup_paths.iter().map(|path| live_path_of(path, guest)).collect();
        disk_ownership::check_unused_by_other_guests(domain, &live_paths)?;
    }

    let targets = backup_paths
        .iter()
        .map(|path| target_of(backup, path, request, guest))
        .collect::<Result<Vec<_>, _>>()?;
    let layout = MountLayout::read_after_automount(&targets)?;
    let mut paths = Vec::new();
    for (backup_path, target) in backup_paths.into_iter().zip(targets) {
        if !replaces_live_data {
            let live_paths = if backup.paths.is_empty() { &snapshot.paths } else { &backup.paths };
            check_outside_live_data(&target, live_paths, &layout)?;
        }
        let live_path = live_path_of(&backup_path, guest);
        let is_for_device = replaces_live_data && is_device(&live_path);
        let planned = check_target_usable(backup, &target, &layout)
            .and_then(|()| RestoredPath::new(backup_path, target, time, &layout))
            .map(|path| RestoredPath { live_path, is_for_device, ..path });
        paths.push(match guest {
            Some(guest) => check_guest_storage(planned, guest, request, &layout)?,
            None => planned?,
        });
    }

    add_inner_mounts(&mut paths, time, &layout)?;
    check_distinct(&paths, &layout)?;
    Ok((paths, left_out))
}

/// Returns the start of the name that each host gives its staging folder for `target`.
pub(super) fn staging_prefix(target: &Path) -> String {
    format!("{STAGE_PREFIX}{:016x}", checksum(target.as_os_str().as_bytes()))
}

fn live_path_of(backup_path: &Path, guest: Option<&GuestPlacement>) -> PathBuf {
    guest.map_or(backup_path, |guest| guest.live_path(backup_path)).to_owned()
}

/// Returns the path to which `backup_path` is restored.
fn target_of(
    backup: &LocalBackup,
    backup_path: &Path,
    request: &RestoreRequest<'_>,
    guest: Option<&GuestPlacement>,
) -> Result<PathBuf, String> {
    if let Some(folder) = request.target_folder {
        return Ok(resolve_parent(&path_below(folder, backup_path)));
    }

    let live_path = live_path_of(backup_path, guest);
    if is_device(&live_path)
        && guest.is_some_and(|guest| guest.only_path.is_none() && guest.state_folder().is_none())
    {
        return Err(format!(
            "{} is a device, and this backup does not include the VM's definition. Restore with --as DIR",
            live_path.display()
        ));
    }
    if let Some(image) = device_image_path(backup, &live_path, request)? {
        return Ok(image);
    }

    let target = live_target(backup, &live_path)?;
    let is_raw = guest.and_then(|guest| guest.disk(backup_path)).is_some_and(|disk| disk.format == "raw");
    Ok(if request.is_live && is_raw { overlay::overlay_beside(&target) } else { target })
}

/// Appends an entry for each file system that is mounted inside one of the `paths`, at any depth.
fn add_inner_mounts(
    paths: &mut Vec<RestoredPath>,
    time: SystemTime,
    layout: &MountLayout,
) -> Result<(), String> {
    let mut index = 0;
    while let Some(outer) = paths.get(index) {
        let mut inner_paths = Vec::new();
        for mount_point in &outer.inner_mounts {
            let backup_path = outer.backup_path_of(mount_point);
            inner_paths.push(RestoredPath {
                outer_staged_path: Some(path_below(&outer.staging_folder, &backup_path)),
                ..RestoredPath::new(backup_path, mount_point.clone(), time, layout)?
            });
        }
        paths.extend(inner_paths);
        if paths.len() > RESTORED_PATHS_MAX {
            return Err(format!(
                "the paths are on more than {RESTORED_PATHS_MAX} file systems. {MANUAL_COPY_HINT}"
            ));
        }
        index += 1;
    }
    Ok(())
}

/// Fails if a guest's disk or state is missing and the storage that should hold it may not be mounted. If
/// `planned` is already an error, this adds advice for the operator to it.
fn check_guest_storage(
    planned: Result<RestoredPath, String>,
    guest: &GuestPlacement,
    request: &RestoreRequest<'_>,
    layout: &MountLayout,
) -> Result<RestoredPath, String> {
    let with_hint = |error: String| match request.new_guest_folder {
        Some(_) => error,
        None => format!("{error}. {NEW_FOLDER_HINT}"),
    };
    let path = planned.map_err(with_hint)?;
    if path.is_for_device || !path.was_target_missing {
        return Ok(path);
    }
    let Some(folder) = guest.storage_folder(&path.target) else { return Ok(path) };
    let is_chosen = request.new_guest_folder.is_some_and(|chosen| resolve_path(chosen) == folder);
    if is_chosen && exists(folder) {
        return Ok(path);
    }
    // In a rebuilt cluster, all directories are still empty. The storage is then assumed to be mounted if the
    // target is not on the root file system.
    if guest.is_new_to_cluster && path.mount_point != Path::new("/") {
        return Ok(path);
    }

    let is_configured_state_path = guest.guest.configured_state_path().as_ref() == Some(&path.live_path);
    let was_state_saved_with_disk =
        guest.disks_seen_by_state.iter().any(|disk| resolve_path(disk).parent() == Some(folder));
    match check_storage_available(
        folder,
        is_chosen || guest.is_new_to_cluster,
        was_state_saved_with_disk,
        layout,
    ) {
        Ok(()) => Ok(path),
        Err(error) if is_chosen => Err(format!("{error}, or create {}", folder.display())),
        Err(error) if is_configured_state_path => {
            Err(format!("{error}, or change or remove the VM's `state` setting"))
        }
        Err(error) => Err(with_hint(error)),
    }
}

/// Groups the paths that one run of the tool can fetch together, as a first path and the others. Paths are
/// grouped only if their staging folders have the same parent, so that files can be renamed between them, and
/// if they involve no inner mounts.
pub(super) fn group_by_staging_parent(
    paths: &[RestoredPath],
    may_group: bool,
) -> Vec<(&RestoredPath, Vec<&RestoredPath>)> {
    let is_groupable =
        |path: &RestoredPath| may_group && path.inner_mounts.is_empty() && path.outer_staged_path.is_none();
    let mut groups: Vec<(&RestoredPath, Vec<_>)> = Vec::new();
    for path in paths {
        let can_join = |first: &RestoredPath| {
            is_groupable(first) && first.staging_folder.parent() == path.staging_folder.parent()
        };
        match groups.iter_mut().find(|(first, _)| is_groupable(path) && can_join(first)) {
            Some((_, others)) => others.push(path),
            None => groups.push((path, Vec::new())),
        }
    }
    groups
}

/// Drops the paths that lie inside another one. A backup made by Palisade 0.3 can list such nested paths.
pub(super) fn outermost_paths(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut outermost = paths.to_vec();
    outermost.sort();
    outermost.dedup_by(|later, earlier| later.starts_with(earlier));
    outermost
}

/// Returns the paths in the backup that the operator has asked for.
fn requested_paths(
    backup: &LocalBackup,
    snapshot: &BackupSnapshot,
    only: Option<&Path>,
) -> Result<Vec<PathBuf>, String> {
    let is_normalized = |path: &Path| path.is_absolute() && !path.iter().any(|name| name == "..");
    if let Some(invalid) = snapshot.paths.iter().find(|path| !is_normalized(path)) {
        return Err(format!(
            "the backup refers to {}, which is not an absolute path without `..`",
            invalid.display()
        ));
    }
    let Some(only) = only else { return Ok(outermost_paths(&snapshot.paths)) };
    let contains_only = |path: &PathBuf| only == path || !backup.paths.is_empty() && only.starts_with(path);
    if is_normalized(only) && snapshot.paths.iter().any(contains_only) {
        return Ok(vec![only.components().collect()]);
    }
    let mut message = format!(
        "{} is not part of the backup, which contains {}",
        only.display(),
        format_paths(&snapshot.paths)
    );
    if let BackupTool::ResticGuest { .. } = backup.settings.tool {
        message += &format!(
            ". A disk can also be named by its target, such as vda. For a file inside the VM, run `palisade backup files {} /PATH --as DIR`",
            backup.settings.name
        );
    }
    Err(message)
}

/// Splits the `requested` paths according to cluster.toml. Returns the parts that are configured for this
/// backup, and the paths that are not fully covered by the configuration.
fn split_by_configuration(
    backup: &LocalBackup,
    requested: Vec<PathBuf>,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    // A host's backup includes some files only while they exist, so a lost file is no longer among its paths.
    let is_lost_file = |path: &Path| backup.workload.is_none() && !exists(path);
    let (mut configured, others): (Vec<_>, Vec<_>) = requested.into_iter().partition(|path| {
        backup.paths.is_empty()
            || backup.paths.iter().any(|saved| path.starts_with(saved))
            || is_lost_file(path)
    });
    configured.extend(
        backup.paths.iter().filter(|saved| others.iter().any(|path| saved.starts_with(path))).cloned(),
    );
    if configured.is_empty() {
        return Err(format!(
            "cluster.toml does not list {} for backup {}. To restore it to another place, add --as DIR",
            format_paths(&others),
            backup.settings.name
        ));
    }
    Ok((outermost_paths(&configured), others))
}

/// Whether `path` is a block device. Paths in /dev count even if they do not exist, because a device may be
/// missing while its workload is stopped.
fn is_device(path: &Path) -> bool {
    (path.starts_with("/dev") && !path.starts_with("/dev/shm"))
        || path.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Returns the path to which the data of a guest's block device is restored, or `None` if `path` is not such
/// a device.
fn device_image_path(
    backup: &LocalBackup,
    path: &Path,
    request: &RestoreRequest<'_>,
) -> Result<Option<PathBuf>, String> {
    let Some(domain) = guest_domain(backup) else { return Ok(None) };
    let Some(folder) = request.image_folder else { return Ok(None) };
    if !is_device(path) || path.starts_with(NETWORK_DISK_FOLDER) {
        return Ok(None);
    }
    if request.only_path.is_some() {
        return Err(format!(
            "{} is a device, and is restored only with the whole VM. Omit --only, or add --as DIR",
            path.display()
        ));
    }

    let cluster = crate::load_config()?;
    let host_id = cluster.host_named(&backup.host).map(|host| host.id);
    let guest = host_id
        .and_then(|host_id| guests_of(&cluster, host_id).into_iter().find(|guest| guest.domain == domain));
    let guest = guest
        .ok_or_else(|| format!("this host cannot run {domain}. Run the command on one of its `hosts`"))?;
    if is_drbd_volume(path) && guest.state_setting.as_deref() == Some(path) {
        return Ok(Some(resolve_parent(&devices::restored_state_folder(domain))));
    }
    disk_ownership::check_device_belongs_to_guest(&backup.host, guest, path)?;
    Ok(Some(devices::restore_image_path(domain, path, &resolve_path(folder))))
}

/// Resolves the symbolic links in a saved path. The workload may have created the links inside its data, so
/// they must not lead out of the configured path.
fn live_target(backup: &LocalBackup, saved: &Path) -> Result<PathBuf, String> {
    let Some(configured) = backup.paths.iter().find(|configured| saved.starts_with(configured)) else {
        return Ok(resolve_path(saved));
    };
    // The configured path itself may be a link if root owns it, as after an administrator has moved the data
    // to a larger disk.
    let is_owned_by_root = configured.symlink_metadata().is_ok_and(|metadata| metadata.uid() == 0);
    let root = if is_owned_by_root { resolve_path(configured) } else { resolve_parent(configured) };
    let target = if saved == configured { root.clone() } else { resolve_parent(saved) };
    if target.starts_with(&root) {
        return Ok(target);
    }
    Err(format!(
        "a symbolic link redirects {} to {}, which is outside {}. {MANUAL_COPY_HINT}",
        saved.display(),
        target.display(),
        configured.display()
    ))
}

/// Fails if `target` overlaps the live data. A separate copy in there would be read by the workload, and
/// saved by the next backup.
fn check_outside_live_data(
    target: &Path,
    live_paths: &[PathBuf],
    layout: &MountLayout,
) -> Result<(), String> {
    let overlaps = |live: &Path| layout.is_within(target, live) || live.starts_with(target);
    match live_paths.iter().find(|live| overlaps(&resolve_path(live))) {
        Some(live) => Err(format!(
            "--as would write to {}, which belongs to the live data {}. Choose a directory outside it",
            target.display(),
            live.display()
        )),
        None => Ok(()),
    }
}

fn check_target_usable(backup: &LocalBackup, target: &Path, layout: &MountLayout) -> Result<(), String> {
    if is_device(target) {
        return Err(format!(
            "{} is a device, and a restore never overwrites data. Restore to another place with --as DIR",
            target.display()
        ));
    }
    let repositories = backup.settings.repositories.iter().map(|repository| Path::new(&repository.location));
    if let Some(repository) = repositories
        .filter(|location| location.is_absolute())
        .find(|location| resolve_path(location).starts_with(target))
    {
        return Err(format!(
            "the repository {} is inside {}. {MANUAL_COPY_HINT}",
            repository.display(),
            target.display()
        ));
    }
    let current_mount_point = layout.mount_point_of(target);
    let would_hide_target =
        |point: &&PathBuf| target.starts_with(point) && point.starts_with(&current_mount_point);
    match layout.unmounted_fstab_points()?.iter().find(would_hide_target) {
        Some(point) => Err(unmounted_message(point)),
        None => Ok(()),
    }
}

/// Returns the error for a file system that is in /etc/fstab but not mounted. Files restored below its mount
/// point would be hidden once it is mounted.
fn unmounted_message(point: &Path) -> String {
    format!(
        "{} is in /etc/fstab, but is not mounted. Mount it, or remove it from /etc/fstab",
        point.display()
    )
}

/// Rejects targets that are the same directory, for example through a bind mount, because they would rename
/// each other's files.
fn check_distinct(paths: &[RestoredPath], layout: &MountLayout) -> Result<(), String> {
    for path in paths {
        let bind_sources = layout.bind_mount_sources(&path.target);
        let is_alias = |candidate: &Path| {
            are_same_file(candidate, &path.target)
                || bind_sources.iter().any(|source| are_same_file(candidate, source))
        };
        let overlaps = |other: &&RestoredPath| match other.outer_staged_path {
            Some(_) => is_alias(&other.target),
            None => other.target.starts_with(&path.target) || other.target.ancestors().any(is_alias),
        };
        if let Some(other) = paths.iter().filter(|other| !std::ptr::eq(*other, path)).find(overlaps) {
            return Err(format!(
                "{} shows the same files as {} or part of it. {MANUAL_COPY_HINT}",
                other.backup_path.display(),
                path.backup_path.display()
            ));
        }
    }
    Ok(())
}

fn data_mounts_below(target: &Path, layout: &MountLayout) -> Vec<PathBuf> {
    layout
        .mounts_below(target)
        .into_iter()
        .filter(|inner| inner.has_data)
        .map(|inner| inner.mount_point)
        .collect()
}

/// Whether a restore would replace anything at `target`. An empty directory does not count, nor does a mount
/// point that has only reserved entries such as `lost+found`.
fn has_content(target: &Path, is_mount_point: bool) -> bool {
    // An unreadable directory counts as having content, so that it is kept.
    let is_empty = || {
        file::entries(target)
            .all(|entry| is_mount_point && entry.is_ok_and(|entry| is_reserved_entry(&entry.file_name())))
    };
    exists(target) && !(is_directory(target) && is_empty())
}

pub(super) fn format_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
