//! Lets a host help to form a cluster although it cannot confirm that one of its workloads has stopped.
//!
//! A joining host stays silent until it knows that no workload runs on it (SAFE-9). After a power failure,
//! one workload whose state cannot be read would then keep the cluster from forming, and all other workloads
//! would stay down too. So a host that hears no running cluster gives up waiting, and joins with that
//! workload *unverified*. The host keeps trying to kill the workload, and reports it as busy from its first
//! heartbeat on. No host starts the workload until the kill has succeeded (SAFE-1).
//!
//! A host that hears a member with a quorum keeps waiting. The cluster runs without that host, and its report
//! would only prevent the members from restarting the workload.

use palisade_proto::message::MemberPresence;
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Heartbeat, Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::engine::Engine;

/// How long a joining host tries to kill a workload without hearing a member, before it joins anyway. This is
/// longer than a kill may take, and than many heartbeat intervals.
const VERIFICATION_TIMEOUT: Duration = Duration::secs(10);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct UnverifiedWorkloads {
    /// The workloads that this joining host is still killing, and that no longer keep it from joining.
    workloads: WorkloadSet,
    /// When this joining host last received a heartbeat that restarted its wait.
    member_heard_at: Option<Time>,
}

impl UnverifiedWorkloads {
    pub(super) fn contains(&self, id: WorkloadId) -> bool {
        self.workloads.contains(id)
    }
}

impl Engine {
    /// Restarts the wait if `heartbeat` comes from a member that has a quorum, or that is too old to respect
    /// the busy workloads of a joining host. A silent host cannot tell whether a heartbeat is fresh, but an
    /// old one can only prolong the wait.
    pub(in crate::engine) fn note_member_heard(&mut self, heartbeat: &Heartbeat) {
        let is_old_member = heartbeat.presence == MemberPresence::Admitted
            && heartbeat.max_wire_version <= POWER_DEBT_VERSION;
        if !heartbeat.quorate && !is_old_member {
            return;
        }
        self.workloads.unverified.member_heard_at = Some(self.now);

        // The link may only just have come up. No peer counts on this host yet, so it can fall silent again.
        if self.peers.all().all(|peer| peer.last_accepted.is_none()) {
            for id in std::mem::take(&mut self.workloads.unverified.workloads).iter() {
                self.workloads.not_checked_yet.insert(id);
            }
        }
    }

    /// Marks the workloads that a joining host has failed to kill as unverified, once the wait is over.
    pub(in crate::engine) fn run_unverified_workloads(&mut self) {
        if self.membership.presence() != MemberPresence::Joining {
            self.workloads.unverified.workloads = WorkloadSet::EMPTY;
            return;
        }
        let waiting_since = self.workloads.unverified.member_heard_at.unwrap_or(self.started_at);
        // A host that was isolated from its storage must not regain access while a workload may be running.
        let may_join_unverified =
            self.now >= waiting_since.after(VERIFICATION_TIMEOUT) && !self.must_unfence_self();

        let mut unverified = WorkloadSet::EMPTY;
        for (&id, phase) in &self.workloads.local_phases {
            let is_being_killed = matches!(phase, WorkloadPhase::Stopping { is_kill: true, .. });
            let is_due = may_join_unverified && self.workloads.not_checked_yet.contains(id);
            if is_being_killed && (is_due || self.workloads.unverified.contains(id)) {
                unverified.insert(id);
                self.workloads.not_checked_yet.remove(id);
            }
        }
        self.workloads.unverified.workloads = unverified;
    }
}
