//! Checks that the file system of a configured `[[storage]]` is mounted.
//!
//! An empty mount point would accept the test write of the storage probe, and a service would start on it
//! without its data. A mount at or above the storage's path is therefore required if /etc/fstab or a mount
//! unit configures it, or if the agent has seen it before. A mount that a workload creates for itself is
//! never required, because it exists only while that workload runs.

mod configured;
mod history;

use std::path::{Path, PathBuf};

use palisade_config::{Cluster, Part, PartKind, Workload};
use palisade_core::status::{LocalWorkloadState, Status};
use palisade_os::host;

use configured::ConfiguredMounts;
use history::MountHistory;

/// The folder with one file of [`MountHistory`] for each storage.
const STATE_DIR: &str = "/var/lib/palisade";

/// The settings from cluster.toml that determine which mounts a storage needs.
#[derive(Clone, Debug)]
pub(crate) struct StorageMount {
    name: String,
    path: PathBuf,
    /// Whether any workload uses the storage. If none does, the agent cannot tell whether the host or a
    /// workload has created a mount, so it does not remember mounts.
    is_used_by_workload: bool,
    /// The workloads that might mount the storage in a way that cluster.toml does not show, such as by a
    /// script.
    possible_mounters: Vec<String>,
    /// The mount points at or above `path` on which a workload is configured to mount a file system.
    mounted_by_parts: Vec<PathBuf>,
}

/// The result of checking the mounts of a storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MountState {
    /// Each required mount is present.
    Present,
    /// Each required mount is present, and the storage is on the given mount point, which is not in the
    /// stored history yet.
    NewMount(PathBuf),
    /// A required mount is missing. The string is a message for the operator.
    Missing(String),
}

/// Whether a workload that might have mounted the storage is active on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MountingWorkloadState {
    Active,
    Stopped,
    /// The agent has not read the state of such a workload yet.
    Unread,
}

impl StorageMount {
    /// Collects the settings for the storage `name`. Returns `None` if the cluster has no such storage.
    pub(crate) fn new(cluster: &Cluster, name: &str) -> Option<Self> {
        let path = cluster.storages.iter().find(|storage| storage.name == name)?.path.clone();
        let users: Vec<&Workload> = cluster
            .workloads
            .iter()
            .filter(|workload| workload.required_storages.iter().any(|used| used == name))
            .collect();
        let dependencies =
            users.iter().flat_map(|user| &user.start_after).filter_map(|id| cluster.workload(*id));
        let possible_mounters = users
            .iter()
            .copied()
            .chain(dependencies)
            .filter(|workload| workload.parts.iter().any(may_mount))
            .map(|workload| workload.name.clone())
            .collect();
        let all_parts = || cluster.workloads.iter().flat_map(|workload| &workload.parts);
        let mounted_by_parts = path
            .ancestors()
            .filter(|directory| all_parts().any(|part| mounts_on(part, directory)))
            .map(Path::to_owned)
            .collect();
        Some(Self {
            name: name.to_owned(),
            path,
            is_used_by_workload: !users.is_empty(),
            possible_mounters,
            mounted_by_parts,
        })
    }

    /// Compares the mounts of this host with the required ones. This blocks if the storage hangs.
    pub(crate) fn read(&self) -> Result<MountState, String> {
        // This access triggers an automount. If the path cannot be resolved, the probe's write fails and
        // reports the reason.
        let path_inside_mount = self.path.join(".");
        let resolved = path_inside_mount
            .metadata()
            .and_then(|_| path_inside_mount.canonicalize())
            .unwrap_or_else(|_| self.path.clone());
        let mounted: Vec<PathBuf> = host::mounts()?.into_iter().map(|mount| mount.mount_point).collect();
        let configured = ConfiguredMounts::read(&self.path, &resolved)?;
        let history = MountHistory::read(&self.history_file(), &self.path)?;
        Ok(self.classify_mounts(&resolved, &mounted, &configured, history.as_ref()))
    }

    /// Stores a mount that [`Self::read`] has reported as new. This blocks if the storage or the system disk
    /// hangs.
    pub(super) fn store_mount(&self, point: &Path, mounter: MountingWorkloadState) -> Result<(), String> {
        // Check again, because a workload may have unmounted the file system and stopped after the first
        // reading, but before the caller determined `mounter`.
        if self.read()? != MountState::NewMount(point.to_owned()) {
            return Ok(());
        }
        let previous = MountHistory::read(&self.history_file(), &self.path)?;
        match MountHistory::with_mount(previous, point, mounter) {
            Some(history) => history.write(&self.history_file(), &self.path),
            None => Ok(()),
        }
    }

    pub(super) fn mounting_workload_state(&self, status: &Status) -> MountingWorkloadState {
        let mut state = MountingWorkloadState::Stopped;
        for name in &self.possible_mounters {
            let Some(workload) = status.workload_named(name) else { return MountingWorkloadState::Unread };
            if workload.local_state == LocalWorkloadState::Unread {
                return MountingWorkloadState::Unread;
            }
            if workload.local_state != LocalWorkloadState::Stopped {
                state = MountingWorkloadState::Active;
            }
        }
        state
    }

    /// Decides whether a required mount is missing, or the storage is on a new mount. `resolved` is the
    /// storage's path without symbolic links, and `mounted` lists the current mount points.
    fn classify_mounts(
        &self,
        resolved: &Path,
        mounted: &[PathBuf],
        configured: &ConfiguredMounts,
        history: Option<&MountHistory>,
    ) -> MountState {
        let is_managed_by_workload = |point: &Path| {
            self.mounted_by_parts.iter().chain(&configured.on_demand).any(|declared| declared == point)
        };
        let is_mounted = |point: &Path| mounted.iter().any(|other| other == point);
        // A mount point counts as missing only if nothing is mounted on it or between it and the storage's
        // path. A deeper mount contains the whole storage, so the mounts above it do not matter.
        let is_missing = |point: &Path| {
            resolved.starts_with(point)
                && !is_managed_by_workload(point)
                && !resolved.ancestors().take_while(|below| below.starts_with(point)).any(is_mounted)
        };
        if let Some((point, source)) = configured.at_boot.iter().find(|(point, _)| is_missing(point)) {
            return MountState::Missing(format!(
                "{} is configured in {source}, but is not mounted",
                point.display()
            ));
        }
        if !self.is_used_by_workload {
            return MountState::Present;
        }
        if let Some(history) = history.filter(|history| is_missing(&history.host_mount)) {
            return MountState::Missing(format!(
                "{} was mounted before, but is not mounted now. If you have removed this mount on purpose, delete {} on that host",
                history.host_mount.display(),
                self.history_file().display()
            ));
        }
        let workload_mount = history.and_then(|history| history.workload_mount.as_deref());
        let is_host_mount = |point: &&Path| {
            is_mounted(point) && !is_managed_by_workload(point) && Some(*point) != workload_mount
        };
        match resolved.ancestors().find(is_host_mount) {
            Some(point) if history.is_none_or(|history| history.host_mount != point) => {
                MountState::NewMount(point.to_owned())
            }
            Some(_) | None => MountState::Present,
        }
    }

    fn history_file(&self) -> PathBuf {
        Path::new(STATE_DIR).join(format!("mount-{}", self.name))
    }
}

/// Whether this part (component) of a workload runs the operator's own programs on the host, which could
/// mount anything.
fn may_mount(part: &Part) -> bool {
    matches!(
        part.kind,
        PartKind::Systemd(_) | PartKind::Ocf(_) | PartKind::Command(_) | PartKind::CustomReplica(_)
    )
}

fn mounts_on(part: &Part, directory: &Path) -> bool {
    let PartKind::Ocf(resource) = &part.kind else { return false };
    resource.agent == "Filesystem"
        && resource.options.get("directory").is_some_and(|target| Path::new(target) == directory)
}

#[cfg(test)]
mod tests;
