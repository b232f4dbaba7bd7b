//! Orders of operators about the copies of a workload's data.

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::action::{EngineAction, ReplicaOrder, RequestRefusedError};
use crate::engine::Engine;
use palisade_config::Workload;

impl Engine {
    /// An operator accepts the loss of the acknowledged writes that this host's copy lacks, so that the workload can start here. `loss` is a
    /// new random number. The permission is good for one start, and ends with the agent's process.
    pub(in crate::engine) fn accept_loss_by_hand(
        &mut self,
        id: WorkloadId,
        loss: u64,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        if self.workloads.desired_state().stopped.contains(id) && !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        let refused = |why: String| Err(RequestRefusedError::ReplicaStateForbids { reason: why });
        let (name, here) = (self.named_workload(id), self.host_name(self.me.host).to_owned());
        if !self.has_current_replica_notices(id) {
            return refused(format!(
                "another host has news about its replica of {name}. Run the command again in a moment"
            ));
        }
        // If a third copy has other writes, neither of two complete copies starts until an operator has chosen one.
        let is_named = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|copy| copy.known_sync_set.complete_replicas.contains(&self.me));
        let is_a_choice = is_named && self.have_replicas_diverged(id);
        let complete = self.other_replica_holders(id).find(|one| !is_a_choice && self.is_complete(id, *one));
        if let Some((who, _)) = complete {
            if self.has_superseded_data(id) {
                return self.return_to_superseded_data(id, loss, by);
            }
            return refused(format!(
                "the replica of {name} on {other} is in sync, so nothing has to be lost. `palisade status` on {other} shows why {name} does not start there",
                other = self.host_name(who.host)
            ));
        }
        if self.workloads.local_phases().contains_key(&id) {
            return refused(format!("{name} already runs on {here}, or is about to"));
        }
        let lacks_writes = self.lacks_writes(id);
        match self.workloads.replicas.get_mut(&id) {
            Some(copy) if copy.state != ReplicaState::Usable => {
                return refused(format!("the replica of {name} on {here} is not usable"));
            }
            None => return refused(format!("{here} has no replica of the data of {name}")),
            Some(_) if !lacks_writes => {
                return refused(format!(
                    "the replica of {name} on {here} is in sync, so nothing has to be lost. `palisade status` shows why {name} does not start"
                ));
            }
            Some(copy) => copy.accepted_loss = Some(loss),
        }
        self.has_unsent_changes = true;
        // Earlier failures of the workload do not count any more.
        if self.is_quorate(self.now) {
            self.order_desired_state(id, true, by);
        }
        Ok(format!(
            "{name} may start on {here}, although the replica there may lack acknowledged writes. When the other replicas answer again, they follow this one, and keep aside what only they have"
        ))
    }

    /// Whether a member's copy has all data, and its sync set has every accepted loss that this host knows.
    fn is_complete(&self, id: WorkloadId, (who, notice): (Incarnation, Option<&ReplicaNotice>)) -> bool {
        let known = self.workloads.replicas.get(&id).map(|copy| &copy.known_sync_set);
        let may_run = self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&who.host));
        may_run
            && notice.is_some_and(|notice| {
                notice.state == ReplicaState::Usable
                    && notice.sync_set.complete_replicas.contains(&who)
                    && known.is_none_or(|known| notice.sync_set.descends_from(known))
            })
    }

    /// An operator has the copy on this host removed and made anew.
    pub(in crate::engine) fn rebuild_replica_by_hand(
        &mut self,
        id: WorkloadId,
        on: Option<HostId>,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let refused = |why: String| Err(RequestRefusedError::ReplicaStateForbids { reason: why });
        let (name, here) = (self.named_workload(id), self.host_name(self.me.host).to_owned());
        if let Some(on) = on.filter(|on| *on != self.me.host) {
            return refused(format!("the replica is on {0}: run this command on {0}", self.host_name(on)));
        }
        let Some(copy) = self.workloads.replicas.get(&id) else {
            return refused(format!("{here} has no replica of the data of {name}"));
        };
        if self.workloads.local_phases().contains_key(&id) {
            return refused(format!(
                "{here} runs {name}, and the other replicas follow this one. To rebuild it, first run `palisade workload move {name}`"
            ));
        }
        let primary = copy.known_sync_set.written_by.filter(|by| *by != self.me);
        let primary = primary.filter(|by| {
            let notice = self.recent_heartbeat_of(*by).and_then(|said| self.last_replica_notice(said, id));
            notice.is_some_and(|notice| notice.is_in_force)
        });
        let Some(primary) = primary else {
            return refused(format!(
                "no other host accepts writes to {name} now, so there is no data to copy. `palisade status` shows the reason"
            ));
        };
        self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::Rebuild });
        Ok(format!(
            "the replica of {name} on {here} is removed, and rebuilt from {}. `palisade replica list {name}` shows when it is in sync again",
            self.host_name(primary.host)
        ))
    }

    /// The host whose copy an operator means who accepts a loss: this one, if it has a usable copy.
    pub(in crate::engine) fn host_for_accepted_loss(&self, id: WorkloadId) -> Option<HostId> {
        let own = self.workloads.replicas.get(&id);
        let is_usable = |(_, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
        };
        match own.is_some_and(|copy| copy.state == ReplicaState::Usable) {
            true => None,
            false => self.other_replica_holders(id).find(is_usable).map(|(who, _)| who.host),
        }
    }

    /// The protection that is lost while a copy is made anew.
    pub(in crate::engine) fn protection_lost_by_rebuild(&self, workload: &Workload) -> Option<String> {
        let copy = self.workloads.replicas.get(&workload.id)?;
        let others = copy.known_sync_set.complete_replicas.iter().filter(|who| **who != self.me);
        let others: Vec<&str> = others.map(|who| self.host_name(who.host)).collect();
        let [last] = others.as_slice() else { return None };
        Some(format!(
            "until the replica on {} is rebuilt, only {last} has an in-sync replica of {}. If {last} fails meanwhile, no other host can start it",
            self.host_name(self.me.host),
            workload.name
        ))
    }
}
