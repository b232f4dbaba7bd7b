//! The end of a life, and the planned restart of an agent.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, WorkloadId, mutant};

use super::Leaving;
use super::yielding::RELAYED_WORDS;
use crate::action::{Action, ExitKind, Ticket};
use crate::engine::Engine;
use crate::engine::workloads::echoes;
use crate::record::{self, WorkloadReason};

/// `left` is said "at once and a few times more": so often, so far apart.
const LEFT_WORDS: (u8, Duration) = (4, Duration::ms(60));
/// `away` is said "one to three times", close together: the restart should be short.
const AWAY_WORDS: (u8, Duration) = (3, Duration::ms(20));

/// How long a restart waits for the disk. A full one never answers; one that hangs for longer ends in a fence all the same.
const DISK_WAIT: Duration = Duration::secs(10);

impl Engine {
    /// PROTOCOL, "Leaving and restarting": stops the workloads, says `left`, and ends this life.
    pub fn handle_leave(&mut self, why: &str, now: Time) {
        self.begin(now);
        match &mut self.departure.leaving {
            Some(leaving) if self.departure.is_for_power_off => {
                (leaving.how, leaving.stays) = (ExitKind::Left, false)
            }
            Some(leaving) => leaving.stays = false,
            None => self.begin_to_leave(why, false),
        }
        self.settle();
    }

    fn begin_to_leave(&mut self, why: &str, stays: bool) {
        let (how, next) = (ExitKind::Left, self.now);
        self.departure.leaving = Some(Leaving { how, why: why.to_owned(), said: 0, next, stays });
        self.record(record::Left { why: why.to_owned() });
        if mutant::is_active(Mutant::LeftLifeGrants) {
            self.voter.clear();
        }
    }

    /// "Leave (shutdown, `systemctl stop`, maintenance) [...]: says `left` at once and a few times more (in maintenance: on every
    /// heartbeat)."
    pub(in crate::engine) fn leave_for_maintenance(&mut self) {
        if self.departure.leaving.is_none() {
            self.begin_to_leave("an operator has put this host into maintenance", true);
        }
    }

    /// Ends a life that runs nothing. The next one joins the cluster.
    pub(in crate::engine) fn leave_and_rejoin(&mut self, why: &str) {
        let (how, next) = (ExitKind::Reborn, self.now);
        self.departure.leaving = Some(Leaving { how, why: why.to_owned(), said: 0, next, stays: false });
        self.record(record::Left { why: why.to_owned() });
    }

    /// PROTOCOL, "Power": ends this life, and keeps the next one from beginning while the order can take effect.
    pub(in crate::engine) fn leave_for_power_off(&mut self) {
        if self.departure.has_begun() {
            return;
        }
        self.end_this_life("another host has ordered this host off, and the command cannot be recalled");
        self.departure.is_for_power_off = true;
        self.departure.leaving.iter_mut().for_each(|leaving| leaving.stays = true);
    }

    /// It leaves, and its process does not wait for what it does not know.
    pub(in crate::engine) fn leaves_for_good(&self) -> bool {
        self.departure.leaving.as_ref().is_some_and(|leaving| !leaving.stays)
    }

    /// This life has left for maintenance, and its process goes on.
    pub(in crate::engine) fn stays_out(&self) -> bool {
        self.membership.presence == MemberPresence::Left
            && self.departure.leaving.as_ref().is_some_and(|leaving| leaving.stays)
    }

    /// "Restart (upgrade [...]): x voids its grants and unanswered asks, says `away` one to three times with V empty, sends and
    /// grants nothing more, and exits without stopping its watchdog; its workloads run on."
    ///
    /// It begins once the disk has taken the record of it: a process that waits for its disk cannot end, and whoever said `away` and
    /// is not back in time is fenced. Whoever is not admitted yet says no `away`, and goes before its peers count it.
    pub fn handle_restart(&mut self, now: Time) {
        self.begin(now);
        if let Some(leaving) = &mut self.departure.leaving {
            // For maintenance: its next life leaves by itself.
            leaving.stays = false;
        } else if self.departure.restarts.is_none() {
            let ticket = self.record_intent(record::Away {});
            let wait = if self.is_admitted() { DISK_WAIT } else { Duration::ms(0) };
            self.departure.restarts = Some((ticket, self.now.after(wait)));
        }
        self.settle();
    }

    pub(in crate::engine) fn restart_durable(&mut self, ticket: Ticket) {
        if let Some((waited_for, until)) = &mut self.departure.restarts
            && *waited_for == ticket
        {
            *until = self.now;
        }
    }

    pub(in crate::engine) fn run_restart(&mut self) {
        let Some((_, until)) = self.departure.restarts else { return };
        if self.now < until {
            return self.wake_at(until);
        }
        self.departure.restarts = None;
        if self.departure.leaving.is_none() {
            let (how, why, next) = (ExitKind::Restart, "restart".to_owned(), self.now);
            self.departure.leaving = Some(Leaving { how, why, said: 0, next, stays: false });
            if !mutant::is_active(Mutant::AwayKeepsGrants) {
                self.support.void();
            }
            if self.is_admitted() {
                if self.is_undisputed() && !mutant::is_active(Mutant::RestartAlwaysDoubts) {
                    self.departure.awaited_echo = Some((self.now, self.next_seq));
                }
                self.begin_gap(self.quorum.lost_since().unwrap_or(self.now));
                self.save();
                self.membership.presence = MemberPresence::AgentRestarting;
                self.quorum.leave_view();
            }
        }
    }

    /// Nothing is said any more but parting words.
    pub(in crate::engine) fn is_parting(&self) -> bool {
        self.departure.leaving.as_ref().is_some_and(|leaving| {
            leaving.how == ExitKind::Restart || self.membership.presence == MemberPresence::Left
        })
    }

    /// Nothing of its own holds this life back any more: its last word follows in this very turn, and nobody would read what an
    /// order of now came to.
    pub(in crate::engine) fn is_about_to_leave(&self) -> bool {
        self.departure
            .leaving
            .as_ref()
            .is_some_and(|leaving| leaving.how == ExitKind::Left && self.workloads.here().is_empty())
    }

    /// This life is over, and what it ran is being killed: it acts and votes no more.
    pub(in crate::engine) fn is_ending(&self) -> bool {
        self.departure.leaving.as_ref().is_some_and(|leaving| leaving.how == ExitKind::Reborn)
    }

    /// This life is dead in the eyes of its peers, or cut off from its storage: nothing of it may go on.
    pub(in crate::engine) fn end_this_life(&mut self, why: &str) {
        if self.is_ending() || self.membership.presence == MemberPresence::Left {
            return;
        }
        let (how, next) = (ExitKind::Reborn, self.now);
        self.departure.leaving = Some(Leaving { how, why: why.to_owned(), said: 0, next, stays: false });
        self.kill_everything();
        self.record(record::SelfFenced { why: why.to_owned() });
    }

    pub(in crate::engine) fn run_leave(&mut self) {
        let Some(leaving) = self.departure.leaving.clone() else { return };
        if leaving.stays && self.membership.presence == MemberPresence::Joining {
            // It stays for long enough to look at its workloads and to listen.
            if !self.workloads.unseen().is_empty() {
                return;
            }
            if self.now < self.speech.next_send() {
                return self.wake_at(self.speech.next_send());
            }
        }
        // SAFE-9: a life that has not looked at its workloads, or never spoke, ends without a word: `left` would vouch for what
        // it does not know.
        let unheard = !self.workloads.unseen().is_empty()
            || (self.speech.last_sent().is_none()
                && self.membership.presence == MemberPresence::Joining
                && !leaving.stays);
        if leaving.how != ExitKind::Restart && self.membership.presence != MemberPresence::Left {
            let running: Vec<WorkloadId> = self.workloads.here().keys().copied().collect();
            running.into_iter().for_each(|id| self.give_away(id, WorkloadReason::HostLeaves));
            if self.awaits_arrivals() || self.awaits_migrated() || !self.workloads.here().is_empty() {
                return;
            }
            self.stop_outside_workloads();
            // "... drops claims, grants and lock, writes `left`, stops its watchdog, then says `left`". That life never again
            // asks, grants, claims, locks or runs.
            self.membership.presence = MemberPresence::Left;
            self.support.void();
            self.voter.clear();
            self.peers.known.values_mut().for_each(|peer| peer.granted = None);
            self.cold.clear();
            self.quorum.leave_view();
            self.workloads.forget_places();
            self.save();
            // Whatever was last heard of it: a device whose feed has failed runs all the same.
            if self.cluster.watchdog.is_some() || self.watchdog.is_armed() {
                self.disarm_watchdog();
            }
        }
        let kept_out = self.is_in_maintenance(self.me.host)
            || (self.departure.is_for_power_off && self.expects_off(self.me.host));
        let (words, gap) = match leaving.how {
            ExitKind::Restart => AWAY_WORDS,
            ExitKind::Reborn if self.is_heard_by_broker_alone() => RELAYED_WORDS,
            ExitKind::Left | ExitKind::Reborn => LEFT_WORDS,
        };
        while let Some(leaving) = self.departure.leaving.as_mut() {
            if leaving.said >= words || unheard {
                if leaving.stays && kept_out {
                    return self.say_that_it_is_out();
                }
                // Maintenance is over: the next life is to come back.
                let how = if leaving.stays { ExitKind::Reborn } else { leaving.how };
                if self.awaits_echo_of_restart() {
                    return;
                }
                // Also what nothing was said after: the next process must not take up a maintenance that is over.
                self.save();
                self.exited = true;
                self.actions.push_back(Action::Exit(how));
                return;
            }
            if self.now < leaving.next {
                let next = leaving.next;
                return self.wake_at(next);
            }
            leaving.said += 1;
            leaving.next = self.now.after(gap);
            self.say();
            if self.membership.presence == MemberPresence::Left {
                self.relay_left();
            }
        }
    }

    /// Waits up to one heartbeat interval for every member to echo the restart. That spares the next process the wait before a fence.
    fn awaits_echo_of_restart(&mut self) -> bool {
        let Some((announced, seq)) = self.departure.awaited_echo else { return false };
        let has_echoed =
            |who| self.heartbeat_of(who).is_some_and(|heartbeat| echoes(heartbeat, self.me, seq));
        if self.electorate.living().filter(|who| *who != self.me).all(has_echoed)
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
        if self.now >= self.speech.next_send() {
            self.say();
        }
        self.wake_at(self.speech.next_send());
    }
}
