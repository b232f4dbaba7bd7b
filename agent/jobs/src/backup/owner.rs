//! Determines which cluster a backup belongs to.
//!
//! Several clusters and people may write to one repository. A backup is deleted, or counts towards the
//! schedule, only if it provably belongs to this cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The cluster and machine that made a backup, as recorded in the backup itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    /// The name of the cluster.
    pub cluster: String,
    /// The host's `machine` setting, which distinguishes a cluster from a clone with the same name.
    #[serde(rename = "machine")]
    pub machine_id: String,
}

/// The owner of a backup, from this cluster's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotOwner {
    /// Made or adopted by this cluster.
    Own,
    /// Made by Palisade 0.3, which recorded no origin, or by an unknown machine. Such a backup may be this
    /// cluster's own from before an upgrade or a rebuild.
    Unclaimed,
    /// Not made by Palisade.
    Manual,
    /// Made by a cluster with a different name.
    OtherCluster,
}

impl BackupOrigin {
    /// Returns the owner of a backup with this origin, as seen by `cluster`. `machines` holds the ids of the
    /// cluster's current and former hosts.
    pub(super) fn owner(&self, cluster: &str, machines: &BTreeSet<String>) -> SnapshotOwner {
        match (self.cluster == cluster, machines.contains(&self.machine_id)) {
            (true, true) => SnapshotOwner::Own,
            (true, false) => SnapshotOwner::Unclaimed,
            (false, _) => SnapshotOwner::OtherCluster,
        }
    }
}
