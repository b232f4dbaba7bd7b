//! Where the workloads of the hosts that go would start. It follows the placement of the coordinator, and the simulation compares the
//! two.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, WorkloadId};

use super::Forecaster;
use crate::status::{
    DepartureKind, LocalWorkloadState, StartRefusal, TakeoverObstacle, WorkloadFate, WorkloadForecast,
};
use palisade_config::Workload;

/// The workloads that have been given a new host so far.
type Placed = Vec<(WorkloadId, Incarnation)>;

/// A host that would take a workload.
#[derive(Clone, Copy)]
struct Candidate {
    on: Incarnation,
    /// It is drained, so it takes the workload only if no other host can.
    is_last_resort: bool,
    loses_writes: bool,
}

impl<'a> Forecaster<'a> {
    /// The workloads that may run on the hosts that go, in the order of placement.
    pub(super) fn orphaned_workloads(&self) -> Vec<&'a Workload> {
        let engine = self.engine;
        let is_orphan = |workload: &&Workload| {
            let is_unheard = |who: Incarnation| {
                who != engine.me
                    && engine.heartbeat_of(who).is_none()
                    && !engine.is_any_host_busy(workload.id)
            };
            self.is_desired_running(workload)
                && self
                    .departing_incarnations
                    .iter()
                    .any(|who| engine.is_busy_with_workload(*who, workload.id) || is_unheard(*who))
        };
        let mut waiting: Vec<&Workload> = engine.cluster.workloads.iter().filter(is_orphan).collect();
        waiting.sort_by_key(|workload| (Reverse(workload.priority), workload.id));
        let mut ordered = Vec::new();
        while !waiting.is_empty() {
            let is_ready = |workload: &&Workload| {
                let mut earlier = workload.start_after.iter().chain(&workload.reads_from_database);
                !earlier.any(|id| waiting.iter().any(|other| other.id == *id))
            };
            let (ready, later): (Vec<&Workload>, Vec<&Workload>) =
                waiting.iter().copied().partition(is_ready);
            // A reader and its database may name each other.
            let (next, rest) = if ready.is_empty() { (later, ready) } else { (ready, later) };
            ordered.extend(next);
            waiting = rest;
        }
        ordered
    }

    /// `delay`: the time until the hosts are proven off.
    pub(super) fn place_orphans(&self, orphans: &[&Workload], delay: Duration) -> Vec<WorkloadForecast> {
        let mut placed = Placed::new();
        let mut told = Vec::new();
        for workload in orphans {
            let (on, fate) =
                match (self.waits_for(workload, orphans, &placed), self.choose(workload, &placed, delay)) {
                    (_, Err(obstacles)) => (None, WorkloadFate::Stranded(obstacles)),
                    (Some(earlier), Ok(_)) => {
                        (None, WorkloadFate::WaitsForDependency(self.engine.named_workload(earlier).name))
                    }
                    (None, Ok(Candidate { on, loses_writes, .. })) => {
                        let fate = match self.rival(workload, orphans, delay) {
                            Some(rival) => WorkloadFate::AntiAffinityConflict(rival.name.clone()),
                            None if !self.has_room(workload, on, &placed) => WorkloadFate::LacksMemory,
                            None if let Some(doubt) = self.doubt(workload, on) => {
                                WorkloadFate::StartMayFail(doubt.clone())
                            }
                            None if loses_writes => WorkloadFate::StartsWithLoss(workload.max_data_loss.0),
                            None => WorkloadFate::Starts,
                        };
                        (Some(on), fate)
                    }
                };
            placed.extend(on.map(|on| (workload.id, on)));
            told.push(WorkloadForecast::new(
                workload.name.clone(),
                on.map(|on| self.host_name(on.host)),
                fate,
            ));
        }
        told
    }

    /// A workload in `start_after` that would not run.
    fn waits_for(&self, workload: &Workload, orphans: &[&Workload], placed: &Placed) -> Option<WorkloadId> {
        let engine = self.engine;
        let would_run = |id: WorkloadId| match orphans.iter().any(|orphan| orphan.id == id) {
            // A drained host keeps a workload that no other host can run.
            true if self.departure == DepartureKind::Drain => true,
            true => placed.iter().any(|(other, _)| *other == id),
            false => engine.is_running_somewhere(id) || engine.workloads.desired_state().stopped.contains(id),
        };
        workload.start_after.iter().copied().find(|id| !would_run(*id))
    }

    /// Several hosts never go at the same instant, so their workloads are placed in any order. This is a workload with the same
    /// `anti_affinity` that would leave this one without a host.
    fn rival<'b>(
        &self,
        workload: &Workload,
        orphans: &[&'b Workload],
        delay: Duration,
    ) -> Option<&'b Workload> {
        let rivals = || orphans.iter().copied().filter(|other| are_kept_apart(workload, other));
        let first = rivals().next()?;
        let mut placed = Placed::new();
        for rival in rivals() {
            placed.extend(self.choose(rival, &placed, delay).ok().map(|chosen| (rival.id, chosen.on)));
        }
        self.choose(workload, &placed, delay).is_err().then_some(first)
    }

    /// The host that would take a workload, or the obstacle on each of its hosts.
    fn choose(
        &self,
        workload: &Workload,
        placed: &Placed,
        delay: Duration,
    ) -> Result<Candidate, Vec<(String, TakeoverObstacle)>> {
        let (mut able, mut obstacles) = (Vec::new(), Vec::new());
        for host in workload.hosts.iter().copied().filter(|host| !self.departing_hosts.contains(host)) {
            match self.candidate(workload, host, placed, delay) {
                Ok(candidate) => able.push(candidate),
                Err(obstacle) => obstacles.push((host, obstacle)),
            }
        }
        // PROTOCOL, "Copies", rule 8: a copy that is less far behind is waited for, also if its host cannot start the workload.
        let may_be_newer = |(host, obstacle): &(HostId, TakeoverObstacle)| {
            self.survivors.iter().any(|who| who.host == *host)
                && !matches!(obstacle, TakeoverObstacle::BeyondMaxLoss(_))
        };
        if obstacles.iter().any(may_be_newer) {
            let waiting = able.extract_if(.., |candidate| candidate.loses_writes);
            obstacles.extend(waiting.map(|candidate| {
                (candidate.on.host, TakeoverObstacle::Refuses(StartRefusal::ReplicaOutOfSync))
            }));
        }
        let rank = |candidate: &Candidate| {
            let on = candidate.on;
            let reads_primary =
                workload.reads_from_database.is_some_and(|source| self.would_run(source, on, placed));
            let is_apart = self.parts_from_companions(workload, on, placed, delay);
            let preference = self.engine.placement_rank(workload, on, reads_primary || is_apart, |other| {
                self.would_run(other, on, placed)
            });
            // Among drained hosts, the first one takes the workload.
            (candidate.is_last_resort, Some(preference).filter(|_| !candidate.is_last_resort))
        };
        let named = |(host, obstacle)| (self.host_name(host), obstacle);
        able.into_iter().min_by_key(rank).ok_or_else(|| obstacles.into_iter().map(named).collect())
    }

    fn candidate(
        &self,
        workload: &Workload,
        host: HostId,
        placed: &Placed,
        delay: Duration,
    ) -> Result<Candidate, TakeoverObstacle> {
        let engine = self.engine;
        let is_drained = engine.is_drained(host);
        if let Some(home) = engine.pinned_home_site(workload, host).filter(|_| !self.drains_home_of(workload))
        {
            return Err(TakeoverObstacle::KeptAtSite(home.name.clone()));
        }
        if engine.is_in_maintenance(host) {
            return Err(TakeoverObstacle::Maintenance);
        }
        let on =
            self.survivors.iter().copied().find(|who| who.host == host).ok_or(TakeoverObstacle::NotMember)?;
        if is_drained && self.departure == DepartureKind::Drain {
            return Err(TakeoverObstacle::Drained);
        }
        let is_neighbour =
            |other: &Workload| are_kept_apart(workload, other) && self.would_run(other.id, on, placed);
        if engine.cluster.workloads.iter().any(is_neighbour) {
            return Err(TakeoverObstacle::AntiAffinity);
        }
        if engine.health_of(on) == HealthClass::Failed {
            return Err(TakeoverObstacle::Refuses(StartRefusal::ProbeNotHealthy));
        }
        let passes = |refusal: &StartRefusal| match refusal {
            _ if is_drained && mutant::is_active(Mutant::ForecastDrainedAble) => true,
            // The copy is judged below, as it will be after the loss.
            StartRefusal::Drained | StartRefusal::ReplicaOutOfSync => true,
            StartRefusal::NoReadableReplica => {
                workload.reads_from_database.is_some_and(|source| self.would_run(source, on, placed))
            }
            StartRefusal::Other => {
                self.member_statuses.is_none() && (is_drained || self.will_catch_up(workload, host))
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
        };
        let refusals = self.start_refusals(on, workload);
        if let Some(refusal) = refusals.iter().find(|refusal| !passes(refusal)) {
            return Err(TakeoverObstacle::Refuses(*refusal));
        }
        if !self.guest_fits(workload, on, placed) {
            return Err(TakeoverObstacle::Refuses(StartRefusal::LacksMemory));
        }
        let loses_writes =
            self.check_takeover(workload, on, refusals.contains(&StartRefusal::ReplicaOutOfSync), delay)?;
        Ok(Candidate { on, is_last_resort: is_drained, loses_writes })
    }

    /// Why a start may fail on this member. That does not count if the workload has started on its present host with the same doubt.
    fn doubt(&self, workload: &Workload, on: Incarnation) -> Option<&String> {
        let doubt = self.status_of(on)?.workload_named(&workload.name)?.start_warning.as_ref()?;
        let mut all = self.member_statuses?.iter().filter_map(|report| report.workload_named(&workload.name));
        let is_disproved = all.any(|one| {
            one.local_state == LocalWorkloadState::Running && one.warning_before_start.as_ref() == Some(doubt)
        });
        (!is_disproved).then_some(doubt)
    }

    /// The reasons for which a member does not start a workload now. Its heartbeat has only one bit for all of them.
    pub(super) fn start_refusals(&self, on: Incarnation, workload: &Workload) -> Vec<StartRefusal> {
        if on == self.engine.me {
            return self.engine.start_refusals(workload).collect();
        }
        let reported =
            self.status_of(on).and_then(|report| report.workload_named(&workload.name)?.refusals.clone());
        reported.unwrap_or_else(|| {
            self.engine.refuses_workload(on, workload.id).then_some(StartRefusal::Other).into_iter().collect()
        })
    }

    /// Whether the whole home site of a workload is drained afterwards, as by `palisade site away`.
    pub(super) fn drains_home_of(&self, workload: &Workload) -> bool {
        let home = self.engine.cluster.home_site(workload).filter(|_| self.departure == DepartureKind::Drain);
        home.is_some_and(|home| self.engine.would_site_be_away(home, self.departing_hosts))
    }

    fn would_run(&self, id: WorkloadId, on: Incarnation, placed: &Placed) -> bool {
        self.engine.is_busy_with_workload(on, id) || placed.contains(&(id, on))
    }

    fn parts_from_companions(
        &self,
        workload: &Workload,
        on: Incarnation,
        placed: &Placed,
        delay: Duration,
    ) -> bool {
        self.engine.affinity_companions(workload).any(|other| {
            let mut staying = self.survivors.iter().filter(|who| !self.departing_hosts.contains(&who.host));
            match staying.find(|who| self.would_run(other.id, **who, placed)) {
                Some(home) => *home != on,
                None => {
                    !other.hosts.contains(&on.host) || self.candidate(other, on.host, placed, delay).is_err()
                }
            }
        })
    }

    /// By the memory that the host itself has measured and read.
    fn guest_fits(&self, workload: &Workload, on: Incarnation, placed: &Placed) -> bool {
        let (engine, report) = (self.engine, self.status_of(on).filter(|_| on != self.engine.me));
        let measured = if on == engine.me {
            engine.memory_for_guests()
        } else {
            report.and_then(|report| report.memory_for_guests)
        };
        // A search for each name would make a forecast cubic in the number of guests.
        let reported = report.into_iter().flat_map(|report| &report.workloads);
        let reported: BTreeMap<&str, u64> =
            reported.filter_map(|one| Some((one.name.as_str(), one.guest.as_ref()?.memory_bytes?))).collect();
        let needs =
            |one: &Workload| reported.get(one.name.as_str()).copied().or_else(|| engine.memory_of_guest(one));
        let others = engine
            .cluster
            .workloads
            .iter()
            .filter(|other| other.id != workload.id && self.would_run(other.id, on, placed));
        let Some(needed) = needs(workload) else { return true };
        engine.guest_memory_left_on(on.host, measured, others, needs).is_none_or(|left| needed <= left)
    }

    fn has_room(&self, workload: &Workload, on: Incarnation, placed: &Placed) -> bool {
        self.engine.has_room_beside(workload, on.host, |other| self.would_run(other, on, placed))
    }
}

fn are_kept_apart(one: &Workload, other: &Workload) -> bool {
    one.id != other.id && one.anti_affinity.is_some() && one.anti_affinity == other.anti_affinity
}
