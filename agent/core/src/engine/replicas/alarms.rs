//! Raises and clears the alarms about the replicas of a workload's data.
//!
//! The host that runs the workload (the *primary*) reports missing replicas and stalled writes, because it
//! knows the most about them. These two alarms are delayed, so that a routine restart or fence does not raise
//! them.
//!
//! The other hosts with a replica are *standbys*. The *sync set* lists the replicas that have every
//! acknowledged write, and a write is acknowledged only when all of them have received it.

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{Duration, HostId, WorkloadId};

use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::AlarmCode;
use palisade_config::{PartKind, Workload};

/// The delay of the alarm about a missing replica. This is enough for a standby to restart.
const MISSING_REPLICA_DELAY: Duration = Duration::secs(10);
/// The delay of the alarm about stalled writes. This is usually enough to confirm that a lost standby is off,
/// after which the writes resume.
const STALLED_WRITES_DELAY: Duration = Duration::secs(3);

impl Engine {
    /// Updates the alarms about missing replicas, stalled writes and diverged replicas.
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
            let missing = self.describe_missing_redundancy(workload);
            let missing = self
                .delay_alarm(id, missing, MISSING_REPLICA_DELAY, |replica| &mut replica.sole_replica_since);
            self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicaMissing), missing);
            let stalled = self.describe_stalled_writes(workload);
            let stalled =
                self.delay_alarm(id, stalled, STALLED_WRITES_DELAY, |replica| &mut replica.stalled_since);
            self.alarms.set(&mut self.actions, (id, AlarmCode::WritesWaitForReplica), stalled);

            let divergence =
                if self.have_replicas_diverged(id) { Some(self.describe_divergence(workload)) } else { None };
            self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicasDiverged), divergence);
        }
    }

    /// Raises the alarm about a problem that the local replica's driver cannot fix, or clears the alarm if
    /// `problem` is `None`.
    pub(super) fn report_replica_problem(&mut self, id: WorkloadId, problem: Option<&str>) {
        let name = self.named_workload(id);
        let here = self.host_name(self.me.host);
        let message =
            problem.map(|problem| format!("the replica of {name} on {here} has a problem: {problem}"));
        self.alarms.set(&mut self.actions, (id, AlarmCode::ReplicaFailed), message);
    }

    /// Returns `message` once the alarm condition has lasted for `delay`, and `None` until then. The argument
    /// `message` is `None` while the condition is absent. `since` selects the field that stores when the
    /// condition began.
    fn delay_alarm(
        &mut self,
        id: WorkloadId,
        message: Option<String>,
        delay: Duration,
        since: fn(&mut super::LocalReplica) -> &mut Option<palisade_proto::Time>,
    ) -> Option<String> {
        let now = self.now;
        let since = since(self.workloads.replicas.get_mut(&id)?);
        if message.is_none() {
            *since = None;
            return None;
        }
        let until = since.get_or_insert(now).after(delay);
        self.wake_at(until);
        if now >= until { message } else { None }
    }

    pub(super) fn is_local_primary(&self, id: WorkloadId) -> bool {
        self.workloads.local_phases().get(&id) == Some(&WorkloadPhase::Running)
    }

    /// Returns the alarm text if this host is the primary and no second replica has every acknowledged write.
    fn describe_missing_redundancy(&self, workload: &Workload) -> Option<String> {
        if !self.is_local_primary(workload.id) {
            return None;
        }
        let replica = self.workloads.replicas.get(&workload.id)?;
        let others = workload.hosts.iter().copied().filter(|host| *host != self.me.host);
        let others: Vec<HostId> = others.collect();
        let has_in_sync_standby =
            replica.known_sync_set.complete_replicas.iter().any(|member| *member != self.me);
        // A lagging replica provides enough redundancy if its lag is within `max_loss` and the sync set lists
        // its host as a *successor*, that is, as a host that may take over despite missing writes.
        let is_within_max_loss = |notice: &ReplicaNotice| {
            notice.state == ReplicaState::Usable
                && notice.max_lag.is_some_and(|lag| lag <= workload.max_data_loss)
        };
        let successors = self
            .other_replica_holders(workload.id)
            .filter(|(member, _)| replica.known_sync_set.successors.contains(member.host));
        let mut notices = successors.filter_map(|(_, notice)| notice);
        // With `replication = "async"` and no `max_loss`, a connected standby is expected to lag, so its lag
        // is no reason for an alarm.
        let is_lag_expected = workload.replicates_async
            && workload.max_data_loss == Duration(0)
            && !replica.connected_standbys.is_empty();
        if has_in_sync_standby || is_lag_expected || others.is_empty() || notices.any(is_within_max_loss) {
            return None;
        }
        let reasons =
            others.iter().map(|host| self.describe_incomplete_replica(workload, *host)).collect::<Vec<_>>();
        let name = &workload.name;
        let here = self.host_name(self.me.host);
        Some(format!(
            "only {here} has an in-sync replica of {name}, so no other host can start {name} without a loss: {}",
            reasons.join(". ")
        ))
    }

    fn describe_incomplete_replica(&self, workload: &Workload, host: HostId) -> String {
        let is_always_async =
            workload.parts.iter().any(|part| matches!(part.kind, PartKind::CustomReplica(_)));
        let name = self.host_name(host);
        let here = self.host_name(self.me.host);
        if self.is_in_maintenance(host) {
            return format!("{name} is in maintenance. To end it, run `palisade maintenance off {name}`");
        }
        let heartbeat =
            self.last_accepted(host).and_then(|accepted| self.recent_heartbeat_of(accepted.heartbeat.from));
        let Some(heartbeat) = heartbeat else {
            return format!("{name} is not connected. Start {name}, or repair the network to it");
        };
        let Some(notice) = self.last_replica_notice(heartbeat, workload.id) else {
            return format!("the agent on {name} does not report a replica. If it is older, upgrade it");
        };
        match notice.state {
            ReplicaState::Usable if is_always_async && workload.max_data_loss == Duration(0) => {
                format!(
                    "the replica on {name} may lack the last writes. To accept their loss, set `max_loss`"
                )
            }
            ReplicaState::Usable => format!(
                "the replica on {name} does not follow {here} yet. Run `palisade replica list` to see its progress"
            ),
            ReplicaState::Partial | ReplicaState::Absent => format!(
                "the replica on {name} is not complete yet. Run `palisade replica list` to see whether it is being rebuilt"
            ),
        }
    }

    /// Returns the alarm text if this host is the primary and its writes wait for a lagging standby.
    fn describe_stalled_writes(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let replica = self.workloads.replicas.get(&id)?;
        // A failed disk has its own, more specific alarm.
        if !self.is_local_primary(id) || replica.has_failed_disk() {
            return None;
        }
        let (awaited_hosts, _) = replica.wait_order.as_ref()?;
        let lagging_host = awaited_hosts
            .iter()
            .find(|host| replica.lagging_standbys.contains(host) && !self.awaits_power_off(**host))?;
        Some(format!(
            "writes to {} wait for the replica on {}, which is not replicating. To continue without this replica, {}",
            workload.name,
            self.host_name(*lagging_host),
            self.describe_pending_removal(id)
        ))
    }

    /// Describes the step that the primary is waiting for before it can drop a standby. First, every other
    /// member with a replica has to confirm the new sync set or be proven dead. Then the primary has to write
    /// the sync set to its disk.
    fn describe_pending_removal(&self, id: WorkloadId) -> String {
        let Some(member) = self.members_unaware_of_sync_set(id).next() else {
            return format!(
                "{} must record this on its disk. If that takes long, check the disk",
                self.host_name(self.me.host)
            );
        };
        let name = self.host_name(member.host);
        if let Some(wait) = self.silent_standby_timeout(id, member) {
            return format!(
                "{name} must be confirmed off or stay unreachable for {wait}. No action is needed"
            );
        }
        if self.recent_heartbeat_of(member).is_some() {
            return format!("{name} has not confirmed it: see `palisade status` on {name}");
        }
        let remedy = self.not_proven_dead_reason(member).unwrap_or_else(|| self.not_proven_dead_hint(member));
        format!("{name} must be confirmed off first. {remedy}")
    }
}
