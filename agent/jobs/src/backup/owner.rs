//! Whose a backup is. Only a backup that is provably this cluster's is ever deleted, or counts for the
//! schedule.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The origin that a backup names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    /// The name of the cluster.
    pub cluster: String,
    /// The `machine` of the host. It tells a cluster from a copy with the same name.
    #[serde(rename = "machine")]
    pub machine_id: String,
}

/// Whose a backup is, as this cluster sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotOwner {
    /// This cluster has made or adopted it.
    Own,
    /// Version 0.3 has made it, or a machine that this cluster has never had. It may be this cluster's from
    /// before an upgrade or a rebuild.
    Unclaimed,
    /// Palisade has not made it.
    Manual,
    /// It names another cluster.
    OtherCluster,
}

impl BackupOrigin {
    /// `machines` are those that the cluster has, or once had.
    pub(super) fn owner(&self, cluster: &str, machines: &BTreeSet<String>) -> SnapshotOwner {
        match (self.cluster == cluster, machines.contains(&self.machine_id)) {
            (true, true) => SnapshotOwner::Own,
            (true, false) => SnapshotOwner::Unclaimed,
            (false, _) => SnapshotOwner::OtherCluster,
        }
    }
}
