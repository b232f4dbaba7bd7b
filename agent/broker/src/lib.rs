//! One MQTT session, kept up: connects, subscribes again after each connect, backs off with jitter, and throws away what
//! an old connection still held (a late message is worse than none). What is said and heard is the caller's.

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

/// The longest wait, for a broker that has been away for half a minute.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// For the connect to each address, for the login, and for each flush. The lookup of a name has its own limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that lasts so long was not thrown out by another client of its name.
const STANDS: Duration = Duration::from_secs(2);
/// So many that did not, one after the other, were.
const THROWN_OUT: u32 = 3;
/// For what is still queued when the agent ends.
const FLUSH: Duration = Duration::from_millis(200);
/// Larger than anything that is heard on these topics. A larger message is dropped.
const HEARD_MAX: usize = 16 * 1024;
/// The longest message that is sent, with its topic. The state of a host with 256 guests and their backups takes half of it.
pub const MAX_SENT_BYTES: usize = 1 << 20;

/// How to reach a broker.
pub struct SessionSettings {
    /// Where it listens.
    pub broker: Broker,
    /// The client id: two sessions with one id throw each other out.
    pub client_id: String,
    /// The files' part of it.
    pub credentials: BrokerCredentials,
    /// An idle connection is tested this often; a silent broker is given up after twice as long.
    pub keep_alive: Duration,
    /// The message that the broker publishes for us if we fall silent.
    pub last_will: Option<LastWill>,
    /// How many messages may wait for the socket.
    pub queue_capacity: usize,
}

impl SessionSettings {
    /// The alarm if another client seems to use the same id.
    fn rival(&self) -> String {
        format!(
            "the broker keeps closing this connection, because another client also uses the id {}. Give each cluster at this broker its own \
             name, and run only one agent on each host",
            self.client_id
        )
    }

    fn connection(&self, heard_max: usize) -> (AsyncClient, MqttConnection) {
        let mut options = MqttOptions::new(self.client_id.as_str(), &self.broker.host, self.broker.port);
        options
            .set_keep_alive(self.keep_alive)
            .set_clean_session(true)
            .set_max_packet_size(heard_max, MAX_SENT_BYTES);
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

    /// Logs in once, for a command that has to know why this fails.
    pub async fn test_login(&self) -> Result<(), ConnectionError> {
        // The first event is the broker's answer to the login.
        self.connection(HEARD_MAX).1.poll().await.map(drop)
    }
}

/// Whether the session stands, for whoever wants to know. After a reload the one before may still be ending.
#[derive(Debug, Default)]
pub struct SessionStatus {
    connected: AtomicBool,
    latest: Mutex<Latest>,
}

/// The session begun last, and why it does not stand.
#[derive(Debug, Default)]
struct Latest {
    number: u64,
    trouble: Option<String>,
}

/// One session's own say in [`SessionStatus`]: what a replaced one says changes nothing.
pub struct Own<'session> {
    session: &'session SessionStatus,
    number: u64,
    connected: Cell<bool>,
    /// The last message that was dropped. A broker sends it again after each connect if it was retained.
    too_large: RefCell<Option<OversizedMessage>>,
}

impl SessionStatus {
    /// Whether the broker has accepted this connection.
    pub fn is_connected(&self) -> bool {
        self.connected.load(Relaxed)
    }

    /// Why it does not stand.
    pub fn failure(&self) -> Option<String> {
        self.latest.lock().ok().and_then(|latest| latest.trouble.clone())
    }

    /// A new session takes the place of the one before.
    pub fn begin_session(&self) -> Own<'_> {
        let number = self.latest.lock().map_or(0, |mut latest| {
            latest.number += 1;
            latest.number
        });
        Own { session: self, number, connected: Cell::new(false), too_large: RefCell::default() }
    }
}

impl Own<'_> {
    fn is_connected(&self) -> bool {
        self.connected.get()
    }

    /// Says how it stands: `None`, it does.
    pub fn set_failure(&self, trouble: Option<String>) {
        self.tell(trouble.is_none(), trouble);
    }

    fn tell(&self, connected: bool, trouble: Option<String>) {
        self.connected.set(connected);
        if let Ok(mut latest) = self.session.latest.lock()
            && latest.number == self.number
        {
            self.session.connected.store(connected, Relaxed);
            latest.trouble = trouble;
        }
    }
}

/// The two directions of a session.
pub trait SessionHandler {
    /// The type of the messages that the rest of the process hands over.
    type Outgoing;

    /// The largest message that is heard.
    const MAX_RECEIVED_BYTES: usize = HEARD_MAX;

    /// The topic to listen on.
    fn topic(&self) -> Option<&str>;

    /// The broker accepted the connection (again).
    fn on_connected(&mut self, client: &AsyncClient);

    /// Publishes one message; full or lost, it is dropped.
    fn publish(&mut self, out: Self::Outgoing, client: &AsyncClient);

    /// A message arrived on the topic.
    fn on_message(&mut self, publish: Publish);

    /// A message on the topic was dropped, because no message of ours is so large.
    fn on_oversized_message(&mut self) {}

    /// The connection is no more.
    fn on_disconnected(&mut self) {}

    /// Handed over while there is no connection.
    fn queue_offline(&mut self, _out: Self::Outgoing) {}

    /// The oldest message that was published without one has this packet identifier, 0 if none.
    fn on_sent(&mut self, _packet: u16) {}

    /// The broker acknowledged the message with this packet identifier.
    fn on_acknowledged(&mut self, _packet: u16) {}

    /// After anything was sent or heard.
    fn after_event(&mut self) {}
}

/// How long to wait after so many failed attempts in a row. A host that lives on the witness's word kills its workloads 3 s after
/// it has lost that: a broker that is restarted must be noticed at once.
const fn pause(failed: u32) -> Duration {
    match failed {
        0 => Duration::from_millis(100),
        1 => Duration::from_millis(200),
        2..=100 => Duration::from_millis(300),
        _ => BACKOFF_MAX,
    }
}

/// Keeps a session up until `outbox` closes.
pub async fn run_session<T: SessionHandler>(
    settings: SessionSettings,
    session: &SessionStatus,
    mut outbox: mpsc::Receiver<T::Outgoing>,
    talk: T,
) {
    let talk = RefCell::new(talk);
    let (mut failed, mut thrown_out) = (0, 0u32);
    let session = &session.begin_session();
    session.set_failure(Some("not connected yet".to_owned()));
    loop {
        // A new client each time: requests queued for the old connection must not come out of the new one.
        let (client, mut events) = settings.connection(T::MAX_RECEIVED_BYTES);
        let rival = (thrown_out >= THROWN_OUT).then(|| settings.rival());
        let began = Instant::now();
        let trouble = tokio::select! {
            trouble = listen(&mut events, &client, session, &talk, rival.as_deref()) => trouble,
            () = forward(&mut outbox, &client, session, &talk) => {
                let connected = session.is_connected();
                session.set_failure(Some("closed".to_owned()));
                if !connected {
                    // Polled now it would connect, and throw out the session that took its place.
                    return;
                }
                // With a goodbye the broker would keep the last will to itself, and what is retained would go on saying
                // that all is well.
                if settings.last_will.is_none() {
                    drop(client.try_disconnect());
                }
                // Queued messages go out first, and acknowledgements come in.
                let last = listen(&mut events, &client, session, &talk, None);
                drop(tokio::time::timeout(FLUSH, last).await);
                return;
            }
        };
        talk.borrow_mut().on_disconnected();
        if session.is_connected() {
            failed = 0;
            thrown_out = if began.elapsed() < STANDS { thrown_out.saturating_add(1) } else { 0 };
            tracing::warn!(broker = %settings.broker, session = settings.client_id, "connection to the broker lost: {trouble}");
        } else if failed == 0 {
            tracing::warn!(broker = %settings.broker, session = settings.client_id, "cannot connect to the broker: {trouble}");
        }
        session.set_failure(Some(if thrown_out >= THROWN_OUT { settings.rival() } else { trouble }));
        let wait = tokio::time::sleep(jittered(pause(failed)).max(events.reconnect_delay()));
        tokio::select! {
            () = wait => {}
            () = pass_over(&mut outbox, &talk) => {
                session.set_failure(Some("closed".to_owned()));
                return;
            }
        }
        failed = failed.saturating_add(1);
    }
}

/// Handles what the connection yields until it fails; says why it did.
async fn listen<T: SessionHandler>(
    events: &mut MqttConnection,
    client: &AsyncClient,
    session: &Own<'_>,
    talk: &RefCell<T>,
    rival: Option<&str>,
) -> String {
    let began = Instant::now();
    let mut rival = rival.map(str::to_owned);
    loop {
        if rival.is_some() && session.is_connected() && began.elapsed() >= STANDS {
            rival = None;
            session.set_failure(None);
        }
        let packet = match events.poll().await {
            Ok(MqttEvent::Incoming(packet)) => packet,
            Ok(MqttEvent::TooLarge(message)) => {
                talk.borrow_mut().on_oversized_message();
                if session.too_large.borrow().as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                    session.too_large.replace(Some(message));
                }
                continue;
            }
            Ok(MqttEvent::Outgoing(outgoing)) => {
                if let Outgoing::Publish(packet) = outgoing {
                    talk.borrow_mut().on_sent(packet);
                }
                continue;
            }
            Err(error) => return BrokerError(&error.to_string()).to_string(),
        };
        match packet {
            Packet::ConnAck(_) => {
                let mut talk = talk.borrow_mut();
                // rumqttc does not subscribe again by itself.
                if let Some(topic) = talk.topic()
                    && let Err(error) = client.try_subscribe(topic, QoS::AtMostOnce)
                {
                    return format!("cannot subscribe: {error}");
                }
                session.tell(true, rival.clone());
                talk.on_connected(client);
            }
            Packet::SubAck(ack) if ack.return_codes.contains(&SubscribeReasonCode::Failure) => {
                return "the broker rejected the subscription. Check the broker's access list".to_owned();
            }
            Packet::Publish(publish) => talk.borrow_mut().on_message(publish),
            Packet::PubAck(ack) => talk.borrow_mut().on_acknowledged(ack.pkid),
            Packet::Disconnect => return "the broker closed the connection".to_owned(),
            // Pings are rumqttc's own business; the rest is never sent to a client.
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
        talk.borrow_mut().after_event();
    }
}

/// Says what comes out of `outbox` while connected and has it kept else; ends when the outbox closes.
async fn forward<T: SessionHandler>(
    outbox: &mut mpsc::Receiver<T::Outgoing>,
    client: &AsyncClient,
    session: &Own<'_>,
    talk: &RefCell<T>,
) {
    while let Some(out) = outbox.recv().await {
        let mut talk = talk.borrow_mut();
        if session.is_connected() { talk.publish(out, client) } else { talk.queue_offline(out) }
    }
}

/// While the broker is disconnected, hands each message of `outbox` to `talk`, which keeps it for later.
async fn pass_over<T: SessionHandler>(outbox: &mut mpsc::Receiver<T::Outgoing>, talk: &RefCell<T>) {
    while let Some(out) = outbox.recv().await {
        talk.borrow_mut().queue_offline(out);
    }
}

/// Between half of `wait` and one and a half: hosts that lost the broker together do not come back in step.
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

    struct Silent;

    impl SessionHandler for Silent {
        type Outgoing = ();

        fn topic(&self) -> Option<&str> {
            None
        }

        fn on_connected(&mut self, _: &AsyncClient) {}

        fn publish(&mut self, (): (), _: &AsyncClient) {}

        fn on_message(&mut self, _: Publish) {}
    }

    fn cluster_at(port: u16) -> Cluster {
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

    /// Two clusters of one name at one broker.
    #[test]
    #[ignore = "needs mosquitto"]
    fn two_clients_of_one_name_are_told_of_each_other() {
        run_async(async {
            let broker = palisade_testing::broker::TestBroker::start(None);
            let cluster = cluster_at(broker.port);
            let (one, other) = (SessionStatus::default(), SessionStatus::default());
            let rivals = [&one, &other].map(|session| {
                let (out, outbox) = mpsc::channel::<()>(1);
                (out, run_session(settings(&cluster), session, outbox, Silent))
            });
            let told = |session: &SessionStatus| {
                session
                    .failure()
                    .is_some_and(|trouble| trouble.contains("another client also uses the id test"))
            };
            let both = async {
                while !(told(&one) && told(&other)) {
                    tokio::task::yield_now().await;
                }
            };
            let [(a, first), (b, second)] = rivals;
            let done = async {
                both.await;
                drop((a, b));
            };
            tokio::join!(first, second, done);
        });
    }

    #[test]
    fn a_replaced_session_never_marks_the_new_one_closed() {
        run_async(async {
            // Nobody listens there any more: the session fails, and waits.
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let cluster = cluster_at(port);
            let settings = settings(&cluster);
            let session = SessionStatus::default();
            let (out, outbox) = mpsc::channel(1);
            let old = run_session(settings, &session, outbox, Silent);
            let reload = async {
                while session.failure().is_none_or(|trouble| trouble == "not connected yet") {
                    tokio::task::yield_now().await;
                }
                let new = session.begin_session();
                new.set_failure(None);
                drop(out);
                new
            };
            let ((), new) = tokio::join!(old, reload);
            assert!(session.is_connected() && session.failure().is_none(), "{:?}", session.failure());
            new.set_failure(Some("lost".to_owned()));
            assert_eq!((session.is_connected(), session.failure().as_deref()), (false, Some("lost")));
        });
    }

    /// The restart of a broker and the longest wait together stay well below the grace of 3 s.
    #[test]
    fn half_a_minute_of_attempts_comes_fast() {
        let fast: Duration = (0..=100).map(pause).sum();
        assert!((0..=100).all(|failed| pause(failed) <= Duration::from_millis(300)));
        assert!(fast >= Duration::from_secs(30) && pause(101) == BACKOFF_MAX);
    }

    #[test]
    fn jitter_stays_within_half_and_one_and_a_half() {
        for _ in 0..1000 {
            let wait = jittered(Duration::from_secs(10));
            assert!((Duration::from_secs(5)..Duration::from_secs(15)).contains(&wait), "{wait:?}");
        }
    }
}
