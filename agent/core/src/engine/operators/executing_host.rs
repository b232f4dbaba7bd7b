//! Decides which host has to carry out an operator's order.
//!
//! An operator can give any order on any host, but some orders work only on a certain one: the host that runs
//! the workload, the host that can reach the fence device, or the *coordinator* (the member with the lowest
//! id in the group that has the quorum). The daemon forwards such an order to the host that this module
//! chooses.
//!
//! Choosing the host has no side effects, and is not recorded. The host that carries out or rejects the order
//! writes the journal record.

use palisade_proto::{HostId, Time};

use crate::action::{OrderRequest, ReplicaTask};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;

impl Engine {
    /// Returns the host to which the order must be forwarded, or `None` if this host should carry it out or
    /// reject it.
    #[must_use]
    pub fn executing_host(&self, request: &OrderRequest, now: Time) -> Option<HostId> {
        let unless_local = |host: HostId| if host == self.me.host { None } else { Some(host) };

        // While a new cluster is being formed (a *cold start*), no host has a quorum yet. A confirmation that
        // a host is off then goes to the *decider*, the host that leads the cold start.
        if let OrderRequest::ConfirmDead { host, .. } = request
            && !self.is_admitted()
            && let Some(lock) = self.cold_start.lock()
        {
            let decider = lock.decider.host;
            return if decider == *host { None } else { unless_local(decider) };
        }

        // An order about a replica goes to the host that has the replica, whether that host has a quorum or
        // not.
        if let OrderRequest::AcceptLoss { workload, .. } = request {
            return self.host_for_accepted_loss(*workload);
        }
        if let OrderRequest::RunReplicaTask { workload, task: ReplicaTask::Release, .. } = request {
            return self.other_host_running(*workload);
        }
        if let OrderRequest::RebuildReplica { host, .. }
        | OrderRequest::RunReplicaTask { host, .. }
        | OrderRequest::NewGeneration { host, .. } = request
        {
            return host.and_then(unless_local);
        }

        // These orders affect only the host that receives them, so the sender gives them to each host
        // separately.
        if let OrderRequest::ExemptFromFenceBudget { .. } | OrderRequest::PowerDown { .. } = request {
            return None;
        }

        if !self.is_quorate(now) {
            // Ending a maintenance needs no quorum, so that it also works on the host that is in maintenance.
            let needs_quorum = !matches!(request, OrderRequest::SetMaintenance { duration: None, .. });
            return if needs_quorum { self.quorate_peer_for(request) } else { None };
        }

        match request {
            OrderRequest::Fence { host, .. }
                if !self.cluster.can_reach_power_devices(self.me.host, *host) =>
            {
                self.power_switcher_of(*host).map(|switcher| switcher.host)
            }
            // The *power switcher*, the host that operates the target's power devices, can power the target
            // on. But only the coordinator can end a quarantine, which keeps a host off after too many
            // fences.
            OrderRequest::Unfence { host, .. }
                if self.power_switcher_of(*host).is_some() && !self.is_quarantined(*host) =>
            {
                self.power_switcher_of(*host).and_then(|switcher| unless_local(switcher.host))
            }
            OrderRequest::Unfence { .. } if !self.is_coordinator(now) => {
                self.quorum.view().first().and_then(|coordinator| unless_local(coordinator.host))
            }
            OrderRequest::Move { workload, .. }
            | OrderRequest::MoveOrRestart { workload, .. }
            | OrderRequest::Kill { workload, .. }
                if self.workloads.local_phases().get(workload) != Some(&WorkloadPhase::Running) =>
            {
                self.other_host_running(*workload)
            }
            // An order to fence this host is rejected instead of being forwarded, because the operator would
            // not get to see its result.
            OrderRequest::Fence { .. }
            | OrderRequest::AcceptLoss { .. }
            | OrderRequest::RebuildReplica { .. }
            | OrderRequest::NewGeneration { .. }
            | OrderRequest::RunReplicaTask { .. }
            | OrderRequest::Unfence { .. }
            | OrderRequest::Move { .. }
            | OrderRequest::MoveOrRestart { .. }
            | OrderRequest::ConfirmDead { .. }
            | OrderRequest::SetDesiredState { .. }
            | OrderRequest::SetDrain { .. }
            | OrderRequest::ExemptFromFenceBudget { .. }
            | OrderRequest::PowerDown { .. }
            | OrderRequest::Kill { .. }
            | OrderRequest::SetSiteDrain { .. }
            | OrderRequest::SetDisarm { .. }
            | OrderRequest::SetUnmanaged { .. }
            | OrderRequest::SetMaintenance { .. } => None,
        }
    }

    /// Returns a peer that reports a quorum. The target of the order is never chosen, because the order may
    /// take it out of service.
    fn quorate_peer_for(&self, request: &OrderRequest) -> Option<HostId> {
        let (_, target_host, ..) = request.to_order();
        self.heard_peers()
            .filter(|accepted| accepted.heartbeat.quorate)
            .map(|accepted| accepted.heartbeat.from.host)
            .filter(|host| Some(*host) != target_host)
            .min()
    }
}
