//! The file beside the data in a major upgrade of PostgreSQL. The data directory changes, and the history of takeovers goes on (SAFE-13).

use std::path::Path;

use palisade_os::file::exists;
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use crate::replica_file::ReplicaFile;

fn read(data: &Path, host: HostId) -> Result<ReplicaFile, String> {
    ReplicaFile::read(data, host, exists(&data.join("PG_VERSION"))?)
}

/// Marks the empty data in `new` as a partial copy. With its sync set, the host counts as one that has kept its disk, so the upgraded copy
/// can also start after a reboot.
pub(super) fn mark_empty(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    ReplicaFile::new(host, ReplicaState::Partial, read(old, host)?.sync_set).write(new)
}

/// Lets the upgraded data in `new` count as the data in `old` did.
pub(super) fn mark_upgraded(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    let file = read(old, host)?;
    if file.state != ReplicaState::Usable || file.sync_set.written_by.is_none_or(|by| by.host != host) {
        return Err(format!("{} is not the data of the last primary", old.display()));
    }
    file.write(new)
}

/// Whether a host could start this data.
pub(super) fn is_usable(data: &Path, host: HostId) -> Result<bool, String> {
    Ok(read(data, host)?.state == ReplicaState::Usable)
}

/// Whether the data in `new` may have writes that `old` lacks. A sync set with a new term is on the disk before each start.
pub(super) fn may_have_writes(old: &Path, new: &Path, host: HostId) -> Result<bool, String> {
    Ok(is_usable(new, host)? && read(new, host)?.sync_set.term != read(old, host)?.sync_set.term)
}

#[cfg(test)]
mod tests {
    use palisade_proto::replication::SyncSet;

    use super::*;

    #[test]
    fn safe_13_new_data_has_writes_once_it_has_been_started() {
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
