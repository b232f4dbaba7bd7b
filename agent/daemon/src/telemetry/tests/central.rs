//! An end-to-end test of central monitoring in a production-like setup. Mosquitto runs with the configuration
//! and the access list from `doc/`, both sides use TLS certificates, and `mosquitto_sub` is the subscriber.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeSet;
use std::io::BufRead as _;
use std::process::{Child, Command, Stdio};

use palisade_broker::tls;

use super::*;
use crate::testing::broker::{TestCa, free_port};

/// The number of events that each host produces while the broker is down: ten per second for two minutes.
const EVENTS_DURING_OUTAGE: u64 = 120 * 10;
const EVENTS_BEFORE_OUTAGE: u64 = 50;
const EVENTS_AFTER_OUTAGE: u64 = 500;
const TEXT_BYTES: usize = 1000;
/// How many submitted events may still be waiting for the spool (the disk queue of events) to store them.
/// This is less than the capacity of the spool's input queue.
const MAX_UNSTORED_EVENTS: u64 = 100;
const PAGE_BYTES: u64 = 4096;

/// The certificates, database directory and port of the broker, which stay the same when it restarts.
struct BrokerSetup {
    ca: TestCa,
    database_dir: TempDir,
    port: u16,
}

impl BrokerSetup {
    fn new() -> Self {
        let ca = TestCa::new();
        ca.sign("broker", "IP:127.0.0.1");
        for name in ["a", "b", "monitoring"] {
            ca.sign(name, &format!("DNS:{name}"));
        }
        for name in ["a.key", "b.key"] {
            use std::os::unix::fs::PermissionsExt;
            std::fs::set_permissions(ca.file_path(name), std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        Self { ca, database_dir: TempDir::new(), port: free_port() }
    }

    fn start_broker(&self) -> TestBroker {
        let doc = concat!(env!("CARGO_MANIFEST_DIR"), "/doc/");
        let database_dir = self.database_dir.path();
        let config = std::fs::read_to_string(format!("{doc}mosquitto.conf")).unwrap();
        let certs = self.ca.file_path("");
        let mut config = config
            .replace("listener 8883\n", &format!("listener {} 127.0.0.1\nuser root\n", self.port))
            .replace("/etc/mosquitto/certs/palisade-ca.pem", &format!("{}ca.pem", certs.display()))
            .replace("/etc/mosquitto/certs/", &certs.display().to_string())
            .replace("/etc/mosquitto/palisade.acl", &format!("{doc}mosquitto.acl"));
        // On Debian, these settings come from the main configuration file, which includes ours.
        config
            .insert_str(0, &format!("persistence true\npersistence_location {}/\n", database_dir.display()));
        // Keep the broker's log out of the test's output.
        config.push_str("log_dest none\n");
        TestBroker::start_with_config(&config, self.port)
    }

    fn client_command(&self, program: &str, user: &str) -> Command {
        let mut command = Command::new(program);
        let port = self.port.to_string();
        command
            .args(["-h", "127.0.0.1", "-p", &port, "-q", "1", "--cafile"])
            .arg(self.ca.file_path("ca.pem"));
        command.arg("--cert").arg(self.ca.file_path(&format!("{user}.pem")));
        command.arg("--key").arg(self.ca.file_path(&format!("{user}.key")));
        command
    }

    /// Returns a cluster configuration that uses the certificate of the host `name`.
    fn cluster(&self, name: &str) -> Cluster {
        let host = |id: u8, name: &str| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{}-0000-0000-0000-000000000001\"\n\
                 links = [\"127.0.0.1:{}\"]\n",
                id + 1,
                7411 + u16::from(id)
            )
        };
        let file = |name: &str| self.ca.file_path(name).display().to_string();
        let text = format!(
            "[cluster]\nname = \"edge-a\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [telemetry]\nbroker = \"mqtts://127.0.0.1:{}\"\nca = \"{}\"\ncertificate = \"{}\"\n\
             key = {{ file = \"{}\" }}\n{}{}",
            self.port,
            file("ca.pem"),
            file(&format!("{name}.pem")),
            file(&format!("{name}.key")),
            host(0, "a"),
            host(1, "b"),
        );
        Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the telemetry handles of the host `name`, and the future that runs its MQTT session.
    fn start_agent(
        &self,
        name: &'static str,
        dir: &TempDir,
    ) -> (TestAgent, impl Future<Output = ()> + use<>) {
        let counters = Arc::new(Counters::default());
        let encoder = EventEncoder { host: name.to_owned(), incarnation: "00000000000000aa".to_owned() };
        let (spool, spool_receiver) = spool_channel(encoder, counters.clone());
        let spool_handle = spool_receiver
            .spawn_with_store(SpoolDisk::new(dir.path()), SpoolLimits::for_disk_size(64 << 20))
            .unwrap();
        let (outbox_sender, outbox) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let channels = (outbox_sender.downgrade(), outbox, None);
        let agent = TestAgent { spool, outbox_sender: Some(outbox_sender), counters: counters.clone() };
        let cluster = self.cluster(name);
        let tls_settings = cluster.telemetry.as_ref().unwrap().broker.tls.as_ref().unwrap();
        let tls = tls::load(tls_settings, &mut ring::digest::Context::new(&ring::digest::SHA256));
        let credentials =
            BrokerCredentials { login: None, tls: Some(tls.unwrap_or_else(|error| panic!("{error}"))) };
        let session = async move {
            let session = SessionStatus::default();
            super::super::run(
                &cluster,
                name,
                credentials,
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
}

/// A `mosquitto_sub` process with a persistent session, for which the broker queues messages.
struct Monitoring {
    process: Child,
    lines: mpsc::Receiver<String>,
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl Monitoring {
    fn subscribe(setup: &BrokerSetup) -> Self {
        let mut command = setup.client_command("mosquitto_sub", "monitoring");
        command.args(["-i", "central", "-c", "-F", "%t %p", "-t", "palisade/edge-a/#"]);
        let process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut process = process.expect("mosquitto_sub is not installed: apt-get install mosquitto-clients");
        let (line_sender, lines) = mpsc::channel(64);
        let stdout = std::io::BufReader::new(process.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if line_sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        Self { process, lines }
    }

    /// Returns the next line of output, if one is waiting. `mosquitto_sub` exits when it loses its
    /// connection, so it is restarted here and resumes its session.
    fn next(&mut self, setup: &BrokerSetup) -> Option<String> {
        match self.lines.try_recv() {
            Ok(line) => Some(line),
            Err(mpsc::error::TryRecvError::Empty) => None,
            Err(mpsc::error::TryRecvError::Disconnected) => {
                *self = Self::subscribe(setup);
                None
            }
        }
    }
}

/// The events that central monitoring has received from one host.
#[derive(Default)]
struct ReceivedEvents {
    ids: BTreeSet<String>,
    /// The numbers of the events in order of arrival, without duplicates.
    events: Vec<u64>,
    duplicates: usize,
}

impl ReceivedEvents {
    fn receive(&mut self, message: &serde_json::Value) {
        if !self.ids.insert(message["id"].as_str().unwrap().to_owned()) {
            self.duplicates += 1;
            return;
        }
        assert_eq!(message["event"]["kind"], "alarm", "expected only alarms: {message}");
        let number = message["event"]["what"].as_str().unwrap().split(' ').nth(1).unwrap();
        self.events.push(number.parse().unwrap());
    }
}

fn long_event(number: u64) -> Box<Event> {
    Box::new(Event::Alarm(record::Alarm {
        message: format!("number {number} {}", "x".repeat(TEXT_BYTES)),
        code: None,
        subject: AlarmSubject::default(),
    }))
}

/// Submits events as the agent's run loop does, but slowly enough that the spool drops none.
async fn submit_events(agent: &mut TestAgent, numbers: std::ops::Range<u64>) {
    for number in numbers {
        agent.push_event(long_event(number));
        while agent.counters.spool_events.value()
            + agent.counters.telemetry_acknowledged.value()
            + MAX_UNSTORED_EVENTS
            < number
        {
            tokio::task::yield_now().await;
        }
        // SAFE-12: memory use stays bounded, because the backlog is on disk.
        assert!(agent.counters.spool_memory_bytes.value() < 256 * 1024);
    }
}

/// Returns the resident set size of this process.
fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * PAGE_BYTES
}

/// Mosquitto is killed, and the hosts produce two minutes' worth of events without it. It then comes back,
/// and is restarted once more while the hosts catch up. The subscriber must receive every event of each host
/// in order, apart from duplicates. The test also checks that one host cannot publish as another.
#[test]
#[ignore = "needs openssl and mosquitto"]
fn no_event_is_lost_during_a_two_minute_broker_outage() {
    let setup = BrokerSetup::new();
    run_async(async {
        let broker = setup.start_broker();
        while std::net::TcpStream::connect(("127.0.0.1", setup.port)).is_err() {
            tokio::task::yield_now().await;
        }
        let mut monitoring = Monitoring::subscribe(&setup);
        let dir_a = TempDir::new();
        let dir_b = TempDir::new();
        let (mut agent_a, session_a) = setup.start_agent("a", &dir_a);
        let (mut agent_b, session_b) = setup.start_agent("b", &dir_b);

        // Host `a` publishes to a topic of host `b`. The broker acknowledges the message, but its access list
        // must keep it from being delivered.
        let mut rogue = setup.client_command("mosquitto_pub", "a");
        rogue.args(["-t", "palisade/edge-a/host/b/state", "-r", "-m", "{\"rogue\":true}"]);
        assert!(rogue.status().expect("mosquitto_pub is not installed").success());

        let test = async {
            let mut received_a = ReceivedEvents::default();
            let mut received_b = ReceivedEvents::default();
            let mut other_topics = BTreeSet::new();
            let mut receive_line =
                |line: String, received_a: &mut ReceivedEvents, received_b: &mut ReceivedEvents| {
                    let (topic, payload) = line.split_once(' ').unwrap();
                    let message: serde_json::Value = serde_json::from_str(payload).unwrap();
                    assert!(message.get("rogue").is_none(), "{line}");
                    match (topic, message["host"].as_str()) {
                        ("palisade/edge-a/event", Some("a")) => received_a.receive(&message),
                        ("palisade/edge-a/event", Some("b")) => received_b.receive(&message),
                        _ => drop(other_topics.insert(topic.to_owned())),
                    }
                };

            let state = TelemetryMessage::State(serde_json::from_str(STATUS).unwrap());
            assert!(agent_a.outbox_sender.as_ref().unwrap().try_send(state).is_ok());
            submit_events(&mut agent_a, 0..EVENTS_BEFORE_OUTAGE).await;
            submit_events(&mut agent_b, 0..EVENTS_BEFORE_OUTAGE).await;
            while received_a.events.len() + received_b.events.len()
                < 2 * usize::try_from(EVENTS_BEFORE_OUTAGE).unwrap()
            {
                match monitoring.next(&setup) {
                    Some(line) => receive_line(line, &mut received_a, &mut received_b),
                    None => tokio::task::yield_now().await,
                }
            }
            // SIGUSR1 makes the broker save its database, so that the subscription survives the kill.
            nix::sys::signal::kill(broker.pid(), nix::sys::signal::Signal::SIGUSR1).unwrap();
            let database = setup.database_dir.path().join("mosquitto.db");
            while !std::fs::read(&database).is_ok_and(|bytes| bytes.windows(7).any(|part| part == b"central"))
            {
                tokio::task::yield_now().await;
            }
            broker.kill();

            let outage_end = EVENTS_BEFORE_OUTAGE + EVENTS_DURING_OUTAGE;
            submit_events(&mut agent_a, EVENTS_BEFORE_OUTAGE..outage_end / 2).await;
            submit_events(&mut agent_b, EVENTS_BEFORE_OUTAGE..outage_end / 2).await;
            let resident_at_mid_outage = resident_bytes();
            submit_events(&mut agent_a, outage_end / 2..outage_end).await;
            submit_events(&mut agent_b, outage_end / 2..outage_end).await;
            // The backlog must go to disk instead of accumulating in memory.
            let growth = resident_bytes().saturating_sub(resident_at_mid_outage);
            assert!(growth < 4 << 20, "memory grew by {growth} bytes");

            let broker = setup.start_broker();
            while agent_a.counters.telemetry_acknowledged.value() < EVENTS_DURING_OUTAGE / 3 {
                match monitoring.next(&setup) {
                    Some(line) => receive_line(line, &mut received_a, &mut received_b),
                    None => tokio::task::yield_now().await,
                }
            }

            broker.stop_gracefully();
            let _broker = setup.start_broker();
            let total = outage_end + EVENTS_AFTER_OUTAGE;
            for number in outage_end..total {
                submit_events(&mut agent_a, number..number + 1).await;
                submit_events(&mut agent_b, number..number + 1).await;
                while let Some(line) = monitoring.next(&setup) {
                    receive_line(line, &mut received_a, &mut received_b);
                }
            }

            let expected: Vec<u64> = (0..total).collect();
            while received_a.events.len() < expected.len() || received_b.events.len() < expected.len() {
                match monitoring.next(&setup) {
                    Some(line) => receive_line(line, &mut received_a, &mut received_b),
                    None => tokio::task::yield_now().await,
                }
            }
            // Every event has arrived, in order.
            assert!(received_a.events == expected && received_b.events == expected);
            eprintln!(
                "{} events of each host; again: {} and {}",
                total, received_a.duplicates, received_b.duplicates
            );
            assert!(other_topics.contains("palisade/edge-a/host/a/state"), "{other_topics:?}");
            assert_eq!(
                agent_a.counters.spool_lost_events.value() + agent_b.counters.spool_lost_events.value(),
                0
            );
            agent_a.outbox_sender = None;
            agent_b.outbox_sender = None;
        };
        tokio::join!(session_a, session_b, test);
    });
}
