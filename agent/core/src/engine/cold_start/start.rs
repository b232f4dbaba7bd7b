//! How a cold start goes on: one host is chosen to decide, and it founds the electorate once every other host is with it, has left or
//! is confirmed off.

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::KNOWN_WORKLOADS_VERSION;
use palisade_proto::{ColdStartId, HostId, Incarnation, Seq, Time, mutant};

use super::{CONFIRMING_READINGS, ColdStartCommit, ColdStartHostState};
use crate::engine::Engine;
use crate::record::{self, AlarmCode};

impl Engine {
    pub(in crate::engine) fn run_cold_start(&mut self) {
        self.cold_start.next_consent_request = None;
        self.end_cold_alarms();
        self.apply_death_statements();
        self.report_pending_statements();
        if self.is_admitted() {
            return self.confirm_lost_members_off();
        }
        if self.membership.presence() != MemberPresence::Joining
            || self.exit_state.has_begun()
            || self.must_not_be_armed()
        {
            return;
        }
        self.release_lock();
        self.take_lock();
        if self.cold_start.lock.is_some_and(|lock| lock.decider == self.me) {
            self.decide();
        } else {
            self.cold_start.commit = None;
            self.cold_start.lock.into_iter().for_each(|lock| self.read_local_site_power(lock.decider.host));
        }
        if self.cold_start.commit.is_none() {
            self.cold_start.asking_witness_since = None;
        }
        self.power_off_silent_hosts();
    }

    /// The cold start no longer waits for a host that sends heartbeats, nor for any host once there is an electorate.
    fn end_cold_alarms(&mut self) {
        if !self.alarms.has_any() {
            return;
        }
        let waits = !self.is_admitted() && self.cold_start.lock.is_some();
        let cluster = std::sync::Arc::clone(&self.cluster);
        for host in cluster.hosts.iter().map(|host| host.id) {
            if !waits || self.heard_peers().any(|accepted| accepted.heartbeat.from.host == host) {
                self.alarms.clear(&mut self.actions, (host, AlarmCode::ColdStartWaits));
            }
        }
    }

    fn hears_admitted(&self) -> bool {
        self.heard_peers().any(|accepted| {
            matches!(accepted.heartbeat.presence, MemberPresence::Admitted | MemberPresence::AgentRestarting)
        })
    }

    /// Un-admitted hosts with the same configuration, linked with this one, by rising id.
    pub(super) fn linked_joining_hosts(&self) -> Vec<Incarnation> {
        let linked = self.heard_peers().map(|accepted| &accepted.heartbeat).filter(|heartbeat| {
            heartbeat.presence == MemberPresence::Joining
                && heartbeat.health != HealthClass::Failed
                && heartbeat.config_digest == self.config_digest
                && heartbeat.recently_heard.contains(self.me)
        });
        linked.map(|heartbeat| heartbeat.from).collect()
    }

    fn set_lock(&mut self, lock: Option<ColdStartId>, why: &str) {
        if self.cold_start.lock == lock {
            return;
        }
        let on = lock.map(|lock| self.named_incarnation(lock.decider));
        self.cold_start.lock = lock;
        self.cold_start.commit = None;
        self.cold_start.consent_until = None;
        self.cold_start.consent_requests.clear();
        self.cold_start.decider_gone_reason = None;
        self.has_unsent_changes = true;
        self.record(record::Lock { chosen_host: on, reason: why.to_owned() });
    }

    /// "1. An un-admitted host that hears no admitted host takes one lock (d, epoch): on itself (epoch = its next seq) if no
    /// linked un-admitted host has a lower index; else on the lowest linked one, d, once d's heartbeat says lock == (d, epoch).
    /// A self-locked host moves to a lower self-locked d that it is linked with, and drops its own lock when it hears an
    /// admitted host."
    fn take_lock(&mut self) {
        let mine = self.cold_start.lock.is_some_and(|lock| lock.decider == self.me);
        if self.hears_admitted() {
            if mine {
                self.set_lock(None, "a cluster member is reachable");
            }
            return;
        }
        if self.cold_start.lock.is_some() && !mine {
            return;
        }
        let lower: Vec<Incarnation> =
            self.linked_joining_hosts().into_iter().filter(|who| who.host < self.me.host).collect();
        let self_locked = |who: Incarnation| {
            self.heartbeat_of(who)
                .and_then(|heartbeat| heartbeat.cold_start_lock)
                .filter(|lock| lock.decider == who)
        };
        let offered = if mine {
            lower.iter().find_map(|who| self_locked(*who))
        } else {
            lower.first().and_then(|who| self_locked(*who))
        };
        match offered {
            Some(lock) => {
                self.set_lock(Some(lock), "the reachable host with the lowest id forms the cluster")
            }
            // A host that has not listened yet cannot know that no lower host is in reach.
            None if lower.is_empty() && !mine && self.heartbeat_sender.last_sent_at().is_some() => {
                self.set_lock(
                    Some(ColdStartId { decider: self.me, epoch: self.next_seq }),
                    "this host has the lowest id of the reachable hosts",
                );
            }
            None => {}
        }
    }

    /// "2. A lock on another host is released only when: d's heartbeat with seq >= epoch says another lock, or admitted with
    /// another found; or another incarnation of d's host is accepted; or d is in gossiped D; or d was silent for `boot_wait`
    /// (2 s) and a BMC read sent then says off."
    fn release_lock(&mut self) {
        let Some(lock) = self.cold_start.lock.filter(|lock| lock.decider != self.me) else { return };
        if mutant::is_active(Mutant::LockNeverReleased) {
            return;
        }
        if let Some(why) = self.cold_start.decider_gone_reason.take() {
            return self.set_lock(None, &why);
        }
        // No other host would ever release it: this host began under an id that was mistyped.
        if lock.decider.id == self.me.id && self.cluster.host(lock.decider.host).is_none() {
            return self.set_lock(None, "this host has a new `id` in the configuration");
        }
        if let Some(heartbeat) = self.heartbeat_of(lock.decider).filter(|heartbeat| {
            heartbeat.seq >= lock.epoch || mutant::is_active(Mutant::LockReleasedOnOldPacket)
        }) {
            let moved = match heartbeat.presence {
                MemberPresence::Admitted | MemberPresence::AgentRestarting => heartbeat.lineage != Some(lock),
                MemberPresence::Joining | MemberPresence::Left => heartbeat.cold_start_lock != Some(lock),
            };
            if moved {
                return self.set_lock(
                    None,
                    "the host that should form the cluster has ended this attempt to form it",
                );
            }
        }
        let host = lock.decider.host;
        if let Some(silent_from) = self.boot_wait_ended_at(host)
            && (mutant::is_active(Mutant::LockReleasedOnSilence)
                || self.poll_off_with_alarm(host, silent_from, CONFIRMING_READINGS))
        {
            self.set_lock(None, "the host that should form the cluster is confirmed off");
        }
    }

    /// When a host's silence became long enough to be read (boot_wait after its last packet, or after this process began).
    pub(super) fn boot_wait_ended_at(&mut self, host: HostId) -> Option<Time> {
        let last = self
            .last_accepted(host)
            .map_or(self.started_at, |accepted| accepted.received_at.max(self.started_at));
        let from = last.after(self.timing().boot_wait);
        if self.now >= from {
            Some(from)
        } else {
            self.wake_at(from);
            None
        }
    }

    /// "4. d commits when, in this order: every host of H is either linked and locked on (d, epoch), or says `left` in a
    /// heartbeat that echoes a seq d sent after that point and at most rejoin_hold ago [...], or silent for boot_wait; for each
    /// silent one a BMC read, sent after that point and at most rejoin_hold ago, says off; and then every locked host, still
    /// locked, has echoed a seq that d sent after the last of these answers."
    fn decide(&mut self) {
        let Some(lock) = self.cold_start.lock else { return };
        let Some(presentations) = self.everyone_presented(lock) else {
            self.cold_start.commit = None;
            return;
        };
        if !self.workloads.not_checked_yet().is_empty() || !self.is_host_idle() {
            return;
        }
        if self.is_single_host_with_witness() && !self.has_witness_consent() {
            return;
        }
        let commit = match self.cold_start.commit.clone() {
            Some(commit) if commit.host_states == presentations => commit,
            Some(_) | None => {
                self.has_unsent_changes = true;
                // "sent after that point": what was read or asked before counts no more.
                if !mutant::is_active(Mutant::OldReadingCounts) {
                    self.cold_start.power_readings.clear();
                }
                ColdStartCommit {
                    start_seq: self.next_seq,
                    started_at: self.now,
                    host_states: presentations,
                    confirm_seq: None,
                }
            }
        };
        self.cold_start.commit = Some(commit.clone());
        let answered = self.all_answered(&commit);
        let confirm = answered.then(|| commit.confirm_seq.unwrap_or(self.next_seq));
        self.has_unsent_changes |= confirm.is_some() && commit.confirm_seq.is_none();
        let commit = ColdStartCommit { confirm_seq: confirm, ..commit };
        self.cold_start.commit = Some(commit.clone());
        let Some(confirm) = confirm else { return };
        let locked: Vec<Incarnation> = commit
            .host_states
            .values()
            .filter_map(|presented| match presented {
                ColdStartHostState::Locked(who) => Some(*who),
                ColdStartHostState::Left(_) | ColdStartHostState::Silent => None,
            })
            .collect();
        let confirmed = locked.iter().all(|who| self.has_echoed(*who, confirm));
        if confirmed || mutant::is_active(Mutant::ColdStartUnconfirmed) {
            let silent =
                commit.host_states.iter().filter(|(_, presented)| **presented == ColdStartHostState::Silent);
            // Whom an operator confirmed dead somebody may be working on.
            let off = silent
                .map(|(host, _)| *host)
                .filter(|host| !self.cold_start.confirmed_dead_hosts.contains(host));
            for host in off.collect::<Vec<_>>() {
                self.note_off_proven(host, self.now);
                self.note_without_power(host);
            }
            let members: BTreeSet<Incarnation> = locked.into_iter().chain([self.me]).collect();
            let electorate = self.named_incarnations(&members);
            self.record(record::Founded { electorate });
            self.electorate.set_founding_members(members);
            self.membership.note_founded(lock);
            self.admit();
        }
    }

    fn everyone_presented(&mut self, lock: ColdStartId) -> Option<BTreeMap<HostId, ColdStartHostState>> {
        let linked = self.linked_joining_hosts();
        let hosts: Vec<HostId> =
            self.cluster.hosts.iter().map(|host| host.id).filter(|host| *host != self.me.host).collect();
        let hold = self.timing().rejoin_hold;
        let mut presentations = BTreeMap::new();
        for host in hosts {
            let accepted = self.last_accepted(host).map(|accepted| {
                (
                    Incarnation::clone(&accepted.heartbeat.from),
                    accepted.heartbeat.cold_start_lock,
                    accepted.heartbeat.presence,
                    accepted.received_at,
                )
            });
            let presented = match accepted {
                Some((from, theirs, MemberPresence::Joining, _))
                    if theirs == Some(lock) && linked.contains(&from) =>
                {
                    ColdStartHostState::Locked(from)
                }
                Some((from, _, MemberPresence::Left, at))
                    if (self.now < at.after(hold) || mutant::is_active(Mutant::OldLeftCounts))
                        && self.knows_all_workloads(from) =>
                {
                    ColdStartHostState::Left(from)
                }
                Some(_) | None => {
                    self.boot_wait_ended_at(host)?;
                    ColdStartHostState::Silent
                }
            };
            presentations.insert(host, presented);
        }
        Some(presentations)
    }

    /// SAFE-1: a host whose configuration lacks a workload has left without stopping it.
    fn knows_all_workloads(&self, who: Incarnation) -> bool {
        let said = self.heartbeat_of(who).filter(|said| {
            said.config_digest != self.config_digest && said.max_wire_version >= KNOWN_WORKLOADS_VERSION
        });
        said.is_none_or(|said| {
            self.cluster.workloads.iter().all(|workload| said.known_workloads.contains(workload.id))
        })
    }

    fn all_answered(&mut self, commit: &ColdStartCommit) -> bool {
        let (mut all, mut silent) = (true, Vec::new());
        for (host, presented) in &commit.host_states {
            let answered = match presented {
                ColdStartHostState::Locked(_) => true,
                ColdStartHostState::Left(who) => {
                    self.has_echoed(*who, commit.start_seq) || mutant::is_active(Mutant::OldLeftCounts)
                }
                ColdStartHostState::Silent if mutant::is_active(Mutant::ColdStartWithoutSilent) => true,
                ColdStartHostState::Silent => {
                    if !self.cold_start.confirmed_dead_hosts.contains(host)
                        || self.has_pending_statement(*host)
                    {
                        silent.push(*host);
                    }
                    true
                }
            };
            all &= answered;
        }
        self.try_confirm_hosts_off(&silent, commit.started_at) && all
    }

    fn has_echoed(&self, who: Incarnation, seq: Seq) -> bool {
        let echo = self.heartbeat_of(who).and_then(|heartbeat| heartbeat.echo_of(self.me.host));
        echo.is_some_and(|echo| echo.sender == self.me && echo.seq >= seq)
    }
}
