//! Lets a primary resume its writes when a standby is silent and cannot be proven dead.
//!
//! The *sync set* lists the replicas that have every acknowledged write, and any host in that list may take
//! over. So the primary normally keeps waiting for a standby until the standby has confirmed its removal from
//! the list, or is proven dead.
//!
//! With the setting `standby_timeout`, each standby makes a *promise*: after that much time without quorum,
//! it *expires*, and no longer considers itself in sync. While the primary has quorum without the standby,
//! the standby cannot have quorum. So once the primary has had quorum without the standby for the whole
//! timeout, it knows that the standby will not take over, and can stop waiting for it (SAFE-13).
//!
//! Having quorum renews a promise that has not expired. See `witness/proto/PROTOCOL.md`, "A standby that
//! stays silent", for the full rules.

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

/// A standby's promise, and any pending request to renew the promise or to *relax* it (raise or remove its
/// timeout).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StandbyPromiseState {
    saved: StandbyPromise,
    /// Set while an expired promise is waiting to be renewed: the sequence number of one of this host's
    /// messages, and a time just before that message was sent. If a reply to that message shows that the
    /// replica is still in sync, the promise counts as renewed at that time.
    #[serde(rename = "question")]
    renewal_request: Option<(Seq, Time)>,
    /// Set while the timeout is being raised or removed: the sequence number of the first message that
    /// announced the change, and the new timeout.
    #[serde(rename = "relaxed")]
    pending_relaxation: Option<(Seq, Option<Duration>)>,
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
        Self { saved, renewal_request: None, pending_relaxation: None }
    }

    fn has_expired(&self, now: Time) -> bool {
        now >= self.saved.renewed_at.after(self.saved.timeout)
            && !mutant::is_active(Mutant::NeverExpireStandby)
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

    /// Returns the timeout to announce in heartbeats. This is never shorter than the timeout that this host
    /// actually applies.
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

    /// SAFE-13: whether this host is a standby whose promise has expired. The primary may then have dropped
    /// it, even though the last sync set that this host has received still lists it.
    pub(super) fn has_expired_as_standby(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        replica.standby_promise.as_ref().is_some_and(|promise| promise.has_expired(self.now))
            && replica.known_sync_set.written_by != Some(self.me)
            && replica.known_sync_set.complete_replicas.contains(&self.me)
    }

    /// Whether this host has an expired promise that could be renewed by showing that no quorum has existed
    /// without this host. If so, it is worth asking the witness (the external tie-breaker) for its past
    /// votes.
    pub(in crate::engine) fn has_expired_standby(&self) -> bool {
        let may_be_renewed = |id: WorkloadId| {
            self.promise(id).is_some_and(|promise| promise.saved.voters == *self.electorate.voters())
        };
        self.workloads.replicas.keys().any(|id| self.has_expired_as_standby(*id) && may_be_renewed(*id))
    }

    /// Returns the sync set to report in heartbeats. An expired standby omits itself, so that other hosts do
    /// not consider it in sync either.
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
            self.apply_configured_timeout(id);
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

    /// Renews an expired promise if there is evidence that this replica is still in sync. Either the primary
    /// confirms that the sync set is unchanged, or the voters confirm that no quorum has existed without this
    /// host.
    fn renew_expired_promise(&mut self, id: WorkloadId) {
        let now = self.now;
        let Some(promise) = self.promise(id).filter(|promise| promise.has_expired(now)) else { return };
        // A renewal is backdated to the time of the request. An old request is therefore replaced, or the
        // renewed promise would expire again almost at once.
        let max_request_age = Duration(promise.saved.timeout.0 / 2);
        let renewal_request =
            promise.renewal_request.filter(|(_, requested_at)| now < requested_at.after(max_request_age));
        let (seq, requested_at) = renewal_request.unwrap_or((self.next_seq, now));
        let StandbyPromise { renewed_at, voters, .. } = &promise.saved;
        let is_confirmed_by_voters =
            self.voters_rule_out_other_quorum(voters, seq, |heard| heard.since(*renewed_at));
        let is_confirmed_by_primary = self.primary_confirms_sync_set(id, seq);
        let Some(promise) = self.promise_mut(id) else { return };
        if is_confirmed_by_voters || is_confirmed_by_primary {
            promise.saved.renewed_at = requested_at;
            promise.renewal_request = None;
            if !is_confirmed_by_voters {
                promise.saved.voters.clear();
            }
            self.has_unsent_changes = true;
        } else {
            promise.renewal_request = Some((seq, requested_at));
        }
    }

    /// Whether the primary has reported the same sync set as this host has, after it received this host's
    /// message `seq`.
    fn primary_confirms_sync_set(&self, id: WorkloadId, seq: Seq) -> bool {
        let Some(known) = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set) else {
            return false;
        };
        // If this host wrote the sync set itself, no other host can have replaced it without this host's
        // confirmation.
        if known.written_by == Some(self.me) {
            return true;
        }
        let Some(heartbeat) = known.written_by.and_then(|writer| self.heartbeat_of(writer)) else {
            return false;
        };
        (echoes_seq(heartbeat, self.me, seq) || mutant::is_active(Mutant::RenewStandbyOnOldHeartbeat))
            && self.electorate.is_living_voter(heartbeat.from)
            && self.has_current_replica_notices(id)
            && self.last_replica_notice(heartbeat, id).is_some_and(|notice| notice.sync_set == *known)
    }

    /// Applies a changed `standby_timeout`. A shorter timeout applies at once. A longer one, or none, applies
    /// only when every member with a replica has heard of it.
    fn apply_configured_timeout(&mut self, id: WorkloadId) {
        let configured = self.configured_standby_timeout(id);
        let now = self.now;
        let next_seq = self.next_seq;
        let is_announced =
            self.promise(id).and_then(|promise| promise.pending_relaxation).is_some_and(|(seq, timeout)| {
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
                promise.pending_relaxation = None;
            }
            (Some(_), None) if may_relax => replica.standby_promise = None,
            (Some(promise), _) => {
                if promise.pending_relaxation.is_none_or(|(_, timeout)| timeout != configured) {
                    promise.pending_relaxation = Some((next_seq, configured));
                }
            }
        }
    }

    /// Tracks how long each removed standby has been silent. The timer restarts if the standby's promised
    /// timeout changes.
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

    /// Returns the timeout that a member has promised, if this primary may rely on it.
    fn reliable_promised_timeout(&self, id: WorkloadId, member: Incarnation) -> Option<Duration> {
        let configured = self.configured_standby_timeout(id)?;
        let replica = self.workloads.replicas.get(&id)?;
        // The promise does not cover the list of *successors*, the hosts that may take over despite missing
        // writes. A change to the member's entry in that list therefore needs the member's confirmation.
        let is_successor_status_unchanged = replica.known_sync_set.successors.contains(member.host)
            == replica.stored_sync_set.successors.contains(member.host);
        if replica.known_sync_set.complete_replicas.contains(&member)
            || self.quorum.view().contains(&member)
            || replica.has_failed_disk()
            || !is_successor_status_unchanged
        {
            return None;
        }
        if mutant::is_active(Mutant::AssumeUnannouncedStandbyTimeout) {
            return Some(configured);
        }
        Some(self.last_replica_notice(self.heartbeat_of(member)?, id)?.standby_timeout?.max(configured))
    }

    /// Returns how long this primary needs a quorum without the silent standby before it drops that standby,
    /// or `None` if it has to wait for proof that the standby is dead.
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

    /// Returns the time after which the promise of the silent standby `member` has certainly expired.
    fn standby_expires_at(&self, id: WorkloadId, member: Incarnation) -> Option<Time> {
        let silence = self.workloads.replicas.get(&id)?.silent_standbys.get(&member)?;
        let start = silence.since.max(self.quorum.held_since()?).max(self.quorum.outside_since(member)?);
        Some(start.after(self.timing().clock_drift.add_margin(self.silent_standby_timeout(id, member)?)))
    }
}
