//! Chooses the host on which each workload should start.
//!
//! Only the *coordinator* does this, and only while it has a quorum. The coordinator is the first member of
//! the *view*, the set of members that currently reach each other. For each workload that should run and that
//! no host is *busy* with (is starting, running or stopping), the coordinator picks a member, and announces
//! this *placement* in its heartbeats.
//!
//! A placement does not permit a start. The chosen host still has to claim the workload, and to wait for the
//! other members (see `claims`). So a workload can be placed while its previous host is still being fenced.
//!
//! The coordinator takes the first of these candidates that is eligible:
//!
//! 1. The host on which the workload last ran, if no other host can start it without a fence (see
//!    `last_run`).
//! 2. The host that the coordinator has already chosen, so that the choice is stable.
//! 3. The host that an operator has requested for a move.
//! 4. The host on which a virtual machine has just ended, because an administrator may be restarting it there.
//! 5. The host that last ran a service, because the service may have left its data there (see
//!    `previous_host`).
//! 6. The best host according to [`PlacementRank`].
//! 7. As a last resort, a drained or unhealthy host that still accepts the workload.
//!
//! Three checks define eligibility, each stricter than the one before:
//!
//! | check | requires |
//! |---|---|
//! | [`Engine::could_run`] | the configuration allows the workload there, and the member does not refuse it |
//! | [`Engine::may_take`] | also, the member is healthy and is not drained |
//! | [`Engine::may_place`] | also, the workloads in `start_after` are running |

use std::cmp::Reverse;

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WorkloadId};

use crate::engine::Engine;
use crate::record::{self, AlarmCode};
use palisade_config::Workload;

/// The sort key by which members are compared for a workload. The lowest key wins. Its elements are:
///
/// 1. Whether the member should be avoided, for example because that would violate an `affinity`.
/// 2. Whether the member lacks the configured memory. This does not exclude the member, because an
///    overcommitted host is better than no service.
/// 3. Whether the member was not the last primary. The last primary is preferred, because only that host has
///    the new data after a restore.
/// 4. Whether the member doubts that the workload would work there.
/// 5. The member's health.
/// 6. The member's free memory, if the workload has the setting `spread`.
/// 7. The member's position in the workload's `hosts`.
type PlacementRank = (bool, bool, bool, bool, HealthClass, Reverse<i128>, Option<usize>);

/// The member that the coordinator has chosen for a workload.
#[derive(Clone, Copy)]
enum HostChoice {
    Eligible(Incarnation),
    /// A drained or unhealthy member that accepts the workload because no other host can run it.
    LastResort(Incarnation),
}

/// Returns a sort key that puts workloads with a higher priority first.
pub(super) fn priority_order(workload: &Workload) -> (Reverse<i32>, WorkloadId) {
    (Reverse(workload.priority), workload.id)
}

// Placing workloads.
impl Engine {
    /// If this host is the coordinator, chooses a host for each workload that needs one, and updates the
    /// alarms about workloads that run nowhere.
    pub(in crate::engine) fn run_placement(&mut self) {
        self.track_last_runs();
        self.track_previous_host();
        if !self.is_coordinator(self.now) {
            self.workloads.placements.clear();
            if self.alarms.has_any() && self.should_clear_coordinator_alarms() {
                for workload in &self.cluster.workloads {
                    self.alarms.clear(&mut self.actions, (workload.id, AlarmCode::RunsNowhere));
                }
            }
            return;
        }
        self.unmark_removed_workloads();
        if let Some(deadline) = self.joining_members_deadline() {
            self.wake_at(deadline);
            return;
        }

        // The alarm about a lost site already says that workloads are waiting for its hosts.
        let mut unfenced_hosts = self.hosts_not_proven_dead();
        unfenced_hosts.retain(|(member, _)| !self.alarms.is_site_lost(member.host));

        // Important workloads are placed first, because each placement uses up room on its host.
        let cluster = std::sync::Arc::clone(&self.cluster);
        let mut workloads: Vec<&Workload> = cluster.workloads.iter().collect();
        workloads.sort_by_key(|workload| priority_order(workload));
        for workload in workloads {
            self.place_workload(workload, &unfenced_hosts);
        }
    }

    /// Returns the time until which a newly admitted coordinator waits for members that it hears, but that are
    /// not in its view yet.
    ///
    /// The hosts of a new cluster are admitted a moment apart. A quorum that forms earlier would place all
    /// workloads on the first hosts, even those that prefer another host or have their data there.
    fn joining_members_deadline(&self) -> Option<Time> {
        let deadline = self.peers.join_timeout_start(self.me)?.after(self.timing().lease);
        let is_awaited = |member: Incarnation| {
            !self.quorum.view().contains(&member) && self.recent_heartbeat_of(member).is_some()
        };
        let must_wait = self.now < deadline && self.electorate.living_voters().any(is_awaited);
        if must_wait { Some(deadline) } else { None }
    }

    /// Updates the placement of one workload, and its alarm. `unfenced_hosts` are the lost members that
    /// cannot be proven dead, each with the reason.
    fn place_workload(&mut self, workload: &Workload, unfenced_hosts: &[(Incarnation, String)]) {
        let id = workload.id;
        let alarm = (id, AlarmCode::RunsNowhere);
        // No host starts an unmanaged workload, and a separate alarm says so.
        if self.is_unmanaged(id) {
            self.workloads.placements.remove(&id);
            self.alarms.clear(&mut self.actions, alarm);
            return;
        }

        let wait_for_fence = self.describe_wait_for_fence(workload, unfenced_hosts);
        if self.workloads.is_marked_stopped(id)
            || self.is_any_host_busy(id)
            || self.is_waiting_for_previous_host(workload)
        {
            self.workloads.placements.remove(&id);
        } else if let Some(choice) = self.choose_host_for_start(workload) {
            self.set_placement(id, choice);
        } else {
            self.workloads.placements.remove(&id);
            self.update_unplaceable_alarm(workload);
            return;
        }

        let message = wait_for_fence.or_else(|| self.describe_pending_start(workload));
        self.alarms.set(&mut self.actions, alarm, message);
    }

    fn choose_host_for_start(&self, workload: &Workload) -> Option<HostChoice> {
        let is_eligible = |member: &Incarnation| self.may_place(workload, *member);
        let restart_host = if mutant::is_active(Mutant::IgnoreLastRunInPlacement) {
            None
        } else {
            self.only_host_able_to_restart(workload)
        };
        // Any other host would have to wait for a lost host, so even a drained host is the better choice.
        if let Some(member) = restart_host
            && !self.accepts_new_workloads(member)
            && self.unmet_dependency(workload).is_none()
        {
            return Some(HostChoice::LastResort(member));
        }
        let current_placement = self.workloads.placements.get(&workload.id).copied();

        let eligible_member = restart_host
            .filter(is_eligible)
            .or_else(|| current_placement.filter(is_eligible))
            .or_else(|| self.move_destination(workload.id).filter(is_eligible))
            .or_else(|| self.host_with_guest_definition(workload).filter(is_eligible))
            .or_else(|| self.previous_host(workload).filter(is_eligible))
            .or_else(|| self.best_host(workload, self.quorum.view().iter().copied().filter(is_eligible)));
        match eligible_member {
            Some(member) => Some(HostChoice::Eligible(member)),
            None => self.last_resort_host(workload).map(HostChoice::LastResort),
        }
    }

    /// Returns the first of the workload's hosts that accepts it, even if that host is drained or unhealthy.
    /// Such a host accepts only workloads that no other host can run (see [`Engine::run_health_evacuation`]).
    fn last_resort_host(&self, workload: &Workload) -> Option<Incarnation> {
        workload
            .hosts
            .iter()
            .filter_map(|host| self.member_in_view_at(*host))
            .find(|member| self.could_run(workload, *member) && self.unmet_dependency(workload).is_none())
    }

    fn set_placement(&mut self, id: WorkloadId, choice: HostChoice) {
        let (member, reason) = match choice {
            HostChoice::Eligible(member) => (member, "no member runs the workload"),
            HostChoice::LastResort(member) => {
                (member, "the workload ran there before, and no other host can run it now")
            }
        };
        let previous = self.workloads.placements.insert(id, member);
        if previous != Some(member) {
            self.has_unsent_changes = true;
            self.record(record::Placed {
                workload: self.named_workload(id),
                host: self.named_incarnation(member),
                reason: reason.to_owned(),
            });
        }
    }

    /// Returns the best of `candidates` for a start, a move or a live migration of the workload.
    pub(super) fn best_host(
        &self,
        workload: &Workload,
        candidates: impl Iterator<Item = Incarnation>,
    ) -> Option<Incarnation> {
        candidates.min_by_key(|&member| {
            let is_avoided = self.would_read_from_primary(workload, member)
                || self.would_split_companions(workload, member);
            self.placement_rank(workload, member, is_avoided, |id| self.is_expected_on(id, member))
        })
    }

    /// Ranks `member` as a host for `workload`, assuming that it has the workloads for which `runs_there` is
    /// true. The caller sets `is_avoided` if the choice would violate an `affinity`, or would send read-only
    /// clients to a database's primary.
    pub(in crate::engine) fn placement_rank(
        &self,
        workload: &Workload,
        member: Incarnation,
        is_avoided: bool,
        runs_there: impl Fn(WorkloadId) -> bool,
    ) -> PlacementRank {
        let is_other_workload_there = |id| id != workload.id && runs_there(id);
        // A guest that was migrated by hand to a host outside its `hosts` ignores `spread`, so that it
        // returns to the first host in that list.
        let is_outside_its_hosts = |other: &Incarnation| {
            !workload.hosts.contains(&other.host) && self.is_busy_with_workload(*other, workload.id)
        };
        let should_spread =
            workload.prefers_free_memory && !self.quorum.view().iter().any(is_outside_its_hosts);

        let should_avoid = is_avoided || self.may_have_been_rolled_back(workload, member);
        let lacks_room = !self.has_room_for(workload, member.host, is_other_workload_there);
        let is_not_last_primary = self.last_primary(workload.id) != Some(member.host);
        let is_in_doubt = self.is_in_doubt(workload, member);
        let health = self.health_for_placement(member);
        let free_memory = if should_spread { self.free_memory(member, is_other_workload_there) } else { 0 };
        let position = workload.hosts.iter().position(|host| *host == member.host);
        (should_avoid, lacks_room, is_not_last_primary, is_in_doubt, health, Reverse(free_memory), position)
    }
}

// Which members are eligible for a workload.
impl Engine {
    /// Whether the workload may start on `member` right now.
    pub(in crate::engine) fn may_place(&self, workload: &Workload, member: Incarnation) -> bool {
        self.may_take(workload, member) && self.unmet_dependency(workload).is_none()
    }

    /// Whether `member` is a regular candidate for the workload, ignoring the workloads in `start_after`.
    pub(super) fn may_take(&self, workload: &Workload, member: Incarnation) -> bool {
        self.accepts_new_workloads(member) && self.could_run(workload, member)
    }

    /// Whether the workload could run on `member`, ignoring drains, health and the workloads in
    /// `start_after`.
    pub(in crate::engine) fn could_run(&self, workload: &Workload, member: Incarnation) -> bool {
        self.is_allowed_on(workload, member) && !self.refuses_workload(member, workload.id)
    }

    fn accepts_new_workloads(&self, member: Incarnation) -> bool {
        self.health_of(member) != HealthClass::Failed && !self.is_drained(member.host)
    }

    fn is_allowed_on(&self, workload: &Workload, member: Incarnation) -> bool {
        self.quorum.view().contains(&member)
            && workload.hosts.contains(&member.host)
            && !self.electorate.is_isolated(member)
            && !self.has_anti_affinity_conflict(workload, member)
            && self.pinned_home_site(workload, member.host).is_none()
    }

    /// Whether `member` would not start the workload. A member without a heartbeat counts as refusing.
    pub(in crate::engine) fn refuses_workload(&self, member: Incarnation, id: WorkloadId) -> bool {
        if member == self.me {
            self.cluster.workload(id).is_some_and(|workload| self.start_refusals(workload).next().is_some())
        } else {
            self.heartbeat_of(member).is_none_or(|heartbeat| heartbeat.refused_workloads.contains(id))
        }
    }

    /// Returns the health that `member` reports. A member without a heartbeat counts as failed.
    pub(in crate::engine) fn health_of(&self, member: Incarnation) -> HealthClass {
        if member == self.me {
            self.own_health()
        } else {
            self.heartbeat_of(member).map_or(HealthClass::Failed, |heartbeat| heartbeat.health)
        }
    }

    /// Whether another workload with the same `anti_affinity` is on `member`, or has been placed there.
    pub(in crate::engine) fn has_anti_affinity_conflict(
        &self,
        workload: &Workload,
        member: Incarnation,
    ) -> bool {
        let Some(group) = workload.anti_affinity.as_deref() else { return false };
        self.cluster
            .workloads
            .iter()
            .filter(|other| other.id != workload.id && other.anti_affinity.as_deref() == Some(group))
            .any(|other| {
                self.is_busy_with_workload(member, other.id)
                    || self.workloads.placements.get(&other.id) == Some(&member)
            })
    }

    /// Returns a workload in `start_after` that is not running. A workload that is marked as stopped does not
    /// hold up the workloads that depend on it.
    pub(super) fn unmet_dependency(&self, workload: &Workload) -> Option<WorkloadId> {
        workload
            .start_after
            .iter()
            .copied()
            .find(|id| !self.workloads.is_marked_stopped(*id) && !self.is_running_somewhere(*id))
    }

    /// Returns the hosts that could take the workload over now, in the order of its `hosts`. The caller
    /// passes `is_refused_here` because it has already worked out this host's refusals.
    pub(in crate::engine) fn move_candidates(
        &self,
        workload: &Workload,
        is_refused_here: bool,
    ) -> Vec<HostId> {
        let refuses = |member: Incarnation| {
            if member == self.me { is_refused_here } else { self.refuses_workload(member, workload.id) }
        };
        workload
            .hosts
            .iter()
            .filter_map(|host| self.member_in_view_at(*host))
            .filter(|&member| {
                !self.is_busy_with_workload(member, workload.id)
                    && self.accepts_new_workloads(member)
                    && self.is_allowed_on(workload, member)
                    && !refuses(member)
            })
            .map(|member| member.host)
            .collect()
    }

    /// Returns the incarnation of `host` that is in the view, if there is one.
    pub(super) fn member_in_view_at(&self, host: HostId) -> Option<Incarnation> {
        self.quorum.view().iter().copied().find(|member| member.host == host)
    }
}

// Where a workload is, or may be.
impl Engine {
    /// Whether a member of the view reports the workload as running.
    pub(in crate::engine) fn is_running_somewhere(&self, id: WorkloadId) -> bool {
        self.workloads.is_running_locally(id) || self.other_host_running(id).is_some()
    }

    /// Whether the workload is busy on a member of the view, or on a member that is expected back shortly.
    pub(in crate::engine) fn is_any_host_busy(&self, id: WorkloadId) -> bool {
        self.is_busy_with_workload(self.me, id)
            || self.heartbeats_of_present_members(id).any(|heartbeat| heartbeat.busy_workloads.contains(id))
    }

    /// Returns the last heartbeat of each other member that is in the view or is expected back shortly.
    /// Members that are isolated from the workload are left out.
    fn heartbeats_of_present_members(&self, id: WorkloadId) -> impl Iterator<Item = &Heartbeat> {
        let is_present = |member: Incarnation| {
            self.quorum.view().contains(&member)
                || self.is_agent_restarting(member.host)
                || self.return_awaited_until(member).is_some()
        };
        self.electorate
            .living_voters()
            .filter(move |&member| {
                member != self.me && is_present(member) && !self.is_isolated_from_workload(member, id)
            })
            .filter_map(|member| self.heartbeat_of(member))
    }

    /// Whether the agent on `host` has announced a restart and still has time to return. The host's workloads
    /// keep running meanwhile.
    pub(in crate::engine) fn is_agent_restarting(&self, host: HostId) -> bool {
        let restart_announced_at = self.peers.get(host).and_then(|peer| peer.restart_announced_at);
        restart_announced_at.is_some_and(|since| self.now < since.after(self.timing().restart_hold))
    }

    /// Returns the lost hosts that have to be proven off or isolated before the workload can start anywhere.
    pub(in crate::engine) fn hosts_awaiting_proof(&self, id: WorkloadId) -> Vec<HostId> {
        if self.can_restart_without_fence(id) {
            return Vec::new();
        }
        self.lost_hosts_that_could_run(id)
    }

    /// Returns the lost hosts that have to be proven off or isolated before the workload can change hosts.
    pub(super) fn lost_hosts_that_could_run(&self, id: WorkloadId) -> Vec<HostId> {
        self.electorate
            .living_voters()
            .filter(|member| self.needs_fencing(*member) && !self.is_isolated_from_workload(*member, id))
            .map(|member| member.host)
            .collect()
    }

    /// Returns the names of the workloads that cannot start until `lost_member` is proven off.
    pub(in crate::engine) fn workloads_waiting_for(&self, lost_member: Incarnation) -> Vec<&str> {
        let is_waiting = |workload: &&Workload| {
            !self.workloads.is_marked_stopped(workload.id)
                && !self.is_running_somewhere(workload.id)
                && !self.is_isolated_from_workload(lost_member, workload.id)
                && !self.can_restart_without_fence(workload.id)
        };
        self.cluster.workloads.iter().filter(is_waiting).map(|workload| workload.name.as_str()).collect()
    }
}

// The alarm about a workload that runs nowhere.
impl Engine {
    /// Raises the alarm for a workload that no host can run, unless that is probably temporary.
    fn update_unplaceable_alarm(&mut self, workload: &Workload) {
        // Right after the cluster has formed, hosts refuse workloads until their first checks have finished.
        let has_cluster_settled =
            self.quorum.held_since().is_some_and(|since| self.now >= since.after(self.timing().rejoin_hold));
        let is_dependency_starting =
            self.unmet_dependency(workload).is_some_and(|dependency| self.is_any_host_busy(dependency));
        let is_probably_temporary = !has_cluster_settled
            || self.awaits_replica_drivers(workload.id)
            || self.is_powering_down()
            || is_dependency_starting;

        let message =
            if is_probably_temporary { None } else { Some(self.describe_unplaceable_workload(workload)) };
        self.alarms.set(&mut self.actions, (workload.id, AlarmCode::RunsNowhere), message);
    }

    /// Returns the new text for an existing alarm while a host is trying to start the workload. The alarm is
    /// kept until the workload runs, or it would flap with every failed attempt.
    fn describe_pending_start(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let is_still_down = self.alarms.is_active((id, AlarmCode::RunsNowhere))
            && !self.workloads.is_marked_stopped(id)
            && !self.is_running_somewhere(id);
        if !is_still_down {
            return None;
        }
        Some(format!("workload {} runs nowhere yet: a host is starting it", workload.name))
    }

    /// Returns the text of the alarm if the workload cannot start because one of `unfenced_hosts` may still
    /// be running it. A fence that is making normal progress causes no alarm.
    fn describe_wait_for_fence(
        &self,
        workload: &Workload,
        unfenced_hosts: &[(Incarnation, String)],
    ) -> Option<String> {
        let id = workload.id;
        let (lost_member, reason) =
            unfenced_hosts.iter().find(|(member, _)| !self.is_isolated_from_workload(*member, id))?;
        if self.can_restart_without_fence(id) {
            return None;
        }
        let is_running = self.workloads.is_running_locally(id)
            || self.heartbeats_of_present_members(id).any(|heartbeat| heartbeat.is_running(id));
        if is_running || self.workloads.is_marked_stopped(id) {
            return None;
        }

        let name = &workload.name;
        let host = self.host_name(lost_member.host);
        Some(format!(
            "workload {name} runs nowhere: no other host can start it until {host} is confirmed off. {reason}"
        ))
    }
}
