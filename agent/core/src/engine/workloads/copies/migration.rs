//! The copies of a guest that migrates live: both are open for the time of the migration (PROTOCOL, "Live migration with copies").
//!
//! SAFE-13 rests on this: an open copy acknowledges no write without the other copy, until its host has taken over as after any claim.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaMigration, ReplicaState};
use palisade_proto::{Duration, Heartbeat, WorkloadId};
use serde::{Deserialize, Serialize};

use super::LocalCopy;
use crate::action::{Action, CopyOrder};
use crate::engine::Engine;
use crate::engine::workloads::LocalWorkload;
use crate::record::WorkloadState;

/// The other host opens its copy well within this time.
const OPENS_WITHIN: Duration = Duration::secs(15);

/// How far a standby is open for a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Opening {
    #[default]
    Closed,
    Ordered,
    Open,
    /// The invitation has ended. The host looks whether the guest has arrived just before.
    Ending,
}

impl Engine {
    /// Whether the last takeover of this life is in force and on the disk.
    fn has_taken_over(&self, copy: &LocalCopy) -> bool {
        copy.known.written_by == Some(self.me)
            && copy.stored.written_by == Some(self.me)
            && copy.stored.term == copy.known.term
    }

    /// Whether a guest has just left this host, or has just arrived. The host then leaves no copy out.
    pub(super) fn is_between_hosts(&self, id: WorkloadId) -> bool {
        let has_arrived = || self.workloads.copies.get(&id).is_some_and(|copy| !self.has_taken_over(copy));
        self.may_run_without_claim(id) && (self.has_sent_guest(id) || has_arrived())
    }

    /// Whether the workload can come to run here before its takeover: by a live migration, or because an operator has started it.
    fn may_run_without_claim(&self, id: WorkloadId) -> bool {
        self.may_arrive(id) || self.workloads.adoptions.contains(id)
    }

    /// Rule 1: a primary invites the other copy for as long as both are complete, and after the guest has left.
    pub(super) fn part_in_migration(&self, id: WorkloadId) -> ReplicaMigration {
        let Some(copy) = self.workloads.copies.get(&id) else { return ReplicaMigration::None };
        let are_complete = |to| {
            copy.known == copy.stored
                && copy.known.contains_host(to)
                && !copy.lags.contains(&to)
                && !copy.has_failed_disk()
        };
        match self.guest(id).and_then(|guest| guest.migration.as_ref()) {
            Some(migration) if self.has_sent_guest(id) || are_complete(migration.to) => {
                ReplicaMigration::InvitesTarget
            }
            None if copy.opening == Opening::Open => ReplicaMigration::OpenOnTarget,
            Some(_) | None => ReplicaMigration::None,
        }
    }

    /// Whether the host of this heartbeat can open the guest's disks, or why it will not. A guest without copies needs nothing.
    pub(in crate::engine::workloads) fn has_opened(
        &self,
        there: &Heartbeat,
        id: WorkloadId,
    ) -> Result<bool, String> {
        let is_copied = self.cluster.workload(id).is_some_and(|workload| workload.is_replicated());
        let Some(copy) = self.workloads.copies.get(&id).filter(|_| is_copied) else { return Ok(true) };
        let name = self.name(there.from.host);
        if self.part_in_migration(id) != ReplicaMigration::InvitesTarget {
            return Err(format!(
                "this host and {name} are not both in sync. See `palisade replica list {}`",
                self.named_workload(id)
            ));
        }
        if copy.invited_at.is_some_and(|at| self.now > at.after(OPENS_WITHIN)) {
            return Err(format!(
                "{name} has not opened its replica of the disks. See `palisade status` on {name}"
            ));
        }
        let is_open = self
            .notice_in(there, id)
            .is_some_and(|notice| notice.migration == ReplicaMigration::OpenOnTarget);
        Ok(is_open && self.has_current_notices(id))
    }

    /// Whether the primary under the sync set that this host knows wants to send the guest here.
    fn is_invited(&self, id: WorkloadId, copy: &LocalCopy) -> bool {
        let primary = copy.known.written_by.filter(|by| *by != self.me && self.electorate.is_living(*by));
        let notice = primary.and_then(|by| self.notice_in(self.heartbeat_of(by)?, id));
        notice.is_some_and(|notice| {
            notice.migration == ReplicaMigration::InvitesTarget && notice.sync_set == copy.known
        }) && copy.known.complete_replicas.contains(&self.me)
            && copy.state == ReplicaState::Usable
            && self.is_quorate(self.now)
            && !self.departure.has_begun()
    }

    pub(super) fn run_copied_guests(&mut self) {
        let takes_part = |(id, copy): &(&WorkloadId, &LocalCopy)| {
            copy.opening != Opening::Closed || self.may_run_without_claim(**id)
        };
        let ids: Vec<WorkloadId> =
            self.workloads.copies.iter().filter(takes_part).map(|(id, _)| *id).collect();
        for id in ids {
            self.take_over_guest(id);
            let (opening, migrates, now) = (
                self.open_or_close(id),
                self.guest(id).is_some_and(|guest| guest.migration.is_some()),
                self.now,
            );
            if let Some(copy) = self.workloads.copies.get_mut(&id) {
                self.dirty |= std::mem::replace(&mut copy.opening, opening) != opening;
                copy.invited_at = copy.invited_at.or(Some(now)).filter(|_| migrates);
            }
        }
    }

    /// Rules 2 and 3. Returns the next state.
    fn open_or_close(&mut self, id: WorkloadId) -> Opening {
        let Some(copy) = self.workloads.copies.get(&id) else { return Opening::Closed };
        let (opening, here) = (copy.opening, self.workloads.here.get(&id).copied());
        let is_invited = self.is_invited(id, copy)
            || (opening != Opening::Closed && mutant::is_active(Mutant::CopyStaysOpen));
        match (here, opening) {
            // The copy is the primary now, or its driver closes it.
            (
                Some(
                    LocalWorkload::Starting
                    | LocalWorkload::Running
                    | LocalWorkload::Broken(_)
                    | LocalWorkload::Stopping { .. },
                ),
                _,
            ) => Opening::Closed,
            (None, Opening::Closed) if is_invited && self.has_current_notices(id) => {
                self.actions.push_back(Action::Copy { id, order: CopyOrder::Open });
                Opening::Ordered
            }
            (None | Some(LocalWorkload::Unseen), Opening::Ordered | Opening::Open) if !is_invited => {
                self.guest_mut(id).is_arriving = false;
                self.look_for(id);
                Opening::Ending
            }
            (None | Some(LocalWorkload::Unseen), Opening::Ending)
                if here.is_none() || self.guest(id).is_some_and(|guest| guest.is_arriving) =>
            {
                self.end_arrival(id);
                Opening::Closed
            }
            (
                None | Some(LocalWorkload::Unseen | LocalWorkload::Claimed(_) | LocalWorkload::Intended(..)),
                _,
            ) => opening,
        }
    }

    /// Rule 4: a guest that has arrived needs a takeover, and must not run on a copy that lacks writes.
    fn take_over_guest(&mut self, id: WorkloadId) {
        let is_new =
            self.workloads.copies.get(&id).is_some_and(|copy| copy.looked && !self.has_taken_over(copy));
        if !is_new
            || !self.is_primary_here(id)
            || !self.has_current_notices(id)
            || mutant::is_active(Mutant::CopyArrivalUntaken)
        {
            return;
        }
        if self.lacks_writes(id) {
            self.end_arrival(id);
        } else if self.is_quorate(self.now) {
            self.takes_over_data(id, 0);
        }
    }

    /// A kill also ends a guest that is still arriving, and closes the copy.
    fn end_arrival(&mut self, id: WorkloadId) {
        let detail =
            "the live migration to this host is given up, and its replica of the disks is closed again"
                .to_owned();
        self.tell(id, WorkloadState::Stopping, detail, None);
        self.kill(id);
    }
}
