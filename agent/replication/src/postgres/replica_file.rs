//! Reads and writes the file that says what this copy is worth.

use palisade_client::replication::REPLICA_FILE;
use palisade_os::file;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::PostgresKeeper;
use super::problems::ReplicaProblemKind;
use super::role::KeeperRole;
use crate::replica_file::ReplicaFile;

impl PostgresKeeper {
    /// While one server runs, its data stays the same. So a file that was edited or deleted meanwhile is written again.
    pub(super) fn read_replica_file(&mut self) -> Result<ReplicaFile, String> {
        let me = self.state_machine.settings.local_host;
        // SAFE-14: data that cannot be read must not be reported as absent, or the agent would have it replaced.
        let has_data = file::exists(&self.server.data_folder.join("PG_VERSION")).map_err(String::from);
        let read = has_data.and_then(|has_data| ReplicaFile::read(&self.server.data_folder, me, has_data));
        self.problems.set(ReplicaProblemKind::UnreadableReplicaFile, read.as_ref().err().cloned());
        let mut read = read?;
        let is_rebuilding = matches!(self.state_machine.role, KeeperRole::Rebuilding(_));
        if read == ReplicaFile::new(me, ReplicaState::Partial, SyncSet::default())
            && !is_rebuilding
            && self.server.awaits_recovery()
        {
            // The administrator's backup may be from the time when another host was the primary.
            read = ReplicaFile::new(me, ReplicaState::Usable, SyncSet::default());
        }
        let pid = self.server.pid().filter(|_| !is_rebuilding);
        let is_edited = |(of, before): &(_, ReplicaFile)| {
            Some(*of) == pid
                && before.state == ReplicaState::Usable
                && read.state != ReplicaState::Absent
                && *before != read
        };
        let Some((_, before)) = self.cached_replica_file.clone().filter(is_edited) else {
            self.cached_replica_file = pid.map(|pid| (pid, read.clone()));
            return Ok(read);
        };
        before.write(&self.server.data_folder)?;
        eprintln!("{REPLICA_FILE} was changed or deleted. Palisade has written it again");
        Ok(before)
    }

    pub(super) fn write_replica_file(&mut self, file: &ReplicaFile) -> Result<(), String> {
        // After a failure, the disk may have either content.
        self.cached_replica_file = None;
        file.write(&self.server.data_folder)?;
        self.cached_replica_file = self.server.pid().map(|pid| (pid, file.clone()));
        Ok(())
    }
}
