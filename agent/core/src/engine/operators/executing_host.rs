//! Which other host has to carry out an order that an operator gives on this host. It changes nothing, and leaves no record: the host that
//! carries out the order, or rejects it, records it.

use palisade_proto::{HostId, Time};

use crate::action::{CopyTask, Request};
use crate::engine::Engine;
use crate::engine::workloads::LocalWorkload;

impl Engine {
    /// The host that has to carry out this order. `None`: this host decides about the order itself.
    #[must_use]
    pub fn executing_host(&self, request: &Request, now: Time) -> Option<HostId> {
        // Who decides about the start of the cluster is known before any host has a quorum.
        if let Request::Confirm { host, .. } = request
            && !self.is_admitted()
            && let Some(lock) = self.cold.lock()
        {
            let decider = lock.decider.host;
            return (decider != self.me.host && decider != *host).then_some(decider);
        }
        // The order is about the copy on one host, whether that host has a quorum or not.
        if let Request::AcceptLoss { workload, .. } = request {
            return self.takes_loss(*workload);
        }
        if let Request::CopyTask { workload, task: CopyTask::Release, .. } = request {
            return self.runs_on_another(*workload);
        }
        if let Request::RebuildCopy { on, .. }
        | Request::CopyTask { on, .. }
        | Request::NewGeneration { on, .. } = request
        {
            return on.filter(|on| *on != self.me.host);
        }
        // Each host gets an order of its own.
        if let Request::Exempt { .. } | Request::PowerDown { .. } = request {
            return None;
        }
        if !self.is_quorate(now) {
            // The end of a maintenance needs no quorum, and the host in maintenance has none.
            let needs_quorum = !matches!(request, Request::Maintain { length: None, .. });
            return self.quorate_peer(request).filter(|_| needs_quorum);
        }
        match request {
            Request::Fence { host, .. } if !self.cluster.reaches_power(self.me.host, *host) => {
                self.switcher_of(*host).map(|who| who.host)
            }
            // Only the coordinator ends a quarantine.
            Request::Unfence { host, .. }
                if self.switcher_of(*host).is_some() && !self.is_quarantined(*host) =>
            {
                self.switcher_of(*host).map(|who| who.host).filter(|host| *host != self.me.host)
            }
            Request::Unfence { .. } if !self.is_coordinator(now) => {
                self.quorum.view().first().map(|who| who.host).filter(|host| *host != self.me.host)
            }
            Request::Move { workload, .. }
            | Request::MoveOrRestart { workload, .. }
            | Request::Kill { workload, .. }
                if self.workloads.here().get(workload) != Some(&LocalWorkload::Running) =>
            {
                self.runs_on_another(*workload)
            }
            // A host does not have itself fenced by another one: only there, the operator sees what becomes of it.
            Request::Fence { .. }
            | Request::AcceptLoss { .. }
            | Request::RebuildCopy { .. }
            | Request::NewGeneration { .. }
            | Request::CopyTask { .. }
            | Request::Unfence { .. }
            | Request::Move { .. }
            | Request::MoveOrRestart { .. }
            | Request::Confirm { .. }
            | Request::Desire { .. }
            | Request::Drain { .. }
            | Request::Exempt { .. }
            | Request::PowerDown { .. }
            | Request::Kill { .. }
            | Request::Site { .. }
            | Request::Arm { .. }
            | Request::Unmanage { .. }
            | Request::Maintain { .. } => None,
        }
    }

    /// A host that reports a quorum, for a host that has none. It is not the one that the order takes away.
    fn quorate_peer(&self, request: &Request) -> Option<HostId> {
        let (_, about, ..) = request.told();
        let quorate = self.heard().filter(|accepted| accepted.heartbeat.quorate);
        quorate.map(|accepted| accepted.heartbeat.from.host).filter(|host| Some(*host) != about).min()
    }
}
