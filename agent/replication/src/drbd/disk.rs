//! Attaches the local disk of a DRBD resource, tracks whether its data is complete, and handles its failure.
//!
//! The *replica file* records whether a replica is usable, together with the last *sync set* (the list of
//! replicas that have every acknowledged write). A block device has no room for such a file, so it is kept in
//! the agent's state directory, in a folder named after the IDs of the disks. A replaced disk therefore never
//! inherits the state of its predecessor. See also `witness/proto/PROTOCOL.md`, "Copies", rule 9.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use palisade_drbd::{DiskState, ResourceState};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, rename_no_replace};
use palisade_os::file;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::volumes::are_disks_added_or_removed;
use super::{DrbdReplica, RETRY_INTERVAL};
use crate::agent_link::AgentLink;
use crate::files::{with_path, write_if_changed};
use crate::replica_file::ReplicaFile;

const REPLICAS_FOLDER: &str = "/var/lib/palisade/copies";
/// This file exists if writes that only this disk has may have been acknowledged. That is so if the disk has
/// been a fully synchronised standby since this host was last the primary, or if the data was replaced on the
/// other host while this one was away.
const ACKNOWLEDGED_WRITES_MARKER: &str = "has-followed";

impl DrbdReplica {
    /// Returns the folder for the replica file of the current disks.
    ///
    /// When volumes are added or removed, the existing folder is renamed, so that the resource keeps its
    /// state. DRBD itself tracks whether a new volume is complete.
    pub(super) fn state_folder(&self) -> Result<PathBuf, String> {
        let disk_ids = self.resource.disk_ids()?;
        let folder = Path::new(REPLICAS_FOLDER).join(format!("drbd-{}-{disk_ids}", self.resource.name));
        if !file::exists(&folder)?
            && let Some(previous_folder) =
                self.newest_state_folder(|before| are_disks_added_or_removed(before, &disk_ids))?
        {
            rename_no_replace(&previous_folder, &folder)
                .and_then(|()| file::sync_folder(Path::new(REPLICAS_FOLDER)))
                .map_err(with_path(&previous_folder))?;
        }
        Ok(folder)
    }

    fn attached_folder(&self) -> Result<&Path, String> {
        self.replica_file_folder.as_deref().ok_or_else(|| "the disk is not attached".to_owned())
    }

    pub(super) fn read_replica_file(&self) -> Result<ReplicaFile, String> {
        let local_host = self.settings()?.local_host;
        match &self.replica_file_folder {
            Some(folder) => ReplicaFile::read(folder, local_host, true),
            None => Ok(ReplicaFile::new(local_host, ReplicaState::Absent, SyncSet::default())),
        }
    }

    pub(super) fn write_replica_file(&self, file: &ReplicaFile) -> Result<(), String> {
        write_replica_file(self.attached_folder()?, file)
    }

    /// Stores a sync set. If this host has begun a new generation with it, an operator has accepted a loss.
    pub(super) fn store_sync_set(&mut self, sync_set: &SyncSet) -> Result<(), String> {
        let file = self.read_replica_file()?;
        if sync_set.written_by.is_some_and(|writer| writer.host == file.host) {
            self.may_be_superseded = false;
            // SAFE-13: without its disk, the keeper knows no generation, so every one would look new.
            self.attached_folder()?;
            // Never clear the flag here. Further sync sets may be stored between the operator's decision and
            // the promotion that needs the flag.
            let is_new = |generation| !file.sync_set.generations.contains(generation);
            self.is_loss_accepted |= sync_set.generations.iter().any(is_new);
            self.clear_acknowledged_writes_marker()?;
        }
        self.write_replica_file(&ReplicaFile { sync_set: sync_set.clone(), ..file })
    }

    /// Reports the replica's state to the agent if it has changed.
    pub(super) fn report_disk(&mut self, disk: DiskState, agent: &AgentLink) -> Result<(), String> {
        let mut file = self.read_replica_file()?;
        if file.state == ReplicaState::Usable && disk <= DiskState::Inconsistent {
            file.state = ReplicaState::Partial;
        }

        let report = file.to_report();
        if self.last_disk_report.as_ref() != Some(&report) {
            agent.report(report.clone());
            self.last_disk_report = Some(report);
        }
        Ok(())
    }

    /// Attaches the disk after a boot, and again after it has failed.
    pub(super) fn attach(&mut self, agent: &AgentLink) -> Result<(), String> {
        let last_state = self.last_state.take();
        let was_following_primary =
            last_state.is_some_and(|state| !state.is_primary && state.peer_is_primary);
        self.has_missed_writes |= was_following_primary;
        "is waiting for its disk".clone_into(&mut self.details.activity);
        let attach_result = if Instant::now() < self.next_attempt_at { Ok(()) } else { self.try_to_attach() };
        attach_result.and(self.report_disk(DiskState::Absent, agent))
    }

    fn try_to_attach(&mut self) -> Result<(), String> {
        self.next_attempt_at = Instant::now() + RETRY_INTERVAL;
        self.check_config_cached()?;
        if self.resource.has_only_secondaries()? {
            // Take the resource down first, for two reasons. DRBD does not attach a disk to a resource whose
            // writes have failed. And `drbdadm attach` stops at the first volume that is already attached,
            // which happens if an earlier attempt ran while LVM was still activating the volumes.
            self.resource.run_drbdadm(&["down"])?;
        }

        let attach_result = self.resource.attach();
        self.disk_problem = attach_result.as_ref().err().map(|error| {
            let disks = self.resource.backing_disks();
            let name = &self.resource.name;
            format!("the disk {disks} cannot be used ({error}). Repair it, or replace it and run `drbdadm create-md {name}`")
        });
        attach_result?;

        self.has_tried_connecting = false;
        // Mark a disk that has missed writes as outdated. A replacement disk has no data, and needs no mark.
        if self.has_missed_writes
            && self.resource.state()?.is_some_and(|state| state.disk > DiskState::Inconsistent)
        {
            self.resource.run_drbdadm(&["outdate"])?;
        }
        self.replica_file_folder = Some(self.state_folder()?);
        Ok(())
    }

    /// Updates the replica file when the primary's disk fails, and when it is back in sync.
    pub(super) fn poll_disk(&mut self, state: ResourceState, agent: &AgentLink) -> Result<(), String> {
        if state.disk == DiskState::Absent {
            // The ID of a failed disk cannot be read. The newest folder belongs to the disk with which this
            // host became the primary. Errors are ignored, because that folder may be on failed hardware too,
            // and the disk failure must be reported anyway. The next poll tries again.
            let newest_folder = || self.newest_state_folder(|_| true).ok().flatten();
            self.replica_file_folder = self.replica_file_folder.clone().or_else(newest_folder);
        } else if self.last_state.is_none_or(|last| last.disk == DiskState::Absent) {
            // The disk has just been attached, and may be a replacement.
            self.replica_file_folder = Some(self.state_folder()?);
            self.mark_if_superseded()?;
        }

        let previous_state = self.last_state.replace(state);
        if state.is_in_sync() && (state.is_primary || state.peer_is_primary) {
            self.has_missed_writes = false;
        }

        if !state.is_primary || state.disk > DiskState::Inconsistent {
            self.disk_problem = None;
            if state.is_primary && state.is_in_sync() {
                // An administrator may have attached the disk again.
                self.change_replica_state(ReplicaState::Partial, ReplicaState::Usable)?;
            }
            return Ok(());
        }

        // This host is the primary, and its disk has failed.
        if self.disk_problem.is_none() {
            let disks = self.resource.backing_disks();
            let name = &self.resource.name;
            self.disk_problem = Some(format!(
                "the disk {disks} has failed. The workload will move as soon as the other host can run it. Then repair the disk, or replace it and run `drbdadm create-md {name}`"
            ));
        }
        // Report first. The replica file may be on a disk with the same failed controller, so writing it
        // could hang or fail.
        self.report_disk(state.disk, agent)?;

        // From now on, writes go only to the peer's disk, so the local disk misses them. However, if the peer
        // was not in sync either, all writes fail, and the local disk is still complete when it comes back.
        let has_second_complete_replica = self.read_replica_file()?.sync_set.complete_replicas.len() > 1;
        let was_peer_in_sync =
            previous_state.map_or(has_second_complete_replica, ResourceState::is_peer_in_sync);
        self.has_missed_writes |= state.is_peer_in_sync() || was_peer_in_sync;
        if self.has_missed_writes {
            self.change_replica_state(ReplicaState::Usable, ReplicaState::Partial)
        } else {
            Ok(())
        }
    }

    /// Returns the most recently modified state folder of this resource whose disk IDs satisfy `matches`.
    fn newest_state_folder(&self, matches: impl Fn(&str) -> bool) -> Result<Option<PathBuf>, String> {
        let prefix = format!("drbd-{}-", self.resource.name);
        let is_candidate = |name: &str| {
            name.strip_prefix(&prefix)
                .is_some_and(|disks| disks.split('-').all(super::resource::is_disk_id) && matches(disks))
        };
        let folders = file::list(Path::new(REPLICAS_FOLDER))?.into_iter();
        let candidates =
            folders.filter(|path| path.file_name().and_then(OsStr::to_str).is_some_and(is_candidate));
        Ok(candidates.max_by_key(|path| path.metadata().and_then(|folder| folder.modified()).ok()))
    }

    /// Changes the recorded state to `to` if it is currently `from`.
    fn change_replica_state(&self, from: ReplicaState, to: ReplicaState) -> Result<(), String> {
        let file = self.read_replica_file()?;
        if file.state == from {
            self.write_replica_file(&ReplicaFile::new(file.host, to, file.sync_set))
        } else {
            Ok(())
        }
    }

    /// Records that this standby has all of the primary's data.
    pub(super) fn mark_following(&self) -> Result<(), String> {
        let file = self.read_replica_file()?;
        if file.state == ReplicaState::Partial {
            self.write_replica_file(&ReplicaFile::new(file.host, ReplicaState::Usable, SyncSet::default()))?;
        }
        self.mark_acknowledged_writes()
    }

    pub(super) fn mark_acknowledged_writes(&self) -> Result<(), String> {
        write_if_changed(&self.attached_folder()?.join(ACKNOWLEDGED_WRITES_MARKER), "", 0o600)
    }

    /// Removes [`ACKNOWLEDGED_WRITES_MARKER`] before this host becomes the primary. The next write of the replica
    /// file makes the removal durable.
    fn clear_acknowledged_writes_marker(&self) -> Result<(), String> {
        let path = self.attached_folder()?.join(ACKNOWLEDGED_WRITES_MARKER);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    /// Whether writes that only this disk has may have been acknowledged to clients. Only an operator may
    /// discard such writes.
    pub(super) fn has_acknowledged_writes(&self) -> Result<bool, String> {
        let path = self.attached_folder()?.join(ACKNOWLEDGED_WRITES_MARKER);
        path.try_exists().map_err(with_path(&path))
    }
}

pub(super) fn write_replica_file(folder: &Path, file: &ReplicaFile) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    file.write(folder)
}

#[cfg(test)]
mod tests {
    use palisade_proto::{HostId, Incarnation};

    use super::*;

    #[test]
    fn safe_13_only_a_new_generation_counts_as_an_accepted_loss() {
        let folder = tempfile::tempdir().unwrap();
        let me = Incarnation::new(HostId::new(0).unwrap(), [1; 8]);
        let sync_set = |generation| SyncSet {
            generations: [generation].into_iter().collect(),
            written_by: Some(me),
            ..SyncSet::default()
        };
        let file = ReplicaFile::new(me.host, ReplicaState::Usable, sync_set(7));
        write_replica_file(folder.path(), &file).unwrap();
        let settings = serde_json::json!({ "me": me.host, "hosts": {}, "password": "" });
        let mut replica = DrbdReplica::new("shop");
        replica.settings = Some(serde_json::from_value(settings).unwrap());

        // A restarted keeper can get a pending order before it has looked at its disk.
        replica.store_sync_set(&sync_set(7)).unwrap_err();
        replica.replica_file_folder = Some(folder.path().to_owned());
        replica.store_sync_set(&sync_set(7)).unwrap();
        assert!(!replica.is_loss_accepted);

        replica.store_sync_set(&sync_set(8)).unwrap();
        assert!(replica.is_loss_accepted);
    }
}
