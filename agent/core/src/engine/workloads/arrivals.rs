//! Guests that arrive: a guest that `virsh migrate` or another agent has moved goes on running where it arrived.
//!
//! A guest that is gone from one host may have arrived on another a moment ago. So before anybody starts it again, every host that may
//! run it has looked, after it was gone: until then each says that it is busy with it, which keeps a claim from being cleared (SAFE-1).

use std::collections::BTreeSet;

use palisade_proto::{Duration, Heartbeat, Incarnation, Time, WorkloadId};

use super::WorkloadPhase;
use crate::action::{WorkloadAction, WorkloadRunState};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::PartKind;

/// For so long two hosts may say that they run one guest: where it was from is asked to look again, which takes as long at most. Then
/// the one that came later was started past the agent.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::secs(6);
/// A guest that runs elsewhere so soon after it was gone here has moved, and not failed.
const MOVED_WITHIN: Duration = Duration::secs(5);
/// So soon after the beginning of a migration, the other host has a process for the guest.
const SENT_WITHIN: Duration = Duration::secs(5);

impl Engine {
    pub(in crate::engine) fn may_arrive_by_migration(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let is_guest =
                matches!(workload.parts.as_slice(), [part] if matches!(&part.kind, PartKind::Libvirt(_)));
            (is_guest || workload.can_migrate()) && workload.hosts.contains(&self.me.host)
        })
    }

    /// A guest that was migrated here is never killed for that, even if this host is not one of its `hosts`.
    pub(super) fn accepts_migrated_guest(&self, id: WorkloadId) -> bool {
        self.may_arrive_by_migration(id) || self.guest(id).is_some_and(|guest| guest.has_arrived)
    }

    /// The host that says it runs a guest, by its last word, also if it is silent now. The word of an isolated host is about a guest that
    /// has been replaced.
    pub(in crate::engine) fn host_running_guest(&self, id: WorkloadId) -> Option<Incarnation> {
        let mut others = self.electorate.living_voters().filter(|who| *who != self.me);
        others.find(|who| {
            self.heartbeat_of(*who).is_some_and(|said| said.is_running(id))
                && !self.is_isolated_from_workload(*who, id)
        })
    }

    /// A member has spoken twice: what it ran before, and runs no more, may be here.
    pub(in crate::engine) fn check_for_arrivals(&mut self, before: &Heartbeat, now: &Heartbeat) {
        let unchanged = before.busy_workloads == now.busy_workloads && before.placements == now.placements;
        if unchanged {
            return;
        }
        let left: Vec<WorkloadId> = before
            .busy_workloads
            .iter()
            .chain(now.busy_workloads.iter().filter(|id| !before.busy_workloads.contains(*id)))
            .collect();
        let left: Vec<WorkloadId> =
            left.into_iter().filter(|id| self.may_have_left(*id, before, now)).collect();
        if !self.is_admitted() || self.exit_state.has_begun() {
            return;
        }
        left.into_iter().for_each(|id| self.check_for_guest(id));
        let new = now.busy_workloads.iter().filter(|id| now.is_running(*id) && !before.is_running(*id));
        let new: Vec<WorkloadId> = new.filter(|id| self.accepts_migrated_guest(*id)).collect();
        for id in new {
            // Has it left this host?
            if self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running) {
                self.push_workload_action(id, WorkloadAction::PollState);
            }
            let moved = |last: Time| self.now < last.after(MOVED_WITHIN);
            if let Some((count, last)) =
                self.workloads.failures.get(&id).copied().filter(|(_, last)| moved(*last))
            {
                match count {
                    0 | 1 => self.clear_failures(id),
                    more => drop(self.workloads.failures.insert(id, (more - 1, last))),
                }
            }
        }
    }

    /// Whether a guest may have left the host of these heartbeats. The end of a mere look is no reason for another one: two hosts would
    /// answer each other's looks for ever.
    fn may_have_left(&mut self, id: WorkloadId, before: &Heartbeat, now: &Heartbeat) -> bool {
        if !self.may_arrive_by_migration(id) {
            return false;
        }
        let is_arriving = self.guest(id).is_some_and(|guest| guest.is_arriving);
        let (not_run_by, key) = (&mut self.workloads.guests.busy_without_running, (now.from.host, id));
        match (before.busy_workloads.contains(id), now.busy_workloads.contains(id)) {
            _ if now.is_running(id) => {
                not_run_by.remove(&key);
                false
            }
            (false, _) => {
                not_run_by.insert(key);
                false
            }
            (true, true) => before.is_running(id),
            (true, false) => !not_run_by.remove(&key) || is_arriving,
        }
    }

    /// This host is busy with a guest until it has seen whether the guest is here.
    pub(in crate::engine) fn check_for_guest(&mut self, id: WorkloadId) {
        self.withdraw_claim(id, "a live migration may have brought the workload here");
        match self.workloads.local_phases.get(&id) {
            // A look that is under way may have begun too early.
            None | Some(WorkloadPhase::NotCheckedYet) => {
                self.has_unsent_changes |=
                    self.workloads.local_phases.insert(id, WorkloadPhase::NotCheckedYet).is_none();
                self.push_workload_action(id, WorkloadAction::PollState);
            }
            Some(_) => {}
        }
    }

    /// A look found a guest that this host has not started, or that it has taken a moment ago. True: that is dealt with.
    pub(super) fn apply_guest_arrival(
        &mut self,
        id: WorkloadId,
        state: Option<WorkloadPhase>,
        seen: &WorkloadRunState,
    ) -> bool {
        if !matches!(state, None | Some(WorkloadPhase::NotCheckedYet)) || !self.accepts_migrated_guest(id) {
            return false;
        }
        let guest = self.workloads.guests.by_workload.get_mut(&id);
        let (was_arriving, is_paused) = guest
            .map_or((false, false), |guest| (std::mem::take(&mut guest.is_arriving), guest.pause.is_some()));
        let (runner, is_stopped) =
            (self.host_running_guest(id), self.workloads.desired_state.stopped.contains(id));
        let comes =
            self.electorate.living_voters().any(|who| who != self.me && self.is_busy_with_workload(who, id));
        let has_arrived = self.guest(id).is_some_and(|guest| guest.has_arrived);
        let was_expected = was_arriving || state.is_some();
        // A start begins like an arrival, and libvirt tells them apart only when the guest runs. A stopped guest cannot open copied disks.
        let has_booted = was_arriving
            && *seen == WorkloadRunState::Running
            && !has_arrived
            && !self.workloads.replicas.contains_key(&id);
        // An administrator switches a stopped guest on in libvirt. Without `xml`, only the host with its newest definition has it defined.
        let is_switched_on = is_stopped
            && (!was_expected || has_booted)
            && !(comes && *seen == WorkloadRunState::Paused)
            && runner.is_none()
            && self.cluster.workload(id).is_some_and(|workload| {
                workload
                    .guests()
                    .any(|guest| guest.stays_off_after_shutdown || (guest.xml.is_none() && !has_arrived))
            });
        // SAFE-9: the boot may have started this guest beside the one on another host.
        let may_be_autostarted =
            self.may_start_by_itself(id) && !has_arrived && *seen == WorkloadRunState::Running;
        if !self.is_quorate(self.now) || may_be_autostarted {
            return false;
        }
        match seen {
            WorkloadRunState::Stopped | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Unknown(_) => {
                return false;
            }
            // libvirt keeps a guest paused while it starts it.
            WorkloadRunState::Running | WorkloadRunState::Paused if is_switched_on => {
                self.set_desired_state(
                    id,
                    true,
                    "the agent, because the guest was started in libvirt".to_owned(),
                );
            }
            // Its memory is being copied. This host is busy with it until it runs, or until libvirt removes it.
            WorkloadRunState::Paused if !is_paused => {
                let comes = comes || has_arrived;
                if comes {
                    self.guest_mut(id).is_arriving = true;
                    self.has_unsent_changes |=
                        self.workloads.local_phases.insert(id, WorkloadPhase::NotCheckedYet).is_none();
                }
                return comes;
            }
            WorkloadRunState::Running | WorkloadRunState::Paused if is_stopped && has_arrived && !comes => {
                self.set_desired_state(
                    id,
                    true,
                    "the agent, because the guest was migrated into the cluster".to_owned(),
                );
            }
            WorkloadRunState::Running | WorkloadRunState::Paused if is_stopped && !was_expected => {
                return false;
            }
            WorkloadRunState::Running | WorkloadRunState::Paused => {}
        }
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.workloads.outside_control.remove(&id);
        self.has_unsent_changes = true;
        let reason = WorkloadChangeReason::FoundRunning;
        let from = match runner {
            Some(who) => {
                self.workloads.arrived_guests_since.insert(id, self.now);
                format!("{reason}, while {} still reports the workload as running", self.host_name(who.host))
            }
            None => format!("{reason}, because it was migrated or started by hand"),
        };
        self.record_workload_state(id, WorkloadState::Running, from, Some(reason));
        true
    }

    /// SAFE-1: a host is dead or isolated whose last word was that a guest leaves it. The guest may have arrived here just before.
    fn look_after_losses(&mut self) {
        let is_leaving = |who: Incarnation, id| {
            self.heartbeat_of(who)
                .is_some_and(|said| said.busy_workloads.contains(id) && !said.is_running(id))
        };
        let guests = self
            .cluster
            .workloads
            .iter()
            .map(|workload| workload.id)
            .filter(|id| self.may_arrive_by_migration(*id));
        let leaving: BTreeSet<(Incarnation, WorkloadId)> = guests
            .flat_map(|id| self.electorate.living_voters().map(move |who| (who, id)))
            .filter(|(who, id)| is_leaving(*who, *id) && !self.is_isolated_from_workload(*who, *id))
            .collect();
        for (who, id) in std::mem::replace(&mut self.workloads.guests.possible_senders, leaving) {
            let is_lost = !self.electorate.living_voters().any(|one| one == who)
                || self.is_isolated_from_workload(who, id);
            if is_lost
                && self.may_arrive_by_migration(id)
                && self.is_admitted()
                && !self.exit_state.has_begun()
            {
                self.check_for_guest(id);
            }
        }
    }

    /// SAFE-1: whether this host has to put off its leaving, because another host may be sending it a guest. No migration to a host begins once
    /// that host leaves. So after a while, a kill ends whatever has arrived unseen.
    pub(in crate::engine) fn must_wait_for_arriving_guests(&mut self) -> bool {
        let guests = &mut self.workloads.guests;
        let until = *guests.awaits_arrivals_until.get_or_insert(self.now.after(SENT_WITHIN));
        if guests.possible_senders.is_empty() || guests.has_stopped_awaiting_arrivals {
            return false;
        }
        if self.now < until {
            self.wake_at(until);
            return true;
        }
        guests.has_stopped_awaiting_arrivals = true;
        let expected: BTreeSet<WorkloadId> = guests.possible_senders.iter().map(|(_, id)| *id).collect();
        for id in expected {
            if !self.workloads.local_phases.contains_key(&id) {
                self.kill_workload(id);
            }
        }
        false
    }

    /// Kills a guest that runs here and elsewhere for longer than a migration takes to end: somebody started it without the agent.
    pub(in crate::engine) fn run_arrivals(&mut self) {
        self.look_after_losses();
        let arrivals: Vec<_> =
            self.workloads.arrived_guests_since.iter().map(|(id, since)| (*id, *since)).collect();
        for (id, since) in arrivals {
            let runner = self
                .host_running_guest(id)
                .filter(|_| self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running));
            let Some(runner) = runner else {
                self.workloads.arrived_guests_since.remove(&id);
                continue;
            };
            let until = since.after(HANDOVER_TIMEOUT);
            // A host that is silent may have lost the guest just before.
            if self.now < until || self.recent_heartbeat_of(runner).is_none() {
                self.wake_at(until);
                continue;
            }
            self.workloads.arrived_guests_since.remove(&id);
            let what = format!(
                "workload {} is killed on {}, because the agent did not start it there and {} already runs it. Look for an autostart setting or a timer that starts the workload",
                self.named_workload(id),
                self.host_name(self.me.host),
                self.host_name(runner.host)
            );
            self.alarms.raise(&mut self.actions, (id, AlarmCode::StartedOutsideAgent), what);
            let here = self.host_name(self.me.host).to_owned();
            self.report_double_run(id, runner, &here);
            self.kill_workload(id);
        }
    }
}
