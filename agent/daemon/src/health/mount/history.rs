//! Remembers on which mount the agent has seen a storage, so that it notices when that mount is missing.
//!
//! The history is stored on the disk, because a mount is most often lost at a reboot. The file has one line
//! each for the storage's path, the host's mount point and, if there is one, the workload's mount point.

use std::path::{Path, PathBuf};

use palisade_os::file::{self, Durability, FileAccess};

use super::MountingWorkloadState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MountHistory {
    /// The mount point that holds the storage while no workload runs, or `/` if the storage is a plain
    /// directory.
    pub(super) host_mount: PathBuf,
    /// A mount point that appeared while a workload was active, and was therefore probably mounted by it.
    pub(super) workload_mount: Option<PathBuf>,
}

impl MountHistory {
    /// Reads the history from `file`. Returns `None` if the file is missing, or was written for a different
    /// `storage_path`.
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

    /// Returns the history after a new mount was found at `point`, or `None` if it is not yet known whether
    /// the host or a workload has mounted it.
    pub(super) fn with_mount(
        previous: Option<Self>,
        point: &Path,
        mounter: MountingWorkloadState,
    ) -> Option<Self> {
        let is_root = point.parent().is_none();
        if mounter == MountingWorkloadState::Stopped || is_root {
            let workload_mount = previous.and_then(|previous| previous.workload_mount);
            return Some(Self { host_mount: point.to_owned(), workload_mount });
        }
        if mounter != MountingWorkloadState::Active {
            return None;
        }
        // Without an earlier history, the mount may have existed before the workload started, so it cannot be
        // attributed to the workload.
        let previous = previous?;
        Some(Self { workload_mount: Some(point.to_owned()), ..previous })
    }
}
