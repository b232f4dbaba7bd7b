//! Whether the file system of a `[[storage]]` is mounted.
//!
//! An empty mount point accepts the test write of a probe, and a service would start on it without its data. So a mount at or above the
//! storage's path must be present if the host's configuration asks for it, or if the agent has seen it before. A mount that a workload
//! makes for itself is never required, because it exists only while that workload runs.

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

/// The facts from cluster.toml that decide which mounts a storage needs.
#[derive(Clone, Debug)]
pub(crate) struct StorageMount {
    name: String,
    path: PathBuf,
    /// Whether any workload names the storage. If none does, a mount cannot be attributed to its maker, and is not remembered.
    is_needed: bool,
    /// The workloads that might mount the storage in a way that cluster.toml does not show, such as by a script.
    possible_mounters: Vec<String>,
    /// The directories at or above the path on which a part of a workload mounts a file system.
    mounted_by_parts: Vec<PathBuf>,
}

/// The result of a reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MountState {
    /// Each required mount is present.
    Present,
    /// Each required mount is present, and the storage is on this mount, which is not remembered yet.
    NewMount(PathBuf),
    /// A required mount is missing. The text names it, and the remedy.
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
    /// Returns `None` if the cluster has no storage of this name.
    pub(crate) fn new(cluster: &Cluster, name: &str) -> Option<Self> {
        let path = cluster.storages.iter().find(|storage| storage.name == name)?.path.clone();
        let users: Vec<&Workload> = cluster
            .workloads
            .iter()
            .filter(|workload| workload.required_storages.iter().any(|used| used == name))
            .collect();
        let earlier = users.iter().flat_map(|user| &user.start_after).filter_map(|id| cluster.workload(*id));
        let possible_mounters = users
            .iter()
            .copied()
            .chain(earlier)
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
            is_needed: !users.is_empty(),
            possible_mounters,
            mounted_by_parts,
        })
    }

    /// Reads the mounts of this host. The call blocks for as long as the storage hangs.
    pub(crate) fn read(&self) -> Result<MountState, String> {
        // This access triggers an automount. If the path cannot be resolved, the probe's write fails and reports the reason.
        let inside = self.path.join(".");
        let resolved =
            inside.metadata().and_then(|_| inside.canonicalize()).unwrap_or_else(|_| self.path.clone());
        let mounted: Vec<PathBuf> = host::mounts()?.into_iter().map(|mount| mount.mount_point).collect();
        let configured = ConfiguredMounts::read(&self.path, &resolved)?;
        let history = MountHistory::read(&self.history_file(), &self.path)?;
        Ok(self.classify_mounts(&resolved, &mounted, &configured, history.as_ref()))
    }

    /// Stores the mount that a reading has reported as new. The call blocks like [`Self::read`], and waits for the disk.
    pub(super) fn store_mount(&self, point: &Path, mounter: MountingWorkloadState) -> Result<(), String> {
        // A workload may have unmounted it and stopped between the first reading and the question about the workload's state.
        if self.read()? != MountState::NewMount(point.to_owned()) {
            return Ok(());
        }
        let before = MountHistory::read(&self.history_file(), &self.path)?;
        match MountHistory::with_mount(before, point, mounter) {
            Some(history) => history.write(&self.history_file(), &self.path),
            None => Ok(()),
        }
    }

    pub(super) fn mounting_workload_state(&self, status: &Status) -> MountingWorkloadState {
        let mut state = MountingWorkloadState::Stopped;
        for name in &self.possible_mounters {
            let here = status.workload_named(name).map(|workload| &workload.local_state);
            if here.is_none_or(|here| *here == LocalWorkloadState::Unread) {
                return MountingWorkloadState::Unread;
            }
            if here != Some(&LocalWorkloadState::Stopped) {
                state = MountingWorkloadState::Active;
            }
        }
        state
    }

    fn classify_mounts(
        &self,
        resolved: &Path,
        mounted: &[PathBuf],
        configured: &ConfiguredMounts,
        history: Option<&MountHistory>,
    ) -> MountState {
        let is_declared_own =
            |point: &Path| self.mounted_by_parts.iter().chain(&configured.on_demand).any(|own| own == point);
        let is_mounted = |point: &Path| mounted.iter().any(|other| other == point);
        // A mount further down holds all of the storage, so the mounts above it do not matter.
        let is_missing = |point: &Path| {
            resolved.starts_with(point)
                && !is_declared_own(point)
                && !resolved.ancestors().take_while(|below| below.starts_with(point)).any(is_mounted)
        };
        if let Some((point, source)) = configured.at_boot.iter().find(|(point, _)| is_missing(point)) {
            return MountState::Missing(format!(
                "{} is configured in {source}, but is not mounted",
                point.display()
            ));
        }
        if !self.is_needed {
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
        let is_of_host =
            |point: &&Path| is_mounted(point) && !is_declared_own(point) && Some(*point) != workload_mount;
        match resolved.ancestors().find(is_of_host) {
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

/// Whether the part runs programs of the operator on the host, which could mount anything.
fn may_mount(part: &Part) -> bool {
    matches!(
        part.kind,
        PartKind::Systemd(_) | PartKind::Ocf(_) | PartKind::Command(_) | PartKind::CustomReplica(_)
    )
}

fn mounts_on(part: &Part, directory: &Path) -> bool {
    let PartKind::Ocf(resource) = &part.kind else { return false };
    resource.agent == "Filesystem"
        && resource.options.get("directory").is_some_and(|own| Path::new(own) == directory)
}

#[cfg(test)]
mod tests;
