//! Decides what follows when other hosts cannot connect to a workload that answers on this host, for example because of a closed firewall port.
//!
//! If a peer used to reach the workload, an alarm is raised. If the workload has just moved here, and the same peer reached it on the previous
//! host, the workload goes back. Nothing else is ever restarted or moved, because the fault may as well lie with the peer.

use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::moves::time_for_move;
use super::{LocalWorkload, Move};
use crate::action::{Answering, PeerCheck};
use crate::config::Workload;
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadReason};
use crate::status::{PeerCheckState, PeerCheckStatus, all_of};

/// A peer has to fail for this long before it counts. Switches and routers may need a few seconds to learn the new place of an address.
const FAILURE_TOLERANCE: Duration = Duration::secs(10);

/// Whether other hosts can connect to a workload since its start on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reachability {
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

impl Reachability {
    /// Forgets a failure that has not counted yet. While the workload fails its own check, a peer's failure says nothing about the network.
    pub(super) fn interrupt(&mut self) {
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
    pub(super) fn take_peer_checks(&mut self, id: WorkloadId, results: &[(HostId, PeerCheck)]) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        let is_running = self.workloads.here.get(&id) == Some(&LocalWorkload::Running);
        if !is_running || self.answering(id) != Some(&Answering::Yes) || self.is_unmanaged(id) {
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
        let Reachability::Lost(why) = after else {
            return self.alarms.clear(&mut self.actions, alarm);
        };
        let is_new = matches!(before, Reachability::Failing { .. });
        match self.host_to_return_to(workload, results) {
            Some(previous) if is_new => self.send_back(workload, previous, &why),
            Some(_) | None => {
                let (name, host) = (&workload.name, self.name(self.me.host));
                let what = format!(
                    "workload {name} answers on {host}, but clients may not reach it: {why}. Check the firewall and the network of {host}"
                );
                self.alarms.raise_for(&mut self.actions, alarm, what);
            }
        }
    }

    fn reachability_after(&self, before: &Reachability, results: &[(HostId, PeerCheck)]) -> Reachability {
        let mut lost = Vec::new();
        let mut never_reached = Vec::new();
        for (peer, result) in results {
            match result {
                PeerCheck::Reached => {}
                PeerCheck::NeverReached(why) => never_reached.push((*peer, why.as_str())),
                PeerCheck::Lost { why, .. } => lost.push((*peer, why.as_str())),
            }
        }
        if let Some(why) = self.describe_failures(&lost) {
            return before.after_loss(why, self.now);
        }
        if never_reached.len() < results.len() {
            return Reachability::Reached;
        }
        match (self.describe_failures(&never_reached), before) {
            (Some(why), _) => Reachability::NeverReached(why),
            // No peer has answered, which disproves nothing.
            (None, Reachability::Reached | Reachability::NeverReached(_) | Reachability::Lost(_)) => {
                before.clone()
            }
            (None, Reachability::Untested | Reachability::Failing { .. }) => {
                Reachability::NeverReached("no other host could be asked".to_owned())
            }
        }
    }

    /// Names the peers, with the error of the first one.
    fn describe_failures(&self, failures: &[(HostId, &str)]) -> Option<String> {
        let (_, why) = failures.first()?;
        let peers: Vec<String> = failures.iter().map(|(peer, _)| self.name(*peer).to_owned()).collect();
        Some(format!("{} cannot connect to {why}", all_of(&peers)))
    }

    /// The host from which the workload has just moved here, if that host can take it back. After a failover, it cannot.
    fn host_to_return_to(&self, workload: &Workload, results: &[(HostId, PeerCheck)]) -> Option<Incarnation> {
        // SAFE-3: no other host would start the workload.
        if !self.is_quorate(self.now)
            || self.is_disturbed()
            || !self.lost_hosts_that_could_run(workload.id).is_empty()
        {
            return None;
        }
        let is_reached_by_any = results.iter().any(|(_, result)| *result == PeerCheck::Reached);
        for (peer, result) in results {
            let PeerCheck::Lost { just_before_on: Some(previous), .. } = result else { continue };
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
        let why = format!("{why}, which worked while the workload ran on {}", self.name(previous.host));
        self.give_up(id, &why);
        // A drained host gets the workload only if no other host can run it.
        if self.may_take(workload, previous) {
            let until = self.now.after(time_for_move(workload));
            self.workloads.moves.insert(id, Move { to: Some(previous.host), until });
        }
        self.stop(id, WorkloadReason::GivenAway { why, drained: false });
    }

    /// `None` unless the workload runs here, and has a port to which other hosts could connect.
    pub(in crate::engine) fn peer_check_status(&self, workload: &Workload) -> Option<PeerCheckStatus> {
        let is_running = self.workloads.here.get(&workload.id) == Some(&LocalWorkload::Running);
        if !is_running
            || self.is_unmanaged(workload.id)
            || self.cluster.hosts.len() < 2
            || workload.client_ports().is_empty()
        {
            return None;
        }
        let (state, why) =
            match self.workloads.services.get(&workload.id).map(|service| &service.reachability) {
                None | Some(Reachability::Untested) => (PeerCheckState::Waiting, None),
                Some(Reachability::Reached) => (PeerCheckState::Reached, None),
                Some(Reachability::NeverReached(why)) => (PeerCheckState::NeverReached, Some(why)),
                Some(Reachability::Failing { why, .. }) => (PeerCheckState::Failing, Some(why)),
                Some(Reachability::Lost(why)) => (PeerCheckState::Lost, Some(why)),
            };
        Some(PeerCheckStatus { state, why: why.cloned() })
    }
}
