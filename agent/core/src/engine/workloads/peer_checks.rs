//! Reacts when other hosts cannot connect to a workload that passes its health checks on this host.
//!
//! A local check cannot detect faults such as a closed firewall port, so the other hosts (*peers*) also try
//! to connect to the workload. If a peer that used to reach the workload no longer does, an alarm is raised.
//! If the workload has just moved here, and the peer reached it on the previous host, the workload moves back
//! instead.
//!
//! In all other cases, the workload is neither restarted nor moved, because the fault may lie with the peer.

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::moves::{PendingMove, time_for_move};
use crate::action::{PeerCheckResult, ServiceHealth};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason};
use crate::status::{PeerCheckState, PeerCheckStatus, join_with_and};
use palisade_config::Workload;

/// How long a peer's checks must keep failing before this host reacts. Switches and routers may need a few
/// seconds to learn that an address has moved.
const FAILURE_TOLERANCE: Duration = Duration::secs(10);

/// Whether peers have been able to connect to a workload since it started on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PeerReachability {
    /// No peer has been asked yet.
    #[default]
    Untested,
    /// At least one peer reaches the workload, including all peers that reached it before.
    Reached,
    /// No peer has ever reached the workload, for the given reason.
    NeverReached(String),
    /// A peer that used to reach the workload has been failing for less than [`FAILURE_TOLERANCE`].
    Failing {
        since: Time,
        #[serde(rename = "why")]
        error: String,
    },
    /// A peer that used to reach the workload has been failing for longer, with the given error.
    Lost(String),
}

impl PeerReachability {
    /// Forgets a failure that has lasted for less than [`FAILURE_TOLERANCE`]. Call this when the local check
    /// fails: while the workload fails its local check, a peer's failure says nothing about the network.
    pub(super) fn forget_pending_failure(&mut self) {
        if matches!(self, Self::Failing { .. }) {
            *self = Self::Untested;
        }
    }

    /// Returns the state after a round of checks in which a peer that used to reach the workload has failed.
    fn after_loss(&self, error: String, now: Time) -> Self {
        match self {
            Self::Untested | Self::Reached | Self::NeverReached(_) => Self::Failing { since: now, error },
            Self::Failing { since, .. } if now < since.after(FAILURE_TOLERANCE) => {
                Self::Failing { since: *since, error }
            }
            Self::Failing { .. } | Self::Lost(_) => Self::Lost(error),
        }
    }
}

impl Engine {
    /// Handles one round of checks, which has a result for each peer that has answered.
    pub(super) fn apply_peer_checks(&mut self, id: WorkloadId, results: &[(HostId, PeerCheckResult)]) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        let is_healthy = self.service_health(id) == Some(&ServiceHealth::Healthy);
        if !self.workloads.is_running_locally(id) || !is_healthy || self.is_unmanaged(id) {
            return;
        }

        let Some(service) = self.workloads.services.get(&id) else { return };
        let was_failing = matches!(service.reachability, PeerReachability::Failing { .. });
        let reachability = self.reachability_after(&service.reachability, results);
        if let Some(service) = self.workloads.services.get_mut(&id) {
            service.reachability = reachability.clone();
        }

        let alarm = (id, AlarmCode::UnreachableFromPeer);
        let PeerReachability::Lost(error) = reachability else {
            self.alarms.clear(&mut self.actions, alarm);
            return;
        };
        // Moving back is considered only once, when the state changes from `Failing` to `Lost`.
        if was_failing && let Some(previous_host) = self.host_to_return_to(workload, results) {
            self.move_back_to(previous_host, workload, &error);
            return;
        }
        let name = &workload.name;
        let host = self.host_name(self.me.host);
        let message = format!(
            "workload {name} answers on {host}, but clients may not reach it: {error}. Check the firewall and the network of {host}"
        );
        self.alarms.raise(&mut self.actions, alarm, message);
    }

    fn reachability_after(
        &self,
        previous: &PeerReachability,
        results: &[(HostId, PeerCheckResult)],
    ) -> PeerReachability {
        let mut lost = Vec::new();
        let mut never_reached = Vec::new();
        for (peer, result) in results {
            match result {
                PeerCheckResult::Reached => {}
                PeerCheckResult::NeverReached(error) => never_reached.push((*peer, error.as_str())),
                PeerCheckResult::Lost { error, .. } => lost.push((*peer, error.as_str())),
            }
        }

        if let Some(error) = self.describe_peer_failures(&lost) {
            return previous.after_loss(error, self.now);
        }
        if never_reached.len() < results.len() {
            return PeerReachability::Reached;
        }
        if let Some(error) = self.describe_peer_failures(&never_reached) {
            return PeerReachability::NeverReached(error);
        }

        // No peer has answered in this round, so an earlier conclusion still stands.
        match previous {
            PeerReachability::Reached | PeerReachability::NeverReached(_) | PeerReachability::Lost(_) => {
                previous.clone()
            }
            PeerReachability::Untested | PeerReachability::Failing { .. } => {
                PeerReachability::NeverReached("no other host could be asked".to_owned())
            }
        }
    }

    /// Lists the failed peers, and gives the error of the first one. Returns `None` if there are no failures.
    fn describe_peer_failures(&self, failures: &[(HostId, &str)]) -> Option<String> {
        let (_, error) = failures.first()?;
        let peers: Vec<String> = failures.iter().map(|(peer, _)| self.host_name(*peer).to_owned()).collect();
        Some(format!("{} cannot connect to {error}", join_with_and(&peers)))
    }

    /// Returns the host from which the workload has just moved here, if that host can take it back. After a
    /// failover, the previous host is gone, so there is none.
    fn host_to_return_to(
        &self,
        workload: &Workload,
        results: &[(HostId, PeerCheckResult)],
    ) -> Option<Incarnation> {
        // Stopping the workload would only cause an outage now. No host starts it without a quorum (SAFE-3),
        // or before a lost host is fenced.
        if !self.is_quorate(self.now)
            || self.is_network_disturbed()
            || !self.lost_hosts_that_could_run(workload.id).is_empty()
        {
            return None;
        }

        let is_reached_by_any = results.iter().any(|(_, result)| *result == PeerCheckResult::Reached);
        for (peer, result) in results {
            let PeerCheckResult::Lost { last_reached_on: Some(previous_host), .. } = result else { continue };
            // While the previous host ran the workload, it reached the workload without using the network. So
            // if that host cannot connect now while another peer can, the fault lies in its own network.
            let is_fault_of_previous_host = previous_host == peer && is_reached_by_any;
            if *previous_host == self.me.host || is_fault_of_previous_host {
                continue;
            }
            if let Some(member) = self.member_in_view_at(*previous_host)
                && (self.may_take(workload, member) || self.may_take_back(workload, member))
            {
                return Some(member);
            }
        }
        None
    }

    fn move_back_to(&mut self, previous: Incarnation, workload: &Workload, error: &str) {
        let id = workload.id;
        let reason =
            format!("{error}, which worked while the workload ran on {}", self.host_name(previous.host));
        self.give_up_workload(id, &reason);
        // If an operator has drained the previous host, do not request it as the destination. A drained host
        // gets the workload only if no other host can run it.
        if self.may_take(workload, previous) {
            let deadline = self.now.after(time_for_move(workload));
            self.workloads.moves.insert(id, PendingMove { destination: Some(previous.host), deadline });
        }
        self.stop_workload(id, WorkloadChangeReason::Evacuated { reason, drained: false });
    }

    /// Returns the result of the peers' checks, or `None` unless the workload runs here and has a port to
    /// which other hosts could connect.
    pub(in crate::engine) fn peer_check_status(&self, workload: &Workload) -> Option<PeerCheckStatus> {
        if !self.workloads.is_running_locally(workload.id)
            || self.is_unmanaged(workload.id)
            || self.cluster.hosts.len() < 2
            || workload.client_ports().is_empty()
        {
            return None;
        }
        let reachability = self.workloads.services.get(&workload.id).map(|service| &service.reachability);
        let (state, error) = match reachability {
            None | Some(PeerReachability::Untested) => (PeerCheckState::Waiting, None),
            Some(PeerReachability::Reached) => (PeerCheckState::Reached, None),
            Some(PeerReachability::NeverReached(error)) => (PeerCheckState::NeverReached, Some(error)),
            Some(PeerReachability::Failing { error, .. }) => (PeerCheckState::Failing, Some(error)),
            Some(PeerReachability::Lost(error)) => (PeerCheckState::Lost, Some(error)),
        };
        Some(PeerCheckStatus { state, failure: error.cloned() })
    }
}
