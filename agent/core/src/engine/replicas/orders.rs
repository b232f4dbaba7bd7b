//! Handles an operator's orders to accept a loss of writes and to rebuild a replica.
//!
//! Both orders can discard data, so each is refused unless the state of the replicas makes it safe or
//! necessary. That state is described by the *sync set*, which lists the replicas that have every
//! acknowledged write. The host that runs the workload is the *primary*.

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::action::{EngineAction, ReplicaOrder, RequestRefusedError};
use crate::engine::Engine;
use palisade_config::Workload;

impl Engine {
    /// Lets the workload start here although this host's replica may lack acknowledged writes. `nonce` is a
    /// random number that identifies this order. The permission is valid for one start, and is forgotten when
    /// the agent restarts.
    pub(in crate::engine) fn order_accept_loss(
        &mut self,
        id: WorkloadId,
        nonce: u64,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        if self.workloads.desired_state().stopped.contains(id) && !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let name = self.named_workload(id);
        let here = self.host_name(self.me.host).to_owned();
        if !self.has_current_replica_notices(id) {
            return refused(format!(
                "the replica of {name} on another host has just changed. Run the command again in a moment"
            ));
        }
        // The order is normally refused if another host is in sync, because that host could start without a
        // loss. But if the replicas have diverged, even an in-sync host cannot start. The order then selects
        // the replica to keep.
        let is_in_sync_set = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|replica| replica.known_sync_set.complete_replicas.contains(&self.me));
        let is_choosing_between_replicas = is_in_sync_set && self.have_replicas_diverged(id);
        let in_sync_holder = if is_choosing_between_replicas {
            None
        } else {
            self.other_replica_holders(id)
                .find(|(member, notice)| self.has_complete_replica(id, *member, *notice))
        };
        if let Some((member, _)) = in_sync_holder {
            if self.has_superseded_data(id) {
                return self.roll_back_to_superseded_data(id, nonce, operator);
            }
            return refused(format!(
                "the replica of {name} on {other} is in sync, so nothing has to be lost. Run `palisade status` on {other} to see why {name} does not start there",
                other = self.host_name(member.host)
            ));
        }
        if self.workloads.local_phases().contains_key(&id) {
            return refused(format!("{name} already runs on {here}, or is about to"));
        }
        let lacks_writes = self.lacks_writes(id);
        match self.workloads.replicas.get_mut(&id) {
            Some(replica) if replica.state != ReplicaState::Usable => {
                return refused(format!("the replica of {name} on {here} is not usable"));
            }
            None => return refused(format!("{here} has no replica of the data of {name}")),
            Some(_) if !lacks_writes => {
                return refused(format!(
                    "the replica of {name} on {here} is in sync, so nothing has to be lost. Run `palisade status` to see why {name} does not start"
                ));
            }
            Some(replica) => replica.accepted_loss = Some(nonce),
        }
        self.has_unsent_changes = true;
        // Ordering a start also resets the workload's failure count, which could otherwise block the start.
        if self.is_quorate(self.now) {
            self.order_desired_state(id, true, operator);
        }
        Ok(format!(
            "{name} may start on {here}, although the replica there may lack acknowledged writes. When the other replicas answer again, they follow this one, and set aside any writes that only they have"
        ))
    }

    /// Whether `member` may run the workload and has an in-sync replica. The replica does not count if it
    /// predates a restore or an accepted loss that this host knows of.
    fn has_complete_replica(
        &self,
        id: WorkloadId,
        member: Incarnation,
        notice: Option<&ReplicaNotice>,
    ) -> bool {
        let known = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set);
        let may_run = self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&member.host));
        may_run
            && notice.is_some_and(|notice| {
                notice.state == ReplicaState::Usable
                    && notice.sync_set.complete_replicas.contains(&member)
                    && known.is_none_or(|known| notice.sync_set.descends_from(known))
            })
    }

    /// Removes the replica on this host and rebuilds it from the primary, at an operator's request.
    pub(in crate::engine) fn order_replica_rebuild(
        &mut self,
        id: WorkloadId,
        target: Option<HostId>,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let name = self.named_workload(id);
        let here = self.host_name(self.me.host).to_owned();
        if let Some(target) = target.filter(|target| *target != self.me.host) {
            return refused(format!(
                "the replica is on {0}: run this command on {0}",
                self.host_name(target)
            ));
        }
        let Some(replica) = self.workloads.replicas.get(&id) else {
            return refused(format!("{here} has no replica of the data of {name}"));
        };
        if self.workloads.local_phases().contains_key(&id) {
            return refused(format!(
                "{here} runs {name}, and the other replicas follow this one. To rebuild it, first run `palisade workload move {name}`"
            ));
        }
        let primary = replica.known_sync_set.written_by.filter(|writer| *writer != self.me);
        let primary = primary.filter(|writer| {
            let notice = self
                .recent_heartbeat_of(*writer)
                .and_then(|heartbeat| self.last_replica_notice(heartbeat, id));
            notice.is_some_and(|notice| notice.is_in_force)
        });
        let Some(primary) = primary else {
            return refused(format!(
                "no other host accepts writes to {name} now, so there is no data to copy. Run `palisade status` to see why"
            ));
        };
        self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::Rebuild });
        Ok(format!(
            "the replica of {name} on {here} is removed, and rebuilt from {}. Run `palisade replica list {name}` to see when it is in sync again",
            self.host_name(primary.host)
        ))
    }

    /// Returns the host to which an order to accept a loss has to be forwarded. Returns `None` if this host
    /// should handle the order, because its own replica is usable or no other replica is.
    pub(in crate::engine) fn host_for_accepted_loss(&self, id: WorkloadId) -> Option<HostId> {
        let own = self.workloads.replicas.get(&id);
        let is_usable = |(_, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
        };
        if own.is_some_and(|replica| replica.state == ReplicaState::Usable) {
            return None;
        }
        self.other_replica_holders(id).find(is_usable).map(|(member, _)| member.host)
    }

    /// Returns a warning if only one in-sync replica would remain while this host's replica is rebuilt.
    pub(in crate::engine) fn rebuild_warning(&self, workload: &Workload) -> Option<String> {
        let replica = self.workloads.replicas.get(&workload.id)?;
        let others = replica.known_sync_set.complete_replicas.iter().filter(|member| **member != self.me);
        let others: Vec<&str> = others.map(|member| self.host_name(member.host)).collect();
        let [last] = others.as_slice() else { return None };
        Some(format!(
            "until the replica on {} is rebuilt, only {last} has an in-sync replica of {}. If {last} fails meanwhile, no other host can start it",
            self.host_name(self.me.host),
            workload.name
        ))
    }
}
