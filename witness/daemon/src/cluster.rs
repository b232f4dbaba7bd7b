//! Answers the requests of one cluster.
//!
//! A request is *sealed*, that is, encrypted and authenticated with the cluster's witness key. This module
//! opens it, lets the cluster's [`Arbiter`] decide, and seals the answer. A cluster's state has a fixed size,
//! which depends on its number of hosts. The trait [`ServedCluster`] lets the caller treat all sizes alike.

use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
use palisade_proto::{
    Arbiter, ClockDrift, Duration, HostId, Incarnation, IncarnationId, Seq, Time, WitnessAnswer,
};

use crate::config::ClusterConfig;
use crate::drop_counters::DropReason;

/// A buffer for a sealed answer.
pub(crate) type Datagram = [u8; MAX_DATAGRAM];

/// A cluster of any size.
pub(crate) trait ServedCluster {
    fn name(&self) -> &str;

    /// Answers the `sealed` request that arrived on the topic of `host`. Writes the sealed answer to `out`,
    /// and returns its length.
    fn answer_request(
        &mut self,
        host: HostId,
        sealed: &[u8],
        now: Time,
        seq: Seq,
        out: &mut Datagram,
    ) -> Result<usize, DropReason>;

    /// Forgets all votes, and grants none for one lease period, as if the process had just started.
    fn restart(&mut self, now: Time);

    /// Records that the connection to the broker was down until `now`.
    fn note_reconnect(&mut self, now: Time);

    /// Returns the time by which all votes granted up to `now` have expired.
    fn grants_expire_at(&self, now: Time) -> Time;

    /// Grants no votes before `until`.
    fn stay_silent_until(&mut self, until: Time);
}

/// A cluster of up to `HOSTS` hosts. A host gets a new incarnation whenever it reboots or rejoins, and up to
/// `INCARNATIONS` of these are tracked at a time.
pub(crate) struct FixedSizeCluster<const HOSTS: usize, const INCARNATIONS: usize> {
    name: Box<str>,
    lease: Duration,
    drift: ClockDrift,
    start_id: IncarnationId,
    opener: Opener<HOSTS>,
    sealer: Sealer,
    arbiter: Arbiter<HOSTS, INCARNATIONS>,
}

impl<const HOSTS: usize, const INCARNATIONS: usize> FixedSizeCluster<HOSTS, INCARNATIONS> {
    pub(crate) fn new(
        config: ClusterConfig,
        start_id: IncarnationId,
        now: Time,
    ) -> Result<Self, KeyringError> {
        let ClusterConfig { name, keyring, lease, drift, max_hosts: _ } = config;
        let sealer = answer_sealer(&keyring, start_id)?;
        let opener = Opener::new(keyring, MessageKind::WitnessRequest);
        Ok(Self { name, lease, drift, start_id, opener, sealer, arbiter: Arbiter::new(now, lease, drift) })
    }

    /// Takes over the votes of `old`, which is the same cluster before a reload. If the lease period or the
    /// drift has changed, nothing is taken over, and the caller has to wait for the old votes to expire.
    pub(crate) fn inherit_state_from(&mut self, old: &mut Self) {
        if (self.lease, self.drift) == (old.lease, old.drift) {
            std::mem::swap(&mut self.arbiter, &mut old.arbiter);
        }
    }
}

fn answer_sealer(keyring: &Keyring, start_id: IncarnationId) -> Result<Sealer, KeyringError> {
    Sealer::new(keyring, MessageKind::WitnessAnswer, MessageSender::Witness, start_id)
}

impl<const HOSTS: usize, const INCARNATIONS: usize> ServedCluster for FixedSizeCluster<HOSTS, INCARNATIONS> {
    fn name(&self) -> &str {
        &self.name
    }

    fn answer_request(
        &mut self,
        host: HostId,
        sealed: &[u8],
        now: Time,
        seq: Seq,
        out: &mut Datagram,
    ) -> Result<usize, DropReason> {
        let mut message = [0; MAX_DATAGRAM];
        // SAFE-7: this fails unless the message is an authentic request for this cluster.
        let opened = self.opener.open(sealed, &mut message).map_err(DropReason::UnsealFailed)?;
        if opened.sender != MessageSender::Host(host) {
            return Err(DropReason::SenderTopicMismatch);
        }
        let from = Incarnation { host, id: opened.incarnation };
        let request =
            wire::decode_request(from, opened.seq, opened.message).map_err(DropReason::Undecodable)?;
        // SAFE-7: the arbiter ignores a replayed request.
        let verdict = self.arbiter.handle(&request, now).map_err(DropReason::Ignored)?;

        let answer = WitnessAnswer {
            witness_start_id: self.start_id.0,
            seq,
            requester: from,
            request_seq: request.seq,
            verdict,
        };
        let mut message = [0; MAX_MESSAGE];
        let len = wire::encode_answer(&answer, &mut message).map_err(|_| DropReason::AnswerSealFailed)?;
        let message = message.get(..len).ok_or(DropReason::AnswerSealFailed)?;
        self.sealer.seal(seq, message, out).map_err(|_| DropReason::AnswerSealFailed)
    }

    fn restart(&mut self, now: Time) {
        // After a reload, the arbiter may still be waiting for votes with a longer lease period to expire.
        let silent_until = self.arbiter.silent_until();
        self.arbiter = Arbiter::new(now, self.lease, self.drift);
        self.arbiter.stay_silent_until(silent_until);
    }

    fn note_reconnect(&mut self, now: Time) {
        self.arbiter.note_reconnect(now);
    }

    fn grants_expire_at(&self, now: Time) -> Time {
        self.arbiter.grants_expire_at(now)
    }

    fn stay_silent_until(&mut self, until: Time) {
        self.arbiter.stay_silent_until(until);
    }
}
