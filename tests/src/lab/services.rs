//! Runs the services that a cluster depends on, each in a network namespace outside the hosts: the MQTT
//! broker, the witness, a monitoring subscriber, a DNS server and the switch's SNMP daemon.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use super::error::{Context, LabError, Result};
use super::network::BROKER_ADDRESS;
use super::shell;
use super::snmp;
use super::third_site;
use super::wait;

/// Generous: the services normally open their ports within 0.1 s.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a listening socket by a file name in `/proc/net` and part of a line in that file (local
/// address, remote address and state).
type SocketPattern = (&'static str, &'static str);
/// Port 1883, listening.
const BROKER_SOCKET: SocketPattern = ("tcp", ":075B 00000000:0000 0A");
/// Port 53, listening.
const DNS_SOCKET: SocketPattern = ("tcp", ":0035 00000000:0000 0A");
/// 10.77.1.252, port 161, not connected.
const SNMPD_SOCKET: SocketPattern = ("udp", "FC014D0A:00A1 00000000:0000 07");

/// A service process in one of the lab's network namespaces. The constructors do not start it.
#[derive(Debug)]
pub struct LabService {
    name: String,
    netns: String,
    cgroup: PathBuf,
    dir: PathBuf,
    command: String,
    listening_socket: Option<SocketPattern>,
    process: Option<Child>,
}

impl LabService {
    fn new(name: &str, netns: String, cgroup: &Path, dir: &Path, command: String) -> Self {
        Self {
            name: name.into(),
            netns,
            cgroup: cgroup.into(),
            dir: dir.into(),
            command,
            listening_socket: None,
            process: None,
        }
    }

    /// Configures the MQTT broker. `extra_config` is appended to its configuration file.
    ///
    /// # Errors
    /// The configuration cannot be written.
    pub fn broker(netns: String, cgroup: &Path, dir: &Path, extra_config: &str) -> Result<Self> {
        shell::make_dir(dir)?;
        let conf = format!(
            "per_listener_settings true\nlistener 1883 {BROKER_ADDRESS}\nallow_anonymous true\nuser root\nmax_queued_messages 0\n"
        );
        let conf = conf + extra_config;
        shell::write(&dir.join("mosquitto.conf"), &conf, 0o644)?;
        let broker = Self::new("broker", netns, cgroup, dir, "mosquitto -c mosquitto.conf".into());
        Ok(Self { listening_socket: Some(BROKER_SOCKET), ..broker })
    }

    /// Configures a subscriber that stands in for central monitoring and logs every message. It has a
    /// persistent MQTT session, and reconnects after the broker restarts.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn monitoring(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        let subscribe =
            format!("mosquitto_sub -h {BROKER_ADDRESS} -i central -c -q 1 -t 'palisade/#' -F '%t %p'");
        let command = format!("sh -c \"while :; do {subscribe} 2>/dev/null; sleep 0.1; done\"");
        Ok(Self::new("central", netns, cgroup, dir, command))
    }

    /// Waits until the monitoring subscriber receives messages. It would miss anything published before it
    /// has subscribed.
    ///
    /// # Errors
    /// The wait timed out, or `mosquitto_pub` failed.
    pub fn await_subscribed(&self) -> Result<()> {
        let netns = format!("--net=/run/netns/{}", self.netns);
        let topic = "palisade/lab";
        let publish = ["mosquitto_pub", "-h", BROKER_ADDRESS, "-r", "-t", topic, "-m", "ready"];
        shell::run("nsenter", &[&[netns.as_str()], publish.as_slice()].concat())?;
        let log = self.dir.join(format!("{}.log", self.name));
        let has_received = || fs::read_to_string(&log).is_ok_and(|log| log.contains(topic));
        let has_received = wait::poll_quickly(wait::deadline(START_TIMEOUT), has_received);
        has_received.then_some(()).context("central monitoring's subscription")
    }

    /// Configures the DNS server for the zone `lan`, which listens on the broker's address.
    ///
    /// # Errors
    /// The configuration cannot be written.
    pub fn dns(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        shell::write(&dir.join("knot.conf"), &third_site::dns_config(dir), 0o600)?;
        shell::write(&dir.join("lan.zone"), third_site::INITIAL_ZONE, 0o644)?;
        let dns = Self::new("dns", netns, cgroup, dir, "/usr/sbin/knotd --config knot.conf".into());
        Ok(Self { listening_socket: Some(DNS_SOCKET), ..dns })
    }

    /// Configures the switch's SNMP daemon, which runs in the bridges' namespace.
    ///
    /// # Errors
    /// The configuration cannot be written.
    pub fn snmpd(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        shell::write(&dir.join("snmpd.conf"), &snmp::config(), 0o600)?;
        let command =
            "env MIBS= SNMP_PERSISTENT_DIR=. /usr/sbin/snmpd -f -Lo -C -c snmpd.conf -p snmpd.pid".into();
        let snmpd = Self::new("snmpd", netns, cgroup, dir, command);
        Ok(Self { listening_socket: Some(SNMPD_SOCKET), ..snmpd })
    }

    /// Configures the witness for one cluster.
    ///
    /// # Errors
    /// The configuration cannot be written.
    pub fn witness(
        netns: String,
        cgroup: &Path,
        dir: &Path,
        binary: &Path,
        cluster: &WitnessCluster<'_>,
    ) -> Result<Self> {
        shell::make_dir(dir)?;
        let key_file = dir.join("witness.key");
        shell::write(&key_file, &format!("{}\n", cluster.key), 0o600)?;
        shell::write(&dir.join("witness.toml"), &cluster.config(&key_file), 0o644)?;
        let command = format!("{} --config witness.toml", binary.display());
        Ok(Self::new("witness", netns, cgroup, dir, command))
    }

    /// Starts the service, with its output going to `NAME.log`.
    ///
    /// # Errors
    /// The log cannot be opened, or the process cannot be spawned.
    pub fn start(&mut self) -> Result<()> {
        let path = self.dir.join(format!("{}.log", self.name));
        let log = fs::OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
        let mut shell = shell::command_in_own_session(&self.cgroup, &self.netns, &self.command);
        shell.current_dir(&self.dir);
        shell.stdout(log.try_clone().context(path.display())?).stderr(log);
        self.process = Some(shell.spawn().context(&self.name)?);
        Ok(())
    }

    /// Waits until the service's port is open.
    ///
    /// # Errors
    /// The wait timed out. The message includes the service's log.
    pub fn await_listening(&mut self) -> Result<()> {
        let pid = self.pid().context(format!("the process of {}", self.name))?;
        let (table, socket) = self.listening_socket.context(format!("{} opens no port", self.name))?;
        let is_listening = || {
            fs::read_to_string(format!("/proc/{pid}/net/{table}")).is_ok_and(|table| table.contains(socket))
        };
        if wait::poll_quickly(wait::deadline(START_TIMEOUT), is_listening) {
            return Ok(());
        }
        let log = fs::read_to_string(self.dir.join(format!("{}.log", self.name))).unwrap_or_default();
        Err(LabError::new(format!("{} does not listen: {log}", self.name)))
    }

    /// Returns the PID, if the service has been started.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Kills the service and waits for it to exit.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The settings that the witness needs for the lab's cluster.
#[derive(Clone, Copy, Debug)]
pub struct WitnessCluster<'a> {
    /// The cluster's name.
    pub name: &'a str,
    /// The witness key, 64 hex digits.
    pub key: &'a str,
    /// The lease duration, as written in the cluster file.
    pub lease: &'a str,
    /// The allowed clock drift, as written in the cluster file.
    pub drift: &'a str,
}

impl WitnessCluster<'_> {
    /// Returns the text of `witness.toml`, which refers to the key in `key_file`.
    #[must_use]
    pub fn config(&self, key_file: &Path) -> String {
        format!(
            "broker = \"mqtt://{BROKER_ADDRESS}:1883\"\n\n[[cluster]]\nname = \"{}\"\n\
             keys = [ {{ id = 1, file = \"{}\" }} ]\nlease = \"{}\"\ndrift = \"{}\"\n",
            self.name,
            key_file.display(),
            self.lease,
            self.drift,
        )
    }
}
