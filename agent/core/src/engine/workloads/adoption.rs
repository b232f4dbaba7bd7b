//! Adopts an unmanaged workload that an operator has started by hand on a host without a claim to it, usually after a reboot.
//!
//! The host that adopts a workload is busy with it, so no other host starts it when it is managed again (SAFE-1). An operator may hand the
//! workload back before any host has seen it. So each of its hosts then looks for it, and is busy until it has looked.
//!
//! A host that is still joining adopts a workload too, but nothing fences that host. It therefore keeps the workload only while the workload
//! is unmanaged and the host hears a member. This module never adopts what a new life finds at its first look (SAFE-9).

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::action::WorkloadRunState;
use crate::engine::Engine;
use crate::persisted::PersistedState;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};

/// The time that a joining host gets to kill a workload, after it has lost contact with the members.
const KILL_TIME: Duration = Duration::secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Adoptions {
    /// The workloads that were unmanaged at the previous input.
    unmanaged: WorkloadSet,
    /// The workloads that this host has adopted, or looks for because they were handed back. Each stays until the host is no longer busy.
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
    /// Adopts a workload that a look has found, if an operator may have started it. Returns whether the workload was adopted.
    pub(super) fn adopt_started_by_hand(&mut self, id: WorkloadId, seen: &WorkloadRunState) -> bool {
        let is_found = match seen {
            // An operator may start the service without its virtual IP.
            WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) => true,
            WorkloadRunState::Stopped | WorkloadRunState::Unknown(_) => false,
        };
        if !is_found || !self.may_adopt(id) || mutant::is_active(Mutant::UnmanagedNotAdopted) {
            return false;
        }
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.workloads.adoptions.workloads.insert(id);
        self.has_unsent_changes = true;
        self.save_state();
        self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));
        let reason = WorkloadChangeReason::FoundRunning;
        let detail = format!("{reason}, because it was started by hand while it was unmanaged");
        self.record_workload_state(id, WorkloadState::Running, detail, Some(reason));
        true
    }

    fn may_adopt(&self, id: WorkloadId) -> bool {
        let state = self.workloads.local_phases.get(&id).copied();
        if !matches!(state, None | Some(WorkloadPhase::NotCheckedYet)) || !self.can_keep_adopted(id) {
            return false;
        }
        // SAFE-13: a replica needs a takeover, which only a member with a quorum can carry out.
        let copies_data = self.cluster.workload(id).is_some_and(|workload| workload.is_replicated());
        if copies_data && (!self.is_quorate(self.now) || self.lacks_writes(id)) {
            return false;
        }
        if self.is_unmanaged(id) {
            let is_taken = self.others_last_heartbeats(id).any(|said| said.busy_workloads.contains(id));
            let is_in_contact = self.is_admitted() || self.has_recently_heard_member();
            return is_in_contact && (!is_taken || mutant::is_active(Mutant::AdoptedBesideClaim));
        }
        // The other hosts are busy too while they look, so only a host that runs the workload counts.
        let is_handed_back = state.is_some() && self.workloads.adoptions.contains(id);
        is_handed_back && self.is_admitted() && !self.runs_on_another_host(id)
    }

    /// Whether this host is one of the workload's hosts, and is in a state in which a workload may run on it.
    fn can_keep_adopted(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&self.me.host))
            && !self.workloads.not_checked_yet.contains(id)
            && !self.exit_state.has_begun()
            && !self.quorum.has_killed_workloads()
    }

    /// The last heartbeats of the other hosts that may run this workload: living members, and hosts that are heard.
    fn others_last_heartbeats(&self, id: WorkloadId) -> impl Iterator<Item = &Heartbeat> {
        let heartbeats = self.peers.all().filter_map(|peer| Some(&*peer.last_accepted.as_ref()?.heartbeat));
        heartbeats.filter(move |said| {
            let is_alive = self.electorate.is_living_voter(said.from)
                || (self.recent_heartbeat_of(said.from).is_some() && !self.electorate.is_dead(said.from));
            is_alive && !self.is_isolated_from_workload(said.from, id)
        })
    }

    fn runs_on_another_host(&self, id: WorkloadId) -> bool {
        self.others_last_heartbeats(id).any(|said| said.is_running(id))
    }

    /// A new process gets the whole time to hear a member.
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

    /// Looks for the workloads that were just handed back, and kills those that a joining host may no longer keep.
    pub(in crate::engine) fn run_adoptions(&mut self) {
        let adopted = self.workloads.adoptions.workloads;
        self.workloads.adoptions.workloads =
            adopted.iter().filter(|id| self.workloads.local_phases.contains_key(id)).collect();

        let unmanaged = self.unmanaged_workloads();
        let unmanaged_before = std::mem::replace(&mut self.workloads.adoptions.unmanaged, unmanaged);
        for id in unmanaged_before.iter().filter(|id| !unmanaged.contains(*id)) {
            self.look_for_handed_back(id);
        }

        if self.membership.presence() == MemberPresence::Joining
            && !mutant::is_active(Mutant::JoiningKeepsAdopted)
        {
            for id in adopted.iter() {
                self.check_adopted_while_joining(id);
            }
        }
    }

    /// SAFE-1: this host answers no claim with "it does not run here" before it has looked.
    fn look_for_handed_back(&mut self, id: WorkloadId) {
        let has_claim =
            !matches!(self.workloads.local_phases.get(&id), None | Some(WorkloadPhase::NotCheckedYet));
        if has_claim || self.runs_on_another_host(id) || !self.can_keep_adopted(id) {
            return;
        }
        if !mutant::is_active(Mutant::HandedBackUnseen) {
            self.workloads.adoptions.workloads.insert(id);
            self.check_for_guest(id);
        }
    }

    fn check_adopted_while_joining(&mut self, id: WorkloadId) {
        if self.workloads.local_phases.get(&id) != Some(&WorkloadPhase::Running) {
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
        self.record_workload_state(
            id,
            WorkloadState::Stopping,
            format!("{reason}, and {cause}"),
            Some(reason),
        );
        self.kill_workload(id);
        self.has_unsent_changes = true;
    }

    /// Whether a joining host may keep this workload through its admission.
    pub(super) fn is_adopted_while_joining(&self, id: WorkloadId) -> bool {
        self.membership.presence() == MemberPresence::Joining
            && self.workloads.adoptions.contains(id)
            && self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running)
    }

    /// SAFE-9: whether a joining host has to stay silent, because it has not looked at a workload or has not killed it yet. The host does
    /// speak about an adopted workload, because the members must hear that it is busy.
    pub(in crate::engine) fn may_have_stray_workloads(&self) -> bool {
        !self.workloads.not_checked_yet.is_empty()
            || self.workloads.local_phases.keys().any(|id| !self.workloads.adoptions.contains(*id))
    }

    /// SAFE-1: whether a host that is still joining may run the workload. It reports that it is busy, or it has not heard yet that the
    /// workload is managed again. If it falls silent, its last heartbeat counts until it has had the time to kill the workload.
    pub(super) fn may_run_on_joining_host(&self, id: WorkloadId) -> bool {
        if mutant::is_active(Mutant::JoiningHostIgnored) {
            return false;
        }
        let silence_limit = self.timing().grace_after_last_feed().times(2);
        self.peers.all().filter_map(|peer| peer.last_accepted.as_ref()).any(|last| {
            let said = &last.heartbeat;
            said.presence == MemberPresence::Joining
                && !self.electorate.is_dead(said.from)
                && self.now < last.received_at.after(silence_limit).after(KILL_TIME)
                && (said.busy_workloads.contains(id)
                    || said.admin_orders.unmanaged.iter().any(|one| one.workload == id))
        })
    }
}
