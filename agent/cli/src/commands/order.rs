//! `palisade order make`, `sign` and `send`: an operator's remote order.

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

/// A broker that takes longer to be noticed is no way for an order.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// An order that nobody answers is sent again so often: the broker keeps none for an agent that is just being restarted.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Send a signed command from another machine, such as to fence a host. This order reaches the host through the MQTT broker of central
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
    /// Make an order and sign it. The host that receives the order accepts it only once, and only for a few minutes by the host's clock.
    Make(Box<MakeOptions>),
    /// Add a second operator's signature to an order, if `[orders] two_operators` requires it. The order is shown first.
    Sign {
        /// The file with the order, which `palisade order make` has written.
        file: PathBuf,
        /// Your private Ed25519 key, or the public key if ssh-agent holds the private one.
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Send an order to its host, and print the answer.
    ///
    /// Exit status 0: the order was accepted. 1: it was rejected, or no answer came. A `fence` or `unfence` is followed to its end, and the exit
    /// status is also 1 if it fails. Without a configuration file, use
    /// `mosquitto_pub -t palisade/CLUSTER/command -f FILE`. The answer then comes on the topic palisade/CLUSTER/host/HOST/order.
    Send {
        /// The file with the order, which `palisade order make` has written.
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
    #[arg(help = format!("The command: {}", known()))]
    order: String,
    /// The host or workload to apply it to. Leave it out for disarm and arm.
    about: Option<String>,
    /// The cluster's name.
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The host that carries out the order. This host needs a quorum. For `unfence`, it must be the coordinator that `palisade status` names.
    #[arg(long, value_name = "HOST")]
    to: String,
    /// How long `maintenance-on`, `workload-unmanage` or `disarm` lasts, such as 2h.
    #[arg(long = "for", value_name = "TIME")]
    length: Option<String>,
    #[command(flatten)]
    choice: RestorePointOption,
    /// For an answer to a plan: the question that you answer, as the plan has named it, such as 4.2.0.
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
    /// The file to which the signed order is written. An existing file is never overwritten. By default the order is printed.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::Make(options) => make(options),
        Command::Sign { file, key } => sign(file, key),
        Command::Send { file, config, wait } => send(file, config, *wait),
    }
}

fn make(options: &MakeOptions) -> CommandResult {
    let MakeOptions { order: name, about, cluster, to, length, choice, question, counts, reason, key, out } =
        options;
    let verb = verb(name)?;
    let length_ms = length.as_deref().map_or(Ok(0), parse_duration_ms)?;
    let counts = Duration::from_secs(parse_duration_ms(counts)?.div_ceil(1000));
    if counts > VALIDITY_MAX {
        let most = VALIDITY_MAX.as_secs() / 60;
        return Err(CommandError::usage(format!("a command cannot be valid for longer than {most} min")));
    }
    let about = about.clone().unwrap_or_default();
    let wanted = UnresolvedOrder {
        kind: verb,
        subject: about,
        target_host: String::new(),
        duration_ms: length_ms,
        restore_point: choice.restore_point()?,
        question: *question,
        reason: reason.clone(),
    };
    let UnresolvedOrder { subject: about, restore_point: at, reason, .. } =
        wanted.validate().map_err(CommandError::usage)?;
    let nonce = random()?;
    let made = truncate_to_seconds(SystemTime::now());
    let written = SignableOrder {
        cluster: cluster.clone(),
        recipient_host: to.clone(),
        kind: verb,
        subject: about,
        duration_ms: length_ms,
        restore_point: at,
        question: *question,
        reason,
        nonce,
        created_at: made,
        expires_at: made + counts,
    };
    let text = written.text();
    if SignableOrder::parse(&text).as_ref() != Ok(&written) {
        return Err(CommandError::usage(
            "a name is empty or has an invalid character. Check the names of the cluster, the host and the workload",
        ));
    }
    let signature = signature::sign(key, SIGNATURE_NAMESPACE, &text)?;
    let message = format!("{text}{signature}");
    match out {
        None => print(&message),
        Some(out) => write_new_file(out, message.as_bytes())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Sixteen random bytes, in hexadecimal digits.
fn random() -> Result<String, CommandError> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| CommandError::failed("the kernel provides no random bytes"))?;
    Ok(hex::encode(bytes))
}

fn sign(file: &Path, key: &Path) -> CommandResult {
    let (message, _) = read(file)?;
    let (text, signatures) = split_signatures(&message);
    // People see the text that they sign.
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
    Ok(ExitCode::SUCCESS)
}

fn send(file: &Path, config: &Path, wait: Duration) -> CommandResult {
    let (message, written) = read(file)?;
    let cluster = load_config(config)?;
    if cluster.name != written.cluster {
        let (says, here) = (&written.cluster, &cluster.name);
        return Err(CommandError::usage(format!(
            "the command is for cluster `{says}`, but {} is the configuration of cluster `{here}`. Use the right configuration with --config",
            config.display()
        )));
    }
    let Some(telemetry) = &cluster.telemetry else {
        return Err(CommandError::usage(format!(
            "{} has no [telemetry] broker, but signed commands are sent through that broker. Add `broker` to [telemetry]",
            config.display()
        )));
    };
    let settings = || -> Result<SessionSettings, CommandError> {
        Ok(SessionSettings {
            broker: telemetry.broker.clone(),
            // Not by the order: who sends it again must not be thrown out by a session that is still ending.
            client_id: format!("palisade-{}-order-{}", cluster.name, random()?),
            credentials: telemetry_credentials(&cluster)?,
            keep_alive: KEEP_ALIVE,
            last_will: None,
            queue_capacity: 4,
        })
    };
    let (to_send, to_follow) = (settings()?, settings()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::failed(error.to_string()))?;
    let (answers, mut answered) = mpsc::channel(1);
    let sent = Rc::new(Cell::new(0));
    let talk = Sending {
        command: format!("palisade/{}/command", cluster.name),
        answer: format!("palisade/{}/host/{}/order", cluster.name, written.recipient_host),
        nonce: written.nonce.clone(),
        message,
        sent: sent.clone(),
        answers,
    };
    let (session, begun) = (SessionStatus::default(), Instant::now());
    let (again, outbox) = mpsc::channel(1);
    let answer = runtime.block_on(async {
        let repeat = async {
            loop {
                tokio::time::sleep(RETRY_DELAY).await;
                // Full: one is on its way out already.
                let _ = again.try_send(());
            }
        };
        tokio::select! {
            answer = tokio::time::timeout(wait, answered.recv()) => answer.ok().flatten(),
            () = palisade_broker::run_session(to_send, &session, outbox, talk) => None,
            () = repeat => None,
        }
    });
    match answer {
        Some(OrderAnswer { accepted: true, message, .. }) => {
            print(&format!("{}: {message}\n", written.recipient_host));
            runtime.block_on(follow::await_order_completion(&written, to_follow, begun))
        }
        Some(OrderAnswer { message, .. }) => {
            let twice = if sent.get() > 1 {
                ". The command was sent more than once, and an earlier copy may have been accepted. Check this with `palisade why` on that host"
            } else {
                ""
            };
            Err(CommandError::failed(format!(
                "{} rejected the command: {message}{twice}",
                written.recipient_host
            )))
        }
        None => Err(CommandError::failed(silence(&written, sent.get() > 0, session.failure(), wait))),
    }
}

/// The message if no host has answered: whether the order was sent at all.
fn silence(written: &SignableOrder, sent: bool, trouble: Option<String>, wait: Duration) -> String {
    let to = &written.recipient_host;
    match (sent, trouble) {
        (true, None) => format!(
            "{to} has not answered within {} s. It may be down or not connected to the broker, or its cluster.toml may have no [orders]. \
             Before you make a new command, check with `palisade why` on {to} that this one was not carried out",
            wait.as_secs()
        ),
        (true, Some(trouble)) => {
            format!(
                "the command was sent, then the connection to the MQTT broker failed: {trouble}. {to} may have received the command. Check this with `palisade why` on {to}"
            )
        }
        (false, trouble) => {
            format!(
                "the command was not sent: {}",
                trouble.unwrap_or_else(|| "the MQTT broker is unreachable".to_owned())
            )
        }
    }
}

fn read(file: &Path) -> Result<(String, SignableOrder), CommandError> {
    let failed = |what: String| CommandError::failed(format!("{}: {what}", file.display()));
    let message = fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let (text, _) = split_signatures(&message);
    let written = SignableOrder::parse(text).map_err(|line| {
        failed(format!("not a valid command: line {line} is wrong. Make one with `palisade order make`"))
    })?;
    Ok((message, written))
}

/// The names of the orders that can be signed.
fn known() -> String {
    OrderKind::available_from(OrderAccess::Broker)
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(", ")
}

fn verb(name: &str) -> Result<OrderKind, CommandError> {
    let found = OrderKind::available_from(OrderAccess::Broker).into_iter().find(|(known, _)| *known == name);
    found.map(|(_, verb)| verb).ok_or_else(|| {
        CommandError::usage(format!(
            "`{name}` cannot be sent as a signed command. Valid commands: {}",
            known()
        ))
    })
}

/// One order on its way, and its answer.
struct Sending {
    command: String,
    answer: String,
    nonce: String,
    message: String,
    /// How often it has gone out. SAFE-7: its host takes it once at most.
    sent: Rc<Cell<u32>>,
    answers: mpsc::Sender<OrderAnswer>,
}

impl SessionHandler for Sending {
    type Outgoing = ();

    fn topic(&self) -> Option<&str> {
        Some(&self.answer)
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        self.publish((), client);
    }

    fn publish(&mut self, (): (), client: &AsyncClient) {
        if client.try_publish(&*self.command, QoS::AtLeastOnce, false, self.message.clone()).is_ok() {
            self.sent.set(self.sent.get() + 1);
        }
    }

    fn on_message(&mut self, publish: Publish) {
        if let Ok(answer) = serde_json::from_slice::<OrderAnswer>(&publish.payload)
            && answer.nonce == self.nonce
        {
            drop(self.answers.try_send(answer));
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
    fn an_order_is_made_and_signed_by_two() {
        let dir = TempDir::new();
        for name in ["anna", "bert"] {
            keys::generate_key(&dir, name, "ed25519");
        }
        let file = dir.path().join("order");
        make(&options(&dir, "maintenance-on", Some("h1"), Some("2h"))).unwrap();
        let (message, written) = read(&file).unwrap();
        assert_eq!(
            (written.kind, written.duration_ms, written.subject.as_str()),
            (OrderKind::MaintenanceOn, 7_200_000, "h1")
        );
        assert_eq!(split_signatures(&message).1.len(), 1);
        let again = make(&options(&dir, "arm", None, None)).unwrap_err();
        assert!(again.message.contains("Choose another file name"), "never over another: {}", again.message);
        sign(&file, &dir.path().join("bert")).unwrap();
        let twice = sign(&file, &dir.path().join("bert")).unwrap_err();
        assert!(twice.message.contains("has already signed the command"), "{}", twice.message);
        let (message, same) = read(&file).unwrap();
        assert!(same == written && split_signatures(&message).1.len() == 2);
    }

    #[test]
    fn what_makes_no_order_is_a_mistake_of_usage() {
        let dir = TempDir::new();
        for (order, about, length, says) in [
            ("confirm", Some("h1"), None, "cannot be sent as a signed command"),
            ("fence", None, None, "the name of the host, site, workload, backup or plan must be"),
            ("fence", Some("h1"), Some("1h"), "does not accept a length of time"),
            ("disarm", None, None, "needs a length of time"),
            ("disarm", None, Some("soon"), "not a valid length of time"),
            ("arm", Some("h1"), None, "leave out the name"),
        ] {
            let failure = make(&options(&dir, order, about, length)).unwrap_err();
            assert!(
                failure.exit_status == 2 && failure.message.contains(says),
                "{order}: {}",
                failure.message
            );
        }
        let long = MakeOptions { counts: "11min".to_owned(), ..options(&dir, "arm", None, None) };
        assert!(make(&long).unwrap_err().message.contains("longer than 10 min"));
        let nobody = MakeOptions { to: String::new(), ..options(&dir, "arm", None, None) };
        assert!(make(&nobody).unwrap_err().message.contains("a name is empty"));
    }

    /// As an agent does that is being restarted when the order first comes.
    fn answers_the_second(port: u16, listens: std::sync::mpsc::Sender<()>) {
        let options = rumqttc::MqttOptions::new("h0", "127.0.0.1", port);
        let (client, mut events) = rumqttc::Client::new(options, 8);
        let mut heard = 0;
        for event in events.iter() {
            match event {
                Ok(Event::Incoming(Packet::ConnAck(_))) => {
                    client.subscribe("palisade/edge-7/command", QoS::AtMostOnce).unwrap();
                }
                Ok(Event::Incoming(Packet::SubAck(_))) => listens.send(()).unwrap(),
                Ok(Event::Incoming(Packet::Publish(publish))) => {
                    heard += 1;
                    if heard == 2 {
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
                // An error: the broker does not listen yet.
                Ok(_) | Err(_) => {}
            }
        }
    }

    #[test]
    #[ignore = "needs mosquitto"]
    fn an_order_that_nobody_answers_is_sent_again() {
        let (dir, broker) = (TempDir::new(), TestBroker::start(None));
        let key = keys::generate_key(&dir, "anna", "ed25519");
        let (file, config) = (dir.path().join("order"), dir.path().join("cluster.toml"));
        make(&options(&dir, "fence", Some("h1"), None)).unwrap();
        let telemetry = format!("[telemetry]\nbroker = \"mqtt://127.0.0.1:{}\"\n", broker.port);
        fs::write(&config, keys::config_with_operators(&[("anna", &key)]) + &telemetry).unwrap();
        let (port, (listens, listening)) = (broker.port, std::sync::mpsc::channel());
        let agent = std::thread::spawn(move || answers_the_second(port, listens));
        listening.recv_timeout(Duration::from_secs(30)).unwrap();
        assert!(send(&file, &config, Duration::from_secs(30)).is_ok());
        agent.join().unwrap();
    }

    /// A broker that does not answer, and one's own configuration.
    #[test]
    #[ignore = "needs openssh-client"]
    fn an_order_that_does_not_go_out_is_said_to_be_none() {
        let dir = TempDir::new();
        let key = keys::generate_key(&dir, "anna", "ed25519");
        make(&options(&dir, "fence", Some("h1"), None)).unwrap();
        let (file, config) = (dir.path().join("order"), dir.path().join("cluster.toml"));
        let wait = Duration::from_millis(300);
        fs::write(&config, keys::config_with_operators(&[("anna", &key)])).unwrap();
        let failure = send(&file, &config, wait).unwrap_err();
        assert!(failure.message.contains("has no [telemetry] broker"), "{}", failure.message);
        let broker = "[telemetry]\nbroker = \"mqtt://127.0.0.1:1\"\n";
        fs::write(&config, keys::config_with_operators(&[("anna", &key)]) + broker).unwrap();
        let failure = send(&file, &config, wait).unwrap_err();
        assert!(failure.message.starts_with("the command was not sent: "), "{}", failure.message);
        fs::write(&file, "fence h1, please").unwrap();
        let failure = send(&file, &config, wait).unwrap_err();
        assert!(failure.message.contains("line 1 is wrong"), "{}", failure.message);
    }
}
