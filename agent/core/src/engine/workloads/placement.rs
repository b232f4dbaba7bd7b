//! Which host is to run a workload: the coordinator's choice.

use std::cmp::Reverse;

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation, WorkloadId};

use super::WorkloadPhase;
use crate::engine::Engine;
use crate::record::{self, AlarmCode};
use palisade_config::Workload;

impl Engine {
    /// PROTOCOL, "Acting": "The coordinator names in `placements` who should run an orphan (nobody in V busy with it)."
    pub(in crate::engine) fn run_placement(&mut self) {
        self.track_last_runs();
        if !self.is_coordinator(self.now) {
            self.workloads.placements.clear();
            if self.alarms.has_any() && self.defers_coordinator_alarms() {
                let ids: Vec<WorkloadId> =
                    self.cluster.workloads.iter().map(|workload| workload.id).collect();
                ids.into_iter()
                    .for_each(|id| self.alarms.clear(&mut self.actions, (id, AlarmCode::RunsNowhere)));
            }
            return;
        }
        self.forget_removed_stopped();
        let cluster = std::sync::Arc::clone(&self.cluster);
        let mut workloads: Vec<&Workload> = cluster.workloads.iter().collect();
        workloads.sort_by_key(|workload| (Reverse(workload.priority), workload.id));
        let mut unproven = self.hosts_not_proven_dead();
        // The alarm about a lost site says that its workloads wait.
        unproven.retain(|(who, _)| !self.alarms.is_site_lost(who.host));
        for workload in workloads {
            let (id, alarm) = (workload.id, (workload.id, AlarmCode::RunsNowhere));
            // No host starts an unmanaged workload, and its own alarm says so.
            if self.is_unmanaged(id) {
                self.workloads.placements.remove(&id);
                self.alarms.clear(&mut self.actions, alarm);
                continue;
            }
            let waits = self.waits_for_proof(workload, &unproven);
            if self.workloads.desired_state.stopped.contains(id) || self.is_any_host_busy(id) {
                self.workloads.placements.remove(&id);
                self.tell_nowhere(workload, waits);
                continue;
            }
            let placed = self.workloads.placements.get(&id).copied();
            let restart_host = if mutant::is_active(Mutant::LastRunNotPreferred) {
                None
            } else {
                self.sole_restart_host(workload)
            };
            let able = [restart_host, placed]
                .into_iter()
                .flatten()
                .find(|on| self.may_place(workload, *on))
                .or_else(|| self.choose(workload))
                .map(|on| (on, "no member runs the workload"));
            let keeper = || {
                let on = self.keeper(workload)?;
                Some((on, "the workload ran there before, and no other host can run it now"))
            };
            match able.or_else(keeper) {
                Some((on, because)) if placed != Some(on) => {
                    self.workloads.placements.insert(id, on);
                    self.has_unsent_changes = true;
                    let event = record::Placed {
                        workload: self.named_workload(id),
                        host: self.named_incarnation(on),
                        reason: because.to_owned(),
                    };
                    self.record(event);
                    self.tell_nowhere(workload, waits);
                }
                Some(_) => self.tell_nowhere(workload, waits),
                None => {
                    self.workloads.placements.remove(&id);
                    // Right after a start nothing has been probed yet, so no alarm is raised.
                    let settled = self
                        .quorum
                        .held_since()
                        .is_some_and(|since| self.now >= since.after(self.timing().rejoin_hold))
                        && !self.awaits_replica_keepers(id)
                        && !self.is_powering_down();
                    let waits_for = self.unmet_dependency(workload);
                    // The workload before it may take its time to start.
                    let starts = waits_for.is_some_and(|earlier| self.is_any_host_busy(earlier));
                    let what = (settled && !starts).then(|| match waits_for {
                        Some(earlier) => format!(
                            "workload {} runs nowhere: it waits for workload {earlier}, which is not running. `palisade why {earlier}` shows the reason",
                            workload.name,
                            earlier = self.named_workload(earlier)
                        ),
                        None => format!(
                            "workload {} runs nowhere: none of its hosts can run it now ({})",
                            workload.name,
                            self.why_nowhere(workload)
                        ),
                    });
                    self.alarms.set(&mut self.actions, alarm, what);
                }
            }
        }
    }

    /// A host starts it now, or is to. An alarm that it runs nowhere ends once it runs: hosts on which it fails try it again and again.
    fn tell_nowhere(&mut self, workload: &Workload, waits: Option<String>) {
        let (id, alarm) = (workload.id, (workload.id, AlarmCode::RunsNowhere));
        let starts = self.alarms.is_active(alarm)
            && !self.workloads.desired_state.stopped.contains(id)
            && !self.is_running_somewhere(id);
        let starts = starts.then(|| format!("workload {} runs nowhere yet: a host starts it", workload.name));
        self.alarms.set(&mut self.actions, alarm, waits.or(starts));
    }

    /// The reason why each of its hosts cannot run it, as far as this host knows.
    fn why_nowhere(&self, workload: &Workload) -> String {
        let why = |host: &HostId| {
            if let Some(kept) = self.describe_site_pinning(workload, *host) {
                return kept;
            }
            if *host == self.me.host
                && let Some(lacks) = self.describe_missing_writes(workload)
            {
                return lacks;
            }
            let (name, on) = (self.host_name(*host), self.quorum.view().iter().find(|who| who.host == *host));
            match on {
                _ if self.is_in_maintenance(*host) => format!("{name} is in maintenance"),
                None => format!("{name} is not connected"),
                Some(on) if self.electorate.is_isolated(*on) => format!("{name} is isolated"),
                Some(on) if self.has_anti_affinity_conflict(workload, *on) => {
                    format!("{name} runs another workload with the same `anti_affinity`")
                }
                Some(on) if *on != self.me => {
                    format!("{name} cannot start it: see `palisade status` on {name}")
                }
                Some(_)
                    if let Some(lacks) =
                        self.describe_missing_requirement(workload, self.guest_memory_left_for(workload)) =>
                {
                    format!("on {name}, {lacks}")
                }
                Some(_) if self.lacks_data_to_read(workload) => {
                    format!(
                        "{name} has neither the primary nor a standby that is recent enough for `reads_from`"
                    )
                }
                Some(_) if self.has_failed_too_often(workload.id) => {
                    format!("it has failed too often on {name}")
                }
                Some(_) => format!("{name} cannot start it: see the other alarms of {name}"),
            }
        };
        workload.hosts.iter().map(why).collect::<Vec<_>>().join("; ")
    }

    /// Why a workload that is to run does not start anywhere: a lost host may still run it. Without a reason its fence goes on, and the
    /// start follows.
    fn waits_for_proof(&self, workload: &Workload, unproven: &[(Incarnation, String)]) -> Option<String> {
        let id = workload.id;
        let (lost, why) = unproven.iter().find(|(who, _)| !self.is_isolated_from_workload(*who, id))?;
        if self.can_restart_without_proof(id) {
            return None;
        }
        let runs = self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running)
            || self.another_says(id, Heartbeat::is_running);
        (!runs && !self.workloads.desired_state.stopped.contains(id)).then(|| {
            let (name, host) = (&workload.name, self.host_name(lost.host));
            format!("workload {name} runs nowhere: no other host can start it until {host} is confirmed off. {why}")
        })
    }

    /// The workloads that cannot start before this lost host is proven off.
    pub(in crate::engine) fn workloads_waiting_for(&self, lost: Incarnation) -> Vec<&str> {
        let waits = |workload: &&Workload| {
            !self.workloads.desired_state().stopped.contains(workload.id)
                && !self.is_running_somewhere(workload.id)
                && !self.is_isolated_from_workload(lost, workload.id)
                && !self.can_restart_without_proof(workload.id)
        };
        self.cluster.workloads.iter().filter(waits).map(|workload| workload.name.as_str()).collect()
    }

    /// Whether a host of the view is busy with it, or a host that may be about to return has last said so.
    pub(in crate::engine) fn is_any_host_busy(&self, id: WorkloadId) -> bool {
        self.is_busy_with_workload(self.me, id)
            || self.another_says(id, |said, id| said.busy_workloads.contains(id))
    }

    /// Whether the agent of this host restarts. Its workloads run on.
    pub(in crate::engine) fn is_agent_restarting(&self, host: HostId) -> bool {
        let away = self.peers.get(host).and_then(|peer| peer.away_since);
        away.is_some_and(|since| self.now < since.after(self.timing().restart_hold))
    }

    /// The lost hosts on which it may still run.
    pub(in crate::engine) fn hosts_awaiting_proof(&self, id: WorkloadId) -> Vec<HostId> {
        if self.can_restart_without_proof(id) {
            return Vec::new();
        }
        self.lost_hosts_that_could_run(id)
    }

    /// The lost hosts that have to be proven off or isolated before the workload starts on another host.
    pub(super) fn lost_hosts_that_could_run(&self, id: WorkloadId) -> Vec<HostId> {
        let lost = self.electorate.living_voters().filter(|who| self.needs_fencing(*who));
        lost.filter(|who| !self.is_isolated_from_workload(*who, id)).map(|who| who.host).collect()
    }

    /// The members that could take it over now, the preferred one first. The caller knows whether it `is_refused_here`.
    pub(in crate::engine) fn move_candidates(
        &self,
        workload: &Workload,
        is_refused_here: bool,
    ) -> Vec<HostId> {
        let on = |host: &HostId| self.quorum.view().iter().copied().find(|who| who.host == *host);
        let refuses =
            |on| if on == self.me { is_refused_here } else { self.refuses_workload(on, workload.id) };
        let able = |&on: &Incarnation| {
            !self.is_busy_with_workload(on, workload.id)
                && self.takes_work(on)
                && self.is_allowed_on(workload, on)
                && !refuses(on)
        };
        workload.hosts.iter().filter_map(on).filter(able).map(|on| on.host).collect()
    }

    fn another_says(&self, id: WorkloadId, says: fn(&Heartbeat, WorkloadId) -> bool) -> bool {
        self.electorate.living_voters().filter(|who| *who != self.me).any(|who| {
            (self.quorum.view().contains(&who)
                || self.is_agent_restarting(who.host)
                || self.return_awaited_until(who).is_some())
                && !self.is_isolated_from_workload(who, id)
                && self.heartbeat_of(who).is_some_and(|heartbeat| says(heartbeat, id))
        })
    }

    pub(in crate::engine) fn refuses_workload(&self, who: Incarnation, id: WorkloadId) -> bool {
        if who == self.me {
            self.cluster.workload(id).is_some_and(|workload| self.start_refusals(workload).next().is_some())
        } else {
            self.heartbeat_of(who).is_none_or(|heartbeat| heartbeat.refused_workloads.contains(id))
        }
    }

    pub(in crate::engine) fn may_place(&self, workload: &Workload, on: Incarnation) -> bool {
        self.may_take(workload, on) && self.unmet_dependency(workload).is_none()
    }

    /// Whether a member could take the workload, whatever has to start before it.
    pub(super) fn may_take(&self, workload: &Workload, on: Incarnation) -> bool {
        self.takes_work(on) && self.could_run(workload, on)
    }

    fn takes_work(&self, on: Incarnation) -> bool {
        self.health_of(on) != HealthClass::Failed && !self.is_drained(on.host)
    }

    /// The health that a member reports.
    pub(in crate::engine) fn health_of(&self, on: Incarnation) -> HealthClass {
        if on == self.me {
            self.own_health()
        } else {
            self.heartbeat_of(on).map_or(HealthClass::Failed, |heartbeat| heartbeat.health)
        }
    }

    /// A host that is drained or fails gives away what others can run, and refuses it. What it does not refuse has stayed there
    /// (see [`Engine::run_health_evacuation`]), and ended by itself: it is started again where it was.
    fn keeper(&self, workload: &Workload) -> Option<Incarnation> {
        let hosts = workload.hosts.iter();
        let mut members =
            hosts.filter_map(|host| self.quorum.view().iter().copied().find(|who| who.host == *host));
        members.find(|on| self.may_run(workload, *on))
    }

    fn may_run(&self, workload: &Workload, on: Incarnation) -> bool {
        self.could_run(workload, on) && self.unmet_dependency(workload).is_none()
    }

    /// Whether it could start there as soon as nothing else has to start before it.
    pub(in crate::engine) fn could_run(&self, workload: &Workload, on: Incarnation) -> bool {
        self.is_allowed_on(workload, on) && !self.refuses_workload(on, workload.id)
    }

    fn is_allowed_on(&self, workload: &Workload, on: Incarnation) -> bool {
        self.quorum.view().contains(&on)
            && workload.hosts.contains(&on.host)
            && !self.electorate.is_isolated(on)
            && !self.has_anti_affinity_conflict(workload, on)
            && self.pinned_home_site(workload, on.host).is_none()
    }

    /// The workload that is to run before this one, and does not. What an operator has stopped keeps nothing else from starting.
    pub(super) fn unmet_dependency(&self, workload: &Workload) -> Option<WorkloadId> {
        let earlier = workload.start_after.iter().copied();
        earlier
            .filter(|id| !self.workloads.desired_state.stopped.contains(*id))
            .find(|id| !self.is_running_somewhere(*id))
    }

    /// Whether a host of the view says that it runs it.
    pub(in crate::engine) fn is_running_somewhere(&self, id: WorkloadId) -> bool {
        let mut others = self.quorum.view().iter().filter(|who| **who != self.me);
        self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running)
            || others.any(|who| self.heartbeat_of(*who).is_some_and(|said| said.is_running(id)))
    }

    /// Anti-affinity: another workload of the same group runs or is placed there.
    pub(in crate::engine) fn has_anti_affinity_conflict(&self, workload: &Workload, on: Incarnation) -> bool {
        let Some(group) = workload.anti_affinity.as_deref() else { return false };
        self.cluster
            .workloads
            .iter()
            .filter(|other| other.id != workload.id && other.anti_affinity.as_deref() == Some(group))
            .any(|other| {
                self.is_busy_with_workload(on, other.id)
                    || self.workloads.placements.get(&other.id) == Some(&on)
            })
    }

    /// The host that an operator wants, or the best of the hosts that may run it.
    fn choose(&self, workload: &Workload) -> Option<Incarnation> {
        if let Some(wanted) = self.move_destination(workload.id).filter(|on| self.may_place(workload, *on)) {
            return Some(wanted);
        }
        self.best_host(
            workload,
            self.quorum.view().iter().copied().filter(|on| self.may_place(workload, *on)),
        )
    }

    /// The best of these members, for a start, a live migration or a move.
    pub(super) fn best_host(
        &self,
        workload: &Workload,
        able: impl Iterator<Item = Incarnation>,
    ) -> Option<Incarnation> {
        able.min_by_key(|on| {
            let is_avoided =
                self.would_read_from_primary(workload, *on) || self.would_split_companions(workload, *on);
            self.placement_rank(workload, *on, is_avoided, |id| self.is_headed_for_or_on(id, *on))
        })
    }

    /// The lowest value wins. Hosts with room come first, but too little memory is better than no service. Among them the last primary
    /// wins, because only its replica has the data after a restore. Then the healthiest host wins, with `spread` the one with the most free
    /// memory, and then the one named first. Before all else, a host `is_avoided` where a reader would use the primary, or where the
    /// workload would be apart from its `affinity`. `runs` tells which other workloads the host has.
    pub(in crate::engine) fn placement_rank(
        &self,
        workload: &Workload,
        on: Incarnation,
        is_avoided: bool,
        runs: impl Fn(WorkloadId) -> bool,
    ) -> (bool, bool, bool, HealthClass, Reverse<i128>, Option<usize>) {
        let rank = workload.hosts.iter().position(|host| *host == on.host);
        let is_avoided = is_avoided || self.may_have_been_rolled_back(workload, on);
        let others = |id| id != workload.id && runs(id);
        // A guest that was migrated by hand to a host outside its `hosts` goes back to its first one.
        let has_strayed = |who: &Incarnation| {
            !workload.hosts.contains(&who.host) && self.is_busy_with_workload(*who, workload.id)
        };
        let spreads = workload.prefers_free_memory && !self.quorum.view().iter().any(has_strayed);
        (
            is_avoided,
            !self.has_room_beside(workload, on.host, others),
            self.last_primary(workload.id) != Some(on.host),
            self.health_for_placement(on),
            Reverse(if spreads { self.free_memory(on, others) } else { 0 }),
            rank,
        )
    }
}
