//! Keeps a service on its host across a stop, a restart, a crash or a power failure of all hosts.
//!
//! A service may keep data on its host's own disk, so a start on another host could serve stale data. Each
//! host therefore remembers where each service last ran, even across a reboot. While a service is down, the
//! host that ran it lists itself for it in the field `placements` of its heartbeats, and the coordinator
//! prefers that host. This is only a preference, and does not affect safety.
//!
//! Virtual machines and replicated workloads are exempt, because their data is available on all of their
//! hosts.

use palisade_config::{Cluster, Workload};
use palisade_proto::message::{HealthClass, Placement};
use palisade_proto::{Duration, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::persisted::PreviousHost;

/// How long a service waits for its previous host to become ready after a reboot. The host refuses the service
/// until its first probes have run and, for example, Docker has started.
const READINESS_TIMEOUT: Duration = Duration::secs(60);

fn may_have_local_data(workload: &Workload) -> bool {
    !workload.has_guest() && !workload.is_replicated()
}

impl Engine {
    /// Notes where each service runs, and which hosts can see that.
    pub(super) fn track_previous_host(&mut self) {
        for workload in self.cluster.workloads.iter().filter(|workload| may_have_local_data(workload)) {
            let member = if self.workloads.is_running_locally(workload.id) {
                Some(self.me)
            } else {
                self.other_host_running(workload.id).and_then(|host| self.member_in_view_at(host))
            };
            let Some(member) = member else { continue };
            let previous =
                self.workloads.previous_hosts.entry(workload.id).or_insert(PreviousHost::new(member));
            if previous.member != member {
                *previous = PreviousHost::new(member);
            }
            previous.observers.extend(self.quorum.view().iter().map(|observer| observer.host));
        }
    }

    /// Forgets the workloads that a reload removes. A new workload counts as having run on the first of its
    /// `hosts`, because that is where its service has run without the cluster.
    pub(super) fn reconfigure_previous_host(&mut self, old: &Cluster, new: &Cluster) {
        self.workloads.previous_hosts.retain(|id, _| new.workload(*id).is_some());
        // For a host that has been away, a workload may be new although it has long been running.
        if !self.is_admitted() {
            return;
        }
        for workload in new.workloads.iter().filter(|workload| old.workload(workload.id).is_none()) {
            if workload.hosts.first() == Some(&self.me.host) && !workload.prefers_free_memory {
                self.workloads.previous_hosts.insert(workload.id, PreviousHost::new(self.me));
            }
        }
    }

    /// Lets a joining host doubt its memory, because it has missed an order. `version` is that of the desired
    /// state which the host has just received.
    pub(super) fn forget_outdated_previous_host(&mut self, version: u64) {
        if self.is_admitted() {
            return;
        }
        // After two orders, another host may have started and stopped a workload.
        if version > self.workloads.desired_state.version.saturating_add(1) {
            self.workloads.previous_hosts.clear();
        }
        // The cluster has run without this host, so any other host may know better.
        for previous in self.workloads.previous_hosts.values_mut() {
            previous.observers.extend(self.cluster.hosts.iter().map(|host| host.id));
        }
    }

    /// Returns the entries by which this host tells the coordinator which stopped workloads it ran last. The
    /// coordinator sends none, because its own entries are orders.
    pub(super) fn previous_host_entries(&self) -> Vec<Placement> {
        if self.quorum.view().first().is_none_or(|coordinator| *coordinator == self.me) {
            return Vec::new();
        }
        let should_announce = |id: WorkloadId| {
            self.cluster.workload(id).is_some_and(may_have_local_data)
                && !self.is_busy_with_workload(self.me, id)
                && !self.workloads.moves.contains_key(&id)
        };
        self.workloads
            .previous_hosts
            .iter()
            .filter(|(id, previous)| previous.member.host == self.me.host && should_announce(**id))
            .map(|(&workload, _)| Placement { workload, target: self.me })
            .collect()
    }

    /// Returns the member that last ran the workload, unless there is a reason to avoid that member.
    pub(super) fn previous_host(&self, workload: &Workload) -> Option<Incarnation> {
        if !may_have_local_data(workload) {
            return None;
        }
        let member = self.member_that_ran_last(workload.id)?;
        let should_avoid = self.would_read_from_primary(workload, member)
            || self.would_split_companions(workload, member)
            || self.health_for_placement(member) == HealthClass::Failed;
        if should_avoid { None } else { Some(member) }
    }

    /// Decides between the members that believe that they were the last to run the workload.
    ///
    /// A host that was off during a failover still believes that. But a host that has observed the run which
    /// this host remembers can only be referring to a later run.
    fn member_that_ran_last(&self, id: WorkloadId) -> Option<Incarnation> {
        let has_announced = |member: &Incarnation| {
            let entry = Placement { workload: id, target: *member };
            self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.placements.contains(&entry))
        };
        let mut announcers = self.quorum.view().iter().copied().filter(has_announced);
        let Some(previous) = self.workloads.previous_hosts.get(&id) else { return announcers.next() };

        let has_run_it_since = |member: &Incarnation| {
            member.host != previous.member.host && previous.observers.contains(&member.host)
        };
        announcers.find(has_run_it_since).or_else(|| {
            self.member_in_view_at(previous.member.host)
                .filter(|member| *member == self.me || has_announced(member))
        })
    }

    /// Whether the workload should wait for its previous host, which has just rebooted and is not ready yet.
    /// Otherwise the workload would start on whichever host boots fastest.
    pub(super) fn is_waiting_for_previous_host(&self, workload: &Workload) -> bool {
        let Some(member) = self.previous_host(workload) else { return false };
        let has_not_run_it_since_boot =
            self.workloads.previous_hosts.get(&workload.id).is_some_and(|previous| previous.member != member);
        let has_just_joined = self
            .peers
            .join_timeout_start(member)
            .is_some_and(|joined_at| self.now < joined_at.after(READINESS_TIMEOUT));
        has_not_run_it_since_boot
            && has_just_joined
            && workload.hosts.contains(&member.host)
            && !self.is_drained(member.host)
            && self.refuses_workload(member, workload.id)
    }
}
