//! The copies as people see them: the status, and why no host can start a workload. Nothing is decided here.

use std::collections::BTreeSet;

use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::takeover::MissingWritesReason;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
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
            .chain(newest.complete_replicas.iter().map(|who| who.host))
            .collect();
        let hosts = hosts.into_iter().map(|host| self.copy_status(workload.id, host, &newest)).collect();
        let last_primary = newest.written_by.map(|by| self.host_name(by.host).to_owned());
        Some(ReplicationStatus {
            replicas: hosts,
            no_redundancy_for_ms: None,
            last_primary,
            synchronous_strict: workload.parts.iter().any(
                |part| matches!(&part.kind, PartKind::Postgres(postgres) if postgres.synchronous_strict),
            ),
            start_obstacle: self.why_no_copy_starts(workload),
            data_generation: newest.generation(),
            unaware_of_generation: self
                .other_replica_holders(workload.id)
                .filter(|(_, notice)| notice.is_none_or(|notice| !notice.sync_set.descends_from(&newest)))
                .map(|(who, _)| self.host_name(who.host).to_owned())
                .collect(),
        })
    }

    fn copy_status(&self, id: WorkloadId, host: HostId, newest: &SyncSet) -> ReplicaStatus {
        let is_me = host == self.me.host;
        let heard =
            self.last_accepted(host).and_then(|accepted| self.recent_heartbeat_of(accepted.heartbeat.from));
        let own = self
            .workloads
            .replicas
            .get(&id)
            .filter(|copy| is_me && copy.has_driver_report)
            .map(|copy| copy.state);
        let notice =
            heard.and_then(|said| self.last_replica_notice(said, id)).filter(|notice| !notice.is_disk_unread);
        let state = own.or(notice.map(|notice| notice.state));
        let runs = match is_me {
            true => self.workloads.local_phases().get(&id) == Some(&WorkloadPhase::Running),
            false => heard.is_some_and(|said| said.is_running(id)),
        };
        // A sync set goes on naming a copy for a while whose disk has failed.
        let is_partial = state == Some(ReplicaState::Partial);
        let state = match state {
            _ if runs => ReplicaRole::Primary,
            None => ReplicaRole::Unknown,
            Some(ReplicaState::Usable) => ReplicaRole::Standby,
            Some(ReplicaState::Partial) => ReplicaRole::Partial,
            Some(ReplicaState::Absent) => ReplicaRole::Absent,
        };
        // A lost host had every write that was acknowledged while it was named.
        let life = if is_me { Some(self.me) } else { heard.map(|said| said.from) };
        let has_expired = is_me && self.has_expired_as_standby(id);
        let complete = !is_partial
            && !has_expired
            && life
                .map_or_else(|| newest.contains_host(host), |life| newest.complete_replicas.contains(&life));
        let age = match is_me {
            true => self.workloads.replicas.get(&id).and_then(|copy| copy.lag_at(self.now)),
            false => heard.and_then(|said| self.last_replica_notice(said, id)?.max_lag),
        };
        let is_own_standby = is_me && !runs;
        let is_barred = is_own_standby
            && self.cluster.workload(id).is_some_and(|workload| self.is_start_forbidden(workload));
        // A primary's host whose agent restarts is not fenced yet.
        let away = newest
            .written_by
            .filter(|by| self.electorate.is_living_voter(*by) && !self.quorum.view().contains(by));
        let hold = away
            .and_then(|by| self.restart_hold_end(by))
            .filter(|end| self.now < *end)
            .map(|end| end.since(self.now));
        ReplicaStatus {
            host: self.host_name(host).to_owned(),
            max_takeover_ms: self
                .remaining_backoff(id)
                .max(hold)
                .filter(|_| is_own_standby)
                .map(|wait| wait.0),
            takeover_obstacle: is_barred.then(|| {
                format!(
                    "the host cannot start this workload now. `palisade status` on {} says why",
                    self.host_name(host)
                )
            }),
            data_age_ms: age.filter(|_| !complete).map(|age| age.0),
            state,
            is_in_sync: complete,
            data_generation: self
                .workloads
                .replicas
                .get(&id)
                .filter(|_| is_me)
                .and_then(|copy| copy.stored_sync_set.generation()),
            ..ReplicaStatus::default()
        }
    }

    /// The newest sync set that this host has heard of.
    pub(super) fn newest_sync_set(&self, id: WorkloadId) -> SyncSet {
        let own = self.workloads.replicas.get(&id).map(|copy| &copy.known_sync_set);
        let told = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let newest = own.into_iter().chain(told);
        newest.reduce(|one, other| if other.is_newer(one) { other } else { one }).cloned().unwrap_or_default()
    }

    /// Why no host may start the workload, with the way out. `None`: it runs, or a host can start it, or its copies are not the reason.
    fn why_no_copy_starts(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let is_refused = |who: &Incarnation| {
            self.heartbeat_of(*who).is_none_or(|said| {
                self.last_replica_notice(said, id).is_none() || said.refused_workloads.contains(id)
            })
        };
        let others_refuse = self.quorum.view().iter().filter(|who| **who != self.me).all(is_refused);
        let is_wanted = !self.workloads.desired_state().stopped.contains(id) && !self.is_any_host_busy(id);
        if is_wanted && others_refuse { self.describe_missing_writes(workload) } else { None }
    }

    /// Why this host must not start the workload with its own copy, with the way out.
    pub(in crate::engine) fn describe_missing_writes(&self, workload: &Workload) -> Option<String> {
        let (name, here) = (&workload.name, self.host_name(self.me.host));
        let names = |hosts: &[HostId]| {
            hosts.iter().map(|host| self.host_name(*host)).collect::<Vec<_>>().join(" and ")
        };
        let accept = format!("`palisade workload start {name} --accept-loss` on {here}");
        let mut lack = self.missing_writes_reason(workload.id)?;
        if lack == MissingWritesReason::NewerOnMembers(Vec::new()) {
            // This copy was being made when the last primary was lost, so any other host may have newer writes.
            let others = workload.hosts.iter().copied().filter(|host| *host != self.me.host);
            lack = MissingWritesReason::HostsUnavailable(others.collect());
        }
        Some(match lack {
            MissingWritesReason::NoReplica => {
                let others = self.newest_sync_set(workload.id).complete_replicas;
                let others: Vec<HostId> =
                    others.iter().map(|who| who.host).filter(|host| *host != self.me.host).collect();
                let is_database =
                    workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_)));
                let fallback = self.fallback_copy(workload).map(|host| self.host_name(host));
                if let Some(there) = fallback.filter(|_| others.is_empty()) {
                    return Some(format!(
                        "the replica of {name} on {here} is not usable, and the replica on {there} may lack the last writes. To give up these writes, run `palisade workload start {name} --accept-loss` on {there}"
                    ));
                }
                match others.is_empty() {
                    true if is_database => format!(
                        "no host reports a complete replica of the data of {name}. On the host that has the data, run `palisade replica setup {name}`"
                    ),
                    true => format!(
                        "no host reports a complete replica of the data of {name}. On the host that has the data, run `palisade replica origin {name}`"
                    ),
                    false if !others.iter().any(|host| workload.hosts.contains(host)) => format!(
                        "{here} has no complete replica of the data of {name}, and waits for {0}, which no longer stands in the workload's `hosts`. Add {0} there again, until another replica is in sync",
                        names(&others)
                    ),
                    false => format!(
                        "{here} has no complete replica of the data of {name}, and waits for {0}. Start {0}, or repair the network to it",
                        names(&others)
                    ),
                }
            }
            MissingWritesReason::HostsUnavailable(hosts)
                if hosts.iter().any(|host| !workload.hosts.contains(host)) =>
            {
                format!(
                    "{name} waits for {0}, which may have newer writes than the replica on {here}, and no longer stands in the workload's `hosts`. Add {0} there again, until {name} has started. If its data is lost for good, run {accept}",
                    names(
                        &hosts.into_iter().filter(|host| !workload.hosts.contains(host)).collect::<Vec<_>>()
                    )
                )
            }
            MissingWritesReason::HostsUnavailable(hosts) if self.was_in_sync_with_absent(workload.id) => {
                format!(
                    "{name} waits for {0}, which may have newer writes than the replica on {here}. Both were in sync when {here} last ran {name}, so nothing is missing unless {name} has run on {0} without {here} since. Start {0}, or repair the network to it. To go on without {0}, run {accept}",
                    names(&hosts)
                )
            }
            MissingWritesReason::HostsUnavailable(hosts) => format!(
                "{name} waits for {0}, which may have newer writes than the replica on {here}. Start {0}, or repair the network to it. If its data is lost for good, run {accept}",
                names(&hosts)
            ),
            MissingWritesReason::NewerOnMembers(hosts) => format!(
                "{0} has newer writes than the replica on {here}, and cannot start {name} now: see `palisade status` on {0}. To give up these writes, run {accept}",
                names(&hosts)
            ),
            MissingWritesReason::KeepersNotReported(hosts) => format!(
                "{name} waits until {0} has read its replica, which may be newer than the one on {here}. If that takes long, see the agent's log on {0}. If its data is lost for good, run {accept}",
                if hosts.is_empty() { "each host".to_owned() } else { names(&hosts) }
            ),
            MissingWritesReason::Diverged => self.describe_divergence(workload),
        })
    }

    /// A member with a usable copy, if this host's copy is partial, as after a restore from a snapshot.
    fn fallback_copy(&self, workload: &Workload) -> Option<HostId> {
        self.workloads.replicas.get(&workload.id).filter(|copy| copy.state == ReplicaState::Partial)?;
        let usable = self.other_replica_holders(workload.id).find(|(who, notice)| {
            workload.hosts.contains(&who.host) && notice.is_some_and(|one| one.state == ReplicaState::Usable)
        });
        usable.map(|(who, _)| who.host)
    }

    /// Both hosts have writes that the other one lacks.
    pub(super) fn describe_divergence(&self, workload: &Workload) -> String {
        let name = &workload.name;
        format!(
            "the replicas of {name} have different writes, because two hosts have written without each other. Choose the data to keep: run `palisade workload stop {name}`, then `palisade workload start {name} --accept-loss` on the host that has this data"
        )
    }

    /// Whether two copies have different writes, after different losses were accepted or the workload has run twice.
    pub(super) fn have_replicas_diverged(&self, id: WorkloadId) -> bool {
        let Some(copy) = self.workloads.replicas.get(&id) else { return false };
        let is_apart = |notice: &ReplicaNotice| {
            let is_open = |one: &SyncSet, other: &SyncSet| one.is_disputed() && !other.is_newer(one);
            is_open(&notice.sync_set, &copy.known_sync_set)
                || is_open(&copy.known_sync_set, &notice.sync_set)
                || !(notice.sync_set.descends_from(&copy.known_sync_set)
                    || copy.known_sync_set.descends_from(&notice.sync_set))
        };
        self.other_replica_holders(id).any(|(_, notice)| notice.is_some_and(is_apart))
    }
}
