//! What a lab is made of: read from a scenario's `hardware.toml`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use serde::Deserialize;

use super::error::{Context, LabError, Result};
use super::postgres;
use crate::suite::label::TestLabel;

/// Host ids on the wire go up to 31; a lab address is 10.77.x.(id + 1).
const HOSTS_LIMIT: usize = 32;
/// 10.77.1.x of the first workload. No host or BMC has it.
const FIRST_ADDRESS: usize = 50;
/// What a scenario writes for a workload that is to have no address.
const NO_ADDRESS: &str = "none";

/// The machines, wires and workloads of one lab.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabHardware {
    /// When the scenario runs as a test.
    pub test: Option<TestLabel>,
    /// Hosts by name; the position is the host's id.
    pub hosts: Vec<String>,
    /// Addresses of workloads that the steps of a scenario add to the configuration. No two hosts may have one at the same time.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Hosts that stay dark at the start.
    #[serde(default)]
    #[serde(rename = "off")]
    pub initially_off: Vec<String>,
    /// Hosts that the first configuration does not know yet (`reload` brings them in).
    #[serde(default)]
    #[serde(rename = "later")]
    pub added_later: Vec<String>,
    /// Links (bridges) per host.
    #[serde(default = "one")]
    pub links: usize,
    /// Whether a broker and a witness stand beside the hosts.
    #[serde(default)]
    pub witness: bool,
    /// Present: the hosts stand at two sites, and the broker, the witness, a DNS server and the clients at a third place.
    pub sites: Option<SitesSpec>,
    /// Present: each host has a fake watchdog, and these settings are copied into the cluster file's `[watchdog]` table.
    pub watchdog: Option<toml::Table>,
    /// Whether a broker and central monitoring stand beside the hosts, which tell it all.
    #[serde(default)]
    pub telemetry: bool,
    /// Whether each host keeps `palisade-jobs` running, as its unit does.
    #[serde(default)]
    pub jobs: bool,
    /// Scripts below `tests` that each host runs at each boot, before its agent starts.
    #[serde(default)]
    #[serde(rename = "boot")]
    pub boot_scripts: Vec<String>,
    /// Whether a fault beyond the assumptions of the protocol makes a workload run twice.
    #[serde(default)]
    #[serde(rename = "runs_twice")]
    pub expects_double_run: bool,
    /// A version of PostgreSQL that the hosts need beside the one of the run.
    pub postgres: Option<u32>,
    /// Appended to the cluster file as it stands.
    #[serde(default)]
    #[serde(rename = "tables")]
    pub extra_config: String,
    /// Timing profile of the cluster.
    #[serde(default = "default_profile")]
    pub profile: String,
    /// Copied into the cluster file's `[cluster]` table.
    #[serde(default)]
    pub cluster: toml::Table,
    /// Copied into the cluster file's `[timing]` table.
    #[serde(default)]
    pub timing: toml::Table,
    /// Copied into the cluster file's `[fencing]` table.
    #[serde(default)]
    pub fencing: toml::Table,
    /// Hosts that begin with another agent than the one under test.
    #[serde(default)]
    #[serde(rename = "agent")]
    pub agent_release_by_host: BTreeMap<String, String>,
    /// BMCs that differ from an honest one, by host.
    #[serde(default)]
    pub bmc: BTreeMap<String, Bmc>,
    /// Present: each host's port on the switch is a second fence device, with these settings in its table.
    pub switch: Option<toml::Table>,
    /// Present: the switch speaks SNMP, and each port of a host is a fence device of kind `switch`.
    pub snmp: Option<SnmpSpec>,
    /// Present: each host is kept out by the others' firewalls, a fence device with these settings in its table.
    pub firewall: Option<toml::Table>,
    /// Present: the hosts, and the witness's board, boot a real systemd, and the packages are installed there.
    pub systemd: Option<SystemdSpec>,
    /// Hosts whose /var/lib/palisade is a disk of its own.
    #[serde(default)]
    pub disk: BTreeMap<String, DiskKind>,
    /// Whether /srv/backup, which all hosts share, is on another file system than the rest of /srv.
    #[serde(default)]
    pub backup_share: bool,
    /// Folders of which each host has its own, empty at first, on a disk that outlives a loss of power.
    #[serde(default)]
    pub folders: Vec<String>,
    /// Hosts whose agent reads a wrong clock, as far off as this says (`+1h`).
    #[serde(default)]
    #[serde(rename = "clock")]
    pub clock_offsets: BTreeMap<String, String>,
    /// Whose signature counts; the private key of each lies on every host as /etc/palisade/NAME.
    #[serde(default)]
    pub operators: Vec<String>,
    /// Copied into the cluster file's `[health]` table.
    #[serde(default)]
    pub health: toml::Table,
    /// Copied into the cluster file's `[orders]` table.
    #[serde(default)]
    pub orders: toml::Table,
    /// Each is a `[[probe]]` of the cluster file.
    #[serde(default)]
    pub probe: Vec<toml::Table>,
    /// What the cluster runs.
    #[serde(default)]
    pub workload: Vec<LabWorkload>,
}

/// The two sites, `north` and `south`, and the links between them and to the third place.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SitesSpec {
    /// The hosts of the site `south`. All others are at the site `north`.
    pub south: Vec<String>,
    /// The round trip between any two of the three places.
    pub round_trip_ms: u64,
    /// So many of 1000 frames between two places are lost.
    pub loss_permille: u64,
}

/// The names of the sites.
pub const SITE_NAMES: [&str; 2] = ["north", "south"];

/// How one BMC differs from an honest one.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bmc {
    /// What the hosts believe its password is.
    pub believed_password: Option<String>,
    /// Shows the GUID of that host's BMC instead of its own.
    pub guid_of: Option<String>,
    /// Seconds that its chassis takes for any order.
    #[serde(default)]
    pub delay_s: u32,
    /// Accepts orders and does nothing.
    #[serde(default)]
    pub lies: bool,
    /// It has [sensors](super::sensors).
    #[serde(default)]
    pub sensors: bool,
    /// The fence agent through which the hosts reach it, instead of speaking IPMI themselves.
    #[serde(rename = "by")]
    pub fence_agent: Option<String>,
    /// Copied into its device's table.
    #[serde(default)]
    pub settings: toml::Table,
}

/// The switch as SNMP shows it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnmpSpec {
    /// Whose ports the cluster file takes for a host's, by host; its own unless said.
    #[serde(default)]
    #[serde(rename = "takes_ports_of")]
    pub ports_taken_from: BTreeMap<String, String>,
    /// Copied into each port's device.
    #[serde(default)]
    pub settings: toml::Table,
}

/// Machines with a systemd.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SystemdSpec {
    /// Hosts on which nothing is installed at first.
    #[serde(default)]
    #[serde(rename = "bare")]
    pub bare_hosts: Vec<String>,
    /// Whether the agent's own tests lie there, as /opt/unit.
    #[serde(default)]
    #[serde(rename = "tests")]
    pub has_unit_tests: bool,
    /// Packages of Debian that are installed there, with nothing of them enabled.
    #[serde(default)]
    pub packages: Vec<String>,
    /// The release of Debian, if it is not 13.
    pub default_suite: Option<String>,
    /// Hosts with yet another release, and its name.
    #[serde(default)]
    pub suite: BTreeMap<String, String>,
}

/// A disk of a host's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskKind {
    /// 4 MiB: too small for the journal to reserve anything, so that it can be filled.
    Small,
    /// In memory, so it never waits for what other tests write to this machine's disk.
    Memory,
    /// ext4 in a file: it can be made to hang (`disk a hangs`).
    #[serde(rename = "own")]
    Ext4File,
    /// As `Ext4File`, with room for a database and its restored copies.
    #[serde(rename = "large")]
    LargeExt4File,
}

/// One workload: a process that writes a line every 20 ms.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabWorkload {
    /// Its name.
    pub name: String,
    /// Where it may run, preferred first.
    pub hosts: Vec<String>,
    /// Whether it is a unit of systemd, NAME.service, and not a command.
    #[serde(default)]
    #[serde(rename = "unit")]
    pub is_systemd_unit: bool,
    /// The unit of a package that it is instead (`[systemd]`, `packages`): the lab knows nothing of where it runs.
    #[serde(rename = "service")]
    pub packaged_unit: Option<String>,
    /// Parts that start before its program, as in the cluster file.
    #[serde(default)]
    #[serde(rename = "before")]
    pub parts_before: Vec<toml::Table>,
    /// Parts that start last.
    #[serde(default)]
    #[serde(rename = "after")]
    pub parts_after: Vec<toml::Table>,
    /// An address that clients reach it by, with the prefix length of its network. A scenario that writes none gets one, and `"none"` is
    /// for one that is about something else.
    pub address: Option<String>,
    /// Copied into the workload's table.
    #[serde(default)]
    pub settings: toml::Table,
}

impl LabWorkload {
    /// Its address alone.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.as_deref()?.split('/').next()?.parse().ok()
    }
}

fn one() -> usize {
    1
}

fn default_profile() -> String {
    "default".into()
}

impl LabHardware {
    /// Reads `hardware.toml`.
    ///
    /// # Errors
    /// Unknown keys, wrong types, hosts that are not there.
    pub fn read(path: &Path) -> Result<Self> {
        let hardware: Self = toml::from_str(&postgres::read_with_version(path)?).context(path.display())?;
        hardware.with_addresses().checked().context(path.display())
    }

    /// Gives an address to each workload that can have one, so that every scenario also shows that never two hosts have it.
    fn with_addresses(mut self) -> Self {
        let can = self.systemd.is_none();
        for (position, workload) in self.workload.iter_mut().enumerate() {
            match workload.address.as_deref() {
                Some(NO_ADDRESS) => workload.address = None,
                None if can => workload.address = Some(format!("10.77.1.{}/24", FIRST_ADDRESS + position)),
                Some(_) | None => {}
            }
        }
        self
    }

    /// Those that clients use.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.workload.iter().filter_map(LabWorkload::ip).chain(self.addresses.iter().copied())
    }

    /// Whether a workload has an address.
    #[must_use]
    pub fn has_addresses(&self) -> bool {
        self.all_addresses().next().is_some()
    }

    /// Whether a workload has an IPv6 address, so that the hosts need an IPv6 network.
    #[must_use]
    pub fn has_ipv6(&self) -> bool {
        self.all_addresses().any(|ip| ip.is_ipv6())
    }

    /// `count` hosts a, b, c, ... with one workload `db`.
    #[must_use]
    pub fn with_defaults(count: usize, witness: bool, profile: &str) -> Self {
        let hosts: Vec<String> = ('a'..='z').take(count).map(String::from).collect();
        let workload = LabWorkload {
            name: "db".into(),
            hosts: hosts.clone(),
            is_systemd_unit: false,
            packaged_unit: None,
            parts_before: Vec::new(),
            parts_after: Vec::new(),
            address: None,
            settings: toml::Table::new(),
        };
        Self {
            test: None,
            hosts,
            addresses: Vec::new(),
            backup_share: false,
            folders: Vec::new(),
            initially_off: Vec::new(),
            added_later: Vec::new(),
            links: 1,
            witness,
            sites: None,
            watchdog: None,
            telemetry: false,
            jobs: false,
            boot_scripts: Vec::new(),
            expects_double_run: false,
            postgres: None,
            extra_config: String::new(),
            profile: profile.into(),
            cluster: toml::Table::new(),
            timing: toml::Table::new(),
            fencing: toml::Table::new(),
            agent_release_by_host: BTreeMap::new(),
            bmc: BTreeMap::new(),
            switch: None,
            snmp: None,
            firewall: None,
            systemd: None,
            disk: BTreeMap::new(),
            clock_offsets: BTreeMap::new(),
            operators: Vec::new(),
            health: toml::Table::new(),
            orders: toml::Table::new(),
            probe: Vec::new(),
            workload: vec![workload],
        }
    }

    /// With the timing that `palisade init` writes.
    #[must_use]
    pub fn with_fence_delay(mut self) -> Self {
        self.timing.insert("fence_delay".into(), "10s".into());
        self
    }

    fn checked(self) -> Result<Self> {
        if self.hosts.is_empty() || self.hosts.len() > HOSTS_LIMIT {
            return Err(LabError::new(format!("{} hosts; a lab has 1 to {HOSTS_LIMIT}", self.hosts.len())));
        }
        let named = self
            .initially_off
            .iter()
            .chain(&self.added_later)
            .chain(self.bmc.keys())
            .chain(self.disk.keys())
            .chain(self.clock_offsets.keys());
        let mistaken =
            self.snmp.iter().flat_map(|snmp| &snmp.ports_taken_from).flat_map(|(one, other)| [one, other]);
        let named = named
            .chain(self.agent_release_by_host.keys())
            .chain(mistaken)
            .chain(self.workload.iter().flat_map(|workload| &workload.hosts));
        let named = named.chain(self.systemd.iter().flat_map(|systemd| &systemd.bare_hosts));
        for name in named.chain(self.sites.iter().flat_map(|sites| &sites.south)) {
            if !self.hosts.contains(name) {
                return Err(LabError::new(format!("{name}: no such host in `hosts`")));
            }
        }
        if self.sites.is_some() && (self.links > 1 || !self.witness) {
            return Err(LabError::new("[sites]: write `witness = true`, and no `links`"));
        }
        let without = self.switch.is_some() || self.telemetry;
        if self.systemd.is_some() && without {
            return Err(LabError::new("[systemd]: its machines know no `switch` or `telemetry`"));
        }
        if self.systemd.is_none()
            && self
                .workload
                .iter()
                .any(|workload| workload.is_systemd_unit || workload.packaged_unit.is_some())
        {
            return Err(LabError::new("a workload is a unit, and no host has a systemd: write [systemd]"));
        }
        Ok(self)
    }

    /// The site of a host, if the hosts have any.
    #[must_use]
    pub fn site_of(&self, host: &str) -> Option<&'static str> {
        let [north, south] = SITE_NAMES;
        self.sites
            .as_ref()
            .map(|sites| if sites.south.iter().any(|name| name == host) { south } else { north })
    }

    /// Whether each BMC can be reached only from the site of its host. Otherwise, the BMCs are wired to the third place.
    #[must_use]
    pub fn has_bmcs_at_sites(&self) -> bool {
        self.fencing.get("power_from").and_then(|value| value.as_str()) == Some("site")
    }

    /// The id of a host, its position in `hosts`.
    ///
    /// # Errors
    /// No host has that name.
    pub fn host_id(&self, host: &str) -> Result<usize> {
        self.hosts.iter().position(|name| name == host).context(format!("host {host}"))
    }
}

/// Address of a host on one link (from 1).
#[must_use]
pub fn host_address(link: usize, id: usize) -> String {
    format!("10.77.{link}.{}", id + 1)
}

/// IPv6 address of a host on its first link, in a lab that has an IPv6 network.
#[must_use]
pub fn host_ipv6(id: usize) -> String {
    format!("fd00:77::{:x}", id + 1)
}

/// Address of a host's BMC.
#[must_use]
pub fn bmc_address(id: usize) -> String {
    format!("10.77.1.{}", id + 101)
}

/// The machine's DMI UUID; `generation` counts how often the disk moved into another machine.
#[must_use]
pub fn machine_uuid(id: usize, generation: u8) -> String {
    format!("4c4c4544-0051-3510-80{generation:02x}-b4c04f4d31{id:02x}")
}

/// The BMC's GUID, 32 hex digits in wire order.
#[must_use]
pub fn bmc_guid(id: usize) -> String {
    format!("a123456789abcdefa123456789abcd{:02x}", 0xc0 + id)
}
