//! Chooses the host that forms the cluster in a cold start, and forms the cluster on that host.
//!
//! Hosts that hear no running cluster pick the one with the lowest id as their *decider*. Each of them takes
//! a *lock* on the decider, which is a promise to join no cluster but the one that it forms. A lock is
//! released only when that attempt is known to be over, so a host can never be counted in two new clusters.
//!
//! The decider forms the cluster in three steps:
//!
//! 1. It waits until every other configured host is locked on it, has left, or is silent.
//! 2. It collects fresh evidence that the hosts which have left are still out, and that the silent ones are
//!    off.
//! 3. It waits until each locked host has confirmed that it is still locked.
//!
//! A heartbeat *echoes* the sequence number of the last message that its sender received from us, which shows
//! that the heartbeat is newer than that message. The full rules are in `witness/proto/PROTOCOL.md`, "Cold
//! start".

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::KNOWN_WORKLOADS_VERSION;
use palisade_proto::{ColdStartId, HostId, Incarnation, Seq, Time};

use super::{CONFIRMING_READINGS, ColdStartHostState, FormationAttempt};
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::{self, AlarmCode};

impl Engine {
    /// Advances the cold start. The engine calls this after each input.
    pub(in crate::engine) fn run_cold_start(&mut self) {
        self.cold_start.next_consent_request = None;
        self.clear_resolved_cold_start_alarms();
        self.apply_death_statements();
        self.review_pending_statements();
        if self.is_admitted() {
            self.confirm_lost_members_off();
            return;
        }
        if self.membership.presence() != MemberPresence::Joining
            || self.exit_state.has_begun()
            || self.must_not_join()
        {
            return;
        }

        self.release_lock_if_attempt_is_over();
        self.choose_decider();
        match self.cold_start.lock {
            Some(lock) if lock.decider == self.me => self.try_form_cluster(lock),
            Some(lock) => {
                self.cold_start.attempt = None;
                self.read_local_site_power(lock.decider.host);
            }
            None => self.cold_start.attempt = None,
        }
        if self.cold_start.attempt.is_none() {
            self.cold_start.asking_witness_since = None;
        }
        self.power_off_silent_hosts();
    }

    /// Clears the alarm about waiting for a host once that host is heard, or the cold start is over.
    fn clear_resolved_cold_start_alarms(&mut self) {
        if !self.alarms.has_any() {
            return;
        }
        let is_in_cold_start = !self.is_admitted() && self.cold_start.lock.is_some();
        let hosts: Vec<HostId> = self.cluster.hosts.iter().map(|host| host.id).collect();
        for host in hosts {
            if !is_in_cold_start || self.heard_peers().any(|peer| peer.heartbeat.from.host == host) {
                self.alarms.clear(&mut self.actions, (host, AlarmCode::ColdStartWaits));
            }
        }
    }

    fn hears_running_cluster(&self) -> bool {
        self.heard_peers().any(|peer| {
            matches!(peer.heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting)
        })
    }

    /// Returns the hosts that could form a cluster with this one, in order of their ids. These are the
    /// joining hosts that are healthy, have our configuration, and hear us as we hear them.
    pub(super) fn linked_joining_hosts(&self) -> Vec<Incarnation> {
        self.heard_peers()
            .map(|peer| &peer.heartbeat)
            .filter(|heartbeat| {
                heartbeat.presence == MemberPresence::Joining
                    && heartbeat.health != HealthClass::Failed
                    && heartbeat.config_digest == self.config_digest
                    && heartbeat.recently_heard.contains(self.me)
            })
            .map(|heartbeat| heartbeat.from)
            .collect()
    }

    pub(super) fn other_configured_hosts(&self) -> Vec<HostId> {
        self.cluster.hosts.iter().map(|host| host.id).filter(|host| *host != self.me.host).collect()
    }

    /// Returns when `host` was last heard, or when this agent started if that is later.
    pub(super) fn host_silent_since(&self, host: HostId) -> Time {
        self.last_accepted(host).map_or(self.started_at, |last| last.received_at.max(self.started_at))
    }

    /// Returns the time at which the silence of `host` reached `boot_wait`, the time that a host gets to
    /// boot. If that time is still to come, this schedules a wakeup for it and returns `None`.
    pub(super) fn boot_wait_ended_at(&mut self, host: HostId) -> Option<Time> {
        let wait_end = self.host_silent_since(host).after(self.timing().boot_wait);
        if self.now < wait_end {
            self.wake_at(wait_end);
            return None;
        }
        Some(wait_end)
    }
}

// Taking and releasing the lock.
impl Engine {
    fn set_lock(&mut self, lock: Option<ColdStartId>, reason: &str) {
        if self.cold_start.lock == lock {
            return;
        }
        self.cold_start.lock = lock;
        self.cold_start.attempt = None;
        self.cold_start.consent_until = None;
        self.cold_start.consent_requests.clear();
        self.cold_start.decider_gone_reason = None;
        self.has_unsent_changes = true;

        let chosen_host = lock.map(|lock| self.named_incarnation(lock.decider));
        self.record(record::Lock { chosen_host, reason: reason.to_owned() });
    }

    /// Takes a lock on the connected host with the lowest id, which may be this one. A lock on another host
    /// is binding, but a decider gives way to a running cluster, or to another decider with a lower id.
    fn choose_decider(&mut self) {
        let is_decider = self.cold_start.lock.is_some_and(|lock| lock.decider == self.me);
        if self.hears_running_cluster() {
            if is_decider {
                self.set_lock(None, "a cluster member is reachable");
            }
            return;
        }
        if self.cold_start.lock.is_some() && !is_decider {
            return;
        }

        // We can lock on a host only after it has declared itself a decider. A host without a lock waits for
        // the host with the lowest id to do so. A host that is a decider itself gives way to any decider with
        // a lower id.
        let lower_hosts: Vec<Incarnation> =
            self.linked_joining_hosts().into_iter().filter(|peer| peer.host < self.me.host).collect();
        let lock_offered_by = |peer: &Incarnation| {
            self.heartbeat_of(*peer)?.cold_start_lock.filter(|lock| lock.decider == *peer)
        };
        let offered_lock = if is_decider {
            lower_hosts.iter().find_map(lock_offered_by)
        } else {
            lower_hosts.first().and_then(lock_offered_by)
        };

        // Before it has sent a heartbeat, this host cannot know that no host with a lower id is reachable.
        let has_sent_heartbeat = self.heartbeat_sender.last_sent_at().is_some();
        if offered_lock.is_some() {
            self.set_lock(offered_lock, "the reachable host with the lowest id forms the cluster");
        } else if lower_hosts.is_empty() && !is_decider && has_sent_heartbeat {
            let own_lock = ColdStartId { decider: self.me, epoch: self.next_seq };
            self.set_lock(Some(own_lock), "this host has the lowest id of the reachable hosts");
        }
    }

    /// Releases a lock on another host if that host has restarted, has died, has abandoned its attempt or is
    /// off. Mere silence is not enough, because the decider may already have formed a cluster that includes
    /// us.
    fn release_lock_if_attempt_is_over(&mut self) {
        let Some(lock) = self.cold_start.lock else { return };
        if lock.decider == self.me || mutant::is_active(Mutant::NeverReleaseColdStartLock) {
            return;
        }

        if let Some(reason) = self.cold_start.decider_gone_reason.take() {
            self.set_lock(None, &reason);
        } else if lock.decider.id == self.me.id && self.cluster.host(lock.decider.host).is_none() {
            // The lock is on this very host, under a host id that has since been corrected in the
            // configuration.
            self.set_lock(None, "this host has a new `id` in the configuration");
        } else if self.has_decider_abandoned(lock) {
            self.set_lock(None, "the host that should form the cluster has ended this attempt to form it");
        } else if let Some(silent_since) = self.boot_wait_ended_at(lock.decider.host)
            && (mutant::is_active(Mutant::ReleaseColdStartLockOnSilence)
                || self.poll_power_off_with_alarm(lock.decider.host, silent_since, CONFIRMING_READINGS))
        {
            self.set_lock(None, "the host that should form the cluster is confirmed off");
        }
    }

    /// Whether the decider reports that it has dropped `lock`, or that it belongs to a cluster from another
    /// cold start.
    fn has_decider_abandoned(&self, lock: ColdStartId) -> bool {
        let Some(heartbeat) = self.heartbeat_of(lock.decider) else { return false };
        let predates_lock = heartbeat.seq < lock.epoch;
        if predates_lock && !mutant::is_active(Mutant::ReleaseColdStartLockOnOldPacket) {
            return false;
        }
        match heartbeat.presence {
            MemberPresence::Admitted | MemberPresence::AgentRestarting => heartbeat.lineage != Some(lock),
            MemberPresence::Joining | MemberPresence::Left => heartbeat.cold_start_lock != Some(lock),
        }
    }
}

// Forming the cluster on the decider.
impl Engine {
    fn try_form_cluster(&mut self, lock: ColdStartId) {
        // Step 1: every other host is locked on us, has left or is silent.
        let Some(host_states) = self.classify_other_hosts(lock) else {
            self.cold_start.attempt = None;
            return;
        };
        // This host must not form a cluster while any workload may still be running on it.
        if !self.workloads.not_checked_yet().is_empty() || !self.is_host_idle() {
            return;
        }
        if self.is_single_host_with_witness() && !self.has_witness_consent() {
            return;
        }
        let mut attempt = self.resume_or_restart_attempt(host_states);

        // Step 2: fresh evidence shows that the hosts which have left or are silent are not running another
        // cluster.
        if !self.try_confirm_absent_hosts(&attempt) {
            attempt.confirm_seq = None;
        } else if attempt.confirm_seq.is_none() {
            attempt.confirm_seq = Some(self.next_seq);
            self.has_unsent_changes = true;
        }
        self.cold_start.attempt = Some(attempt.clone());
        let Some(confirm_seq) = attempt.confirm_seq else { return };

        // Step 3: every locked host was still locked after that evidence was complete.
        let have_all_confirmed = locked_hosts(&attempt).all(|peer| self.has_peer_echoed(peer, confirm_seq));
        if have_all_confirmed || mutant::is_active(Mutant::SkipColdStartConfirmation) {
            self.form_cluster(lock, &attempt);
        }
    }

    /// Returns the state of every other host, or `None` if some host has neither locked on us nor left, and
    /// has not been silent for long enough.
    fn classify_other_hosts(&mut self, lock: ColdStartId) -> Option<BTreeMap<HostId, ColdStartHostState>> {
        let linked_hosts = self.linked_joining_hosts();
        let mut host_states = BTreeMap::new();
        for host in self.other_configured_hosts() {
            let state = match self.announced_cold_start_state(host, lock, &linked_hosts) {
                Some(state) => state,
                None if self.boot_wait_ended_at(host).is_some() => ColdStartHostState::Silent,
                None => return None,
            };
            host_states.insert(host, state);
        }
        Some(host_states)
    }

    /// Returns `Locked` or `Left` if the last heartbeat of `host` shows that, and can be relied on.
    fn announced_cold_start_state(
        &self,
        host: HostId,
        lock: ColdStartId,
        linked_hosts: &[Incarnation],
    ) -> Option<ColdStartHostState> {
        let last = self.last_accepted(host)?;
        let sender = last.heartbeat.from;
        let has_our_lock = last.heartbeat.cold_start_lock == Some(lock);
        // A host that has left can rejoin after `rejoin_hold`, so an older announcement proves nothing.
        let is_recent = self.now < last.received_at.after(self.timing().rejoin_hold)
            || mutant::is_active(Mutant::AcceptOutdatedLeaveInColdStart);
        match last.heartbeat.presence {
            MemberPresence::Joining if has_our_lock && linked_hosts.contains(&sender) => {
                Some(ColdStartHostState::Locked(sender))
            }
            MemberPresence::Left if is_recent && self.knows_all_workloads(sender) => {
                Some(ColdStartHostState::Left(sender))
            }
            MemberPresence::Joining
            | MemberPresence::Left
            | MemberPresence::Admitted
            | MemberPresence::AgentRestarting => None,
        }
    }

    /// SAFE-1: whether the configuration of `peer` contains all of our workloads. A host that leaves stops
    /// only the workloads that it knows, so a workload that is missing from its configuration might still be
    /// running there.
    fn knows_all_workloads(&self, peer: Incarnation) -> bool {
        let Some(heartbeat) = self.heartbeat_of(peer) else { return true };
        // A peer lists its workloads only if its configuration differs, and an older agent never does.
        let lists_workloads = heartbeat.config_digest != self.config_digest
            && heartbeat.max_wire_version >= KNOWN_WORKLOADS_VERSION;
        !lists_workloads
            || self.cluster.workloads.iter().all(|workload| heartbeat.known_workloads.contains(workload.id))
    }

    /// Returns the current attempt to form the cluster. If the state of any host has changed, a new attempt
    /// begins.
    fn resume_or_restart_attempt(
        &mut self,
        host_states: BTreeMap<HostId, ColdStartHostState>,
    ) -> FormationAttempt {
        if let Some(attempt) = &self.cold_start.attempt
            && attempt.host_states == host_states
        {
            return attempt.clone();
        }

        self.has_unsent_changes = true;
        // Readings from before this attempt do not count.
        if !mutant::is_active(Mutant::AcceptOutdatedReadingInColdStart) {
            self.cold_start.power_readings.clear();
        }
        let attempt = FormationAttempt {
            start_seq: self.next_seq,
            started_at: self.now,
            host_states,
            confirm_seq: None,
        };
        self.cold_start.attempt = Some(attempt.clone());
        attempt
    }

    /// Returns whether each host that has left has said so again during this attempt, and each silent host is
    /// confirmed to be off. This also takes the next step towards that confirmation.
    fn try_confirm_absent_hosts(&mut self, attempt: &FormationAttempt) -> bool {
        let mut are_departures_confirmed = true;
        let mut hosts_to_confirm_off = Vec::new();
        for (&host, state) in &attempt.host_states {
            match state {
                ColdStartHostState::Locked(_) => {}
                ColdStartHostState::Left(peer) => {
                    are_departures_confirmed &= self.has_peer_echoed(*peer, attempt.start_seq)
                        || mutant::is_active(Mutant::AcceptOutdatedLeaveInColdStart);
                }
                ColdStartHostState::Silent if mutant::is_active(Mutant::AssumeSilentHostsOffInColdStart) => {}
                ColdStartHostState::Silent => {
                    let is_confirmed_by_operator = self.cold_start.confirmed_dead_hosts.contains(&host)
                        && !self.has_pending_statement(host);
                    if !is_confirmed_by_operator {
                        hosts_to_confirm_off.push(host);
                    }
                }
            }
        }
        let are_silent_hosts_off = self.try_confirm_hosts_off(&hosts_to_confirm_off, attempt.started_at);
        are_silent_hosts_off && are_departures_confirmed
    }

    fn form_cluster(&mut self, lock: ColdStartId, attempt: &FormationAttempt) {
        // The hosts that are off can be powered on now, except for those that an operator has confirmed dead
        // and may be working on.
        for (&host, state) in &attempt.host_states {
            if *state != ColdStartHostState::Silent {
                continue;
            }
            self.note_paths_may_be_closed(host);
            if !self.cold_start.confirmed_dead_hosts.contains(&host) {
                self.note_host_proven_off(host, self.now);
                self.power_on_when_mains_return(host);
            }
        }

        let members: BTreeSet<Incarnation> = locked_hosts(attempt).chain([self.me]).collect();
        self.record(record::Founded { electorate: self.named_incarnations(&members) });
        self.electorate.set_founding_members(members);
        self.membership.note_founded(lock);
        self.admit();
    }

    fn has_peer_echoed(&self, peer: Incarnation, seq: Seq) -> bool {
        self.heartbeat_of(peer).is_some_and(|heartbeat| echoes_seq(heartbeat, self.me, seq))
    }
}

fn locked_hosts(attempt: &FormationAttempt) -> impl Iterator<Item = Incarnation> {
    attempt.host_states.values().filter_map(|state| match state {
        ColdStartHostState::Locked(peer) => Some(*peer),
        ColdStartHostState::Left(_) | ColdStartHostState::Silent => None,
    })
}
