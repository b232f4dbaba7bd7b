//! The connection to the *witness*, a service on a third machine whose vote breaks a tie between hosts.
//!
//! The agent reaches the witness through an MQTT broker, in a session that is separate from telemetry. This
//! module encrypts the requests of the engine (the agent's decision logic), authenticates the answers, and
//! measures the round-trip time. Only the engine interprets the answers. SAFE-11: a missing answer is never
//! evidence that a host is dead.
//!
//! The session also carries the announcements of hosts that have left the cluster (see [`leave_relay`]).
//!
//! Tags such as SAFE-11 refer to the safety rules in `agent/ARCHITECTURE.md`.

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
use leave_relay::{InvalidAnnouncement, LeaveRelay};

/// The maximum number of requests that wait to be sent. With a longer queue, the answers would be too late to
/// be useful.
pub(crate) const MAX_QUEUED_REQUESTS: usize = 4;
/// The capacity of the queue to the agent's main loop. When a site is cut off, all its hosts announce at once
/// that they have left, and the queue must hold all those announcements.
pub(crate) const MAX_QUEUED_ANSWERS: usize = 32;
/// The number of unanswered requests that are remembered for measuring the round-trip time.
const MAX_UNANSWERED_REQUESTS: usize = 16;
/// The capacity of the MQTT client's outgoing queue.
const MQTT_QUEUE_CAPACITY: usize = 8;
/// The MQTT keep-alive interval. An unresponsive broker is detected after twice this time.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The number of cached session keys. The witness uses a new key after each restart. The keys of its current
/// and its previous run are cached.
const CACHED_SESSION_KEYS: usize = 2;
/// The moving average gives each new round-trip time a weight of `1 / ROUND_TRIP_SMOOTHING`.
const ROUND_TRIP_SMOOTHING: u64 = 8;
/// The value of `round_trip_us` before the first answer. The field is atomic, so it cannot be an `Option`.
const NOT_MEASURED: u64 = 0;

/// The state of the connection, which the rest of the agent reads for its status and alarms.
#[derive(Debug, Default)]
pub(crate) struct WitnessConnectionState {
    session: SessionStatus,
    /// The moving average of the round-trip time in microseconds, or [`NOT_MEASURED`].
    round_trip_us: AtomicU64,
    /// Whether a test message has shown that the broker does not forward leave announcements.
    drops_leave_announcements: AtomicBool,
}

impl WitnessConnectionState {
    /// Whether the broker has accepted the session.
    pub(crate) fn is_connected(&self) -> bool {
        self.session.is_connected()
    }

    /// Returns the average time from a request to its answer, if any answer has arrived.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let micros = self.round_trip_us.load(Relaxed);
        if micros == NOT_MEASURED { None } else { Some(Duration::from_micros(micros)) }
    }

    /// Returns the most serious alarm about the connection, if any.
    ///
    /// SAFE-10: the witness's vote is valid for `lease`. The vote can be renewed before it expires only if
    /// the round-trip time stays below half of `lease`.
    pub(crate) fn alarm(&self, lease: palisade_proto::Duration) -> Option<(AlarmCode, String)> {
        if let Some(error) = self.session.failure() {
            let message = format!("no connection to the witness's broker: {error}");
            return Some((AlarmCode::WitnessBrokerFailed, message));
        }
        if self.drops_leave_announcements.load(Relaxed) {
            let message = "the witness's broker does not forward the topics palisade/CLUSTER/witness/left/ID, so a failover after a broken link waits for the watchdogs. Allow them in the broker's access list, then restart the broker";
            return Some((AlarmCode::WitnessBrokerFailed, message.to_owned()));
        }
        let measured_ms = self.round_trip().map_or(0, |round_trip| round_trip.as_millis());
        if measured_ms.saturating_mul(2) >= u128::from(lease.0) {
            let message = format!(
                "the witness is too slow: it answers in {measured_ms} ms, but must answer within {} ms, which is half the lease",
                lease.0 / 2
            );
            return Some((AlarmCode::WitnessSlow, message));
        }
        None
    }

    fn record_round_trip(&self, round_trip: Duration) {
        // The stored value is at least 1, so that it differs from `NOT_MEASURED`.
        let sample_us = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX).max(1);
        let average_us = match self.round_trip_us.load(Relaxed) {
            NOT_MEASURED => sample_us,
            previous_us => {
                previous_us - previous_us / ROUND_TRIP_SMOOTHING + sample_us / ROUND_TRIP_SMOOTHING
            }
        };
        self.round_trip_us.store(average_us.max(1), Relaxed);
    }
}

/// The secrets for the connection to the witness.
pub(crate) struct WitnessAccess {
    /// The keys shared with the witness. These differ from the keys that the hosts use among themselves.
    pub(crate) witness_keyring: Keyring,
    /// The login for the witness's broker.
    pub(crate) broker_credentials: palisade_broker::BrokerCredentials,
    /// The cluster's own keys, if hosts announce through the broker that they have left the cluster.
    pub(crate) cluster_keyring: Option<Keyring>,
}

/// A message from the engine to the witness's broker.
pub(crate) enum WitnessOutgoing {
    /// A request to the witness.
    Request(Box<WitnessRequest>),
    /// An announcement to the other hosts that this host has left the cluster.
    LeaveAnnouncement(Seq),
}

/// Maintains the MQTT session until `outgoing` closes. Returns at once if no witness is configured.
pub(crate) async fn run(
    cluster: &Cluster,
    me: Incarnation,
    access: WitnessAccess,
    state: Arc<WitnessConnectionState>,
    outgoing: mpsc::Receiver<WitnessOutgoing>,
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
        queue_capacity: MQTT_QUEUE_CAPACITY,
    };
    let handler = WitnessClient {
        request_topic: format!("palisade/{}/witness/ask/{}", cluster.name, me.host),
        answer_topic: format!("palisade/{}/witness/answer/{}", cluster.name, me.host),
        sealer: Sealer::new(
            &access.witness_keyring,
            MessageKind::WitnessRequest,
            MessageSender::Host(me.host),
            me.id,
        )?,
        opener: Opener::new(access.witness_keyring, MessageKind::WitnessAnswer),
        pending_requests: VecDeque::with_capacity(MAX_UNANSWERED_REQUESTS),
        leave_relay: access
            .cluster_keyring
            .map(|keyring| LeaveRelay::new(&cluster.name, me, keyring))
            .transpose()?,
        connection_state: state.clone(),
        answers,
        counters,
    };
    palisade_broker::run_session(settings, &state.session, outgoing, handler).await;
    Ok(())
}

/// Handles the messages of the MQTT session.
struct WitnessClient {
    request_topic: String,
    answer_topic: String,
    sealer: Sealer,
    opener: Opener<CACHED_SESSION_KEYS>,
    /// The sequence number and the send time of each unanswered request, oldest first.
    pending_requests: VecDeque<(Seq, Instant)>,
    leave_relay: Option<LeaveRelay>,
    connection_state: Arc<WitnessConnectionState>,
    answers: mpsc::Sender<EngineInput>,
    counters: Arc<Counters>,
}

impl WitnessClient {
    /// Encodes and encrypts a request.
    fn seal(&mut self, request: &WitnessRequest) -> Result<Vec<u8>, String> {
        let mut message = [0; MAX_MESSAGE];
        let mut datagram = [0; MAX_DATAGRAM];
        let len = wire::encode_request(request, &mut message).map_err(|error| error.to_string())?;
        let message = message.get(..len).unwrap_or_default();
        let len = self.sealer.seal(request.seq, message, &mut datagram).map_err(|error| error.to_string())?;
        Ok(datagram.get(..len).unwrap_or_default().to_vec())
    }

    /// SAFE-7: returns the answer only if it was encrypted by the witness. The engine checks whether it
    /// belongs to an open request.
    fn unseal_answer(&mut self, payload: &[u8]) -> Option<WitnessAnswer> {
        let mut message = [0; MAX_DATAGRAM];
        let opened = self.opener.open(payload, &mut message).ok()?;
        wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).ok()
    }

    fn publish_request(&mut self, request: &WitnessRequest, client: &AsyncClient) {
        let payload = match self.seal(request) {
            Ok(payload) => payload,
            Err(error) => {
                tracing::error!("cannot encrypt a request to the witness: {error}");
                return;
            }
        };
        if client.try_publish(self.request_topic.as_str(), QoS::AtMostOnce, false, payload).is_err() {
            self.counters.witness_requests_unsent.increment();
            return;
        }
        self.counters.witness_requests.increment();
        if self.pending_requests.len() == MAX_UNANSWERED_REQUESTS {
            self.pending_requests.pop_front();
        }
        self.pending_requests.push_back((request.seq, Instant::now()));
    }

    fn publish_leave_announcement(&mut self, seq: Seq, client: &AsyncClient) {
        let is_queued = self.leave_relay.as_mut().is_some_and(|relay| relay.announce(seq, client));
        if !is_queued {
            self.counters.witness_requests_unsent.increment();
        }
    }

    /// Forgets the answered request and all older ones, and updates the state of the connection.
    fn complete_request(&mut self, request_seq: Seq) {
        let Some(index) = self.pending_requests.iter().position(|(seq, _)| *seq == request_seq) else {
            return;
        };
        let Some((_, sent_at)) = self.pending_requests.drain(..=index).next_back() else { return };
        self.connection_state.record_round_trip(sent_at.elapsed());
        // On connecting, the relay publishes a test message to check that the broker forwards leave
        // announcements. This request was published later, so if the test message has not come back by now,
        // the broker has dropped it.
        let is_echo_missing = self.leave_relay.as_ref().is_some_and(|relay| !relay.has_received_test_echo());
        self.connection_state.drops_leave_announcements.store(is_echo_missing, Relaxed);
    }
}

impl SessionHandler for WitnessClient {
    type Outgoing = WitnessOutgoing;

    fn topic(&self) -> Option<&str> {
        Some(&self.answer_topic)
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.pending_requests.clear();
        if let Some(relay) = &mut self.leave_relay {
            relay.on_connected(client);
        }
    }

    fn publish(&mut self, message: WitnessOutgoing, client: &AsyncClient) {
        match message {
            WitnessOutgoing::Request(request) => self.publish_request(&request, client),
            WitnessOutgoing::LeaveAnnouncement(seq) => self.publish_leave_announcement(seq, client),
        }
    }

    fn on_oversized_message(&mut self) {
        self.counters.witness_answers_dropped.increment();
    }

    fn on_message(&mut self, publish: Publish) {
        if let Some(relay) = &mut self.leave_relay
            && relay.matches_topic(&publish)
        {
            let is_dropped = match relay.receive(&publish) {
                Ok(Some(departed)) => self.answers.try_send(EngineInput::RelayedLeft(departed)).is_err(),
                Ok(None) => false,
                Err(InvalidAnnouncement) => true,
            };
            if is_dropped {
                self.counters.witness_answers_dropped.increment();
            }
            return;
        }
        // The witness never sets the retain flag, so a retained message is a replay by another client.
        let answer = if publish.retain { None } else { self.unseal_answer(&publish.payload) };
        let Some(answer) = answer else {
            self.counters.witness_answers_dropped.increment();
            return;
        };
        self.counters.witness_answers.increment();
        self.complete_request(answer.request_seq);
        if self.answers.try_send(EngineInput::WitnessAnswer(answer)).is_err() {
            self.counters.witness_answers_dropped.increment();
        }
    }
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
