//! Maintains the connection to the MQTT broker, passes requests to the [`Witness`], and publishes its
//! answers.
//!
//! After each connect, the session subscribes to the requests of all clusters. If the connection fails, a new
//! session starts after a short, randomised delay.
//!
//! Answers are written directly to the socket. The client's request queue is drained more slowly than packets
//! are read, so under load it would overflow and delay the answers. Writing directly also means that a slow
//! broker slows the witness down, instead of making a queue grow.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use palisade_mqtt::{MqttConnection, MqttEvent};
use palisade_proto::broker::BrokerError;
use ring::rand::{SecureRandom as _, SystemRandom};
use rumqttc::{
    AsyncClient, MqttOptions, Outgoing, Packet, Publish, QoS, StateError, SubAck, SubscribeFilter,
    SubscribeReasonCode,
};

use crate::config::BrokerSettings;
use crate::witness::Witness;

/// The delay between attempts once the broker has been unreachable for about half a minute.
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// A connection that lasts this long resets the backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(10);
/// The interval between pings. A silent broker is detected after two intervals.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The time limit for connecting to each address, for the login, and for each flush. A DNS lookup has its own
/// limit.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(3);
/// Larger messages are dropped. Every valid request is much smaller.
const MAX_PACKET_LEN: usize = 16 * 1024;
/// The number of topic filters in one SUBSCRIBE packet. AWS IoT rejects more.
const FILTERS_PER_SUBSCRIBE: usize = 8;

/// Serves requests forever, and reconnects whenever the connection fails.
pub(crate) async fn run(settings: &BrokerSettings, witness: &RefCell<Witness>) -> Infallible {
    let mut backoff = Backoff::new();
    loop {
        let mut session = Session::new(settings, witness);
        let started_at = tokio::time::Instant::now();
        let error = session.run().await;
        // Log every lost connection, but only the first of a series of failed attempts.
        if session.has_connected || backoff.is_first_failure() {
            tracing::warn!("broker {}: {}", settings.broker, BrokerError(&error));
        }
        let was_stable = session.has_connected && started_at.elapsed() >= STABLE_CONNECTION_AGE;
        let wait = jittered(backoff.next(was_stable));
        tokio::time::sleep(wait.max(session.connection.reconnect_delay())).await;
    }
}

/// Chooses the delay before the next attempt to connect.
///
/// The delay stays below half a second for the first hundred attempts. A host that needs the witness's vote
/// may kill its workloads three seconds after losing that vote, so the witness has to notice at once when a
/// restarted broker is back.
struct Backoff {
    consecutive_failures: u32,
}

impl Backoff {
    const fn new() -> Self {
        Self { consecutive_failures: 0 }
    }

    fn is_first_failure(&self) -> bool {
        self.consecutive_failures == 0
    }

    /// Counts a failure, and returns the delay before the next attempt.
    fn next(&mut self, was_stable: bool) -> Duration {
        if was_stable {
            *self = Self::new();
        }
        let wait = match self.consecutive_failures {
            0 => Duration::from_millis(100),
            1 => Duration::from_millis(200),
            2..=100 => Duration::from_millis(300),
            _ => MAX_BACKOFF,
        };
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        wait
    }
}

/// One connection to the broker. Each has its own client, so that requests queued for an old connection are
/// never sent on a new one.
struct Session<'run> {
    connection: MqttConnection,
    client: AsyncClient,
    /// The broker's host name, for the log.
    broker_host: String,
    witness: &'run RefCell<Witness>,
    has_connected: bool,
    has_unflushed_answers: bool,
    pending_subscriptions: Vec<PendingSubscription>,
}

/// A SUBSCRIBE packet that the broker has not acknowledged yet.
struct PendingSubscription {
    /// The packet's id, which is known once the packet has been sent.
    packet_id: Option<u16>,
    filters: Vec<String>,
}

impl<'run> Session<'run> {
    fn new(settings: &BrokerSettings, witness: &'run RefCell<Witness>) -> Self {
        let id = format!("palisade-witness-{}", witness.borrow().start_id());
        let mut options = MqttOptions::new(id, settings.broker.host(), settings.broker.port());
        options
            .set_keep_alive(KEEP_ALIVE)
            .set_clean_session(true)
            .set_max_packet_size(MAX_PACKET_LEN, MAX_PACKET_LEN);
        if let Some(login) = &settings.login {
            options.set_credentials(login.username.as_str(), login.password.as_str());
        }
        let filters: Vec<String> = witness.borrow().topic_filters().collect();
        let pending_subscriptions = filters
            .chunks(FILTERS_PER_SUBSCRIBE)
            .map(|chunk| PendingSubscription { packet_id: None, filters: chunk.to_vec() })
            .collect();
        let subscription_count = filters.len().div_ceil(FILTERS_PER_SUBSCRIBE);
        let (client, connection) = MqttConnection::new(options, NETWORK_TIMEOUT, subscription_count);
        let connection = match &settings.tls {
            Some(tls) => tls.apply_to(connection),
            None => connection,
        };
        let broker_host = settings.broker.host().to_owned();
        Self {
            connection,
            client,
            broker_host,
            witness,
            has_connected: false,
            has_unflushed_answers: false,
            pending_subscriptions,
        }
    }

    /// Serves requests until the connection fails, and returns the reason.
    async fn run(&mut self) -> String {
        loop {
            let result = match self.connection.poll().await {
                Ok(MqttEvent::Incoming(packet)) => self.handle_packet(packet).await,
                Ok(MqttEvent::Outgoing(Outgoing::Subscribe(id))) => {
                    self.record_subscribe_sent(id);
                    Ok(())
                }
                Ok(MqttEvent::Outgoing(_)) => Ok(()),
                Ok(MqttEvent::TooLarge(message)) => {
                    self.witness.borrow_mut().count_oversized_message(message);
                    Ok(())
                }
                Err(error) => Err(error.to_string()),
            };
            // Flush the answers to earlier requests even if handling this event has failed.
            let flush_result = self.flush_if_idle().await;
            if let Err(error) = result.and(flush_result) {
                return error;
            }
        }
    }

    async fn handle_packet(&mut self, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::ConnAck(_) => {
                self.has_connected = true;
                self.subscribe()
            }
            Packet::SubAck(ack) => {
                self.handle_sub_ack(&ack);
                Ok(())
            }
            Packet::Publish(publish) => self.handle_request(&publish).await,
            Packet::Disconnect => Err("the broker closed the connection".to_owned()),
            // The connection handles acknowledgements and pings itself. A broker never sends the other
            // packets.
            Packet::Connect(_)
            | Packet::PubAck(_)
            | Packet::PubRec(_)
            | Packet::PubRel(_)
            | Packet::PubComp(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::UnsubAck(_)
            | Packet::PingReq
            | Packet::PingResp => Ok(()),
        }
    }

    fn subscribe(&mut self) -> Result<(), String> {
        for pending in &self.pending_subscriptions {
            let filters =
                pending.filters.iter().map(|filter| SubscribeFilter::new(filter.clone(), QoS::AtMostOnce));
            self.client.try_subscribe_many(filters).map_err(|error| format!("cannot subscribe: {error}"))?;
        }
        Ok(())
    }

    /// Records the id of a SUBSCRIBE packet that has been sent. The packets are sent in the order in which
    /// they were queued, so `id` belongs to the first one without an id.
    fn record_subscribe_sent(&mut self, id: u16) {
        if let Some(pending) =
            self.pending_subscriptions.iter_mut().find(|pending| pending.packet_id.is_none())
        {
            pending.packet_id = Some(id);
        }
    }

    fn handle_sub_ack(&mut self, ack: &SubAck) {
        let Some(index) =
            self.pending_subscriptions.iter().position(|pending| pending.packet_id == Some(ack.pkid))
        else {
            return;
        };
        let filters = self.pending_subscriptions.swap_remove(index).filters;
        for (filter, code) in filters.iter().zip(&ack.return_codes) {
            if *code == SubscribeReasonCode::Failure {
                tracing::error!(
                    "the broker rejected the subscription to {filter}. Check the broker's access list"
                );
            }
        }
        if self.pending_subscriptions.is_empty() {
            // Free the list's memory, which is significant with many clusters.
            self.pending_subscriptions = Vec::new();
            self.witness.borrow_mut().note_reconnect();
            tracing::info!("listening for requests at the broker {}", self.broker_host);
        }
    }

    async fn handle_request(&mut self, request: &Publish) -> Result<(), String> {
        let reply =
            self.witness.borrow_mut().handle(&request.topic, &request.payload, request.retain).map(|reply| {
                // An answer is neither retained nor retransmitted, because a late one is useless.
                Publish::new(reply.topic, QoS::AtMostOnce, reply.payload)
            });
        if let Some(reply) = reply {
            self.has_unflushed_answers = true;
            with_write_timeout(self.connection.write(Packet::Publish(reply))).await?;
        }
        Ok(())
    }

    /// Sends the buffered answers once all received packets have been handled, so that a batch of answers
    /// takes one system call.
    async fn flush_if_idle(&mut self) -> Result<(), String> {
        if !self.has_unflushed_answers || self.connection.has_buffered_events() {
            return Ok(());
        }
        self.has_unflushed_answers = false;
        with_write_timeout(self.connection.flush()).await
    }
}

async fn with_write_timeout(write: impl Future<Output = Result<(), StateError>>) -> Result<(), String> {
    match tokio::time::timeout(NETWORK_TIMEOUT, write).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the broker did not accept the witness's answer in time".to_owned()),
    }
}

/// Returns a random delay between 0.5 and 1.5 times `wait`, so that the clients of a restarted broker do not
/// all reconnect at once.
fn jittered(wait: Duration) -> Duration {
    const RANDOM_RANGE: u32 = 1 << 16;
    let mut bytes = [0; 2];
    let random = match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => u32::from(u16::from_le_bytes(bytes)),
        Err(_) => RANDOM_RANGE / 2,
    };
    wait / 2 + wait * random / RANDOM_RANGE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_slowly_and_resets_after_a_stable_connection() {
        let mut backoff = Backoff::new();
        let waits: Vec<_> = (0..=100).map(|_| backoff.next(false).as_millis()).collect();
        assert_eq!(waits[..4], [100, 200, 300, 300]);
        assert!(waits.iter().sum::<u128>() >= 30_000);
        assert_eq!(backoff.next(false), MAX_BACKOFF);
        assert_eq!((backoff.next(true).as_millis(), backoff.next(false).as_millis()), (100, 200));
    }

    #[test]
    fn jitter_changes_the_delay_by_at_most_half() {
        for _ in 0..1000 {
            let wait = jittered(Duration::from_secs(10));
            assert!((Duration::from_secs(5)..Duration::from_secs(15)).contains(&wait), "{wait:?}");
        }
    }
}
