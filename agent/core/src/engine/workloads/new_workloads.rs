//! Prevents a second start of a workload that was already running when it was added to the configuration
//! (SAFE-1).
//!
//! A member reports a new workload as busy until it has polled it, and claims wait for the members that do
//! not know the workload yet. But the workload may also run on a host that is outside the cluster, for
//! example in maintenance. So every member that has heard from such a host also reports the workload as busy,
//! until the agent of that host knows the workload. If that takes too long, the workload is marked as
//! stopped, and an alarm asks an operator to check the host.
//!
//! A workload counts as added from the first reload on any host. A host whose agent stopped before that cannot
//! be asked in this way. `palisade push` checks such a host over SSH.

use std::collections::BTreeMap;

use palisade_config::{Cluster, Workload};
use palisade_proto::message::MemberPresence;
use palisade_proto::wire::KNOWN_WORKLOADS_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Time, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::engine::Engine;
use crate::persisted::PersistedState;

/// How long the first start of a workload waits for a host outside the cluster to load the configuration.
const RELOAD_TIMEOUT: Duration = Duration::secs(60);

/// How long the wait for other hosts may last without an alarm, so that an ordinary push raises none.
const ALARM_DELAY: Duration = Duration::secs(15);

/// The workloads that were added to the configuration, and that may still be running unnoticed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct NewWorkloads {
    by_id: BTreeMap<WorkloadId, NewWorkload>,
    /// When another host first reported each workload that this host's configuration still lacks.
    announced_at: BTreeMap<WorkloadId, Time>,
    /// The hosts that did not know these workloads when the previous agent process last heard from them.
    unaware_before_restart: Vec<(WorkloadId, HostId)>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct NewWorkload {
    /// When this host first learned of the workload, from its own configuration or from another host.
    added_at: Time,
    /// The last time at which a member could still have found the workload running.
    last_searched_at: Time,
}

impl NewWorkloads {
    pub(super) fn restore(cluster: &Cluster, saved: &PersistedState, now: Time) -> Self {
        // A joining host polls all workloads anyway, and kills those that it finds (SAFE-9).
        let Some(located) = saved.located_workloads.as_ref().filter(|_| saved.admitted) else {
            return Self::default();
        };
        let ids = cluster.workloads.iter().map(|workload| workload.id);
        let new = NewWorkload { added_at: now, last_searched_at: now };
        Self {
            by_id: ids.filter(|id| !located.contains(id)).map(|id| (id, new)).collect(),
            announced_at: BTreeMap::new(),
            unaware_before_restart: saved.unaware_hosts.clone(),
        }
    }

    pub(super) fn insert(&mut self, id: WorkloadId, now: Time) {
        let added_at = self.announced_at.remove(&id).unwrap_or(now);
        self.by_id.insert(id, NewWorkload { added_at, last_searched_at: now });
        self.unaware_before_restart.retain(|(other, _)| *other != id);
    }

    pub(super) fn contains(&self, id: WorkloadId) -> bool {
        self.by_id.contains_key(&id)
    }

    fn ids(&self) -> impl Iterator<Item = WorkloadId> {
        self.by_id.keys().copied()
    }
}

impl Engine {
    /// Whether the workload is new, and no poll has found it running or stopped here yet.
    pub(super) fn is_new_and_unpolled(&self, id: WorkloadId) -> bool {
        self.workloads.new_workloads.contains(id)
            && self.workloads.phase(id) == Some(WorkloadPhase::NotCheckedYet)
    }

    /// Returns the workloads that cannot be running unnoticed, for the state file.
    pub(in crate::engine) fn located_workloads(&self) -> Vec<WorkloadId> {
        let is_located = |id: &WorkloadId| match self.workloads.phase(*id) {
            Some(phase) if phase.is_active() => true,
            // The workload has just become managed again, which is handled like an addition.
            Some(WorkloadPhase::NotCheckedYet) if self.workloads.is_being_adopted(*id) => false,
            _ => !self.workloads.new_workloads.contains(*id),
        };
        self.cluster.workloads.iter().map(|workload| workload.id).filter(is_located).collect()
    }

    /// Stops treating a workload as new once it is clear whether it runs, and holds it back while it may run
    /// outside the cluster.
    pub(in crate::engine) fn run_new_workloads(&mut self) {
        self.track_announced_workloads();
        let ids: Vec<WorkloadId> = self.workloads.new_workloads.ids().collect();
        for id in ids {
            if self.cluster.workload(id).is_none() || self.is_new_workload_located(id) {
                self.workloads.new_workloads.by_id.remove(&id);
            } else if let Some(host) = self.non_member_unaware_of(id) {
                self.wait_for_non_member(id, host);
            }
        }
    }

    /// Remembers since when other hosts have had workloads that this host does not know yet. A host that
    /// leaves after that time may still be running such a workload when this host reloads.
    fn track_announced_workloads(&mut self) {
        let announced: WorkloadSet = self
            .peers
            .all()
            .filter_map(|peer| peer.last_accepted.as_ref())
            .flat_map(|last| last.heartbeat.known_workloads.iter())
            .filter(|id| self.cluster.workload(*id).is_none())
            .collect();
        let announced_at = &mut self.workloads.new_workloads.announced_at;
        announced_at.retain(|id, _| announced.contains(*id));
        for id in announced.iter() {
            announced_at.entry(id).or_insert(self.now);
        }
    }

    fn is_new_workload_located(&self, id: WorkloadId) -> bool {
        let is_known_to_all_hosts = self.is_quorate(self.now)
            && self.living_members_share_configuration()
            && self.non_member_unaware_of(id).is_none();
        match self.workloads.phase(id) {
            Some(WorkloadPhase::NotCheckedYet) => false,
            Some(phase) if phase.is_active() => true,
            _ => {
                is_known_to_all_hosts
                    || self.living_member_running(id).is_some()
                    || self.workloads.is_marked_stopped(id)
            }
        }
    }

    /// Returns the workloads that this host reports as busy because they may run outside the cluster.
    ///
    /// A host that has left reports only what may run on itself. The members would otherwise blame the wrong
    /// host, and mark the workload as stopped although one of them may still find it.
    pub(in crate::engine) fn workloads_possibly_outside(&self) -> WorkloadSet {
        if self.membership.presence() == MemberPresence::Left {
            return self.workloads.not_checked_yet;
        }
        self.workloads.new_workloads.ids().filter(|id| self.awaits_non_member(*id)).collect()
    }

    /// Whether the workload is new, and may be running on a host outside the cluster (SAFE-1).
    pub(super) fn awaits_non_member(&self, id: WorkloadId) -> bool {
        self.workloads.new_workloads.contains(id) && self.non_member_unaware_of(id).is_some()
    }

    /// Keeps the workload from starting here, and marks it as stopped once the wait for `host` is over.
    fn wait_for_non_member(&mut self, id: WorkloadId, host: HostId) {
        self.withdraw_conflicting_claim(id, host);

        let is_searching = self.may_member_still_find(id);
        let Some(workload) = self.workloads.new_workloads.by_id.get_mut(&id) else { return };
        if is_searching {
            workload.last_searched_at = self.now;
        } else if self.now >= workload.last_searched_at.after(RELOAD_TIMEOUT) && self.is_quorate(self.now) {
            self.mark_left_behind(id, host);
        }
    }

    /// Whether a member has not loaded the workload yet, or cannot poll it. If the workload runs on that
    /// member, marking it as stopped would shut it down.
    fn may_member_still_find(&self, id: WorkloadId) -> bool {
        let Some(workload) = self.cluster.workload(id) else { return false };
        let may_find = |heartbeat: &Heartbeat| {
            let cannot_poll =
                heartbeat.busy_workloads.contains(id) && heartbeat.refused_workloads.contains(id);
            cannot_poll || self.is_sender_unaware_of(heartbeat, id)
        };
        self.is_new_and_unpolled(id)
            || self
                .electorate
                .living_voters()
                .filter(|member| *member != self.me && workload.hosts.contains(&member.host))
                .any(|member| self.heartbeat_of(member).is_none_or(may_find))
    }

    /// Returns the text of the alarm about a new workload that has been waiting for another host to load it.
    pub(super) fn describe_wait_for_reload(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        if self.now < self.workloads.new_workloads.by_id.get(&id)?.added_at.after(ALARM_DELAY) {
            return None;
        }
        let mut members = self.electorate.living_voters().map(|member| member.host);
        let host = members
            .find(|host| self.is_host_unaware_of(*host, id))
            .or_else(|| self.non_member_unaware_of(id))?;
        Some(format!(
            "the new workload {} is not started yet, because {host} has not checked whether it already runs there. Run `palisade push`, or `palisade reload` on {host}",
            workload.name,
            host = self.host_name(host)
        ))
    }

    /// Returns one of the new workload's hosts that does not know the workload, and is not a member.
    fn non_member_unaware_of(&self, id: WorkloadId) -> Option<HostId> {
        let is_last_heard_as_member = |host: HostId| {
            self.last_accepted(host).is_some_and(|last| {
                matches!(last.heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting)
            })
        };
        let hosts = &self.cluster.workload(id)?.hosts;
        hosts
            .iter()
            .copied()
            .find(|host| self.is_host_unaware_of(*host, id) && !is_last_heard_as_member(*host))
    }

    /// Returns each new workload with those of its hosts that do not know it, for the state file.
    pub(in crate::engine) fn unaware_hosts(&self) -> Vec<(WorkloadId, HostId)> {
        let ids = self.workloads.new_workloads.ids();
        ids.filter_map(|id| self.cluster.workload(id))
            .flat_map(|workload| workload.hosts.iter().map(|host| (workload.id, *host)))
            .filter(|(id, host)| self.is_host_unaware_of(*host, *id))
            .collect()
    }

    /// Whether the agent of `host` does not know the new workload, or has left the cluster and not yet found
    /// the workload stopped. The agent counts only if it is running, or was still running when the workload
    /// was added.
    fn is_host_unaware_of(&self, host: HostId, id: WorkloadId) -> bool {
        let new_workloads = &self.workloads.new_workloads;
        let Some(workload) = new_workloads.by_id.get(&id) else { return false };
        let Some(last) = self.last_accepted(host) else {
            return new_workloads.unaware_before_restart.contains(&(id, host));
        };
        let heartbeat = &last.heartbeat;
        let is_checking = heartbeat.presence == MemberPresence::Left && heartbeat.busy_workloads.contains(id);
        (last.received_at >= workload.added_at || self.current_heartbeat(host).is_some())
            && (is_checking || self.is_sender_unaware_of(heartbeat, id))
    }

    /// Whether the sender's configuration lacks the workload, so that it would not notice that the workload
    /// runs there. Older agents do not report which workloads they know, so the result is `false` while one
    /// is present.
    pub(super) fn is_sender_unaware_of(&self, heartbeat: &Heartbeat, id: WorkloadId) -> bool {
        heartbeat.config_digest != self.config_digest
            && !heartbeat.known_workloads.contains(id)
            && !self.hears_older_agent(KNOWN_WORKLOADS_VERSION)
    }
}
