//! Publishes this host's state, health and events to an MQTT broker, for central monitoring.
//!
//! Telemetry never influences or delays the cluster. No host acts on these messages (SAFE-11), and they are
//! the first to be dropped under load (SAFE-12). *Remote orders* (signed commands from operators) arrive
//! through the same MQTT session, and are forwarded without being inspected.
//!
//! Events go through the [`spool`], a queue on disk, and stay there until the broker has acknowledged them.
//! They therefore survive an outage of the broker or a restart of the agent, but may be delivered twice with
//! the same id. The state and the health are not spooled. They are published as retained MQTT messages, and
//! only the newest one matters.
//!
//! Tags such as SAFE-11 refer to the safety rules in `agent/ARCHITECTURE.md`.

mod messages;
mod parts;
mod spool;
mod spool_index;
mod spool_thread;
mod store;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use palisade_broker::{BrokerCredentials, SessionHandler, SessionSettings, SessionStatus};
use palisade_config::{Cluster, ProbeLevel};
use palisade_core::health::HealthLevelReport;
use palisade_core::status::Status;
use rumqttc::{AsyncClient, LastWill, Publish, QoS};
use tokio::sync::mpsc;

use crate::api::MemberStatuses;
use crate::counters::{Counters, OrderRefusalKind};
use crate::health::SharedHealth;
use crate::run::RUN_DIR;
use crate::workload::address;
pub(crate) use messages::{EventEncoder, SCHEMA_VERSION};
use spool::OutgoingMessage;
pub(crate) use spool_thread::{SpoolReceiver, SpoolSender, SpoolSessionHandle, spool_channel};

/// The capacity of the queue of messages that wait for the MQTT session.
pub(crate) const MAX_QUEUED_MESSAGES: usize = 64;
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The space in an MQTT packet that is reserved for everything but the topic and the payload.
const PACKET_HEADER_BYTES: usize = 16;

/// A message for the MQTT session to publish.
pub(crate) enum TelemetryMessage {
    /// This host's status, which is sent periodically and after a change.
    State(Box<Status>),
    /// An event from the spool, with the id of the spool session for which it was read.
    SpooledEvent(OutgoingMessage, u64),
    /// The answer to a remote order.
    OrderAnswer(Vec<u8>),
}

/// Runs the MQTT session until `outbox` closes. Returns immediately if telemetry is not configured.
///
/// The spool uses `outbox_sender` to put events into `outbox`. Remote orders are forwarded to `orders`.
pub(crate) async fn run(
    cluster: &Cluster,
    host: &str,
    credentials: BrokerCredentials,
    session: &SessionStatus,
    (outbox_sender, outbox, orders): (
        mpsc::WeakSender<TelemetryMessage>,
        mpsc::Receiver<TelemetryMessage>,
        Option<mpsc::Sender<Vec<u8>>>,
    ),
    spool: SpoolSessionHandle,
    counters: Arc<Counters>,
    (health, members): (SharedHealth, MemberStatuses),
) {
    let Some(telemetry) = &cluster.telemetry else {
        return;
    };
    let state_topic = format!("palisade/{}/host/{host}/state", cluster.name);
    let last_will = messages::encode_last_will(&cluster.name, host);
    let settings = SessionSettings {
        broker: telemetry.broker.clone(),
        client_id: format!("palisade-{}-{host}-telemetry", cluster.name),
        credentials,
        keep_alive: KEEP_ALIVE,
        last_will: Some(LastWill::new(state_topic.as_str(), last_will, QoS::AtLeastOnce, true)),
        queue_capacity: MAX_QUEUED_MESSAGES,
    };
    let handler = TelemetryHandler {
        event_topic: format!("palisade/{}/event", cluster.name),
        health_topic: format!("palisade/{}/host/{host}/health", cluster.name),
        health,
        members,
        published_health: Vec::new(),
        parts_topic: format!("palisade/{}/host/{host}/parts", cluster.name),
        published_parts: None,
        order_answer_topic: format!("palisade/{}/host/{host}/order", cluster.name),
        command_topic: format!("palisade/{}/command", cluster.name),
        orders,
        state_topic,
        last_state: None,
        spool,
        outbox_sender,
        spool_session_id: None,
        unsent: VecDeque::new(),
        unacknowledged: VecDeque::new(),
        counters,
    };
    palisade_broker::run_session(settings, session, outbox, handler).await;
}

/// Handles the callbacks of the MQTT session.
struct TelemetryHandler {
    state_topic: String,
    event_topic: String,
    /// The topic on which this host publishes its answers to remote orders.
    order_answer_topic: String,
    /// The topic on which remote orders arrive.
    command_topic: String,
    /// The queue for remote orders, or `None` if this host does not accept any.
    orders: Option<mpsc::Sender<Vec<u8>>>,
    /// The common prefix of the health topics. Each probe level (a category of health checks, such as
    /// liveness) has a subtopic.
    health_topic: String,
    health: SharedHealth,
    members: MemberStatuses,
    /// The last report of each probe level that was published on this connection.
    published_health: Vec<HealthLevelReport>,
    parts_topic: String,
    /// The last message about the host's hardware parts that was published on this connection.
    published_parts: Option<parts::PublishedParts>,
    /// The last encoded state, which is published again after a reconnection.
    last_state: Option<Vec<u8>>,
    spool: SpoolSessionHandle,
    outbox_sender: mpsc::WeakSender<TelemetryMessage>,
    /// The id of the current spool session. A new session makes the spool resend all unacknowledged events.
    /// This is `None` while there is no connection, or if the spool's queue was full.
    spool_session_id: Option<u64>,
    /// The messages that the MQTT client has not sent yet, oldest first. Each entry is the event's number in
    /// the spool, or `None` if the message is not an event.
    unsent: VecDeque<Option<u64>>,
    /// The messages that have been sent, and that the broker has not acknowledged yet.
    unacknowledged: VecDeque<SentPacket>,
    counters: Arc<Counters>,
}

struct SentPacket {
    id: u16,
    /// The event's number in the spool, or `None` if the packet does not carry an event.
    event_number: Option<u64>,
}

impl TelemetryHandler {
    /// Queues a message in the MQTT client. Returns `false` if it was dropped, because it is too large or the
    /// queue is full.
    fn try_publish(
        &mut self,
        topic: Topic,
        payload: Vec<u8>,
        event_number: Option<u64>,
        client: &AsyncClient,
    ) -> bool {
        let (topic, retain) = match topic {
            Topic::State => (self.state_topic.clone(), true),
            Topic::Health(level) => (format!("{}/{}", self.health_topic, level.name()), true),
            Topic::Parts => (self.parts_topic.clone(), true),
            Topic::Event => (self.event_topic.clone(), false),
            Topic::Order => (self.order_answer_topic.clone(), false),
        };
        let fits = payload.len() + topic.len() + PACKET_HEADER_BYTES <= palisade_broker::MAX_SENT_BYTES;
        if !fits || client.try_publish(topic, QoS::AtLeastOnce, retain, payload).is_err() {
            self.counters.telemetry_dropped.increment();
            return false;
        }
        self.unsent.push_back(event_number);
        true
    }

    /// Publishes the report of each probe level that has changed. Changes to the ages of samples are ignored.
    fn publish_changed_health(&mut self, client: &AsyncClient) {
        let levels = self.health.levels();
        for (index, level) in levels.into_iter().enumerate() {
            let previous = self.published_health.get(index);
            if previous.is_some_and(|previous| messages::is_same_report(previous, &level)) {
                continue;
            }
            let payload = messages::encode_level(&level, SystemTime::now());
            if !self.try_publish(Topic::Health(level.level), payload, None, client) {
                return;
            }
            match self.published_health.get_mut(index) {
                Some(published) => *published = level,
                None => self.published_health.push(level),
            }
        }
    }

    fn publish_parts_if_due(&mut self, client: &AsyncClient) {
        let due = parts::encode_if_due(
            &self.health.part_findings.lock(),
            self.published_parts,
            SharedHealth::now(),
            SystemTime::now(),
        );
        if let Some((payload, published)) = due
            && self.try_publish(Topic::Parts, payload, None, client)
        {
            self.published_parts = Some(published);
        }
    }

    fn begin_spool_session(&mut self) {
        self.spool_session_id = self.spool.begin_session(self.outbox_sender.clone());
    }
}

#[derive(Clone, Copy)]
enum Topic {
    State,
    Health(ProbeLevel),
    Parts,
    Event,
    Order,
}

impl SessionHandler for TelemetryHandler {
    type Outgoing = TelemetryMessage;

    fn topic(&self) -> Option<&str> {
        self.orders.as_ref().map(|_| self.command_topic.as_str())
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.unsent.clear();
        self.unacknowledged.clear();
        self.counters.telemetry_connected.set(1);

        // Publish the state again, because the broker replaced it with the last will when the previous
        // connection broke.
        if let Some(state) = self.last_state.clone() {
            self.try_publish(Topic::State, state, None, client);
        }
        self.published_health.clear();
        self.publish_changed_health(client);
        self.published_parts = None;
        self.publish_parts_if_due(client);

        self.begin_spool_session();
    }

    fn on_disconnected(&mut self) {
        self.spool_session_id = None;
        self.counters.telemetry_connected.set(0);
    }

    fn publish(&mut self, message: TelemetryMessage, client: &AsyncClient) {
        match message {
            TelemetryMessage::State(status) => {
                let state = encode_state(*status, &self.members, &self.health);
                self.last_state = Some(state.clone());
                self.try_publish(Topic::State, state, None, client);
                self.publish_changed_health(client);
                self.publish_parts_if_due(client);
            }
            TelemetryMessage::OrderAnswer(answer) => {
                self.try_publish(Topic::Order, answer, None, client);
            }
            // This event belongs to an earlier spool session. The spool will send it again, in order.
            TelemetryMessage::SpooledEvent(_, session_id) if self.spool_session_id != Some(session_id) => {}
            TelemetryMessage::SpooledEvent(OutgoingMessage { number, payload }, _) => {
                if !self.try_publish(Topic::Event, payload, Some(number), client) {
                    // Later events must not overtake this one, so make the spool resend all unacknowledged
                    // events.
                    self.begin_spool_session();
                }
            }
        }
    }

    fn queue_offline(&mut self, message: TelemetryMessage) {
        match message {
            TelemetryMessage::State(status) => {
                self.last_state = Some(encode_state(*status, &self.members, &self.health));
            }
            TelemetryMessage::SpooledEvent(..) | TelemetryMessage::OrderAnswer(_) => {}
        }
    }

    fn on_sent(&mut self, packet_id: u16) {
        if let Some(event_number) = self.unsent.pop_front() {
            self.unacknowledged.push_back(SentPacket { id: packet_id, event_number });
        }
    }

    fn after_event(&mut self) {
        // Try again if the spool's queue was too full for the previous attempt.
        if self.spool_session_id.is_none() {
            self.begin_spool_session();
        }
    }

    fn on_acknowledged(&mut self, packet_id: u16) {
        let index = self.unacknowledged.iter().position(|sent| sent.id == packet_id);
        let acknowledged = index.and_then(|index| self.unacknowledged.remove(index));
        if let Some(SentPacket { event_number: Some(number), .. }) = acknowledged
            && !self.spool.acknowledge(number)
        {
            // The spool missed the acknowledgement, so make it resend all unacknowledged events.
            self.begin_spool_session();
        }
    }

    fn on_oversized_message(&mut self) {
        self.counters.count_refused_order(OrderRefusalKind::Malformed);
    }

    /// Forwards a remote order. SAFE-11: this module never interprets the content of a received message.
    fn on_message(&mut self, publish: Publish) {
        let Some(orders) = &self.orders else { return };
        if publish.retain {
            self.counters.count_refused_order(OrderRefusalKind::RetainedByBroker);
            return;
        }
        if orders.try_send(publish.payload.to_vec()).is_err() {
            self.counters.count_refused_order(OrderRefusalKind::Busy);
        }
    }
}

/// Encodes the state message, after adding the details that the agent's decision logic does not track.
fn encode_state(mut status: Status, members: &MemberStatuses, health: &SharedHealth) -> Vec<u8> {
    health.add_parts_status(&mut status);
    address::add_address_status(&mut status, Path::new(RUN_DIR));
    messages::encode_state(&members.with_verdict(status), SystemTime::now())
}

#[cfg(test)]
mod tests;
