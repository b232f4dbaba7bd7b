//! Decides when this host sends a heartbeat, builds the heartbeat, and saves the state that it announces.
//!
//! A heartbeat is sent once per interval, and earlier if something has changed. To reduce wake-ups, all
//! members send theirs right after the *leader*, the host with the lowest id in their *view* (the group of
//! members that all hear each other).
//!
//! Peers act on what a heartbeat promises, so a restarted agent must still know these promises. The action
//! that saves the state is therefore always queued before the action that sends the heartbeat.

use std::sync::Arc;

use palisade_proto::message::{IncarnationSet, MemberPresence, VoteGrant};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{HEARTBEAT_VERSION, KNOWN_WORKLOADS_VERSION};
use palisade_proto::{Duration, Heartbeat, Seq, WorkloadSet};

use super::MIN_HEARTBEAT_INTERVAL;
use crate::action::EngineAction;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::persisted::PersistedState;

/// Hosts other than the leader add `interval / FOLLOWER_DELAY_DIVISOR` to their heartbeat interval, so that
/// the leader's heartbeat normally arrives first.
const FOLLOWER_DELAY_DIVISOR: u64 = 16;

impl Engine {
    pub(in crate::engine) fn send_heartbeat_if_due(&mut self) {
        // SAFE-9: the heartbeat of a joining host tells the peers that no workload runs on it. So the host
        // stays silent until it has checked all workloads, and has killed those that were running.
        if self.membership.presence() == MemberPresence::Joining
            && self.may_have_stray_workloads()
            && !self.is_exiting_process()
        {
            return;
        }
        if self.is_incarnation_ending() {
            return;
        }

        let mut due_at = self.heartbeat_sender.next_send_at;
        if self.has_unsent_changes
            && let Some(last_sent_at) = self.heartbeat_sender.last_sent_at
        {
            due_at = due_at.min(last_sent_at.after(MIN_HEARTBEAT_INTERVAL));
        }
        if self.now < due_at {
            self.wake_at(due_at);
            return;
        }

        self.send_heartbeat();
        // Sending has renewed this host's vote for itself, which may extend the quorum.
        self.refresh_quorum();
        let next_due_at = if self.has_unsent_changes {
            self.now.after(MIN_HEARTBEAT_INTERVAL)
        } else {
            self.heartbeat_sender.next_send_at
        };
        self.wake_at(next_due_at);
    }

    /// Saves the state and sends a heartbeat now, whether one is due or not.
    pub(in crate::engine) fn send_heartbeat(&mut self) {
        if !self.is_announcing_exit() && self.heard_peers().next().is_some() {
            self.end_restart_hold();
        }
        self.save_state();

        let seq = self.allocate_seq();
        if self.is_admitted() {
            self.view_support.note_request_sent(seq, self.now);
            // A member's heartbeat requests a vote from every voter, including the member itself.
            let view: Vec<_> = self.quorum.view().iter().copied().collect();
            if self.quorum.view().contains(&self.me) && self.voter.grant(self.me, &view, self.now).is_ok() {
                self.view_support.note_grant(self.me, seq, self.now);
            }
        }

        let mut heartbeat = self.build_heartbeat(seq);
        let has_unsent_notices = self.add_replica_notices(&mut heartbeat);
        self.health.note_advertised(heartbeat.health);
        self.actions.push_back(EngineAction::SendHeartbeat(Arc::new(heartbeat)));

        self.heartbeat_sender.last_sent_at = Some(self.now);
        self.heartbeat_sender.next_send_at = self.now.after(self.own_heartbeat_interval());
        self.has_unsent_changes = has_unsent_notices;
    }

    fn own_heartbeat_interval(&self) -> Duration {
        let interval = self.timing().heartbeat_interval;
        let is_follower = self.quorum.view().first().is_some_and(|leader| leader.host != self.me.host);
        if is_follower && self.heartbeat_sender.aligns_with_lowest_host {
            Duration(interval.0 + interval.0 / FOLLOWER_DELAY_DIVISOR)
        } else {
            interval
        }
    }

    /// Makes the next heartbeat due at once if `received` comes from the leader, unless this host has sent
    /// one in the last half interval.
    ///
    /// The heartbeats of all hosts then arrive in one burst, which wakes each agent only once. Wake-ups
    /// account for most of an agent's CPU time.
    pub(in crate::engine) fn align_heartbeat(&mut self, received: &Heartbeat) {
        let is_from_leader =
            self.quorum.view().first() == Some(&received.from) && received.from.host < self.me.host;
        let half_interval = Duration(self.timing().heartbeat_interval.0 / 2);
        if self.heartbeat_sender.aligns_with_lowest_host
            && is_from_leader
            && self
                .heartbeat_sender
                .last_sent_at
                .is_some_and(|sent_at| self.now >= sent_at.after(half_interval))
        {
            self.heartbeat_sender.next_send_at = self.now;
        }
    }

    /// Returns the sequence number for a new message.
    pub(in crate::engine) fn allocate_seq(&mut self) -> Seq {
        let seq = self.next_seq;
        self.next_seq = self.next_seq.saturating_add(1);
        seq
    }

    /// Builds a heartbeat, except for the notices about replicas, which `add_replica_notices` adds.
    fn build_heartbeat(&self, seq: Seq) -> Heartbeat {
        let dead = self.advertised_deaths();
        let fenced = self.advertised_fence_victims(&dead);
        let (firewall_blocks, verified_firewall_blocks) = self.advertised_firewall_blocks();
        Heartbeat {
            from: self.me,
            seq,
            machine_id: self.machine_id,
            max_wire_version: HEARTBEAT_VERSION,
            presence: self.membership.presence(),
            in_silent_period: self.voter.is_silent(self.now),
            quorate: self.is_quorate(self.now),
            lineage: self.membership.cold_start_id(),
            config_digest: self.config_digest,
            lease: self.timing().lease,
            drift: self.timing().clock_drift,
            electorate: self.electorate.voters().iter().copied().collect(),
            dead,
            fenced_secs_ago: self.advertised_fence_ages(seq, &fenced),
            fenced,
            // Receivers use the current configuration to work out what an isolated host is cut off from. So
            // hosts that were isolated under an earlier configuration are left out.
            isolated: self
                .electorate
                .isolated()
                .filter(|isolated| self.electorate.is_isolated_under(*isolated, self.config_digest))
                .collect(),
            firewall_blocks,
            verified_firewall_blocks,
            view: self.quorum.view().iter().copied().collect(),
            recently_heard: self.advertised_heard_peers(),
            echoes: self.peers.all().filter_map(|peer| peer.echo_to_send).collect(),
            grants: self.advertised_votes().collect(),
            cold_start_lock: self.cold_start.lock(),
            busy_workloads: self.advertised_busy_workloads(),
            refused_workloads: self.refused_workloads(),
            known_workloads: self.advertised_known_workloads(),
            awaited_claim_echoes: self.members_awaited_for_claims().into_iter().collect(),
            placements: self.advertised_placements(),
            desired_workloads: *self.workloads.desired_state(),
            health: self.own_health(),
            guest_memory_units: self.advertised_memory(),
            failed_probes: self.failed_probes_to_send(),
            admin_orders: self.admin_orders_to_send(),
            watchdog_bound: self.advertised_watchdog_bound(),
            neighbour_info: self.advertised_neighbour_info(seq),
            replica_notices: heapless::Vec::new(),
            notice_ages: heapless::Vec::new(),
            pending_power_offs: self.advertised_power_offs(),
            storage_loss: self.advertised_storage_loss(),
            doubts: self.advertised_doubts(),
            restore_notes_version: self.advertised_restore_notes_version(),
        }
    }

    /// Returns the dead incarnations (memberships of hosts) to list in a heartbeat. The list has a limited
    /// size, so those that are still voters come first, followed by the most recent deaths.
    fn advertised_deaths(&self) -> IncarnationSet {
        let voters = self.electorate.voters();
        let dead = || self.electorate.deaths().iter().map(|death| death.incarnation);
        let dead_voters = dead().filter(|incarnation| voters.contains(incarnation));
        let former_voters = dead().rev().filter(|incarnation| !voters.contains(incarnation));
        dead_voters.chain(former_voters).collect()
    }

    /// Returns the incarnations in `dead` that were fenced recently enough to count towards the limit on
    /// fences. SAFE-8: every host enforces that limit, so a host that joins must learn of these fences.
    fn advertised_fence_victims(&self, dead: &IncarnationSet) -> IncarnationSet {
        if mutant::is_active(Mutant::OmitFencesFromHeartbeat) {
            return IncarnationSet::new();
        }
        self.electorate
            .deaths()
            .iter()
            .filter(|death| death.was_fenced)
            .map(|death| death.incarnation)
            .filter(|victim| self.has_spent_budget(*victim) && dead.contains(*victim))
            .collect()
    }

    /// Returns the peers that this host reports as heard, from which the receivers compute their views.
    fn advertised_heard_peers(&self) -> IncarnationSet {
        // A joining host cannot send `AgentRestarting`, so the empty set is its only way to announce a
        // restart.
        if self.is_announcing_exit() {
            return IncarnationSet::new();
        }
        // A restarting peer is left out until its new process is heard. A peer is protected from fencing from
        // the announcement of its restart until it is back in a view, so listing it too early could end that
        // protection.
        self.heard_peers()
            .filter(|accepted| accepted.heartbeat.presence != MemberPresence::AgentRestarting)
            .map(|accepted| accepted.heartbeat.from)
            .filter(|peer| !self.excludes_unannounced_isolation(*peer))
            .collect()
    }

    /// Returns the last vote that this host has given to each peer. A vote is left out if it went to an
    /// incarnation other than the one that we last received a heartbeat from.
    fn advertised_votes(&self) -> impl Iterator<Item = VoteGrant> {
        let may_vote = self.is_admitted() || mutant::is_active(Mutant::VoteBeforeAdmission);
        self.peers.all().filter_map(move |peer| {
            let grant = peer.last_grant?;
            let echo = peer.echo_to_send?;
            if may_vote && echo.sender == grant.grantee { Some(grant) } else { None }
        })
    }

    /// Returns the configured workloads if a peer has a different configuration, and therefore cannot know
    /// which workloads this host reports on. The set stays empty while a peer is too old to read it.
    fn advertised_known_workloads(&self) -> WorkloadSet {
        let has_differing_peer =
            self.heard_peers().any(|accepted| accepted.heartbeat.config_digest != self.config_digest);
        if !has_differing_peer || self.hears_older_agent(KNOWN_WORKLOADS_VERSION) {
            return WorkloadSet::EMPTY;
        }
        self.cluster.workloads.iter().map(|workload| workload.id).collect()
    }

    /// Saves the state that must survive a restart of the agent, if it has changed.
    pub(in crate::engine) fn save_state(&mut self) {
        let (power_offs, owed_power_ons) = self.fences.power().to_saved();
        let claims = if mutant::is_active(Mutant::SkipSavingClaims) {
            Vec::new()
        } else {
            self.workloads.local_phases().keys().copied().collect()
        };

        let saved = PersistedState {
            incarnation_number: self.incarnation_number,
            has_left: self.membership.presence() == MemberPresence::Left
                && !mutant::is_active(Mutant::AnnounceLeaveBeforeSaving),
            admitted: matches!(
                self.membership.presence(),
                MemberPresence::Admitted | MemberPresence::AgentRestarting
            ) || (mutant::is_active(Mutant::AnnounceLeaveBeforeSaving)
                && self.heartbeat_sender.saved_state.admitted),
            cold_start_id: self.membership.cold_start_id(),
            electorate: self.electorate.voters().iter().copied().collect(),
            dead: self.electorate.deaths().to_vec(),
            isolated: self.electorate.isolated().collect(),
            isolated_with_digests: self.electorate.isolated_with_digests(),
            quarantined: self.lost_hosts.quarantined().iter().copied().collect(),
            firewall_blocks: self.wanted_firewall_blocks().collect(),
            cold_start_lock: self.cold_start.lock(),
            claims,
            unconfirmed_starts: self
                .workloads
                .local_phases()
                .iter()
                .filter(|(_, phase)| **phase != WorkloadPhase::Running)
                .map(|(id, _)| *id)
                .collect(),
            desired_version: self.workloads.desired_state().version,
            stopped_by_operator: self.workloads.desired_state().stopped.iter().collect(),
            admin_state: self.operator_state.admin_state().clone(),
            watchdog_armed: self.watchdog.is_armed(),
            fence_times: self.lost_hosts.fence_times().to_vec(),
            quorum_lost_since: self.quorum.lost_since(),
            stuck_workloads: self.health.stuck_workloads().iter().collect(),
            neighbours: self.saved_neighbours(),
            sync_sets: self.workloads.replicas.sync_sets(),
            unproven_fences: self.unproven_fences(),
            budget_exemption: self.operator_state.budget_exemption(),
            power_down: self.operator_state.power_down(),
            sites: Some(self.cluster.site_layout()),
            former_sites: self.quorum.site_change().former_site_layouts().to_vec(),
            power_offs,
            outside_control: self.workloads.outside_control(),
            disputed_workloads: self.workloads.disputed_workloads.iter().collect(),
            feeds_until: self.watchdog.feeds_until(),
            watchdog_paused: self.watchdog.is_paused() && !mutant::is_active(Mutant::SkipSavingWatchdogPause),
            owed_power_ons,
            watchdog_bounds: self.peers.watchdog_bounds().collect(),
            fences_before_boot: self.lost_hosts.fences_before_boot(),
            watchdog_outdated: self.watchdog.has_outdated_settings(),
            disarm_end: self.quorum.disarm_end(),
            lost_members_not_fenced_by_peers: self.lost_members_not_fenced_by_peers(),
            standby_promises: self.standby_promises(),
            previous_hosts: self.workloads.previous_hosts().clone(),
            migrations: self.migrations_to_save(),
            unconfirmed_orders: self.operator_state.unconfirmed_orders().clone(),
            located_workloads: Some(self.located_workloads()),
            unaware_hosts: self.unaware_hosts(),
        };
        if saved != self.heartbeat_sender.saved_state {
            self.heartbeat_sender.saved_state = saved.clone();
            self.actions.push_back(EngineAction::SaveState(Box::new(saved)));
        }
    }
}
