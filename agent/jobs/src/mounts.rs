//! Finds the mount points at and below a path, which a restore needs because it cannot rename across them.
//!
//! A bind mount has the same device number as its source, so this module asks the kernel for the mount ID of
//! each path. A btrfs subvolume counts as a separate file system, because files cannot be renamed into it.

use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{self, O_NOFOLLOW, O_PATH};
use palisade_os::file;
use palisade_os::host::{self, Mount};

/// File system types that only expose kernel state or other directories, as in a chroot or a container.
/// Nothing is restored into them.
const VIRTUAL_FS_TYPES: [&str; 10] = [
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

/// A snapshot of the mount table. Paths passed to its methods must have gone through [`resolve_path`].
pub(crate) struct MountLayout(Vec<Mount>);

/// A mount or btrfs subvolume below some path.
#[derive(Debug)]
pub(crate) struct NestedMount {
    pub(crate) mount_point: PathBuf,
    /// False for a virtual file system such as `proc`, into which nothing is restored.
    pub(crate) has_data: bool,
}

impl MountLayout {
    pub(crate) fn read() -> Result<Self, String> {
        Ok(Self(host::mounts()?))
    }

    /// Triggers the automounts at and below `paths`, and then reads the mount table.
    pub(crate) fn read_after_automount(paths: &[PathBuf]) -> Result<Self, String> {
        let mounts = host::mounts()?;
        let automounts = mounts.iter().filter(|mount| mount.fs_type == "autofs");
        for mount in automounts.filter(|mount| paths.iter().any(|path| mount.mount_point.starts_with(path))) {
            // Listing the folder triggers the mount. If that fails, the restore fails later.
            drop(file::entries(&mount.mount_point));
        }
        Self::read()
    }

    /// Returns the mount that contains `path`, or would contain it if it existed.
    fn mount_of(&self, path: &Path) -> Option<&Mount> {
        let open = |path| File::options().read(true).custom_flags(O_PATH | O_NOFOLLOW).open(path).ok();
        let file = path.ancestors().find_map(open)?;
        let fdinfo = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
        let id: u64 = fdinfo.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()?;
        self.0.iter().find(|mount| mount.id == id)
    }

    pub(crate) fn mount_point_of(&self, path: &Path) -> PathBuf {
        self.mount_of(path).map_or_else(|| "/".into(), |mount| mount.mount_point.clone())
    }

    /// Whether `path` is the root of a mount or of a subvolume.
    pub(crate) fn is_mount_point(&self, path: &Path) -> bool {
        let is_subvolume =
            || is_directory(path) && path.parent().map(device_number) != Some(device_number(path));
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

    /// Returns the outermost file systems below `path`.
    pub(crate) fn mounts_below(&self, path: &Path) -> Vec<NestedMount> {
        let mounts =
            self.0.iter().filter(|mount| mount.mount_point.starts_with(path) && mount.mount_point != path);
        let visible = mounts.filter(|mount| self.mount_of(&mount.mount_point) == Some(mount));
        let mut nested: Vec<NestedMount> = visible
            .map(|mount| NestedMount {
                mount_point: mount.mount_point.clone(),
                has_data: !VIRTUAL_FS_TYPES.contains(&mount.fs_type.as_str()),
            })
            .collect();
        if is_directory(path) && self.mount_of(path).is_some_and(|mount| mount.fs_type == "btrfs") {
            nested.extend(find_subvolumes(path, &nested));
        }
        nested.sort_by(|left, right| left.mount_point.cmp(&right.mount_point));
        nested.dedup_by(|later, earlier| later.mount_point.starts_with(&earlier.mount_point));
        nested
    }

    /// Returns the directories at and below `path` that are bind-mounted elsewhere. Such a mount would follow
    /// its directory if that were renamed.
    pub(crate) fn bind_mount_sources(&self, path: &Path) -> Vec<PathBuf> {
        let Some(containing_mount) = self.mount_of(path) else { return Vec::new() };
        let path_in_file_system =
            containing_mount.root.join(path.strip_prefix(&containing_mount.mount_point).unwrap_or(path));

        let mut sources = Vec::new();
        for mount in self.0.iter().filter(|mount| mount.device == containing_mount.device) {
            let Ok(relative_root) = mount.root.strip_prefix(&path_in_file_system) else { continue };
            let source: PathBuf = path.join(relative_root).components().collect();
            // Every NFS mount reports `/` as its root, so matching paths are not enough.
            let is_source = source != mount.mount_point
                && is_directory(&source)
                && are_same_file(&source, &mount.mount_point);
            if is_source && self.mount_of(&source) == Some(containing_mount) {
                sources.push(source);
            }
        }
        sources
    }

    /// Whether `path` is at or below `folder`, directly or through a bind mount.
    pub(crate) fn is_within(&self, path: &Path, folder: &Path) -> bool {
        let nested_mount_points =
            self.0.iter().map(|mount| &mount.mount_point).filter(|point| point.starts_with(folder));
        let roots = nested_mount_points.cloned().chain([folder.to_owned()]);
        let mut directories = roots.flat_map(|root| self.bind_mount_sources(&root).into_iter().chain([root]));
        path.starts_with(folder)
            || directories
                .any(|directory| path.ancestors().any(|ancestor| are_same_file(ancestor, &directory)))
    }
}

/// Finds the outermost btrfs subvolumes below `path`, without entering `mounts`.
fn find_subvolumes(path: &Path, mounts: &[NestedMount]) -> Vec<NestedMount> {
    let root_device = device_number(path);
    let mut folders = vec![path.to_owned()];
    let mut subvolumes = Vec::new();
    while let Some(folder) = folders.pop() {
        // Errors are ignored, because a restore must be able to replace damaged data. A subvolume that is
        // missed is treated as part of its parent folder.
        for entry in file::entries(&folder).flatten() {
            let child = entry.path();
            let is_folder = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
            if !is_folder || mounts.iter().any(|mount| mount.mount_point == child) {
                continue;
            }
            if device_number(&child).is_some_and(|device| Some(device) != root_device) {
                subvolumes.push(NestedMount { mount_point: child, has_data: true });
            } else {
                folders.push(child);
            }
        }
    }
    subvolumes
}

/// Whether the directory that is covered by a mount has any entries.
///
/// The directory is read through a clone of the parent mount, which has no nested mounts (open_tree(2)). Some
/// hosts forbid such a clone. That is no reason to fail a restore, so any error results in `false`.
pub(crate) fn hides_files(mount_point: &Path) -> bool {
    const OPEN_TREE_CLONE: i32 = 1;
    let Some((folder, name)) = mount_point.parent().zip(mount_point.file_name()) else { return false };
    let Ok(folder) = CString::new(folder.as_os_str().as_bytes()) else { return false };
    // SAFETY: `folder` is NUL-terminated.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, folder.as_ptr(), OPEN_TREE_CLONE | libc::O_CLOEXEC)
    };
    let Some(descriptor) = RawFd::try_from(opened).ok().filter(|descriptor| *descriptor >= 0) else {
        return false;
    };
    // SAFETY: the kernel has just opened the descriptor, and nothing else owns it.
    let _cloned_mount = unsafe { OwnedFd::from_raw_fd(descriptor) };
    file::entries(&Path::new(&format!("/proc/self/fd/{descriptor}")).join(name))
        .next()
        .is_some_and(|entry| entry.is_ok())
}

/// Resolves symlinks, `.` and `..` in an absolute path, as far as the path exists.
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

/// Like [`resolve_path`], but does not follow a symlink in the last component.
pub(crate) fn resolve_parent(path: &Path) -> PathBuf {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => resolve_path(parent).join(name),
        _ => resolve_path(path),
    }
}

pub(crate) fn are_same_file(first: &Path, second: &Path) -> bool {
    let identity =
        |path: &Path| path.symlink_metadata().map(|metadata| (metadata.dev(), metadata.ino())).ok();
    identity(first).is_some_and(|first_identity| Some(first_identity) == identity(second))
}

/// Unlike [`Path::exists`], this is true for a dangling symlink.
pub(crate) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Unlike [`Path::is_dir`], this is false for a symlink to a directory.
pub(crate) fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

fn device_number(path: &Path) -> Option<u64> {
    path.symlink_metadata().map(|metadata| metadata.dev()).ok()
}
