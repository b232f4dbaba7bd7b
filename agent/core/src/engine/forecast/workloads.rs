//! Predicts where the workloads of departing hosts (the *orphans*) would start, or why they would not.
//!
//! The orphans are placed one by one on the remaining members (the *survivors*), so that each placement takes
//! into account the memory and the affinity rules of the orphans that were placed before. The logic mirrors
//! the real placement in `workloads/placement.rs`, and the simulation tests check that the two agree.
//!
//! A *drained* host is one that an operator has ordered to run no workloads. A *guest* is a virtual machine.
//! In all signatures, `time_to_proof` is the time until the departing hosts would be proven off, which adds
//! to the data that a lagging replica would lose.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, WorkloadId};

use super::Forecaster;
use super::replication::TakeoverData;
use crate::status::{
    DepartureKind, LocalWorkloadState, StartRefusal, TakeoverObstacle, WorkloadFate, WorkloadForecast,
};
use palisade_config::Workload;

/// The orphans that have been placed so far, each with its new host.
type Placements = [(WorkloadId, Incarnation)];

/// A survivor that could take a workload.
#[derive(Clone, Copy)]
struct Candidate {
    member: Incarnation,
    /// Whether the host is drained, so that it takes the workload only if no other host can.
    is_last_resort: bool,
    data: TakeoverData,
}

impl<'a> Forecaster<'a> {
    /// Returns the orphans in the order of their placement: each after the workloads that it depends on, and
    /// otherwise by priority.
    pub(super) fn orphaned_workloads(&self) -> Vec<&'a Workload> {
        let mut remaining: Vec<&Workload> =
            self.engine.cluster.workloads.iter().filter(|workload| self.is_orphan(workload)).collect();
        remaining.sort_by_key(|workload| (Reverse(workload.priority), workload.id));

        let mut ordered = Vec::new();
        while !remaining.is_empty() {
            let is_ready = |workload: &&Workload| {
                let mut dependencies = workload.start_after.iter().chain(&workload.reads_from_database);
                !dependencies.any(|id| remaining.iter().any(|other| other.id == *id))
            };
            let (ready, blocked): (Vec<&Workload>, Vec<&Workload>) =
                remaining.iter().copied().partition(is_ready);
            if ready.is_empty() {
                // The dependencies form a cycle, which is possible between a database and a workload that
                // reads from it.
                ordered.extend(blocked);
                break;
            }
            ordered.extend(ready);
            remaining = blocked;
        }
        ordered
    }

    /// Whether the workload should run, and may be on a departing host.
    fn is_orphan(&self, workload: &Workload) -> bool {
        let engine = self.engine;
        let may_have_workload = |member: &Incarnation| {
            // A member that this host has never heard from may have any workload that no other host has.
            let was_never_heard = *member != engine.me && engine.heartbeat_of(*member).is_none();
            engine.is_busy_with_workload(*member, workload.id)
                || (was_never_heard && !engine.is_any_host_busy(workload.id))
        };
        self.is_desired_running(workload) && self.departing_incarnations.iter().any(may_have_workload)
    }

    /// Returns the predicted host and fate of each orphan.
    pub(super) fn place_orphans(
        &self,
        orphans: &[&Workload],
        time_to_proof: Duration,
    ) -> Vec<WorkloadForecast> {
        let mut placed = Vec::new();
        let mut forecasts = Vec::new();
        for workload in orphans {
            let name = workload.name.clone();
            let chosen = match self.choose_host(workload, &placed, time_to_proof) {
                Ok(chosen) => chosen,
                Err(obstacles) => {
                    forecasts.push(WorkloadForecast::new(name, None, WorkloadFate::Stranded(obstacles)));
                    continue;
                }
            };
            if let Some(dependency) = self.missing_dependency(workload, orphans, &placed) {
                let fate = WorkloadFate::WaitsForDependency(self.engine.named_workload(dependency).name);
                forecasts.push(WorkloadForecast::new(name, None, fate));
                continue;
            }

            let fate = if let Some(rival) = self.anti_affinity_rival(workload, orphans, time_to_proof) {
                WorkloadFate::AntiAffinityConflict(rival.name.clone())
            } else if !self.has_capacity_for(workload, chosen.member, &placed) {
                WorkloadFate::LacksMemory
            } else if let Some(warning) = self.relevant_start_warning(workload, chosen.member) {
                WorkloadFate::StartMayFail(warning.clone())
            } else if chosen.data == TakeoverData::LacksWrites {
                WorkloadFate::StartsWithLoss(workload.max_data_loss.0)
            } else {
                WorkloadFate::Starts
            };
            placed.push((workload.id, chosen.member));
            forecasts.push(WorkloadForecast::new(name, Some(self.host_name(chosen.member.host)), fate));
        }
        forecasts
    }

    /// Returns a workload in `start_after` that would not be running, so that this workload could not start.
    fn missing_dependency(
        &self,
        workload: &Workload,
        orphans: &[&Workload],
        placed: &Placements,
    ) -> Option<WorkloadId> {
        let engine = self.engine;
        let is_satisfied = |id: WorkloadId| {
            if orphans.iter().any(|orphan| orphan.id == id) {
                // A drained host keeps a workload that no other host can run.
                self.departure == DepartureKind::Drain || placed.iter().any(|(placed_id, _)| *placed_id == id)
            } else {
                engine.is_running_somewhere(id) || engine.workloads.desired_state().stopped.contains(id)
            }
        };
        workload.start_after.iter().copied().find(|id| !is_satisfied(*id))
    }

    /// Returns another orphan of the same `anti_affinity` group if placing that group first would leave
    /// `workload` without a host.
    ///
    /// Several hosts never depart at exactly the same time, so their workloads may be placed in any order.
    fn anti_affinity_rival<'b>(
        &self,
        workload: &Workload,
        orphans: &[&'b Workload],
        time_to_proof: Duration,
    ) -> Option<&'b Workload> {
        let rivals = || orphans.iter().copied().filter(|other| have_anti_affinity(workload, other));
        let first_rival = rivals().next()?;

        let mut placed = Vec::new();
        for rival in rivals() {
            if let Ok(chosen) = self.choose_host(rival, &placed, time_to_proof) {
                placed.push((rival.id, chosen.member));
            }
        }
        match self.choose_host(workload, &placed, time_to_proof) {
            Ok(_) => None,
            Err(_) => Some(first_rival),
        }
    }

    /// Returns the host that would take the workload, or, if there is none, the name and the obstacle of each
    /// host that was considered.
    fn choose_host(
        &self,
        workload: &Workload,
        placed: &Placements,
        time_to_proof: Duration,
    ) -> Result<Candidate, Vec<(String, TakeoverObstacle)>> {
        let mut candidates = Vec::new();
        let mut obstacles = Vec::new();
        for host in workload.hosts.iter().copied().filter(|host| !self.departing_hosts.contains(host)) {
            match self.check_candidate(workload, host, placed, time_to_proof) {
                Ok(candidate) => candidates.push(candidate),
                Err(obstacle) => obstacles.push((host, obstacle)),
            }
        }

        // A lagging replica does not take over while a survivor may have newer data, even if that survivor
        // cannot start the workload (`witness/proto/PROTOCOL.md`, "Copies", rule 8).
        let may_have_newer_data = |(host, obstacle): &(HostId, TakeoverObstacle)| {
            self.survivors.iter().any(|survivor| survivor.host == *host)
                && !matches!(obstacle, TakeoverObstacle::BeyondMaxLoss(_))
        };
        if obstacles.iter().any(may_have_newer_data) {
            for lagging in candidates.extract_if(.., |candidate| candidate.data == TakeoverData::LacksWrites)
            {
                obstacles
                    .push((lagging.member.host, TakeoverObstacle::Refuses(StartRefusal::ReplicaOutOfSync)));
            }
        }

        // Drained hosts are not ranked. If there are no other candidates, the first one takes the workload.
        let best = candidates
            .iter()
            .filter(|candidate| !candidate.is_last_resort)
            .min_by_key(|candidate| self.placement_rank(workload, candidate.member, placed, time_to_proof));
        match best.or(candidates.first()) {
            Some(chosen) => Ok(*chosen),
            None => {
                Err(obstacles.into_iter().map(|(host, obstacle)| (self.host_name(host), obstacle)).collect())
            }
        }
    }

    /// Ranks `member` as the real placement would. The lowest value wins.
    fn placement_rank(
        &self,
        workload: &Workload,
        member: Incarnation,
        placed: &Placements,
        time_to_proof: Duration,
    ) -> impl Ord {
        let is_avoided = self.would_run_database_of(workload, member, placed)
            || self.would_separate_from_companion(workload, member, placed, time_to_proof);
        self.engine
            .placement_rank(workload, member, is_avoided, |other| self.would_run(other, member, placed))
    }

    /// Checks whether `host` could take the workload, and returns the first obstacle if not.
    fn check_candidate(
        &self,
        workload: &Workload,
        host: HostId,
        placed: &Placements,
        time_to_proof: Duration,
    ) -> Result<Candidate, TakeoverObstacle> {
        let engine = self.engine;
        if let Some(home) = engine.pinned_home_site(workload, host)
            && !self.drains_home_site_of(workload)
        {
            return Err(TakeoverObstacle::KeptAtSite(home.name.clone()));
        }
        if engine.is_in_maintenance(host) {
            return Err(TakeoverObstacle::Maintenance);
        }
        let Some(&member) = self.survivors.iter().find(|survivor| survivor.host == host) else {
            return Err(TakeoverObstacle::NotMember);
        };
        let is_drained = engine.is_drained(host);
        if is_drained && self.departure == DepartureKind::Drain {
            return Err(TakeoverObstacle::Drained);
        }
        let conflicts = |other: &Workload| {
            have_anti_affinity(workload, other) && self.would_run(other.id, member, placed)
        };
        if engine.cluster.workloads.iter().any(conflicts) {
            return Err(TakeoverObstacle::AntiAffinity);
        }
        if engine.health_of(member) == HealthClass::Failed {
            return Err(TakeoverObstacle::Refuses(StartRefusal::ProbeNotHealthy));
        }

        let refusals = self.start_refusals(member, workload);
        for refusal in &refusals {
            if !self.may_refusal_be_temporary(*refusal, workload, member, placed) {
                return Err(TakeoverObstacle::Refuses(*refusal));
            }
        }
        if !self.guest_fits(workload, member, placed) {
            return Err(TakeoverObstacle::Refuses(StartRefusal::LacksMemory));
        }

        let data = self.check_takeover(workload, member, &refusals, time_to_proof)?;
        Ok(Candidate { member, is_last_resort: is_drained, data })
    }

    /// Whether a reason for which `member` refuses the workload now may no longer apply after the departure.
    fn may_refusal_be_temporary(
        &self,
        refusal: StartRefusal,
        workload: &Workload,
        member: Incarnation,
        placed: &Placements,
    ) -> bool {
        let is_drained = self.engine.is_drained(member.host);
        if is_drained && mutant::is_active(Mutant::ForecastDrainedHostAsAvailable) {
            return true;
        }
        match refusal {
            // A drained host still takes a workload as a last resort. An out-of-sync replica is left to
            // `check_takeover`, which predicts its state at the time of the takeover.
            StartRefusal::Drained | StartRefusal::ReplicaOutOfSync => true,
            StartRefusal::NoReadableReplica => self.would_run_database_of(workload, member, placed),
            // Without status reports the reason is unknown. The reason is assumed to be a drain or a lagging
            // replica if either could explain it.
            StartRefusal::Other => {
                self.member_statuses.is_none() && (is_drained || self.will_catch_up(workload, member.host))
            }
            StartRefusal::Leaving
            | StartRefusal::Moving
            | StartRefusal::MayStartWithoutAgent
            | StartRefusal::JournalFailed
            | StartRefusal::ProbeNotHealthy
            | StartRefusal::StorageNotHealthy
            | StartRefusal::UnsafeConfiguration
            | StartRefusal::Unmanaged
            | StartRefusal::StateUnknown
            | StartRefusal::MissingPrerequisite
            | StartRefusal::GuestNeedsUnknown
            | StartRefusal::LacksMemory
            | StartRefusal::FailedTooOften => false,
        }
    }

    /// Returns the warning of `member` that a start of the workload may fail. The warning is ignored if the
    /// workload has started successfully on its present host despite the same warning.
    fn relevant_start_warning(&self, workload: &Workload, member: Incarnation) -> Option<&String> {
        let warning = self.status_of(member)?.workload_named(&workload.name)?.start_warning.as_ref()?;
        let has_started_despite_warning = self
            .reported_statuses()
            .filter_map(|status| status.workload_named(&workload.name))
            .any(|status| {
                status.local_state == LocalWorkloadState::Running
                    && status.warning_before_start.as_ref() == Some(warning)
            });
        if has_started_despite_warning { None } else { Some(warning) }
    }

    /// Returns the reasons for which `member` would not start the workload now.
    pub(super) fn start_refusals(&self, member: Incarnation, workload: &Workload) -> Vec<StartRefusal> {
        if member == self.engine.me {
            return self.engine.start_refusals(workload).collect();
        }
        let reported =
            self.status_of(member).and_then(|status| status.workload_named(&workload.name)?.refusals.clone());
        match reported {
            Some(refusals) => refusals,
            // A heartbeat says only that its sender refuses a workload, but not why.
            None if self.engine.refuses_workload(member, workload.id) => vec![StartRefusal::Other],
            None => Vec::new(),
        }
    }

    /// Whether the departure is a drain after which the whole home site of the workload is drained, as by
    /// `palisade site away`.
    pub(super) fn drains_home_site_of(&self, workload: &Workload) -> bool {
        let home = self.engine.cluster.home_site(workload);
        self.departure == DepartureKind::Drain
            && home.is_some_and(|home| self.engine.would_site_be_away(home, self.departing_hosts))
    }

    /// Whether `member` already has the workload, or has been given it in this forecast.
    fn would_run(&self, id: WorkloadId, member: Incarnation, placed: &Placements) -> bool {
        self.engine.is_busy_with_workload(member, id) || placed.contains(&(id, member))
    }

    /// Whether `member` would be the primary of the database from which the workload reads.
    fn would_run_database_of(&self, workload: &Workload, member: Incarnation, placed: &Placements) -> bool {
        workload.reads_from_database.is_some_and(|database| self.would_run(database, member, placed))
    }

    /// Whether the workload would be separated from a *companion* (a workload with the same `affinity`) if
    /// `member` took it.
    fn would_separate_from_companion(
        &self,
        workload: &Workload,
        member: Incarnation,
        placed: &Placements,
        time_to_proof: Duration,
    ) -> bool {
        self.engine.affinity_companions(workload).any(|companion| {
            let companion_host =
                self.survivors.iter().find(|survivor| self.would_run(companion.id, **survivor, placed));
            if let Some(companion_host) = companion_host {
                return *companion_host != member;
            }
            let could_follow = companion.hosts.contains(&member.host)
                && self.check_candidate(companion, member.host, placed, time_to_proof).is_ok();
            !could_follow
        })
    }

    /// Whether `member` would have enough memory left for the workload's guest, according to the sizes that
    /// the member itself has measured. An unknown size is assumed to fit.
    fn guest_fits(&self, workload: &Workload, member: Incarnation, placed: &Placements) -> bool {
        let engine = self.engine;
        let is_local = member == engine.me;
        let peer_status = if is_local { None } else { self.status_of(member) };
        let total_memory = if is_local {
            engine.memory_for_guests()
        } else {
            peer_status.and_then(|status| status.memory_for_guests)
        };

        // The sizes are indexed by name, because a linear search would make a forecast cubic in the number of
        // guests.
        let reported_sizes: BTreeMap<&str, u64> = peer_status
            .into_iter()
            .flat_map(|status| &status.workloads)
            .filter_map(|status| Some((status.name.as_str(), status.guest.as_ref()?.memory_bytes?)))
            .collect();
        let memory_of = |guest: &Workload| {
            reported_sizes.get(guest.name.as_str()).copied().or_else(|| engine.memory_of_guest(guest))
        };

        let Some(needed) = memory_of(workload) else { return true };
        let other_workloads = engine
            .cluster
            .workloads
            .iter()
            .filter(|other| other.id != workload.id && self.would_run(other.id, member, placed));
        engine
            .guest_memory_left_on(member.host, total_memory, other_workloads, memory_of)
            .is_none_or(|available| needed <= available)
    }

    /// Whether the workload fits into the configured capacity of `member`, together with the other workloads
    /// that it would run.
    fn has_capacity_for(&self, workload: &Workload, member: Incarnation, placed: &Placements) -> bool {
        self.engine.has_room_for(workload, member.host, |other| self.would_run(other, member, placed))
    }
}

/// Whether two different workloads belong to the same `anti_affinity` group, and so must not share a host.
fn have_anti_affinity(first: &Workload, second: &Workload) -> bool {
    first.id != second.id && first.anti_affinity.is_some() && first.anti_affinity == second.anti_affinity
}
