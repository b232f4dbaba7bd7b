//! Which other host has to carry out an order that an operator gives on this host. It changes nothing, and leaves no record: the host that
//! carries out the order, or rejects it, records it.

use palisade_proto::{HostId, Time};

use crate::action::{OrderRequest, ReplicaTask};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;

impl Engine {
    /// The host that has to carry out this order. `None`: this host decides about the order itself.
    #[must_use]
    pub fn executing_host(&self, request: &OrderRequest, now: Time) -> Option<HostId> {
        // Who decides about the start of the cluster is known before any host has a quorum.
        if let OrderRequest::ConfirmDead { host, .. } = request
            && !self.is_admitted()
            && let Some(lock) = self.cold_start.lock()
        {
            let decider = lock.decider.host;
            return (decider != self.me.host && decider != *host).then_some(decider);
        }
        // The order is about the copy on one host, whether that host has a quorum or not.
        if let OrderRequest::AcceptLoss { workload, .. } = request {
            return self.host_for_accepted_loss(*workload);
        }
        if let OrderRequest::RunReplicaTask { workload, task: ReplicaTask::Release, .. } = request {
            return self.other_host_running(*workload);
        }
        if let OrderRequest::RebuildReplica { host: on, .. }
        | OrderRequest::RunReplicaTask { host: on, .. }
        | OrderRequest::NewGeneration { host: on, .. } = request
        {
            return on.filter(|on| *on != self.me.host);
        }
        // Each host gets an order of its own.
        if let OrderRequest::ExemptFromFenceBudget { .. } | OrderRequest::PowerDown { .. } = request {
            return None;
        }
        if !self.is_quorate(now) {
            // The end of a maintenance needs no quorum, and the host in maintenance has none.
            let needs_quorum = !matches!(request, OrderRequest::SetMaintenance { duration: None, .. });
            return self.quorate_peer(request).filter(|_| needs_quorum);
        }
        match request {
            OrderRequest::Fence { host, .. }
                if !self.cluster.can_reach_power_devices(self.me.host, *host) =>
            {
                self.power_switcher_of(*host).map(|who| who.host)
            }
            // Only the coordinator ends a quarantine.
            OrderRequest::Unfence { host, .. }
                if self.power_switcher_of(*host).is_some() && !self.is_quarantined(*host) =>
            {
                self.power_switcher_of(*host).map(|who| who.host).filter(|host| *host != self.me.host)
            }
            OrderRequest::Unfence { .. } if !self.is_coordinator(now) => {
                self.quorum.view().first().map(|who| who.host).filter(|host| *host != self.me.host)
            }
            OrderRequest::Move { workload, .. }
            | OrderRequest::MoveOrRestart { workload, .. }
            | OrderRequest::Kill { workload, .. }
                if self.workloads.local_phases().get(workload) != Some(&WorkloadPhase::Running) =>
            {
                self.other_host_running(*workload)
            }
            // A host does not have itself fenced by another one: only there, the operator sees what becomes of it.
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

    /// A host that reports a quorum, for a host that has none. It is not the one that the order takes away.
    fn quorate_peer(&self, request: &OrderRequest) -> Option<HostId> {
        let (_, about, ..) = request.to_order();
        let quorate = self.heard_peers().filter(|accepted| accepted.heartbeat.quorate);
        quorate.map(|accepted| accepted.heartbeat.from.host).filter(|host| Some(*host) != about).min()
    }
}
