//! Tests of telemetry from the agent's run loop to a subscriber, most of them through a real MQTT broker.
//!
//! Tags such as SAFE-6 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeSet;

use palisade_core::record::{self, AlarmSubject, Event};
use rumqttc::{Event as Mqtt, MqttOptions, Packet};

use super::spool_index::SpoolLimits;
use super::store::SpoolDisk;
use super::*;
use crate::testing::broker::TestBroker;
use crate::testing::{TempDir, run_async};

mod central;
mod examples;

const STATUS: &str = r#"{"cluster":"t","host":"a","incarnation":"x","admitted":true,"quorate":true,"found":null,
    "coordinator":"a","view":["a"],"electorate":["a"],"dead":[],"hosts":[],"workloads":[],
    "witness":{"configured":false,"proven_ms":null,"granting":false},"fence_paths":[],"not_armed":[],
    "journal":{"ok":true,"error":null},"alarms":[]}"#;

fn cluster(port: u16) -> Cluster {
    let host = |id: u8, name: &str| {
        format!(
            "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{}-0000-0000-0000-000000000001\"\n\
             links = [\"127.0.0.1:{}\"]\n",
            id + 1,
            7411 + u16::from(id)
        )
    };
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [telemetry]\nbroker = \"mqtt://127.0.0.1:{port}\"\n{}{}",
        host(0, "a"),
        host(1, "b")
    );
    Cluster::parse(&text, "t").unwrap()
}

/// The telemetry handles that an agent's run loop holds.
struct TestAgent {
    spool: SpoolSender,
    outbox_sender: Option<mpsc::Sender<TelemetryMessage>>,
    counters: Arc<Counters>,
}

impl TestAgent {
    fn push_event(&mut self, event: Box<Event>) {
        let boot_us = self.spool.next_timestamp_us();
        self.spool.push_event(boot_us, event);
    }
}

/// Returns the handles of a new agent, and the future that runs its MQTT session.
fn start_agent(port: u16, dir: &TempDir) -> (TestAgent, impl Future<Output = ()>) {
    let counters = Arc::new(Counters::default());
    let encoder = EventEncoder { host: "a".to_owned(), incarnation: "00000000000000aa".to_owned() };
    let (spool, spool_receiver) = spool_channel(encoder, counters.clone());
    let spool_handle = spool_receiver
        .spawn_with_store(SpoolDisk::new(dir.path()), SpoolLimits::for_disk_size(1 << 20))
        .unwrap();
    let (outbox_sender, outbox) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let channels = (outbox_sender.downgrade(), outbox, None);
    let agent = TestAgent { spool, outbox_sender: Some(outbox_sender), counters: counters.clone() };
    let session = async move {
        let session = SessionStatus::default();
        super::run(
            &cluster(port),
            "a",
            BrokerCredentials::default(),
            &session,
            channels,
            spool_handle,
            counters,
            Default::default(),
        )
        .await;
    };
    (agent, session)
}

/// An MQTT client that subscribes to all topics of the cluster, as central monitoring does.
struct Subscriber {
    client: AsyncClient,
    event_loop: rumqttc::EventLoop,
}

impl Subscriber {
    fn new(port: u16) -> Self {
        let mut options = MqttOptions::new("central", "127.0.0.1", port);
        options.set_max_packet_size(palisade_broker::MAX_SENT_BYTES, palisade_broker::MAX_SENT_BYTES);
        let (client, event_loop) = AsyncClient::new(options, 8);
        Self { client, event_loop }
    }

    /// Waits for the next message, and returns its topic and payload. Returns `None` when the broker confirms
    /// the subscription.
    async fn next(&mut self) -> Option<(String, serde_json::Value)> {
        loop {
            match self.event_loop.poll().await {
                Ok(Mqtt::Incoming(Packet::ConnAck(_))) => {
                    self.client.try_subscribe("palisade/t/#", QoS::AtLeastOnce).unwrap();
                }
                Ok(Mqtt::Incoming(Packet::SubAck(_))) => return None,
                Ok(Mqtt::Incoming(Packet::Publish(publish))) => {
                    return Some((publish.topic, serde_json::from_slice(&publish.payload).unwrap()));
                }
                Ok(_) => {}
                // The broker is not up yet.
                Err(_) => tokio::task::yield_now().await,
            }
        }
    }
}

fn numbered_alarm(number: u32) -> Box<Event> {
    Box::new(Event::Alarm(record::Alarm {
        message: format!("number {number}"),
        code: None,
        subject: AlarmSubject::default(),
    }))
}

#[test]
#[ignore = "needs mosquitto"]
fn a_subscriber_receives_events_state_health_and_the_last_will() {
    run_async(async {
        let broker = TestBroker::start(None);
        let dir = TempDir::new();
        let (mut agent, session) = start_agent(broker.port, &dir);
        let test = async {
            let mut subscriber = Subscriber::new(broker.port);
            while subscriber.next().await.is_some() {}
            agent.push_event(Box::new(Event::Away(record::Away {})));
            let mut state: Box<palisade_client::Status> = serde_json::from_str(STATUS).unwrap();
            // Make the message large, with three backup jobs for each of the maximum number of workloads.
            state.jobs.resize_with(3 * palisade_proto::MAX_WORKLOADS, Default::default);
            assert!(agent.outbox_sender.as_ref().unwrap().try_send(TelemetryMessage::State(state)).is_ok());
            let mut has_away_event = false;
            let mut is_quorate = false;
            let mut levels = BTreeSet::new();
            loop {
                let Some((topic, message)) = subscriber.next().await else { continue };
                assert_eq!(message["schema"], messages::SCHEMA_VERSION, "{topic}");
                match topic.as_str() {
                    "palisade/t/event" => {
                        has_away_event = message["host"] == "a" && message["event"]["kind"] == "away"
                    }
                    "palisade/t/host/a/state" if message["agent"] == "gone" => break,
                    "palisade/t/host/a/state" => is_quorate = message["quorate"] == true,
                    health => {
                        let level = health.strip_prefix("palisade/t/host/a/health/").expect(health);
                        assert_eq!(message["level"], level);
                        levels.insert(level.to_owned());
                    }
                }
                if has_away_event && is_quorate && levels.len() == 4 {
                    // Closing the queue ends the agent's session.
                    agent.outbox_sender.take();
                }
            }
        };
        tokio::join!(session, test);
    });
}

/// The last events, such as the stop of the agent, are published before the agent ends.
#[test]
#[ignore = "needs mosquitto"]
fn pending_events_are_published_before_the_session_ends() {
    run_async(async {
        let broker = TestBroker::start(None);
        let dir = TempDir::new();
        let (mut agent, session) = start_agent(broker.port, &dir);
        let test = async {
            let mut subscriber = Subscriber::new(broker.port);
            while subscriber.next().await.is_some() {}
            while agent.counters.telemetry_connected.value() == 0 {
                tokio::task::yield_now().await;
            }
            agent.push_event(numbered_alarm(1));
            agent.push_event(Box::new(Event::Left(record::Left { reason: "stopped".to_owned() })));
            agent.spool.close(agent.outbox_sender.take().unwrap());
            let mut kinds = Vec::new();
            while kinds.len() < 2 {
                if let Some((topic, message)) = subscriber.next().await
                    && topic == "palisade/t/event"
                {
                    kinds.push(message["event"]["kind"].as_str().unwrap().to_owned());
                }
            }
            assert_eq!(kinds, ["alarm", "left"]);
        };
        tokio::join!(session, test);
    });
}

/// The broker is killed while events keep coming, and the agent restarts before the broker is back.
#[test]
#[ignore = "needs mosquitto"]
fn events_survive_a_broker_outage_and_an_agent_restart() {
    run_async(async {
        let broker = TestBroker::start(None);
        let dir = TempDir::new();
        let port = broker.port;
        let (mut first_agent, session) = start_agent(port, &dir);
        let before_restart = async {
            first_agent.push_event(numbered_alarm(0));
            while first_agent.counters.telemetry_acknowledged.value() == 0 {
                tokio::task::yield_now().await;
            }
            broker.kill();
            while first_agent.counters.telemetry_connected.value() == 1 {
                tokio::task::yield_now().await;
            }
            for number in 1..100 {
                first_agent.push_event(numbered_alarm(number));
            }
            first_agent.spool.close(first_agent.outbox_sender.take().unwrap());
        };
        tokio::join!(session, before_restart);
        drop(first_agent);

        // The restarted agent uses the same spool directory.
        let (mut second_agent, session) = start_agent(port, &dir);
        let after_restart = async {
            for number in 100..200 {
                second_agent.push_event(numbered_alarm(number));
            }
            let _broker = TestBroker::start(Some(port));
            let mut subscriber = Subscriber::new(port);
            let mut received = Vec::new();
            let mut ids = BTreeSet::new();
            while received.last() != Some(&199) {
                let Some((topic, message)) = subscriber.next().await else { continue };
                if topic == "palisade/t/event" {
                    let number = message["event"]["what"].as_str().unwrap().strip_prefix("number ").unwrap();
                    assert!(ids.insert(message["id"].as_str().unwrap().to_owned()), "{message}");
                    received.push(number.parse::<u32>().unwrap());
                }
            }
            assert!(received.is_sorted(), "{received:?}");
            second_agent.outbox_sender.take();
            received
        };
        let ((), received) = tokio::join!(session, after_restart);
        // The subscriber may have missed the first events, because the agent can reconnect before the
        // subscriber does. After the first received event, none may be missing.
        let first_number = received[0];
        assert_eq!(received, (first_number..200).collect::<Vec<_>>());
    });
}

#[test]
fn events_that_do_not_fit_in_the_queue_are_counted_as_dropped() {
    let counters = Arc::new(Counters::default());
    let encoder = EventEncoder { host: "a".to_owned(), incarnation: "00000000000000aa".to_owned() };
    let (mut spool, _spool_receiver) = spool_channel(encoder, counters.clone());
    // The spool's thread is not running, so its queue fills up. Further events are counted, and do not block.
    for number in 0..1000 {
        let boot_us = spool.next_timestamp_us();
        spool.push_event(boot_us, numbered_alarm(number));
    }
    assert_eq!(counters.telemetry_dropped.value(), 1000 - 256);
}

/// SAFE-6: events contain no secrets, so they need no redaction. Only their size has to be limited.
#[test]
fn an_oversized_event_is_sent_without_its_fields() {
    let encoder = EventEncoder { host: "a".to_owned(), incarnation: "00000000000000aa".to_owned() };
    let long_alarm = Event::Alarm(record::Alarm {
        message: "é".repeat(messages::MAX_MESSAGE_BYTES),
        code: None,
        subject: AlarmSubject::default(),
    });
    let message = encoder.encode_event(&encoder.event_id(1), 1, SystemTime::UNIX_EPOCH, &long_alarm);
    assert!(message.len() < 8192, "{}", message.len());
    let message: serde_json::Value = serde_json::from_slice(&message).unwrap();
    assert_eq!(message["event"], serde_json::json!({"kind": "too_long"}));
}
