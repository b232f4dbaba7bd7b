//! `palisade order`: signed commands, with which an operator controls a cluster from another machine.
//!
//! `make` writes an order to a file and signs it with an ssh key. `sign` adds a second operator's signature.
//! `send` publishes the file through the cluster's telemetry MQTT broker, and waits for the recipient host to
//! answer. Each order has a random nonce, so the host executes it at most once, no matter how many times it
//! is sent.

mod follow;

use std::cell::Cell;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, Subcommand};
use palisade_agent::run::telemetry_credentials;
use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{
    OrderAnswer, SIGNATURE_NAMESPACE, SignableOrder, VALIDITY_MAX, split_signatures,
};
use palisade_client::plans::QuestionId;
use palisade_config::OrderKind;
use palisade_config::order::OrderAccess;
use palisade_os::time::truncate_to_seconds;
use ring::rand::{SecureRandom as _, SystemRandom};
use rumqttc::{AsyncClient, Publish, QoS};
use tokio::sync::mpsc;

use crate::command::{CommandError, CommandResult, NO_REASON, print, write_new_file};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::plans::RestorePointOption;
use crate::signature;
use crate::time::{parse_duration_ms, parse_interval};

/// The MQTT keep-alive interval. Orders are urgent, so a dead connection has to be detected quickly.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The interval at which an unanswered order is resent. Resending is needed because the broker does not queue
/// messages for an agent that is restarting.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Send a signed command, such as a fence, from another machine.
///
/// A signed command is called an order. It reaches the host through the MQTT broker that is used for central
/// monitoring.
#[derive(Debug, Args)]
#[command(after_help = examples!(
    "order make fence b --cluster shop --to a --key ~/.ssh/id_ed25519 --out b.order",
    "order send b.order",
))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create and sign an order.
    ///
    /// The receiving host accepts it only once, and only for a few minutes according to its own clock.
    Make(Box<MakeOptions>),
    /// Show an order, and add a second operator's signature to it.
    ///
    /// Use this for the actions listed in `two_operators` under `[orders]`.
    Sign {
        /// The order file, as written by `palisade order make`.
        file: PathBuf,
        /// Your private Ed25519 key, or the public key if ssh-agent holds the private one.
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Send an order to its host, and print the response.
    ///
    /// Exits with 0 if the order was accepted, and with 1 if it was rejected or there was no response. For
    /// `fence` and `unfence`, the command waits for the result, and also exits with 1 if they fail.
    ///
    /// Without a configuration file, use `mosquitto_pub -t palisade/CLUSTER/command -f FILE`. The response
    /// arrives on the topic palisade/CLUSTER/host/HOST/order.
    Send {
        /// The order file, as written by `palisade order make`.
        file: PathBuf,
        /// The configuration, or a copy of it. Its `[telemetry]` section names the broker.
        #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
        config: PathBuf,
        /// How long to wait for the answer to the signed order, such as 10s.
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_interval)]
        wait: Duration,
    },
}

#[derive(Debug, Args)]
struct MakeOptions {
    #[arg(help = format!("The command: {}", signable_order_names()))]
    order: String,
    /// The host or workload to apply it to. Leave it out for disarm and arm.
    #[arg(value_name = "HOST|WORKLOAD")]
    about: Option<String>,
    /// The cluster's name.
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The host that executes the order. It must have quorum. For `unfence`, it must be the coordinator,
    /// which `palisade status` shows.
    #[arg(long, value_name = "HOST")]
    to: String,
    /// How long `maintenance-on`, `workload-unmanage` or `disarm` lasts, such as 2h.
    #[arg(long = "for", value_name = "TIME")]
    length: Option<String>,
    #[command(flatten)]
    choice: RestorePointOption,
    /// When answering a plan: the ID of the question, as shown by the plan, such as 4.2.0.
    #[arg(long, value_name = "ID")]
    question: Option<QuestionId>,
    /// How long the order is valid. At most 10min.
    #[arg(long, value_name = "TIME", default_value = "5min")]
    counts: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Your private Ed25519 key, or the public key if ssh-agent holds the private one.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Write the signed order to this file instead of printing it. An existing file is never overwritten.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::Make(options) => make(options).map(|()| ExitCode::SUCCESS),
        Command::Sign { file, key } => sign(file, key).map(|()| ExitCode::SUCCESS),
        Command::Send { file, config, wait } => send(file, config, *wait),
    }
}

fn make(options: &MakeOptions) -> Result<(), CommandError> {
    let kind = parse_order_kind(&options.order)?;
    let duration_ms = options.length.as_deref().map_or(Ok(0), parse_duration_ms)?;
    let validity = Duration::from_secs(parse_duration_ms(&options.counts)?.div_ceil(1000));
    if validity > VALIDITY_MAX {
        let max_minutes = VALIDITY_MAX.as_secs() / 60;
        return Err(CommandError::usage(format!(
            "a command cannot be valid for longer than {max_minutes} min"
        )));
    }
    let requested = UnresolvedOrder {
        kind,
        subject: options.about.clone().unwrap_or_default(),
        target_host: String::new(),
        duration_ms,
        restore_point: options.choice.restore_point()?,
        question: options.question,
        reason: options.reason.clone(),
    };
    let UnresolvedOrder { subject, restore_point, reason, .. } =
        requested.validate().map_err(CommandError::usage)?;

    let nonce = random_hex()?;
    let created_at = truncate_to_seconds(SystemTime::now());
    let order = SignableOrder {
        cluster: options.cluster.clone(),
        recipient_host: options.to.clone(),
        kind,
        subject,
        duration_ms,
        restore_point,
        question: options.question,
        reason,
        nonce,
        created_at,
        expires_at: created_at + validity,
    };
    let text = order.text();
    // The host sees only the text, so parsing the text must give back the same order.
    if SignableOrder::parse(&text).as_ref() != Ok(&order) {
        return Err(CommandError::usage(
            "a name is empty or has an invalid character. Check the names of the cluster, the host and the workload",
        ));
    }

    let signature = signature::sign(&options.key, SIGNATURE_NAMESPACE, &text)?;
    let message = format!("{text}{signature}");
    match &options.out {
        None => print(&message),
        Some(out) => write_new_file(out, message.as_bytes())?,
    }
    Ok(())
}

/// Returns 16 random bytes in hexadecimal.
fn random_hex() -> Result<String, CommandError> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| CommandError::failed("the kernel provides no random bytes"))?;
    Ok(hex::encode(bytes))
}

/// Appends a signature to an order file.
fn sign(file: &Path, key: &Path) -> Result<(), CommandError> {
    let (message, _) = read_order_file(file)?;
    let (text, signatures) = split_signatures(&message);
    // Show the operator what is being signed.
    eprint!("{text}");
    let signature = signature::sign(key, SIGNATURE_NAMESPACE, text)?;
    if signatures.iter().any(|other| other.trim() == signature.trim()) {
        return Err(CommandError::failed(
            "this key has already signed the command. Use the key of another operator",
        ));
    }
    let failed = |error| CommandError::failed(format!("{}: {error}", file.display()));
    let mut file = OpenOptions::new().append(true).open(file).map_err(failed)?;
    file.write_all(signature.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
    Ok(())
}

fn send(file: &Path, config: &Path, wait: Duration) -> CommandResult {
    let (message, order) = read_order_file(file)?;
    let cluster = load_config(config)?;
    if cluster.name != order.cluster {
        let order_cluster = &order.cluster;
        let configured_cluster = &cluster.name;
        return Err(CommandError::usage(format!(
            "the command is for cluster `{order_cluster}`, but {} is the configuration of cluster `{configured_cluster}`. Use the right configuration with --config",
            config.display()
        )));
    }
    let Some(telemetry) = &cluster.telemetry else {
        return Err(CommandError::usage(format!(
            "{} has no [telemetry] broker, but signed commands are sent through that broker. Add `broker` to [telemetry]",
            config.display()
        )));
    };

    let session_settings = || -> Result<SessionSettings, CommandError> {
        Ok(SessionSettings {
            broker: telemetry.broker.clone(),
            // The broker disconnects a client when another one uses the same id. A random id keeps two
            // sessions for the same order from displacing each other.
            client_id: format!("palisade-{}-order-{}", cluster.name, random_hex()?),
            credentials: telemetry_credentials(&cluster)?,
            keep_alive: KEEP_ALIVE,
            last_will: None,
            queue_capacity: 4,
        })
    };
    let send_settings = session_settings()?;
    let follow_settings = session_settings()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(error.to_string()))?;

    let (answer_sender, mut answer_receiver) = mpsc::channel(1);
    let send_count = Rc::new(Cell::new(0));
    let handler = OrderSender {
        command_topic: format!("palisade/{}/command", cluster.name),
        answer_topic: format!("palisade/{}/host/{}/order", cluster.name, order.recipient_host),
        nonce: order.nonce.clone(),
        message,
        send_count: send_count.clone(),
        answer_sender,
    };
    let session = SessionStatus::default();
    let first_sent_at = Instant::now();
    let (resend_requests, outbox) = mpsc::channel(1);
    let answer = runtime.block_on(async {
        let resend_periodically = async {
            loop {
                tokio::time::sleep(RETRY_DELAY).await;
                // If the channel is full, a resend is already pending.
                let _ = resend_requests.try_send(());
            }
        };
        tokio::select! {
            answer = tokio::time::timeout(wait, answer_receiver.recv()) => answer.ok().flatten(),
            () = palisade_broker::run_session(send_settings, &session, outbox, handler) => None,
            () = resend_periodically => None,
        }
    });

    match answer {
        Some(OrderAnswer { accepted: true, message, .. }) => {
            print(&format!("{}: {message}\n", order.recipient_host));
            runtime.block_on(follow::await_order_completion(&order, follow_settings, first_sent_at))
        }
        Some(OrderAnswer { message, .. }) => {
            let duplicate_hint = if send_count.get() > 1 {
                ". The command was sent more than once, and an earlier copy may have been accepted. Check this with `palisade why` on that host"
            } else {
                ""
            };
            Err(CommandError::failed(format!(
                "{} rejected the command: {message}{duplicate_hint}",
                order.recipient_host
            )))
        }
        None => Err(CommandError::failed(no_answer_message(
            &order,
            send_count.get() > 0,
            session.failure(),
            wait,
        ))),
    }
}

/// Explains a missing answer. The operator needs to know whether the host may have received the order.
fn no_answer_message(
    order: &SignableOrder,
    was_sent: bool,
    connection_error: Option<String>,
    wait: Duration,
) -> String {
    let recipient = &order.recipient_host;
    match (was_sent, connection_error) {
        (true, None) => format!(
            "{recipient} has not answered within {} s. It may be down or not connected to the broker, or its cluster.toml may have no [orders]. \
             Before you send a new command, check with `palisade why` on {recipient} that this one was not carried out",
            wait.as_secs()
        ),
        (true, Some(connection_error)) => {
            format!(
                "the command was sent, then the connection to the MQTT broker failed: {connection_error}. {recipient} may have received the command. Check this with `palisade why` on {recipient}"
            )
        }
        (false, connection_error) => {
            format!(
                "the command was not sent: {}",
                connection_error.unwrap_or_else(|| "the MQTT broker is unreachable".to_owned())
            )
        }
    }
}

/// Returns the content of an order file, including the signatures, and the parsed order.
fn read_order_file(file: &Path) -> Result<(String, SignableOrder), CommandError> {
    let failed = |error: String| CommandError::failed(format!("{}: {error}", file.display()));
    let message = fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let (text, _) = split_signatures(&message);
    let order = SignableOrder::parse(text).map_err(|line| {
        failed(format!("not a valid command: line {line} is wrong. Create one with `palisade order make`"))
    })?;
    Ok((message, order))
}

/// Returns a comma-separated list of the orders that can be signed.
fn signable_order_names() -> String {
    OrderKind::available_from(OrderAccess::Broker)
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(", ")
}

fn parse_order_kind(name: &str) -> Result<OrderKind, CommandError> {
    let found =
        OrderKind::available_from(OrderAccess::Broker).into_iter().find(|(kind_name, _)| *kind_name == name);
    found.map(|(_, kind)| kind).ok_or_else(|| {
        CommandError::usage(format!(
            "`{name}` cannot be sent as a signed command. Valid commands: {}",
            signable_order_names()
        ))
    })
}

/// An MQTT session that publishes one order and receives the answer to it.
struct OrderSender {
    command_topic: String,
    answer_topic: String,
    /// Identifies the answer that belongs to this order.
    nonce: String,
    /// The text of the order, followed by its signatures.
    message: String,
    /// How many times the order has been published. SAFE-7: the host accepts an order at most once, so
    /// resending is safe.
    send_count: Rc<Cell<u32>>,
    answer_sender: mpsc::Sender<OrderAnswer>,
}

impl SessionHandler for OrderSender {
    type Outgoing = ();

    fn topic(&self) -> Option<&str> {
        Some(&self.answer_topic)
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.publish((), client);
    }

    fn publish(&mut self, (): (), client: &AsyncClient) {
        if client.try_publish(&*self.command_topic, QoS::AtLeastOnce, false, self.message.clone()).is_ok() {
            self.send_count.set(self.send_count.get() + 1);
        }
    }

    fn on_message(&mut self, publish: Publish) {
        if let Ok(answer) = serde_json::from_slice::<OrderAnswer>(&publish.payload)
            && answer.nonce == self.nonce
        {
            drop(self.answer_sender.try_send(answer));
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;
    use palisade_agent::testing::broker::TestBroker;
    use palisade_agent::testing::keys;
    use rumqttc::{Event, Outgoing, Packet};

    use super::*;

    fn options(dir: &TempDir, order: &str, about: Option<&str>, length: Option<&str>) -> MakeOptions {
        MakeOptions {
            choice: RestorePointOption::default(),
            question: None,
            order: order.to_owned(),
            about: about.map(str::to_owned),
            cluster: "edge-7".to_owned(),
            to: "h0".to_owned(),
            length: length.map(str::to_owned),
            counts: "5min".to_owned(),
            reason: "a new board".to_owned(),
            key: dir.path().join("anna"),
            out: Some(dir.path().join("order")),
        }
    }

    #[test]
    #[ignore = "needs openssh-client"]
    fn order_can_be_signed_by_two_operators() {
        let dir = TempDir::new();
        for name in ["anna", "bert"] {
            keys::generate_key(&dir, name, "ed25519");
        }
        let file = dir.path().join("order");
        make(&options(&dir, "maintenance-on", Some("h1"), Some("2h"))).unwrap();
        let (message, signed_order) = read_order_file(&file).unwrap();
        assert_eq!(
            (signed_order.kind, signed_order.duration_ms, signed_order.subject.as_str()),
            (OrderKind::MaintenanceOn, 7_200_000, "h1")
        );
        assert_eq!(split_signatures(&message).1.len(), 1);
        let overwrite_error = make(&options(&dir, "arm", None, None)).unwrap_err();
        assert!(
            overwrite_error.message.contains("Choose another file name"),
            "never over another: {}",
            overwrite_error.message
        );
        sign(&file, &dir.path().join("bert")).unwrap();
        let duplicate_error = sign(&file, &dir.path().join("bert")).unwrap_err();
        assert!(
            duplicate_error.message.contains("has already signed the command"),
            "{}",
            duplicate_error.message
        );
        let (message, reread_order) = read_order_file(&file).unwrap();
        assert!(reread_order == signed_order && split_signatures(&message).1.len() == 2);
    }

    #[test]
    fn invalid_order_is_a_usage_error() {
        let dir = TempDir::new();
        for (order, about, length, expected) in [
            ("confirm", Some("h1"), None, "cannot be sent as a signed command"),
            ("fence", None, None, "the name of the host, site, workload, backup or plan must be"),
            ("fence", Some("h1"), Some("1h"), "does not accept a length of time"),
            ("disarm", None, None, "needs a length of time"),
            ("disarm", None, Some("soon"), "not a valid length of time"),
            ("arm", Some("h1"), None, "leave out the name"),
        ] {
            let error = make(&options(&dir, order, about, length)).unwrap_err();
            assert!(error.exit_status == 2 && error.message.contains(expected), "{order}: {}", error.message);
        }
        let valid_too_long = MakeOptions { counts: "11min".to_owned(), ..options(&dir, "arm", None, None) };
        assert!(make(&valid_too_long).unwrap_err().message.contains("longer than 10 min"));
        let no_recipient = MakeOptions { to: String::new(), ..options(&dir, "arm", None, None) };
        assert!(make(&no_recipient).unwrap_err().message.contains("a name is empty"));
    }

    /// Simulates an agent that misses the first delivery of an order, for example during a restart.
    fn answer_second_delivery(port: u16, subscribed_sender: std::sync::mpsc::Sender<()>) {
        let options = rumqttc::MqttOptions::new("h0", "127.0.0.1", port);
        let (client, mut events) = rumqttc::Client::new(options, 8);
        let mut delivery_count = 0;
        for event in events.iter() {
            match event {
                Ok(Event::Incoming(Packet::ConnAck(_))) => {
                    client.subscribe("palisade/edge-7/command", QoS::AtMostOnce).unwrap();
                }
                Ok(Event::Incoming(Packet::SubAck(_))) => subscribed_sender.send(()).unwrap(),
                Ok(Event::Incoming(Packet::Publish(publish))) => {
                    delivery_count += 1;
                    if delivery_count == 2 {
                        let message = String::from_utf8(publish.payload.to_vec()).unwrap();
                        let nonce = SignableOrder::parse(split_signatures(&message).0).unwrap().nonce;
                        let message = "it is done".to_owned();
                        let answer = OrderAnswer { schema: 1, nonce, time_ms: 0, accepted: true, message };
                        let answer = serde_json::to_vec(&answer).unwrap();
                        client
                            .publish("palisade/edge-7/host/h0/order", QoS::AtMostOnce, false, answer)
                            .unwrap();
                        client.disconnect().unwrap();
                    }
                }
                Ok(Event::Outgoing(Outgoing::Disconnect)) => return,
                // Errors occur until the broker has started listening.
                Ok(_) | Err(_) => {}
            }
        }
    }

    #[test]
    #[ignore = "needs mosquitto"]
    fn unanswered_order_is_resent() {
        let dir = TempDir::new();
        let broker = TestBroker::start(None);
        let key = keys::generate_key(&dir, "anna", "ed25519");
        let file = dir.path().join("order");
        let config = dir.path().join("cluster.toml");
        make(&options(&dir, "fence", Some("h1"), None)).unwrap();
        let telemetry = format!("[telemetry]\nbroker = \"mqtt://127.0.0.1:{}\"\n", broker.port);
        fs::write(&config, keys::config_with_operators(&[("anna", &key)]) + &telemetry).unwrap();
        let port = broker.port;
        let (subscribed_sender, subscribed) = std::sync::mpsc::channel();
        let agent = std::thread::spawn(move || answer_second_delivery(port, subscribed_sender));
        subscribed.recv_timeout(Duration::from_secs(30)).unwrap();
        assert!(send(&file, &config, Duration::from_secs(30)).is_ok());
        agent.join().unwrap();
    }

    /// Covers a configuration without a broker, an unreachable broker, and an invalid order file.
    #[test]
    #[ignore = "needs openssh-client"]
    fn send_reports_why_an_order_was_not_sent() {
        let dir = TempDir::new();
        let key = keys::generate_key(&dir, "anna", "ed25519");
        make(&options(&dir, "fence", Some("h1"), None)).unwrap();
        let file = dir.path().join("order");
        let config = dir.path().join("cluster.toml");
        let wait = Duration::from_millis(300);
        fs::write(&config, keys::config_with_operators(&[("anna", &key)])).unwrap();
        let error = send(&file, &config, wait).unwrap_err();
        assert!(error.message.contains("has no [telemetry] broker"), "{}", error.message);
        let broker = "[telemetry]\nbroker = \"mqtt://127.0.0.1:1\"\n";
        fs::write(&config, keys::config_with_operators(&[("anna", &key)]) + broker).unwrap();
        let error = send(&file, &config, wait).unwrap_err();
        assert!(error.message.starts_with("the command was not sent: "), "{}", error.message);
        fs::write(&file, "fence h1, please").unwrap();
        let error = send(&file, &config, wait).unwrap_err();
        assert!(error.message.contains("line 1 is wrong"), "{}", error.message);
    }
}
