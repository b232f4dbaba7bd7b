//! A standby connects to its primary. If DRBD refuses that, the standby is made anew.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, DiskState, ResourceState};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::discard::Discardable;
use super::{Drbd, TRY_AGAIN};
use crate::copy_file::CopyFile;
use crate::link::Agent;

/// DRBD does not tell why it refuses a connection, and the cause may pass.
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

impl Drbd {
    pub(super) fn look_at_standby(
        &mut self,
        state: ResourceState,
        now: Instant,
        agent: &Agent,
    ) -> Result<(), String> {
        self.details.bytes_behind_by_host.clear();
        if state.is_in_sync() && state.peer_is_primary {
            self.is_remade = false;
            self.discardable = None;
            self.details.problem = None;
            self.note_following()?;
        }
        if self.following.is_none() {
            "waits for a primary".clone_into(&mut self.details.activity);
            return Ok(());
        }
        let (_, name) = self.other_host()?;
        self.details.activity = match state.connection {
            ConnectionState::Connected if state.disk <= DiskState::Inconsistent => {
                format!("is synchronised with {name}")
            }
            ConnectionState::Connected => format!("follows {name}"),
            ConnectionState::StandAlone | ConnectionState::Connecting => format!("waits for {name}"),
        };
        if state.connection == ConnectionState::Connected {
            (self.has_tried, self.address_problem) = (false, None);
        }
        if state.connection != ConnectionState::StandAlone || now < self.next_try {
            return Ok(());
        }
        self.next_try = now + TRY_AGAIN;
        self.check_address().inspect_err(|_| self.has_tried &= self.is_rebuilt)?;
        if self.has_tried {
            // DRBD has refused, so it has found writes on this disk that the primary lacks.
            return self.ask_to_discard(agent);
        }
        self.has_tried = true;
        // The primary has left this copy out. From now on DRBD may change the disk, so its old sync set is removed.
        let file = self.file()?;
        self.write(&CopyFile { sync_set: SyncSet::default(), ..file })?;
        self.resource.adm(&["connect"]).map(drop)
    }

    pub(super) fn ask_to_discard(&mut self, agent: &Agent) -> Result<(), String> {
        self.discardable = Discardable::check(self.is_rebuilt, || self.has_only_followed())?;
        if self.discardable.is_some() {
            agent.report(ReplicaReport::CannotFollow);
        } else {
            let (_, name) = self.other_host()?;
            self.details.problem = Some(format!(
                "DRBD does not synchronise this disk, and `dmesg` says why. The disk may have acknowledged writes that {name} lacks, if the disk of {name} has failed or was restored from a snapshot. Save them if you need them, and then rebuild this replica with `palisade replica rebuild`"
            ));
            (self.has_tried, self.next_try) = (false, Instant::now() + AFTER_REFUSAL);
        }
        Ok(())
    }

    /// The primary goes on without this copy, so the writes that only this copy has may be lost.
    pub(super) fn reinitialise(&mut self, keeps_old: bool) -> Result<(), String> {
        let Some(writes) = self.discardable.take() else { return Ok(()) };
        let name = &self.resource.name;
        let connect = format!("`drbdadm connect --discard-my-data {name}`");
        if keeps_old {
            self.details.problem = Some(format!(
                "this disk has writes that no other host has, because their loss was accepted or a backup was restored. Save them if you need them, and then run {connect}"
            ));
            return Ok(());
        }
        if self.is_remade && !self.is_rebuilt {
            self.details.problem = Some(format!(
                "DRBD does not synchronise this disk, and `dmesg` says why. If its data has nothing to do with that of the primary, replace all of it with \
                 `drbdadm down {name}`, `drbdadm create-md {name}` and `drbdadm up {name}`"
            ));
            self.next_try = Instant::now() + AFTER_REFUSAL;
        }
        self.is_remade = true;
        let me = self.settings()?.local_host;
        self.write(&CopyFile::new(me, ReplicaState::Partial, SyncSet::default()))?;
        writes.discard(&self.resource, std::mem::take(&mut self.is_rebuilt))
    }
}
