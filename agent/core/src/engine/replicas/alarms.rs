//! Alarms about the copies of workloads' data. The host with the primary raises them, since it knows the most.

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{Duration, HostId, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::AlarmCode;
use palisade_config::{PartKind, Workload};

/// A standby that restarts is back sooner.
const SINGLE: Duration = Duration::secs(10);
/// A lost standby is usually confirmed off sooner, and then the writes go on.
const WAITS: Duration = Duration::secs(3);

impl Engine {
    pub(super) fn watch_replicas(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            let id = workload.id;
            if !self.workloads.replicas.contains_key(&id) {
                continue;
            }
            if !workload.is_replicated() {
                use AlarmCode::{ReplicaFailed, ReplicaMissing, ReplicasDiverged, WritesWaitForReplica};
                for code in [ReplicasDiverged, ReplicaFailed, ReplicaMissing, WritesWaitForReplica] {
                    self.alarms.clear(&mut self.actions, (id, code));
                }
                continue;
            }
            self.watch_unreported_replicas(id);
            let single = self.why_single(workload);
            let single = self.lasting(id, single, SINGLE, |copy| &mut copy.sole_replica_since);
            self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicaMissing), single);
            let waits = self.why_writes_wait(workload);
            let waits = self.lasting(id, waits, WAITS, |copy| &mut copy.stalled_since);
            self.alarms.set(&mut self.actions, (id, AlarmCode::WritesWaitForReplica), waits);
            let apart = self.have_replicas_diverged(id).then(|| self.describe_divergence(workload));
            self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicasDiverged), apart);
        }
    }

    /// The program that keeps this host's copy needs a person.
    pub(super) fn report_keeper_problem(&mut self, id: WorkloadId, problem: Option<&str>) {
        let (name, here) = (self.named_workload(id), self.host_name(self.me.host));
        let what = problem.map(|problem| format!("the replica of {name} on {here} has a problem: {problem}"));
        self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicaFailed), what);
    }

    /// What is still so after this time.
    fn lasting(
        &mut self,
        id: WorkloadId,
        what: Option<String>,
        time: Duration,
        since: fn(&mut super::LocalReplica) -> &mut Option<palisade_proto::Time>,
    ) -> Option<String> {
        let now = self.now;
        let since = since(self.workloads.replicas.get_mut(&id)?);
        if what.is_none() {
            *since = None;
            return None;
        }
        let until = since.get_or_insert(now).after(time);
        self.wake_at(until);
        what.filter(|_| now >= until)
    }

    pub(super) fn is_local_primary(&self, id: WorkloadId) -> bool {
        self.workloads.local_phases().get(&id) == Some(&WorkloadPhase::Running)
    }

    /// Why no second copy has every acknowledged write.
    fn why_single(&self, workload: &Workload) -> Option<String> {
        let copy =
            self.workloads.replicas.get(&workload.id).filter(|_| self.is_local_primary(workload.id))?;
        let others = workload.hosts.iter().copied().filter(|host| *host != self.me.host);
        let others: Vec<HostId> = others.collect();
        let has_second = copy.known_sync_set.complete_replicas.iter().any(|who| *who != self.me);
        // The configuration accepts the loss of the writes that such a copy lacks.
        let is_recent = |notice: &ReplicaNotice| {
            notice.state == ReplicaState::Usable
                && notice.max_lag.is_some_and(|behind| behind <= workload.max_data_loss)
        };
        let successors = self
            .other_replica_holders(workload.id)
            .filter(|(who, _)| copy.known_sync_set.successors.contains(who.host));
        let mut notices = successors.filter_map(|(_, notice)| notice);
        // So does `replication = "async"`, if an operator decides about each loss.
        let is_by_hand = workload.replicates_async
            && workload.max_data_loss == Duration(0)
            && !copy.connected_standbys.is_empty();
        if has_second || is_by_hand || others.is_empty() || notices.any(is_recent) {
            return None;
        }
        let why = others.iter().map(|host| self.why_incomplete(workload, *host)).collect::<Vec<_>>();
        let (name, here) = (&workload.name, self.host_name(self.me.host));
        Some(format!(
            "only {here} has an in-sync replica of {name}, so no other host can start {name} without a loss: {}",
            why.join(". ")
        ))
    }

    fn why_incomplete(&self, workload: &Workload, host: HostId) -> String {
        let never_waits = workload.parts.iter().any(|part| matches!(part.kind, PartKind::CustomReplica(_)));
        let (name, here) = (self.host_name(host), self.host_name(self.me.host));
        let heard =
            self.last_accepted(host).and_then(|accepted| self.recent_heartbeat_of(accepted.heartbeat.from));
        let state = heard.map(|said| self.last_replica_notice(said, workload.id).map(|notice| notice.state));
        match state {
            _ if self.is_in_maintenance(host) => {
                format!("{name} is in maintenance. To end it, run `palisade maintenance off {name}`")
            }
            None => format!("{name} is not connected. Start {name}, or repair the network to it"),
            Some(None) => {
                format!("the agent on {name} does not report a replica. If it is older, upgrade it")
            }
            Some(Some(ReplicaState::Usable)) if never_waits && workload.max_data_loss == Duration(0) => {
                format!(
                    "the replica on {name} may lack the last writes. To accept their loss, set `max_loss`"
                )
            }
            Some(Some(ReplicaState::Usable)) => {
                format!(
                    "the replica on {name} does not follow {here} yet. `palisade replica list` shows what it does"
                )
            }
            Some(Some(ReplicaState::Partial | ReplicaState::Absent)) => {
                format!(
                    "the replica on {name} has no complete data yet. `palisade replica list` shows whether it is being rebuilt"
                )
            }
        }
    }

    /// For which copy the clients wait.
    fn why_writes_wait(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let copy = self.workloads.replicas.get(&id).filter(|_| self.is_local_primary(id))?;
        // The alarm about the disk says more.
        let (waits_for, _) = copy.wait_order.as_ref().filter(|_| !copy.has_failed_disk())?;
        let late: Vec<HostId> =
            waits_for.iter().copied().filter(|host| copy.lagging_standbys.contains(host)).collect();
        let first = late.iter().find(|host| !self.awaits_power_off(**host))?;
        // The primary goes on without it as soon as all of these know about it, or are proven dead.
        let unaware: Vec<Incarnation> = self.members_unaware_of_sync_set(id).collect();
        let why = unaware.first().map_or_else(
            || {
                format!(
                    "{} must record this on its disk. If that takes long, check the disk",
                    self.host_name(self.me.host)
                )
            },
            |who| {
                let name = self.host_name(who.host);
                if let Some(wait) = self.silent_standby_timeout(id, *who) {
                    return format!(
                        "{name} must be confirmed off or stay silent for {wait} (`standby_timeout`). No action is needed"
                    );
                }
                match self.recent_heartbeat_of(*who) {
                    Some(_) => format!("{name} has not confirmed it: see `palisade status` on {name}"),
                    None => {
                        let remedy = self.not_proven_dead_reason(*who).unwrap_or_else(|| self.not_proven_dead_hint(*who));
                        format!("{name} must be confirmed off first. {remedy}")
                    }
                }
            },
        );
        Some(format!(
            "writes to {} wait for the replica on {}, which does not follow. To go on without this replica, {why}",
            workload.name,
            self.host_name(*first)
        ))
    }
}
