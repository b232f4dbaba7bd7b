//! The messages for central monitoring: this host's state (retained, with a last will) and each record. Nothing here decides or
//! delays anything; it is the first to be shed under load (SAFE-12), and no host acts on it (SAFE-11). Signed orders come through the
//! same session and are only passed on.
//!
//! Each event goes through the spool on the disk ([`spool`]) and leaves it once the broker has acknowledged it, so that a broker
//! that is away, or a restart of the agent, costs none; it may come twice, with the same id. What is retained is not spooled: only
//! the newest of each topic says anything, so of those one each waits, in memory, and an older one goes before any event does.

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

/// The most messages that may wait for the session: events and states.
pub(crate) const MAX_QUEUED_MESSAGES: usize = 64;
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// One thing to tell.
pub(crate) enum TelemetryMessage {
    /// This host's state changed, or its time has come.
    State(Box<Status>),
    /// An event of the spool, for this session.
    SpooledEvent(OutgoingMessage, u64),
    /// The answer to a remote order.
    OrderAnswer(Vec<u8>),
}

/// Keeps the session up until `outbox` closes. A configuration without telemetry ends it at once. `out` is the other end of
/// `outbox`, for the spool.
pub(crate) async fn run(
    cluster: &Cluster,
    host: &str,
    access: BrokerCredentials,
    session: &SessionStatus,
    (out, outbox, orders): (
        mpsc::WeakSender<TelemetryMessage>,
        mpsc::Receiver<TelemetryMessage>,
        Option<mpsc::Sender<Vec<u8>>>,
    ),
    keeper: SpoolSessionHandle,
    counters: Arc<Counters>,
    (health, members): (SharedHealth, MemberStatuses),
) {
    let Some(telemetry) = &cluster.telemetry else {
        return;
    };
    let state_topic = format!("palisade/{}/host/{host}/state", cluster.name);
    let gone = messages::encode_last_will(&cluster.name, host);
    let settings = SessionSettings {
        broker: telemetry.broker.clone(),
        client_id: format!("palisade-{}-{host}-telemetry", cluster.name),
        credentials: access,
        keep_alive: KEEP_ALIVE,
        last_will: Some(LastWill::new(state_topic.as_str(), gone, QoS::AtLeastOnce, true)),
        queue_capacity: MAX_QUEUED_MESSAGES,
    };
    let talk = Telling {
        event_topic: format!("palisade/{}/event", cluster.name),
        health_topic: format!("palisade/{}/host/{host}/health", cluster.name),
        health,
        members,
        told_health: Vec::new(),
        parts_topic: format!("palisade/{}/host/{host}/parts", cluster.name),
        published_parts: None,
        order_topic: format!("palisade/{}/host/{host}/order", cluster.name),
        command_topic: format!("palisade/{}/command", cluster.name),
        orders,
        state_topic,
        state: None,
        keeper,
        out,
        begun: None,
        unnamed: VecDeque::new(),
        named: VecDeque::new(),
        counters,
    };
    palisade_broker::run_session(settings, session, outbox, talk).await;
}

struct Telling {
    state_topic: String,
    event_topic: String,
    order_topic: String,
    command_topic: String,
    /// To whom remote orders go; absent where none are taken.
    orders: Option<mpsc::Sender<Vec<u8>>>,
    /// Of all four levels; each has one below it.
    health_topic: String,
    health: SharedHealth,
    members: MemberStatuses,
    /// The levels as the broker retains them.
    told_health: Vec<HealthLevelReport>,
    parts_topic: String,
    /// The last message about the parts in this connection.
    published_parts: Option<parts::PublishedParts>,
    /// The retained state, which is published again after the last will has replaced it.
    state: Option<Vec<u8>>,
    keeper: SpoolSessionHandle,
    out: mpsc::WeakSender<TelemetryMessage>,
    /// By which number the spool knows this session.
    begun: Option<u64>,
    /// Messages that were published and have no packet identifier yet, in order: the number of an event, or `None` for other messages.
    unnamed: VecDeque<Option<u64>>,
    /// Packet identifiers that the broker is to acknowledge, with the number of the event.
    named: VecDeque<(u16, Option<u64>)>,
    counters: Arc<Counters>,
}

impl Telling {
    fn publish(&mut self, topic: Topic, payload: Vec<u8>, number: Option<u64>, client: &AsyncClient) -> bool {
        let (topic, retain) = match topic {
            Topic::State => (self.state_topic.clone(), true),
            Topic::Health(level) => (format!("{}/{}", self.health_topic, level.name()), true),
            Topic::Parts => (self.parts_topic.clone(), true),
            Topic::Event => (self.event_topic.clone(), false),
            Topic::Order => (self.order_topic.clone(), false),
        };
        let fits = payload.len() + topic.len() + 16 <= palisade_broker::MAX_SENT_BYTES;
        if !fits || client.try_publish(topic, QoS::AtLeastOnce, retain, payload).is_err() {
            self.counters.telemetry_dropped.increment();
            return false;
        }
        self.unnamed.push_back(number);
        true
    }

    /// Tells of each level that has changed, but for the ages of its samples.
    fn tell_health(&mut self, client: &AsyncClient) {
        let levels = self.health.levels();
        for (at, level) in levels.into_iter().enumerate() {
            if self.told_health.get(at).is_some_and(|told| messages::is_same_report(told, &level)) {
                continue;
            }
            let payload = messages::encode_level(&level, SystemTime::now());
            if !self.publish(Topic::Health(level.level), payload, None, client) {
                return;
            }
            match self.told_health.get_mut(at) {
                Some(told) => *told = level,
                None => self.told_health.push(level),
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
            && self.publish(Topic::Parts, payload, None, client)
        {
            self.published_parts = Some(published);
        }
    }

    fn begin(&mut self) {
        self.begun = self.keeper.begin_session(self.out.clone());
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

impl SessionHandler for Telling {
    type Outgoing = TelemetryMessage;

    fn topic(&self) -> Option<&str> {
        self.orders.as_ref().map(|_| self.command_topic.as_str())
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.unnamed.clear();
        self.named.clear();
        self.counters.telemetry_connected.set(1);
        // The last will has replaced what was retained.
        if let Some(state) = self.state.clone() {
            self.publish(Topic::State, state, None, client);
        }
        self.told_health.clear();
        self.tell_health(client);
        self.published_parts = None;
        self.publish_parts_if_due(client);
        self.begin();
    }

    fn on_disconnected(&mut self) {
        self.begun = None;
        self.counters.telemetry_connected.set(0);
    }

    fn publish(&mut self, tell: TelemetryMessage, client: &AsyncClient) {
        match tell {
            TelemetryMessage::State(status) => {
                let state = state(*status, &self.members, &self.health);
                self.state = Some(state.clone());
                self.publish(Topic::State, state, None, client);
                self.tell_health(client);
                self.publish_parts_if_due(client);
            }
            TelemetryMessage::OrderAnswer(answer) => {
                self.publish(Topic::Order, answer, None, client);
            }
            // Handed over for the connection before this one: told again for this one, in order.
            TelemetryMessage::SpooledEvent(_, session) if self.begun != Some(session) => {}
            TelemetryMessage::SpooledEvent(OutgoingMessage { number, payload }, _) => {
                if !self.publish(Topic::Event, payload, Some(number), client) {
                    // It stays in the spool; what comes after it must not overtake it.
                    self.begin();
                }
            }
        }
    }

    fn queue_offline(&mut self, tell: TelemetryMessage) {
        match tell {
            TelemetryMessage::State(status) => self.state = Some(state(*status, &self.members, &self.health)),
            TelemetryMessage::SpooledEvent(..) | TelemetryMessage::OrderAnswer(_) => {}
        }
    }

    fn on_sent(&mut self, packet: u16) {
        if let Some(number) = self.unnamed.pop_front() {
            self.named.push_back((packet, number));
        }
    }

    fn after_event(&mut self) {
        // The spool had no room to hear of this session.
        if self.begun.is_none() {
            self.begin();
        }
    }

    fn on_acknowledged(&mut self, packet: u16) {
        let at = self.named.iter().position(|(named, _)| *named == packet);
        let number = at.and_then(|at| self.named.remove(at)).and_then(|(_, number)| number);
        if let Some(number) = number
            && !self.keeper.acknowledge(number)
        {
            // The spool does not know: it tells all again that it does not know of.
            self.begin();
        }
    }

    fn on_oversized_message(&mut self) {
        self.counters.count_refused_order(OrderRefusalKind::Malformed);
    }

    /// SAFE-11: nothing here looks at what it says.
    fn on_message(&mut self, publish: Publish) {
        let Some(orders) = &self.orders else { return };
        if publish.retain {
            return self.counters.count_refused_order(OrderRefusalKind::RetainedByBroker);
        }
        if orders.try_send(publish.payload.to_vec()).is_err() {
            self.counters.count_refused_order(OrderRefusalKind::Busy);
        }
    }
}

/// This host's state as it is told, with what this thread finds out of it.
fn state(mut status: Status, members: &MemberStatuses, health: &SharedHealth) -> Vec<u8> {
    health.add_parts_status(&mut status);
    address::add_address_status(&mut status, Path::new(RUN_DIR));
    messages::encode_state(&members.with_verdict(status), SystemTime::now())
}

#[cfg(test)]
mod tests;
