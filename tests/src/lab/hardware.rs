//! Describes the hosts, network and workloads of a lab, as read from a scenario's `hardware.toml`, and
//! assigns their addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use serde::Deserialize;

use super::error::{Context, LabError, Result};
use super::postgres;
use crate::suite::label::TestLabel;

/// The protocol allows host ids from 0 to 31.
const MAX_HOSTS: usize = 32;
/// The last octet of the first workload's address in 10.77.1.0/24, chosen to avoid those of hosts and BMCs.
const FIRST_WORKLOAD_OCTET: usize = 50;
/// The value of `address` for a workload that must not get an address.
const NO_ADDRESS: &str = "none";

/// The machines, network and workloads of one lab.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabHardware {
    /// The label that determines when the test suite runs this scenario.
    pub test: Option<TestLabel>,
    /// The host names. A host's id is its index in this list.
    pub hosts: Vec<String>,
    /// The addresses of workloads that the scenario's steps add later. The lab checks that no two hosts hold
    /// one at the same time.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Hosts that are powered off at the start.
    #[serde(default)]
    #[serde(rename = "off")]
    pub initially_off: Vec<String>,
    /// Hosts that are missing from the initial configuration. The step `reload` adds them.
    #[serde(default)]
    #[serde(rename = "later")]
    pub added_later: Vec<String>,
    /// The number of network links per host. Each link has its own bridge.
    #[serde(default = "one")]
    pub links: usize,
    /// Whether the lab has a witness and its MQTT broker.
    #[serde(default)]
    pub witness: bool,
    /// If set, the hosts are split between two sites. The broker, the witness, a DNS server and the clients
    /// are at a third site.
    pub sites: Option<SitesSpec>,
    /// If set, each host has a fake watchdog, and these settings are copied into the cluster file's
    /// `[watchdog]` table.
    pub watchdog: Option<toml::Table>,
    /// Whether the hosts send telemetry through a broker to a monitoring subscriber.
    #[serde(default)]
    pub telemetry: bool,
    /// Whether each host keeps `palisade-jobs` running, as its systemd unit would.
    #[serde(default)]
    pub jobs: bool,
    /// Scripts that each host runs at every boot before its agent starts, relative to `tests`.
    #[serde(default)]
    #[serde(rename = "boot")]
    pub boot_scripts: Vec<String>,
    /// Whether the scenario deliberately violates the cluster's safety assumptions, so that a workload is
    /// expected to run on two hosts at once.
    #[serde(default)]
    #[serde(rename = "runs_twice")]
    pub expects_double_run: bool,
    /// A PostgreSQL version that the hosts need in addition to [`postgres::version`].
    pub postgres: Option<u32>,
    /// Text that is appended verbatim to the cluster file.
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
    /// The earlier release with which a host starts, for hosts that do not start with the agent under test.
    #[serde(default)]
    #[serde(rename = "agent")]
    pub agent_release_by_host: BTreeMap<String, String>,
    /// The settings of BMCs that differ from the default, by host.
    #[serde(default)]
    pub bmc: BTreeMap<String, Bmc>,
    /// If set, each host's switch ports are a second fence device, with these settings.
    pub switch: Option<toml::Table>,
    /// If set, the switch supports SNMP, and each port of a host is a fence device of kind `switch`.
    pub snmp: Option<SnmpSpec>,
    /// If set, each host can also be fenced by the other hosts' firewalls, using a device with these
    /// settings.
    pub firewall: Option<toml::Table>,
    /// If set, the hosts and the witness's machine boot a real systemd and install the Debian packages.
    pub systemd: Option<SystemdSpec>,
    /// Hosts that have a separate disk for `/var/lib/palisade`.
    #[serde(default)]
    pub disk: BTreeMap<String, DiskKind>,
    /// Whether the shared `/srv/backup` is a separate file system from the rest of `/srv`.
    #[serde(default)]
    pub backup_share: bool,
    /// Directories of which each host has a private copy. They start empty and survive a power loss.
    #[serde(default)]
    pub folders: Vec<String>,
    /// The offset of the agent's wall clock, such as `+1h`, by host.
    #[serde(default)]
    #[serde(rename = "clock")]
    pub clock_offsets: BTreeMap<String, String>,
    /// The names of the operators who may sign commands. Every host has each private key as
    /// `/etc/palisade/NAME`.
    #[serde(default)]
    pub operators: Vec<String>,
    /// Copied into the cluster file's `[health]` table.
    #[serde(default)]
    pub health: toml::Table,
    /// Copied into the cluster file's `[orders]` table.
    #[serde(default)]
    pub orders: toml::Table,
    /// Copied into the cluster file as `[[probe]]` tables.
    #[serde(default)]
    pub probe: Vec<toml::Table>,
    /// The workloads that the cluster runs.
    #[serde(default)]
    pub workload: Vec<LabWorkload>,
}

/// The sites `north` and `south`, and the links that connect them to each other and to the third site.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SitesSpec {
    /// The hosts of the site `south`. All others are at the site `north`.
    pub south: Vec<String>,
    /// The round-trip time between any two of the three sites.
    pub round_trip_ms: u64,
    /// The number of frames per thousand that are lost between two sites.
    pub loss_permille: u64,
}

/// The names of the sites.
pub const SITE_NAMES: [&str; 2] = ["north", "south"];

/// How one BMC differs from a correctly configured, working one.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bmc {
    /// The password in the hosts' configuration, if it should differ from the real one.
    pub believed_password: Option<String>,
    /// Another host whose BMC GUID this BMC reports instead of its own.
    pub guid_of: Option<String>,
    /// The seconds that each power command takes.
    #[serde(default)]
    pub delay_s: u32,
    /// Whether the BMC accepts power commands without carrying them out.
    #[serde(default)]
    pub lies: bool,
    /// Whether the BMC has [sensors](super::sensors).
    #[serde(default)]
    pub sensors: bool,
    /// The external fence agent that the hosts use for this BMC instead of the built-in IPMI driver.
    #[serde(rename = "by")]
    pub fence_agent: Option<String>,
    /// Copied into the BMC's `[[device]]` table.
    #[serde(default)]
    pub settings: toml::Table,
}

/// The settings of a switch that is controlled over SNMP.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnmpSpec {
    /// Simulates a cabling mistake: maps a host to another host whose ports its fence devices are configured
    /// with.
    #[serde(default)]
    #[serde(rename = "takes_ports_of")]
    pub ports_taken_from: BTreeMap<String, String>,
    /// Copied into each port's `[[device]]` table.
    #[serde(default)]
    pub settings: toml::Table,
}

/// The settings of hosts that boot a real systemd.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SystemdSpec {
    /// Hosts on which Palisade is not installed at the start.
    #[serde(default)]
    #[serde(rename = "bare")]
    pub bare_hosts: Vec<String>,
    /// Whether the agent's unit test binary is installed as `/opt/unit`.
    #[serde(default)]
    #[serde(rename = "tests")]
    pub has_unit_tests: bool,
    /// Additional Debian packages to install. Their services are not enabled.
    #[serde(default)]
    pub packages: Vec<String>,
    /// The Debian release, if it is not Debian 13.
    pub default_suite: Option<String>,
    /// The Debian release of individual hosts, overriding `default_suite`.
    #[serde(default)]
    pub suite: BTreeMap<String, String>,
}

/// The kind of a host's separate disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskKind {
    /// A 4 MiB tmpfs that can be filled, because it is too small for the journal to preallocate space.
    Small,
    /// A tmpfs, whose writes are never delayed by other tests that use the real disk.
    Memory,
    /// An ext4 image file, which can be made to hang (`disk a hangs`) or fail.
    #[serde(rename = "own")]
    Ext4File,
    /// Like `Ext4File`, but with room for a database and its restored copies.
    #[serde(rename = "large")]
    LargeExt4File,
}

/// A workload of the lab. By default it runs the program in [`super::workload`], which logs a line every 20
/// ms.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabWorkload {
    /// The workload's name.
    pub name: String,
    /// The hosts that may run the workload, in order of preference.
    pub hosts: Vec<String>,
    /// Whether the agent controls the workload as the systemd unit `NAME.service` rather than through
    /// commands.
    #[serde(default)]
    #[serde(rename = "unit")]
    pub is_systemd_unit: bool,
    /// A unit from one of [`SystemdSpec::packages`] to run instead of the lab's program. The lab cannot track
    /// where such a workload runs.
    #[serde(rename = "service")]
    pub packaged_unit: Option<String>,
    /// Workload parts that start before the program, in the syntax of the cluster file.
    #[serde(default)]
    #[serde(rename = "before")]
    pub parts_before: Vec<toml::Table>,
    /// Workload parts that start after the program and the address.
    #[serde(default)]
    #[serde(rename = "after")]
    pub parts_after: Vec<toml::Table>,
    /// The address for clients, with its prefix length. If this is omitted, an address is assigned
    /// automatically, except in a lab with systemd. `"none"` prevents that.
    pub address: Option<String>,
    /// Copied into the workload's table.
    #[serde(default)]
    pub settings: toml::Table,
}

impl LabWorkload {
    /// Returns the workload's address without the prefix length.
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
    /// The file cannot be read, has unknown keys or wrong types, or is inconsistent.
    pub fn read(path: &Path) -> Result<Self> {
        let hardware: Self = toml::from_str(&postgres::read_with_version(path)?).context(path.display())?;
        hardware.with_addresses().validate().context(path.display())
    }

    /// Assigns addresses to workloads, so that every scenario also checks that no two hosts hold an address
    /// at once.
    fn with_addresses(mut self) -> Self {
        let assigns_addresses = self.systemd.is_none();
        for (index, workload) in self.workload.iter_mut().enumerate() {
            match workload.address.as_deref() {
                Some(NO_ADDRESS) => workload.address = None,
                None if assigns_addresses => {
                    workload.address = Some(format!("10.77.1.{}/24", FIRST_WORKLOAD_OCTET + index))
                }
                Some(_) | None => {}
            }
        }
        self
    }

    /// Lists the addresses of all workloads, including those that the steps add later.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.workload.iter().filter_map(LabWorkload::ip).chain(self.addresses.iter().copied())
    }

    /// Whether any workload has an address.
    #[must_use]
    pub fn has_addresses(&self) -> bool {
        self.all_addresses().next().is_some()
    }

    /// Whether a workload has an IPv6 address, so that the hosts need an IPv6 network.
    #[must_use]
    pub fn has_ipv6(&self) -> bool {
        self.all_addresses().any(|ip| ip.is_ipv6())
    }

    /// Describes a lab with `count` hosts named a, b, c and so on, and one workload named `db`.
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

    /// Sets the fence delay that `palisade init` configures.
    #[must_use]
    pub fn with_fence_delay(mut self) -> Self {
        self.timing.insert("fence_delay".into(), "10s".into());
        self
    }

    fn validate(self) -> Result<Self> {
        if self.hosts.is_empty() || self.hosts.len() > MAX_HOSTS {
            return Err(LabError::new(format!("{} hosts; a lab has 1 to {MAX_HOSTS}", self.hosts.len())));
        }
        let referenced_hosts = self
            .initially_off
            .iter()
            .chain(&self.added_later)
            .chain(self.bmc.keys())
            .chain(self.disk.keys())
            .chain(self.clock_offsets.keys());
        let miswired_hosts = self
            .snmp
            .iter()
            .flat_map(|snmp| &snmp.ports_taken_from)
            .flat_map(|(host, port_owner)| [host, port_owner]);
        let referenced_hosts = referenced_hosts
            .chain(self.agent_release_by_host.keys())
            .chain(miswired_hosts)
            .chain(self.workload.iter().flat_map(|workload| &workload.hosts));
        let referenced_hosts =
            referenced_hosts.chain(self.systemd.iter().flat_map(|systemd| &systemd.bare_hosts));
        for name in referenced_hosts.chain(self.sites.iter().flat_map(|sites| &sites.south)) {
            if !self.hosts.contains(name) {
                return Err(LabError::new(format!("{name}: no such host in `hosts`")));
            }
        }
        if self.sites.is_some() && (self.links > 1 || !self.witness) {
            return Err(LabError::new("[sites]: write `witness = true`, and no `links`"));
        }
        let has_switch_or_telemetry = self.switch.is_some() || self.telemetry;
        if self.systemd.is_some() && has_switch_or_telemetry {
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

    /// Returns the site of `host`, if the lab has sites.
    #[must_use]
    pub fn site_of(&self, host: &str) -> Option<&'static str> {
        let [north, south] = SITE_NAMES;
        self.sites
            .as_ref()
            .map(|sites| if sites.south.iter().any(|name| name == host) { south } else { north })
    }

    /// Whether each BMC is reachable only from its host's site. Otherwise, the BMCs are connected to the
    /// third site.
    #[must_use]
    pub fn has_bmcs_at_sites(&self) -> bool {
        self.fencing.get("power_from").and_then(|value| value.as_str()) == Some("site")
    }

    /// Returns the id of a host, which is its index in `hosts`.
    ///
    /// # Errors
    /// No host has that name.
    pub fn host_id(&self, host: &str) -> Result<usize> {
        self.hosts.iter().position(|name| name == host).context(format!("host {host}"))
    }
}

/// Returns the IPv4 address of a host on a link. Links are numbered from 1.
#[must_use]
pub fn host_address(link: usize, id: usize) -> String {
    format!("10.77.{link}.{}", id + 1)
}

/// Returns the IPv6 address of a host on its first link.
#[must_use]
pub fn host_ipv6(id: usize) -> String {
    format!("fd00:77::{:x}", id + 1)
}

/// Returns the address of a host's BMC.
#[must_use]
pub fn bmc_address(id: usize) -> String {
    format!("10.77.1.{}", id + 101)
}

/// Returns a host's DMI UUID. `swap_count` is how often its disk has been moved to another machine.
#[must_use]
pub fn machine_uuid(id: usize, swap_count: u8) -> String {
    format!("4c4c4544-0051-3510-80{swap_count:02x}-b4c04f4d31{id:02x}")
}

/// Returns the GUID of a host's BMC as 32 hex digits in wire order.
#[must_use]
pub fn bmc_guid(id: usize) -> String {
    format!("a123456789abcdefa123456789abcd{:02x}", 0xc0 + id)
}
