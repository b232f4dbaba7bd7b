//! How the electorate grows: one new incarnation at a time, admitted only once everybody counts it.

use palisade_proto::message::{HealthClass, MAX_INCARNATIONS, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::{Heartbeat, Incarnation, mutant};

use crate::engine::Engine;
use crate::record;

/// E may not outgrow what a heartbeat can name, dead members included.
const MAX_COUNTED: usize = MAX_INCARNATIONS * 3 / 4;

impl Engine {
    /// Growing 1 and 3, and the time limit of 3.
    pub(in crate::engine) fn run_admission(&mut self) {
        let (now, join_timeout) = (self.now, self.timing().join_timeout);
        let electorate = &self.electorate;
        self.peers.joining_since.retain(|who, _| electorate.is_voter(*who));
        if mutant::is_active(Mutant::AdmissionTakenBack) && self.is_admitted() {
            let late = self.peers.joining_since.iter().filter(|(_, since)| now >= since.after(join_timeout));
            let late: Vec<_> =
                late.map(|(who, _)| *who).filter(|who| !self.quorum.view().contains(who)).collect();
            late.into_iter().for_each(|who| self.electorate.remove_voter(who));
        }
        if self.is_admitted() {
            self.take_in();
            let ends: Vec<_> = self
                .peers
                .joining_since
                .values()
                .map(|since| since.after(join_timeout))
                .filter(|end| now < *end)
                .collect();
            ends.into_iter().for_each(|end| self.wake_at(end));
        } else if self.exit_state.pending_exit.is_none() {
            self.become_admitted();
        }
    }

    /// "1. The coordinator of a quorate view with V == E adds x to its E, when no incarnation of that host is in E, and x is
    /// un-admitted, heard steadily for `rejoin_hold` and linked with every member."
    fn take_in(&mut self) {
        let all =
            self.quorum.view() == self.electorate.voters() || mutant::is_active(Mutant::TakenInWithoutAll);
        if !self.is_coordinator(self.now) || !all || self.exit_state.pending_exit.is_some() {
            return;
        }
        // PROTOCOL, "Sites", rule 3: each member must count the new host at the same site.
        let agrees = |who: &Incarnation| {
            self.heartbeat_of(*who).is_none_or(|said| said.config_digest == self.config_digest)
        };
        let differ = !self.cluster.sites.is_empty() && !self.quorum.view().iter().all(agrees);
        if differ || !self.quorum.site_change().former_site_layouts().is_empty() {
            return;
        }
        let hold = self.timing().rejoin_hold;
        let mut ready_ones = Vec::new();
        let mut waits = Vec::new();
        for accepted in self.heard_peers() {
            let x = &accepted.heartbeat;
            // Locked on another's cold start it may not join this one; its decider, once it hears us, gives that up.
            let bound = x.cold_start_lock.is_some_and(|lock| {
                lock.decider != x.from && self.recent_heartbeat_of(lock.decider).is_some()
            });
            let fit = x.presence == MemberPresence::Joining
                && !bound
                && x.config_digest == self.config_digest
                && x.lease == self.timing().lease
                && x.drift == self.timing().clock_drift
                && x.health != HealthClass::Failed
                && self.electorate.incarnations_of(x.from.host).next().is_none()
                && !self.electorate.is_dead(x.from)
                && !self.is_quarantined(x.from.host)
                && !self.is_in_maintenance(x.from.host)
                && (!self.expects_power_off(x.from.host) || mutant::is_active(Mutant::OffAdmitted))
                && self.is_linked_with_all(x);
            if !fit {
                continue;
            }
            let ready = accepted.steady_since.after(hold);
            if self.now >= ready {
                ready_ones.push(x.from);
            } else {
                waits.push(ready);
            }
        }
        waits.into_iter().for_each(|at| self.wake_at(at));
        if self.electorate.voters().len() >= MAX_COUNTED {
            return;
        }
        // One whose paths cannot be opened keeps nobody else out.
        let open = ready_ones.into_iter().find(|x| self.ensure_paths_open(*x));
        if let Some(x) = open {
            self.add_voters(vec![x]);
        }
    }

    fn is_linked_with_all(&self, x: &Heartbeat) -> bool {
        self.quorum.view().iter().all(|member| {
            let hears = if *member == self.me {
                self.recent_heartbeat_of(x.from).is_some()
            } else {
                self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.recently_heard.contains(x.from))
            };
            hears && x.recently_heard.contains(*member)
        })
    }

    /// "2. x (un-admitted), on a heartbeat from an admitted p with x in E(p): if found differs, found(x) = found(p), E(x) = {}.
    /// Then D(x) |= D(p), E(x) |= E(p), without those whose death x learned a voter's lease ago."
    pub(super) fn learn_electorate(&mut self, heartbeat: &Heartbeat) {
        if !matches!(heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting) {
            return;
        }
        self.cold_start.check_decider_death(&heartbeat.dead);
        if heartbeat.dead.contains(self.me) {
            let why = format!(
                "{} has recorded this host as off, so this host must join the cluster again",
                self.host_name(heartbeat.from.host)
            );
            return self.end_incarnation(&why);
        }
        if self.exit_state.pending_exit.is_some()
            || heartbeat.config_digest != self.config_digest
            || self.must_not_be_armed()
        {
            return;
        }
        if !heartbeat.electorate.contains(self.me) || heartbeat.lineage.is_none() {
            return;
        }
        if self.membership.cold_start_id != heartbeat.lineage && !self.may_follow_elsewhere(heartbeat) {
            return;
        }
        // "3. While locked on (d, epoch), h joins [...] no found other than (d, epoch). A self-locked host may join anything; it
        // drops its lock first."
        if !self.cold_start.may_join(self.me, heartbeat.lineage) {
            return;
        }
        let before = (self.electorate.voters().len(), self.electorate.deaths().len());
        if self.membership.cold_start_id != heartbeat.lineage {
            self.membership.cold_start_id = heartbeat.lineage;
            self.membership.cold_start_seq = self.next_seq;
            self.electorate.clear_counted();
            self.has_unsent_changes = true;
        }
        for dead in heartbeat.dead.iter() {
            let fenced = heartbeat.fenced.contains(dead);
            if fenced {
                self.learn_fence(dead, heartbeat, !self.electorate.is_dead(dead));
            }
            self.electorate.learn_death(dead, fenced, heartbeat.from, self.now);
        }
        // Another member may still count a vote that one of the dead cast just before its death (S2, counterexample 26).
        let (voter_lease, now) = (self.timing().voter_lease(), self.now);
        let may_count = |who: &Incarnation| self.electorate.may_vote_still_count(*who, voter_lease, now);
        let new: Vec<Incarnation> = heartbeat.electorate.iter().filter(may_count).collect();
        for who in new {
            if self.electorate.add_voter(who) {
                if self.electorate.is_living_voter(who) {
                    self.note_host_up(who.host);
                }
                if let Some(peer) = self.peers.by_host.get_mut(&who.host) {
                    peer.min_fresh_seq = self.next_seq;
                }
            }
        }
        self.learn_isolations(heartbeat);
        self.has_unsent_changes |= before != (self.electorate.voters().len(), self.electorate.deaths().len());
    }

    /// A lineage that this life has begun to join may have gone on with it: "a grant from x is itself the evidence", and so is
    /// what x says of its E. It turns to another only on the word of a host that lives: one that has heard it since. A delayed
    /// word of a dead lineage cannot have (I0). PROTOCOL, "Growing" 2, lacks this condition; the trace that needs it is told at
    /// the test `a_counted_newcomer_turns_to_another_lineage_only_on_a_fresh_word`.
    fn may_follow_elsewhere(&self, heartbeat: &Heartbeat) -> bool {
        let echo = heartbeat.echo_of(self.me.host);
        let answers = echo.is_some_and(|echo| {
            echo.sender == self.me && echo.seq >= self.membership.cold_start_seq && echo.seq < self.next_seq
        });
        self.membership.cold_start_id.is_none() || answers
    }

    /// "3. x is admitted when **every** other member of E(x), with equal found, has said x in its E, and one of them is
    /// admitted."
    fn become_admitted(&mut self) {
        let Some(found) = self.membership.cold_start_id else { return };
        // Cold start 3: while locked on another's cold start, a delayed packet of a dead lineage admits nobody.
        let locked_elsewhere =
            self.cold_start.lock().is_some_and(|lock| lock.decider != self.me && lock != found);
        if locked_elsewhere && !mutant::is_active(Mutant::LockedJoinsAnyone) {
            return;
        }
        if !self.electorate.is_living_voter(self.me)
            || !self.workloads.not_checked_yet().is_empty()
            || self.must_not_be_armed()
            || !self.is_host_idle()
        {
            return;
        }
        let mut one_admitted = false;
        let mut missing = 0;
        for member in self.electorate.voters().iter().filter(|who| **who != self.me) {
            let said = self.heartbeat_of(*member).is_some_and(|heartbeat| {
                let says = heartbeat.lineage == Some(found) && heartbeat.electorate.contains(self.me);
                one_admitted |= says && heartbeat.presence == MemberPresence::Admitted;
                says
            });
            missing += usize::from(!said);
        }
        let most = mutant::is_active(Mutant::AdmittedByMost) && missing * 2 < self.electorate.voters().len();
        if one_admitted && (missing == 0 || most) {
            self.admit();
        }
    }

    /// This life is counted by everybody it counts: from here on it may ask, grant and run.
    pub(in crate::engine) fn admit(&mut self) {
        self.membership.presence = MemberPresence::Admitted;
        self.membership.cold_start_seq = self.next_seq;
        self.drop_inherited_power_ons();
        self.note_local_hosts_off();
        self.cold_start.clear();
        // Each member has its join_timeout from here: when this process began says nothing about it.
        let now = self.now;
        self.peers.joining_since = self.electorate.voters().iter().map(|who| (*who, now)).collect();
        self.quorum.begin_grace(self.now);
        self.has_unsent_changes = true;
        self.arm_watchdog();
        let electorate = self.named_incarnations(self.electorate.voters());
        self.record(record::Admitted { electorate });
        self.refresh_view();
    }
}
