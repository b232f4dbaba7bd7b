//! The way to the witness: an MQTT session of its own, apart from telemetry. Seals asks, opens answers, measures the
//! round trip. It never judges an answer, and silence here is never evidence of anything (SAFE-11).

mod leave_relay;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_config::Cluster;
use palisade_core::EngineInput;
use palisade_core::record::AlarmCode;
use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
use palisade_proto::{Incarnation, Seq, WitnessAnswer, WitnessRequest};
use rumqttc::{AsyncClient, Publish, QoS};
use tokio::sync::mpsc;

use crate::counters::Counters;
use leave_relay::LeaveRelay;

/// Asks that may wait for the session: more than a round trip's worth is late anyway.
pub(crate) const QUEUED_REQUESTS_MAX: usize = 4;
/// Answers that may wait for the run loop, or the words of all hosts of a site that they have left.
pub(crate) const QUEUED_ANSWERS_MAX: usize = 32;
/// Asks whose answer is still awaited, for the round trip.
const UNANSWERED_REQUESTS_MAX: usize = 16;
/// Messages that may wait for the socket.
const QUEUE: usize = 8;
/// A broker that hangs is given up after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Lives of the witness whose keys are kept: this one and the one before.
const CACHED_INCARNATIONS: usize = 2;

/// The state of the session for the rest of the agent.
#[derive(Debug, Default)]
pub(crate) struct WitnessConnectionState {
    session: SessionStatus,
    /// Mean of the last round trips in us, each new one weighing an eighth; 0: none yet.
    round_trip_us: AtomicU64,
    /// The broker does not pass on that a host has left.
    drops_left: AtomicBool,
}

impl WitnessConnectionState {
    /// Whether the broker has accepted the session.
    pub(crate) fn is_connected(&self) -> bool {
        self.session.is_connected()
    }

    /// From an ask to its answer, as measured.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let us = self.round_trip_us.load(Relaxed);
        (us > 0).then(|| Duration::from_micros(us))
    }

    /// The alarm about the connection to the witness. SAFE-10: the measured round trip stays below half a lease.
    pub(crate) fn alarm(&self, lease: palisade_proto::Duration) -> Option<(AlarmCode, String)> {
        if let Some(trouble) = self.session.failure() {
            let what = format!("no connection to the witness's broker: {trouble}");
            return Some((AlarmCode::WitnessBrokerFailed, what));
        }
        if self.drops_left.load(Relaxed) {
            let what = "the witness's broker does not pass on the topics palisade/CLUSTER/witness/left/ID, so a failover after a broken link waits for the watchdogs. Allow them in the broker's access list, then restart the broker";
            return Some((AlarmCode::WitnessBrokerFailed, what.to_owned()));
        }
        let measured_ms = self.round_trip().map_or(0, |trip| trip.as_millis());
        (measured_ms.saturating_mul(2) >= u128::from(lease.0)).then(|| {
            let what = format!(
                "the witness is too slow: it answers in {measured_ms} ms, but must answer within timing.lease/2 ({} ms)",
                lease.0 / 2
            );
            (AlarmCode::WitnessSlow, what)
        })
    }

    fn record_round_trip(&self, trip: Duration) {
        let trip = u64::try_from(trip.as_micros()).unwrap_or(u64::MAX).max(1);
        let old = self.round_trip_us.load(Relaxed);
        let mean = if old == 0 { trip } else { old - old / 8 + trip / 8 };
        self.round_trip_us.store(mean.max(1), Relaxed);
    }
}

/// How to reach the witness.
pub(crate) struct WitnessAccess {
    /// The keys shared with the witness, never the cluster's own.
    pub(crate) witness_keyring: Keyring,
    /// At its broker.
    pub(crate) broker_credentials: palisade_broker::BrokerCredentials,
    /// The cluster's own keys, if its hosts say through the broker that they have left.
    pub(crate) cluster_keyring: Option<Keyring>,
}

/// What the engine sends to the witness's broker.
pub(crate) enum WitnessOutgoing {
    /// For the witness.
    Request(Box<WitnessRequest>),
    /// For the other hosts: this life has left.
    LeaveAnnouncement(Seq),
}

/// Keeps the session up until `asks` closes.
pub(crate) async fn run(
    cluster: &Cluster,
    me: Incarnation,
    access: WitnessAccess,
    way: Arc<WitnessConnectionState>,
    asks: mpsc::Receiver<WitnessOutgoing>,
    answers: mpsc::Sender<EngineInput>,
    counters: Arc<Counters>,
) -> Result<(), KeyringError> {
    let Some(witness) = &cluster.witness else {
        return Ok(());
    };
    let host = cluster.host(me.host).map_or("", |host| &host.name);
    let settings = SessionSettings {
        broker: witness.broker.clone(),
        client_id: format!("palisade-{}-{host}-witness", cluster.name),
        credentials: access.broker_credentials,
        keep_alive: KEEP_ALIVE,
        last_will: None,
        queue_capacity: QUEUE,
    };
    let talk = WitnessClient {
        request_topic: format!("palisade/{}/witness/ask/{}", cluster.name, me.host),
        answer_topic: format!("palisade/{}/witness/answer/{}", cluster.name, me.host),
        sealer: Sealer::new(
            &access.witness_keyring,
            MessageKind::WitnessRequest,
            MessageSender::Host(me.host),
            me.id,
        )?,
        opener: Opener::new(access.witness_keyring, MessageKind::WitnessAnswer),
        pending_requests: VecDeque::with_capacity(UNANSWERED_REQUESTS_MAX),
        leave_relay: access
            .cluster_keyring
            .map(|keyring| LeaveRelay::new(&cluster.name, me, keyring))
            .transpose()?,
        connection_state: way.clone(),
        answers,
        counters,
    };
    palisade_broker::run_session(settings, &way.session, asks, talk).await;
    Ok(())
}

struct WitnessClient {
    request_topic: String,
    answer_topic: String,
    sealer: Sealer,
    opener: Opener<CACHED_INCARNATIONS>,
    pending_requests: VecDeque<(Seq, Instant)>,
    leave_relay: Option<LeaveRelay>,
    connection_state: Arc<WitnessConnectionState>,
    answers: mpsc::Sender<EngineInput>,
    counters: Arc<Counters>,
}

impl WitnessClient {
    fn seal(&mut self, ask: &WitnessRequest) -> Result<Vec<u8>, String> {
        let mut message = [0; MAX_MESSAGE];
        let mut datagram = [0; MAX_DATAGRAM];
        let len = wire::encode_request(ask, &mut message).map_err(|error| error.to_string())?;
        let message = message.get(..len).unwrap_or_default();
        let len = self.sealer.seal(ask.seq, message, &mut datagram).map_err(|error| error.to_string())?;
        Ok(datagram.get(..len).unwrap_or_default().to_vec())
    }

    /// SAFE-7: an answer acts only if the witness sealed it. Whether it answers an open ask is the engine's to judge.
    fn unseal_answer(&mut self, payload: &[u8]) -> Option<WitnessAnswer> {
        let mut message = [0; MAX_DATAGRAM];
        let opened = self.opener.open(payload, &mut message).ok()?;
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).ok()
    }
}

impl SessionHandler for WitnessClient {
    type Outgoing = WitnessOutgoing;

    fn topic(&self) -> Option<&str> {
        Some(&self.answer_topic)
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.pending_requests.clear();
        self.leave_relay.iter_mut().for_each(|relay| relay.on_connected(client));
    }

    fn publish(&mut self, out: WitnessOutgoing, client: &AsyncClient) {
        let ask = match out {
            WitnessOutgoing::Request(ask) => ask,
            WitnessOutgoing::LeaveAnnouncement(seq)
                if self.leave_relay.as_mut().is_some_and(|relay| relay.announce(seq, client)) =>
            {
                return;
            }
            WitnessOutgoing::LeaveAnnouncement(_) => {
                return self.counters.witness_requests_unsent.increment();
            }
        };
        let payload = match self.seal(&ask) {
            Ok(payload) => payload,
            Err(error) => return tracing::error!("cannot encrypt a request to the witness: {error}"),
        };
        if client.try_publish(self.request_topic.as_str(), QoS::AtMostOnce, false, payload).is_err() {
            return self.counters.witness_requests_unsent.increment();
        }
        self.counters.witness_requests.increment();
        if self.pending_requests.len() == UNANSWERED_REQUESTS_MAX {
            self.pending_requests.pop_front();
        }
        self.pending_requests.push_back((ask.seq, Instant::now()));
    }

    fn on_oversized_message(&mut self) {
        self.counters.witness_answers_dropped.increment();
    }

    fn on_message(&mut self, publish: Publish) {
        if let Some(relay) = self.leave_relay.as_mut().filter(|relay| relay.matches_topic(&publish)) {
            let passed_on = |who| self.answers.try_send(EngineInput::RelayedLeft(who)).is_ok();
            if !relay.receive(&publish).is_ok_and(|who| who.is_none_or(passed_on)) {
                self.counters.witness_answers_dropped.increment();
            }
            return;
        }
        // A retained answer is an old one: never published so, hence not the witness's.
        let answer = if publish.retain { None } else { self.unseal_answer(&publish.payload) };
        let Some(answer) = answer else {
            return self.counters.witness_answers_dropped.increment();
        };
        self.counters.witness_answers.increment();
        if let Some(at) = self.pending_requests.iter().position(|(seq, _)| *seq == answer.request_seq)
            && let Some((_, asked)) = self.pending_requests.drain(..=at).next_back()
        {
            self.connection_state.record_round_trip(asked.elapsed());
            // The ask was published after the test of the broker, so the echo would be here by now.
            self.connection_state.drops_left.store(
                self.leave_relay.as_ref().is_some_and(|relay| !relay.has_received_test_echo()),
                Relaxed,
            );
        }
        if self.answers.try_send(EngineInput::WitnessAnswer(answer)).is_err() {
            self.counters.witness_answers_dropped.increment();
        }
    }
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
