//! This host's disk: attaching it, what it is worth, and its failure (PROTOCOL, "Copies", rule 9).
//!
//! A disk has no place for the file that says what the copy is worth. It lies in the agent's folder, under the names of the disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use palisade_drbd::{DiskState, ResourceState};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, rename_no_replace};
use palisade_os::file;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{DrbdReplica, RETRY_INTERVAL};
use crate::agent_link::AgentLink;
use crate::files::{with_path, write_if_changed};
use crate::replica_file::ReplicaFile;

const FOLDER: &str = "/var/lib/palisade/copies";
/// This file exists if the disk has been a complete standby since this host last was the primary.
const HAS_FOLLOWED: &str = "has-followed";

impl DrbdReplica {
    /// A resource keeps its folder when it gets one more volume. DRBD knows whether that volume is complete.
    pub(super) fn state_folder(&self) -> Result<PathBuf, String> {
        let named = |disks: &str| Path::new(FOLDER).join(format!("drbd-{}-{disks}", self.resource.name));
        let disks = self.resource.disk_ids()?;
        let (folder, before) = (named(&disks), disks.rsplit_once('-').map(|(earlier, _)| named(earlier)));
        if let Some(before) = before
            && file::exists(&before)?
            && !file::exists(&folder)?
        {
            rename_no_replace(&before, &folder)
                .and_then(|()| palisade_os::file::sync_folder(Path::new(FOLDER)))
                .map_err(with_path(&before))?;
        }
        Ok(folder)
    }

    fn attached_folder(&self) -> Result<&Path, String> {
        self.replica_file_folder.as_deref().ok_or_else(|| "the disk is not attached".to_owned())
    }

    pub(super) fn read_replica_file(&self) -> Result<ReplicaFile, String> {
        let me = self.settings()?.local_host;
        match &self.replica_file_folder {
            Some(folder) => ReplicaFile::read(folder, me, true),
            None => Ok(ReplicaFile::new(me, ReplicaState::Absent, SyncSet::default())),
        }
    }

    pub(super) fn write_replica_file(&self, file: &ReplicaFile) -> Result<(), String> {
        write_replica_file(self.attached_folder()?, file)
    }

    /// Reports what the disk is worth, if that has changed.
    pub(super) fn report_disk(&mut self, disk: DiskState, agent: &AgentLink) -> Result<(), String> {
        let mut file = self.read_replica_file()?;
        if file.state == ReplicaState::Usable && disk <= DiskState::Inconsistent {
            file.state = ReplicaState::Partial;
        }
        let found = file.to_report();
        if self.last_disk_report.as_ref() != Some(&found) {
            agent.report(found.clone());
            self.last_disk_report = Some(found);
        }
        Ok(())
    }

    /// Attaches the disk after a boot, and again after it has failed.
    pub(super) fn attach(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.has_missed_writes |=
            self.last_state.take().is_some_and(|last| !last.is_primary && last.peer_is_primary);
        "waits for its disk".clone_into(&mut self.details.activity);
        let attached = if Instant::now() < self.next_attempt_at { Ok(()) } else { self.try_to_attach() };
        attached.and(self.report_disk(DiskState::Absent, agent))
    }

    fn try_to_attach(&mut self) -> Result<(), String> {
        self.next_attempt_at = Instant::now() + RETRY_INTERVAL;
        self.check_config_cached()?;
        if self.resource.has_only_secondaries()? {
            // DRBD attaches no disk again to a resource whose writes have failed before. And `drbdadm attach` ends at the first volume that
            // an earlier attempt has attached, such as while LVM activated one volume after the other.
            self.resource.run_drbdadm(&["down"])?;
        }
        let attached = self.resource.attach();
        self.disk_problem = attached.as_ref().err().map(|why| {
            let (disks, name) = (self.resource.backing_disks(), &self.resource.name);
            format!("the disk {disks} cannot be used ({why}). Repair it, or replace it and run `drbdadm create-md {name}`")
        });
        attached?;
        self.has_tried_connecting = false;
        // A new disk has no data that could be outdated.
        if self.has_missed_writes
            && self.resource.state()?.is_some_and(|new| new.disk > DiskState::Inconsistent)
        {
            self.resource.run_drbdadm(&["outdate"])?;
        }
        self.replica_file_folder = Some(self.state_folder()?);
        Ok(())
    }

    /// Notices that the disk of a primary has failed, and that it is complete again.
    pub(super) fn poll_disk(&mut self, state: ResourceState, agent: &AgentLink) -> Result<(), String> {
        if state.disk == DiskState::Absent {
            self.replica_file_folder = self.replica_file_folder.take().or_else(|| self.last_folder());
        } else if self.last_state.is_none_or(|last| last.disk == DiskState::Absent) {
            // It may be another disk than before.
            self.replica_file_folder = Some(self.state_folder()?);
        }
        let before = self.last_state.replace(state);
        if state.is_in_sync() && (state.is_primary || state.peer_is_primary) {
            self.has_missed_writes = false;
        }
        if !state.is_primary || state.disk > DiskState::Inconsistent {
            self.disk_problem = None;
            if state.is_primary && state.is_in_sync() {
                // An administrator may have attached the disk again.
                self.write_state(ReplicaState::Partial, ReplicaState::Usable)?;
            }
            return Ok(());
        }
        if self.disk_problem.is_none() {
            let (disks, name) = (self.resource.backing_disks(), &self.resource.name);
            self.disk_problem = Some(format!(
                "the disk {disks} has failed, and the workload moves as soon as the other host can run it. Then repair the disk, or replace it and run `drbdadm create-md {name}`"
            ));
        }
        // The agent's folder may be on the same failed controller, so the report does not wait for the file.
        self.report_disk(state.disk, agent)?;
        // Without the other disk no write succeeds. Then this disk lacks nothing if it comes back.
        let was_copied = before
            .map_or(self.read_replica_file()?.sync_set.complete_replicas.len() > 1, |before| {
                before.is_peer_in_sync()
            });
        self.has_missed_writes |= state.is_peer_in_sync() || was_copied;
        if self.has_missed_writes {
            self.write_state(ReplicaState::Usable, ReplicaState::Partial)
        } else {
            Ok(())
        }
    }

    /// A failed disk does not tell its name. The folder that was written last is that of the disk under which this host became the primary.
    fn last_folder(&self) -> Option<PathBuf> {
        let prefix = format!("drbd-{}-", self.resource.name);
        let is_own = |name: &str| {
            name.strip_prefix(&prefix).is_some_and(|disks| disks.split('-').all(super::resource::is_disk_id))
        };
        // It may be on the failed controller, and the report of the disk must not depend on it. The next look tries again.
        let folders: Vec<_> = file::entries(FOLDER.as_ref()).collect::<Result<_, _>>().ok()?;
        let own = folders.into_iter().filter(|entry| entry.file_name().to_str().is_some_and(is_own));
        own.max_by_key(|entry| entry.metadata().and_then(|folder| folder.modified()).ok())
            .map(|entry| entry.path())
    }

    fn write_state(&self, from: ReplicaState, to: ReplicaState) -> Result<(), String> {
        let file = self.read_replica_file()?;
        if file.state == from {
            self.write_replica_file(&ReplicaFile::new(file.host, to, file.sync_set))
        } else {
            Ok(())
        }
    }

    /// This standby has all data of the primary.
    pub(super) fn mark_following(&self) -> Result<(), String> {
        let file = self.read_replica_file()?;
        if file.state == ReplicaState::Partial {
            self.write_replica_file(&ReplicaFile::new(file.host, ReplicaState::Usable, SyncSet::default()))?;
        }
        write_if_changed(&self.attached_folder()?.join(HAS_FOLLOWED), "", 0o600)
    }

    /// This host is about to become the primary. The next write of the copy's file makes the change durable.
    pub(super) fn clear_following(&self) -> Result<(), String> {
        let path = self.attached_folder()?.join(HAS_FOLLOWED);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    /// Whether all writes on this disk have come from a primary. They were acknowledged, so only an operator may discard them.
    pub(super) fn has_only_replicated_writes(&self) -> Result<bool, String> {
        let path = self.attached_folder()?.join(HAS_FOLLOWED);
        path.try_exists().map_err(with_path(&path))
    }
}

pub(super) fn write_replica_file(folder: &Path, file: &ReplicaFile) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    file.write(folder)
}
