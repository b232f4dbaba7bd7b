//! Builds the lab's network and injects network faults. Each link is a bridge in a separate namespace, to
//! which every host is connected by a veth pair. nftables rules on the bridges drop packets to simulate
//! faults.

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
/// The machine from which the lab probes the workloads' addresses. Network faults never affect it.
pub const CLIENT_MACHINE: &str = "client";
/// The client machine's network interface.
pub const CLIENT_INTERFACE: &str = "eth1";
/// The client machine's Ethernet address.
pub const CLIENT_MAC: EthernetAddress = EthernetAddress([2, 0x77, 0, 0, 1, 0xfe]);
/// The client machine's IPv6 address, which it needs to send neighbour solicitations.
const CLIENT_IPV6: &str = "fd00:77::fe";

/// Something whose traffic can be cut: a host (`a`), one link of a host (`a/1`), a BMC (`bmc-a`), `broker` or
/// `witness`.
#[derive(Clone, Debug)]
struct Endpoint {
    ports: Vec<String>,
    /// Set only for a BMC. All BMCs share one port, so rules tell them apart by IP address.
    address: Option<String>,
}

/// Packet loss in one direction between two endpoints.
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
    endpoints: BTreeMap<String, Endpoint>,
    faults: Vec<Fault>,
    /// The endpoints whose cables are unplugged.
    unplugged: Vec<String>,
    /// The links between the sites, if the lab has sites.
    link: Option<SiteLinks>,
}

impl LabNetwork {
    /// Creates the namespaces, bridges and veth pairs, and assigns the addresses.
    ///
    /// # Errors
    /// `ip` or `nft` failed, for example because it is not installed or the caller is not root.
    pub fn build(id: &str, hardware: &LabHardware) -> Result<Self> {
        let mut network = Self {
            id: id.into(),
            endpoints: BTreeMap::new(),
            faults: Vec::new(),
            unplugged: Vec::new(),
            link: None,
        };
        let switch = network.netns("switch");
        let mut batch = format!("netns add {switch}\n");
        for machine in ["bmc", "broker", "witness"] {
            let _ = writeln!(batch, "netns add {}", network.netns(machine));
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
        for machine in ["broker", "witness"] {
            network.append_link_commands(&mut batch, machine, 1, None);
            network
                .endpoints
                .insert(machine.into(), Endpoint { ports: vec![format!("{machine}-1")], address: None });
        }
        network.append_link_commands(&mut batch, "bmc", 1, None);
        if hardware.has_addresses() {
            network.append_link_commands(&mut batch, CLIENT_MACHINE, 1, Some(CLIENT_MAC));
        }
        for (host_id, host) in hardware.hosts.iter().enumerate() {
            let address = Some(hardware::bmc_address(host_id));
            network
                .endpoints
                .insert(format!("bmc-{host}"), Endpoint { ports: vec!["bmc-1".into()], address });
            for link in 1..=hardware.links {
                network.append_link_commands(&mut batch, host, link, Some(mac(host_id, link)));
            }
            for (link, port) in bridge_ports(host, hardware.links).into_iter().enumerate() {
                network
                    .endpoints
                    .insert(format!("{host}/{}", link + 1), Endpoint { ports: vec![port], address: None });
            }
            network
                .endpoints
                .insert(host.clone(), Endpoint { ports: bridge_ports(host, hardware.links), address: None });
        }
        shell::run_with_input("ip", &["-n", &switch, "-batch", "-"], &batch)?;
        let netns_argument = format!("--net=/run/netns/{switch}");
        shell::run_with_input(
            "nsenter",
            &[&netns_argument, "nft", "-f", "-"],
            super::switch_ports::NFT_RULES,
        )?;

        for (host_id, host) in hardware.hosts.iter().enumerate() {
            for link in 1..=hardware.links {
                network.add_addresses(host, link, &[hardware::host_address(link, host_id)])?;
            }
        }
        for (machine, address) in [("broker", BROKER_ADDRESS), ("witness", WITNESS_ADDRESS)] {
            network.add_addresses(machine, 1, &[address.into()])?;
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

    /// Returns the name of the network namespace for a host, `bmc`, `broker`, `witness` or `switch`. The
    /// `switch` namespace holds the bridges.
    #[must_use]
    pub fn netns(&self, machine: &str) -> String {
        format!("{}-{machine}", self.id)
    }

    /// Whether `host` can reach `address`. Connects to a closed TCP port, and treats a refusal as proof of
    /// connectivity.
    ///
    /// # Errors
    /// The probing command cannot be started.
    pub fn can_reach(&self, host: &str, address: &str) -> Result<bool> {
        /// The exit code of bash after a refused connection. Without any answer, `timeout` kills bash
        /// instead.
        const REFUSED: i32 = 1;
        let netns = format!("--net=/run/netns/{}", self.netns(host));
        let connect = format!("exec 3<>/dev/tcp/{address}/9");
        let output =
            shell::try_run("nsenter", &[&netns, "timeout", "-s", "KILL", "0.5", "bash", "-c", &connect])?;
        Ok(output.exit_code == Some(REFUSED))
    }

    /// Deletes all rules of a host's firewall.
    ///
    /// # Errors
    /// nft failed.
    pub fn flush_firewall(&self, host: &str) -> Result<()> {
        let netns = format!("--net=/run/netns/{}", self.netns(host));
        shell::run("nsenter", &[&netns, "nft", "flush", "ruleset"]).map(drop)
    }

    /// Appends to `batch` the `ip` commands that connect `machine` to the bridge of `link`.
    fn append_link_commands(
        &self,
        batch: &mut String,
        machine: &str,
        link: usize,
        mac: Option<EthernetAddress>,
    ) {
        let netns = self.netns(machine);
        let address = mac.map(|mac| format!(" address {mac}")).unwrap_or_default();
        let _ = writeln!(
            batch,
            "link add {machine}-{link} type veth peer name eth{link}{address} netns {netns}\n\
             link set {machine}-{link} master br{link}\nlink set {machine}-{link} up"
        );
    }

    fn add_addresses(&self, machine: &str, link: usize, addresses: &[String]) -> Result<()> {
        let mut batch = String::from("link set lo up\n");
        for address in addresses {
            let _ = writeln!(batch, "address add {address}/24 dev eth{link}");
        }
        let _ = writeln!(batch, "link set eth{link} up");
        shell::run_with_input("ip", &["-n", &self.netns(machine), "-batch", "-"], &batch).map(drop)
    }

    /// Drops all traffic from one endpoint to another, in that direction only.
    ///
    /// # Errors
    /// An endpoint does not exist, or `nft` failed.
    pub fn cut(&mut self, from: &str, to: &str) -> Result<()> {
        self.set_packet_loss(from, to, 100)
    }

    /// Drops a percentage of the traffic from one endpoint to another.
    ///
    /// # Errors
    /// An endpoint does not exist, or `nft` failed.
    pub fn set_packet_loss(&mut self, from: &str, to: &str, loss_percent: u32) -> Result<()> {
        self.record_fault(from, to, loss_percent);
        self.apply_faults()
    }

    /// Atomically cuts all traffic between the two groups, in both directions.
    ///
    /// # Errors
    /// An endpoint does not exist, or `nft` failed.
    pub fn partition(&mut self, group: &[String], others: &[String]) -> Result<()> {
        for member in group {
            for other in others {
                self.record_fault(member, other, 100);
                self.record_fault(other, member, 100);
            }
        }
        self.apply_faults()
    }

    /// Atomically unplugs the cables of these hosts. [`CLIENT_MACHINE`] can still probe which addresses they
    /// hold.
    ///
    /// # Errors
    /// An endpoint does not exist, or `nft` failed.
    pub fn unplug(&mut self, hosts: &[String]) -> Result<()> {
        self.unplugged.extend_from_slice(hosts);
        self.apply_faults()
    }

    /// Removes the faults that involve `endpoint`, or all faults if it is `None`.
    ///
    /// # Errors
    /// nft failed.
    pub fn heal(&mut self, endpoint: Option<&str>) -> Result<()> {
        self.faults
            .retain(|fault| endpoint.is_some_and(|endpoint| fault.from != endpoint && fault.to != endpoint));
        self.unplugged.retain(|host| endpoint.is_some_and(|endpoint| host != endpoint));
        self.apply_faults()
    }

    fn record_fault(&mut self, from: &str, to: &str, loss_percent: u32) {
        self.faults.retain(|fault| fault.from != from || fault.to != to);
        self.faults.push(Fault { from: from.into(), to: to.into(), loss_percent });
    }

    fn apply_faults(&self) -> Result<()> {
        // Replace the table in one transaction, so that no packet sees a partly applied partition.
        let mut rules = String::from(
            "table bridge lab {}\ndelete table bridge lab\ntable bridge lab {\n chain forward {\n  \
             type filter hook forward priority 0; policy accept;\n",
        );
        let involves_site = |fault: &&Fault| {
            SITE_NAMES.contains(&fault.from.as_str()) || SITE_NAMES.contains(&fault.to.as_str())
        };
        if let Some(link) = &self.link {
            link.set_cuts(
                self.faults
                    .iter()
                    .filter(involves_site)
                    .map(|fault| (fault.from.as_str(), fault.to.as_str())),
            )?;
        }
        for fault in self.faults.iter().filter(|fault| self.link.is_none() || !involves_site(fault)) {
            let (from, to) = (self.endpoint(&fault.from)?, self.endpoint(&fault.to)?);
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
            for port in &self.endpoint(host)?.ports {
                let _ = writeln!(rules, "  iifname \"{port}\" oifname != \"{CLIENT_MACHINE}-1\" drop");
                let _ = writeln!(rules, "  oifname \"{port}\" iifname != \"{CLIENT_MACHINE}-1\" drop");
            }
        }
        rules.push_str(" }\n}\n");
        let switch = format!("--net=/run/netns/{}", self.netns("switch"));
        shell::run_with_input("nsenter", &[&switch, "nft", "-f", "-"], &rules).map(drop)
    }

    fn endpoint(&self, name: &str) -> Result<&Endpoint> {
        let known = || self.endpoints.keys().cloned().collect::<Vec<_>>().join(" ");
        self.endpoints
            .get(name)
            .ok_or_else(|| LabError::new(format!("{name}: no such end of a wire; there are {}", known())))
    }
}

/// Returns the Ethernet address of a host on a link. Links are numbered from 1.
fn mac(host_id: usize, link: usize) -> EthernetAddress {
    let byte = |number: usize| u8::try_from(number).unwrap_or(u8::MAX);
    EthernetAddress([2, 0x77, 0, 0, byte(link), byte(host_id + 1)])
}

/// Returns the name of the host with this Ethernet address.
#[must_use]
pub fn host_with_mac(hardware: &LabHardware, address: EthernetAddress) -> Option<&str> {
    let has_address = |host_id: usize| (1..=hardware.links).any(|link| mac(host_id, link) == address);
    let host = hardware.hosts.iter().enumerate().find(|(host_id, _)| has_address(*host_id));
    host.map(|(_, name)| name.as_str())
}

/// Lists the bridge ports of a host, one per link.
pub(super) fn bridge_ports(host: &str, links: usize) -> Vec<String> {
    (1..=links).map(|link| format!("{host}-{link}")).collect()
}

/// Lists the existing network namespaces of a lab.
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
