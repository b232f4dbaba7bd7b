//! What stands beside the hosts: the broker (mosquitto) and the real witness, each in a namespace of its own, and the switch's
//! agent (snmpd) in that of the bridges.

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

/// mosquitto and snmpd open their ports within 0.1 s.
const START_LIMIT: Duration = Duration::from_secs(30);

/// An open socket in /proc/net: its table, and its line there (own address, peer's, state).
type Socket = (&'static str, &'static str);
/// Port 1883, listening.
const BROKER_SOCKET: Socket = ("tcp", ":075B 00000000:0000 0A");
/// Port 53, listening.
const DNS_SOCKET: Socket = ("tcp", ":0035 00000000:0000 0A");
/// 10.77.1.252, port 161, of any peer.
const SNMPD_SOCKET: Socket = ("udp", "FC014D0A:00A1 00000000:0000 07");

/// One program in a namespace.
#[derive(Debug)]
pub struct LabService {
    name: String,
    netns: String,
    cgroup: PathBuf,
    dir: PathBuf,
    command: String,
    opens: Option<Socket>,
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
            opens: None,
            process: None,
        }
    }

    /// The broker, listening in its namespace. `more` is added to its configuration.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn broker(netns: String, cgroup: &Path, dir: &Path, more: &str) -> Result<Self> {
        shell::make_dir(dir)?;
        let conf = format!(
            "per_listener_settings true\nlistener 1883 {BROKER_ADDRESS}\nallow_anonymous true\nuser root\nmax_queued_messages 0\n"
        );
        let conf = conf + more;
        shell::write(&dir.join("mosquitto.conf"), &conf, 0o644)?;
        let broker = Self::new("broker", netns, cgroup, dir, "mosquitto -c mosquitto.conf".into());
        Ok(Self { opens: Some(BROKER_SOCKET), ..broker })
    }

    /// Central monitoring: a consumer with a session of its own at the broker, which comes back after it. What it hears is its log.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn monitoring(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        let subscribe =
            format!("mosquitto_sub -h {BROKER_ADDRESS} -i central -c -q 1 -t 'palisade/#' -F '%t %p'");
        let command = format!("sh -c \"while :; do {subscribe} 2>/dev/null; sleep 0.1; done\"");
        Ok(Self::new("central", netns, cgroup, dir, command))
    }

    /// Waits until central monitoring has subscribed: what is told before that, it never hears.
    ///
    /// # Errors
    /// It did not in time, or `mosquitto_pub` failed.
    pub fn await_subscribed(&self) -> Result<()> {
        let netns = format!("--net=/run/netns/{}", self.netns);
        let topic = "palisade/lab";
        let publish = ["mosquitto_pub", "-h", BROKER_ADDRESS, "-r", "-t", topic, "-m", "ready"];
        shell::run("nsenter", &[&[netns.as_str()], publish.as_slice()].concat())?;
        let log = self.dir.join(format!("{}.log", self.name));
        let heard = || fs::read_to_string(&log).is_ok_and(|log| log.contains(topic));
        let heard = wait::poll_quickly(wait::deadline(START_LIMIT), heard);
        heard.then_some(()).context("central monitoring's subscription")
    }

    /// The DNS server of the zone `lan`, at the broker's address.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn dns(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        shell::write(&dir.join("knot.conf"), &third_site::dns_config(dir), 0o600)?;
        shell::write(&dir.join("lan.zone"), third_site::INITIAL_ZONE, 0o644)?;
        let dns = Self::new("dns", netns, cgroup, dir, "/usr/sbin/knotd --config knot.conf".into());
        Ok(Self { opens: Some(DNS_SOCKET), ..dns })
    }

    /// The switch's agent, in the bridges' namespace.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn snmpd(netns: String, cgroup: &Path, dir: &Path) -> Result<Self> {
        shell::make_dir(dir)?;
        shell::write(&dir.join("snmpd.conf"), &snmp::config(), 0o600)?;
        let command =
            "env MIBS= SNMP_PERSISTENT_DIR=. /usr/sbin/snmpd -f -Lo -C -c snmpd.conf -p snmpd.pid".into();
        let snmpd = Self::new("snmpd", netns, cgroup, dir, command);
        Ok(Self { opens: Some(SNMPD_SOCKET), ..snmpd })
    }

    /// The witness of one cluster.
    ///
    /// # Errors
    /// Its files cannot be written.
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

    /// Starts it.
    ///
    /// # Errors
    /// The program is not there.
    pub fn start(&mut self) -> Result<()> {
        let path = self.dir.join(format!("{}.log", self.name));
        let log = fs::OpenOptions::new().create(true).append(true).open(&path).context(path.display())?;
        let mut shell = shell::command_in_own_session(&self.cgroup, &self.netns, &self.command);
        shell.current_dir(&self.dir);
        shell.stdout(log.try_clone().context(path.display())?).stderr(log);
        self.process = Some(shell.spawn().context(&self.name)?);
        Ok(())
    }

    /// Waits until its port is open.
    ///
    /// # Errors
    /// It did not open in time; the error carries the broker's own words.
    pub fn await_listening(&mut self) -> Result<()> {
        let pid = self.pid().context(format!("the process of {}", self.name))?;
        let (table, socket) = self.opens.context(format!("{} opens no port", self.name))?;
        let open = || {
            fs::read_to_string(format!("/proc/{pid}/net/{table}")).is_ok_and(|table| table.contains(socket))
        };
        if wait::poll_quickly(wait::deadline(START_LIMIT), open) {
            return Ok(());
        }
        let log = fs::read_to_string(self.dir.join(format!("{}.log", self.name))).unwrap_or_default();
        Err(LabError::new(format!("{} does not listen: {log}", self.name)))
    }

    /// Its process number while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Kills it.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// What the witness has to know of the lab's cluster.
#[derive(Clone, Copy, Debug)]
pub struct WitnessCluster<'a> {
    /// The cluster's name.
    pub name: &'a str,
    /// The witness key, 64 hex digits.
    pub key: &'a str,
    /// The cluster's lease, as its file writes it.
    pub lease: &'a str,
    /// The cluster's drift.
    pub drift: &'a str,
}

impl WitnessCluster<'_> {
    /// The witness's configuration, with its key in that file.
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
