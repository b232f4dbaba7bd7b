//! Which paths of a backup are restored, and where. It changes nothing, and rejects a place in which a
//! restore would do harm.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use palisade_client::guests::{guests_of, is_drbd_volume};
use palisade_config::BackupTool;
use palisade_guests::backup::{GuestPlacement, NEW_FOLDER_HINT, devices, disk_ownership, overlay};
use palisade_os::file;

use super::LocalBackup;
use super::guest::export::NETWORK_DISK_FOLDER;
use super::restore::plan::guest_domain;
use super::restore::storage::check_storage_is_there;
use super::restore::{RestoreRequest, STAGE_PREFIX};
use super::swap::{checksum, is_reserved_entry, set_aside_name};
use super::tool::{BackupSnapshot, path_below};
use crate::mounts::{
    MountLayout, are_same_file, exists, hides_files, is_directory, resolve_parent, resolve_path,
};

/// The most file systems of one restore: the tool runs once for each.
const PLACES_MAX: usize = 256;
pub(super) const MANUAL_COPY_HINT: &str =
    "Restore to another place with --as DIR, and copy the files that you need";

/// A file or directory that is restored. All of it lies on one file system.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoredPath {
    /// Its path in the backup.
    pub backup_path: PathBuf,
    /// The path by which the workload uses it. This differs from the path in the backup if a guest has moved.
    pub live_path: PathBuf,
    /// Where it comes to lie.
    pub target: PathBuf,
    /// Where the present content of the target is kept. `None`: there is none.
    pub set_aside_path: Option<PathBuf>,
    /// The live path is a device of a guest. The target is a new file, from which the running guest moves to
    /// that device.
    pub is_for_device: bool,
    /// Where the data is restored at first: on the same file system as the target, so that the restored files
    /// can be renamed.
    pub(super) staging_folder: PathBuf,
    /// Where the file system of the target is mounted.
    pub(super) mount_point: PathBuf,
    /// The file systems that begin below the target. Each is a place of its own.
    pub(super) inner_mounts: Vec<PathBuf>,
    /// For such a place: where the place around it has its restored files.
    pub(super) outer_staged_path: Option<PathBuf>,
    /// Not even an empty directory was at the target.
    pub(super) was_target_missing: bool,
}

impl RestoredPath {
    /// The bytes that the file system of the target can still take without danger to other data on it.
    ///
    /// # Errors
    /// The file system does not tell.
    pub fn spare_bytes(&self) -> Result<u64, String> {
        crate::disks::usable_bytes(&self.target).map_err(|trouble| trouble.to_string())
    }

    pub(super) fn new(
        saved: PathBuf,
        target: PathBuf,
        time: SystemTime,
        layout: &MountLayout,
    ) -> Result<Self, String> {
        let (shown, begins_here) = (target.display(), layout.is_mount_point(&target));
        if begins_here && !is_directory(&target) {
            return Err(format!("{shown} is a mounted file, which cannot be replaced. {MANUAL_COPY_HINT}"));
        }
        let mut folders = target.ancestors().skip(usize::from(!begins_here));
        let folder = folders.find(|folder| exists(folder)).unwrap_or(&target);
        if !is_directory(folder) {
            return Err(format!(
                "{shown} cannot be restored, because {} is not a directory",
                folder.display()
            ));
        }
        if access(folder, AccessFlags::W_OK) == Err(Errno::EROFS) {
            return Err(format!("{shown} is on a read-only file system. {MANUAL_COPY_HINT}"));
        }
        Ok(Self {
            set_aside_path: is_there(&target, begins_here)
                .then(|| set_aside_name(&target, begins_here, time)),
            staging_folder: folder
                .join(format!("{STAGE_PREFIX}{:016x}", checksum(target.as_os_str().as_bytes()))),
            mount_point: layout.mount_point_of(&target),
            inner_mounts: with_data_below(&target, layout),
            is_for_device: false,
            outer_staged_path: None,
            was_target_missing: !exists(&target),
            live_path: saved.clone(),
            backup_path: saved,
            target,
        })
    }

    /// The restored files, before they are in their place.
    pub(super) fn staged_path(&self) -> PathBuf {
        path_below(&self.staging_folder, &self.backup_path)
    }

    /// A file system inside the data may have been mounted only after the backup. It is not emptied then.
    pub(super) fn has_files(&self) -> bool {
        self.outer_staged_path.is_none() || is_there(&self.staged_path(), true)
    }

    /// The path in the backup of something below the target.
    pub(super) fn backup_path_of(&self, inner: &Path) -> PathBuf {
        self.backup_path.join(inner.strip_prefix(&self.target).unwrap_or(inner))
    }

    /// A file system that was mounted over restored files after they were put in their place.
    pub(super) fn hiding_mount(&self, layout: &MountLayout) -> Option<PathBuf> {
        // The file system of the target may have gone to another host with the workload.
        let above =
            Some(layout.mount_point_of(&self.target)).filter(|point| !self.mount_point.starts_with(point));
        let mut below = with_data_below(&self.target, layout).into_iter();
        above.or_else(|| below.find(|point| !self.inner_mounts.contains(point) && hides_files(point)))
    }

    /// Whether the target is still as it was when the operator agreed. Hours may have passed, and the
    /// workload has been stopped.
    pub(super) fn check_unchanged(&self, layout: &MountLayout) -> Result<(), String> {
        let (target, inner) = (self.target.display(), with_data_below(&self.target, layout));
        let own = Some(&self.mount_point).filter(|_| {
            layout.mount_point_of(&self.target) != self.mount_point || !exists(&self.staging_folder)
        });
        if let Some(gone) = own.or_else(|| self.inner_mounts.iter().find(|point| !inner.contains(point))) {
            return Err(format!(
                "{} is no longer mounted as it was when the restore began. If the workload unmounts it when it stops, --replace cannot be used. {MANUAL_COPY_HINT}",
                gone.display()
            ));
        }
        if inner != self.inner_mounts || resolve_parent(&self.target) != self.target {
            return Err(format!(
                "the mounts or links at {target} have changed during the restore. Run the command again"
            ));
        }
        let is_needed = |point: &&PathBuf| {
            point.starts_with(&self.target)
                && is_there(&path_below(&self.staging_folder, &self.backup_path_of(point)), true)
        };
        if let Some(point) = layout.unmounted_fstab_points()?.iter().find(is_needed) {
            return Err(is_absent(point));
        }
        if self.set_aside_path.is_none() && is_there(&self.target, layout.is_mount_point(&self.target)) {
            return Err(format!(
                "{target} has got content during the restore, and was not changed. Run the command again"
            ));
        }
        Ok(())
    }
}

/// The places of a restore, an outer one before those within it, and the paths of the backup that it leaves
/// out.
pub(super) fn plan_paths(
    backup: &LocalBackup,
    snapshot: &BackupSnapshot,
    wanted: &RestoreRequest<'_>,
    guest: Option<&GuestPlacement>,
    time: SystemTime,
) -> Result<(Vec<RestoredPath>, Vec<PathBuf>), String> {
    let asked = asked(backup, snapshot, wanted.only_path)?;
    let (saved, left_out) =
        if wanted.target_folder.is_some() { (asked, Vec::new()) } else { named(backup, asked)? };
    let live_path = |saved: &Path| guest.map_or(saved, |guest| guest.live_path(saved)).to_owned();
    if let (Some(domain), None) = (guest_domain(backup), wanted.target_folder) {
        let live_paths: Vec<PathBuf> = saved.iter().map(|saved| live_path(saved)).collect();
        disk_ownership::check_unused_by_other_guests(domain, &live_paths)?;
    }
    let target = |saved: &PathBuf| match wanted.target_folder {
        Some(folder) => Ok(resolve_parent(&path_below(folder, saved))),
        None => {
            let live = live_path(saved);
            if is_device(&live)
                && guest.is_some_and(|guest| guest.only_path.is_none() && guest.state_folder().is_none())
            {
                return Err(format!(
                    "{} is a device, and this backup lacks the guest's definition. Restore with --as DIR",
                    live.display()
                ));
            }
            if let Some(image) = for_device(backup, &live, wanted)? {
                return Ok(image);
            }
            let target = live_target(backup, &live)?;
            let is_raw = guest.and_then(|guest| guest.disk(saved)).is_some_and(|disk| disk.format == "raw");
            Ok(if wanted.is_live && is_raw { overlay::overlay_beside(&target) } else { target })
        }
    };
    let targets = saved.iter().map(target).collect::<Result<Vec<_>, _>>()?;
    let layout = MountLayout::read_after_automount(&targets)?;
    let mut places = Vec::new();
    for (saved, target) in saved.into_iter().zip(targets) {
        if wanted.target_folder.is_some() {
            is_apart(
                &target,
                if backup.paths.is_empty() { &snapshot.paths } else { &backup.paths },
                &layout,
            )?;
        }
        let live_path = live_path(&saved);
        let is_for_device = wanted.target_folder.is_none() && is_device(&live_path);
        let place = is_usable(backup, &target, &layout)
            .and_then(|()| RestoredPath::new(saved, target, time, &layout))
            .map(|place| RestoredPath { live_path, is_for_device, ..place });
        places.push(match guest {
            Some(guest) => check_guest_storage(place, guest, wanted, &layout)?,
            None => place?,
        });
    }
    let mut next = 0;
    while let Some(outer) = places.get(next) {
        let inner = outer.inner_mounts.iter().map(|point| {
            let saved = outer.backup_path_of(point);
            let staged_around = Some(path_below(&outer.staging_folder, &saved));
            Ok(RestoredPath {
                outer_staged_path: staged_around,
                ..RestoredPath::new(saved, point.clone(), time, &layout)?
            })
        });
        let inner = inner.collect::<Result<Vec<_>, String>>()?;
        places.extend(inner);
        if places.len() > PLACES_MAX {
            return Err(format!("the paths lie on more than {PLACES_MAX} file systems. {MANUAL_COPY_HINT}"));
        }
        next += 1;
    }
    are_distinct(&places, &layout)?;
    Ok((places, left_out))
}

/// Rejects a missing part of a guest whose storage may be missing too, and adds the way out to each error
/// about its `place`.
fn check_guest_storage(
    place: Result<RestoredPath, String>,
    guest: &GuestPlacement,
    wanted: &RestoreRequest<'_>,
    layout: &MountLayout,
) -> Result<RestoredPath, String> {
    let with_hint = |why: String| match wanted.new_guest_folder {
        Some(_) => why,
        None => format!("{why}. {NEW_FOLDER_HINT}"),
    };
    let place = place.map_err(with_hint)?;
    if place.is_for_device || !place.was_target_missing {
        return Ok(place);
    }
    let Some(folder) = guest.storage_folder(&place.target) else { return Ok(place) };
    let is_chosen = wanted.new_guest_folder.is_some_and(|chosen| resolve_path(chosen) == folder);
    if is_chosen && exists(folder) {
        return Ok(place);
    }
    // The directories of a rebuilt cluster are all empty. There, a file system of its own has to do as a sign
    // of the storage.
    if guest.is_new_to_cluster && place.mount_point != Path::new("/") {
        return Ok(place);
    }
    let is_state_setting = guest.guest.configured_state_path().as_ref() == Some(&place.live_path);
    let has_seen_disk =
        guest.disks_seen_by_state.iter().any(|disk| resolve_path(disk).parent() == Some(folder));
    match check_storage_is_there(folder, is_chosen || guest.is_new_to_cluster, has_seen_disk, layout) {
        Ok(()) => Ok(place),
        Err(why) if is_chosen => Err(format!("{why}, or create {}", folder.display())),
        Err(why) if is_state_setting => {
            Err(format!("{why}, or change or remove the guest's setting `state`"))
        }
        Err(why) => Err(with_hint(why)),
    }
}

/// Each place with the others that one call of the tool restores with it. These have their stages in the same
/// directory, so that their files can be renamed, and no file system is mounted in them.
pub(super) fn group_by_stage(
    places: &[RestoredPath],
    is_shared: bool,
) -> Vec<(&RestoredPath, Vec<&RestoredPath>)> {
    let is_plain = |place: &RestoredPath| {
        is_shared && place.inner_mounts.is_empty() && place.outer_staged_path.is_none()
    };
    let mut groups: Vec<(&RestoredPath, Vec<_>)> = Vec::new();
    for place in places {
        let is_beside = |first: &RestoredPath| {
            is_plain(first) && first.staging_folder.parent() == place.staging_folder.parent()
        };
        match groups.iter_mut().find(|(first, _)| is_plain(place) && is_beside(first)) {
            Some((_, others)) => others.push(place),
            None => groups.push((place, Vec::new())),
        }
    }
    groups
}

/// The paths without those that lie inside another one. A backup of version 0.3 can have both.
pub(super) fn outermost_paths(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut outermost = paths.to_vec();
    outermost.sort();
    outermost.dedup_by(|later, earlier| later.starts_with(earlier));
    outermost
}

fn asked(
    backup: &LocalBackup,
    snapshot: &BackupSnapshot,
    only: Option<&Path>,
) -> Result<Vec<PathBuf>, String> {
    let is_plain = |path: &Path| path.is_absolute() && !path.iter().any(|name| name == "..");
    if let Some(odd) = snapshot.paths.iter().find(|path| !is_plain(path)) {
        return Err(format!(
            "the backup names {}, which is not an absolute path without `..`",
            odd.display()
        ));
    }
    let Some(only) = only else { return Ok(outermost_paths(&snapshot.paths)) };
    let is_part = |path: &PathBuf| only == path || !backup.paths.is_empty() && only.starts_with(path);
    if is_plain(only) && snapshot.paths.iter().any(is_part) {
        return Ok(vec![only.components().collect()]);
    }
    let mut why = format!(
        "{} is not a part of the backup, which has {}",
        only.display(),
        format_paths(&snapshot.paths)
    );
    if let BackupTool::ResticGuest { .. } = backup.settings.tool {
        why += &format!(
            ". A disk can also be named by its target, such as vda. For a file inside the guest, run `palisade backup files {} /PATH --as DIR`",
            backup.settings.name
        );
    }
    Err(why)
}

/// The parts of these paths that cluster.toml names, and the other paths.
fn named(backup: &LocalBackup, asked: Vec<PathBuf>) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    // The backup of a host names some files only if they exist.
    let is_lost_file = |path: &Path| backup.workload.is_none() && !exists(path);
    let (mut named, others): (Vec<_>, Vec<_>) = asked.into_iter().partition(|path| {
        backup.paths.is_empty() || backup.paths.iter().any(|own| path.starts_with(own)) || is_lost_file(path)
    });
    named.extend(backup.paths.iter().filter(|own| others.iter().any(|path| own.starts_with(path))).cloned());
    if named.is_empty() {
        return Err(format!(
            "cluster.toml does not name {} for backup {}. To restore it to another place, add --as DIR",
            format_paths(&others),
            backup.settings.name
        ));
    }
    Ok((outermost_paths(&named), others))
}

/// A device may be missing while its workload is stopped.
fn is_device(path: &Path) -> bool {
    (path.starts_with("/dev") && !path.starts_with("/dev/shm"))
        || path.metadata().is_ok_and(|found| found.file_type().is_block_device())
}

/// Where the data for a device of a guest is restored. `None`: the path is not a device of a guest.
fn for_device(
    backup: &LocalBackup,
    path: &Path,
    wanted: &RestoreRequest<'_>,
) -> Result<Option<PathBuf>, String> {
    let Some(domain) = guest_domain(backup) else { return Ok(None) };
    let Some(folder) =
        wanted.image_folder.filter(|_| is_device(path) && !path.starts_with(NETWORK_DISK_FOLDER))
    else {
        return Ok(None);
    };
    if wanted.only_path.is_some() {
        return Err(format!(
            "{} is a device, and is restored only with the whole guest. Leave out --only, or add --as DIR",
            path.display()
        ));
    }
    let cluster = crate::load_config()?;
    let me = cluster.host_named(&backup.host).map(|host| host.id);
    let guest = me.and_then(|me| guests_of(&cluster, me).into_iter().find(|guest| guest.domain == domain));
    let guest = guest
        .ok_or_else(|| format!("this host cannot run {domain}. Run the command on one of its `hosts`"))?;
    if is_drbd_volume(path) && guest.state_setting.as_deref() == Some(path) {
        return Ok(Some(resolve_parent(&devices::restored_state_folder(domain))));
    }
    disk_ownership::check_device_belongs_to_guest(&backup.host, guest, path)?;
    Ok(Some(devices::restore_image_path(domain, path, &resolve_path(folder))))
}

/// Where the live data of a saved path is. The workload may have made the links inside its data, so these
/// lead nowhere else.
fn live_target(backup: &LocalBackup, saved: &Path) -> Result<PathBuf, String> {
    let Some(own) = backup.paths.iter().find(|own| saved.starts_with(own)) else {
        return Ok(resolve_path(saved));
    };
    // An administrator who moves data to a larger disk leaves a link.
    let is_of_root = own.symlink_metadata().is_ok_and(|found| found.uid() == 0);
    let root = if is_of_root { resolve_path(own) } else { resolve_parent(own) };
    let target = if saved == own { root.clone() } else { resolve_parent(saved) };
    if target.starts_with(&root) {
        return Ok(target);
    }
    Err(format!(
        "a symbolic link leads {} to {}, which is outside of {}. {MANUAL_COPY_HINT}",
        saved.display(),
        target.display(),
        own.display()
    ))
}

/// A copy inside the live data would be read by the workload, and saved by the next backup.
fn is_apart(target: &Path, live: &[PathBuf], layout: &MountLayout) -> Result<(), String> {
    let overlaps = |live: &Path| layout.is_within(target, live) || live.starts_with(target);
    live.iter().find(|live| overlaps(&resolve_path(live))).map_or(Ok(()), |live| {
        Err(format!(
            "--as would write to {}, which belongs to the live data {}. Choose a directory outside of it",
            target.display(),
            live.display()
        ))
    })
}

fn is_usable(backup: &LocalBackup, target: &Path, layout: &MountLayout) -> Result<(), String> {
    if is_device(target) {
        return Err(format!(
            "{} is a device, and a restore never overwrites data. Restore to another place with --as DIR",
            target.display()
        ));
    }
    let repositories = backup.settings.repositories.iter().map(|repository| Path::new(&repository.location));
    if let Some(repository) =
        repositories.filter(|place| place.is_absolute()).find(|place| resolve_path(place).starts_with(target))
    {
        return Err(format!(
            "the repository {} lies inside {}. {MANUAL_COPY_HINT}",
            repository.display(),
            target.display()
        ));
    }
    let mounted = layout.mount_point_of(target);
    let is_needed = |point: &&PathBuf| target.starts_with(point) && point.starts_with(&mounted);
    layout.unmounted_fstab_points()?.iter().find(is_needed).map_or(Ok(()), |point| Err(is_absent(point)))
}

/// Files under a bare mount point would vanish from view when the file system is mounted.
fn is_absent(point: &Path) -> String {
    format!(
        "{} is in /etc/fstab, but is not mounted. Mount it, or remove it from /etc/fstab",
        point.display()
    )
}

/// Two places that are the same directory would rename each other's files.
fn are_distinct(places: &[RestoredPath], layout: &MountLayout) -> Result<(), String> {
    for one in places {
        let shown = layout.bind_mount_sources(&one.target);
        let is_part = |path: &Path| {
            are_same_file(path, &one.target) || shown.iter().any(|shown| are_same_file(path, shown))
        };
        let is_twice = |other: &&RestoredPath| match other.outer_staged_path {
            Some(_) => is_part(&other.target),
            None => other.target.starts_with(&one.target) || other.target.ancestors().any(is_part),
        };
        if let Some(other) = places.iter().filter(|other| !std::ptr::eq(*other, one)).find(is_twice) {
            return Err(format!(
                "{} shows the same files as {} or a part of it. {MANUAL_COPY_HINT}",
                other.backup_path.display(),
                one.backup_path.display()
            ));
        }
    }
    Ok(())
}

fn with_data_below(target: &Path, layout: &MountLayout) -> Vec<PathBuf> {
    layout
        .mounts_below(target)
        .into_iter()
        .filter(|inner| inner.has_data)
        .map(|inner| inner.mount_point)
        .collect()
}

/// Whether a restore would replace something. An empty directory is where a file system was mounted, or a
/// workload was prepared.
fn is_there(target: &Path, is_mount: bool) -> bool {
    // A directory that cannot be read is not empty, and so is kept.
    let is_empty = || {
        file::entries(target)
            .all(|entry| is_mount && entry.is_ok_and(|entry| is_reserved_entry(&entry.file_name())))
    };
    exists(target) && !(is_directory(target) && is_empty())
}

pub(super) fn format_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
