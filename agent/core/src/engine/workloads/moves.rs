//! Moves: an operator has this host give one workload to another host. "A move is stop, then start" (ARCHITECTURE, "Workloads"), each by its
//! own rules: this host stops it and refuses it, and the coordinator places what nobody runs. No start is any less guarded for it.
//!
//! PROTOCOL has no word for where to: until somebody runs it, whoever gives it away names the host in the `placements` of its own
//! heartbeats, which counts for an order from the coordinator alone, and which a coordinator takes for a request.

use palisade_proto::message::{MAX_PLACEMENTS, Placement};
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};

use super::{PendingMove, WorkloadPhase};
use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;
use crate::record::WorkloadChangeReason;
use palisade_config::Workload;

/// How long a stop or a start is expected to take where only the unit says so: systemd's own default.
const BY_ITS_UNIT: Duration = Duration::secs(90);
/// Beside the stop and the start themselves: what it takes to hear that nobody runs it, and to claim it.
const TAKEN_WITHIN: Duration = Duration::secs(10);

/// The time for the stop of a workload, and for its start on another host.
pub(super) fn time_for_move(workload: &Workload) -> Duration {
    let limits = workload.parts.iter().flat_map(|part| [part.stop_timeout, part.start_timeout]);
    Duration(limits.map(|limit| limit.unwrap_or(BY_ITS_UNIT).0).fold(TAKEN_WITHIN.0, u64::saturating_add))
}

impl Engine {
    pub(in crate::engine) fn move_by_hand(
        &mut self,
        id: WorkloadId,
        to: Option<HostId>,
        may_restart: bool,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_journal_writable()?;
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else {
            return Err(RequestRefusedError::NotRunning {
                reason: "the configuration no longer has it".to_owned(),
            });
        };
        if self.workloads.local_phases.get(&id) != Some(&WorkloadPhase::Running) {
            return Err(match self.other_host_running(id) {
                Some(host) => RequestRefusedError::RunsOnOtherHost { host: self.host_name(host).to_owned() },
                None => RequestRefusedError::NotRunning { reason: self.not_running_reason(workload) },
            });
        }
        let runs_here =
            |other: &&Workload| self.workloads.local_phases.get(&other.id) == Some(&WorkloadPhase::Running);
        let companions = self
            .affinity_companions(workload)
            .filter(runs_here)
            .filter_map(|other| cluster.workload(other.id));
        let group: Vec<&Workload> = [workload].into_iter().chain(companions).collect();
        let others =
            self.quorum.view().iter().filter(|who| **who != self.me && to.is_none_or(|to| who.host == to));
        let refused = |on: &Incarnation| group.iter().copied().find(|one| !self.may_move(one, *on));
        let able = others.clone().filter(|on| refused(on).is_none());
        let Some(destination) = self.best_host(workload, able.copied()) else {
            let stays =
                others.filter(|on| self.may_move(workload, **on)).find_map(refused).unwrap_or(workload);
            let why = to.map_or_else(
                || self.describe_obstacles_elsewhere(stays),
                |to| self.describe_obstacle(stays, to),
            );
            let together = (stays.id != id).then(|| format!("it moves together with {}, and ", stays.name));
            return Err(RequestRefusedError::NoDestination { reason: together.unwrap_or_default() + &why });
        };
        self.check_start_elsewhere(&group)?;
        let to = to.or((group.len() > 1).then_some(destination.host));
        let named = to.map(|to| self.host_name(to).to_owned());
        for one in &group {
            self.workloads.moves.insert(
                one.id,
                PendingMove { destination: to, deadline: self.now.after(time_for_move(one)) },
            );
            self.migrate_or_stop(
                one.id,
                WorkloadChangeReason::Moved { ordered_by: by.to_owned(), target_host: named.clone() },
                may_restart,
            );
        }
        self.has_unsent_changes = true;
        let how = if self.guest(id).is_some_and(|guest| guest.migration.is_some()) {
            "migrates live from"
        } else {
            "stops on"
        };
        let with =
            group.iter().skip(1).map(|one| format!(". {} moves with it", one.name)).collect::<String>();
        let (here, there) = (self.host_name(self.me.host), named.as_deref().unwrap_or("another host"));
        Ok(format!("workload {} {how} {here}, and {there} takes it over{with}", workload.name))
    }

    /// Refuses to stop workloads that a lost host would keep from starting again.
    fn check_start_elsewhere(&self, workloads: &[&Workload]) -> Result<(), RequestRefusedError> {
        for workload in workloads.iter().filter(|workload| !workload.can_migrate()) {
            if let Some(lost) = self.lost_hosts_that_could_run(workload.id).first() {
                let (name, lost) = (&workload.name, self.host_name(*lost));
                let why = format!(
                    "{lost} is lost, and no other host can start {name} until {lost} is back or confirmed off"
                );
                return Err(RequestRefusedError::NoDestination { reason: why });
            }
        }
        Ok(())
    }

    /// A guest that migrates does not start, so it waits for no other workload.
    fn may_move(&self, workload: &Workload, on: Incarnation) -> bool {
        if workload.can_migrate() { self.may_take(workload, on) } else { self.may_place(workload, on) }
    }

    /// The other host that runs it.
    pub(in crate::engine) fn other_host_running(&self, id: WorkloadId) -> Option<HostId> {
        let runs = |who: &&Incarnation| self.heartbeat_of(**who).is_some_and(|said| said.is_running(id));
        self.quorum.view().iter().filter(|who| **who != self.me).find(runs).map(|who| who.host)
    }

    /// It is over once somebody else has it or nobody else can, once an operator stops it, or in time.
    pub(in crate::engine) fn run_moves(&mut self) {
        let moves: Vec<(WorkloadId, Time)> =
            self.workloads.moves.iter().map(|(id, moving)| (*id, moving.deadline)).collect();
        for (id, until) in moves {
            // SAFE-1: a host that only looks whether a guest has arrived is busy with it too. If this host took the move for over then, it could
            // start the guest again before the other host has seen it.
            let taken = if self.may_arrive_by_migration(id) {
                self.host_running_guest(id).is_some()
            } else {
                self.quorum.view().iter().any(|who| *who != self.me && self.is_busy_with_workload(*who, id))
            };
            // As long as it stops here nobody else can take it.
            let gone = !self.workloads.local_phases.contains_key(&id);
            let workload = self.cluster.workload(id);
            let failed = !workload.is_some_and(|workload| self.has_destination(workload))
                && !self.is_any_host_busy(id);
            let late = gone && (failed || self.now >= until);
            if taken || late || self.workloads.desired_state.stopped.contains(id) {
                self.workloads.moves.remove(&id);
                self.has_unsent_changes = true;
            } else if self.now < until {
                self.wake_at(until);
            }
        }
    }

    /// Where whoever gives it away wants it.
    pub(super) fn move_destination(&self, id: WorkloadId) -> Option<Incarnation> {
        let in_view = |host: HostId| self.quorum.view().iter().copied().find(|who| who.host == host);
        let own = self.workloads.moves.get(&id).and_then(|moving| in_view(moving.destination?));
        own.or_else(|| {
            let said = self.quorum.view().iter().filter_map(|who| self.heartbeat_of(*who));
            // Of one who coordinated a moment ago `placements` may still be an order of then: such a host does not refuse it.
            let refusing = said.filter(|said| said.refused_workloads.contains(id));
            let mut requested =
                refusing.flat_map(|said| said.placements.iter().filter(|place| place.target != said.from));
            requested.find(|place| place.workload == id).map(|place| place.target)
        })
    }

    /// The placements for the heartbeat. Every host names the workloads with which it is busy and that do not run yet (see
    /// [`palisade_proto::Heartbeat::is_running`]). A coordinator adds its orders, and every other host the targets of its moves.
    pub(in crate::engine) fn advertised_placements(&self) -> heapless::Vec<Placement, MAX_PLACEMENTS> {
        // Otherwise the other hosts of a guest would look for it, be busy meanwhile, and so keep its restart from being cleared.
        let runs = |id: WorkloadId, here: &WorkloadPhase| {
            *here == WorkloadPhase::Running
                || (matches!(here, WorkloadPhase::PartRestartPending(_)) && self.is_restarting_in_place(id))
        };
        let here = self.workloads.local_phases.iter();
        let idle = here.filter(|(id, here)| !runs(**id, here)).map(|(id, _)| (*id, self.me));
        let migrated = self.outside_control_workloads().filter(|(id, why)| {
            *why != OutsideControlReason::RemovedFromConfig && !self.workloads.local_phases.contains_key(id)
        });
        let idle = idle.chain(migrated.map(|(id, _)| (id, self.me)));
        let orders = self
            .workloads
            .placements
            .iter()
            .filter(|(id, _)| !self.workloads.local_phases.contains_key(id))
            .map(|(id, on)| (*id, *on));
        let in_view = |host: HostId| self.quorum.view().iter().copied().find(|who| who.host == host);
        let admin_orders =
            self.workloads.moves.iter().filter_map(|(id, moving)| Some((*id, in_view(moving.destination?)?)));
        // The coordinator knows its own requests.
        let admin_orders = admin_orders.filter(|_| !self.is_coordinator(self.now));
        idle.chain(orders)
            .chain(admin_orders)
            .map(|(workload, on)| Placement { workload, target: on })
            .take(MAX_PLACEMENTS)
            .collect()
    }
}
