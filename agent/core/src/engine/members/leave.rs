//! The end of a life, and the planned restart of an agent.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, WorkloadId, mutant};

use super::PendingExit;
use super::yielding::LEFT_RELAY_SCHEDULE;
use crate::action::{EngineAction, ExitKind, JournalTicket};
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::{self, WorkloadChangeReason};

/// `left` is said "at once and a few times more": so often, so far apart.
const LEFT_WORDS: (u8, Duration) = (4, Duration::ms(60));
/// `AgentRestarting` is said "one to three times", close together: the restart should be short.
const AWAY_WORDS: (u8, Duration) = (3, Duration::ms(20));

/// How long a restart waits for the disk. A full one never answers; one that hangs for longer ends in a fence all the same.
const DISK_WAIT: Duration = Duration::secs(10);

impl Engine {
    /// PROTOCOL, "Leaving and restarting": stops the workloads, says `left`, and ends this life.
    pub fn handle_leave(&mut self, why: &str, now: Time) {
        self.begin_input(now);
        match &mut self.exit_state.pending_exit {
            Some(leaving) if self.exit_state.is_for_power_off => {
                (leaving.kind, leaving.process_keeps_running) = (ExitKind::LeftCluster, false)
            }
            Some(leaving) => leaving.process_keeps_running = false,
            None => self.begin_to_leave(why, false),
        }
        self.run_state_machines();
    }

    fn begin_to_leave(&mut self, why: &str, stays: bool) {
        let (how, next) = (ExitKind::LeftCluster, self.now);
        self.exit_state.pending_exit = Some(PendingExit {
            kind: how,
            reason: why.to_owned(),
            announcements_sent: 0,
            next_announcement_at: next,
            process_keeps_running: stays,
        });
        self.record(record::Left { reason: why.to_owned() });
        if mutant::is_active(Mutant::LeftLifeGrants) {
            self.voter.clear();
        }
    }

    /// "Leave (shutdown, `systemctl stop`, maintenance) [...]: says `left` at once and a few times more (in maintenance: on every
    /// heartbeat)."
    pub(in crate::engine) fn leave_for_maintenance(&mut self) {
        if self.exit_state.pending_exit.is_none() {
            self.begin_to_leave("an operator has put this host into maintenance", true);
        }
    }

    /// Ends a life that runs nothing. The next one joins the cluster.
    pub(in crate::engine) fn leave_and_rejoin(&mut self, why: &str) {
        let (how, next) = (ExitKind::NewIncarnation, self.now);
        self.exit_state.pending_exit = Some(PendingExit {
            kind: how,
            reason: why.to_owned(),
            announcements_sent: 0,
            next_announcement_at: next,
            process_keeps_running: false,
        });
        self.record(record::Left { reason: why.to_owned() });
    }

    /// PROTOCOL, "Power": ends this life, and keeps the next one from beginning while the order can take effect.
    pub(in crate::engine) fn leave_for_power_off(&mut self) {
        if self.exit_state.has_begun() {
            return;
        }
        self.end_incarnation("another host has ordered this host off, and the command cannot be recalled");
        self.exit_state.is_for_power_off = true;
        self.exit_state.pending_exit.iter_mut().for_each(|leaving| leaving.process_keeps_running = true);
    }

    /// It leaves, and its process does not wait for what it does not know.
    pub(in crate::engine) fn is_exiting_process(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|leaving| !leaving.process_keeps_running)
    }

    /// This life has left for maintenance, and its process goes on.
    pub(in crate::engine) fn is_out_for_maintenance(&self) -> bool {
        self.membership.presence == MemberPresence::Left
            && self.exit_state.pending_exit.as_ref().is_some_and(|leaving| leaving.process_keeps_running)
    }

    /// "Restart (upgrade [...]): x voids its grants and unanswered asks, says `AgentRestarting` one to three times with V empty, sends and
    /// grants nothing more, and exits without stopping its watchdog; its workloads run on."
    ///
    /// It begins once the disk has taken the record of it: a process that waits for its disk cannot end, and whoever said `AgentRestarting` and
    /// is not back in time is fenced. Whoever is not admitted yet says no `AgentRestarting`, and goes before its peers count it.
    pub fn handle_restart(&mut self, now: Time) {
        self.begin_input(now);
        if let Some(leaving) = &mut self.exit_state.pending_exit {
            // For maintenance: its next life leaves by itself.
            leaving.process_keeps_running = false;
        } else if self.exit_state.pending_restart.is_none() {
            let ticket = self.record_intent(record::Away {});
            let wait = if self.is_admitted() { DISK_WAIT } else { Duration::ms(0) };
            self.exit_state.pending_restart = Some((ticket, self.now.after(wait)));
        }
        self.run_state_machines();
    }

    pub(in crate::engine) fn on_agent_restart_durable(&mut self, ticket: JournalTicket) {
        if let Some((waited_for, until)) = &mut self.exit_state.pending_restart
            && *waited_for == ticket
        {
            *until = self.now;
        }
    }

    pub(in crate::engine) fn run_agent_restart(&mut self) {
        let Some((_, until)) = self.exit_state.pending_restart else { return };
        if self.now < until {
            return self.wake_at(until);
        }
        self.exit_state.pending_restart = None;
        if self.exit_state.pending_exit.is_none() {
            let (how, why, next) = (ExitKind::AgentRestart, "restart".to_owned(), self.now);
            self.exit_state.pending_exit = Some(PendingExit {
                kind: how,
                reason: why,
                announcements_sent: 0,
                next_announcement_at: next,
                process_keeps_running: false,
            });
            if !mutant::is_active(Mutant::AwayKeepsGrants) {
                self.view_support.void_all();
            }
            if self.is_admitted() {
                if self.is_view_undisputed() && !mutant::is_active(Mutant::RestartAlwaysDoubts) {
                    self.exit_state.awaited_echo = Some((self.now, self.next_seq));
                }
                self.begin_quorum_gap(self.quorum.lost_since().unwrap_or(self.now));
                self.save_state();
                self.membership.presence = MemberPresence::AgentRestarting;
                self.quorum.leave_view();
            }
        }
    }

    /// Nothing is said any more but parting words.
    pub(in crate::engine) fn is_announcing_exit(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|leaving| {
            leaving.kind == ExitKind::AgentRestart || self.membership.presence == MemberPresence::Left
        })
    }

    /// Nothing of its own holds this life back any more: its last word follows in this very turn, and nobody would read what an
    /// order of now came to.
    pub(in crate::engine) fn is_about_to_leave(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|leaving| {
            leaving.kind == ExitKind::LeftCluster && self.workloads.local_phases().is_empty()
        })
    }

    /// This life is over, and what it ran is being killed: it acts and votes no more.
    pub(in crate::engine) fn is_incarnation_ending(&self) -> bool {
        self.exit_state.pending_exit.as_ref().is_some_and(|leaving| leaving.kind == ExitKind::NewIncarnation)
    }

    /// This life is dead in the eyes of its peers, or cut off from its storage: nothing of it may go on.
    pub(in crate::engine) fn end_incarnation(&mut self, why: &str) {
        if self.is_incarnation_ending() || self.membership.presence == MemberPresence::Left {
            return;
        }
        let (how, next) = (ExitKind::NewIncarnation, self.now);
        self.exit_state.pending_exit = Some(PendingExit {
            kind: how,
            reason: why.to_owned(),
            announcements_sent: 0,
            next_announcement_at: next,
            process_keeps_running: false,
        });
        self.kill_all_workloads();
        self.record(record::SelfFenced { reason: why.to_owned() });
    }

    pub(in crate::engine) fn run_leave(&mut self) {
        let Some(leaving) = self.exit_state.pending_exit.clone() else { return };
        if leaving.process_keeps_running && self.membership.presence == MemberPresence::Joining {
            // It stays for long enough to look at its workloads and to listen.
            if !self.workloads.not_checked_yet().is_empty() {
                return;
            }
            if self.now < self.heartbeat_sender.next_send_at() {
                return self.wake_at(self.heartbeat_sender.next_send_at());
            }
        }
        // SAFE-9: a life that has not looked at its workloads, or never spoke, ends without a word: `left` would vouch for what
        // it does not know.
        let unheard = !self.workloads.not_checked_yet().is_empty()
            || (self.heartbeat_sender.last_sent_at().is_none()
                && self.membership.presence == MemberPresence::Joining
                && !leaving.process_keeps_running);
        if leaving.kind != ExitKind::AgentRestart && self.membership.presence != MemberPresence::Left {
            let running: Vec<WorkloadId> = self.workloads.local_phases().keys().copied().collect();
            running.into_iter().for_each(|id| self.evacuate_workload(id, WorkloadChangeReason::HostLeaves));
            if self.must_wait_for_arriving_guests()
                || self.awaits_migrated_guest()
                || !self.workloads.local_phases().is_empty()
            {
                return;
            }
            self.stop_outside_workloads();
            // "... drops claims, grants and lock, writes `left`, stops its watchdog, then says `left`". That life never again
            // asks, grants, claims, locks or runs.
            self.membership.presence = MemberPresence::Left;
            self.view_support.void_all();
            self.voter.clear();
            self.peers.by_host.values_mut().for_each(|peer| peer.last_grant = None);
            self.cold_start.clear();
            self.quorum.leave_view();
            self.workloads.forget_placements();
            self.save_state();
            // Whatever was last heard of it: a device whose feed has failed runs all the same.
            if self.cluster.watchdog.is_some() || self.watchdog.is_armed() {
                self.disarm_watchdog();
            }
        }
        let kept_out = self.is_in_maintenance(self.me.host)
            || (self.exit_state.is_for_power_off && self.expects_power_off(self.me.host));
        let (words, gap) = match leaving.kind {
            ExitKind::AgentRestart => AWAY_WORDS,
            ExitKind::NewIncarnation if self.is_only_heard_via_broker() => LEFT_RELAY_SCHEDULE,
            ExitKind::LeftCluster | ExitKind::NewIncarnation => LEFT_WORDS,
        };
        while let Some(leaving) = self.exit_state.pending_exit.as_mut() {
            if leaving.announcements_sent >= words || unheard {
                if leaving.process_keeps_running && kept_out {
                    return self.say_that_it_is_out();
                }
                // Maintenance is over: the next life is to come back.
                let how = if leaving.process_keeps_running { ExitKind::NewIncarnation } else { leaving.kind };
                if self.awaits_echo_of_restart() {
                    return;
                }
                // Also what nothing was said after: the next process must not take up a maintenance that is over.
                self.save_state();
                self.has_exited = true;
                self.actions.push_back(EngineAction::Exit(how));
                return;
            }
            if self.now < leaving.next_announcement_at {
                let next = leaving.next_announcement_at;
                return self.wake_at(next);
            }
            leaving.announcements_sent += 1;
            leaving.next_announcement_at = self.now.after(gap);
            self.send_heartbeat();
            if self.membership.presence == MemberPresence::Left {
                self.relay_left();
            }
        }
    }

    /// Waits up to one heartbeat interval for every member to echo the restart. That spares the next process the wait before a fence.
    fn awaits_echo_of_restart(&mut self) -> bool {
        let Some((announced, seq)) = self.exit_state.awaited_echo else { return false };
        let has_echoed =
            |who| self.heartbeat_of(who).is_some_and(|heartbeat| echoes_seq(heartbeat, self.me, seq));
        if self.electorate.living_voters().filter(|who| *who != self.me).all(has_echoed)
            || mutant::is_active(Mutant::RestartUnheardHolds)
        {
            self.start_gap_after_restart_hold(announced);
            return false;
        }
        let end = announced.after(self.timing().heartbeat_interval);
        self.wake_at(end);
        self.now < end
    }

    fn say_that_it_is_out(&mut self) {
        if self.now >= self.heartbeat_sender.next_send_at() {
            self.send_heartbeat();
        }
        self.wake_at(self.heartbeat_sender.next_send_at());
    }
}
