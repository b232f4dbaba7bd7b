//! The way to the witness: an MQTT session of its own, apart from telemetry. Seals asks, opens answers, measures the
//! round trip. It never judges an answer, and silence here is never evidence of anything (SAFE-11).

mod left;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_core::EngineInput;
use palisade_core::config::Cluster;
use palisade_core::record::AlarmCode;
use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{self, MAX_DATAGRAM, MAX_MESSAGE};
use palisade_proto::{Incarnation, Seq, WitnessAnswer, WitnessRequest};
use rumqttc::{AsyncClient, Publish, QoS};
use tokio::sync::mpsc;

use crate::counters::Counters;
use left::Relay;

/// Asks that may wait for the session: more than a round trip's worth is late anyway.
pub(crate) const ASKS_MAX: usize = 4;
/// Answers that may wait for the run loop, or the words of all hosts of a site that they have left.
pub(crate) const ANSWERS_MAX: usize = 32;
/// Asks whose answer is still awaited, for the round trip.
const UNANSWERED_MAX: usize = 16;
/// Messages that may wait for the socket.
const QUEUE: usize = 8;
/// A broker that hangs is given up after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Lives of the witness whose keys are kept: this one and the one before.
const LIVES: usize = 2;

/// The state of the session for the rest of the agent.
#[derive(Debug, Default)]
pub(crate) struct Transport {
    session: SessionStatus,
    /// Mean of the last round trips in us, each new one weighing an eighth; 0: none yet.
    round_trip_us: AtomicU64,
    /// The broker does not pass on that a host has left.
    drops_left: AtomicBool,
}

impl Transport {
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

    fn measured(&self, trip: Duration) {
        let trip = u64::try_from(trip.as_micros()).unwrap_or(u64::MAX).max(1);
        let old = self.round_trip_us.load(Relaxed);
        let mean = if old == 0 { trip } else { old - old / 8 + trip / 8 };
        self.round_trip_us.store(mean.max(1), Relaxed);
    }
}

/// How to reach the witness.
pub(crate) struct Access {
    /// The keys shared with the witness, never the cluster's own.
    pub(crate) keyring: Keyring,
    /// At its broker.
    pub(crate) broker: palisade_broker::BrokerCredentials,
    /// The cluster's own keys, if its hosts say through the broker that they have left.
    pub(crate) of_cluster: Option<Keyring>,
}

/// What the engine sends to the witness's broker.
pub(crate) enum Out {
    /// For the witness.
    Ask(Box<WitnessRequest>),
    /// For the other hosts: this life has left.
    Left(Seq),
}

/// Keeps the session up until `asks` closes.
pub(crate) async fn run(
    cluster: &Cluster,
    me: Incarnation,
    access: Access,
    way: Arc<Transport>,
    asks: mpsc::Receiver<Out>,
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
        credentials: access.broker,
        keep_alive: KEEP_ALIVE,
        last_will: None,
        queue_capacity: QUEUE,
    };
    let talk = Asking {
        ask_topic: format!("palisade/{}/witness/ask/{}", cluster.name, me.host),
        answer_topic: format!("palisade/{}/witness/answer/{}", cluster.name, me.host),
        sealer: Sealer::new(
            &access.keyring,
            MessageKind::WitnessRequest,
            MessageSender::Host(me.host),
            me.id,
        )?,
        opener: Opener::new(access.keyring, MessageKind::WitnessAnswer),
        unanswered: VecDeque::with_capacity(UNANSWERED_MAX),
        relay: access.of_cluster.map(|keyring| Relay::new(&cluster.name, me, keyring)).transpose()?,
        way: way.clone(),
        answers,
        counters,
    };
    palisade_broker::run_session(settings, &way.session, asks, talk).await;
    Ok(())
}

struct Asking {
    ask_topic: String,
    answer_topic: String,
    sealer: Sealer,
    opener: Opener<LIVES>,
    unanswered: VecDeque<(Seq, Instant)>,
    relay: Option<Relay>,
    way: Arc<Transport>,
    answers: mpsc::Sender<EngineInput>,
    counters: Arc<Counters>,
}

impl Asking {
    fn seal(&mut self, ask: &WitnessRequest) -> Result<Vec<u8>, String> {
        let mut message = [0; MAX_MESSAGE];
        let mut datagram = [0; MAX_DATAGRAM];
        let len = wire::encode_request(ask, &mut message).map_err(|error| error.to_string())?;
        let message = message.get(..len).unwrap_or_default();
        let len = self.sealer.seal(ask.seq, message, &mut datagram).map_err(|error| error.to_string())?;
        Ok(datagram.get(..len).unwrap_or_default().to_vec())
    }

    /// SAFE-7: an answer acts only if the witness sealed it. Whether it answers an open ask is the engine's to judge.
    fn open(&mut self, payload: &[u8]) -> Option<WitnessAnswer> {
        let mut message = [0; MAX_DATAGRAM];
        let opened = self.opener.open(payload, &mut message).ok()?;
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).ok()
    }
}

impl SessionHandler for Asking {
    type Outgoing = Out;

    fn topic(&self) -> Option<&str> {
        Some(&self.answer_topic)
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.unanswered.clear();
        self.relay.iter_mut().for_each(|relay| relay.connected(client));
    }

    fn publish(&mut self, out: Out, client: &AsyncClient) {
        let ask = match out {
            Out::Ask(ask) => ask,
            Out::Left(seq) if self.relay.as_mut().is_some_and(|relay| relay.say(seq, client)) => return,
            Out::Left(_) => return self.counters.witness_unsent.count(),
        };
        let payload = match self.seal(&ask) {
            Ok(payload) => payload,
            Err(error) => return tracing::error!("cannot encrypt a request to the witness: {error}"),
        };
        if client.try_publish(self.ask_topic.as_str(), QoS::AtMostOnce, false, payload).is_err() {
            return self.counters.witness_unsent.count();
        }
        self.counters.witness_asked.count();
        if self.unanswered.len() == UNANSWERED_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((ask.seq, Instant::now()));
    }

    fn on_oversized_message(&mut self) {
        self.counters.witness_dropped.count();
    }

    fn on_message(&mut self, publish: Publish) {
        if let Some(relay) = self.relay.as_mut().filter(|relay| relay.is_about(&publish)) {
            let passed_on = |who| self.answers.try_send(EngineInput::RelayedLeft(who)).is_ok();
            if !relay.hear(&publish).is_ok_and(|who| who.is_none_or(passed_on)) {
                self.counters.witness_dropped.count();
            }
            return;
        }
        // A retained answer is an old one: never published so, hence not the witness's.
        let answer = if publish.retain { None } else { self.open(&publish.payload) };
        let Some(answer) = answer else {
            return self.counters.witness_dropped.count();
        };
        self.counters.witness_answered.count();
        if let Some(at) = self.unanswered.iter().position(|(seq, _)| *seq == answer.request_seq)
            && let Some((_, asked)) = self.unanswered.drain(..=at).next_back()
        {
            self.way.measured(asked.elapsed());
            // The ask was published after the test of the broker, so the echo would be here by now.
            self.way.drops_left.store(self.relay.as_ref().is_some_and(|relay| !relay.has_echoed()), Relaxed);
        }
        if self.answers.try_send(EngineInput::WitnessAnswer(answer)).is_err() {
            self.counters.witness_dropped.count();
        }
    }
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
