//! Checks whether a workload could start on this host. These checks need more of the configuration than the
//! list of parts, namely the workload's health checks and the storage that it requires.

use std::sync::atomic::Ordering;
use std::time::Duration;

use palisade_config::Cluster;
use palisade_proto::WorkloadId;

use super::{WorkloadParts, resulting_state};
use crate::health::{MountState, StorageMount};
use crate::workload::{Autostart, CanStart, ObservedState, TaskError, can_start};

/// The longest time by which checking the mount of a storage may delay a start.
const MOUNT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl WorkloadParts {
    /// Like [`Self::autostart`], but also checks the workload's devices, ports and health check programs.
    pub(in crate::workload) async fn readiness(
        &self,
        cluster: &Cluster,
        id: WorkloadId,
    ) -> (Autostart, CanStart) {
        let (autostart, can_start_parts) = self.autostart().await;
        let Some(workload) = cluster.workload(id) else { return (autostart, can_start_parts) };
        let is_stopped = self.are_all_stopped.load(Ordering::Relaxed);
        (
            autostart,
            can_start_parts.and(can_start::check_environment(workload, &self.shared, is_stopped).await),
        )
    }

    /// Stops the workload and fails if one of its required storages is not mounted. Every start checks the
    /// mounts again, because one may have disappeared since the last periodic storage probe.
    pub(in crate::workload) async fn require_mounts(
        &self,
        cluster: &Cluster,
        id: WorkloadId,
    ) -> Result<(), TaskError> {
        let storages =
            cluster.workload(id).map(|workload| workload.required_storages.as_slice()).unwrap_or_default();
        for name in storages {
            let Some(mount) = StorageMount::new(cluster, name) else { continue };
            // If the check fails or hangs, the start goes ahead, because the last periodic storage probe
            // found no reason to prevent it.
            let reading = self.mount_hang_guard.run(MOUNT_CHECK_TIMEOUT, move || mount.read()).await;
            if let Ok(Ok(MountState::Missing(reason))) = reading {
                let mut state = self.status().await;
                if state != ObservedState::Stopped {
                    state = resulting_state(&self.stop().await).clone();
                }
                return Err(TaskError {
                    reason: format!("storage {name} is missing: {reason}"),
                    state_after: state,
                });
            }
        }
        Ok(())
    }
}
