//! Where file systems begin at and below a path. A bind mount has the same device number as its source, so the kernel is asked for the mount
//! of each path. A subvolume of btrfs counts as a file system, because no file can be renamed into it.

use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{self, O_NOFOLLOW, O_PATH};
use palisade_os::file;
use palisade_os::host::{self, Mount};

/// File systems that show the kernel's state or other directories, as in a chroot or a container. Nothing is restored into them.
const WITHOUT_DATA: [&str; 10] = [
    "proc",
    "sysfs",
    "devtmpfs",
    "devpts",
    "cgroup",
    "cgroup2",
    "mqueue",
    "nsfs",
    "overlay",
    "fuse.fuse-overlayfs",
];

/// The mounts of one moment. All paths that it is asked about are [`resolve_path`].
pub(crate) struct MountLayout(Vec<Mount>);

/// A file system that begins below a path.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) mount_point: PathBuf,
    pub(crate) has_data: bool,
}

impl MountLayout {
    pub(crate) fn read() -> Result<Self, String> {
        Ok(Self(host::mounts()?))
    }

    /// The layout after the automounter has mounted its file systems at and below these paths.
    pub(crate) fn read_after_automount(paths: &[PathBuf]) -> Result<Self, String> {
        let mounts = host::mounts()?;
        let asleep = mounts.iter().filter(|mount| mount.fs_type == "autofs");
        for mount in asleep.filter(|mount| paths.iter().any(|path| mount.mount_point.starts_with(path))) {
            // A file system that stays away fails the restore later.
            drop(file::entries(&mount.mount_point));
        }
        Self::read()
    }

    /// The mount that holds a path, or would hold it.
    fn mount_of(&self, path: &Path) -> Option<&Mount> {
        let open = |path| File::options().read(true).custom_flags(O_PATH | O_NOFOLLOW).open(path).ok();
        let file = path.ancestors().find_map(open)?;
        let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
        let id: u64 = about.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()?;
        self.0.iter().find(|mount| mount.id == id)
    }

    /// Where that mount begins.
    pub(crate) fn mount_point_of(&self, path: &Path) -> PathBuf {
        self.mount_of(path).map_or_else(|| "/".into(), |mount| mount.mount_point.clone())
    }

    /// Whether a file system begins at this path.
    pub(crate) fn is_mount_point(&self, path: &Path) -> bool {
        let is_subvolume = || is_directory(path) && path.parent().map(device) != Some(device(path));
        self.mount_point_of(path) == path || is_subvolume()
    }

    /// The mount points of /etc/fstab at which nothing is mounted.
    pub(crate) fn unmounted_fstab_points(&self) -> Result<Vec<PathBuf>, String> {
        let mut points: Vec<PathBuf> =
            host::fstab_mount_points()?.iter().map(|point| resolve_path(point)).collect();
        points.retain(|point| {
            point != Path::new("/") && self.0.iter().all(|mount| mount.mount_point != *point)
        });
        Ok(points)
    }

    /// The file systems below a path, without those that lie below one of them.
    pub(crate) fn mounts_below(&self, path: &Path) -> Vec<Inner> {
        let mounts =
            self.0.iter().filter(|mount| mount.mount_point.starts_with(path) && mount.mount_point != path);
        let visible = mounts.filter(|mount| self.mount_of(&mount.mount_point) == Some(mount));
        let mut all: Vec<Inner> = visible
            .map(|mount| Inner {
                mount_point: mount.mount_point.clone(),
                has_data: !WITHOUT_DATA.contains(&mount.fs_type.as_str()),
            })
            .collect();
        if is_directory(path) && self.mount_of(path).is_some_and(|mount| mount.fs_type == "btrfs") {
            let subvolumes = subvolumes(path, &all);
            all.extend(subvolumes);
        }
        all.sort_by(|one, other| one.mount_point.cmp(&other.mount_point));
        all.dedup_by(|later, earlier| later.mount_point.starts_with(&earlier.mount_point));
        all
    }

    /// The directories at and below a path that a bind mount shows in another place. That mount would follow them if they were renamed.
    pub(crate) fn bind_mount_sources(&self, path: &Path) -> Vec<PathBuf> {
        let Some(own) = self.mount_of(path) else { return Vec::new() };
        let root = own.root.join(path.strip_prefix(&own.mount_point).unwrap_or(path));
        let shown = |mount: &Mount| {
            let source: PathBuf = path.join(mount.root.strip_prefix(&root).ok()?).components().collect();
            // Each mount of NFS calls its root `/`.
            let is_source = source != mount.mount_point
                && is_directory(&source)
                && are_same_file(&source, &mount.mount_point);
            (is_source && self.mount_of(&source) == Some(own)).then_some(source)
        };
        self.0.iter().filter(|mount| mount.device == own.device).filter_map(shown).collect()
    }

    /// Whether a path lies at or below a folder, also by way of a bind mount.
    pub(crate) fn is_within(&self, path: &Path, folder: &Path) -> bool {
        let inner = self.0.iter().map(|mount| &mount.mount_point).filter(|point| point.starts_with(folder));
        let roots = inner.cloned().chain([folder.to_owned()]);
        let mut parts = roots.flat_map(|root| self.bind_mount_sources(&root).into_iter().chain([root]));
        path.starts_with(folder)
            || parts.any(|part| path.ancestors().any(|above| are_same_file(above, &part)))
    }
}

fn subvolumes(path: &Path, mounts: &[Inner]) -> Vec<Inner> {
    let (own, mut folders, mut found) = (device(path), vec![path.to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        // A restore must be able to replace damaged data. A subvolume that is missed is kept with the folder around it.
        let entries = file::entries(&folder).flatten();
        for point in entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|entry| entry.path())
        {
            match device(&point) {
                _ if mounts.iter().any(|mount| mount.mount_point == point) => {}
                Some(device) if Some(device) != own => {
                    found.push(Inner { mount_point: point, has_data: true })
                }
                Some(_) | None => folders.push(point),
            }
        }
    }
    found
}

/// Whether the directory under a mount has entries. It is read in a copy of the mount around it, which has no inner mounts (open_tree(2)).
/// Not each host permits that, so a failure must not take a restore back.
pub(crate) fn hides_files(point: &Path) -> bool {
    /// `OPEN_TREE_CLONE`
    const COPY: i32 = 1;
    let Some((folder, name)) = point.parent().zip(point.file_name()) else { return false };
    let Ok(folder) = CString::new(folder.as_os_str().as_bytes()) else { return false };
    // SAFETY: the name ends with a zero.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, folder.as_ptr(), COPY | libc::O_CLOEXEC)
    };
    let Some(number) = RawFd::try_from(opened).ok().filter(|number| *number >= 0) else { return false };
    // SAFETY: the kernel has just opened it, and nothing else has it.
    let _copy = unsafe { OwnedFd::from_raw_fd(number) };
    file::entries(&Path::new(&format!("/proc/self/fd/{number}")).join(name))
        .next()
        .is_some_and(|entry| entry.is_ok())
}

/// An absolute path without links, `.` and `..`, as far as it exists.
pub(crate) fn resolve_path(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for name in path {
        if name == ".." {
            resolved.pop();
        } else {
            resolved.push(name);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    resolved
}

/// An absolute path without links, `.` and `..`, but a link at its end stays a link.
pub(crate) fn resolve_parent(path: &Path) -> PathBuf {
    path.parent()
        .zip(path.file_name())
        .map_or_else(|| resolve_path(path), |(way, name)| resolve_path(way).join(name))
}

pub(crate) fn are_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| path.symlink_metadata().map(|found| (found.dev(), found.ino())).ok();
    identity(one).is_some_and(|one| Some(one) == identity(other))
}

/// True also of a link that leads nowhere.
pub(crate) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// False of a link to a directory.
pub(crate) fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

fn device(path: &Path) -> Option<u64> {
    path.symlink_metadata().map(|found| found.dev()).ok()
}
