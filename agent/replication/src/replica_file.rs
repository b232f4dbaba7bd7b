//! The file beside the data that says what the copy is worth: `palisade-copy.json`.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use palisade_client::format_versions::REPLICA_FILE;
use palisade_client::replication::REPLICA_FILE as FILE;
use palisade_core::action::ReplicaReport;
use palisade_os::destroy::OwnershipCheck;
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};
use serde::{Deserialize, Serialize};

use crate::files::{sync_folder, with_path, write_if_changed};

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaFile {
    /// The host that has written the file. A copy that was just made still has the file of the host that it was made from.
    pub(crate) host: HostId,
    pub(crate) state: ReplicaState,
    /// The files are complete, so the data program can start and read the rest of its log. A copy that is being made is not.
    #[serde(rename = "is_made")]
    pub(crate) has_complete_files: bool,
    #[serde(rename = "register")]
    pub(crate) sync_set: SyncSet,
    /// The data has to be set aside before it is replaced. The programs of a `copy` use this name for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "keep_as")]
    pub(crate) set_aside_name: Option<String>,
}

/// Owns the file with this name in a folder of data, also if it is damaged.
struct OwnCopyFile;

impl OwnershipCheck for OwnCopyFile {
    fn owns(&self, path: &Path) -> bool {
        path.ends_with(FILE)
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
        }
    }

    /// The data on this host is the origin of all copies.
    pub(crate) fn for_origin(host: HostId) -> Self {
        Self::new(host, ReplicaState::Usable, SyncSet::for_origin(host))
    }

    /// An operator has given this data up. It never starts again, and is set aside when the copy is made anew.
    pub(crate) fn discarded(host: HostId) -> Self {
        Self {
            set_aside_name: Some("discarded".to_owned()),
            ..Self::new(host, ReplicaState::Partial, SyncSet::default())
        }
    }

    /// The file in this folder, whichever host has written it. `None` if it is missing or damaged.
    pub(crate) fn find(folder: &Path) -> Result<Option<Self>, String> {
        REPLICA_FILE.read_if_intact(&folder.join(FILE)).map_err(|error| error.to_string())
    }

    /// Data without a file of this host counts as partial: it may have nothing to do with the data of the other hosts.
    /// A file of a later release is an error, because a copy that counted as partial would be made anew.
    pub(crate) fn read(folder: &Path, me: HostId, has_data: bool) -> Result<Self, String> {
        let read = Self::find(folder)?;
        let unknown = |state| Self::new(me, state, SyncSet::default());
        if !has_data {
            return Ok(unknown(ReplicaState::Absent));
        }
        Ok(read.filter(|read| read.host == me).unwrap_or_else(|| unknown(ReplicaState::Partial)))
    }

    pub(crate) fn write(&self, folder: &Path) -> Result<(), String> {
        let text = serde_json::to_string(&REPLICA_FILE.versioned(self)).map_err(|error| error.to_string())?;
        let path = folder.join(FILE);
        REPLICA_FILE.check_file_version(&path).map_err(|error| error.to_string())?;
        write_if_changed(&path, &text, 0o600)?;
        // A command of root declares the origin, and the keeper reads the file as the owner of the data.
        let owner = fs::metadata(folder).map_err(with_path(folder))?;
        chown(&path, Some(owner.uid()), Some(owner.gid())).map_err(with_path(&path))
    }

    pub(crate) fn remove(folder: &Path) -> Result<(), String> {
        let path = folder.join(FILE);
        REPLICA_FILE.check_file_version(&path).map_err(|error| error.to_string())?;
        OwnCopyFile.remove(&path).map_err(with_path(&path))?;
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
    fn the_file_of_an_origin_stays_readable() {
        let folder = tempfile::tempdir().unwrap();
        let origin = ReplicaFile::for_origin(HostId::new(1).unwrap());
        origin.write(folder.path()).unwrap();
        let with_successors =
            ORIGIN.replace("]}}", r#"],"successors":0}}"#).replacen('{', r#"{"format":1,"#, 1);
        assert_eq!(fs::read_to_string(folder.path().join(FILE)).unwrap(), with_successors);
        fs::write(folder.path().join(FILE), ORIGIN).unwrap();
        assert_eq!(ReplicaFile::read(folder.path(), HostId::new(1).unwrap(), true), Ok(origin.clone()));
        // The copy of another host still has that host's file.
        let copied = ReplicaFile::read(folder.path(), HostId::new(2).unwrap(), true).unwrap();
        assert_eq!((copied.state, copied.has_complete_files), (ReplicaState::Partial, false));

        let newer = with_successors.replace(r#""format":1"#, r#""format":2"#);
        fs::write(folder.path().join(FILE), &newer).unwrap();
        assert!(ReplicaFile::read(folder.path(), origin.host, true).unwrap_err().contains("later release"));
        assert!(origin.write(folder.path()).is_err() && ReplicaFile::remove(folder.path()).is_err());
        assert_eq!(fs::read_to_string(folder.path().join(FILE)).unwrap(), newer);
    }

    const ORIGIN: &str = r#"{"host":1,"state":"Usable","is_made":true,"register":{"losses":[],"term":1,"version":0,"by":null,"complete":[{"host":1,"life":[0,0,0,0,0,0,0,0]}]}}"#;
}
