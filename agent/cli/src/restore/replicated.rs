//! The data in a backup of which each host of the workload keeps a replica. A restore of that data begins a new generation.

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
    me: HostId,
}

impl<'a> ReplicatedData<'a> {
    /// `None` if the workload has no replicas, or the backup has only other files of it.
    pub(super) fn for_backup(
        backups: &BackupContext,
        backup: &LocalBackup,
        workload: &'a Workload,
    ) -> Option<Self> {
        let kind = workload.parts.iter().map(|part| &part.kind).find(|kind| kind.is_replicated())?;
        let data = Self { kind, me: backups.cluster.host_named(&backups.local_host_name)?.id };
        let is_saved = match data.folder() {
            Some(folder) => backup.paths().iter().any(|path| overlaps(path, folder)),
            None => backup.database_name().is_some() || drbd_resource(workload).is_some(),
        };
        is_saved.then_some(data)
    }

    /// The folder of a `copy`.
    fn folder(&self) -> Option<&'a Path> {
        if let PartKind::CustomReplica(copy) = self.kind { Some(Path::new(&copy.folder)) } else { None }
    }

    /// With `--only`, a restore may leave the folder of a `copy` alone.
    pub(super) fn is_replaced_by(&self, restore: &PlannedRestore<'_>) -> bool {
        self.folder().is_none_or(|folder| restore.paths.iter().any(|place| overlaps(&place.target, folder)))
    }

    /// Call this before the exchange. A restored database gets Palisade's file in its stage, and DRBD keeps it outside of the data.
    pub(super) fn save_replica_file(&self) -> Result<Option<SavedReplicaFile>, CommandError> {
        Ok(self.folder().map(SavedReplicaFile::read).transpose()?)
    }

    /// Lets the restored data count as this host's replica. `is_origin`: no host had a usable replica before.
    pub(super) fn mark_restored(
        &self,
        saved: Option<&SavedReplicaFile>,
        is_origin: bool,
    ) -> Result<(), String> {
        saved.map_or(Ok(()), SavedReplicaFile::restore)?;
        if is_origin {
            palisade_replication::declare_origin(self.kind.name(), &data_locator(self.kind), self.me)?;
        }
        Ok(())
    }
}

/// Whether one path is within the other. Either may lead through a link.
fn overlaps(one: &Path, other: &Path) -> bool {
    let is_nested = |one: &Path, other: &Path| one.starts_with(other) || other.starts_with(one);
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    is_nested(one, other) || is_nested(&resolve(one), &resolve(other))
}
