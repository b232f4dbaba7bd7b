//! Wires: bridges in a namespace of their own, a veth for every link of every host, and nft rules that cut them.

mod sites;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::addresses::EthernetAddress;
use super::error::{Context, LabError, Result};
use super::hardware::{self, LabHardware, SITE_NAMES};
use super::link::SiteLinks;
use super::shell;

/// The broker's address in every lab.
pub const BROKER_ADDRESS: &str = "10.77.1.250";
/// The witness's address.
const WITNESS_ADDRESS: &str = "10.77.1.251";
/// A machine that looks for the addresses of workloads, and nothing cuts its wire.
pub const CLIENT_MACHINE: &str = "client";
/// Its interface there.
pub const CLIENT_INTERFACE: &str = "eth1";
/// Its own Ethernet address.
pub const CLIENT_MAC: EthernetAddress = EthernetAddress([2, 0x77, 0, 0, 1, 0xfe]);
/// Its IPv6 address, without which it could ask nobody.
const CLIENT_IPV6: &str = "fd00:77::fe";

/// Where a wire ends (`a`, one link of it `a/1`, `bmc-a`, `broker`, `witness`): its ports on the bridges and, for a BMC (all BMCs share one port), its address.
#[derive(Clone, Debug)]
struct End {
    ports: Vec<String>,
    address: Option<String>,
}

/// One direction of a wire that does not carry everything.
#[derive(Clone, Debug)]
struct Fault {
    from: String,
    to: String,
    loss_percent: u32,
}

/// The lab's network.
#[derive(Debug)]
pub struct LabNetwork {
    /// The lab's id, a prefix of every namespace.
    id: String,
    ends: BTreeMap<String, End>,
    faults: Vec<Fault>,
    /// The ends whose cables are pulled.
    unplugged: Vec<String>,
    /// Between the sites, if there are any.
    link: Option<SiteLinks>,
}

impl LabNetwork {
    /// Makes namespaces, bridges and veths; the hosts' own ports stay down until they have power.
    ///
    /// # Errors
    /// `ip` or `nft` failed (not root, or a part is not installed).
    pub fn build(id: &str, hardware: &LabHardware) -> Result<Self> {
        let mut network = Self {
            id: id.into(),
            ends: BTreeMap::new(),
            faults: Vec::new(),
            unplugged: Vec::new(),
            link: None,
        };
        let switch = network.netns("switch");
        let mut batch = format!("netns add {switch}\n");
        for part in ["bmc", "broker", "witness"] {
            let _ = writeln!(batch, "netns add {}", network.netns(part));
        }
        for host in &hardware.hosts {
            let _ = writeln!(batch, "netns add {}", network.netns(host));
        }
        if hardware.has_addresses() {
            let _ = writeln!(batch, "netns add {}", network.netns(CLIENT_MACHINE));
        }
        shell::run_with_input("ip", &["-batch", "-"], &batch)?;

        let mut batch = String::new();
        for link in 1..=hardware.links {
            let _ = writeln!(batch, "link add br{link} type bridge\nlink set br{link} up");
        }
        for part in ["broker", "witness"] {
            network.wire(&mut batch, part, 1, None);
            network.ends.insert(part.into(), End { ports: vec![format!("{part}-1")], address: None });
        }
        network.wire(&mut batch, "bmc", 1, None);
        if hardware.has_addresses() {
            network.wire(&mut batch, CLIENT_MACHINE, 1, Some(CLIENT_MAC));
        }
        for (host_id, host) in hardware.hosts.iter().enumerate() {
            let address = Some(hardware::bmc_address(host_id));
            network.ends.insert(format!("bmc-{host}"), End { ports: vec!["bmc-1".into()], address });
            for link in 1..=hardware.links {
                network.wire(&mut batch, host, link, Some(mac(host_id, link)));
            }
            for (link, port) in bridge_ports(host, hardware.links).into_iter().enumerate() {
                network.ends.insert(format!("{host}/{}", link + 1), End { ports: vec![port], address: None });
            }
            network
                .ends
                .insert(host.clone(), End { ports: bridge_ports(host, hardware.links), address: None });
        }
        shell::run_with_input("ip", &["-n", &switch, "-batch", "-"], &batch)?;
        let inside = format!("--net=/run/netns/{switch}");
        shell::run_with_input("nsenter", &[&inside, "nft", "-f", "-"], super::switch_ports::NFT_RULES)?;

        for (host_id, host) in hardware.hosts.iter().enumerate() {
            for link in 1..=hardware.links {
                network.add_addresses(host, link, &[hardware::host_address(link, host_id)])?;
            }
        }
        for (part, address) in [("broker", BROKER_ADDRESS), ("witness", WITNESS_ADDRESS)] {
            network.add_addresses(part, 1, &[address.into()])?;
        }
        let bmcs: Vec<String> = (0..hardware.hosts.len()).map(hardware::bmc_address).collect();
        network.add_addresses("bmc", 1, &bmcs)?;
        if hardware.has_addresses() {
            let mut batch = format!("link set {CLIENT_INTERFACE} up\n");
            if hardware.has_ipv6() {
                let _ = writeln!(batch, "address add {CLIENT_IPV6}/64 dev {CLIENT_INTERFACE} nodad");
            }
            shell::run_with_input("ip", &["-n", &network.netns(CLIENT_MACHINE), "-batch", "-"], &batch)?;
        }
        if let Some(sites) = &hardware.sites {
            network.link = Some(network.split_into_sites(hardware, sites)?);
        }
        Ok(network)
    }

    /// The namespace of a host, `bmc`, `broker`, `witness` or `switch` (the bridges').
    #[must_use]
    pub fn netns(&self, part: &str) -> String {
        format!("{}-{part}", self.id)
    }

    /// Whether anything at all comes back from this address, to a program on that host which asks for a port where nobody listens.
    ///
    /// # Errors
    /// The programs for that are not there.
    pub fn can_reach(&self, host: &str, address: &str) -> Result<bool> {
        /// The end of a bash that was refused, and not of one that was killed in the silence.
        const REFUSED: i32 = 1;
        let netns = format!("--net=/run/netns/{}", self.netns(host));
        let ask = format!("exec 3<>/dev/tcp/{address}/9");
        let asked = shell::try_run("nsenter", &[&netns, "timeout", "-s", "KILL", "0.5", "bash", "-c", &ask])?;
        Ok(asked.exit_code == Some(REFUSED))
    }

    /// Takes every rule of a host's own firewall away.
    ///
    /// # Errors
    /// nft failed.
    pub fn flush_firewall(&self, host: &str) -> Result<()> {
        let netns = format!("--net=/run/netns/{}", self.netns(host));
        shell::run("nsenter", &[&netns, "nft", "flush", "ruleset"]).map(drop)
    }

    fn wire(&self, batch: &mut String, part: &str, link: usize, mac: Option<EthernetAddress>) {
        let inner = self.netns(part);
        let address = mac.map(|mac| format!(" address {mac}")).unwrap_or_default();
        let _ = writeln!(
            batch,
            "link add {part}-{link} type veth peer name eth{link}{address} netns {inner}\n\
             link set {part}-{link} master br{link}\nlink set {part}-{link} up"
        );
    }

    fn add_addresses(&self, part: &str, link: usize, addresses: &[String]) -> Result<()> {
        let mut batch = String::from("link set lo up\n");
        for address in addresses {
            let _ = writeln!(batch, "address add {address}/24 dev eth{link}");
        }
        let _ = writeln!(batch, "link set eth{link} up");
        shell::run_with_input("ip", &["-n", &self.netns(part), "-batch", "-"], &batch).map(drop)
    }

    /// Cuts the wire from one end to another, one way.
    ///
    /// # Errors
    /// No such end; nft failed.
    pub fn cut(&mut self, from: &str, to: &str) -> Result<()> {
        self.set_packet_loss(from, to, 100)
    }

    /// Loses a share of what goes from one end to another.
    ///
    /// # Errors
    /// No such end; nft failed.
    pub fn set_packet_loss(&mut self, from: &str, to: &str, loss_percent: u32) -> Result<()> {
        self.fault(from, to, loss_percent);
        self.apply()
    }

    /// Cuts, both ways, every wire between the two groups, at one instant.
    ///
    /// # Errors
    /// No such end; nft failed.
    pub fn partition(&mut self, group: &[String], others: &[String]) -> Result<()> {
        for one in group {
            for other in others {
                self.fault(one, other, 100);
                self.fault(other, one, 100);
            }
        }
        self.apply()
    }

    /// Pulls the cables of these hosts at one instant. [`CLIENT_MACHINE`] still sees which addresses they have.
    ///
    /// # Errors
    /// No such end; nft failed.
    pub fn unplug(&mut self, hosts: &[String]) -> Result<()> {
        self.unplugged.extend_from_slice(hosts);
        self.apply()
    }

    /// Mends the wires of one end, or all of them.
    ///
    /// # Errors
    /// nft failed.
    pub fn heal(&mut self, end: Option<&str>) -> Result<()> {
        self.faults.retain(|fault| end.is_some_and(|end| fault.from != end && fault.to != end));
        self.unplugged.retain(|host| end.is_some_and(|end| host != end));
        self.apply()
    }

    fn fault(&mut self, from: &str, to: &str, loss_percent: u32) {
        self.faults.retain(|fault| fault.from != from || fault.to != to);
        self.faults.push(Fault { from: from.into(), to: to.into(), loss_percent });
    }

    fn apply(&self) -> Result<()> {
        // One transaction: no packet ever meets half of a partition.
        let mut rules = String::from(
            "table bridge lab {}\ndelete table bridge lab\ntable bridge lab {\n chain forward {\n  \
             type filter hook forward priority 0; policy accept;\n",
        );
        let is_of_site = |fault: &&Fault| {
            SITE_NAMES.contains(&fault.from.as_str()) || SITE_NAMES.contains(&fault.to.as_str())
        };
        if let Some(link) = &self.link {
            link.set_cuts(
                self.faults.iter().filter(is_of_site).map(|fault| (fault.from.as_str(), fault.to.as_str())),
            )?;
        }
        for fault in self.faults.iter().filter(|fault| self.link.is_none() || !is_of_site(fault)) {
            let (from, to) = (self.end(&fault.from)?, self.end(&fault.to)?);
            for from_port in &from.ports {
                for to_port in &to.ports {
                    let _ = write!(rules, "  iifname \"{from_port}\" oifname \"{to_port}\"");
                    if let Some(address) = &from.address {
                        let _ = write!(rules, " ip saddr {address}");
                    }
                    if let Some(address) = &to.address {
                        let _ = write!(rules, " ip daddr {address}");
                    }
                    if fault.loss_percent < 100 {
                        let _ = write!(rules, " numgen random mod 100 < {}", fault.loss_percent);
                    }
                    rules.push_str(" drop\n");
                }
            }
        }
        for host in &self.unplugged {
            for port in &self.end(host)?.ports {
                let _ = writeln!(rules, "  iifname \"{port}\" oifname != \"{CLIENT_MACHINE}-1\" drop");
                let _ = writeln!(rules, "  oifname \"{port}\" iifname != \"{CLIENT_MACHINE}-1\" drop");
            }
        }
        rules.push_str(" }\n}\n");
        let switch = format!("--net=/run/netns/{}", self.netns("switch"));
        shell::run_with_input("nsenter", &[&switch, "nft", "-f", "-"], &rules).map(drop)
    }

    fn end(&self, name: &str) -> Result<&End> {
        let known = || self.ends.keys().cloned().collect::<Vec<_>>().join(" ");
        self.ends
            .get(name)
            .ok_or_else(|| LabError::new(format!("{name}: no such end of a wire; there are {}", known())))
    }
}

/// The Ethernet address of a host on one link (from 1).
fn mac(host_id: usize, link: usize) -> EthernetAddress {
    let byte = |number: usize| u8::try_from(number).unwrap_or(u8::MAX);
    EthernetAddress([2, 0x77, 0, 0, byte(link), byte(host_id + 1)])
}

/// The host with this Ethernet address.
#[must_use]
pub fn host_with_mac(hardware: &LabHardware, address: EthernetAddress) -> Option<&str> {
    let has = |host_id: usize| (1..=hardware.links).any(|link| mac(host_id, link) == address);
    let host = hardware.hosts.iter().enumerate().find(|(host_id, _)| has(*host_id));
    host.map(|(_, name)| name.as_str())
}

/// The ports of a host on the bridges, one a link.
pub(super) fn bridge_ports(host: &str, links: usize) -> Vec<String> {
    (1..=links).map(|link| format!("{host}-{link}")).collect()
}

/// The network namespaces of a lab that there are.
#[must_use]
pub fn namespaces(id: &str) -> Vec<String> {
    let entries = std::fs::read_dir("/run/netns").into_iter().flatten();
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| name.starts_with(&format!("{id}-"))).collect()
}

/// Removes every network namespace of a lab, whatever state it was left in.
///
/// # Errors
/// `ip` failed.
pub fn remove(id: &str) -> Result<()> {
    let batch: String = namespaces(id).iter().map(|name| format!("netns delete {name}\n")).collect();
    shell::run_with_input("ip", &["-force", "-batch", "-"], &batch)
        .map(drop)
        .context("removing network namespaces")
}
