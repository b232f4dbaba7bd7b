//! Takes this host out of the cluster, or restarts its agent, in such a way that the peers need not fence it.
//!
//! An *incarnation* is one membership of a host. There are three kinds of exit (`witness/proto/PROTOCOL.md`,
//! "Leaving and restarting"):
//!
//! | kind | workloads | announcement | afterwards |
//! |---|---|---|---|
//! | `LeftCluster` | are stopped | `Left` | the host stays out of the cluster |
//! | `NewIncarnation` | are killed if still running | `Left` | the host rejoins as a new incarnation |
//! | `AgentRestart` | keep running | `AgentRestarting` | a new process continues the same incarnation |
//!
//! The peers take `Left` as proof that nothing runs on this host, and start its workloads elsewhere. So a
//! host announces `Left` only after all its workloads have ended, and after it has saved that this
//! incarnation is over.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, WorkloadId, mutant};

use super::PendingExit;
use crate::action::{EngineAction, ExitKind, JournalTicket};
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::{self, WorkloadChangeReason};

/// How many times an exit is announced, and at what interval. The repetitions make up for lost packets.
struct AnnouncementSchedule {
    count: u8,
    interval: Duration,
}

const LEFT_ANNOUNCEMENTS: AnnouncementSchedule =
    AnnouncementSchedule { count: 4, interval: Duration::ms(60) };
/// The schedule for a `Left` that can reach the members only through the MQTT broker of the witness (the
/// external tie-breaker). The schedule lasts long enough for TCP to retransmit lost segments.
const RELAYED_LEFT_ANNOUNCEMENTS: AnnouncementSchedule =
    AnnouncementSchedule { count: 12, interval: Duration::ms(250) };
/// The schedule for a restart of the agent. This is short, so that the agent is back soon.
const RESTART_ANNOUNCEMENTS: AnnouncementSchedule =
    AnnouncementSchedule { count: 3, interval: Duration::ms(20) };

/// How long a restart waits for its journal record to reach the disk. The wait is limited because a full disk
/// never confirms the record.
const RESTART_JOURNAL_TIMEOUT: Duration = Duration::secs(10);

// Beginning an exit.
impl Engine {
    /// Stops the workloads, leaves the cluster, and ends the process.
    pub fn handle_leave(&mut self, reason: &str, now: Time) {
        self.begin_input(now);
        if let Some(exit) = &mut self.exit_state.pending_exit {
            exit.process_keeps_running = false;
            if self.exit_state.is_for_power_off {
                exit.kind = ExitKind::LeftCluster;
            }
        } else {
            self.begin_leave(PendingExit::new(ExitKind::LeftCluster, reason, self.now));
        }
        self.run_state_machines();
    }

    /// Leaves the cluster, but keeps the process running, so that it notices the end of the maintenance.
    pub(in crate::engine) fn leave_for_maintenance(&mut self) {
        if !self.exit_state.has_begun() {
            let reason = "an operator has put this host into maintenance";
            let exit = PendingExit::new(ExitKind::LeftCluster, reason, self.now);
            self.begin_leave(PendingExit { process_keeps_running: true, ..exit });
        }
    }

    fn begin_leave(&mut self, exit: PendingExit) {
        self.record(record::Left { reason: exit.reason.clone() });
        self.exit_state.pending_exit = Some(exit);
        if mutant::is_active(Mutant::KeepVotingWhileLeaving) {
            self.voter.clear();
        }
    }

    /// Ends an incarnation that runs no workloads, so that the host can join again as a new one.
    pub(in crate::engine) fn leave_and_rejoin(&mut self, reason: &str) {
        self.exit_state.pending_exit = Some(PendingExit::new(ExitKind::NewIncarnation, reason, self.now));
        self.record(record::Left { reason: reason.to_owned() });
    }

    /// Kills all workloads and ends this incarnation, for example because the peers consider it dead or have
    /// cut it off from its storage.
    pub(in crate::engine) fn end_incarnation(&mut self, reason: &str) {
        if self.is_incarnation_ending() || self.membership.presence == MemberPresence::Left {
            return;
        }
        self.exit_state.pending_exit = Some(PendingExit::new(ExitKind::NewIncarnation, reason, self.now));
        self.kill_all_workloads();
        self.record(record::SelfFenced { reason: reason.to_owned() });
    }

    /// Ends this incarnation because another host has sent an order to power this host off. The process keeps
    /// running while the order can still take effect, so that no new incarnation joins only to lose its power
    /// (`PROTOCOL.md`, "Power").
    pub(in crate::engine) fn leave_for_power_off(&mut self) {
        if self.exit_state.has_begun() {
            return;
        }
        self.end_incarnation(
            "another host has sent a command to power this host off, which cannot be cancelled",
        );
        self.exit_state.is_for_power_off = true;
        if let Some(exit) = &mut self.exit_state.pending_exit {
            exit.process_keeps_running = true;
        }
    }

    /// Ends the process for a restart of the agent, for example in an upgrade. The workloads and the watchdog
    /// keep running.
    ///
    /// The peers fence a host that does not return in time after it has announced a restart, and a process
    /// cannot exit while it is blocked on the disk. So a member announces the restart only after the journal
    /// has written its record. A joining host does not wait, so that it is gone before the peers begin to
    /// count it as a voter.
    pub fn handle_restart(&mut self, now: Time) {
        self.begin_input(now);
        if let Some(exit) = &mut self.exit_state.pending_exit {
            // If the host is in maintenance, the next process finds that in the saved state, and leaves
            // again.
            exit.process_keeps_running = false;
        } else if self.exit_state.pending_restart.is_none() {
            let ticket = self.record_intent(record::Away {});
            let timeout = if self.is_admitted() { RESTART_JOURNAL_TIMEOUT } else { Duration::ms(0) };
            self.exit_state.pending_restart = Some((ticket, self.now.after(timeout)));
        }
        self.run_state_machines();
    }

    pub(in crate::engine) fn on_agent_restart_durable(&mut self, ticket: JournalTicket) {
        if let Some((awaited_ticket, restart_at)) = &mut self.exit_state.pending_restart
            && *awaited_ticket == ticket
        {
            *restart_at = self.now;
        }
    }

    /// Begins a requested restart once the wait for the journal is over.
    pub(in crate::engine) fn run_agent_restart(&mut self) {
        let Some((_, restart_at)) = self.exit_state.pending_restart else { return };
        if self.now < restart_at {
            self.wake_at(restart_at);
            return;
        }
        self.exit_state.pending_restart = None;
        if self.exit_state.has_begun() {
            return;
        }

        self.exit_state.pending_exit = Some(PendingExit::new(ExitKind::AgentRestart, "restart", self.now));
        // The peers withdraw their votes for this host when they hear of the restart. So this host must
        // discard those votes before it announces the restart.
        if !mutant::is_active(Mutant::KeepVotesOfRestartingAgent) {
            self.view_support.discard_all();
        }
        if self.is_admitted() {
            if self.is_view_undisputed() && !mutant::is_active(Mutant::DelayFenceAfterAcknowledgedRestart) {
                self.exit_state.awaited_echo = Some((self.now, self.next_seq));
            }
            self.begin_quorum_gap(self.quorum.lost_since().unwrap_or(self.now));
            self.save_state();
            self.membership.presence = MemberPresence::AgentRestarting;
            self.quorum.leave_view();
        }
    }
}

// The state of an exit.
impl Engine {
    /// Whether an exit has begun that ends the process as soon as it has been announced.
    pub(in crate::engine) fn is_exiting_process(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|exit| !exit.process_keeps_running)
    }

    /// Whether this host has left while its process keeps running, as it does during maintenance.
    pub(in crate::engine) fn has_left_with_process_running(&self) -> bool {
        self.membership.presence == MemberPresence::Left
            && self.exit_state.pending_exit.as_ref().is_some_and(|exit| exit.process_keeps_running)
    }

    /// Whether the only heartbeats that this process will still send are the announcements of its exit.
    pub(in crate::engine) fn is_announcing_exit(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|exit| {
            exit.kind == ExitKind::AgentRestart || self.membership.presence == MemberPresence::Left
        })
    }

    /// Whether this host is leaving and has no workloads left to stop. It must then begin no fence, because
    /// it would not see the result.
    pub(in crate::engine) fn is_about_to_leave(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|exit| {
            exit.kind == ExitKind::LeftCluster && self.workloads.local_phases().is_empty()
        })
    }

    /// Whether this incarnation is about to be replaced by a new one. Such an incarnation no longer acts or
    /// votes.
    pub(in crate::engine) fn is_incarnation_ending(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|exit| exit.kind == ExitKind::NewIncarnation)
    }
}

// Carrying out an exit.
impl Engine {
    /// Advances a pending exit: stops the workloads, gives up the membership, announces the exit, and ends
    /// the process.
    pub(in crate::engine) fn run_leave(&mut self) {
        let Some(PendingExit { kind, process_keeps_running, .. }) = self.exit_state.pending_exit else {
            return;
        };
        let is_joining = self.membership.presence == MemberPresence::Joining;
        let has_unchecked_workloads = !self.workloads.not_checked_yet().is_empty();
        if process_keeps_running && is_joining {
            // This process keeps running after the leave, so it can finish starting up first: it checks its
            // workloads, and listens to its peers until its first heartbeat is due.
            if has_unchecked_workloads {
                return;
            }
            if self.now < self.heartbeat_sender.next_send_at() {
                self.wake_at(self.heartbeat_sender.next_send_at());
                return;
            }
        }

        // SAFE-9: a host that has not checked its workloads cannot assure the peers that none is running, so
        // it exits silently. A host that no peer has heard of has nothing to announce either.
        let is_unknown_to_peers = is_joining && self.heartbeat_sender.last_sent_at().is_none();
        let exits_silently = has_unchecked_workloads || (is_unknown_to_peers && !process_keeps_running);

        if kind != ExitKind::AgentRestart && self.membership.presence != MemberPresence::Left {
            let local_workloads: Vec<WorkloadId> = self.workloads.local_phases().keys().copied().collect();
            for id in local_workloads {
                self.evacuate_workload(id, WorkloadChangeReason::HostLeaves);
            }
            if self.must_wait_for_arriving_guests()
                || self.awaits_migrated_guest()
                || !self.workloads.local_phases().is_empty()
            {
                return;
            }
            if self.must_flush_before_leaving() && !self.poll_flush() {
                return;
            }
            self.mark_all_uncontrolled_workloads_stopped();
            self.give_up_membership();
        }

        let must_stay_out = self.is_in_maintenance(self.me.host)
            || (self.exit_state.is_for_power_off && self.expects_power_off(self.me.host));
        if !exits_silently {
            let schedule = self.announcement_schedule(kind);
            let is_finished = self.send_due_announcements(&schedule);
            if !is_finished {
                return;
            }
        }
        self.finish_exit(must_stay_out);
    }

    /// Drops all votes and promises of this incarnation, which never again votes or runs a workload.
    fn give_up_membership(&mut self) {
        self.membership.presence = MemberPresence::Left;
        self.view_support.discard_all();
        self.voter.clear();
        for peer in self.peers.by_host.values_mut() {
            peer.last_grant = None;
        }
        self.cold_start.clear();
        self.quorum.leave_view();
        self.workloads.forget_placements();
        self.save_state();

        // A watchdog that has reported an error counts as not armed, but may still be running.
        if self.cluster.watchdog.is_some() || self.watchdog.is_armed() {
            self.disarm_watchdog();
        }
    }

    fn announcement_schedule(&self, kind: ExitKind) -> AnnouncementSchedule {
        match kind {
            ExitKind::AgentRestart => RESTART_ANNOUNCEMENTS,
            ExitKind::NewIncarnation if self.is_only_heard_via_broker() => RELAYED_LEFT_ANNOUNCEMENTS,
            ExitKind::LeftCluster | ExitKind::NewIncarnation => LEFT_ANNOUNCEMENTS,
        }
    }

    /// Sends the announcements that are due, and returns whether all announcements have now been sent.
    fn send_due_announcements(&mut self, schedule: &AnnouncementSchedule) -> bool {
        while let Some(exit) = &mut self.exit_state.pending_exit {
            if exit.announcements_sent >= schedule.count {
                return true;
            }
            let due_at = exit.next_announcement_at;
            if self.now < due_at {
                self.wake_at(due_at);
                return false;
            }

            exit.announcements_sent += 1;
            exit.next_announcement_at = self.now.after(schedule.interval);
            self.send_heartbeat();
            if self.membership.presence == MemberPresence::Left {
                self.relay_left();
            }
        }
        false
    }

    /// Ends the process. A process that is meant to keep running instead repeats its announcement for as long
    /// as `must_stay_out` is true.
    fn finish_exit(&mut self, must_stay_out: bool) {
        let Some(PendingExit { kind, process_keeps_running, .. }) = self.exit_state.pending_exit else {
            return;
        };
        if process_keeps_running && must_stay_out {
            self.repeat_left_announcement();
            return;
        }
        if self.should_wait_for_restart_echoes() {
            return;
        }

        // If the process kept running, it was waiting until the host may rejoin. That is now the case, so
        // exit in a way that starts a new incarnation.
        let kind = if process_keeps_running { ExitKind::NewIncarnation } else { kind };
        // The state may have changed since the last heartbeat. For example, the next process must not resume
        // a finished maintenance.
        self.save_state();
        self.has_exited = true;
        self.actions.push_back(EngineAction::Exit(kind));
    }

    /// Whether the process should keep waiting for all members to acknowledge (echo) the announcement of its
    /// restart.
    ///
    /// A member that has heard the announcement does not fence this host during `restart_hold`. If all have
    /// heard it, the next process knows that no power-off order for this host is under way, and can fence
    /// other hosts without delay. The wait lasts for at most one heartbeat interval.
    fn should_wait_for_restart_echoes(&mut self) -> bool {
        let Some((announced_at, seq)) = self.exit_state.awaited_echo else { return false };
        let has_echoed =
            |voter| self.heartbeat_of(voter).is_some_and(|heartbeat| echoes_seq(heartbeat, self.me, seq));
        if self.electorate.living_voters().filter(|voter| *voter != self.me).all(has_echoed)
            || mutant::is_active(Mutant::TrustUnacknowledgedRestartHold)
        {
            self.start_gap_after_restart_hold(announced_at);
            return false;
        }

        let deadline = announced_at.after(self.timing().heartbeat_interval);
        self.wake_at(deadline);
        self.now < deadline
    }

    /// Keeps announcing `Left` at the normal heartbeat interval.
    fn repeat_left_announcement(&mut self) {
        if self.now >= self.heartbeat_sender.next_send_at() {
            self.send_heartbeat();
        }
        self.wake_at(self.heartbeat_sender.next_send_at());
    }
}
