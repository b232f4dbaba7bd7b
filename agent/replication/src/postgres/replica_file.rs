//! Reads and writes the replica file of a PostgreSQL replica.
//!
//! The *replica file* is Palisade's metadata file in the data directory, which records whether the data is
//! usable. It also stores the *sync set*, which lists the replicas that are known to have every acknowledged
//! write.

use palisade_client::replication::REPLICA_FILE;
use palisade_os::file;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::problems::ReplicaProblemKind;
use super::role::KeeperRole;
use super::{PostgresKeeper, reinitialise};
use crate::replica_file::ReplicaFile;

impl PostgresKeeper {
    /// Reads the replica file. The data directory cannot be replaced while the same server process is
    /// running, so a file that was edited or deleted in that time is restored.
    pub(super) fn read_replica_file(&mut self) -> Result<ReplicaFile, String> {
        let local_host = self.state_machine.settings.local_host;
        // SAFE-14: data that cannot be read must not be reported as absent, or the agent would have it
        // replaced.
        let has_data = file::exists(&self.server.data_folder.join("PG_VERSION")).map_err(String::from);
        let result =
            has_data.and_then(|has_data| ReplicaFile::read(&self.server.data_folder, local_host, has_data));
        self.problems.set(ReplicaProblemKind::UnreadableReplicaFile, result.as_ref().err().cloned());
        let mut on_disk = result?;

        if self.standby.pending_rebuild.is_none() {
            // After a failure, the replica stays partial, and the next reading tries again.
            match reinitialise::restore_old_replica(&self.server, &on_disk) {
                Ok(restored) => on_disk = restored.unwrap_or(on_disk),
                Err(error) => eprintln!("the old replica cannot be made usable again: {error}"),
            }
        }

        let is_rebuilding = matches!(self.state_machine.role, KeeperRole::Rebuilding(_));
        if on_disk == ReplicaFile::new(local_host, ReplicaState::Partial, SyncSet::default())
            && !is_rebuilding
            && self.server.awaits_recovery()
        {
            // An administrator has restored a backup, which may come from another host and so lack a valid
            // replica file. The recovery has to be able to start.
            on_disk = ReplicaFile::new(local_host, ReplicaState::Usable, SyncSet::default());
        }

        let pid = if is_rebuilding { None } else { self.server.pid() };
        let is_edited = |(cached_pid, cached_file): &(_, ReplicaFile)| {
            Some(*cached_pid) == pid
                && cached_file.state == ReplicaState::Usable
                && on_disk.state != ReplicaState::Absent
                && *cached_file != on_disk
        };
        let Some((_, cached_file)) = self.cached_replica_file.clone().filter(is_edited) else {
            self.cached_replica_file = pid.map(|pid| (pid, on_disk.clone()));
            return Ok(on_disk);
        };

        cached_file.write(&self.server.data_folder)?;
        eprintln!("{REPLICA_FILE} was changed or deleted. Palisade has restored it");
        Ok(cached_file)
    }

    pub(super) fn write_replica_file(&mut self, file: &ReplicaFile) -> Result<(), String> {
        // If the write fails, the disk may have either the old or the new content.
        self.cached_replica_file = None;
        file.write(&self.server.data_folder)?;
        self.cached_replica_file = self.server.pid().map(|pid| (pid, file.clone()));
        Ok(())
    }
}
