//! The witness's MQTT broker as the hosts reach it: its address, the CA that they believe, and their login.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use palisade_broker::{BrokerCredentials, SessionSettings};
use palisade_config::quote_toml;
use palisade_config::{Cluster, SecretRef};
use palisade_os::secret;
use rumqttc::{ConnectReturnCode, ConnectionError, TlsError};
use rustls::CertificateError;
use zeroize::Zeroizing;

use crate::command::print;
use crate::config_files::{BROKER_CA_PATH, BROKER_PASSWORD_PATH};
use crate::draft::{DraftCluster, DraftHost};
use crate::file_bundle::{self, GeneratedFile};
use crate::terminal;
use crate::this_host::DEFAULT_AGENT_PORT;

/// The hosts' name at the broker, as the manual has it.
const USER: &str = "palisade";
/// How often a password is asked for.
const TRIES: usize = 3;
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WitnessBroker {
    /// As `[witness]` has it.
    url: String,
    /// In PEM form, if the broker has TLS.
    ca: Option<Vec<u8>>,
    /// The hosts' name there, if it requires a login.
    user: Option<String>,
}

/// The facts about the machine on which the witness runs.
pub(super) struct WitnessMachine<'a> {
    /// The text of `witness.toml`.
    pub(super) witness_config: &'a str,
    /// The lines of mosquitto's configuration there that [`MOSQUITTO_SETTINGS`] names.
    pub(super) mosquitto_config: &'a str,
    /// The machine's address.
    pub(super) address: IpAddr,
    /// Its name or address, as ssh finds it.
    pub(super) name: &'a str,
    /// Reads the certificates of a file there.
    pub(super) read_certificates: &'a dyn Fn(&str) -> Result<Vec<u8>, String>,
}

/// Why a broker does not let a host in.
enum Refusal {
    /// It wants another login, or one at all.
    Login,
    /// Its certificate is for other names.
    Name(String),
    Other(String),
}

/// Finds the broker that the witness uses, and connects to it as the hosts will. `user` is the name that the administrator has given.
pub(super) fn find(told: &WitnessMachine<'_>, user: Option<&str>) -> Result<WitnessBroker, String> {
    let (urls, ca) = places(told)?;
    let ca = ca.map(|path| (told.read_certificates)(&path)).transpose()?;
    let mut misnamed = Vec::new();
    for url in urls {
        let mut broker = WitnessBroker { url, ca: ca.clone(), user: None };
        match broker.log_in(None) {
            Ok(()) => return Ok(broker),
            Err(Refusal::Login) => {
                let its = setting(told.witness_config, "username").filter(|name| !name.is_empty());
                broker.user = Some(user.or(its).unwrap_or(USER).to_owned());
                return Ok(broker);
            }
            Err(Refusal::Name(why)) => misnamed.push(format!("{}: {why}", broker.url)),
            Err(Refusal::Other(why)) => {
                let is_here = broker.url.contains(&told.address.to_string());
                let is_closed = is_here && ca.is_none() && requires_certificates(told.mosquitto_config);
                return Err(if is_closed { BY_HAND.to_owned() } else { why });
            }
        }
    }
    Err(format!(
        "the certificate of the MQTT broker does not match the broker's address ({}). Make a new certificate with the commands in /usr/share/doc/palisade/manual/how-to/broker-with-tls.md",
        misnamed.join("; ")
    ))
}

/// Where the hosts reach the broker, if it is a mosquitto on the witness's machine that listens to the network.
pub(super) fn mosquitto_address(machine: &WitnessMachine<'_>) -> Result<Option<SocketAddr>, String> {
    let (urls, _) = places(machine)?;
    let listens = |port: u16| {
        machine
            .mosquitto_config
            .lines()
            .any(|line| line.split_whitespace().eq(["listener", &port.to_string()]))
    };
    let mut addresses = urls.iter().filter_map(|url| url.split_once("://")?.1.parse::<SocketAddr>().ok());
    Ok(addresses.find(|address| address.ip() == machine.address && listens(address.port())))
}

const BY_HAND: &str = "the witness's MQTT broker requires a certificate from each host, and `palisade init` cannot make these. Run `palisade init` without --witness, \
                       then add [witness] to cluster.toml and run `palisade push`";

fn requires_certificates(mosquitto: &str) -> bool {
    mosquitto.lines().any(|line| line.split_whitespace().eq(["require_certificate", "true"]))
}

/// The addresses at which the hosts may reach the broker, the best one first, and the file of its CA on the witness's machine.
fn places(told: &WitnessMachine<'_>) -> Result<(Vec<String>, Option<String>), String> {
    let url = setting(told.witness_config, "broker").unwrap_or_default();
    let is_secure = url.starts_with("mqtts://");
    let own = understood(&config_lines(url, is_secure, None)).map_err(|_| {
        format!("`broker` in /etc/palisade-witness/witness.toml is not valid: `{url}`. Correct `broker` on the witness's machine")
    })?;
    let is_here =
        own.host == "localhost" || own.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    if !is_here {
        let ca = setting(told.witness_config, "ca").filter(|_| is_secure);
        return Ok((vec![url.to_owned()], ca.map(str::to_owned)));
    }
    // The witness needs no TLS to a broker on its own machine. The hosts use it if the broker has it.
    let listener = if is_secure { None } else { listener(told.mosquitto_config) };
    let (port, ca) = match listener {
        Some((port, ca)) => (port, Some(ca)),
        None => (own.port, setting(told.witness_config, "ca").filter(|_| is_secure).map(str::to_owned)),
    };
    let name = Some(told.name).filter(|name| ca.is_some() && name.parse::<IpAddr>().is_err());
    let address = match told.address {
        // A certificate is checked for a name or an IPv4 address.
        IpAddr::V6(_) if name.is_some() => None,
        IpAddr::V6(address) => Some(format!("[{address}]")),
        IpAddr::V4(address) => Some(address.to_string()),
    };
    let scheme = if ca.is_some() { "mqtts" } else { "mqtt" };
    let hosts = address.into_iter().chain(name.map(str::to_owned));
    Ok((hosts.map(|host| format!("{scheme}://{host}:{port}")).collect(), ca))
}

/// The value of a top-level setting of `witness.toml`.
fn setting<'a>(config: &'a str, name: &str) -> Option<&'a str> {
    let top = config.lines().take_while(|line| !line.trim_start().starts_with('['));
    let value =
        top.map(str::trim).find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix('='))?;
    value.split(['"', '\'']).nth(1)
}

/// The settings of mosquitto that [`listener`] reads: no others leave the broker's machine, as some are passwords.
pub(super) const MOSQUITTO_SETTINGS: &str = "listener|port|protocol|cafile|certfile|require_certificate";

/// The first listener of mosquitto that lets other machines in with TLS and without certificates of their own: its port, and the file with
/// its CA.
fn listener(config: &str) -> Option<(u16, String)> {
    #[derive(Default)]
    struct Listener<'a> {
        port: u16,
        cafile: Option<&'a str>,
        certfile: Option<&'a str>,
        is_closed: bool,
    }
    let mut listeners: Vec<Listener<'_>> = Vec::new();
    for line in config.lines() {
        let (name, value) = line.trim().split_once(char::is_whitespace).unwrap_or_default();
        let value = value.trim();
        if name == "listener" || name == "port" {
            let (port, address) = value.split_once(char::is_whitespace).unwrap_or((value, ""));
            let is_closed = address == "localhost"
                || address.trim().parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
            listeners.push(Listener { port: port.parse().unwrap_or(0), is_closed, ..Listener::default() });
        }
        let Some(last) = listeners.last_mut() else { continue };
        match name {
            "cafile" => last.cafile = Some(value),
            "certfile" => last.certfile = Some(value),
            "protocol" => last.is_closed |= value != "mqtt",
            "require_certificate" => last.is_closed |= value == "true",
            _ => {}
        }
    }
    let open = listeners.iter().find(|its| its.port != 0 && its.certfile.is_some() && !its.is_closed)?;
    // Without a CA of its own, the broker's certificate has signed itself.
    Some((open.port, open.cafile.or(open.certfile)?.to_owned()))
}

/// Lines of `[witness]`.
pub(super) fn config_lines(url: &str, has_ca: bool, user: Option<&str>) -> String {
    // A string of JSON is one of TOML.
    let mut lines = format!("broker = {}\n", quote_toml(url));
    if has_ca {
        lines += &format!("ca = {}\n", quote_toml(BROKER_CA_PATH));
    }
    if let Some(user) = user {
        lines += &format!(
            "username = {}\npassword = {{ file = {} }}\n",
            quote_toml(user),
            quote_toml(BROKER_PASSWORD_PATH)
        );
    }
    lines
}

/// The broker that an agent takes from these lines.
fn understood(lines: &str) -> Result<palisade_config::Broker, String> {
    let host = DraftHost {
        name: "x".to_owned(),
        site: None,
        machine_uuid: "00000001-0000-0000-0000-000000000001".to_owned(),
        links: vec![(Ipv4Addr::LOCALHOST, DEFAULT_AGENT_PORT).into()],
        bmc: None,
    };
    let alone = DraftCluster {
        name: "x".to_owned(),
        hosts: vec![host],
        broker_lines: Some(lines.to_owned()),
        ..DraftCluster::default()
    };
    let cluster =
        Cluster::parse(&alone.to_toml(), "the broker's settings").map_err(|error| error.to_string())?;
    cluster
        .witness
        .as_ref()
        .map(|witness| witness.broker.clone())
        .ok_or_else(|| "internal error: the settings contain no broker".to_owned())
}

impl WitnessBroker {
    /// The lines of `[witness]` about it.
    pub(super) fn config_lines(&self) -> String {
        config_lines(&self.url, self.ca.is_some(), self.user.as_deref())
    }

    /// Its name, if the hosts reach it by one and not by an address.
    pub(super) fn host_name(&self) -> Option<String> {
        let broker = understood(&self.config_lines()).ok()?;
        Some(broker.host.clone()).filter(|host| host.parse::<IpAddr>().is_err())
    }

    /// The files that [`WitnessBroker::config_lines`] name. Asks for the password, if the broker requires another one than that of the witness.
    pub(super) fn files(&self, of_witness: &[u8]) -> Result<Vec<GeneratedFile>, String> {
        let ca = self
            .ca
            .iter()
            .map(|ca| (BROKER_CA_PATH.into(), file_bundle::PUBLIC_MODE, Zeroizing::new(ca.clone())));
        let mut files: Vec<GeneratedFile> = ca.collect();
        if let Some(user) = &self.user {
            files.push((
                BROKER_PASSWORD_PATH.into(),
                file_bundle::SECRET_MODE,
                self.password(user, of_witness)?,
            ));
        }
        Ok(files)
    }

    /// That of an earlier run or of the witness, or as the operator types it.
    fn password(&self, user: &str, of_witness: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        let earlier =
            secret::load(&SecretRef::File(BROKER_PASSWORD_PATH.into())).map(|password| password.into_bytes());
        let known: Vec<_> =
            earlier.into_iter().chain([of_witness.trim_ascii().to_vec()]).map(Zeroizing::new).collect();
        for password in known.into_iter().filter(|password| !password.is_empty()) {
            if self.log_in(Some((user, &password))).is_ok() {
                return Ok(password);
            }
        }
        let question = format!("Password of {user} at the witness's MQTT broker ({}): ", self.url);
        let mut tries = TRIES;
        loop {
            let password = terminal::prompt_secret(&question).map_err(|failure| {
                format!(
                    "the MQTT broker {} requires a login, but the password cannot be read: {}",
                    self.url, failure.message
                )
            })?;
            tries -= 1;
            let why = match self.log_in(Some((user, &password))) {
                Ok(()) => return Ok(password),
                Err(Refusal::Login) => format!(
                    "the MQTT broker {} rejected this password of {user}. `mosquitto_passwd` on the broker's machine sets a new password. If \
                     the hosts have another user name at the broker, run the same command again with --broker-user NAME",
                    self.url
                ),
                Err(Refusal::Name(why) | Refusal::Other(why)) => return Err(why),
            };
            if tries == 0 || !terminal::is_interactive() {
                return Err(why);
            }
            print(&format!("{why}\n"));
        }
    }

    /// Connects as an agent does.
    fn log_in(&self, login: Option<(&str, &[u8])>) -> Result<(), Refusal> {
        let other = |why: String| Refusal::Other(format!("the MQTT broker {}: {why}", self.url));
        let broker = understood(&self.config_lines()).map_err(other)?;
        reach(&broker.host, broker.port).map_err(|error| {
            let default = if self.ca.is_none() {
                ". By default, mosquitto accepts only connections from its own machine. To have it set up, add --yes. If it is set up \
                 already, check that it is running, and that no firewall blocks this port"
            } else {
                ". Check that mosquitto is running on the broker's machine, and that no firewall blocks this port"
            };
            Refusal::Other(format!(
                "the MQTT broker {} cannot be reached from this host: {error}{default}",
                self.url
            ))
        })?;
        let login = login.map(|(user, password)| {
            let password =
                std::str::from_utf8(password).map_err(|_| other("the password is not UTF-8".to_owned()))?;
            Ok((user.to_owned(), Zeroizing::new(password.to_owned())))
        });
        let tls = self.ca.as_deref().map(|ca| {
            palisade_broker::tls::from_ca_pem(ca).ok_or_else(|| {
                other("the broker's CA file on the witness's machine has no valid certificate".to_owned())
            })
        });
        let settings = SessionSettings {
            broker,
            client_id: format!("palisade-init-{}", std::process::id()),
            credentials: BrokerCredentials { login: login.transpose()?, tls: tls.transpose()? },
            keep_alive: KEEP_ALIVE,
            last_will: None,
            queue_capacity: 1,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| other(error.to_string()))?;
        let Err(error) = runtime.block_on(settings.test_login()) else { return Ok(()) };
        let is_login = matches!(
            error,
            ConnectionError::ConnectionRefused(
                ConnectReturnCode::NotAuthorized | ConnectReturnCode::BadUserNamePassword
            )
        );
        Err(match misnamed(&error) {
            _ if is_login => Refusal::Login,
            Some(why) => Refusal::Name(why),
            None => other(palisade_proto::broker::BrokerError(&error.to_string()).to_string()),
        })
    }
}

/// Whether anything listens at one of its addresses.
fn reach(host: &str, port: u16) -> io::Result<()> {
    let unresolved = Err(io::Error::other("the host name cannot be resolved"));
    (host, port).to_socket_addrs()?.fold(unresolved, |reached, address| {
        reached.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_LIMIT).map(drop))
    })
}

/// For which names a certificate is valid, if that is what is wrong with it.
fn misnamed(error: &ConnectionError) -> Option<String> {
    let ConnectionError::Tls(TlsError::Io(error)) = error else { return None };
    let rustls::Error::InvalidCertificate(why) = error.get_ref()?.downcast_ref()? else { return None };
    let is_name =
        matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. });
    is_name.then(|| why.to_string())
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::broker::{TestBroker as Mosquitto, TestCa, free_port};

    use super::*;

    fn told<'a>(witness: &'a str, mosquitto: &'a str) -> WitnessMachine<'a> {
        let certificates = &|path: &str| std::fs::read(path).map_err(|error| error.to_string());
        WitnessMachine {
            witness_config: witness,
            mosquitto_config: mosquitto,
            address: IpAddr::from([127, 0, 0, 1]),
            name: "localhost",
            read_certificates: certificates,
        }
    }

    #[test]
    fn hosts_reach_the_broker_that_the_witness_uses() {
        let package = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/witness.toml"));
        let manual =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../manual/how-to/broker-with-tls.md"));
        let strict =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../agent/daemon/doc/mosquitto.conf"));
        let secure = "broker = \"mqtts://b.example.org:884\"\nca = '/ca.pem'\n[[cluster]]\nca = 1";
        let pem = Some("/etc/mosquitto/certs/palisade.pem");
        for (witness, mosquitto, urls, ca) in [
            (package, "", "mqtt://10.0.0.9:1883", None),
            (package, manual, "mqtts://10.0.0.9:8883 mqtts://board:8883", pem),
            (package, strict, "mqtt://10.0.0.9:1883", None),
            (package, "listener 8883 127.0.0.1\ncertfile /c", "mqtt://10.0.0.9:1883", None),
            (
                package,
                "listener 1 ::1\n listener 8884\ncafile /ca\ncertfile /c",
                "mqtts://10.0.0.9:8884 mqtts://board:8884",
                Some("/ca"),
            ),
            ("broker = 'mqtt://localhost'", "", "mqtt://10.0.0.9:1883", None),
            ("broker=\"mqtt://localhost:1884/\"", "", "mqtt://10.0.0.9:1884", None),
            ("# broker = \"mqtt://x\"\nbroker = \"mqtt://10.0.0.8\"", manual, "mqtt://10.0.0.8", None),
            ("broker = \"mqtt://[fd00::8]:1885\"", "", "mqtt://[fd00::8]:1885", None),
            (secure, "", "mqtts://b.example.org:884", Some("/ca.pem")),
        ] {
            let told = WitnessMachine {
                address: IpAddr::from([10, 0, 0, 9]),
                name: "board",
                ..told(witness, mosquitto)
            };
            let (found, its) = places(&told).unwrap();
            assert_eq!((found.join(" ").as_str(), its.as_deref()), (urls, ca), "{witness}");
        }
        assert!(places(&told("broker = \"http://b\"", "")).unwrap_err().contains("`http://b`"));
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn a_broker_lets_the_hosts_in_or_says_why_not() {
        let ca = TestCa::new();
        ca.sign("broker", "IP:127.0.0.1");
        ca.sign("other", "IP:127.0.0.2");
        let passwords = ca.file_path("passwords");
        // The password is `sesame`.
        let made = std::process::Command::new("mosquitto_passwd")
            .args(["-b", "-c"])
            .arg(&passwords)
            .args(["palisade", "sesame"])
            .output();
        assert!(made.unwrap().status.success());
        let start = |name: &str, more: &str| {
            let port = free_port();
            let file = |name: String| ca.file_path(&name).display().to_string();
            let tls = format!(
                "cafile {}\ncertfile {}\nkeyfile {}\n",
                file("ca.pem".to_owned()),
                file(format!("{name}.pem")),
                file(format!("{name}.key"))
            );
            let broker = Mosquitto::start_with_config(
                &format!("user root\nlistener {port} 127.0.0.1\n{tls}{more}\n"),
                port,
            );
            let began = std::time::Instant::now();
            while reach("127.0.0.1", port).is_err() {
                assert!(began.elapsed() < CONNECT_LIMIT * 6, "mosquitto does not start");
                std::thread::yield_now();
            }
            // As if other machines could reach it.
            (broker, format!("listener {port}\n{tls}"))
        };
        let witness = "broker = \"mqtt://127.0.0.1\"";
        let (closed, config) = start("broker", &format!("password_file {}", passwords.display()));
        let broker = find(&told(witness, &config), None).unwrap();
        assert_eq!((broker.user.as_deref(), broker.host_name()), (Some(USER), None));
        assert!(matches!(broker.log_in(Some((USER, b"sesame"))), Ok(())));
        assert!(matches!(broker.log_in(Some((USER, b"other"))), Err(Refusal::Login)));
        closed.kill();
        let gone = find(&told(witness, &config), None).unwrap_err();
        assert!(gone.contains("cannot be reached from this host: Connection refused"), "{gone}");

        let strict = format!("{config}require_certificate true\n");
        assert_eq!(find(&told(witness, &strict), None).unwrap_err(), BY_HAND);

        let (_open, config) = start("other", "allow_anonymous true");
        let misnamed = find(&told(witness, &config), None).unwrap_err();
        assert!(
            misnamed.contains("does not match the broker's address") && misnamed.contains("127.0.0.2"),
            "{misnamed}"
        );
    }
}
