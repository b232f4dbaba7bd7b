//! The ledger, a file that records which configuration files and replication slots this host has shared with
//! other replicas.
//!
//! The ledger separates what came from a primary from what an administrator created on this host. A file that
//! matches the ledger is replaced without a backup, and a slot in the ledger is dropped once the primary no
//! longer has it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use palisade_client::format_versions::REPLICA_MARKERS;
use palisade_postgres::files::SYNC_LEDGER_FILE;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::files::write_if_changed;
use crate::postgres::upkeep::LocalCluster;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::postgres) struct SyncLedger {
    /// The digest of each file's shared content, which excludes host-specific lines.
    #[serde(rename = "files")]
    pub(super) file_digests: BTreeMap<PathBuf, String>,
    /// The names of the replication slots that have existed on a primary.
    pub(in crate::postgres) slots: BTreeSet<String>,
    /// On a standby: the logical slots that count as lost if this host lacks them after a promotion.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::postgres) expected_logical_slots: BTreeSet<String>,
}

impl SyncLedger {
    /// Reads the ledger. A missing or damaged file yields an empty ledger, so nothing counts as shared.
    pub(in crate::postgres) fn read(cluster: &LocalCluster) -> Result<Self, String> {
        let read = REPLICA_MARKERS.read_if_intact(&cluster.config_folder().join(SYNC_LEDGER_FILE));
        read.map(Option::unwrap_or_default).map_err(|error| error.to_string())
    }

    pub(in crate::postgres) fn write(&self, cluster: &LocalCluster) -> Result<(), String> {
        let text = serde_json::to_string_pretty(&REPLICA_MARKERS.versioned(self))
            .map_err(|error| error.to_string())?;
        write_if_changed(&cluster.config_folder().join(SYNC_LEDGER_FILE), &(text + "\n"), 0o600)
    }
}

pub(super) fn digest_of(content: &[u8]) -> String {
    hex::encode(digest(&SHA256, content))
}
