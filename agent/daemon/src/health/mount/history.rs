//! The mounts on which the agent has seen a storage. They are stored on the disk, because a mount is most often lost at a reboot.
//!
//! The file has one line each for the storage's path, the host's mount and, if there is one, the workload's mount.

use std::path::{Path, PathBuf};

use palisade_os::file::{self, Durability, FileAccess};

use super::MountingWorkloadState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MountHistory {
    /// The mount that holds the storage while no workload runs. It is `/` if the storage is a plain directory.
    pub(super) host_mount: PathBuf,
    /// A mount that has appeared while a workload was active, so that the workload has probably made it.
    pub(super) workload_mount: Option<PathBuf>,
}

impl MountHistory {
    /// Returns `None` if nothing is stored for this path of the storage.
    pub(super) fn read(file: &Path, storage_path: &Path) -> Result<Option<Self>, String> {
        let content = file::read_if_exists(file)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        let mut lines = text.lines().map(PathBuf::from);
        if lines.next().is_none_or(|path| path != storage_path) {
            return Ok(None);
        }
        Ok(lines.next().map(|host_mount| Self { host_mount, workload_mount: lines.next() }))
    }

    pub(super) fn write(&self, file: &Path, storage_path: &Path) -> Result<(), String> {
        let paths = [storage_path, &self.host_mount].into_iter().chain(self.workload_mount.as_deref());
        let text: String = paths.map(|path| path.display().to_string() + "\n").collect();
        file::replace(file, text.as_bytes(), FileAccess::Private, Durability::PowerFailure)
            .map_err(file::with_path(file))
    }

    /// The history after a new mount was found. Returns `None` if it is not known yet who has made the mount.
    pub(super) fn with_mount(
        before: Option<Self>,
        point: &Path,
        mounter: MountingWorkloadState,
    ) -> Option<Self> {
        if mounter == MountingWorkloadState::Stopped || point.parent().is_none() {
            let workload_mount = before.and_then(|before| before.workload_mount);
            return Some(Self { host_mount: point.to_owned(), workload_mount });
        }
        // Without an earlier reading, the mount may be older than the workload's start.
        let before = before.filter(|_| mounter == MountingWorkloadState::Active)?;
        Some(Self { workload_mount: Some(point.to_owned()), ..before })
    }
}
