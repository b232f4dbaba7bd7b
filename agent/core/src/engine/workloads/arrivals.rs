//! Handles virtual machines (*guests*) that arrive on this host by live migration.
//!
//! A host normally runs only the workloads that it has claimed, and kills any other. A guest that another
//! agent or `virsh migrate` has sent here has no claim, but has to keep running, so this module takes it
//! over.
//!
//! A guest that has disappeared from one host may have arrived on another a moment ago. Before any host
//! starts it again, every host that could have received it therefore polls libvirt. Until its poll returns,
//! each host reports the guest as *busy* in its heartbeats, which prevents a start anywhere else (SAFE-1).

use std::collections::BTreeSet;

use palisade_proto::{Duration, Heartbeat, Incarnation, Time, WorkloadId};

use super::WorkloadPhase;
use super::desired_state::DesiredRunState;
use crate::action::{WorkloadAction, WorkloadRunState};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::PartKind;

/// How long two hosts may both report a guest as running. After a migration, the sender polls the guest and
/// notices within this time that it is gone. A longer overlap means that the guest was started twice.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::secs(6);
/// If a guest appears on another host within this time after it ended here, it has migrated and not failed.
const MAX_REAPPEARANCE_DELAY: Duration = Duration::secs(5);
/// The maximum time from the start of a migration until the guest's process exists on the receiving host.
const MAX_RECEIVE_DELAY: Duration = Duration::secs(5);

/// What to do with a guest that a poll has found although this host has not started it.
enum FoundGuestVerdict {
    /// The guest did not come here legitimately, so it is treated like any other workload that is found
    /// running.
    NotAnArrival,
    /// The guest's memory is still being copied to this host.
    StillArriving,
    /// This host takes the guest over.
    Accept,
    /// The guest is marked as stopped, but an administrator has started it in libvirt.
    AcceptManualStart,
    /// The guest is marked as stopped, but has been migrated here from outside the cluster.
    AcceptFromOutsideCluster,
}

impl Engine {
    /// Whether the workload is a guest that is configured to run on this host.
    pub(in crate::engine) fn may_arrive_by_migration(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let is_single_guest =
                matches!(workload.parts.as_slice(), [part] if matches!(&part.kind, PartKind::Libvirt(_)));
            (is_single_guest || workload.can_migrate()) && workload.hosts.contains(&self.me.host)
        })
    }

    /// Whether this host takes the guest over if it finds it running. A guest that libvirt reports as
    /// migrated is accepted even if this host is not one of its `hosts`, because the alternative is to kill
    /// it.
    pub(super) fn accepts_migrated_guest(&self, id: WorkloadId) -> bool {
        self.may_arrive_by_migration(id) || self.has_guest_arrived(id)
    }

    /// Returns another living member whose last heartbeat lists the workload as running, even if that member
    /// is silent now. A member that is isolated from the workload does not count, because its instance may
    /// have been replaced.
    pub(in crate::engine) fn living_member_running(&self, id: WorkloadId) -> Option<Incarnation> {
        self.electorate.living_voters().filter(|member| *member != self.me).find(|member| {
            self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.is_running(id))
                && !self.is_isolated_from_workload(*member, id)
        })
    }

    /// Compares two consecutive heartbeats of a member, and polls the guests that may have migrated from that
    /// member to this host, or from this host to that member.
    pub(in crate::engine) fn check_for_arrivals(&mut self, previous: &Heartbeat, current: &Heartbeat) {
        if previous.busy_workloads == current.busy_workloads && previous.placements == current.placements {
            return;
        }

        let newly_busy = current.busy_workloads.iter().filter(|id| !previous.busy_workloads.contains(*id));
        let mut departed = Vec::new();
        for id in previous.busy_workloads.iter().chain(newly_busy) {
            if self.detect_guest_departure(id, previous, current) {
                departed.push(id);
            }
        }
        if !self.is_admitted() || self.exit_state.has_begun() {
            return;
        }
        for id in departed {
            self.check_for_workload(id);
        }

        let appeared: Vec<WorkloadId> = current
            .busy_workloads
            .iter()
            .filter(|id| current.is_running(*id) && !previous.is_running(*id))
            .filter(|id| self.accepts_migrated_guest(*id))
            .collect();
        for id in appeared {
            // The guest may have migrated there from this host.
            if self.workloads.is_running_locally(id) {
                self.push_workload_action(id, WorkloadAction::PollState);
            }
            self.discount_failure_caused_by_migration(id);
        }
    }

    /// Removes the guest's last failure from the count if it is very recent. The guest has turned up on
    /// another host, so it had migrated rather than failed.
    fn discount_failure_caused_by_migration(&mut self, id: WorkloadId) {
        let Some(failures) = self.workloads.failures.get_mut(&id) else { return };
        if self.now >= failures.last_at.after(MAX_REAPPEARANCE_DELAY) {
            return;
        }
        if failures.count > 1 {
            failures.count -= 1;
        } else {
            self.clear_failures(id);
        }
    }

    /// Returns whether the guest may have left the sender of these heartbeats.
    ///
    /// A host is also busy with a guest while it only polls it. The end of such a poll must not count as a
    /// departure, or two hosts would keep triggering each other's polls. So this function tracks which hosts
    /// became busy without ever running the guest.
    fn detect_guest_departure(&mut self, id: WorkloadId, previous: &Heartbeat, current: &Heartbeat) -> bool {
        if !self.may_arrive_by_migration(id) {
            return false;
        }
        let is_arriving_here = self.is_guest_arriving(id);
        let busy_without_running = &mut self.workloads.guests.busy_without_running;
        let key = (current.from.host, id);

        if current.is_running(id) {
            busy_without_running.remove(&key);
            false
        } else if !previous.busy_workloads.contains(id) {
            busy_without_running.insert(key);
            false
        } else if current.busy_workloads.contains(id) {
            previous.is_running(id)
        } else {
            let never_ran_there = busy_without_running.remove(&key);
            !never_ran_there || is_arriving_here
        }
    }

    /// Polls whether the workload runs on this host, and reports it as busy until the result arrives.
    pub(in crate::engine) fn check_for_workload(&mut self, id: WorkloadId) {
        self.withdraw_claim(id, "a live migration may have brought the workload here");
        // A poll that is already in progress may have begun before the arrival, so it is repeated.
        if !self.workloads.is_held_locally(id) {
            self.mark_not_checked_yet(id);
            self.push_workload_action(id, WorkloadAction::PollState);
        }
    }

    fn mark_not_checked_yet(&mut self, id: WorkloadId) {
        let previous_phase = self.workloads.local_phases.insert(id, WorkloadPhase::NotCheckedYet);
        self.has_unsent_changes |= previous_phase.is_none();
    }

    pub(super) fn mark_arriving(&mut self, id: WorkloadId) {
        self.guest_mut(id).is_arriving = true;
        self.mark_not_checked_yet(id);
    }

    /// Whether the guest is arriving, and needs no replica that this agent has opened for it.
    pub(super) fn is_arriving_on_shared_storage(&self, id: WorkloadId) -> bool {
        self.is_guest_arriving(id) && !self.is_replicated_workload(id)
    }

    /// Handles the result of a poll if it shows a guest that is arriving or has arrived. Returns `false` if
    /// it does not, in which case the caller has to handle the result.
    pub(super) fn apply_guest_arrival(&mut self, id: WorkloadId, observed: &WorkloadRunState) -> bool {
        if *observed == WorkloadRunState::Running
            && let Some(guest) = self.workloads.guests.by_workload.get_mut(&id)
        {
            guest.has_lost_receiver = false;
        }
        if self.workloads.is_held_locally(id) || !self.accepts_migrated_guest(id) {
            return false;
        }
        let guest = self.workloads.guests.by_workload.get_mut(&id);
        let was_arriving = guest.is_some_and(|guest| std::mem::take(&mut guest.is_arriving));

        match self.classify_found_guest(id, observed, was_arriving) {
            FoundGuestVerdict::NotAnArrival => return false,
            // This host stays busy with the guest until it runs, or until libvirt removes it.
            FoundGuestVerdict::StillArriving => {
                self.mark_arriving(id);
                return true;
            }
            FoundGuestVerdict::AcceptManualStart => {
                let ordered_by = "the agent, because the guest was started in libvirt".to_owned();
                self.set_desired_state(id, DesiredRunState::Running, ordered_by);
            }
            FoundGuestVerdict::AcceptFromOutsideCluster => {
                let ordered_by = "the agent, because the guest was migrated into the cluster".to_owned();
                self.set_desired_state(id, DesiredRunState::Running, ordered_by);
            }
            FoundGuestVerdict::Accept => {}
        }
        self.accept_found_guest(id);
        true
    }

    /// Handles a guest that still lacks a part of its memory. If the sender has died or lost its process, that
    /// memory is gone. The guest is then killed, so that it can be started again.
    pub(super) fn apply_post_copy_arrival(&mut self, id: WorkloadId) {
        let guest = self.guest_mut(id);
        guest.pause = None;
        guest.has_arrived = true;

        let may_be_sender = |member: Incarnation| {
            member != self.me
                && self.heartbeat_of(member).is_none_or(|heartbeat| heartbeat.busy_workloads.contains(id))
                && !self.is_isolated_from_workload(member, id)
        };
        // A guest that is stopped or unmanaged may be arriving from outside the cluster.
        let may_have_sender = self.workloads.is_marked_stopped(id)
            || self.is_unmanaged(id)
            || self.electorate.living_voters().any(may_be_sender);
        let is_stopping = matches!(self.workloads.phase(id), Some(WorkloadPhase::Stopping { .. }));
        if self.is_quorate(self.now) && !may_have_sender && !is_stopping {
            self.kill_after_failed_post_copy(id, "source");
        }
    }

    /// Whether the host to which the guest was migrating is dead or isolated, so that a failed post-copy
    /// migration can never be resumed.
    pub(super) fn has_lost_post_copy_target(&self, id: WorkloadId) -> bool {
        let is_busy_elsewhere = self.electorate.living_voters().any(|member| {
            member != self.me
                && self.is_busy_with_workload(member, id)
                && !self.is_isolated_from_workload(member, id)
        });
        self.guest(id).is_some_and(|guest| guest.has_lost_receiver)
            && self.workloads.is_running_locally(id)
            && !self.is_unmanaged(id)
            && !is_busy_elsewhere
    }

    pub(super) fn kill_after_failed_post_copy(&mut self, id: WorkloadId, lost_side: &str) {
        let detail =
            format!("the {lost_side} of its post-copy migration was lost, with a part of its memory");
        self.record_workload_state(id, WorkloadState::Stopping, detail, None);
        self.kill_workload(id);
    }

    /// Decides what to do with a guest that a poll has found. `was_arriving` says whether the previous poll
    /// showed a migration to this host in progress.
    fn classify_found_guest(
        &self,
        id: WorkloadId,
        observed: &WorkloadRunState,
        was_arriving: bool,
    ) -> FoundGuestVerdict {
        let is_paused = match observed {
            WorkloadRunState::Running => false,
            WorkloadRunState::Paused => true,
            WorkloadRunState::Stopped | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Unknown(_) => {
                return FoundGuestVerdict::NotAnArrival;
            }
        };
        // A quorum lapses briefly whenever an agent restarts, and a kill would destroy a guest in a post-copy
        // migration. SAFE-3: the guest is still killed when the grace period ends.
        let has_arrived = self.has_guest_arrived(id);
        let is_migrating = if was_arriving { is_paused || has_arrived } else { is_paused && has_arrived };
        if is_migrating
            && !self.is_quorate(self.now)
            && !self.quorum.has_killed_workloads()
            && !self.is_replicated_workload(id)
        {
            return FoundGuestVerdict::StillArriving;
        }

        // SAFE-9: libvirt may have started the guest at boot, although it also runs on another host.
        let may_be_autostarted = self.may_start_by_itself(id) && !has_arrived && !is_paused;
        if !self.is_quorate(self.now) || may_be_autostarted {
            return FoundGuestVerdict::NotAnArrival;
        }

        let is_marked_stopped = self.workloads.is_marked_stopped(id);
        let was_expected = was_arriving || self.workloads.phase(id).is_some();
        let has_possible_sender = self
            .electorate
            .living_voters()
            .any(|member| member != self.me && self.is_busy_with_workload(member, id));

        // libvirt keeps a guest paused while it starts it, so a start looks like an arrival until the guest
        // runs. A guest with replicated disks cannot have been started here, because only its current host
        // can write to those disks.
        let has_booted_instead =
            was_arriving && !is_paused && !has_arrived && !self.workloads.replicas.contains_key(&id);
        let is_manual_start = is_marked_stopped
            && (!was_expected || has_booted_instead)
            && !(has_possible_sender && is_paused)
            && self.living_member_running(id).is_none()
            && self.allows_start_in_libvirt(id);
        if is_manual_start {
            return FoundGuestVerdict::AcceptManualStart;
        }

        let has_known_pause_cause = self.guest(id).is_some_and(|guest| guest.pause.is_some());
        if is_paused && !has_known_pause_cause {
            if has_possible_sender || has_arrived {
                FoundGuestVerdict::StillArriving
            } else {
                FoundGuestVerdict::NotAnArrival
            }
        } else if is_marked_stopped && has_arrived && !has_possible_sender {
            FoundGuestVerdict::AcceptFromOutsideCluster
        } else if is_marked_stopped && !was_expected {
            FoundGuestVerdict::NotAnArrival
        } else {
            FoundGuestVerdict::Accept
        }
    }

    /// Whether an administrator may start the stopped guest directly in libvirt. This is allowed if the guest
    /// is configured to stay off after a shutdown. A manual start is also allowed for a guest without an
    /// `xml` setting. Such a guest is defined in libvirt on only one host, so it cannot be started from an
    /// outdated definition.
    fn allows_start_in_libvirt(&self, id: WorkloadId) -> bool {
        let has_arrived = self.has_guest_arrived(id);
        self.cluster.workload(id).is_some_and(|workload| {
            workload
                .guests()
                .any(|guest| guest.stays_off_after_shutdown || (guest.xml.is_none() && !has_arrived))
        })
    }

    fn accept_found_guest(&mut self, id: WorkloadId) {
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.workloads.outside_control.remove(&id);
        self.has_unsent_changes = true;

        let reason = WorkloadChangeReason::FoundRunning;
        let detail = match self.living_member_running(id) {
            Some(sender) => {
                self.workloads.arrived_guests_since.insert(id, self.now);
                format!(
                    "{reason}, while {} still reports the workload as running",
                    self.host_name(sender.host)
                )
            }
            None => format!("{reason}, because it was migrated or started by hand"),
        };
        self.record_workload_state(id, WorkloadState::Running, detail, Some(reason));
    }

    /// Polls each guest whose possible sender has just been proven dead or isolated.
    ///
    /// SAFE-1: the migration may have finished just before the sender was lost. The lost sender no longer
    /// blocks a start of the guest on other hosts. This host therefore reports the guest as busy until it
    /// knows whether the guest has arrived.
    fn poll_guests_of_lost_senders(&mut self) {
        let current_senders = self.possible_guest_senders();
        let previous_senders =
            std::mem::replace(&mut self.workloads.guests.possible_senders, current_senders);
        for (sender, id) in previous_senders {
            let is_lost = !self.electorate.living_voters().any(|member| member == sender)
                || self.is_isolated_from_workload(sender, id);
            if is_lost
                && self.may_arrive_by_migration(id)
                && self.is_admitted()
                && !self.exit_state.has_begun()
            {
                // If the guest is held here, that member was its receiver rather than its sender.
                self.guest_mut(id).has_lost_receiver = self.workloads.is_running_locally(id);
                self.check_for_workload(id);
            }
        }
    }

    /// Returns the members that may be sending a guest, each with that guest. A sender reports the guest as
    /// busy, but not as running.
    fn possible_guest_senders(&self) -> BTreeSet<(Incarnation, WorkloadId)> {
        let mut senders = BTreeSet::new();
        let ids = self.cluster.workloads.iter().map(|workload| workload.id);
        for id in ids.filter(|id| self.may_arrive_by_migration(*id)) {
            for member in self.electorate.living_voters() {
                let may_be_sending = self.heartbeat_of(member).is_some_and(|heartbeat| {
                    heartbeat.busy_workloads.contains(id) && !heartbeat.is_running(id)
                });
                if may_be_sending && !self.is_isolated_from_workload(member, id) {
                    senders.insert((member, id));
                }
            }
        }
        senders
    }

    /// Whether this host has to postpone leaving the cluster, because another host may be sending it a guest.
    ///
    /// SAFE-1: a host must not leave with a running guest. No new migration to a leaving host begins, so it
    /// is enough to wait for [`MAX_RECEIVE_DELAY`], and then to kill whatever may have arrived unnoticed.
    pub(in crate::engine) fn must_wait_for_arriving_guests(&mut self) -> bool {
        let guests = &mut self.workloads.guests;
        let deadline = *guests.awaits_arrivals_until.get_or_insert(self.now.after(MAX_RECEIVE_DELAY));
        if guests.possible_senders.is_empty() || guests.has_stopped_awaiting_arrivals {
            return false;
        }
        if self.now < deadline {
            self.wake_at(deadline);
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

    /// Polls the guests whose sender has been lost, and kills the guests that seemed to have migrated here
    /// but are still running on another host.
    pub(in crate::engine) fn run_arrivals(&mut self) {
        self.poll_guests_of_lost_senders();
        for (id, found_at) in self.workloads.arrived_guests_since.clone() {
            self.check_guest_handover(id, found_at);
        }
    }

    /// Kills a guest that was found here if another host still runs it after [`HANDOVER_TIMEOUT`]. Such a
    /// guest has not migrated, but was started a second time without the agent.
    fn check_guest_handover(&mut self, id: WorkloadId, found_at: Time) {
        let other = match self.living_member_running(id) {
            Some(other) if self.workloads.is_running_locally(id) => other,
            Some(_) | None => {
                self.workloads.arrived_guests_since.remove(&id);
                return;
            }
        };
        let deadline = found_at.after(HANDOVER_TIMEOUT);
        // The last heartbeat of a silent host proves nothing, because the guest may have left since.
        if self.now < deadline || self.recent_heartbeat_of(other).is_none() {
            self.wake_at(deadline);
            return;
        }

        self.workloads.arrived_guests_since.remove(&id);
        let local_host = self.host_name(self.me.host).to_owned();
        let message = format!(
            "workload {} is killed on {local_host}, because the agent did not start it there and {} already runs it. Look for an autostart setting or a timer that starts the workload",
            self.named_workload(id),
            self.host_name(other.host)
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::StartedOutsideAgent), message);
        self.report_double_run(id, other, &local_host);
        self.kill_workload(id);
    }
}
