//! Reads and writes the file that says what this copy is worth.

use palisade_client::replication::REPLICA_FILE;
use palisade_os::file;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::Keeper;
use super::problems::Problem;
use super::role::Role;
use crate::copy_file::CopyFile;

impl Keeper {
    /// While one server runs, its data stays the same. So a file that was edited or deleted meanwhile is written again.
    pub(super) fn file(&mut self) -> Result<CopyFile, String> {
        let me = self.replica.settings.local_host;
        // SAFE-14: data that cannot be read must not be reported as absent, or the agent would have it replaced.
        let has_data = file::exists(&self.server.data.join("PG_VERSION")).map_err(String::from);
        let read = has_data.and_then(|has_data| CopyFile::read(&self.server.data, me, has_data));
        self.problems.set(Problem::Format, read.as_ref().err().cloned());
        let mut read = read?;
        let is_rebuilding = matches!(self.replica.role, Role::Rebuilding(_));
        if read == CopyFile::new(me, ReplicaState::Partial, SyncSet::default())
            && !is_rebuilding
            && self.server.awaits_recovery()
        {
            // The administrator's backup may be from the time when another host was the primary.
            read = CopyFile::new(me, ReplicaState::Usable, SyncSet::default());
        }
        let pid = self.server.pid().filter(|_| !is_rebuilding);
        let is_edited = |(of, before): &(_, CopyFile)| {
            Some(*of) == pid
                && before.state == ReplicaState::Usable
                && read.state != ReplicaState::Absent
                && *before != read
        };
        let Some((_, before)) = self.remembered.clone().filter(is_edited) else {
            self.remembered = pid.map(|pid| (pid, read.clone()));
            return Ok(read);
        };
        before.write(&self.server.data)?;
        eprintln!("{REPLICA_FILE} was changed or deleted. Palisade has written it again");
        Ok(before)
    }

    pub(super) fn write_file(&mut self, file: &CopyFile) -> Result<(), String> {
        // After a failure, the disk may have either content.
        self.remembered = None;
        file.write(&self.server.data)?;
        self.remembered = self.server.pid().map(|pid| (pid, file.clone()));
        Ok(())
    }
}
