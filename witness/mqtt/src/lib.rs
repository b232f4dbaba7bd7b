//! A single connection to an MQTT broker. Both the agent and the witness use this crate.
//!
//! This crate uses rumqttc's packet format and session state, but replaces its event loop. That loop drops
//! the connection when a message exceeds the size limit. A broker sends a retained message again after every
//! connect, so one oversized message would lock a client out for good. [`MqttConnection`] skips such a
//! message and reports it instead.
//!
//! The caller decides what to publish, and when to reconnect.

#![expect(clippy::result_large_err, reason = "the error type is rumqttc's, and ends the connection")]

mod connect_race;
mod dns_cache;
#[cfg(feature = "tls")]
mod tls;
mod wire;

use std::time::Duration;

use flume::Receiver;
use rumqttc::{
    AsyncClient, ConnAck, Connect, ConnectReturnCode, ConnectionError, MqttOptions, MqttState, Outgoing,
    Packet, PingReq, Request, StateError,
};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

pub use wire::OversizedMessage;
use wire::{PacketStream, ReadOutcome};

/// The minimum time between two connects. AWS IoT rejects a client that connects more often. Only a connect
/// that reached the broker counts, so a broker that is down can be retried sooner.
const MIN_CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of received packets that are handled before the replies are flushed.
const MAX_BATCH_PACKETS: usize = 10;

/// An event on the connection.
#[derive(Debug)]
pub enum MqttEvent {
    /// A packet was received.
    Incoming(Packet),
    /// A packet was sent.
    Outgoing(Outgoing),
    /// A received message exceeded the size limit, and was skipped.
    TooLarge(OversizedMessage),
}

/// A connection to a broker. After an error, the caller creates a new one.
pub struct MqttConnection {
    options: MqttOptions,
    #[cfg(feature = "tls")]
    tls: Option<tls::SharedTlsConfig>,
    /// The time limit for connecting to each address, for the login including the TLS handshake, and for each
    /// flush.
    network_timeout: Duration,
    requests: Receiver<Request>,
    state: MqttState,
    /// The open connection, once the login has succeeded.
    stream: Option<PacketStream>,
    /// A skipped message that [`Self::poll`] has yet to report.
    oversized: Option<OversizedMessage>,
    next_ping_at: Instant,
    /// When the CONNECT packet was sent.
    connect_sent_at: Option<Instant>,
}

impl MqttConnection {
    /// Creates a connection, and a client that can queue up to `queue_len` requests for it. Nothing is sent
    /// before the first call of [`Self::poll`].
    #[must_use]
    pub fn new(options: MqttOptions, network_timeout: Duration, queue_len: usize) -> (AsyncClient, Self) {
        let (request_sender, requests) = flume::bounded(queue_len);
        let state = MqttState::new(options.inflight(), false);
        let next_ping_at = Instant::now();
        let connection = Self {
            options,
            #[cfg(feature = "tls")]
            tls: None,
            network_timeout,
            requests,
            state,
            stream: None,
            oversized: None,
            next_ping_at,
            connect_sent_at: None,
        };
        (AsyncClient::from_senders(request_sender), connection)
    }

    /// Waits for the next event. The first call connects to the broker, and returns its CONNACK.
    ///
    /// # Errors
    /// Returns the reason why the connection ended. The connection cannot be used after that.
    pub async fn poll(&mut self) -> Result<MqttEvent, ConnectionError> {
        if self.stream.is_none() {
            let ack = self.connect().await?;
            self.next_ping_at = Instant::now() + self.options.keep_alive();
            return Ok(MqttEvent::Incoming(Packet::ConnAck(ack)));
        }
        loop {
            if let Some(event) = self.state.events.pop_front() {
                return Ok(match event {
                    rumqttc::Event::Incoming(packet) => MqttEvent::Incoming(packet),
                    rumqttc::Event::Outgoing(outgoing) => MqttEvent::Outgoing(outgoing),
                });
            }
            if let Some(oversized) = self.oversized.take() {
                return Ok(MqttEvent::TooLarge(oversized));
            }
            self.run_once().await?;
        }
    }

    /// Whether there are events that [`Self::poll`] can return without waiting.
    #[must_use]
    pub fn has_buffered_events(&self) -> bool {
        !self.state.events.is_empty()
    }

    /// Writes a packet to the send buffer, bypassing the client's queue. Does nothing before the login.
    ///
    /// # Errors
    /// Fails if the packet cannot be encoded, or a full buffer cannot be sent.
    pub async fn write(&mut self, packet: Packet) -> Result<(), StateError> {
        match &mut self.stream {
            Some(stream) => stream.write(packet).await,
            None => Ok(()),
        }
    }

    /// Sends the buffered packets.
    ///
    /// # Errors
    /// Fails if the socket cannot be written.
    pub async fn flush(&mut self) -> Result<(), StateError> {
        match &mut self.stream {
            Some(stream) => stream.flush().await,
            None => Ok(()),
        }
    }

    /// Returns how long the next connection must wait so that the broker does not reject it.
    #[must_use]
    pub fn reconnect_delay(&self) -> Duration {
        self.connect_sent_at
            .map_or(Duration::ZERO, |sent_at| MIN_CONNECT_INTERVAL.saturating_sub(sent_at.elapsed()))
    }

    async fn connect(&mut self) -> Result<ConnAck, ConnectionError> {
        let (host, port) = self.options.broker_address();
        let host = host.trim_matches(['[', ']']);
        let dns_entry = dns_cache::DNS_CACHE.entry(host)?;
        let mut addresses = dns_entry.addresses(dns_cache::resolve).await?;
        for address in &mut addresses {
            address.set_port(port);
        }
        let (address, tcp) =
            connect_race::first_to_accept(&addresses, self.network_timeout, TcpStream::connect).await?;
        let ack = timeout(self.network_timeout, self.log_in(host, tcp)).await;
        let ack = ack.unwrap_or(Err(ConnectionError::NetworkTimeout));
        dns_entry.note_login_result(address, ack.is_ok());
        ack
    }

    /// Performs the TLS handshake, if configured, and the MQTT login. The broker's certificate must be valid
    /// for `host`, whichever address has accepted the connection.
    #[cfg_attr(not(feature = "tls"), allow(unused_variables, reason = "only TLS needs the name"))]
    async fn log_in(&mut self, host: &str, tcp: TcpStream) -> Result<ConnAck, ConnectionError> {
        tcp.set_nodelay(true)?;
        #[cfg(feature = "tls")]
        let transport = tls::wrap_in_tls(self.tls.clone(), host, tcp).await?;
        #[cfg(not(feature = "tls"))]
        let transport = Box::new(tcp);
        let mut stream = PacketStream::new(transport, self.options.max_packet_size());
        let mut connect = Connect::new(self.options.client_id());
        connect.keep_alive = u16::try_from(self.options.keep_alive().as_secs()).unwrap_or(u16::MAX);
        connect.clean_session = self.options.clean_session();
        connect.last_will = self.options.last_will();
        connect.login = self.options.credentials();
        stream.write(Packet::Connect(connect)).await?;
        self.connect_sent_at = Some(Instant::now());
        stream.flush().await?;
        match stream.read().await? {
            ReadOutcome::Packet(Packet::ConnAck(ack)) if ack.code == ConnectReturnCode::Success => {
                self.stream = Some(stream);
                Ok(ack)
            }
            ReadOutcome::Packet(Packet::ConnAck(ack)) => Err(ConnectionError::ConnectionRefused(ack.code)),
            ReadOutcome::Packet(packet) => Err(ConnectionError::NotConnAck(packet)),
            ReadOutcome::TooLarge(_) => Err(StateError::WrongPacket.into()),
        }
    }

    /// Waits for received packets, a queued request or the time for a ping, and handles whichever comes
    /// first.
    async fn run_once(&mut self) -> Result<(), ConnectionError> {
        let Self { stream, state, requests, .. } = self;
        let Some(stream) = stream else { return Err(StateError::ConnectionAborted.into()) };
        let may_send = state.inflight() < self.options.inflight() && state.collision.is_none();
        tokio::select! {
            first = stream.read() => {
                if let Some(oversized) = handle_batch(first?, stream, state).await? {
                    self.oversized = Some(oversized);
                }
            }
            request = requests.recv_async(), if may_send => {
                let request = request.map_err(|_| ConnectionError::RequestsDone)?;
                if let Some(packet) = state.handle_outgoing_packet(request)? {
                    stream.write(packet).await?;
                }
            }
            () = sleep_until(self.next_ping_at) => {
                self.next_ping_at = Instant::now() + self.options.keep_alive();
                // Send no ping while an oversized message is still arriving. The response would be stuck
                // behind that message, and the connection would be considered dead.
                if !stream.take_skip_progress()
                    && let Some(ping) = state.handle_outgoing_packet(Request::PingReq(PingReq))?
                {
                    stream.write(ping).await?;
                }
            }
        }
        timeout(self.network_timeout, stream.flush()).await.map_err(|_| ConnectionError::FlushTimeout)??;
        Ok(())
    }
}

/// Handles `first` and the packets that are already buffered after it. Stops at an oversized message and
/// returns it, so that it is reported before later packets.
async fn handle_batch(
    first: ReadOutcome,
    stream: &mut PacketStream,
    state: &mut MqttState,
) -> Result<Option<OversizedMessage>, StateError> {
    let mut next = Some(first);
    let mut handled_count = 0;
    while let Some(outcome) = next {
        match outcome {
            ReadOutcome::Packet(packet) => {
                if let Some(reply) = state.handle_incoming_packet(packet)? {
                    stream.write(reply).await?;
                }
            }
            ReadOutcome::TooLarge(oversized) => return Ok(Some(oversized)),
        }
        handled_count += 1;
        next = if handled_count < MAX_BATCH_PACKETS { stream.next_buffered()? } else { None };
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use rumqttc::{Publish, QoS};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::dns_cache::tests::{finish_lookup, loopback, slow_resolver};

    /// Accepts one login, and then sends all `messages` at once. Each is given as a topic and a payload
    /// length.
    async fn fake_broker(listener: TcpListener, messages: &[(String, usize)]) {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 256]).await.unwrap() > 0);
        let mut bytes = BytesMut::from(&[0x20, 2, 0, 0][..]);
        for (topic, payload) in messages {
            let publish = Publish::new(topic.as_str(), QoS::AtMostOnce, vec![b'x'; *payload]);
            Packet::Publish(publish).write(&mut bytes, usize::MAX).unwrap();
        }
        socket.write_all(&bytes).await.unwrap();
        // Keep the connection open until the client closes it.
        while socket.read(&mut [0; 256]).await.is_ok_and(|read| read > 0) {}
    }

    #[tokio::test]
    async fn oversized_messages_are_reported_in_order_with_the_others() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut options = MqttOptions::new("test", "127.0.0.1", listener.local_addr().unwrap().port());
        options.set_max_packet_size(1000, 1000);
        let messages: Vec<(String, usize)> =
            (0..50).map(|index| (index.to_string(), if index % 20 == 10 { 300_000 } else { 10 })).collect();
        let receive = async {
            let (_client, mut connection) = MqttConnection::new(options, Duration::from_secs(10), 1);
            assert_eq!(connection.reconnect_delay(), Duration::ZERO);
            let mut received = Vec::new();
            while received.len() < messages.len() {
                match connection.poll().await.unwrap() {
                    MqttEvent::Incoming(Packet::Publish(publish)) => received.push((publish.topic, true)),
                    MqttEvent::TooLarge(message) => received.push((message.topic, false)),
                    MqttEvent::Incoming(_) | MqttEvent::Outgoing(_) => {}
                }
            }
            assert!(connection.reconnect_delay() > Duration::ZERO, "a broker may reject the next connect");
            received
        };
        let (received, ()) = tokio::join!(receive, fake_broker(listener, &messages));
        let sent: Vec<_> = messages.into_iter().map(|(topic, payload)| (topic, payload == 10)).collect();
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn an_address_that_fails_the_login_is_tried_last_even_without_dns() {
        let broken_listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
        let port = broken_listener.local_addr().unwrap().port();
        let dns_entry = dns_cache::DNS_CACHE.entry("broker.test").unwrap();
        finish_lookup(&dns_entry, Ok(loopback(&[2, 3]))).await;
        // This lookup hangs, which keeps the connection from starting a real one.
        let (_answer, resolver) = slow_resolver();
        dns_entry.addresses(resolver).await.unwrap();
        let connect = || async move {
            let options = MqttOptions::new("test", "broker.test", port);
            let (_client, mut connection) = MqttConnection::new(options, Duration::from_secs(10), 1);
            connection.poll().await.is_ok()
        };
        let (is_connected, ()) = tokio::join!(connect(), async { drop(broken_listener.accept().await) });
        assert!(!is_connected);
        let working_listener = TcpListener::bind(("127.0.0.3", port)).await.unwrap();
        tokio::select! {
            is_connected = connect() => assert!(is_connected),
            () = async {
                fake_broker(working_listener, &[]).await;
                std::future::pending::<()>().await;
            } => {}
        }
    }
}
