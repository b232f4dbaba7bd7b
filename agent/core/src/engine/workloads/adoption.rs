//! Adopts a workload that an operator has started by hand while it was unmanaged.
//!
//! An operator can declare a workload *unmanaged* for some time. No agent then starts it, but the operator
//! may, usually after a reboot. The host that finds such a workload running *adopts* it: the host reports
//! the workload as busy in its heartbeats, so that no other host starts it once it is managed again (SAFE-1).
//!
//! The workload may become managed again before any host has noticed that it is running. Therefore, each of
//! its hosts polls it at that moment, and reports it as busy until the result arrives. The same applies to a
//! workload that is added to the configuration, but such a workload is adopted only if it has a guest.
//!
//! A host that is still joining the cluster can adopt a workload too, but the members cannot fence that host.
//! So it keeps the workload only while the workload is unmanaged and a member is reachable. A workload that
//! is found by the very first poll of a joining host is never adopted (SAFE-9).

use palisade_config::Workload;
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::action::WorkloadRunState;
use crate::engine::Engine;
use crate::persisted::PersistedState;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};

/// The time that a joining host is given to kill a workload after it has lost contact with the members.
const KILL_TIME: Duration = Duration::secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Adoptions {
    /// The workloads that were unmanaged when the engine processed its previous input.
    unmanaged: WorkloadSet,
    /// The workloads that this host has adopted, or is polling because they have become managed again. A
    /// workload stays in this set until the host is no longer busy with it.
    workloads: WorkloadSet,
}

impl Adoptions {
    pub(super) fn restore(saved: &PersistedState) -> Self {
        let unmanaged: WorkloadSet = saved.admin_state.unmanaged_until.keys().copied().collect();
        let is_adopted = |id: &WorkloadId| unmanaged.contains(*id) && !saved.unconfirmed_starts.contains(id);
        let workloads = saved.claims.iter().copied().filter(is_adopted).collect();
        Self { unmanaged, workloads }
    }

    pub(super) fn contains(&self, id: WorkloadId) -> bool {
        self.workloads.contains(id)
    }
}

impl Engine {
    /// Adopts a workload that a poll has found running, if an operator may have started it. Returns whether
    /// the workload was adopted.
    pub(super) fn adopt_if_started_manually(&mut self, id: WorkloadId, observed: &WorkloadRunState) -> bool {
        let is_found_running = match observed {
            WorkloadRunState::Running | WorkloadRunState::Paused => true,
            // An operator may start an unmanaged service without its address. But a part of a new workload,
            // such as a mount, may exist on all hosts, so it does not show where the workload runs.
            WorkloadRunState::PartlyRunning(_) => !self.is_new_and_unpolled(id),
            WorkloadRunState::Stopped | WorkloadRunState::Unknown(_) => false,
        };
        if !is_found_running
            || !self.may_adopt(id)
            || mutant::is_active(Mutant::SkipAdoptingUnmanagedWorkload)
        {
            return false;
        }

        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.workloads.adoptions.workloads.insert(id);
        self.has_unsent_changes = true;
        self.save_state();

        self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));
        let reason = WorkloadChangeReason::FoundRunning;
        let detail = format!("{reason}, because it was started while the cluster did not manage it");
        self.record_workload_state(id, WorkloadState::Running, detail, Some(reason));
        true
    }

    fn may_adopt(&self, id: WorkloadId) -> bool {
        if self.workloads.is_held_locally(id) || !self.can_keep_adopted(id) {
            return false;
        }
        // SAFE-13: adopting a replicated workload makes this host the primary. That requires a quorum, and a
        // local replica that has every acknowledged write.
        if self.is_replicated_workload(id) && (!self.is_quorate(self.now) || self.lacks_writes(id)) {
            return false;
        }

        if self.is_unmanaged(id) {
            let is_busy_elsewhere = self
                .heartbeats_of_possible_runners(id)
                .any(|heartbeat| heartbeat.busy_workloads.contains(id));
            let is_in_contact = self.is_admitted() || self.has_recently_heard_member();
            return is_in_contact
                && (!is_busy_elsewhere || mutant::is_active(Mutant::AdoptWorkloadClaimedElsewhere));
        }

        let is_added_guest =
            self.is_new_and_unpolled(id) && self.cluster.workload(id).is_some_and(Workload::has_guest);
        let is_newly_managed =
            self.workloads.phase(id).is_some() && (self.workloads.adoptions.contains(id) || is_added_guest);
        // When a workload becomes managed, all of its hosts are busy while they poll it. So only a host that
        // actually runs the workload prevents the adoption.
        is_newly_managed && self.is_admitted() && !self.runs_on_another_host(id)
    }

    /// Whether this host is one of the workload's hosts, and is in a state in which a workload may run on it.
    fn can_keep_adopted(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&self.me.host))
            && !self.workloads.not_checked_yet.contains(id)
            && !self.exit_state.has_begun()
            && !self.quorum.has_killed_workloads()
    }

    /// Returns the last heartbeat of each other host that could be running the workload. These are the living
    /// members and the hosts that were heard recently, unless they are isolated from the workload.
    fn heartbeats_of_possible_runners(&self, id: WorkloadId) -> impl Iterator<Item = &Heartbeat> {
        let heartbeats = self.peers.all().filter_map(|peer| Some(&*peer.last_accepted.as_ref()?.heartbeat));
        heartbeats.filter(move |heartbeat| {
            let sender = heartbeat.from;
            let is_alive = self.electorate.is_living_voter(sender)
                || (self.recent_heartbeat_of(sender).is_some() && !self.electorate.is_dead(sender));
            is_alive && !self.is_isolated_from_workload(sender, id)
        })
    }

    fn runs_on_another_host(&self, id: WorkloadId) -> bool {
        self.heartbeats_of_possible_runners(id).any(|heartbeat| heartbeat.is_running(id))
    }

    /// Whether a heartbeat from a member has arrived within `grace_after_last_feed`, a part of the grace
    /// period that is allowed after a loss of quorum. If none has ever arrived, the period is measured from
    /// the start of this process.
    fn has_recently_heard_member(&self) -> bool {
        let last_heard = self
            .peers
            .all()
            .filter_map(|peer| peer.last_accepted.as_ref())
            .filter(|last| {
                matches!(last.heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting)
            })
            .map(|last| last.received_at)
            .max();
        self.now < last_heard.unwrap_or(self.started_at).after(self.timing().grace_after_last_feed())
    }

    /// Polls the workloads that have just become managed again, and kills the adopted workloads that a
    /// joining host may no longer keep.
    pub(in crate::engine) fn run_adoptions(&mut self) {
        let adopted = self.workloads.adoptions.workloads;
        self.workloads.adoptions.workloads =
            adopted.iter().filter(|id| self.workloads.local_phases.contains_key(id)).collect();

        let unmanaged = self.unmanaged_workloads();
        let unmanaged_before = std::mem::replace(&mut self.workloads.adoptions.unmanaged, unmanaged);
        for id in unmanaged_before.iter().filter(|id| !unmanaged.contains(*id)) {
            self.poll_newly_managed_workload(id);
        }

        if self.membership.presence() == MemberPresence::Joining
            && !mutant::is_active(Mutant::KeepAdoptedWorkloadWhileJoining)
        {
            for id in adopted.iter() {
                self.kill_adopted_if_unsafe(id);
            }
        }
    }

    /// Polls a workload that has just become managed again. SAFE-1: this host must not tell the others that
    /// the workload is stopped here before it has checked.
    fn poll_newly_managed_workload(&mut self, id: WorkloadId) {
        if self.workloads.is_held_locally(id) || self.runs_on_another_host(id) || !self.can_keep_adopted(id) {
            return;
        }
        if !mutant::is_active(Mutant::SkipWorkloadCheckWhenManagedAgain) {
            self.workloads.adoptions.workloads.insert(id);
            self.check_for_workload(id);
        }
    }

    /// Kills a workload that this host has adopted while joining, if a member could start the workload or is
    /// already running it.
    fn kill_adopted_if_unsafe(&mut self, id: WorkloadId) {
        if !self.workloads.is_running_locally(id) {
            return;
        }
        let cause = if !self.is_unmanaged(id) {
            "it is managed again"
        } else if self.runs_on_another_host(id) {
            "another host runs it too"
        } else if !self.has_recently_heard_member() {
            "no member is reachable"
        } else {
            return;
        };

        let reason = WorkloadChangeReason::RanBeforeAdmission;
        let detail = format!("{reason}, and {cause}");
        self.record_workload_state(id, WorkloadState::Stopping, detail, Some(reason));
        self.kill_workload(id);
        self.has_unsent_changes = true;
    }

    /// Whether this host is still joining, and has adopted the running workload. Such a workload does not
    /// prevent the host from becoming a member.
    pub(super) fn is_adopted_while_joining(&self, id: WorkloadId) -> bool {
        self.membership.presence() == MemberPresence::Joining
            && self.workloads.adoptions.contains(id)
            && self.workloads.is_running_locally(id)
    }

    /// Whether some workload has not been polled yet, or has been found and not yet killed.
    ///
    /// SAFE-9: a joining host sends no heartbeat while this is true. Adopted and unverified workloads do not
    /// count, because the members have to learn that this host is busy with them.
    pub(in crate::engine) fn may_have_stray_workloads(&self) -> bool {
        let is_reported_as_busy = |id: &WorkloadId| {
            self.workloads.adoptions.contains(*id) || self.workloads.unverified.contains(*id)
        };
        !self.workloads.not_checked_yet.is_empty()
            || !self.workloads.local_phases.keys().all(is_reported_as_busy)
    }

    /// Whether the workload may be running on a host that is still joining, so that no member may start it
    /// (SAFE-1).
    ///
    /// That is possible if the host reports the workload as busy, or still considers it unmanaged. If the
    /// host falls silent, its last heartbeat counts until the host has had enough time to kill the workload.
    pub(super) fn may_run_on_joining_host(&self, id: WorkloadId) -> bool {
        if mutant::is_active(Mutant::IgnoreWorkloadsOfJoiningHost) {
            return false;
        }
        let silence_limit = self.timing().grace_after_last_feed().times(2);
        self.peers.all().filter_map(|peer| peer.last_accepted.as_ref()).any(|last| {
            let heartbeat = &last.heartbeat;
            heartbeat.presence == MemberPresence::Joining
                && !self.electorate.is_dead(heartbeat.from)
                && self.now < last.received_at.after(silence_limit).after(KILL_TIME)
                && (heartbeat.busy_workloads.contains(id)
                    || heartbeat.admin_orders.unmanaged.iter().any(|order| order.workload == id))
        })
    }
}
