//! Finds out how the hosts can connect to the MQTT broker that the witness uses.
//!
//! The witness is the cluster's tie-breaker on a third machine, and the hosts talk to it through that broker.
//! This module derives the broker's URL and CA certificate from the configuration files on the witness's
//! machine. It then connects as an agent would, to verify the URL and to learn whether a login is required.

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

/// The default user name of the hosts at the broker. The manual uses the same name.
const DEFAULT_USER: &str = "palisade";
const MAX_PASSWORD_ATTEMPTS: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The settings with which the hosts connect to the witness's broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WitnessBroker {
    /// The value of `broker` under `[witness]` in `cluster.toml`.
    url: String,
    /// The CA certificate in PEM format, if the broker uses TLS.
    ca: Option<Vec<u8>>,
    /// The user name of the hosts, if the broker requires a login.
    user: Option<String>,
}

/// The facts about the machine on which the witness runs.
pub(super) struct WitnessMachine<'a> {
    /// The text of `witness.toml`.
    pub(super) witness_config: &'a str,
    /// The lines of mosquitto's configuration that set one of [`MOSQUITTO_SETTINGS`].
    pub(super) mosquitto_config: &'a str,
    pub(super) address: IpAddr,
    /// The host name or IP address to which ssh connects.
    pub(super) name: &'a str,
    /// Reads the certificates from a file on the machine.
    pub(super) read_certificates: &'a dyn Fn(&str) -> Result<Vec<u8>, String>,
}

/// Why a test connection to the broker failed.
enum ConnectError {
    /// The broker requires a login, and none or a wrong one was given.
    LoginRejected,
    /// The broker's certificate is not valid for the name or address in the URL.
    NameMismatch(String),
    Other(String),
}

/// The URLs at which the hosts may be able to reach the broker.
#[derive(Debug)]
struct BrokerEndpoints {
    /// The candidates, best first.
    urls: Vec<String>,
    /// The path of the CA certificate on the witness's machine, if the broker uses TLS.
    ca_path: Option<String>,
}

/// Finds the broker that the witness uses, and tests a connection to it. `user` is the value of
/// `--broker-user`.
pub(super) fn find(machine: &WitnessMachine<'_>, user: Option<&str>) -> Result<WitnessBroker, String> {
    let BrokerEndpoints { urls, ca_path } = find_endpoints(machine)?;
    let ca = ca_path.map(|path| (machine.read_certificates)(&path)).transpose()?;
    let mut name_mismatches = Vec::new();
    for url in urls {
        let mut broker = WitnessBroker { url, ca: ca.clone(), user: None };
        match broker.log_in(None) {
            Ok(()) => return Ok(broker),
            Err(ConnectError::LoginRejected) => {
                let witness_user =
                    top_level_setting(machine.witness_config, "username").filter(|name| !name.is_empty());
                broker.user = Some(user.or(witness_user).unwrap_or(DEFAULT_USER).to_owned());
                return Ok(broker);
            }
            Err(ConnectError::NameMismatch(error)) => {
                name_mismatches.push(format!("{}: {error}", broker.url))
            }
            Err(ConnectError::Other(error)) => {
                let is_on_witness_machine = broker.url.contains(&machine.address.to_string());
                let needs_client_certificate = is_on_witness_machine
                    && ca.is_none()
                    && requires_client_certificates(machine.mosquitto_config);
                return Err(if needs_client_certificate {
                    CLIENT_CERTIFICATES_MESSAGE.to_owned()
                } else {
                    error
                });
            }
        }
    }
    Err(format!(
        "the certificate of the MQTT broker does not match the broker's address ({}). Create a new certificate with the commands in /usr/share/doc/palisade/manual/how-to/broker-with-tls.md",
        name_mismatches.join("; ")
    ))
}

/// Returns the broker's socket address, if the broker is a mosquitto on the witness's machine that listens on
/// all interfaces.
pub(super) fn mosquitto_address(machine: &WitnessMachine<'_>) -> Result<Option<SocketAddr>, String> {
    let urls = find_endpoints(machine)?.urls;
    let listens_on = |port: u16| {
        machine
            .mosquitto_config
            .lines()
            .any(|line| line.split_whitespace().eq(["listener", &port.to_string()]))
    };
    let mut addresses = urls.iter().filter_map(|url| url.split_once("://")?.1.parse::<SocketAddr>().ok());
    Ok(addresses.find(|address| address.ip() == machine.address && listens_on(address.port())))
}

const CLIENT_CERTIFICATES_MESSAGE: &str = "the witness's MQTT broker requires a certificate from each host, and `palisade init` cannot create them. Run `palisade init` without --witness, \
                       then add [witness] to cluster.toml and run `palisade push`";

fn requires_client_certificates(mosquitto: &str) -> bool {
    mosquitto.lines().any(|line| line.split_whitespace().eq(["require_certificate", "true"]))
}

/// Derives the broker's URLs for the hosts from the URL that the witness itself uses.
fn find_endpoints(machine: &WitnessMachine<'_>) -> Result<BrokerEndpoints, String> {
    let url = top_level_setting(machine.witness_config, "broker").unwrap_or_default();
    let witness_uses_tls = url.starts_with("mqtts://");
    let broker = parse_broker_lines(&config_lines(url, witness_uses_tls, None)).map_err(|_| {
        format!("`broker` in /etc/palisade-witness/witness.toml is not valid: `{url}`. Correct `broker` on the witness's machine")
    })?;
    let mut ca_path = if witness_uses_tls {
        top_level_setting(machine.witness_config, "ca").map(str::to_owned)
    } else {
        None
    };

    let is_on_witness_machine = broker.host == "localhost"
        || broker.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    if !is_on_witness_machine {
        return Ok(BrokerEndpoints { urls: vec![url.to_owned()], ca_path });
    }

    // The witness may use plain MQTT over loopback. The hosts connect over the network, so they use TLS if
    // the broker offers it.
    let mut port = broker.port;
    if !witness_uses_tls && let Some((tls_port, tls_ca_path)) = public_tls_listener(machine.mosquitto_config)
    {
        port = tls_port;
        ca_path = Some(tls_ca_path);
    }

    // With TLS, the certificate may have been issued for the DNS name instead of the address.
    let try_dns_name = ca_path.is_some() && machine.name.parse::<IpAddr>().is_err();
    let mut url_hosts = Vec::new();
    match machine.address {
        // The TLS client can verify a certificate only against a DNS name or an IPv4 address, so skip the
        // IPv6 address.
        IpAddr::V6(_) if try_dns_name => {}
        IpAddr::V6(address) => url_hosts.push(format!("[{address}]")),
        IpAddr::V4(address) => url_hosts.push(address.to_string()),
    }
    if try_dns_name {
        url_hosts.push(machine.name.to_owned());
    }
    let scheme = if ca_path.is_some() { "mqtts" } else { "mqtt" };
    let urls = url_hosts.iter().map(|host| format!("{scheme}://{host}:{port}")).collect();
    Ok(BrokerEndpoints { urls, ca_path })
}

/// Returns the value of a string setting that comes before the first table of `witness.toml`.
fn top_level_setting<'a>(config: &'a str, name: &str) -> Option<&'a str> {
    let top_level_lines = config.lines().take_while(|line| !line.trim_start().starts_with('['));
    let value = top_level_lines
        .map(str::trim)
        .find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix('='))?;
    value.split(['"', '\'']).nth(1)
}

/// The mosquitto settings that this module needs, as a regular expression. Only these are fetched from the
/// witness's machine, because other settings may contain passwords.
pub(super) const MOSQUITTO_SETTINGS: &str = "listener|port|protocol|cafile|certfile|require_certificate";

/// Returns the port and the CA file of mosquitto's first TLS listener that accepts other machines without a
/// client certificate.
fn public_tls_listener(config: &str) -> Option<(u16, String)> {
    #[derive(Default)]
    struct Listener<'a> {
        port: u16,
        cafile: Option<&'a str>,
        certfile: Option<&'a str>,
        /// Set if the listener is bound to loopback, does not speak plain MQTT, or requires a client
        /// certificate.
        is_unusable: bool,
    }
    let mut listeners: Vec<Listener<'_>> = Vec::new();
    for line in config.lines() {
        let (name, value) = line.trim().split_once(char::is_whitespace).unwrap_or_default();
        let value = value.trim();
        if name == "listener" || name == "port" {
            let (port, address) = value.split_once(char::is_whitespace).unwrap_or((value, ""));
            let is_unusable = address == "localhost"
                || address.trim().parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
            listeners.push(Listener { port: port.parse().unwrap_or(0), is_unusable, ..Listener::default() });
        }
        let Some(current) = listeners.last_mut() else { continue };
        match name {
            "cafile" => current.cafile = Some(value),
            "certfile" => current.certfile = Some(value),
            "protocol" => current.is_unusable |= value != "mqtt",
            "require_certificate" => current.is_unusable |= value == "true",
            _ => {}
        }
    }
    let usable = listeners
        .iter()
        .find(|listener| listener.port != 0 && listener.certfile.is_some() && !listener.is_unusable)?;
    // Without a `cafile`, we assume that the certificate is self-signed, and use it as the CA.
    Some((usable.port, usable.cafile.or(usable.certfile)?.to_owned()))
}

/// Formats the broker's settings for the `[witness]` table of `cluster.toml`.
pub(super) fn config_lines(url: &str, has_ca: bool, user: Option<&str>) -> String {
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

/// Parses lines from [`config_lines`] as an agent would, by embedding them in a minimal cluster
/// configuration.
fn parse_broker_lines(lines: &str) -> Result<palisade_config::Broker, String> {
    let host = DraftHost {
        name: "x".to_owned(),
        site: None,
        machine_uuid: "00000001-0000-0000-0000-000000000001".to_owned(),
        links: vec![(Ipv4Addr::LOCALHOST, DEFAULT_AGENT_PORT).into()],
        bmc: None,
    };
    let minimal_cluster = DraftCluster {
        name: "x".to_owned(),
        hosts: vec![host],
        broker_lines: Some(lines.to_owned()),
        ..DraftCluster::default()
    };
    let cluster = Cluster::parse(&minimal_cluster.to_toml(), "the broker's settings")
        .map_err(|error| error.to_string())?;
    cluster
        .witness
        .as_ref()
        .map(|witness| witness.broker.clone())
        .ok_or_else(|| "internal error: the settings contain no broker".to_owned())
}

impl WitnessBroker {
    /// Formats these settings for the `[witness]` table of `cluster.toml`.
    pub(super) fn config_lines(&self) -> String {
        config_lines(&self.url, self.ca.is_some(), self.user.as_deref())
    }

    /// Returns the broker's DNS name, or `None` if the URL has an IP address.
    pub(super) fn host_name(&self) -> Option<String> {
        let broker = parse_broker_lines(&self.config_lines()).ok()?;
        Some(broker.host.clone()).filter(|host| host.parse::<IpAddr>().is_err())
    }

    /// Returns the CA file and the password file to which [`WitnessBroker::config_lines`] refers. This may
    /// prompt for the password.
    pub(super) fn files(&self, witness_password: &[u8]) -> Result<Vec<GeneratedFile>, String> {
        let mut files: Vec<GeneratedFile> = Vec::new();
        if let Some(ca) = &self.ca {
            files.push((BROKER_CA_PATH.into(), file_bundle::PUBLIC_MODE, Zeroizing::new(ca.clone())));
        }
        if let Some(user) = &self.user {
            files.push((
                BROKER_PASSWORD_PATH.into(),
                file_bundle::SECRET_MODE,
                self.find_password(user, witness_password)?,
            ));
        }
        Ok(files)
    }

    /// Returns a password that the broker accepts. Tries the password saved by an earlier run and that of the
    /// witness, and then prompts the operator.
    fn find_password(&self, user: &str, witness_password: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        let saved_password =
            secret::load(&SecretRef::File(BROKER_PASSWORD_PATH.into())).map(|password| password.into_bytes());
        let candidates: Vec<_> = saved_password
            .into_iter()
            .chain([witness_password.trim_ascii().to_vec()])
            .map(Zeroizing::new)
            .collect();
        for password in candidates.into_iter().filter(|password| !password.is_empty()) {
            if self.log_in(Some((user, &password))).is_ok() {
                return Ok(password);
            }
        }

        let question = format!("Password of {user} at the witness's MQTT broker ({}): ", self.url);
        let mut attempts_left = MAX_PASSWORD_ATTEMPTS;
        loop {
            let password = terminal::prompt_secret(&question).map_err(|error| {
                format!(
                    "the MQTT broker {} requires a login, but the password cannot be read: {}",
                    self.url, error.message
                )
            })?;
            attempts_left -= 1;
            let message = match self.log_in(Some((user, &password))) {
                Ok(()) => return Ok(password),
                Err(ConnectError::LoginRejected) => format!(
                    "the MQTT broker {} rejected this password of {user}. To set a new password, run `mosquitto_passwd` on the broker's machine. If the hosts use a different user name, run the same command again with --broker-user NAME",
                    self.url
                ),
                Err(ConnectError::NameMismatch(message) | ConnectError::Other(message)) => {
                    return Err(message);
                }
            };
            if attempts_left == 0 || !terminal::is_interactive() {
                return Err(message);
            }
            print(&format!("{message}\n"));
        }
    }

    /// Tests a connection in the way that an agent connects. `login` is the user name and the password.
    fn log_in(&self, login: Option<(&str, &[u8])>) -> Result<(), ConnectError> {
        let other_error =
            |error: String| ConnectError::Other(format!("the MQTT broker {}: {error}", self.url));
        let broker = parse_broker_lines(&self.config_lines()).map_err(other_error)?;
        check_port_open(&broker.host, broker.port).map_err(|error| {
            let hint = if self.ca.is_none() {
                ". By default, mosquitto accepts only connections from its own machine. To have it set up, add --yes. If it is already set up, check that it is running, and that no firewall blocks this port"
            } else {
                ". Check that mosquitto is running on the broker's machine, and that no firewall blocks this port"
            };
            ConnectError::Other(format!(
                "the MQTT broker {} cannot be reached from this host: {error}{hint}",
                self.url
            ))
        })?;

        let login = login.map(|(user, password)| {
            let password = std::str::from_utf8(password)
                .map_err(|_| other_error("the password is not UTF-8".to_owned()))?;
            Ok((user.to_owned(), Zeroizing::new(password.to_owned())))
        });
        let tls = self.ca.as_deref().map(|ca| {
            palisade_broker::tls::from_ca_pem(ca).ok_or_else(|| {
                other_error(
                    "the broker's CA file on the witness's machine has no valid certificate".to_owned(),
                )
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
        let runtime = runtime.map_err(|error| other_error(error.to_string()))?;
        let Err(error) = runtime.block_on(settings.test_login()) else { return Ok(()) };
        if let ConnectionError::ConnectionRefused(
            ConnectReturnCode::NotAuthorized | ConnectReturnCode::BadUserNamePassword,
        ) = error
        {
            return Err(ConnectError::LoginRejected);
        }
        Err(match certificate_name_mismatch(&error) {
            Some(mismatch) => ConnectError::NameMismatch(mismatch),
            None => other_error(palisade_proto::broker::BrokerError(&error.to_string()).to_string()),
        })
    }
}

/// Succeeds if any address of `host` accepts a TCP connection on `port`.
fn check_port_open(host: &str, port: u16) -> io::Result<()> {
    let mut last_error = io::Error::other("the host name cannot be resolved");
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Returns rustls's description of the error if the broker's certificate was issued for other names.
fn certificate_name_mismatch(error: &ConnectionError) -> Option<String> {
    let ConnectionError::Tls(TlsError::Io(io_error)) = error else { return None };
    let rustls::Error::InvalidCertificate(certificate_error) = io_error.get_ref()?.downcast_ref()? else {
        return None;
    };
    let is_name_mismatch = matches!(
        certificate_error,
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
    );
    if is_name_mismatch { Some(certificate_error.to_string()) } else { None }
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::broker::{TestBroker as Mosquitto, TestCa, free_port};

    use super::*;

    fn local_machine<'a>(witness: &'a str, mosquitto: &'a str) -> WitnessMachine<'a> {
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
        let packaged_witness =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cross/debian/witness.toml"));
        let mosquitto_from_manual =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../manual/how-to/broker-with-tls.md"));
        let mosquitto_with_client_certificates =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../agent/daemon/doc/mosquitto.conf"));
        let witness_with_tls = "broker = \"mqtts://b.example.org:884\"\nca = '/ca.pem'\n[[cluster]]\nca = 1";
        let pem = Some("/etc/mosquitto/certs/palisade.pem");
        for (witness, mosquitto, urls, ca) in [
            (packaged_witness, "", "mqtt://10.0.0.9:1883", None),
            (packaged_witness, mosquitto_from_manual, "mqtts://10.0.0.9:8883 mqtts://board:8883", pem),
            (packaged_witness, mosquitto_with_client_certificates, "mqtt://10.0.0.9:1883", None),
            (packaged_witness, "listener 8883 127.0.0.1\ncertfile /c", "mqtt://10.0.0.9:1883", None),
            (
                packaged_witness,
                "listener 1 ::1\n listener 8884\ncafile /ca\ncertfile /c",
                "mqtts://10.0.0.9:8884 mqtts://board:8884",
                Some("/ca"),
            ),
            ("broker = 'mqtt://localhost'", "", "mqtt://10.0.0.9:1883", None),
            ("broker=\"mqtt://localhost:1884/\"", "", "mqtt://10.0.0.9:1884", None),
            (
                "# broker = \"mqtt://x\"\nbroker = \"mqtt://10.0.0.8\"",
                mosquitto_from_manual,
                "mqtt://10.0.0.8",
                None,
            ),
            ("broker = \"mqtt://[fd00::8]:1885\"", "", "mqtt://[fd00::8]:1885", None),
            (witness_with_tls, "", "mqtts://b.example.org:884", Some("/ca.pem")),
        ] {
            let machine = WitnessMachine {
                address: IpAddr::from([10, 0, 0, 9]),
                name: "board",
                ..local_machine(witness, mosquitto)
            };
            let found = find_endpoints(&machine).unwrap();
            assert_eq!((found.urls.join(" ").as_str(), found.ca_path.as_deref()), (urls, ca), "{witness}");
        }
        assert!(
            find_endpoints(&local_machine("broker = \"http://b\"", "")).unwrap_err().contains("`http://b`")
        );
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn test_connection_reports_each_kind_of_failure() {
        let ca = TestCa::new();
        ca.sign("broker", "IP:127.0.0.1");
        ca.sign("other", "IP:127.0.0.2");
        let passwords = ca.file_path("passwords");
        // The password is `sesame`.
        let output = std::process::Command::new("mosquitto_passwd")
            .args(["-b", "-c"])
            .arg(&passwords)
            .args(["palisade", "sesame"])
            .output();
        assert!(output.unwrap().status.success());
        let start = |name: &str, extra_config: &str| {
            let port = free_port();
            let file = |name: String| ca.file_path(&name).display().to_string();
            let tls = format!(
                "cafile {}\ncertfile {}\nkeyfile {}\n",
                file("ca.pem".to_owned()),
                file(format!("{name}.pem")),
                file(format!("{name}.key"))
            );
            let broker = Mosquitto::start_with_config(
                &format!("user root\nlistener {port} 127.0.0.1\n{tls}{extra_config}\n"),
                port,
            );
            let started_at = std::time::Instant::now();
            while check_port_open("127.0.0.1", port).is_err() {
                assert!(started_at.elapsed() < CONNECT_TIMEOUT * 6, "mosquitto does not start");
                std::thread::yield_now();
            }
            // The returned configuration omits the loopback address, so that `find` treats the listener as
            // public.
            (broker, format!("listener {port}\n{tls}"))
        };
        let witness = "broker = \"mqtt://127.0.0.1\"";
        let (broker_with_login, config) = start("broker", &format!("password_file {}", passwords.display()));
        let broker = find(&local_machine(witness, &config), None).unwrap();
        assert_eq!((broker.user.as_deref(), broker.host_name()), (Some(DEFAULT_USER), None));
        assert!(matches!(broker.log_in(Some((DEFAULT_USER, b"sesame"))), Ok(())));
        assert!(matches!(broker.log_in(Some((DEFAULT_USER, b"other"))), Err(ConnectError::LoginRejected)));
        broker_with_login.kill();
        let unreachable_error = find(&local_machine(witness, &config), None).unwrap_err();
        assert!(
            unreachable_error.contains("cannot be reached from this host: Connection refused"),
            "{unreachable_error}"
        );

        let mosquitto_with_client_certificates = format!("{config}require_certificate true\n");
        assert_eq!(
            find(&local_machine(witness, &mosquitto_with_client_certificates), None).unwrap_err(),
            CLIENT_CERTIFICATES_MESSAGE
        );

        let (_anonymous_broker, config) = start("other", "allow_anonymous true");
        let mismatch_error = find(&local_machine(witness, &config), None).unwrap_err();
        assert!(
            mismatch_error.contains("does not match the broker's address")
                && mismatch_error.contains("127.0.0.2"),
            "{mismatch_error}"
        );
    }
}
