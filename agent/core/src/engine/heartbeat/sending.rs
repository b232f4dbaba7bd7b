//! The heartbeat of this host: what it says, and when. What a restart must not forget is saved before it is said.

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

/// Of its interval, so much later a heartbeat goes out that follows nobody's.
const BEHIND: u64 = 16;

impl Engine {
    pub(in crate::engine) fn send_heartbeat_if_due(&mut self) {
        // SAFE-9: nothing is said before every workload was looked at and what ran is dead.
        if self.membership.presence() == MemberPresence::Joining
            && self.may_have_stray_workloads()
            && !self.is_exiting_process()
        {
            return;
        }
        if self.is_incarnation_ending() {
            return;
        }
        let urgent = self
            .heartbeat_sender
            .last_sent_at
            .filter(|_| self.has_unsent_changes)
            .map(|last| last.after(MIN_HEARTBEAT_INTERVAL));
        let due = urgent.map_or(self.heartbeat_sender.next_send_at, |urgent| {
            urgent.min(self.heartbeat_sender.next_send_at)
        });
        if self.now < due {
            return self.wake_at(due);
        }
        self.send_heartbeat();
        // This host's own vote is renewed by its own heartbeat.
        self.refresh_quorum();
        let next = if self.has_unsent_changes {
            self.now.after(MIN_HEARTBEAT_INTERVAL)
        } else {
            self.heartbeat_sender.next_send_at
        };
        self.wake_at(next);
    }

    /// Sends one heartbeat, whatever the time.
    pub(in crate::engine) fn send_heartbeat(&mut self) {
        if !self.is_announcing_exit() && self.heard_peers().next().is_some() {
            self.end_restart_hold();
        }
        self.save_state();
        let seq = self.allocate_seq();
        if self.is_admitted() {
            self.view_support.note_request_sent(seq, self.now);
            let view: Vec<_> = self.quorum.view().iter().copied().collect();
            // "(A host also asks itself.)"
            if self.quorum.view().contains(&self.me) && self.voter.grant(self.me, &view, self.now).is_ok() {
                self.view_support.note_grant(self.me, seq, self.now);
            }
        }
        let mut heartbeat = self.heartbeat(seq);
        let has_more_news = self.add_replica_notices(&mut heartbeat);
        let heartbeat = Arc::new(heartbeat);
        self.health.note_advertised(heartbeat.health);
        self.actions.push_back(EngineAction::SendHeartbeat(heartbeat));
        self.heartbeat_sender.last_sent_at = Some(self.now);
        let every = self.timing().heartbeat_interval;
        let leads = self.quorum.view().first().is_none_or(|first| first.host == self.me.host);
        let behind =
            if leads || !self.heartbeat_sender.aligns_with_lowest_host { 0 } else { every.0 / BEHIND };
        self.heartbeat_sender.next_send_at = self.now.after(Duration(every.0 + behind));
        self.has_unsent_changes = has_more_news;
    }

    /// Speaks right after the lowest host of the view. The packets of all hosts then come together, and an agent is woken by one burst of them
    /// instead of by each: most of what it costs is to be woken.
    pub(in crate::engine) fn align_heartbeat(&mut self, heard: &Heartbeat) {
        let leads = self.quorum.view().first() == Some(&heard.from) && heard.from.host < self.me.host;
        let half = Duration(self.timing().heartbeat_interval.0 / 2);
        if self.heartbeat_sender.aligns_with_lowest_host
            && leads
            && self.heartbeat_sender.last_sent_at.is_some_and(|last| self.now >= last.after(half))
        {
            self.heartbeat_sender.next_send_at = self.now;
        }
    }

    pub(in crate::engine) fn allocate_seq(&mut self) -> Seq {
        let seq = self.next_seq;
        self.next_seq = self.next_seq.saturating_add(1);
        seq
    }

    /// Without its notices about copies.
    fn heartbeat(&self, seq: Seq) -> Heartbeat {
        let counted = self.electorate.voters();
        let deaths = self.electorate.deaths();
        let in_e = deaths.iter().filter(|death| counted.contains(&death.incarnation));
        let past = deaths.iter().rev().filter(|death| !counted.contains(&death.incarnation));
        let dead: IncarnationSet = in_e.chain(past).map(|death| death.incarnation).collect();
        // SAFE-8: what a newcomer is to count; older fences are in nobody's budget any more.
        let fenced: IncarnationSet = deaths
            .iter()
            .filter(|death| {
                death.was_fenced
                    && !mutant::is_active(Mutant::FencesUntold)
                    && self.has_spent_budget(death.incarnation)
            })
            .filter(|death| dead.contains(death.incarnation))
            .map(|death| death.incarnation)
            .collect();
        let (walls, walled) = self.advertised_firewall_blocks();
        let speaks_as_voter = self.is_admitted() || mutant::is_active(Mutant::UnadmittedVote);
        let grants = self.peers.all().filter_map(|peer| {
            let (grant, seen) = (peer.last_grant?, peer.last_received_echo?);
            (seen.sender == grant.grantee).then_some(VoteGrant { grantee: grant.grantee, seq: grant.seq })
        });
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
            electorate: counted.iter().copied().collect(),
            dead,
            fenced_secs_ago: self.advertised_fence_ages(seq, &fenced),
            fenced,
            // Whoever reads another configuration, or one that has changed since, would take it for a cut from something else.
            isolated: self
                .electorate
                .isolated()
                .filter(|who| self.electorate.is_isolated_under(*who, self.config_digest))
                .collect(),
            firewall_blocks: walls,
            verified_firewall_blocks: walled,
            view: self.quorum.view().iter().copied().collect(),
            // Whoever is about to restart hears nobody any more: an un-admitted host has no other word for it. And whoever said
            // that it restarts is not heard before it speaks again: else it is back in a view by what was said of its last
            // process, and out of it, its hold over, at the next word (I4; a quorum is lost by it, too).
            recently_heard: self
                .heard_peers()
                .filter(|accepted| {
                    !self.is_announcing_exit()
                        && accepted.heartbeat.presence != MemberPresence::AgentRestarting
                })
                .map(|accepted| accepted.heartbeat.from)
                .filter(|who| !self.excludes_unannounced_isolation(*who))
                .collect(),
            echoes: self.peers.all().filter_map(|peer| peer.last_received_echo).collect(),
            grants: grants.filter(|_| speaks_as_voter).collect(),
            cold_start_lock: self.cold_start.lock(),
            busy_workloads: self.busy_workloads(),
            refused_workloads: self.refused_workloads(),
            known_workloads: self.told_known(),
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
        }
    }

    /// Nothing while all read the same configuration, or somebody is heard who could not read it.
    fn told_known(&self) -> WorkloadSet {
        let differs =
            self.heard_peers().any(|accepted| accepted.heartbeat.config_digest != self.config_digest);
        if !differs || self.hears_older_agent(KNOWN_WORKLOADS_VERSION) {
            return WorkloadSet::EMPTY;
        }
        self.cluster.workloads.iter().map(|workload| workload.id).collect()
    }

    /// Written before the heartbeat that says it: a restart must never forget what peers were told.
    pub(in crate::engine) fn save_state(&mut self) {
        let (offs, power_owed) = self.fences.power().to_saved();
        let saved = PersistedState {
            incarnation_number: self.incarnation_number,
            has_left: self.membership.presence() == MemberPresence::Left
                && !mutant::is_active(Mutant::LeftUnwritten),
            admitted: matches!(
                self.membership.presence(),
                MemberPresence::Admitted | MemberPresence::AgentRestarting
            ) || (mutant::is_active(Mutant::LeftUnwritten)
                && self.heartbeat_sender.saved_state.admitted),
            cold_start_id: self.membership.cold_start_id(),
            electorate: self.electorate.voters().iter().copied().collect(),
            dead: self.electorate.deaths().to_vec(),
            isolated: self.electorate.isolated().collect(),
            isolated_with_digests: self.electorate.isolated_with_digests(),
            quarantined: self.lost_hosts.quarantined().iter().copied().collect(),
            firewall_blocks: self.wanted_firewall_blocks().collect(),
            cold_start_lock: self.cold_start.lock(),
            claims: self
                .workloads
                .local_phases()
                .keys()
                .copied()
                .filter(|_| !mutant::is_active(Mutant::ClaimsUnwritten))
                .collect(),
            unconfirmed_starts: self
                .workloads
                .local_phases()
                .iter()
                .filter(|(_, here)| **here != WorkloadPhase::Running)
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
            power_offs: offs,
            outside_control: self.workloads.outside_control(),
            disputed_workloads: self.workloads.disputed_workloads.iter().collect(),
            feeds_until: self.watchdog.feeds_until(),
            watchdog_paused: self.watchdog.is_paused() && !mutant::is_active(Mutant::PauseUnwritten),
            owed_power_ons: power_owed,
            watchdog_bounds: self.peers.watchdog_bounds().collect(),
            fences_before_boot: self.lost_hosts.fences_before_boot(),
            watchdog_outdated: self.watchdog.has_outdated_settings(),
            disarm_end: self.quorum.disarm_end(),
            lost_without_foreign_order: self.lost_without_foreign_order(),
            standby_promises: self.standby_promises(),
        };
        if saved != self.heartbeat_sender.saved_state {
            self.heartbeat_sender.saved_state = saved.clone();
            self.actions.push_back(EngineAction::SaveState(Box::new(saved)));
        }
    }
}
