//! Decides what follows when other hosts cannot connect to a workload that answers on this host, for example because of a closed firewall port.
//!
//! If a peer used to reach the workload, an alarm is raised. If the workload has just moved here, and the same peer reached it on the previous
//! host, the workload goes back. Nothing else is ever restarted or moved, because the fault may as well lie with the peer.

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::moves::time_for_move;
use super::{PendingMove, WorkloadPhase};
use crate::action::{PeerCheckResult, ServiceHealth};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason};
use crate::status::{PeerCheckState, PeerCheckStatus, join_with_and};
use palisade_config::Workload;

/// A peer has to fail for this long before it counts. Switches and routers may need a few seconds to learn the new place of an address.
const FAILURE_TOLERANCE: Duration = Duration::secs(10);

/// Whether other hosts can connect to a workload since its start on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PeerReachability {
    /// No peer has been asked yet.
    #[default]
    Untested,
    /// A peer reaches the workload, and so do all that used to.
    Reached,
    /// No peer reaches the workload, and none ever has.
    NeverReached(String),
    /// A peer that used to reach the workload fails, but not for long enough yet.
    Failing { since: Time, why: String },
    /// That failure has lasted, and the alarm is raised.
    Lost(String),
}

impl PeerReachability {
    /// Forgets a failure that has not counted yet. While the workload fails its own check, a peer's failure says nothing about the network.
    pub(super) fn forget_pending_failure(&mut self) {
        if matches!(self, Self::Failing { .. }) {
            *self = Self::Untested;
        }
    }

    /// The state after a round in which peers that used to reach the workload have failed.
    fn after_loss(&self, why: String, now: Time) -> Self {
        match self {
            Self::Untested | Self::Reached | Self::NeverReached(_) => Self::Failing { since: now, why },
            Self::Failing { since, .. } if now < since.after(FAILURE_TOLERANCE) => {
                Self::Failing { since: *since, why }
            }
            Self::Failing { .. } | Self::Lost(_) => Self::Lost(why),
        }
    }
}

impl Engine {
    pub(super) fn apply_peer_checks(&mut self, id: WorkloadId, results: &[(HostId, PeerCheckResult)]) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        let is_running = self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running);
        if !is_running || self.service_health(id) != Some(&ServiceHealth::Healthy) || self.is_unmanaged(id) {
            return;
        }
        let Some(before) = self.workloads.services.get(&id).map(|service| service.reachability.clone())
        else {
            return;
        };
        let after = self.reachability_after(&before, results);
        if let Some(service) = self.workloads.services.get_mut(&id) {
            service.reachability = after.clone();
        }
        let alarm = (id, AlarmCode::UnreachableFromPeer);
        let PeerReachability::Lost(why) = after else {
            return self.alarms.clear(&mut self.actions, alarm);
        };
        let is_new = matches!(before, PeerReachability::Failing { .. });
        match self.host_to_return_to(workload, results) {
            Some(previous) if is_new => self.send_back(workload, previous, &why),
            Some(_) | None => {
                let (name, host) = (&workload.name, self.host_name(self.me.host));
                let what = format!(
                    "workload {name} answers on {host}, but clients may not reach it: {why}. Check the firewall and the network of {host}"
                );
                self.alarms.raise(&mut self.actions, alarm, what);
            }
        }
    }

    fn reachability_after(
        &self,
        before: &PeerReachability,
        results: &[(HostId, PeerCheckResult)],
    ) -> PeerReachability {
        let mut lost = Vec::new();
        let mut never_reached = Vec::new();
        for (peer, result) in results {
            match result {
                PeerCheckResult::Reached => {}
                PeerCheckResult::NeverReached(why) => never_reached.push((*peer, why.as_str())),
                PeerCheckResult::Lost { error: why, .. } => lost.push((*peer, why.as_str())),
            }
        }
        if let Some(why) = self.describe_failures(&lost) {
            return before.after_loss(why, self.now);
        }
        if never_reached.len() < results.len() {
            return PeerReachability::Reached;
        }
        match (self.describe_failures(&never_reached), before) {
            (Some(why), _) => PeerReachability::NeverReached(why),
            // No peer has answered, which disproves nothing.
            (
                None,
                PeerReachability::Reached | PeerReachability::NeverReached(_) | PeerReachability::Lost(_),
            ) => before.clone(),
            (None, PeerReachability::Untested | PeerReachability::Failing { .. }) => {
                PeerReachability::NeverReached("no other host could be asked".to_owned())
            }
        }
    }

    /// Names the peers, with the error of the first one.
    fn describe_failures(&self, failures: &[(HostId, &str)]) -> Option<String> {
        let (_, why) = failures.first()?;
        let peers: Vec<String> = failures.iter().map(|(peer, _)| self.host_name(*peer).to_owned()).collect();
        Some(format!("{} cannot connect to {why}", join_with_and(&peers)))
    }

    /// The host from which the workload has just moved here, if that host can take it back. After a failover, it cannot.
    fn host_to_return_to(
        &self,
        workload: &Workload,
        results: &[(HostId, PeerCheckResult)],
    ) -> Option<Incarnation> {
        // SAFE-3: no other host would start the workload.
        if !self.is_quorate(self.now)
            || self.is_network_disturbed()
            || !self.lost_hosts_that_could_run(workload.id).is_empty()
        {
            return None;
        }
        let is_reached_by_any = results.iter().any(|(_, result)| *result == PeerCheckResult::Reached);
        for (peer, result) in results {
            let PeerCheckResult::Lost { last_reached_on: Some(previous), .. } = result else { continue };
            // The previous host has only seen others reach the workload. If another peer still does, that host's own network is at fault.
            if *previous == self.me.host || (previous == peer && is_reached_by_any) {
                continue;
            }
            let member = self.quorum.view().iter().copied().find(|member| member.host == *previous);
            if let Some(member) = member
                && (self.may_take(workload, member) || self.may_take_back(workload, member))
            {
                return Some(member);
            }
        }
        None
    }

    fn send_back(&mut self, workload: &Workload, previous: Incarnation, why: &str) {
        let id = workload.id;
        let why = format!("{why}, which worked while the workload ran on {}", self.host_name(previous.host));
        self.give_up_workload(id, &why);
        // A drained host gets the workload only if no other host can run it.
        if self.may_take(workload, previous) {
            let until = self.now.after(time_for_move(workload));
            self.workloads
                .moves
                .insert(id, PendingMove { destination: Some(previous.host), deadline: until });
        }
        self.stop_workload(id, WorkloadChangeReason::Evacuated { reason: why, drained: false });
    }

    /// `None` unless the workload runs here, and has a port to which other hosts could connect.
    pub(in crate::engine) fn peer_check_status(&self, workload: &Workload) -> Option<PeerCheckStatus> {
        let is_running = self.workloads.local_phases.get(&workload.id) == Some(&WorkloadPhase::Running);
        if !is_running
            || self.is_unmanaged(workload.id)
            || self.cluster.hosts.len() < 2
            || workload.client_ports().is_empty()
        {
            return None;
        }
        let (state, why) =
            match self.workloads.services.get(&workload.id).map(|service| &service.reachability) {
                None | Some(PeerReachability::Untested) => (PeerCheckState::Waiting, None),
                Some(PeerReachability::Reached) => (PeerCheckState::Reached, None),
                Some(PeerReachability::NeverReached(why)) => (PeerCheckState::NeverReached, Some(why)),
                Some(PeerReachability::Failing { why, .. }) => (PeerCheckState::Failing, Some(why)),
                Some(PeerReachability::Lost(why)) => (PeerCheckState::Lost, Some(why)),
            };
        Some(PeerCheckStatus { state, failure: why.cloned() })
    }
}
