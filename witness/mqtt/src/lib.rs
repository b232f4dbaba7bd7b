//! One connection to an MQTT broker, for the agent and the witness. Decides nothing: what is said, and when to connect again, is the
//! caller's.
//!
//! The format of the packets and the state of the session are rumqttc's. Its own connection ends at each message that is larger than a
//! limit, and a broker sends a retained one again after every connect: one such message would keep a client from its broker for ever.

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

/// AWS IoT rejects a client that connects more often. Nothing is lost by it: a broker that has just restarted has taken no connect yet.
const BETWEEN_CONNECTS: Duration = Duration::from_secs(1);
/// Packets that are handled together, and answered together.
const BATCH: usize = 10;

/// What has happened.
#[derive(Debug)]
pub enum MqttEvent {
    /// The broker sent this.
    Incoming(Packet),
    /// This was sent.
    Outgoing(Outgoing),
    /// The broker sent this, and it was dropped.
    TooLarge(OversizedMessage),
}

/// One connection, from its connect to its end.
pub struct MqttConnection {
    options: MqttOptions,
    #[cfg(feature = "tls")]
    tls: Option<tls::SharedTlsConfig>,
    /// For the connect to each address, for the login with its TLS handshake, and for each flush.
    limit: Duration,
    requests: Receiver<Request>,
    state: MqttState,
    wire: Option<PacketStream>,
    too_large: Option<OversizedMessage>,
    ping_at: Instant,
    /// When the broker was told who connects.
    told_at: Option<Instant>,
}

impl MqttConnection {
    /// With a queue of this length from the client. Nothing is done before the first poll.
    #[must_use]
    pub fn new(options: MqttOptions, limit: Duration, queue: usize) -> (AsyncClient, Self) {
        let (client, requests) = flume::bounded(queue);
        let state = MqttState::new(options.inflight(), false);
        let ping_at = Instant::now();
        let connection = Self {
            options,
            #[cfg(feature = "tls")]
            tls: None,
            limit,
            requests,
            state,
            wire: None,
            too_large: None,
            ping_at,
            told_at: None,
        };
        (AsyncClient::from_senders(client), connection)
    }

    /// Connects first, then waits for what happens next.
    ///
    /// # Errors
    /// Why the connection ended. It cannot be used again.
    pub async fn poll(&mut self) -> Result<MqttEvent, ConnectionError> {
        if self.wire.is_none() {
            let ack = self.connect().await?;
            self.ping_at = Instant::now() + self.options.keep_alive();
            return Ok(MqttEvent::Incoming(Packet::ConnAck(ack)));
        }
        loop {
            if let Some(event) = self.state.events.pop_front() {
                return Ok(match event {
                    rumqttc::Event::Incoming(packet) => MqttEvent::Incoming(packet),
                    rumqttc::Event::Outgoing(outgoing) => MqttEvent::Outgoing(outgoing),
                });
            }
            if let Some(too_large) = self.too_large.take() {
                return Ok(MqttEvent::TooLarge(too_large));
            }
            self.turn().await?;
        }
    }

    /// Whether something that was read is still to be polled.
    #[must_use]
    pub fn has_buffered_events(&self) -> bool {
        !self.state.events.is_empty()
    }

    /// Writes a packet at once, past the queue. It leaves with the next flush.
    ///
    /// # Errors
    /// Why it cannot be written.
    pub async fn write(&mut self, packet: Packet) -> Result<(), StateError> {
        match &mut self.wire {
            Some(wire) => wire.write(packet).await,
            None => Ok(()),
        }
    }

    /// Sends what was written.
    ///
    /// # Errors
    /// Why it cannot be sent.
    pub async fn flush(&mut self) -> Result<(), StateError> {
        match &mut self.wire {
            Some(wire) => wire.flush().await,
            None => Ok(()),
        }
    }

    /// How long the next connection has to wait so that the broker accepts it.
    #[must_use]
    pub fn reconnect_delay(&self) -> Duration {
        self.told_at.map_or(Duration::ZERO, |told| BETWEEN_CONNECTS.saturating_sub(told.elapsed()))
    }

    async fn connect(&mut self) -> Result<ConnAck, ConnectionError> {
        let (host, port) = self.options.broker_address();
        let host = host.trim_matches(['[', ']']);
        let name = dns_cache::DNS_CACHE.entry(host)?;
        let mut addresses = name.addresses(dns_cache::resolve).await?;
        addresses.iter_mut().for_each(|address| address.set_port(port));
        let (address, tcp) =
            connect_race::first_to_accept(&addresses, self.limit, TcpStream::connect).await?;
        let ack = timeout(self.limit, self.log_in(host, tcp)).await;
        let ack = ack.unwrap_or(Err(ConnectionError::NetworkTimeout));
        name.note_login_result(address, ack.is_ok());
        ack
    }

    /// The broker's certificate must be valid for `host`, whichever address has accepted the connection.
    #[cfg_attr(not(feature = "tls"), allow(unused_variables, reason = "only TLS needs the name"))]
    async fn log_in(&mut self, host: &str, tcp: TcpStream) -> Result<ConnAck, ConnectionError> {
        tcp.set_nodelay(true)?;
        #[cfg(feature = "tls")]
        let stream = tls::wrap_in_tls(self.tls.clone(), host, tcp).await?;
        #[cfg(not(feature = "tls"))]
        let stream = Box::new(tcp);
        let mut wire = PacketStream::new(stream, self.options.max_packet_size());
        let mut connect = Connect::new(self.options.client_id());
        connect.keep_alive = u16::try_from(self.options.keep_alive().as_secs()).unwrap_or(u16::MAX);
        connect.clean_session = self.options.clean_session();
        connect.last_will = self.options.last_will();
        connect.login = self.options.credentials();
        wire.write(Packet::Connect(connect)).await?;
        self.told_at = Some(Instant::now());
        wire.flush().await?;
        match wire.read().await? {
            ReadOutcome::Packet(Packet::ConnAck(ack)) if ack.code == ConnectReturnCode::Success => {
                self.wire = Some(wire);
                Ok(ack)
            }
            ReadOutcome::Packet(Packet::ConnAck(ack)) => Err(ConnectionError::ConnectionRefused(ack.code)),
            ReadOutcome::Packet(packet) => Err(ConnectionError::NotConnAck(packet)),
            ReadOutcome::TooLarge(_) => Err(StateError::WrongPacket.into()),
        }
    }

    /// Reads what has come, or sends what is to go.
    async fn turn(&mut self) -> Result<(), ConnectionError> {
        let Self { wire, state, requests, .. } = self;
        let Some(wire) = wire else { return Err(StateError::ConnectionAborted.into()) };
        let may_send = state.inflight() < self.options.inflight() && state.collision.is_none();
        tokio::select! {
            read = wire.read() => {
                let mut next = Some(read?);
                let mut taken = 0;
                while let Some(read) = next {
                    match read {
                        ReadOutcome::Packet(packet) => {
                            if let Some(answer) = state.handle_incoming_packet(packet)? {
                                wire.write(answer).await?;
                            }
                        }
                        // Told before more is read.
                        ReadOutcome::TooLarge(too_large) => {
                            self.too_large = Some(too_large);
                            break;
                        }
                    }
                    taken += 1;
                    next = if taken < BATCH { wire.next_buffered()? } else { None };
                }
            }
            request = requests.recv_async(), if may_send => {
                let request = request.map_err(|_| ConnectionError::RequestsDone)?;
                if let Some(packet) = state.handle_outgoing_packet(request)? {
                    wire.write(packet).await?;
                }
            }
            () = sleep_until(self.ping_at) => {
                self.ping_at = Instant::now() + self.options.keep_alive();
                // The answer to a ping would come behind it.
                if !wire.take_skip_progress()
                    && let Some(ping) = state.handle_outgoing_packet(Request::PingReq(PingReq))?
                {
                    wire.write(ping).await?;
                }
            }
        }
        timeout(self.limit, wire.flush()).await.map_err(|_| ConnectionError::FlushTimeout)??;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use rumqttc::{Publish, QoS};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::dns_cache::tests::{finish_lookup, loopback, slow_resolver};

    /// Sends all of this at once, after it has accepted the login.
    async fn fake_broker(listener: TcpListener, messages: &[(String, usize)]) {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 256]).await.unwrap() > 0);
        let mut bytes = BytesMut::from(&[0x20, 2, 0, 0][..]);
        for (topic, payload) in messages {
            let publish = Publish::new(topic.as_str(), QoS::AtMostOnce, vec![b'x'; *payload]);
            Packet::Publish(publish).write(&mut bytes, usize::MAX).unwrap();
        }
        socket.write_all(&bytes).await.unwrap();
        // Until the client has gone.
        while socket.read(&mut [0; 256]).await.is_ok_and(|read| read > 0) {}
    }

    #[tokio::test]
    async fn what_comes_at_once_is_heard_in_full_but_for_what_is_too_large() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut options = MqttOptions::new("test", "127.0.0.1", listener.local_addr().unwrap().port());
        options.set_max_packet_size(1000, 1000);
        let messages: Vec<(String, usize)> =
            (0..50).map(|at| (at.to_string(), if at % 20 == 10 { 300_000 } else { 10 })).collect();
        let hear = async {
            let (_client, mut connection) = MqttConnection::new(options, Duration::from_secs(10), 1);
            assert_eq!(connection.reconnect_delay(), Duration::ZERO);
            let mut heard = Vec::new();
            while heard.len() < messages.len() {
                match connection.poll().await.unwrap() {
                    MqttEvent::Incoming(Packet::Publish(publish)) => heard.push((publish.topic, true)),
                    MqttEvent::TooLarge(message) => heard.push((message.topic, false)),
                    MqttEvent::Incoming(_) | MqttEvent::Outgoing(_) => {}
                }
            }
            assert!(connection.reconnect_delay() > Duration::ZERO, "a broker may reject the next connect");
            heard
        };
        let (heard, ()) = tokio::join!(hear, fake_broker(listener, &messages));
        let sent: Vec<_> = messages.into_iter().map(|(topic, payload)| (topic, payload == 10)).collect();
        assert_eq!(heard, sent);
    }

    #[tokio::test]
    async fn an_address_that_accepts_but_fails_the_login_gives_way_while_the_name_server_is_dead() {
        let broken = TcpListener::bind("127.0.0.2:0").await.unwrap();
        let port = broken.local_addr().unwrap().port();
        let name = dns_cache::DNS_CACHE.entry("broker.test").unwrap();
        finish_lookup(&name, Ok(loopback(&[2, 3]))).await;
        // While this lookup hangs, the resolver of the system is not asked.
        let (_answer, resolver) = slow_resolver();
        name.addresses(resolver).await.unwrap();
        let connect = || async move {
            let options = MqttOptions::new("test", "broker.test", port);
            let (_client, mut connection) = MqttConnection::new(options, Duration::from_secs(10), 1);
            connection.poll().await.is_ok()
        };
        let (is_connected, ()) = tokio::join!(connect(), async { drop(broken.accept().await) });
        assert!(!is_connected);
        let sound = TcpListener::bind(("127.0.0.3", port)).await.unwrap();
        tokio::select! {
            is_connected = connect() => assert!(is_connected),
            () = async {
                fake_broker(sound, &[]).await;
                std::future::pending::<()>().await;
            } => {}
        }
    }
}
