//! Handles the restore of data that is replicated between hosts.
//!
//! Each replica has a *replica file* in which Palisade records its state. The restored data must keep this
//! host's current replica file, or it would not be recognised as a valid replica.

use std::path::Path;

use palisade_client::replication::data_locator;
use palisade_config::{PartKind, Workload};
use palisade_jobs::backup::LocalBackup;
use palisade_jobs::backup::restore::PlannedRestore;
use palisade_proto::HostId;
use palisade_replication::SavedReplicaFile;

use crate::backups::BackupContext;
use crate::command::CommandError;
use crate::guests::replicated::drbd_resource;

/// The replicated part of a workload, on this host.
pub(super) struct ReplicatedData<'a> {
    kind: &'a PartKind,
    local_host: HostId,
}

impl<'a> ReplicatedData<'a> {
    /// Returns `None` if the workload is not replicated, or if the backup does not include the replicated
    /// data.
    pub(super) fn for_backup(
        backups: &BackupContext,
        backup: &LocalBackup,
        workload: &'a Workload,
    ) -> Option<Self> {
        let kind = workload.parts.iter().map(|part| &part.kind).find(|kind| kind.is_replicated())?;
        let data = Self { kind, local_host: backups.cluster.host_named(&backups.local_host_name)?.id };
        let is_saved = match data.folder() {
            Some(folder) => backup.paths().iter().any(|path| overlaps(path, folder)),
            None => backup.database_name().is_some() || drbd_resource(workload).is_some(),
        };
        if is_saved { Some(data) } else { None }
    }

    /// Returns the data directory of a replica that is managed by custom scripts.
    fn folder(&self) -> Option<&'a Path> {
        if let PartKind::CustomReplica(replica) = self.kind { Some(Path::new(&replica.folder)) } else { None }
    }

    /// Whether `restore` touches the replicated data. With `--only`, it may leave the directory of a custom
    /// replica alone.
    pub(super) fn is_replaced_by(&self, restore: &PlannedRestore<'_>) -> bool {
        self.folder().is_none_or(|folder| restore.paths.iter().any(|path| overlaps(&path.target, folder)))
    }

    /// Reads the replica file of a custom replica, before the data is swapped. Other kinds of replica do not
    /// need this: a restored database already gets the file while it is staged, and DRBD keeps it outside the
    /// data.
    pub(super) fn save_replica_file(&self) -> Result<Option<SavedReplicaFile>, CommandError> {
        Ok(self.folder().map(SavedReplicaFile::read).transpose()?)
    }

    /// Makes the restored data this host's replica. If `is_origin` is set, also declares it the origin, from
    /// which all other replicas are copied.
    pub(super) fn mark_restored(
        &self,
        saved: Option<&SavedReplicaFile>,
        is_origin: bool,
    ) -> Result<(), String> {
        saved.map_or(Ok(()), SavedReplicaFile::restore)?;
        if is_origin {
            palisade_replication::declare_origin(
                self.kind.name(),
                &data_locator(self.kind),
                self.local_host,
            )?;
        }
        Ok(())
    }
}

/// Whether one path is inside the other, before or after resolving symbolic links.
fn overlaps(one: &Path, other: &Path) -> bool {
    let is_nested = |one: &Path, other: &Path| one.starts_with(other) || other.starts_with(one);
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    is_nested(one, other) || is_nested(&resolve(one), &resolve(other))
}
