//! Carries the replica file over to the new data directory in a major upgrade of PostgreSQL.
//!
//! The *replica file* records whether a replica is usable, together with its *sync set*: the list of replicas
//! that have every acknowledged write, and a *term* that grows with each takeover. The upgrade changes the
//! data directory, but the terms must continue, or a stale replica could become the primary (SAFE-13).

use std::path::Path;

use palisade_os::file::exists;
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use crate::replica_file::ReplicaFile;

fn read_replica_file(data: &Path, host: HostId) -> Result<ReplicaFile, String> {
    ReplicaFile::read(data, host, exists(&data.join("PG_VERSION"))?)
}

/// Marks the empty data in `new` as a partial replica. The replica inherits the old sync set, because a host
/// without one looks as if it had lost its disk. After a reboot, Palisade would then refuse to start the
/// upgraded replica.
pub(super) fn mark_empty(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    ReplicaFile::new(host, ReplicaState::Partial, read_replica_file(old, host)?.sync_set).write(new)
}

/// Gives the upgraded data in `new` the state of the data in `old`. Fails unless `old` was the last primary.
pub(super) fn mark_upgraded(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    let file = read_replica_file(old, host)?;
    if file.state != ReplicaState::Usable || file.sync_set.written_by.is_none_or(|writer| writer.host != host)
    {
        return Err(format!("{} is not the data of the last primary", old.display()));
    }
    file.write(new)
}

/// Whether `host` could start a server on this data.
pub(super) fn is_usable(data: &Path, host: HostId) -> Result<bool, String> {
    Ok(read_replica_file(data, host)?.state == ReplicaState::Usable)
}

/// Whether the data in `new` may have writes that `old` lacks. A new term is stored before each start as the
/// primary, so an unchanged term proves that there are none.
pub(super) fn may_have_writes(old: &Path, new: &Path, host: HostId) -> Result<bool, String> {
    Ok(is_usable(new, host)?
        && read_replica_file(new, host)?.sync_set.term != read_replica_file(old, host)?.sync_set.term)
}

#[cfg(test)]
mod tests {
    use palisade_proto::replication::SyncSet;

    use super::*;

    #[test]
    fn safe_13_upgraded_data_may_have_writes_once_its_term_has_changed() {
        let host = HostId::new(0).unwrap();
        let file = |state, term| ReplicaFile::new(host, state, SyncSet { term, ..SyncSet::default() });
        for (state, term, has_writes) in [
            (ReplicaState::Partial, 4, false),
            (ReplicaState::Usable, 3, false),
            (ReplicaState::Usable, 4, true),
        ] {
            let [old, new] = [file(ReplicaState::Usable, 3), file(state, term)].map(|file| {
                let data = tempfile::tempdir().unwrap();
                std::fs::write(data.path().join("PG_VERSION"), "").unwrap();
                file.write(data.path()).map(|()| data).unwrap()
            });
            assert_eq!(may_have_writes(old.path(), new.path(), host), Ok(has_writes), "{state:?} {term}");
            assert!(
                mark_upgraded(old.path(), new.path(), host).is_err(),
                "this host was not the last primary"
            );
        }
    }
}
