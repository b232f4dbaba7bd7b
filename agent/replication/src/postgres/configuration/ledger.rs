//! What this host has had in common with the other copies. Only such a file is replaced without a copy, and only such a slot is dropped.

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
    /// The digest of what travels of each file.
    #[serde(rename = "files")]
    pub(super) file_digests: BTreeMap<PathBuf, String>,
    /// The replication slots that a primary has had.
    pub(in crate::postgres) slots: BTreeSet<String>,
    /// On a standby: the logical slots that count as lost if this host lacks them after a promotion.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::postgres) expected_logical_slots: BTreeSet<String>,
}

impl SyncLedger {
    /// Without a readable file, nothing counts as shared.
    pub(in crate::postgres) fn read(cluster: &LocalCluster) -> Result<Self, String> {
        let read = REPLICA_MARKERS.read_if_intact(&cluster.cluster.config_folder().join(SYNC_LEDGER_FILE));
        read.map(Option::unwrap_or_default).map_err(|error| error.to_string())
    }

    pub(in crate::postgres) fn write(&self, cluster: &LocalCluster) -> Result<(), String> {
        let text = serde_json::to_string_pretty(&REPLICA_MARKERS.versioned(self))
            .map_err(|error| error.to_string())?;
        write_if_changed(&cluster.cluster.config_folder().join(SYNC_LEDGER_FILE), &(text + "\n"), 0o600)
    }
}

pub(super) fn digest_of(content: &[u8]) -> String {
    hex::encode(digest(&SHA256, content))
}
