//! Moves a workload from this host to another at an operator's request.
//!
//! A move needs no protocol of its own. This host stops the workload and refuses it for a while. The
//! *coordinator* (the member that assigns workloads to hosts) then sees a workload that runs nowhere, and
//! places it on another host. That host claims and starts the workload with the usual safety checks. A
//! virtual machine is migrated live instead, if it can be.
//!
//! If the operator names a destination, this host lists it in the field `placements` of its heartbeats. Only
//! the coordinator's placements are orders. The coordinator treats those of other hosts as requests.

use palisade_proto::message::{MAX_PLACEMENTS, Placement};
use palisade_proto::{Duration, HostId, Incarnation, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;
use crate::record::WorkloadChangeReason;
use palisade_config::Workload;

/// The time assumed for the start or stop of a part without a configured timeout. This is systemd's default.
const DEFAULT_PART_TIMEOUT: Duration = Duration::secs(90);
/// The time for the coordinator to place a stopped workload, and for the new host to claim it.
const PLACE_AND_CLAIM_TIME: Duration = Duration::secs(10);

/// A move that is in progress. This host refuses the workload until the move ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingMove {
    /// The requested host, or `None` if the coordinator is free to choose.
    pub(super) destination: Option<HostId>,
    /// If no other host has taken the workload by this time, it may run here again.
    pub(super) deadline: Time,
}

/// Returns the longest time that it should take to stop a workload and to start it on another host.
pub(super) fn time_for_move(workload: &Workload) -> Duration {
    let timeouts = workload.parts.iter().flat_map(|part| [part.stop_timeout, part.start_timeout]);
    let timeouts_ms = timeouts.map(|timeout| timeout.unwrap_or(DEFAULT_PART_TIMEOUT).0);
    Duration(timeouts_ms.fold(PLACE_AND_CLAIM_TIME.0, u64::saturating_add))
}

impl Engine {
    /// Begins to move a running workload, together with its *companions*, the local workloads that have the
    /// same `affinity`. `may_restart` says whether a guest is restarted if its live migration fails. Returns
    /// the reply for the operator.
    pub(in crate::engine) fn order_move(
        &mut self,
        id: WorkloadId,
        requested_host: Option<HostId>,
        may_restart: bool,
        operator: &str,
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
        if !self.workloads.is_running_locally(id) {
            return Err(match self.other_host_running(id) {
                Some(host) => RequestRefusedError::RunsOnOtherHost { host: self.host_name(host).to_owned() },
                None => RequestRefusedError::NotRunning { reason: self.not_running_reason(workload) },
            });
        }

        let companions: Vec<&Workload> = self
            .affinity_companions(workload)
            .filter(|companion| self.workloads.is_running_locally(companion.id))
            .filter_map(|companion| cluster.workload(companion.id))
            .collect();
        let group: Vec<&Workload> = std::iter::once(workload).chain(companions.iter().copied()).collect();
        let best_host = self.choose_host_for_group(workload, &group, requested_host)?;
        // The operator may have freed the file system that has blocked an earlier stop.
        for moving in &group {
            self.forget_blocked_stop(moving.id);
        }
        if let Some(reason) = group.iter().find_map(|moving| self.describe_blocked_handover(moving)) {
            return Err(RequestRefusedError::NoDestination { reason });
        }

        // A group needs a fixed destination, or the coordinator could place its workloads on different hosts.
        let destination =
            if companions.is_empty() { requested_host } else { requested_host.or(Some(best_host)) };
        let target_host = destination.map(|host| self.host_name(host).to_owned());
        for moving in &group {
            let deadline = self.now.after(time_for_move(moving));
            self.workloads.moves.insert(moving.id, PendingMove { destination, deadline });
            let reason = WorkloadChangeReason::Moved {
                ordered_by: operator.to_owned(),
                target_host: target_host.clone(),
            };
            self.migrate_or_stop(moving.id, reason, may_restart);
        }
        self.has_unsent_changes = true;

        Ok(self.describe_begun_move(workload, &companions, target_host.as_deref()))
    }

    /// Returns the best other host that can take all of `group`, which consists of `workload` and its
    /// companions. If there is a `requested_host`, no other host is considered.
    fn choose_host_for_group(
        &self,
        workload: &Workload,
        group: &[&Workload],
        requested_host: Option<HostId>,
    ) -> Result<HostId, RequestRefusedError> {
        let candidates = self
            .quorum
            .view()
            .iter()
            .copied()
            .filter(|member| *member != self.me && requested_host.is_none_or(|host| member.host == host));
        let first_rejected_by =
            |member: Incarnation| group.iter().copied().find(|moving| !self.may_move_to(moving, member));

        let eligible = candidates.clone().filter(|member| first_rejected_by(*member).is_none());
        if let Some(best) = self.best_host(workload, eligible) {
            return Ok(best.host);
        }

        // Blame a companion only if some host would have accepted the workload itself.
        let blocked = candidates
            .filter(|member| self.may_move_to(workload, *member))
            .find_map(first_rejected_by)
            .unwrap_or(workload);
        let mut reason = match requested_host {
            Some(host) => self.describe_obstacle(blocked, host),
            None => self.describe_obstacles_elsewhere(blocked),
        };
        if blocked.id != workload.id {
            reason.insert_str(0, &format!("it moves together with {}, and ", blocked.name));
        }
        Err(RequestRefusedError::NoDestination { reason })
    }

    /// Whether the workload may move to `member`. A guest that migrates live does not start again, so it does
    /// not depend on the workloads in `start_after`.
    fn may_move_to(&self, workload: &Workload, member: Incarnation) -> bool {
        if workload.can_migrate() {
            self.may_take(workload, member)
        } else {
            self.may_place(workload, member)
        }
    }

    /// Returns the reason why the workload must stay where it runs, if a lost host would keep it from starting
    /// on any other host (SAFE-1). This does not apply to a live migration, which starts nothing.
    pub(in crate::engine) fn describe_blocked_start(&self, workload: &Workload) -> Option<String> {
        let lost_host = self.host_name(*self.lost_hosts_that_could_run(workload.id).first()?);
        Some(format!(
            "{lost_host} is unreachable, and no other host can start {} until {lost_host} is back or confirmed off",
            workload.name
        ))
    }

    /// Returns the reason why this host must not give up the workload now. A workload that this host is not
    /// responsible for, or that can migrate live, has no such reason.
    pub(in crate::engine) fn describe_blocked_handover(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        // A stuck workload that has crashed can start again only on this host.
        let is_kept_here = self.workloads.phase(id).is_some_and(WorkloadPhase::is_active)
            || self.health.stuck_workloads().contains(id);
        if !is_kept_here {
            return None;
        }
        if let Some(reason) = self.describe_blocked_stop(id) {
            return Some(reason);
        }
        let reason = self.describe_blocked_start(workload)?;
        if self.outgoing_migration(id).is_some() || self.can_migrate_now(id) { None } else { Some(reason) }
    }

    fn describe_begun_move(
        &self,
        workload: &Workload,
        companions: &[&Workload],
        target_host: Option<&str>,
    ) -> String {
        let verb =
            if self.outgoing_migration(workload.id).is_some() { "migrates live from" } else { "stops on" };
        let source = self.host_name(self.me.host);
        let target = target_host.unwrap_or("another host");
        let companion_notes: String =
            companions.iter().map(|companion| format!(". {} moves with it", companion.name)).collect();
        format!("workload {} {verb} {source}, and {target} takes it over{companion_notes}", workload.name)
    }

    /// Whether this host gives the workload up because of a move, a drain or a shutdown, and not because of a
    /// failure.
    pub(in crate::engine) fn is_planned_handover(&self, id: WorkloadId) -> bool {
        let is_moving = self.workloads.moves.contains_key(&id) && !self.has_failed_too_often(id);
        let is_leaving = self.exit_state.has_begun() && !self.is_incarnation_ending();
        is_moving || is_leaving || self.is_powering_down() || self.is_drained(self.me.host)
    }

    /// Returns the other host in the view that reports the workload as running.
    pub(in crate::engine) fn other_host_running(&self, id: WorkloadId) -> Option<HostId> {
        self.quorum
            .view()
            .iter()
            .filter(|member| **member != self.me)
            .find(|member| self.heartbeat_of(**member).is_some_and(|heartbeat| heartbeat.is_running(id)))
            .map(|member| member.host)
    }

    /// Ends the moves that have succeeded, have failed, or were overridden by an order to stop the workload.
    pub(in crate::engine) fn run_moves(&mut self) {
        for (id, PendingMove { deadline, .. }) in self.workloads.moves.clone() {
            if self.has_move_succeeded(id)
                || self.has_move_failed(id, deadline)
                || self.workloads.is_marked_stopped(id)
            {
                self.workloads.moves.remove(&id);
                self.has_unsent_changes = true;
            } else if self.now < deadline {
                self.wake_at(deadline);
            }
        }
    }

    fn has_move_succeeded(&self, id: WorkloadId) -> bool {
        if self.may_arrive_by_migration(id) {
            // SAFE-1: the move of a guest succeeds only when another host reports the guest as running. A
            // report that a host is busy is not enough, because that host may only be polling for the guest.
            // If the move ended that early, this host could start the guest again before the receiver has
            // noticed its arrival.
            self.living_member_running(id).is_some()
        } else {
            self.quorum
                .view()
                .iter()
                .any(|member| *member != self.me && self.is_busy_with_workload(*member, id))
        }
    }

    fn has_move_failed(&self, id: WorkloadId, deadline: Time) -> bool {
        // No other host can take the workload while it is still stopping here.
        if self.workloads.local_phases.contains_key(&id) {
            return false;
        }
        let has_destination =
            self.cluster.workload(id).is_some_and(|workload| self.has_destination(workload));
        (!has_destination && !self.is_any_host_busy(id)) || self.now >= deadline
    }

    /// Returns the destination that this host or another member has requested for a workload that it is
    /// moving.
    pub(super) fn move_destination(&self, id: WorkloadId) -> Option<Incarnation> {
        let own_request = self.workloads.moves.get(&id).and_then(|pending| self.requested_member(pending));
        if own_request.is_some() {
            return own_request;
        }

        // A member that was the coordinator a moment ago may still list its old orders in `placements`. A
        // real request can be told apart, because a host refuses the workloads that it is moving away.
        self.quorum
            .view()
            .iter()
            .filter_map(|member| self.heartbeat_of(*member))
            .filter(|heartbeat| heartbeat.refused_workloads.contains(id))
            .flat_map(|heartbeat| {
                heartbeat.placements.iter().filter(|placement| placement.target != heartbeat.from)
            })
            .find(|placement| placement.workload == id)
            .map(|placement| placement.target)
    }

    fn requested_member(&self, pending_move: &PendingMove) -> Option<Incarnation> {
        self.member_in_view_at(pending_move.destination?)
    }

    /// Returns the field `placements` for this host's heartbeats, which has four kinds of entries:
    ///
    /// 1. Every host lists itself for the workloads that it has reserved (is *busy* with), but is not
    ///    running. [`palisade_proto::Heartbeat::is_running`] uses these entries to tell reserved workloads
    ///    from running ones.
    /// 2. The coordinator adds the hosts that it has chosen for workloads.
    /// 3. Every other host adds the requested destinations of its moves.
    /// 4. Every other host also lists itself for the stopped workloads that it ran last. It is not busy with
    ///    these.
    pub(in crate::engine) fn advertised_placements(&self) -> heapless::Vec<Placement, MAX_PLACEMENTS> {
        let phases = &self.workloads.local_phases;
        let mut placements = Vec::new();

        for (&workload, &phase) in phases {
            if !self.is_advertised_as_running(workload, phase) {
                placements.push(Placement { workload, target: self.me });
            }
        }
        let migrated_away = self
            .outside_control_workloads()
            .filter(|(_, reason)| *reason != OutsideControlReason::RemovedFromConfig)
            .map(|(workload, _)| workload);
        for workload in migrated_away.chain(self.workloads_possibly_outside().iter()) {
            if !phases.contains_key(&workload) {
                placements.push(Placement { workload, target: self.me });
            }
        }

        for (&workload, &target) in &self.workloads.placements {
            if !phases.contains_key(&workload) {
                placements.push(Placement { workload, target });
            }
        }

        for (&workload, pending_move) in &self.workloads.moves {
            if let Some(target) = self.requested_member(pending_move)
                && !self.is_coordinator(self.now)
            {
                placements.push(Placement { workload, target });
            }
        }
        placements.extend(self.previous_host_entries());
        placements.into_iter().take(MAX_PLACEMENTS).collect()
    }

    /// Whether heartbeats report the workload as running. A workload that is about to restart on this host
    /// still counts as running. Otherwise, a guest's other hosts would poll whether the guest has migrated to
    /// them. They would report the guest as busy during that poll, which would block the restart.
    fn is_advertised_as_running(&self, id: WorkloadId, phase: WorkloadPhase) -> bool {
        phase == WorkloadPhase::Running
            || (matches!(phase, WorkloadPhase::PartRestartPending(_)) && self.is_restarting_in_place(id))
    }
}
