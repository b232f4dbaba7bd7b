//! Lets a primary go on without a silent standby that cannot be proven dead (PROTOCOL, "A standby that stays
//! silent").
//!
//! The standby promises to stop counting its own replica as complete after `standby_timeout` without a
//! quorum. While the primary has a quorum without the standby, the standby has none (S1). So after that time
//! the standby no longer takes over, although it has never heard that it was left out (SAFE-13).

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::SyncSet;
use palisade_proto::{Duration, Incarnation, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::LocalReplica;
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::persisted::StandbyPromise;
use palisade_config::PartKind;

/// How many times a promise is renewed within its timeout. Each renewal writes the state file.
const RENEWALS_PER_TIMEOUT: u64 = 8;

/// A standby's promise, with the progress of renewing or relaxing it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StandbyPromiseState {
    saved: StandbyPromise,
    /// For an expired promise, the seq of one of this host's messages and a time before it was sent. Evidence
    /// that answers this message renews the promise as of that time.
    question: Option<(Seq, Time)>,
    /// If the configuration now has a longer timeout or none, the seq of the first message that announced it,
    /// and the new timeout.
    relaxed: Option<(Seq, Option<Duration>)>,
}

/// A standby that the primary has removed from its sync set, and that has not confirmed the removal.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SilentStandby {
    since: Time,
    /// The timeout that the standby has promised.
    timeout: Duration,
}

impl StandbyPromiseState {
    pub(super) fn new(saved: StandbyPromise) -> Self {
        Self { saved, question: None, relaxed: None }
    }

    fn has_expired(&self, now: Time) -> bool {
        now >= self.saved.renewed_at.after(self.saved.timeout)
            && !mutant::is_active(Mutant::StandbyNeverExpires)
    }
}

impl Engine {
    fn configured_standby_timeout(&self, id: WorkloadId) -> Option<Duration> {
        self.cluster.workload(id)?.parts.iter().find_map(|part| {
            if let PartKind::Postgres(database) = &part.kind { database.standby_timeout } else { None }
        })
    }

    fn promise(&self, id: WorkloadId) -> Option<&StandbyPromiseState> {
        self.workloads.replicas.get(&id)?.standby_promise.as_ref()
    }

    fn promise_mut(&mut self, id: WorkloadId) -> Option<&mut StandbyPromiseState> {
        self.workloads.replicas.get_mut(&id)?.standby_promise.as_mut()
    }

    /// The timeout for this host's notice. The host obeys this one or a shorter one.
    pub(super) fn promised_standby_timeout(&self, id: WorkloadId) -> Option<Duration> {
        Some(self.configured_standby_timeout(id)?.max(self.promise(id)?.saved.timeout))
    }

    /// Returns the promises for the state file, which is written before the heartbeat that announces a
    /// promise.
    pub(in crate::engine) fn standby_promises(&self) -> Vec<(WorkloadId, StandbyPromise)> {
        let replicas = self.workloads.replicas.iter();
        replicas
            .filter_map(|(id, replica)| Some((*id, replica.standby_promise.as_ref()?.saved.clone())))
            .collect()
    }

    /// SAFE-13: whether a primary may have gone on without this replica, although the sync set that this
    /// incarnation knows names it.
    pub(super) fn has_expired_as_standby(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        replica.standby_promise.as_ref().is_some_and(|promise| promise.has_expired(self.now))
            && replica.known_sync_set.written_by != Some(self.me)
            && replica.known_sync_set.complete_replicas.contains(&self.me)
    }

    /// Whether the earlier votes of the witness could let a replica on this host count again.
    pub(in crate::engine) fn has_expired_standby(&self) -> bool {
        let may_be_renewed = |id: WorkloadId| {
            self.promise(id).is_some_and(|promise| promise.saved.voters == *self.electorate.voters())
        };
        self.workloads.replicas.keys().any(|id| self.has_expired_as_standby(*id) && may_be_renewed(*id))
    }

    /// The sync set for this host's notice. An expired standby leaves itself out, so that no third host
    /// counts it either.
    pub(super) fn reported_sync_set(&self, id: WorkloadId, replica: &LocalReplica) -> SyncSet {
        let mut sync_set = replica.known_sync_set.clone();
        if self.has_expired_as_standby(id) {
            sync_set.complete_replicas.retain(|member| *member != self.me);
        }
        sync_set
    }

    pub(super) fn run_standby_promises(&mut self) {
        let uses_promise =
            |id: &WorkloadId| self.promise(*id).is_some() || self.configured_standby_timeout(*id).is_some();
        let ids: Vec<WorkloadId> = self.workloads.replicas.keys().copied().filter(uses_promise).collect();
        for id in ids {
            self.renew_expired_promise(id);
            self.renew_promise_by_quorum(id);
            self.follow_configured_timeout(id);
        }
    }

    fn renew_promise_by_quorum(&mut self, id: WorkloadId) {
        let Some(promise) = self.promise(id) else { return };
        if promise.has_expired(self.now) || !self.is_quorate(self.now) {
            return;
        }
        let StandbyPromise { timeout, renewed_at, .. } = promise.saved;
        let is_due = self.now >= renewed_at.after(Duration(timeout.0 / RENEWALS_PER_TIMEOUT));
        if is_due || promise.saved.voters != *self.electorate.voters() {
            let saved =
                StandbyPromise { timeout, renewed_at: self.now, voters: self.electorate.voters().clone() };
            if let Some(promise) = self.promise_mut(id) {
                promise.saved = saved;
            }
        }
    }

    /// An expired promise is renewed when the primary or the voters show that no primary has gone on without
    /// this replica.
    fn renew_expired_promise(&mut self, id: WorkloadId) {
        let now = self.now;
        let Some(promise) = self.promise(id).filter(|promise| promise.has_expired(now)) else { return };
        // The answer to an old question would renew the promise for too short a time.
        let lifetime = Duration(promise.saved.timeout.0 / 2);
        let question = promise.question.filter(|(_, asked_at)| now < asked_at.after(lifetime));
        let (seq, asked_at) = question.unwrap_or((self.next_seq, now));
        let StandbyPromise { renewed_at, voters, .. } = &promise.saved;
        let by_voters = self.voters_rule_out_other_quorum(voters, seq, |heard| heard.since(*renewed_at));
        let by_primary = self.primary_confirms_sync_set(id, seq);
        let Some(promise) = self.promise_mut(id) else { return };
        if by_voters || by_primary {
            promise.saved.renewed_at = asked_at;
            promise.question = None;
            if !by_voters {
                promise.saved.voters.clear();
            }
            self.has_unsent_changes = true;
        } else {
            promise.question = Some((seq, asked_at));
        }
    }

    /// Whether the writer of the newest sync set still had that sync set after it had received the message
    /// `seq`.
    fn primary_confirms_sync_set(&self, id: WorkloadId, seq: Seq) -> bool {
        let Some(known) = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set) else {
            return false;
        };
        // No other host becomes the primary without the answer of this one.
        if known.written_by == Some(self.me) {
            return true;
        }
        let Some(heartbeat) = known.written_by.and_then(|writer| self.heartbeat_of(writer)) else {
            return false;
        };
        (echoes_seq(heartbeat, self.me, seq) || mutant::is_active(Mutant::StandbyTrustsOldHeartbeat))
            && self.electorate.is_living_voter(heartbeat.from)
            && self.has_current_replica_notices(id)
            && self.last_replica_notice(heartbeat, id).is_some_and(|notice| notice.sync_set == *known)
    }

    /// Applies a changed `standby_timeout`. A shorter timeout applies at once. A longer one, or none, applies
    /// only when every member with a replica has heard of it.
    fn follow_configured_timeout(&mut self, id: WorkloadId) {
        let configured = self.configured_standby_timeout(id);
        let now = self.now;
        let next_seq = self.next_seq;
        let is_announced =
            self.promise(id).and_then(|promise| promise.relaxed).is_some_and(|(seq, timeout)| {
                let has_heard =
                    |member| self.heartbeat_of(member).is_some_and(|last| echoes_seq(last, self.me, seq));
                timeout == configured && self.other_replica_holders(id).all(|(member, _)| has_heard(member))
            });
        let may_relax = is_announced && self.promise(id).is_some_and(|promise| !promise.has_expired(now));
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        match (&mut replica.standby_promise, configured) {
            (None, None) => {}
            (None, Some(timeout)) => {
                let saved =
                    StandbyPromise { timeout, renewed_at: now, voters: std::collections::BTreeSet::new() };
                replica.standby_promise = Some(StandbyPromiseState::new(saved));
            }
            (Some(promise), Some(timeout)) if timeout <= promise.saved.timeout || may_relax => {
                promise.saved.timeout = timeout;
                promise.relaxed = None;
            }
            (Some(_), None) if may_relax => replica.standby_promise = None,
            (Some(promise), _) => {
                if promise.relaxed.is_none_or(|(_, timeout)| timeout != configured) {
                    promise.relaxed = Some((next_seq, configured));
                }
            }
        }
    }

    /// Notes since when each standby has been left out and silent, with its promise unchanged.
    pub(super) fn watch_silent_standbys(&mut self, id: WorkloadId) {
        let silent: Vec<(Incarnation, Duration)> = self
            .members_unaware_of_sync_set(id)
            .filter_map(|member| Some((member, self.reliable_promised_timeout(id, member)?)))
            .collect();
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        replica.silent_standbys.retain(|member, silence| silent.contains(&(*member, silence.timeout)));
        for (member, timeout) in silent {
            replica.silent_standbys.entry(member).or_insert(SilentStandby { since: self.now, timeout });
        }
    }

    /// The timeout that a member has promised, if this primary may rely on it.
    fn reliable_promised_timeout(&self, id: WorkloadId, member: Incarnation) -> Option<Duration> {
        let configured = self.configured_standby_timeout(id)?;
        let replica = self.workloads.replicas.get(&id)?;
        // The promise is only about `complete_replicas`. A silent successor could still take over with a
        // loss.
        let is_successor_status_unchanged = replica.known_sync_set.successors.contains(member.host)
            == replica.stored_sync_set.successors.contains(member.host);
        if replica.known_sync_set.complete_replicas.contains(&member)
            || self.quorum.view().contains(&member)
            || replica.has_failed_disk()
            || !is_successor_status_unchanged
        {
            return None;
        }
        if mutant::is_active(Mutant::StandbyUnpromised) {
            return Some(configured);
        }
        Some(self.last_replica_notice(self.heartbeat_of(member)?, id)?.standby_timeout?.max(configured))
    }

    /// Returns how long this primary needs a quorum without the silent standby before it goes on, or `None`
    /// if it has to wait for proof that the standby is dead.
    pub(super) fn silent_standby_timeout(&self, id: WorkloadId, member: Incarnation) -> Option<Duration> {
        if !self.is_quorate(self.now) {
            return None;
        }
        let silence = self.workloads.replicas.get(&id)?.silent_standbys.get(&member)?;
        Some(silence.timeout.max(self.timing().fence_delay))
    }

    /// SAFE-13: whether each member that has not confirmed this primary's sync set has expired as a standby.
    pub(super) fn have_unaware_members_expired(&self, id: WorkloadId) -> bool {
        self.members_unaware_of_sync_set(id)
            .all(|member| self.standby_expires_at(id, member).is_some_and(|expiry| self.now > expiry))
    }

    fn standby_expires_at(&self, id: WorkloadId, member: Incarnation) -> Option<Time> {
        let silence = self.workloads.replicas.get(&id)?.silent_standbys.get(&member)?;
        let start = silence.since.max(self.quorum.held_since()?).max(self.quorum.outside_since(member)?);
        Some(start.after(self.timing().clock_drift.add_margin(self.silent_standby_timeout(id, member)?)))
    }
}
