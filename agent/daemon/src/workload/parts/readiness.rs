//! The checks of a workload that need more of the configuration than its parts: its health checks and its storages.

use std::sync::atomic::Ordering;
use std::time::Duration;

use palisade_config::Cluster;
use palisade_proto::WorkloadId;

use super::{WorkloadParts, resulting_state};
use crate::health::{MountState, StorageMount};
use crate::workload::{Autostart, CanStart, ObservedState, TaskError, can_start};

/// The reading of a storage's mount delays a start by no more than this.
const MOUNT_READING_LIMIT: Duration = Duration::from_secs(2);

impl WorkloadParts {
    /// Like [`Self::autostart`], with the doubts about the workload's devices, ports and check programs.
    pub(in crate::workload) async fn readiness(
        &self,
        cluster: &Cluster,
        id: WorkloadId,
    ) -> (Autostart, CanStart) {
        let (autostart, of_parts) = self.autostart().await;
        let Some(workload) = cluster.workload(id) else { return (autostart, of_parts) };
        let is_stopped = self.is_all_stopped.load(Ordering::Relaxed);
        (autostart, of_parts.and(can_start::check_environment(workload, &self.host, is_stopped).await))
    }

    /// Fails, with the workload stopped, if a mount of one of its storages is missing. The last probe of the storage may be older than
    /// the loss of the mount, so each start reads the mounts again.
    pub(in crate::workload) async fn require_mounts(
        &self,
        cluster: &Cluster,
        id: WorkloadId,
    ) -> Result<(), TaskError> {
        let storages =
            cluster.workload(id).map(|workload| workload.required_storages.as_slice()).unwrap_or_default();
        for name in storages {
            let Some(mount) = StorageMount::new(cluster, name) else { continue };
            // A reading that fails or hangs is left to the probe, whose last result has allowed this start.
            let reading = self.mount_hang_guard.run(MOUNT_READING_LIMIT, move || mount.read()).await;
            if let Ok(Ok(MountState::Missing(why))) = reading {
                let mut state = self.status().await;
                if state != ObservedState::Stopped {
                    state = resulting_state(&self.stop().await).clone();
                }
                return Err(TaskError {
                    reason: format!("storage {name} is missing: {why}"),
                    state_after: state,
                });
            }
        }
        Ok(())
    }
}
