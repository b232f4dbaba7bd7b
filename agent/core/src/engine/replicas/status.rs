//! Describes the replicas for `palisade status`, and explains why no host can start a replicated workload.
//!
//! The *sync set* lists the replicas that have every acknowledged write. Each host reports its replica, and
//! the newest sync set that it knows, in a *notice* in its heartbeats. A new *generation* of the data begins
//! whenever the data is replaced, as in a restore.

use std::collections::BTreeSet;

use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::takeover::MissingWritesReason;
use crate::engine::Engine;
use crate::status::{ReplicaRole, ReplicaStatus, ReplicationStatus};
use palisade_config::{PartKind, Workload};

impl Engine {
    pub(in crate::engine) fn replication_status(&self, workload: &Workload) -> Option<ReplicationStatus> {
        if !workload.is_replicated() {
            return None;
        }
        let newest = self.newest_sync_set(workload.id);
        let hosts: BTreeSet<HostId> = workload
            .hosts
            .iter()
            .copied()
            .chain(newest.complete_replicas.iter().map(|member| member.host))
            .collect();
        let replicas =
            hosts.into_iter().map(|host| self.replica_status(workload.id, host, &newest)).collect();
        let last_primary = newest.written_by.map(|writer| self.host_name(writer.host).to_owned());
        Some(ReplicationStatus {
            replicas,
            no_redundancy_for_ms: None,
            last_primary,
            synchronous_strict: workload.parts.iter().any(
                |part| matches!(&part.kind, PartKind::Postgres(postgres) if postgres.synchronous_strict),
            ),
            start_obstacle: self.describe_replica_start_obstacle(workload),
            data_generation: newest.generation(),
            unaware_of_generation: self
                .other_replica_holders(workload.id)
                .filter(|(_, notice)| notice.is_none_or(|notice| !notice.sync_set.descends_from(&newest)))
                .map(|(member, _)| self.host_name(member.host).to_owned())
                .collect(),
        })
    }

    fn replica_status(&self, id: WorkloadId, host: HostId, newest: &SyncSet) -> ReplicaStatus {
        let is_me = host == self.me.host;
        let recent_heartbeat =
            self.last_accepted(host).and_then(|accepted| self.recent_heartbeat_of(accepted.heartbeat.from));
        let local_state = self
            .workloads
            .replicas
            .get(&id)
            .filter(|replica| is_me && replica.has_driver_report)
            .map(|replica| replica.state);
        let notice = recent_heartbeat
            .and_then(|heartbeat| self.last_replica_notice(heartbeat, id))
            .filter(|notice| !notice.is_disk_unread);
        let state = local_state.or(notice.map(|notice| notice.state));
        let is_running = if is_me {
            self.is_local_primary(id)
        } else {
            recent_heartbeat.is_some_and(|heartbeat| heartbeat.is_running(id))
        };
        // A replica whose disk has failed is shown as out of sync, even if the sync set still lists it.
        let is_partial = state == Some(ReplicaState::Partial);
        let role = match state {
            _ if is_running => ReplicaRole::Primary,
            None => ReplicaRole::Unknown,
            Some(ReplicaState::Usable) => ReplicaRole::Standby,
            Some(ReplicaState::Partial) => ReplicaRole::Partial,
            Some(ReplicaState::Absent) => ReplicaRole::Absent,
        };
        // The current incarnation (boot) of a silent host is unknown, so that host is looked up in the sync
        // set by its host id alone.
        let incarnation =
            if is_me { Some(self.me) } else { recent_heartbeat.map(|heartbeat| heartbeat.from) };
        let has_expired = is_me && self.has_expired_as_standby(id);
        let is_in_sync = !is_partial
            && !has_expired
            && incarnation.map_or_else(
                || newest.contains_host(host),
                |incarnation| newest.complete_replicas.contains(&incarnation),
            );
        let lag = if is_me {
            self.workloads.replicas.get(&id).and_then(|replica| replica.lag_at(self.now))
        } else {
            recent_heartbeat.and_then(|heartbeat| self.last_replica_notice(heartbeat, id)?.max_lag)
        };
        let is_local_standby = is_me && !is_running;
        let is_start_forbidden = is_local_standby
            && self.cluster.workload(id).is_some_and(|workload| self.is_start_forbidden(workload));
        // If the primary's agent is restarting, its host is not fenced for a while, which delays a takeover.
        let absent_primary = newest.written_by.filter(|writer| {
            self.electorate.is_living_voter(*writer) && !self.quorum.view().contains(writer)
        });
        let fence_hold_left = absent_primary
            .and_then(|writer| self.restart_hold_end(writer))
            .filter(|end| self.now < *end)
            .map(|end| end.since(self.now));
        ReplicaStatus {
            host: self.host_name(host).to_owned(),
            max_takeover_ms: self
                .remaining_backoff(id)
                .max(fence_hold_left)
                .filter(|_| is_local_standby)
                .map(|wait| wait.0),
            takeover_obstacle: if is_start_forbidden {
                Some(format!(
                    "the host cannot start this workload now. Run `palisade status` on {} to see why",
                    self.host_name(host)
                ))
            } else {
                None
            },
            data_age_ms: if is_in_sync { None } else { lag.map(|lag| lag.0) },
            state: role,
            is_in_sync,
            data_generation: if is_me {
                self.workloads.replicas.get(&id).and_then(|replica| replica.stored_sync_set.generation())
            } else {
                None
            },
            ..ReplicaStatus::default()
        }
    }

    /// Returns the newest sync set that this host has heard of.
    pub(super) fn newest_sync_set(&self, id: WorkloadId) -> SyncSet {
        let own = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set);
        let reported = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let sync_sets = own.into_iter().chain(reported);
        sync_sets
            .reduce(|newest, next| if next.is_newer(newest) { next } else { newest })
            .cloned()
            .unwrap_or_default()
    }

    /// Explains why no host may start the workload, and what to do. Returns `None` unless the state of the
    /// replicas prevents the start.
    fn describe_replica_start_obstacle(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let refuses_workload = |member: &Incarnation| {
            self.heartbeat_of(*member).is_none_or(|heartbeat| {
                self.last_replica_notice(heartbeat, id).is_none() || heartbeat.refused_workloads.contains(id)
            })
        };
        let others_refuse =
            self.quorum.view().iter().filter(|member| **member != self.me).all(refuses_workload);
        let needs_start = !self.workloads.desired_state().stopped.contains(id) && !self.is_any_host_busy(id);
        if needs_start && others_refuse { self.describe_missing_writes(workload) } else { None }
    }

    /// Explains why this host must not start the workload with its own replica, and what to do.
    pub(in crate::engine) fn describe_missing_writes(&self, workload: &Workload) -> Option<String> {
        let name = &workload.name;
        let here = self.host_name(self.me.host);
        let names = |hosts: &[HostId]| self.join_replica_host_names(hosts);
        let accept = format!("`palisade workload start {name} --accept-loss` on {here}");
        let mut reason = self.missing_writes_reason(workload.id)?;
        if reason == MissingWritesReason::NewerOnMembers(Vec::new()) {
            // The local replica was being rebuilt when the last primary was lost, so any other host may have
            // newer writes.
            let others = workload.hosts.iter().copied().filter(|host| *host != self.me.host);
            reason = MissingWritesReason::HostsUnavailable(others.collect());
        }
        Some(match reason {
            MissingWritesReason::NoReplica => self.describe_missing_replica(workload),
            MissingWritesReason::HostsUnavailable(hosts)
                if hosts.iter().any(|host| !workload.hosts.contains(host)) =>
            {
                format!(
                    "{name} waits for {0}, which may have newer writes than the replica on {here}, and is no longer in the workload's `hosts`. Add {0} back until {name} has started. If its data is lost for good, run {accept}",
                    names(
                        &hosts.into_iter().filter(|host| !workload.hosts.contains(host)).collect::<Vec<_>>()
                    )
                )
            }
            MissingWritesReason::HostsUnavailable(hosts)
                if self.was_in_sync_with_absent_hosts(workload.id) =>
            {
                format!(
                    "{name} waits for {0}, which may have newer writes than the replica on {here}. Both were in sync when {here} last ran {name}, so nothing is missing unless {name} has run on {0} without {here} since. Start {0}, or repair the network to it. To continue without {0}, run {accept}",
                    names(&hosts)
                )
            }
            MissingWritesReason::HostsUnavailable(hosts) => format!(
                "{name} waits for {0}, which may have newer writes than the replica on {here}. Start {0}, or repair the network to it. If its data is lost for good, run {accept}",
                names(&hosts)
            ),
            MissingWritesReason::NewerOnMembers(hosts) => format!(
                "{0} has newer writes than the replica on {here}, and cannot start {name} now: see `palisade status` on {0}. To accept the loss of these writes, run {accept}",
                names(&hosts)
            ),
            MissingWritesReason::DisksNotRead(hosts) => format!(
                "{name} waits until {0} has read its replica, which may be newer than the one on {here}. If that takes long, see the agent's log on {0}. If its data is lost for good, run {accept}",
                if hosts.is_empty() { "each host".to_owned() } else { names(&hosts) }
            ),
            MissingWritesReason::Diverged => self.describe_divergence(workload),
        })
    }

    /// Explains what to do if this host has no usable replica.
    fn describe_missing_replica(&self, workload: &Workload) -> String {
        let name = &workload.name;
        let here = self.host_name(self.me.host);
        let in_sync = self.newest_sync_set(workload.id).complete_replicas;
        let others: Vec<HostId> =
            in_sync.iter().map(|member| member.host).filter(|host| *host != self.me.host).collect();

        if others.is_empty() {
            if let Some(fallback) = self.fallback_replica_host(workload) {
                let there = self.host_name(fallback);
                return format!(
                    "the replica of {name} on {here} is not usable, and the replica on {there} may lack the last writes. To accept the loss of these writes, run `palisade workload start {name} --accept-loss` on {there}"
                );
            }
            if workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
                return format!(
                    "no host reports a complete replica of the data of {name}. On the host that has the data, run `palisade replica setup {name}`"
                );
            }
            return format!(
                "no host reports a complete replica of the data of {name}. On the host that has the data, run `palisade replica origin {name}`"
            );
        }

        let other_names = self.join_replica_host_names(&others);
        if others.iter().any(|host| workload.hosts.contains(host)) {
            format!(
                "{here} has no complete replica of the data of {name}, and waits for {other_names}. Start {other_names}, or repair the network to it"
            )
        } else {
            format!(
                "{here} has no complete replica of the data of {name}, and waits for {other_names}, which is no longer in the workload's `hosts`. Add {other_names} back until another replica is in sync"
            )
        }
    }

    fn join_replica_host_names(&self, hosts: &[HostId]) -> String {
        hosts.iter().map(|host| self.host_name(*host)).collect::<Vec<_>>().join(" and ")
    }

    /// Returns another member with a usable replica, provided that the local replica is incomplete. A replica
    /// is marked incomplete, for example, when its disk has been rolled back to a snapshot.
    fn fallback_replica_host(&self, workload: &Workload) -> Option<HostId> {
        self.workloads.replicas.get(&workload.id).filter(|replica| replica.state == ReplicaState::Partial)?;
        let usable = self.other_replica_holders(workload.id).find(|(member, notice)| {
            workload.hosts.contains(&member.host)
                && notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
        });
        usable.map(|(member, _)| member.host)
    }

    /// Explains what to do if two replicas each have writes that the other lacks.
    pub(super) fn describe_divergence(&self, workload: &Workload) -> String {
        let name = &workload.name;
        format!(
            "the replicas of {name} have different writes, because two hosts accepted writes independently. Choose the data to keep: run `palisade workload stop {name}`, then `palisade workload start {name} --accept-loss` on the host that has this data"
        )
    }

    /// Whether two replicas each have writes that the other lacks. This happens if the workload has run on
    /// two hosts at once, or if a loss of writes was accepted on two hosts independently.
    pub(super) fn have_replicas_diverged(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        let has_diverged = |notice: &ReplicaNotice| {
            let is_unresolved =
                |disputed: &SyncSet, other: &SyncSet| disputed.is_disputed() && !other.is_newer(disputed);
            is_unresolved(&notice.sync_set, &replica.known_sync_set)
                || is_unresolved(&replica.known_sync_set, &notice.sync_set)
                || !(notice.sync_set.descends_from(&replica.known_sync_set)
                    || replica.known_sync_set.descends_from(&notice.sync_set))
        };
        self.other_replica_holders(id).any(|(_, notice)| notice.is_some_and(has_diverged))
    }
}
