//! Which paths of a backup are restored, and where. It changes nothing, and rejects a place in which a restore would do harm.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use palisade_client::guests::guests_of;
use palisade_core::config::{BackupTool, Workload};
use palisade_guests::backup::{devices, disk_ownership};
use palisade_os::file;

use super::BackupHere;
use super::guest::export::NETWORK;
use super::restore::{STAGE, Wanted};
use super::swap::{checksum, is_left_alone, kept_name};
use super::tool::{Snapshot, below};
use crate::layout::{Layout, are_same, exists, hides_files, is_directory, resolved, resolved_way};

/// The most file systems of one restore: the tool runs once for each.
const PLACES_MAX: usize = 256;
pub(super) const COPY_BY_HAND: &str =
    "Restore to another place with --as DIR, and copy the files that you need";

/// A file or directory that is restored. All of it lies on one file system.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoredPath {
    /// Its path in the backup.
    pub saved: PathBuf,
    /// Where it comes to lie.
    pub target: PathBuf,
    /// Where the present content of the target is kept. `None`: there is none.
    pub kept: Option<PathBuf>,
    /// The saved path is a device of a guest. The target is a new file, from which the running guest moves to that device.
    pub is_for_device: bool,
    /// Where the data is restored at first: on the same file system as the target, so that the restored files can be renamed.
    pub(super) stage: PathBuf,
    /// Where the file system of the target is mounted.
    pub(super) mount: PathBuf,
    /// The file systems that begin below the target. Each is a place of its own.
    pub(super) inner: Vec<PathBuf>,
    /// For such a place: where the place around it has its restored files.
    pub(super) staged_around: Option<PathBuf>,
    /// Not even an empty directory was at the target.
    pub(super) was_missing: bool,
}

impl RestoredPath {
    /// The bytes that the file system of the target can still take without danger to other data on it.
    ///
    /// # Errors
    /// The file system does not tell.
    pub fn spare_bytes(&self) -> Result<u64, String> {
        crate::disks::usable(&self.target).map_err(|trouble| trouble.to_string())
    }

    pub(super) fn new(
        saved: PathBuf,
        target: PathBuf,
        time: SystemTime,
        layout: &Layout,
    ) -> Result<Self, String> {
        let (shown, begins_here) = (target.display(), layout.begins_at(&target));
        if begins_here && !is_directory(&target) {
            return Err(format!("{shown} is a mounted file, which cannot be replaced. {COPY_BY_HAND}"));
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
            return Err(format!("{shown} is on a read-only file system. {COPY_BY_HAND}"));
        }
        Ok(Self {
            kept: is_there(&target, begins_here).then(|| kept_name(&target, begins_here, time)),
            stage: folder.join(format!("{STAGE}{:016x}", checksum(target.as_os_str().as_bytes()))),
            mount: layout.point_of(&target),
            inner: with_data_below(&target, layout),
            is_for_device: false,
            staged_around: None,
            was_missing: !exists(&target),
            saved,
            target,
        })
    }

    /// The restored files, before they are in their place.
    pub(super) fn staged(&self) -> PathBuf {
        below(&self.stage, &self.saved)
    }

    /// A file system inside the data may have been mounted only after the backup. It is not emptied then.
    pub(super) fn has_files(&self) -> bool {
        self.staged_around.is_none() || is_there(&self.staged(), true)
    }

    /// The path in the backup of something below the target.
    pub(super) fn saved_as(&self, inner: &Path) -> PathBuf {
        self.saved.join(inner.strip_prefix(&self.target).unwrap_or(inner))
    }

    /// A file system that was mounted over restored files after they were put in their place.
    pub(super) fn hidden_by(&self, layout: &Layout) -> Option<PathBuf> {
        // The file system of the target may have gone to another host with the workload.
        let above = Some(layout.point_of(&self.target)).filter(|point| !self.mount.starts_with(point));
        let mut below = with_data_below(&self.target, layout).into_iter();
        above.or_else(|| below.find(|point| !self.inner.contains(point) && hides_files(point)))
    }

    /// Whether the target is still as it was when the operator agreed. Hours may have passed, and the workload has been stopped.
    pub(super) fn is_as_before(&self, layout: &Layout) -> Result<(), String> {
        let (target, inner) = (self.target.display(), with_data_below(&self.target, layout));
        let own =
            Some(&self.mount).filter(|_| layout.point_of(&self.target) != self.mount || !exists(&self.stage));
        if let Some(gone) = own.or_else(|| self.inner.iter().find(|point| !inner.contains(point))) {
            return Err(format!(
                "{} is no longer mounted as it was when the restore began. If the workload unmounts it when it stops, --replace cannot be used. {COPY_BY_HAND}",
                gone.display()
            ));
        }
        if inner != self.inner || resolved_way(&self.target) != self.target {
            return Err(format!(
                "the mounts or links at {target} have changed during the restore. Run the command again"
            ));
        }
        let is_needed = |point: &&PathBuf| {
            point.starts_with(&self.target) && is_there(&below(&self.stage, &self.saved_as(point)), true)
        };
        if let Some(point) = layout.absent()?.iter().find(is_needed) {
            return Err(is_absent(point));
        }
        if self.kept.is_none() && is_there(&self.target, layout.begins_at(&self.target)) {
            return Err(format!(
                "{target} has got content during the restore, and was not changed. Run the command again"
            ));
        }
        Ok(())
    }
}

/// The places of a restore, an outer one before those within it, and the paths of the backup that it leaves out.
pub(super) fn of(
    backup: &BackupHere,
    snapshot: &Snapshot,
    wanted: &Wanted<'_>,
    time: SystemTime,
) -> Result<(Vec<RestoredPath>, Vec<PathBuf>), String> {
    let asked = asked(backup, snapshot, wanted.only)?;
    let (saved, left_out) = if wanted.below.is_some() { (asked, Vec::new()) } else { named(backup, asked)? };
    if let (BackupTool::ResticGuest { domain } | BackupTool::VirtNbdBackup { domain, .. }, None) =
        (&backup.settings.tool, wanted.below)
    {
        disk_ownership::check_unused_by_other_guests(domain, &saved)?;
    }
    let target = |saved: &PathBuf| match wanted.below {
        Some(folder) => Ok(resolved_way(&below(folder, saved))),
        None => for_device(backup, saved, wanted)?.map_or_else(|| live_target(backup, saved), Ok),
    };
    let targets = saved.iter().map(target).collect::<Result<Vec<_>, _>>()?;
    let layout = Layout::woken(&targets)?;
    let mut places = Vec::new();
    for (saved, target) in saved.into_iter().zip(targets) {
        if wanted.below.is_some() {
            is_apart(
                &target,
                if backup.paths.is_empty() { &snapshot.paths } else { &backup.paths },
                &layout,
            )?;
        }
        is_usable(backup, &target, &layout)?;
        let is_for_device = wanted.below.is_none() && is_device(&saved);
        places.push(RestoredPath { is_for_device, ..RestoredPath::new(saved, target, time, &layout)? });
    }
    let mut next = 0;
    while let Some(outer) = places.get(next) {
        let inner = outer.inner.iter().map(|point| {
            let saved = outer.saved_as(point);
            let staged_around = Some(below(&outer.stage, &saved));
            Ok(RestoredPath { staged_around, ..RestoredPath::new(saved, point.clone(), time, &layout)? })
        });
        let inner = inner.collect::<Result<Vec<_>, String>>()?;
        places.extend(inner);
        if places.len() > PLACES_MAX {
            return Err(format!("the paths lie on more than {PLACES_MAX} file systems. {COPY_BY_HAND}"));
        }
        next += 1;
    }
    are_distinct(&places, &layout)?;
    Ok((places, left_out))
}

/// Each place with the others that one call of the tool restores with it. These have their stages in the same directory, so that their
/// files can be renamed, and no file system is mounted in them.
pub(super) fn grouped(places: &[RestoredPath], is_shared: bool) -> Vec<(&RestoredPath, Vec<&RestoredPath>)> {
    let is_plain =
        |place: &RestoredPath| is_shared && place.inner.is_empty() && place.staged_around.is_none();
    let mut groups: Vec<(&RestoredPath, Vec<_>)> = Vec::new();
    for place in places {
        let is_beside =
            |first: &RestoredPath| is_plain(first) && first.stage.parent() == place.stage.parent();
        match groups.iter_mut().find(|(first, _)| is_plain(place) && is_beside(first)) {
            Some((_, others)) => others.push(place),
            None => groups.push((place, Vec::new())),
        }
    }
    groups
}

/// The paths without those that lie inside another one. A backup of version 0.3 can have both.
pub(super) fn outermost(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut outermost = paths.to_vec();
    outermost.sort();
    outermost.dedup_by(|later, earlier| later.starts_with(earlier));
    outermost
}

fn asked(backup: &BackupHere, snapshot: &Snapshot, only: Option<&Path>) -> Result<Vec<PathBuf>, String> {
    let is_plain = |path: &Path| path.is_absolute() && !path.iter().any(|name| name == "..");
    if let Some(odd) = snapshot.paths.iter().find(|path| !is_plain(path)) {
        return Err(format!(
            "the backup names {}, which is not an absolute path without `..`",
            odd.display()
        ));
    }
    let Some(only) = only else { return Ok(outermost(&snapshot.paths)) };
    let is_part = |path: &PathBuf| only == path || !backup.paths.is_empty() && only.starts_with(path);
    if is_plain(only) && snapshot.paths.iter().any(is_part) {
        return Ok(vec![only.components().collect()]);
    }
    let mut why =
        format!("{} is not a part of the backup, which has {}", only.display(), listed(&snapshot.paths));
    if let BackupTool::ResticGuest { .. } = backup.settings.tool {
        why += &format!(
            ". For a file inside the guest, run `palisade backup files {} /PATH --as DIR`",
            backup.settings.name
        );
    }
    Err(why)
}

/// The parts of these paths that cluster.toml names, and the other paths.
fn named(backup: &BackupHere, asked: Vec<PathBuf>) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    // The backup of a host names some files only if they exist.
    let is_lost_file = |path: &Path| backup.workload.is_none() && !exists(path);
    let (mut named, others): (Vec<_>, Vec<_>) = asked.into_iter().partition(|path| {
        backup.paths.is_empty() || backup.paths.iter().any(|own| path.starts_with(own)) || is_lost_file(path)
    });
    named.extend(backup.paths.iter().filter(|own| others.iter().any(|path| own.starts_with(path))).cloned());
    if named.is_empty() {
        return Err(format!(
            "cluster.toml does not name {} for backup {}. To restore it to another place, add --as DIR",
            listed(&others),
            backup.settings.name
        ));
    }
    Ok((outermost(&named), others))
}

/// A device may be missing while its workload is stopped.
fn is_device(path: &Path) -> bool {
    (path.starts_with("/dev") && !path.starts_with("/dev/shm"))
        || path.metadata().is_ok_and(|found| found.file_type().is_block_device())
}

/// Where the data for a device of a guest is restored. `None`: the path is not a device of a guest.
fn for_device(backup: &BackupHere, saved: &Path, wanted: &Wanted<'_>) -> Result<Option<PathBuf>, String> {
    let BackupTool::ResticGuest { domain } = &backup.settings.tool else { return Ok(None) };
    let Some(folder) = wanted.images.filter(|_| is_device(saved) && !saved.starts_with(NETWORK)) else {
        return Ok(None);
    };
    if wanted.only.is_some() {
        return Err(format!(
            "{} is a device, and is restored only with the whole guest. Leave out --only, or add --as DIR",
            saved.display()
        ));
    }
    let cluster = crate::configuration()?;
    if cluster
        .workloads
        .iter()
        .flat_map(Workload::guests)
        .any(|guest| guest.domain == *domain && guest.state_path.as_deref() == Some(saved))
    {
        return Ok(Some(resolved_way(&devices::restored_state_folder(domain))));
    }
    let me = cluster.host_named(&backup.host).map(|host| host.id);
    let guest = me.and_then(|me| guests_of(&cluster, me).into_iter().find(|guest| guest.domain == *domain));
    let guest = guest
        .ok_or_else(|| format!("this host cannot run {domain}. Run the command on one of its `hosts`"))?;
    disk_ownership::check_device_belongs_to_guest(&backup.host, guest, saved)?;
    Ok(Some(devices::restore_image_path(domain, saved, &resolved(folder))))
}

/// Where the live data of a saved path is. The workload may have made the links inside its data, so these lead nowhere else.
fn live_target(backup: &BackupHere, saved: &Path) -> Result<PathBuf, String> {
    let Some(own) = backup.paths.iter().find(|own| saved.starts_with(own)) else {
        return Ok(resolved(saved));
    };
    // An administrator who moves data to a larger disk leaves a link.
    let is_of_root = own.symlink_metadata().is_ok_and(|found| found.uid() == 0);
    let root = if is_of_root { resolved(own) } else { resolved_way(own) };
    let target = if saved == own { root.clone() } else { resolved_way(saved) };
    if target.starts_with(&root) {
        return Ok(target);
    }
    Err(format!(
        "a symbolic link leads {} to {}, which is outside of {}. {COPY_BY_HAND}",
        saved.display(),
        target.display(),
        own.display()
    ))
}

/// A copy inside the live data would be read by the workload, and saved by the next backup.
fn is_apart(target: &Path, live: &[PathBuf], layout: &Layout) -> Result<(), String> {
    let overlaps = |live: &Path| layout.is_within(target, live) || live.starts_with(target);
    live.iter().find(|live| overlaps(&resolved(live))).map_or(Ok(()), |live| {
        Err(format!(
            "--as would write to {}, which belongs to the live data {}. Choose a directory outside of it",
            target.display(),
            live.display()
        ))
    })
}

fn is_usable(backup: &BackupHere, target: &Path, layout: &Layout) -> Result<(), String> {
    if is_device(target) {
        return Err(format!(
            "{} is a device, and a restore never overwrites data. Restore to another place with --as DIR",
            target.display()
        ));
    }
    let repositories = backup.settings.repositories.iter().map(|repository| Path::new(&repository.location));
    if let Some(repository) =
        repositories.filter(|place| place.is_absolute()).find(|place| resolved(place).starts_with(target))
    {
        return Err(format!(
            "the repository {} lies inside {}. {COPY_BY_HAND}",
            repository.display(),
            target.display()
        ));
    }
    let mounted = layout.point_of(target);
    let is_needed = |point: &&PathBuf| target.starts_with(point) && point.starts_with(&mounted);
    layout.absent()?.iter().find(is_needed).map_or(Ok(()), |point| Err(is_absent(point)))
}

/// Files under a bare mount point would vanish from view when the file system is mounted.
fn is_absent(point: &Path) -> String {
    format!(
        "{} is in /etc/fstab, but is not mounted. Mount it, or remove it from /etc/fstab",
        point.display()
    )
}

/// Two places that are the same directory would rename each other's files.
fn are_distinct(places: &[RestoredPath], layout: &Layout) -> Result<(), String> {
    for one in places {
        let shown = layout.shown_elsewhere(&one.target);
        let is_part =
            |path: &Path| are_same(path, &one.target) || shown.iter().any(|shown| are_same(path, shown));
        let is_twice = |other: &&RestoredPath| match other.staged_around {
            Some(_) => is_part(&other.target),
            None => other.target.starts_with(&one.target) || other.target.ancestors().any(is_part),
        };
        if let Some(other) = places.iter().filter(|other| !std::ptr::eq(*other, one)).find(is_twice) {
            return Err(format!(
                "{} shows the same files as {} or a part of it. {COPY_BY_HAND}",
                other.saved.display(),
                one.saved.display()
            ));
        }
    }
    Ok(())
}

fn with_data_below(target: &Path, layout: &Layout) -> Vec<PathBuf> {
    layout.below(target).into_iter().filter(|inner| inner.has_data).map(|inner| inner.point).collect()
}

/// Whether a restore would replace something. An empty directory is where a file system was mounted, or a workload was prepared.
fn is_there(target: &Path, is_mount: bool) -> bool {
    // A directory that cannot be read is not empty, and so is kept.
    let is_empty = || {
        file::entries(target)
            .all(|entry| is_mount && entry.is_ok_and(|entry| is_left_alone(&entry.file_name())))
    };
    exists(target) && !(is_directory(target) && is_empty())
}

pub(super) fn listed(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
