//! Keeps an MQTT session with a broker alive.
//!
//! [`run_session`] connects, subscribes again after each reconnect, and backs off with jitter. Messages that
//! were queued for a lost connection are discarded, because a late message is worse than none. The caller's
//! [`SessionHandler`] decides what to publish, and processes what is received.

mod credentials;
pub mod tls;

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

pub use credentials::BrokerCredentials;
use palisade_config::Broker;
use palisade_mqtt::{MqttConnection, MqttEvent, OversizedMessage};
use palisade_proto::broker::BrokerError;
use rumqttc::{
    AsyncClient, ConnectionError, LastWill, MqttOptions, Outgoing, Packet, Publish, QoS, SubscribeReasonCode,
    mqttbytes,
};
use tokio::sync::mpsc;

/// The delay between connection attempts once the broker has been unreachable for about half a minute.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Limits each connection attempt, the login, and each flush. The DNS lookup has a separate limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that ends sooner than this may have been displaced by another client with the same ID.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(2);
/// After this many short connections in a row, a duplicate client ID is reported as the cause.
const DUPLICATE_ID_THRESHOLD: u32 = 3;
/// How long a closing session may take to send its queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// Larger than any valid message on the subscribed topics. A larger message is dropped.
const DEFAULT_MAX_RECEIVED_BYTES: usize = 16 * 1024;
/// The size limit of a sent message, including its topic. The state of a host with 256 guests and their
/// backups needs about half of this.
pub const MAX_SENT_BYTES: usize = 1 << 20;

/// How to reach a broker.
pub struct SessionSettings {
    /// The broker's address.
    pub broker: Broker,
    /// The client ID. Two sessions with the same ID keep disconnecting each other.
    pub client_id: String,
    /// The login and the TLS configuration.
    pub credentials: BrokerCredentials,
    /// How often an idle connection is pinged. The connection is dropped if the broker is silent for twice
    /// this long.
    pub keep_alive: Duration,
    /// The message that the broker publishes for us if we fall silent.
    pub last_will: Option<LastWill>,
    /// How many messages may wait for the socket.
    pub queue_capacity: usize,
}

impl SessionSettings {
    fn duplicate_id_message(&self) -> String {
        format!(
            "the broker keeps closing this connection, because another client also uses the id {}. Give each cluster at this broker its own \
             name, and run only one agent on each host",
            self.client_id
        )
    }

    fn new_connection(&self, max_received_bytes: usize) -> (AsyncClient, MqttConnection) {
        let mut options = MqttOptions::new(self.client_id.as_str(), &self.broker.host, self.broker.port);
        options
            .set_keep_alive(self.keep_alive)
            .set_clean_session(true)
            .set_max_packet_size(max_received_bytes, MAX_SENT_BYTES);
        if let Some((user, password)) = &self.credentials.login {
            options.set_credentials(user.as_str(), password.as_str());
        }
        if let Some(will) = &self.last_will {
            options.set_last_will(will.clone());
        }
        let (client, connection) = MqttConnection::new(options, CONNECT_TIMEOUT, self.queue_capacity);
        match &self.credentials.tls {
            Some(tls) => (client, connection.with_tls(tls.clone())),
            None => (client, connection),
        }
    }

    /// Logs in once without retrying, so that a command can report why the login fails.
    #[expect(clippy::result_large_err, reason = "the error type is rumqttc's")]
    pub async fn test_login(&self) -> Result<(), ConnectionError> {
        let (_client, mut connection) = self.new_connection(DEFAULT_MAX_RECEIVED_BYTES);
        // The first event is the broker's answer to the login.
        connection.poll().await.map(drop)
    }
}

/// The connection state of the newest session, shared with the rest of the process. After a reload, the
/// previous session may still be shutting down, so only the newest one can update this.
#[derive(Debug, Default)]
pub struct SessionStatus {
    connected: AtomicBool,
    latest: Mutex<LatestSession>,
}

/// The sequence number of the newest session, and the reason why it is not working.
#[derive(Debug, Default)]
struct LatestSession {
    number: u64,
    failure: Option<String>,
}

/// One session's handle for updating a [`SessionStatus`]. Updates from a replaced session are ignored.
pub struct StatusReporter<'status> {
    status: &'status SessionStatus,
    number: u64,
    connected: Cell<bool>,
    /// The last message that was dropped for its size. The broker resends a retained message after each
    /// reconnect, and it should be logged only once.
    last_oversized: RefCell<Option<OversizedMessage>>,
}

impl SessionStatus {
    /// Whether the broker has accepted this connection.
    pub fn is_connected(&self) -> bool {
        self.connected.load(Relaxed)
    }

    /// Why the session is not working, if it is not.
    pub fn failure(&self) -> Option<String> {
        self.latest.lock().ok().and_then(|latest| latest.failure.clone())
    }

    /// Registers a new session, which replaces the previous one.
    pub fn begin_session(&self) -> StatusReporter<'_> {
        let number = self.latest.lock().map_or(0, |mut latest| {
            latest.number += 1;
            latest.number
        });
        StatusReporter {
            status: self,
            number,
            connected: Cell::new(false),
            last_oversized: RefCell::default(),
        }
    }
}

impl StatusReporter<'_> {
    fn is_connected(&self) -> bool {
        self.connected.get()
    }

    /// Reports that the session has failed, or with `None` that it is connected.
    pub fn set_failure(&self, failure: Option<String>) {
        self.set_state(failure.is_none(), failure);
    }

    fn set_state(&self, connected: bool, failure: Option<String>) {
        self.connected.set(connected);
        if let Ok(mut latest) = self.status.latest.lock()
            && latest.number == self.number
        {
            self.status.connected.store(connected, Relaxed);
            latest.failure = failure;
        }
    }
}

/// Publishes the outgoing messages of a session, and processes its incoming ones.
pub trait SessionHandler {
    /// The type of the messages that the rest of the process hands over.
    type Outgoing;

    /// The size limit of a received message.
    const MAX_RECEIVED_BYTES: usize = DEFAULT_MAX_RECEIVED_BYTES;

    /// The topic to subscribe to.
    fn topic(&self) -> Option<&str>;

    /// Called each time that the broker accepts a connection.
    fn on_connected(&mut self, client: &AsyncClient);

    /// Publishes one message. The message is dropped if the queue is full or the connection is lost.
    fn publish(&mut self, message: Self::Outgoing, client: &AsyncClient);

    /// Called for each message that arrives on the topic.
    fn on_message(&mut self, publish: Publish);

    /// Called when a message on the topic is dropped because it exceeds [`Self::MAX_RECEIVED_BYTES`].
    fn on_oversized_message(&mut self) {}

    /// Called when the connection is lost, or an attempt to connect fails.
    fn on_disconnected(&mut self) {}

    /// Called instead of [`Self::publish`] while there is no connection. By default, the message is dropped.
    fn queue_offline(&mut self, _message: Self::Outgoing) {}

    /// Called when a published message is sent, in the order of publication. The packet identifier is 0 if
    /// the message has none.
    fn on_sent(&mut self, _packet_id: u16) {}

    /// Called when the broker acknowledges the message with this packet identifier.
    fn on_acknowledged(&mut self, _packet_id: u16) {}

    /// Called after each incoming packet has been handled.
    fn after_event(&mut self) {}
}

/// The delay before the next connection attempt.
///
/// The first delays are short. A host may depend on the *witness*, a tie-breaking voter that is reached
/// through the broker, and kills its workloads 3 s after losing quorum. So it must reconnect quickly after a
/// broker restart.
const fn backoff(failed_attempts: u32) -> Duration {
    match failed_attempts {
        0 => Duration::from_millis(100),
        1 => Duration::from_millis(200),
        2..=100 => Duration::from_millis(300),
        _ => BACKOFF_MAX,
    }
}

/// Keeps a session up until `outbox` closes.
pub async fn run_session<T: SessionHandler>(
    settings: SessionSettings,
    status: &SessionStatus,
    mut outbox: mpsc::Receiver<T::Outgoing>,
    handler: T,
) {
    let handler = RefCell::new(handler);
    let mut failed_attempts = 0;
    let mut short_connections = 0u32;
    let status = &status.begin_session();
    status.set_failure(Some("not connected yet".to_owned()));

    loop {
        // Use a new client each time, so that requests queued for the old connection are not sent on the new
        // one.
        let (client, mut connection) = settings.new_connection(T::MAX_RECEIVED_BYTES);
        let duplicate_id_warning = if short_connections >= DUPLICATE_ID_THRESHOLD {
            Some(settings.duplicate_id_message())
        } else {
            None
        };
        let started_at = Instant::now();
        let failure = tokio::select! {
            failure = listen(&mut connection, &client, status, &handler, duplicate_id_warning.as_deref()) => failure,
            () = forward(&mut outbox, &client, status, &handler) => {
                let connected = status.is_connected();
                status.set_failure(Some("closed".to_owned()));
                if !connected {
                    // Polling now would connect, and so disconnect the session that has replaced this one.
                    return;
                }
                // Disconnect cleanly only if there is no last will. A clean disconnect makes the broker
                // discard the will, so the retained status would keep saying that this host is healthy.
                if settings.last_will.is_none() {
                    drop(client.try_disconnect());
                }
                // Keep polling for a moment, to send the queued messages and receive their acknowledgements.
                let flush = listen(&mut connection, &client, status, &handler, None);
                drop(tokio::time::timeout(FLUSH_TIMEOUT, flush).await);
                return;
            }
        };

        handler.borrow_mut().on_disconnected();
        if status.is_connected() {
            failed_attempts = 0;
            short_connections = if started_at.elapsed() < STABLE_CONNECTION_AGE {
                short_connections.saturating_add(1)
            } else {
                0
            };
            tracing::warn!(broker = %settings.broker, session = settings.client_id, "connection to the broker lost: {failure}");
        } else if failed_attempts == 0 {
            tracing::warn!(broker = %settings.broker, session = settings.client_id, "cannot connect to the broker: {failure}");
        }
        let suspects_duplicate_id = short_connections >= DUPLICATE_ID_THRESHOLD;
        status.set_failure(Some(if suspects_duplicate_id {
            settings.duplicate_id_message()
        } else {
            failure
        }));

        let wait = tokio::time::sleep(jittered(backoff(failed_attempts)).max(connection.reconnect_delay()));
        tokio::select! {
            () = wait => {}
            () = queue_while_offline(&mut outbox, &handler) => {
                status.set_failure(Some("closed".to_owned()));
                return;
            }
        }
        failed_attempts = failed_attempts.saturating_add(1);
    }
}

/// Handles the connection's events until it fails, and returns the reason. `duplicate_id_warning` stays in
/// the status until the connection has proved stable.
async fn listen<T: SessionHandler>(
    connection: &mut MqttConnection,
    client: &AsyncClient,
    status: &StatusReporter<'_>,
    handler: &RefCell<T>,
    duplicate_id_warning: Option<&str>,
) -> String {
    let started_at = Instant::now();
    let mut duplicate_id_warning = duplicate_id_warning.map(str::to_owned);
    loop {
        if duplicate_id_warning.is_some()
            && status.is_connected()
            && started_at.elapsed() >= STABLE_CONNECTION_AGE
        {
            duplicate_id_warning = None;
            status.set_failure(None);
        }
        let packet = match connection.poll().await {
            Ok(MqttEvent::Incoming(packet)) => packet,
            Ok(MqttEvent::TooLarge(message)) => {
                handler.borrow_mut().on_oversized_message();
                if status.last_oversized.borrow().as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                    status.last_oversized.replace(Some(message));
                }
                continue;
            }
            Ok(MqttEvent::Outgoing(outgoing)) => {
                if let Outgoing::Publish(packet) = outgoing {
                    handler.borrow_mut().on_sent(packet);
                }
                continue;
            }
            Err(error) => return BrokerError(&error.to_string()).to_string(),
        };
        match packet {
            Packet::ConnAck(_) => {
                let mut handler = handler.borrow_mut();
                // rumqttc does not subscribe again by itself.
                if let Some(topic) = handler.topic()
                    && let Err(error) = client.try_subscribe(topic, QoS::AtMostOnce)
                {
                    return format!("cannot subscribe: {error}");
                }
                status.set_state(true, duplicate_id_warning.clone());
                handler.on_connected(client);
            }
            Packet::SubAck(ack) if ack.return_codes.contains(&SubscribeReasonCode::Failure) => {
                return "the broker rejected the subscription. Check the broker's access list".to_owned();
            }
            Packet::Publish(publish) => handler.borrow_mut().on_message(publish),
            Packet::PubAck(ack) => handler.borrow_mut().on_acknowledged(ack.pkid),
            Packet::Disconnect => return "the broker closed the connection".to_owned(),
            // rumqttc handles pings itself, and the other packets need no action.
            mqttbytes::v4::Packet::Connect(_)
            | Packet::SubAck(_)
            | Packet::PubRec(_)
            | Packet::PubRel(_)
            | Packet::PubComp(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::UnsubAck(_)
            | Packet::PingReq
            | Packet::PingResp => {}
        }
        handler.borrow_mut().after_event();
    }
}

/// Passes each message from `outbox` to the handler, to be published or queued. Returns when `outbox` closes.
async fn forward<T: SessionHandler>(
    outbox: &mut mpsc::Receiver<T::Outgoing>,
    client: &AsyncClient,
    status: &StatusReporter<'_>,
    handler: &RefCell<T>,
) {
    while let Some(message) = outbox.recv().await {
        let mut handler = handler.borrow_mut();
        if status.is_connected() { handler.publish(message, client) } else { handler.queue_offline(message) }
    }
}

/// Passes each message from `outbox` to the handler's offline queue. Returns when `outbox` closes.
async fn queue_while_offline<T: SessionHandler>(
    outbox: &mut mpsc::Receiver<T::Outgoing>,
    handler: &RefCell<T>,
) {
    while let Some(message) = outbox.recv().await {
        handler.borrow_mut().queue_offline(message);
    }
}

/// Scales `wait` by a random factor between 0.5 and 1.5, so that hosts do not all reconnect at once.
fn jittered(wait: Duration) -> Duration {
    let random = std::collections::hash_map::RandomState::new().build_hasher().finish();
    let thousandths = u32::try_from(random % 1000).unwrap_or(0);
    wait / 2 + wait * thousandths / 1000
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use palisade_config::Cluster;
    use palisade_testing::run_async;

    use super::*;

    struct NoopHandler;

    impl SessionHandler for NoopHandler {
        type Outgoing = ();

        fn topic(&self) -> Option<&str> {
            None
        }

        fn on_connected(&mut self, _: &AsyncClient) {}

        fn publish(&mut self, (): (), _: &AsyncClient) {}

        fn on_message(&mut self, _: Publish) {}
    }

    fn cluster_with_broker_port(port: u16) -> Cluster {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [telemetry]\nbroker = \"mqtt://127.0.0.1:{port}\"\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
        );
        Cluster::parse(&text, "t").unwrap()
    }

    fn settings(cluster: &Cluster) -> SessionSettings {
        SessionSettings {
            broker: cluster.telemetry.as_ref().unwrap().broker.clone(),
            client_id: "test".to_owned(),
            credentials: BrokerCredentials::default(),
            keep_alive: Duration::from_secs(5),
            last_will: None,
            queue_capacity: 1,
        }
    }

    /// This happens when two clusters with the same name use one broker.
    #[test]
    #[ignore = "needs mosquitto"]
    fn two_clients_with_one_id_both_report_the_duplicate() {
        run_async(async {
            let broker = palisade_testing::broker::TestBroker::start(None);
            let cluster = cluster_with_broker_port(broker.port);
            let first_status = SessionStatus::default();
            let second_status = SessionStatus::default();
            let sessions = [&first_status, &second_status].map(|session| {
                let (sender, outbox) = mpsc::channel::<()>(1);
                (sender, run_session(settings(&cluster), session, outbox, NoopHandler))
            });
            let reports_duplicate = |session: &SessionStatus| {
                session
                    .failure()
                    .is_some_and(|failure| failure.contains("another client also uses the id test"))
            };
            let both_report_duplicate = async {
                while !(reports_duplicate(&first_status) && reports_duplicate(&second_status)) {
                    tokio::task::yield_now().await;
                }
            };
            let [(first_sender, first), (second_sender, second)] = sessions;
            let done = async {
                both_report_duplicate.await;
                drop((first_sender, second_sender));
            };
            tokio::join!(first, second, done);
        });
    }

    #[test]
    fn a_replaced_session_never_marks_the_new_one_closed() {
        run_async(async {
            // The listener is closed at once, so the session fails to connect and backs off.
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let cluster = cluster_with_broker_port(port);
            let settings = settings(&cluster);
            let session = SessionStatus::default();
            let (sender, outbox) = mpsc::channel(1);
            let old = run_session(settings, &session, outbox, NoopHandler);
            let reload = async {
                while session.failure().is_none_or(|failure| failure == "not connected yet") {
                    tokio::task::yield_now().await;
                }
                let new = session.begin_session();
                new.set_failure(None);
                drop(sender);
                new
            };
            let ((), new) = tokio::join!(old, reload);
            assert!(session.is_connected() && session.failure().is_none(), "{:?}", session.failure());
            new.set_failure(Some("lost".to_owned()));
            assert_eq!((session.is_connected(), session.failure().as_deref()), (false, Some("lost")));
        });
    }

    /// A broker's restart plus one backoff delay must stay well below 3 s, after which a host without quorum
    /// kills its workloads.
    #[test]
    fn backoff_stays_short_for_half_a_minute() {
        let fast: Duration = (0..=100).map(backoff).sum();
        assert!((0..=100).all(|failed_attempts| backoff(failed_attempts) <= Duration::from_millis(300)));
        assert!(fast >= Duration::from_secs(30) && backoff(101) == BACKOFF_MAX);
    }

    #[test]
    fn jitter_stays_within_half_and_one_and_a_half() {
        for _ in 0..1000 {
            let wait = jittered(Duration::from_secs(10));
            assert!((Duration::from_secs(5)..Duration::from_secs(15)).contains(&wait), "{wait:?}");
        }
    }
}
