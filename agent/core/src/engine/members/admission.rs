//! Admits a new incarnation (a host that has booted, or returns after a leave) to a running cluster.
//!
//! Two quorums are sure to overlap only if every host counts every voter. So a newcomer may vote only after
//! all members have added it to their *electorate*, the set of incarnations whose votes they count. This
//! takes three steps (`witness/proto/PROTOCOL.md`, "Growing"):
//!
//! 1. The *coordinator*, the host with the lowest id in the group that has the quorum, adds the newcomer to
//!    its electorate. The other members copy that from its heartbeats.
//! 2. The newcomer copies the electorate from a member that counts it.
//! 3. The newcomer is admitted once every other voter has reported that it counts the newcomer.
//!
//! A cluster is identified by its *lineage*: the id of the cold start in which it was formed. During a cold
//! start, a host holds a *lock*, which is its promise to follow only the host that leads that cold start (the
//! *decider*).

use palisade_proto::message::{HealthClass, MAX_INCARNATIONS, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::{Heartbeat, Incarnation, Time, mutant};

use crate::engine::Engine;
use crate::record;

/// The maximum size of the electorate, including dead voters. This is well below the number of incarnations
/// that a heartbeat can list.
const MAX_VOTERS: usize = MAX_INCARNATIONS * 3 / 4;

impl Engine {
    /// Runs step 1 on a member, and step 3 on a newcomer.
    pub(in crate::engine) fn run_admission(&mut self) {
        self.peers.joining_since.retain(|voter, _| self.electorate.is_voter(*voter));
        if !self.is_admitted() {
            if !self.exit_state.has_begun() && self.is_ready_for_admission() {
                self.admit();
            }
            return;
        }

        if mutant::is_active(Mutant::RevokeAdmission) {
            for (voter, deadline) in self.join_deadlines() {
                if self.now >= deadline && !self.quorum.view().contains(&voter) {
                    self.electorate.remove_voter(voter);
                }
            }
        }
        self.add_next_newcomer();
        for (_, deadline) in self.join_deadlines() {
            self.wake_at(deadline);
        }
    }

    /// Returns the time by which each new voter must have been admitted. A voter that misses its deadline is
    /// fenced.
    fn join_deadlines(&self) -> Vec<(Incarnation, Time)> {
        let join_timeout = self.timing().join_timeout;
        self.peers.joining_since.iter().map(|(voter, since)| (*voter, since.after(join_timeout))).collect()
    }

    /// Step 1: adds one newcomer to the electorate. The newcomer must have been heard without interruption
    /// for `rejoin_hold`.
    fn add_next_newcomer(&mut self) {
        if !self.may_grow_electorate() {
            return;
        }

        let rejoin_hold = self.timing().rejoin_hold;
        let newcomers: Vec<(Incarnation, Time)> = self
            .heard_peers()
            .filter(|accepted| self.is_eligible_newcomer(&accepted.heartbeat))
            .map(|accepted| (accepted.heartbeat.from, accepted.steady_since.after(rejoin_hold)))
            .collect();
        for (_, ready_at) in &newcomers {
            self.wake_at(*ready_at);
        }
        if self.electorate.voters().len() >= MAX_VOTERS {
            return;
        }

        // An isolated host first needs its access to storage and network back. While that is pending, try the
        // next newcomer.
        for (newcomer, ready_at) in newcomers {
            if self.now >= ready_at && self.ensure_paths_open(newcomer) {
                self.add_voters(vec![newcomer]);
                return;
            }
        }
    }

    /// Whether this host is the coordinator, and is connected with all voters.
    fn may_grow_electorate(&self) -> bool {
        let reaches_all_voters = self.quorum.view() == self.electorate.voters()
            || mutant::is_active(Mutant::AddVoterWhileMembersMissing);
        if !self.is_coordinator(self.now) || !reaches_all_voters || self.exit_state.has_begun() {
            return false;
        }

        // The size of a quorum depends on the voters' sites, so all members must agree on the newcomer's site
        // (`PROTOCOL.md`, "Sites", rule 3).
        let has_same_config = |member: &Incarnation| {
            self.heartbeat_of(*member).is_none_or(|heartbeat| heartbeat.config_digest == self.config_digest)
        };
        let all_agree_on_sites =
            self.cluster.sites.is_empty() || self.quorum.view().iter().all(has_same_config);
        all_agree_on_sites && self.quorum.site_change().former_site_layouts().is_empty()
    }

    fn is_eligible_newcomer(&self, heartbeat: &Heartbeat) -> bool {
        let newcomer = heartbeat.from;
        // A host that follows another decider cannot join yet. That decider abandons its cold start when it
        // hears this cluster.
        let follows_other_decider = heartbeat
            .cold_start_lock
            .is_some_and(|lock| lock.decider != newcomer && self.recent_heartbeat_of(lock.decider).is_some());

        heartbeat.presence == MemberPresence::Joining
            && !follows_other_decider
            && heartbeat.config_digest == self.config_digest
            && heartbeat.lease == self.timing().lease
            && heartbeat.drift == self.timing().clock_drift
            && heartbeat.health != HealthClass::Failed
            && self.electorate.incarnations_of(newcomer.host).next().is_none()
            && !self.electorate.is_dead(newcomer)
            && !self.is_quarantined(newcomer.host)
            && !self.is_in_maintenance(newcomer.host)
            && (!self.expects_power_off(newcomer.host)
                || mutant::is_active(Mutant::AdmitDespitePendingPowerOff))
            && self.is_linked_with_all_members(heartbeat)
    }

    /// Whether the sender of the heartbeat and each connected member hear each other.
    fn is_linked_with_all_members(&self, heartbeat: &Heartbeat) -> bool {
        let newcomer = heartbeat.from;
        self.quorum.view().iter().all(|member| {
            let member_hears_newcomer = if *member == self.me {
                self.recent_heartbeat_of(newcomer).is_some()
            } else {
                self.heartbeat_of(*member).is_some_and(|last| last.recently_heard.contains(newcomer))
            };
            member_hears_newcomer && heartbeat.recently_heard.contains(*member)
        })
    }

    /// Step 2: copies the voters and the deaths from the heartbeat of a member that already counts this host.
    pub(super) fn learn_electorate(&mut self, heartbeat: &Heartbeat) {
        if !matches!(heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting) {
            return;
        }
        self.cold_start.check_decider_death(&heartbeat.dead);
        if heartbeat.dead.contains(self.me) {
            let reason = format!(
                "{} has recorded this host as off, so this host must join the cluster again",
                self.host_name(heartbeat.from.host)
            );
            self.end_incarnation(&reason);
            return;
        }

        if self.exit_state.has_begun()
            || heartbeat.config_digest != self.config_digest
            || self.must_not_join()
        {
            return;
        }
        if !heartbeat.electorate.contains(self.me) || heartbeat.lineage.is_none() {
            return;
        }
        let is_other_lineage = self.membership.cold_start_id != heartbeat.lineage;
        if is_other_lineage && !self.may_switch_lineage(heartbeat) {
            return;
        }
        // A host that has promised to follow another decider may join only that decider's cluster. If this
        // host is a decider itself, `may_join` releases its lock and allows the join.
        if !self.cold_start.may_join(self.me, heartbeat.lineage) {
            return;
        }

        let sizes_before = (self.electorate.voters().len(), self.electorate.deaths().len());
        if is_other_lineage {
            self.membership.cold_start_id = heartbeat.lineage;
            self.membership.cold_start_seq = self.next_seq;
            self.electorate.forget_voters_and_isolations();
            self.has_unsent_changes = true;
        }
        self.copy_deaths_from(heartbeat);
        self.copy_voters_from(heartbeat);
        self.learn_isolations(heartbeat);
        let sizes_after = (self.electorate.voters().len(), self.electorate.deaths().len());
        self.has_unsent_changes |= sizes_after != sizes_before;
    }

    fn copy_deaths_from(&mut self, heartbeat: &Heartbeat) {
        for dead in heartbeat.dead.iter() {
            let was_fenced = heartbeat.fenced.contains(dead);
            if was_fenced {
                let is_new = !self.electorate.is_dead(dead);
                self.learn_fence(dead, heartbeat, is_new);
            }
            self.electorate.learn_death(dead, was_fenced, heartbeat.from, self.now);
        }
    }

    /// Copies the sender's voters. This includes those that have died within the last lease, because another
    /// member may still count a vote that they gave just before their death (`PROTOCOL.md`, "Quorum", rule
    /// S2).
    fn copy_voters_from(&mut self, heartbeat: &Heartbeat) {
        let voter_lease = self.timing().voter_lease();
        let voters: Vec<Incarnation> = heartbeat
            .electorate
            .iter()
            .filter(|voter| self.electorate.may_vote_still_count(*voter, voter_lease, self.now))
            .collect();
        for voter in voters {
            if self.electorate.add_voter(voter) {
                if self.electorate.is_living_voter(voter) {
                    self.note_host_joined(voter.host);
                }
                if let Some(peer) = self.peers.by_host.get_mut(&voter.host) {
                    peer.min_fresh_seq = self.next_seq;
                }
            }
        }
    }

    /// Whether this host may stop joining its current cluster, and join the sender's instead.
    ///
    /// The current cluster may already count this host, and the heartbeat may be a delayed one from a cluster
    /// that no longer exists. So the heartbeat must echo (acknowledge) a message that this host has sent
    /// since it chose its current cluster.
    fn may_switch_lineage(&self, heartbeat: &Heartbeat) -> bool {
        let sent_since_choice = self.membership.cold_start_seq..self.next_seq;
        let is_fresh = heartbeat
            .echo_of(self.me.host)
            .is_some_and(|echo| echo.sender == self.me && sent_since_choice.contains(&echo.seq));
        self.membership.cold_start_id.is_none() || is_fresh
    }

    /// Step 3: whether this host can be admitted. That requires that it runs no workloads, that all other
    /// voters count it, and that at least one of those voters is already admitted.
    fn is_ready_for_admission(&self) -> bool {
        let Some(lineage) = self.membership.cold_start_id else { return false };
        // While this host follows another decider, heartbeats from any other cluster may be delayed ones, and
        // must not admit it.
        let follows_other_cold_start =
            self.cold_start.lock().is_some_and(|lock| lock.decider != self.me && lock != lineage);
        if follows_other_cold_start && !mutant::is_active(Mutant::JoinDespiteColdStartLock) {
            return false;
        }
        if !self.electorate.is_living_voter(self.me)
            || !self.workloads.not_checked_yet().is_empty()
            || self.must_not_join()
            || !self.is_host_idle()
        {
            return false;
        }

        let mut is_confirmed_by_member = false;
        let mut missing_confirmations = 0;
        for voter in self.electorate.voters().iter().filter(|voter| **voter != self.me) {
            match self.heartbeat_of(*voter) {
                Some(heartbeat)
                    if heartbeat.lineage == Some(lineage) && heartbeat.electorate.contains(self.me) =>
                {
                    is_confirmed_by_member |= heartbeat.presence == MemberPresence::Admitted;
                }
                Some(_) | None => missing_confirmations += 1,
            }
        }
        let has_enough_confirmations = missing_confirmations == 0
            || (mutant::is_active(Mutant::AdmitOnMajorityConfirmation)
                && missing_confirmations * 2 < self.electorate.voters().len());
        is_confirmed_by_member && has_enough_confirmations
    }

    /// Makes this host a full member, which may request votes, give votes and run workloads.
    pub(in crate::engine) fn admit(&mut self) {
        self.membership.presence = MemberPresence::Admitted;
        self.membership.cold_start_seq = self.next_seq;
        self.prune_owed_power_ons_on_admission();
        self.schedule_local_site_power_ons();
        self.fences.may_have_closed_paths = self.cold_start.lock().is_some();
        self.cold_start.clear();

        // This host does not know when the other voters began to join, so each gets a full `join_timeout`
        // from now on.
        self.peers.joining_since = self.electorate.voters().iter().map(|voter| (*voter, self.now)).collect();
        self.quorum.begin_grace(self.now);
        self.has_unsent_changes = true;
        self.arm_watchdog();

        let electorate = self.named_incarnations(self.electorate.voters());
        self.record(record::Admitted { electorate });
        self.refresh_view();
    }
}
