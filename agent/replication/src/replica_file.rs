//! The file `palisade-copy.json`, which is stored with a replica's data and records whether that data is
//! usable.
//!
//! The file also holds the last *sync set* that this host stored: the list of replicas that have every
//! acknowledged write. After a reboot, the cluster uses it to decide which replica may become the primary.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use palisade_client::format_versions::REPLICA_FILE;
use palisade_client::replication::REPLICA_FILE as FILE_NAME;
use palisade_core::action::ReplicaReport;
use palisade_os::destroy::OwnershipCheck;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};
use serde::{Deserialize, Serialize};

use crate::files::{sync_folder, with_path, write_if_changed};

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaFile {
    /// The host that wrote the file. A freshly copied replica still has the file of its source host.
    pub(crate) host: HostId,
    pub(crate) state: ReplicaState,
    /// Whether all files have been copied, so that the server can start and replay the rest of its log.
    #[serde(rename = "is_made")]
    pub(crate) has_complete_files: bool,
    #[serde(rename = "register")]
    pub(crate) sync_set: SyncSet,
    /// If set, the data must be kept under this name before it is replaced. A replica that is managed by an
    /// administrator's scripts passes the name to the script that copies the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "keep_as")]
    pub(crate) set_aside_name: Option<String>,
    /// The sync set of a usable replica whose rebuild has begun, but has not changed the data yet. If that
    /// rebuild is interrupted, the replica becomes usable again with this sync set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sync_set_before_rebuild: Option<Box<SyncSet>>,
}

/// Allows deleting the replica file by its reserved name, even if its content is damaged.
struct OwnReplicaFile;

impl OwnershipCheck for OwnReplicaFile {
    fn owns(&self, path: &Path) -> bool {
        path.ends_with(FILE_NAME)
    }
}

impl ReplicaFile {
    pub(crate) fn new(host: HostId, state: ReplicaState, sync_set: SyncSet) -> Self {
        Self {
            host,
            state,
            has_complete_files: state == ReplicaState::Usable,
            sync_set,
            set_aside_name: None,
            sync_set_before_rebuild: None,
        }
    }

    /// The file for the data from which all other replicas are made.
    pub(crate) fn for_origin(host: HostId) -> Self {
        Self::new(host, ReplicaState::Usable, SyncSet::for_origin(host))
    }

    /// The file for data that an operator has given up. Such data is never started again, and is set aside
    /// when the replica is reinitialised.
    pub(crate) fn discarded(host: HostId) -> Self {
        Self {
            set_aside_name: Some("discarded".to_owned()),
            ..Self::new(host, ReplicaState::Partial, SyncSet::default())
        }
    }

    /// Returns the file that replaces this one when a rebuild begins.
    pub(crate) fn during_rebuild(&self) -> Self {
        let mut partial = Self::new(self.host, ReplicaState::Partial, SyncSet::default());
        // Without a stored sync set, the agent would mistake the old replica for the result of the rebuild.
        if self.state == ReplicaState::Usable && self.sync_set != SyncSet::default() {
            partial.sync_set_before_rebuild = Some(Box::new(self.sync_set.clone()));
        }
        partial
    }

    /// Returns the file from before the rebuild, if the replica was usable then and has not been changed.
    pub(crate) fn before_rebuild(&self) -> Option<Self> {
        let sync_set = *self.sync_set_before_rebuild.clone()?;
        Some(Self::new(self.host, ReplicaState::Usable, sync_set))
    }

    /// Reads the file in `folder`, regardless of which host wrote it. Returns `None` if it is missing or
    /// damaged.
    pub(crate) fn find(folder: &Path) -> Result<Option<Self>, String> {
        REPLICA_FILE.read_if_intact(&folder.join(FILE_NAME)).map_err(|error| error.to_string())
    }

    /// Returns the state of this host's replica in `folder`.
    ///
    /// Data without a file from this host counts as partial, because it may be unrelated to the data on the
    /// other hosts. A file from a later release is an error instead, because a partial replica would be
    /// overwritten.
    pub(crate) fn read(folder: &Path, local_host: HostId, has_data: bool) -> Result<Self, String> {
        let stored = Self::find(folder)?;
        if !has_data {
            return Ok(Self::new(local_host, ReplicaState::Absent, SyncSet::default()));
        }
        match stored {
            Some(file) if file.host == local_host => Ok(file),
            Some(_) | None => Ok(Self::new(local_host, ReplicaState::Partial, SyncSet::default())),
        }
    }

    pub(crate) fn write(&self, folder: &Path) -> Result<(), String> {
        let text = serde_json::to_string(&REPLICA_FILE.versioned(self)).map_err(|error| error.to_string())?;
        let path = folder.join(FILE_NAME);
        REPLICA_FILE.check_file_version(&path).map_err(|error| error.to_string())?;
        write_if_changed(&path, &text, 0o600)?;

        // The file may be written by root, but must stay readable for the user who owns the data.
        let owner = fs::metadata(folder).map_err(with_path(folder))?;
        chown(&path, Some(owner.uid()), Some(owner.gid())).map_err(with_path(&path))
    }

    pub(crate) fn remove(folder: &Path) -> Result<(), String> {
        let path = folder.join(FILE_NAME);
        REPLICA_FILE.check_file_version(&path).map_err(|error| error.to_string())?;
        OwnReplicaFile.remove(&path).map_err(with_path(&path))?;
        sync_folder(folder)
    }

    pub(crate) fn to_report(&self) -> ReplicaReport {
        ReplicaReport::FoundOnDisk { state: self.state, sync_set: self.sync_set.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_formats_are_read_and_future_formats_are_left_untouched() {
        let folder = tempfile::tempdir().unwrap();
        let origin = ReplicaFile::for_origin(HostId::new(1).unwrap());
        origin.write(folder.path()).unwrap();
        let current_format =
            OLD_FORMAT_ORIGIN.replace("]}}", r#"],"successors":0}}"#).replacen('{', r#"{"format":1,"#, 1);
        assert_eq!(fs::read_to_string(folder.path().join(FILE_NAME)).unwrap(), current_format);

        fs::write(folder.path().join(FILE_NAME), OLD_FORMAT_ORIGIN).unwrap();
        assert_eq!(ReplicaFile::read(folder.path(), HostId::new(1).unwrap(), true), Ok(origin.clone()));

        // A replica that was copied from another host still has that host's file.
        let copied = ReplicaFile::read(folder.path(), HostId::new(2).unwrap(), true).unwrap();
        assert_eq!((copied.state, copied.has_complete_files), (ReplicaState::Partial, false));

        let future_format = current_format.replace(r#""format":1"#, r#""format":2"#);
        fs::write(folder.path().join(FILE_NAME), &future_format).unwrap();
        assert!(ReplicaFile::read(folder.path(), origin.host, true).unwrap_err().contains("later release"));
        assert!(origin.write(folder.path()).is_err() && ReplicaFile::remove(folder.path()).is_err());
        assert_eq!(fs::read_to_string(folder.path().join(FILE_NAME)).unwrap(), future_format);
    }

    const OLD_FORMAT_ORIGIN: &str = r#"{"host":1,"state":"Usable","is_made":true,"register":{"losses":[],"term":1,"version":0,"by":null,"complete":[{"host":1,"life":[0,0,0,0,0,0,0,0]}]}}"#;
}
