//! One cluster as the witness knows it: its keys, its arbiter, and the way from a sealed ask to a sealed answer.

use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
use palisade_proto::{
    Arbiter, ClockDrift, Duration, HostId, Incarnation, IncarnationId, Seq, Time, WitnessAnswer,
};

use crate::config::ClusterConfig;
use crate::drop_counters::DropReason;

/// A sealed answer.
pub(crate) type Datagram = [u8; MAX_DATAGRAM];

/// One cluster, whatever its size class.
pub(crate) trait ServedCluster {
    fn name(&self) -> &str;

    /// Answers the `sealed` ask that came on the topic of `host`; how many bytes of `out` are the answer.
    fn answer_request(
        &mut self,
        host: HostId,
        sealed: &[u8],
        now: Time,
        seq: Seq,
        out: &mut Datagram,
    ) -> Result<usize, DropReason>;

    /// The witness starts, or starts anew after a sleep: silent, with no memory.
    fn start(&mut self, now: Time);

    /// The connection was interrupted until now.
    fn note_reconnect(&mut self, now: Time);

    /// When nothing binds any more that was granted until `now`.
    fn grants_expire_at(&self, now: Time) -> Time;

    /// Grants nothing before `until`.
    fn stay_silent_until(&mut self, until: Time);
}

/// A cluster of up to `HOSTS` hosts, which remembers `LIVES` incarnations at once. Its memory is all in here.
pub(crate) struct FixedSizeCluster<const HOSTS: usize, const LIVES: usize> {
    name: Box<str>,
    lease: Duration,
    drift: ClockDrift,
    start: IncarnationId,
    opener: Opener<HOSTS>,
    sealer: Sealer,
    arbiter: Arbiter<HOSTS, LIVES>,
}

impl<const HOSTS: usize, const LIVES: usize> FixedSizeCluster<HOSTS, LIVES> {
    pub(crate) fn new(config: ClusterConfig, start: IncarnationId, now: Time) -> Result<Self, KeyringError> {
        let ClusterConfig { name, keyring, lease, drift, max_hosts: _ } = config;
        let sealer = answers(&keyring, start)?;
        let opener = Opener::new(keyring, MessageKind::WitnessRequest);
        Ok(Self { name, lease, drift, start, opener, sealer, arbiter: Arbiter::new(now, lease, drift) })
    }

    /// Goes on with what `old`, the same cluster before a reload, has granted and heard. With another lease or drift it does not:
    /// what was granted by the old ones is then waited out in silence.
    pub(crate) fn inherit_state_from(&mut self, old: &mut Self) {
        if (self.lease, self.drift) == (old.lease, old.drift) {
            std::mem::swap(&mut self.arbiter, &mut old.arbiter);
        }
    }
}

fn answers(keyring: &Keyring, start: IncarnationId) -> Result<Sealer, KeyringError> {
    Sealer::new(keyring, MessageKind::WitnessAnswer, MessageSender::Witness, start)
}

impl<const HOSTS: usize, const LIVES: usize> ServedCluster for FixedSizeCluster<HOSTS, LIVES> {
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
        // SAFE-7: authentic, for this cluster, and an ask.
        let opened = self.opener.open(sealed, &mut message).map_err(DropReason::UnsealFailed)?;
        if opened.sender != MessageSender::Host(host) {
            return Err(DropReason::SenderTopicMismatch);
        }
        let from = Incarnation { host, id: opened.incarnation };
        let ask = wire::decode_request(from, opened.seq, opened.message).map_err(DropReason::Undecodable)?;
        // SAFE-7: fresh; the arbiter ignores what is not.
        let verdict = self.arbiter.handle(&ask, now).map_err(DropReason::Ignored)?;

        let answer = WitnessAnswer {
            witness_start_id: self.start.0,
            seq,
            requester: from,
            request_seq: ask.seq,
            verdict,
        };
        let mut message = [0; MAX_MESSAGE];
        let len = wire::encode_answer(&answer, &mut message).map_err(|_| DropReason::AnswerSealFailed)?;
        let message = message.get(..len).ok_or(DropReason::AnswerSealFailed)?;
        self.sealer.seal(seq, message, out).map_err(|_| DropReason::AnswerSealFailed)
    }

    fn start(&mut self, now: Time) {
        // What was granted by a longer lease, before a reload, may bind still.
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
