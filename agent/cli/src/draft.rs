//! Generates the first `cluster.toml` from the facts that the hosts report, and checks whether those hosts
//! can form a cluster. This module does no I/O.
//!
//! A *link* is a network path for heartbeats, and a *BMC* is a server's management controller.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use palisade_config::{IpmiIdentity, quote_toml};
use palisade_ladder::DeviceIdentity;

use crate::bmc_login::{BmcCredentials, ipmi};
use crate::file_bundle::{self, GeneratedFile};
use crate::generated_config::{is_replaceable, timing_table, with_digest_header};
use crate::host_facts::HostFacts;

/// The maximum number of links per host.
const LINKS_MAX: usize = 4;

/// The settings from which `cluster.toml` is generated.
#[derive(Clone, Debug, Default)]
pub(crate) struct DraftCluster {
    pub(crate) name: String,
    pub(crate) hosts: Vec<DraftHost>,
    pub(crate) workloads: Vec<DraftWorkload>,
    /// The TOML lines of `[witness]` that describe the MQTT broker. `None` if there is no witness.
    pub(crate) broker_lines: Option<String>,
    /// The fence devices imported from Pacemaker, in the order of `hosts`.
    pub(crate) extra_devices: Vec<ExtraFenceDevices>,
    pub(crate) preferred_site: Option<String>,
    /// Whether the BMCs can be reached only from their own site.
    pub(crate) bmcs_only_from_own_site: bool,
    /// Whether the operator has confirmed that the hosts stay connected if any one network switch fails.
    pub(crate) independent_links: bool,
}

/// The fence devices of a host other than its BMC.
#[derive(Clone, Debug)]
pub(crate) struct ExtraFenceDevices {
    pub(crate) toml_tables: String,
    /// The BMC's `level`, which determines the order in which the devices are tried.
    pub(crate) bmc_fence_level: u8,
}

#[derive(Clone, Debug)]
pub(crate) struct DraftHost {
    pub(crate) name: String,
    pub(crate) site: Option<String>,
    pub(crate) machine_uuid: String,
    pub(crate) links: Vec<SocketAddr>,
    pub(crate) bmc: Option<BmcAccess>,
}

/// The settings for logging in to a BMC, except for the password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BmcAccess {
    Ipmi(IpmiLogin),
    Redfish(RedfishLogin),
}

/// How to reach a BMC by Redfish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedfishLogin {
    pub(crate) address: SocketAddr,
    pub(crate) user: String,
    /// The BMC's own certificate, as PEM.
    pub(crate) certificate: String,
}

/// How to reach a BMC by IPMI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IpmiLogin {
    pub(crate) address: SocketAddr,
    pub(crate) user: String,
    pub(crate) identity: IpmiIdentity,
    pub(crate) cipher_suite: u8,
}

#[derive(Clone, Debug)]
pub(crate) struct DraftWorkload {
    pub(crate) name: String,
    pub(crate) unit: String,
    /// The hosts that may run the workload, in order of preference.
    pub(crate) hosts: Vec<String>,
}

/// Returns the path of the file with the password for `host`'s BMC. The path is the same on every host.
pub(crate) fn password_file(host: &str) -> String {
    format!("/etc/palisade/bmc-{host}.pass")
}

/// Returns the path of the file with the certificate of `host`'s BMC. The path is the same on every host.
pub(crate) fn certificate_file(host: &str) -> String {
    format!("/etc/palisade/bmc-{host}.pem")
}

impl DraftCluster {
    /// Renders `cluster.toml`, with an explanatory comment above each table.
    pub(crate) fn to_toml(&self) -> String {
        let sites = self.preferred_site.as_deref().map(|site| {
            format!(
                "# The site that keeps running if only the link between the sites fails.\npreferred_site = {}\n\
                 # If a round trip between the sites, or to the witness, takes more than 40 ms, uncomment the next line and run `palisade push`.\n\
                 #profile = \"wan\"\n",
                quote_toml(site)
            )
        });
        let mut text = format!(
            "# To change the cluster, edit this file on one host and run `palisade push` there. All settings: man 5 palisade.toml\n\n\
             # The cluster's permanent name, and the key that protects the packets between the hosts.\n\
             [cluster]\nname = {}\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n{}\n\
             # \"shadow\": fences are only recorded, and no host is powered off. `palisade start` changes this to \"enforce\".\n\
             [fencing]\nmode = \"shadow\"\n",
            quote_toml(&self.name),
            sites.unwrap_or_default()
        );
        if self.bmcs_only_from_own_site {
            text += "# A host's BMC is reachable only from its own site.\npower_from = \"site\"\n";
        }
        text += &timing_table(self.independent_links);
        text += "\n# Move workloads off a host that is about to fail, for example because of memory errors. No VM is restarted for this.\n\
                 [health]\non_failing_hardware = \"drain\"\n";
        if let Some(broker) = &self.broker_lines {
            let _ = write!(
                text,
                "\n# If the hosts can no longer reach each other, the witness decides which half continues. The hosts reach the witness over this MQTT broker.\n\
                 [witness]\n{broker}keys = [ {{ id = 1, file = \"/etc/palisade/witness.key\" }} ]\n"
            );
        }
        for (id, host) in self.hosts.iter().enumerate() {
            let extra_devices = self.extra_devices.get(id).filter(|extra| !extra.toml_tables.is_empty());
            let devices = match (extra_devices, &host.bmc) {
                (None, _) => format!("\n{}", host.device_table()),
                (Some(extra), None) => extra.toml_tables.clone(),
                (Some(extra), Some(_)) => format!(
                    "\n{}level = {}\n{}",
                    host.device_table(),
                    extra.bmc_fence_level,
                    extra.toml_tables
                ),
            };
            let _ = write!(text, "\n{}{devices}", host.host_table(id));
        }
        for (index, workload) in self.workloads.iter().enumerate() {
            let _ = write!(
                text,
                "\n# The agents run {} on one of these hosts at a time, on the first one if possible. Keep the unit disabled.\n\
                 [[workload]]\nid = {}\nname = {}\nhosts = [{}]\nsystemd = {{ unit = {} }}\n",
                without_control_characters(&workload.unit),
                index + 1,
                quote_toml(&workload.name),
                quoted_list(&workload.hosts),
                quote_toml(&workload.unit)
            );
        }
        with_digest_header(&text)
    }
}

impl DraftHost {
    /// Stores the login for this host's BMC, and returns the password and certificate files that the other
    /// hosts need.
    pub(crate) fn set_bmc_login(&mut self, credentials: BmcCredentials) -> Vec<GeneratedFile> {
        let Some((login, password)) = credentials else { return Vec::new() };
        let mut files = vec![(password_file(&self.name).into(), file_bundle::SECRET_MODE, password)];
        if let BmcAccess::Redfish(service) = &login {
            let certificate = service.certificate.clone().into_bytes().into();
            files.push((certificate_file(&self.name).into(), file_bundle::PUBLIC_MODE, certificate));
        }
        self.bmc = Some(login);
        files
    }

    /// Renders the `[[host]]` table.
    pub(crate) fn host_table(&self, id: usize) -> String {
        let links: Vec<String> = self.links.iter().map(SocketAddr::to_string).collect();
        format!(
            "# Host {0}: a permanent id, the UUID of the machine, and the addresses at which the other hosts reach the agent of {0}.\n\
             [[host]]\nid = {id}\nname = {1}\nmachine = {2}\nlinks = [{3}]\n{4}",
            without_control_characters(&self.name),
            quote_toml(&self.name),
            quote_toml(&self.machine_uuid),
            quoted_list(&links),
            self.site.as_deref().map(|site| format!("site = {}\n", quote_toml(site))).unwrap_or_default()
        )
    }

    /// Renders the `[[device]]` table of the BMC, or a comment if the host has none.
    pub(crate) fn device_table(&self) -> String {
        let device = |kind: &str, address: SocketAddr, user: &str| {
            format!(
                "[[device]]\nname = {}\nkind = \"{kind}\"\nfences = {}\naddress = \"{address}\"\nuser = {}\n\
                 password = {{ file = {} }}\n",
                quote_toml(&format!("bmc-{}", self.name)),
                quote_toml(&self.name),
                quote_toml(user),
                quote_toml(&password_file(&self.name)),
            )
        };
        match &self.bmc {
            Some(BmcAccess::Ipmi(bmc)) => format!(
                "# The BMC of host {0}, which the other hosts use to power {0} off. The {4} ensures that this is the right BMC.\n\
                 {1}{2}\n{3}",
                without_control_characters(&self.name),
                device("ipmi", bmc.address, &bmc.user),
                bmc.identity.to_toml(),
                if bmc.cipher_suite == 3 {
                    "# This BMC does not support the default cipher suite 17.\ncipher_suite = 3\n"
                } else {
                    ""
                },
                ipmi::identity_name(&bmc.identity),
            ),
            Some(BmcAccess::Redfish(bmc)) => format!(
                "# The BMC of host {0}, which the other hosts use to power {0} off. It must report the UUID in `machine`.\n\
                 {1}# The certificate of this BMC. If the BMC gets a new certificate, replace this file, then run `palisade push`.\n\
                 ca = {2}\n",
                without_control_characters(&self.name),
                device("redfish", bmc.address, &bmc.user),
                quote_toml(&certificate_file(&self.name)),
            ),
            None => format!(
                "# Host {} has no BMC. A failover needs another [[device]] for it, or `palisade watchdog setup`.\n",
                without_control_characters(&self.name)
            ),
        }
    }
}

fn quoted_list(texts: &[String]) -> String {
    texts.iter().map(|text| quote_toml(text)).collect::<Vec<_>>().join(", ")
}

/// Removes control characters, so that text from the operator cannot break out of a TOML comment.
fn without_control_characters(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).collect()
}

/// Returns the error for a host whose running agent belongs to a different configuration.
pub(crate) fn agent_running_message(host: &str) -> String {
    format!(
        "{host}: the agent is running with another configuration. To change the existing cluster, edit /etc/palisade/cluster.toml on {host}, then run \
         `palisade push` there"
    )
}

/// Returns a message for each reason why these hosts cannot form a cluster. `local_config` is the text of the
/// local `cluster.toml`.
pub(crate) fn obstacles(hosts: &[(&str, &HostFacts)], local_config: Option<&str>) -> Vec<String> {
    let mut obstacles = Vec::new();
    for (index, (name, facts)) in hosts.iter().enumerate() {
        let earlier = hosts.iter().take(index).find(|(_, other)| other.machine_uuid == facts.machine_uuid);
        if let Some((other, _)) = earlier {
            obstacles.push(format!(
                "{name}: the machine has the same UUID as {other}, {}. If both names belong to one machine, list the machine only once. If these are two \
                 machines, change the UUID in the firmware of one",
                facts.machine_uuid
            ));
        }
        if !is_replaceable(facts.configuration.as_deref()) {
            obstacles.push(format!(
                "{name}: the host already has /etc/palisade/cluster.toml, which was kept. To change the existing cluster, edit the file and run \
                 `palisade push`. To start over, run `palisade destroy`, or move the file away on {name}"
            ));
        } else if facts.is_agent_running && facts.configuration.as_deref() != local_config {
            // This must be caught early. The setup resets the BMC passwords, on which the running cluster
            // depends for fencing.
            obstacles.push(agent_running_message(name));
        }
    }
    obstacles
}

/// Returns, for each host, its address in every network that all hosts share. The result is empty if they
/// share none.
pub(crate) fn addresses_in_shared_networks(hosts: &[&HostFacts]) -> Vec<Vec<Ipv4Addr>> {
    let Some((first, others)) = hosts.split_first() else { return Vec::new() };
    let address_in = |host: &HostFacts, network: Ipv4Addr| {
        host.addresses.iter().find(|(_, host_network)| *host_network == network).map(|(address, _)| *address)
    };
    let mut networks: Vec<Ipv4Addr> = Vec::new();
    for (address, network) in &first.addresses {
        // A network in which two hosts have the same address does not connect them. libvirt's default bridge
        // is an example.
        let mut used_addresses = vec![*address];
        let is_shared = others.iter().all(|host| {
            let Some(address) = address_in(host, *network) else { return false };
            let is_unique = !used_addresses.contains(&address);
            used_addresses.push(address);
            is_unique
        });
        if is_shared && !networks.contains(network) && networks.len() < LINKS_MAX {
            networks.push(*network);
        }
    }
    if networks.is_empty() {
        return Vec::new();
    }
    hosts
        .iter()
        .map(|host| networks.iter().filter_map(|network| address_in(host, *network)).collect())
        .collect()
}

/// Returns the host whose machine UUID equals `guid`. Many servers use the machine's UUID as their BMC's
/// GUID.
pub(crate) fn host_with_guid<'a>(guid: &str, hosts: &[(&'a str, &HostFacts)]) -> Option<&'a str> {
    let guid = DeviceIdentity(guid.to_owned());
    hosts
        .iter()
        .find(|(_, facts)| guid.is_same_uuid(&DeviceIdentity(facts.machine_uuid.replace('-', ""))))
        .map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use palisade_config::{Cluster, FencingMode};

    use super::*;
    use crate::this_host::DEFAULT_AGENT_PORT;

    fn host(name: &str, last_octet: u8, bmc: Option<BmcAccess>) -> DraftHost {
        let machine = format!("4c4c4544-0051-3510-8000-b4c04f4d31{last_octet:02x}");
        DraftHost {
            name: name.to_owned(),
            site: None,
            machine_uuid: machine,
            links: [[10, 0, 0, last_octet], [10, 0, 1, last_octet]]
                .map(|link| (link, DEFAULT_AGENT_PORT).into())
                .to_vec(),
            bmc,
        }
    }

    fn login(last_octet: u8, suite: u8) -> IpmiLogin {
        let address = SocketAddr::from(([10, 0, 2, last_octet], 623));
        IpmiLogin {
            address,
            user: "palisade".to_owned(),
            identity: IpmiIdentity::Guid(DeviceIdentity(format!(
                "a123456789abcdefa123456789abcd{last_octet:02x}"
            ))),
            cipher_suite: suite,
        }
    }

    fn draft() -> DraftCluster {
        let service = RedfishLogin {
            address: SocketAddr::from(([10, 0, 2, 4], 443)),
            user: "admin".to_owned(),
            certificate: String::new(),
        };
        DraftCluster {
            name: "edge-a".to_owned(),
            hosts: vec![
                host("a", 1, Some(BmcAccess::Ipmi(login(1, 17)))),
                host("b", 2, Some(BmcAccess::Ipmi(login(2, 3)))),
                host("c", 3, None),
                host("d", 4, Some(BmcAccess::Redfish(service))),
            ],
            workloads: vec![DraftWorkload {
                name: "db".to_owned(),
                unit: "db.service".to_owned(),
                hosts: ["b", "a", "c"].map(str::to_owned).to_vec(),
            }],
            broker_lines: Some("broker = \"mqtt://10.0.0.9:1883\"\n".to_owned()),
            ..DraftCluster::default()
        }
    }

    #[test]
    fn generated_file_is_valid_and_comments_every_table() {
        let text = draft().to_toml();
        let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!(cluster.fencing.mode, FencingMode::Shadow);
        assert_eq!(
            (cluster.timing.fence_delay.0, cluster.outage_tolerance().all_hosts_cut_off),
            (10_000, None)
        );
        assert_eq!((cluster.hosts.len(), cluster.devices.len(), cluster.workloads.len()), (4, 3, 1));
        assert_eq!(cluster.workloads[0].hosts[0], cluster.host_named("b").unwrap().id);
        assert!(cluster.witness.is_some() && cluster.hazards.is_empty() && cluster.watchdog.is_none());
        let lines: Vec<&str> = text.lines().collect();
        for (above, line) in lines.iter().zip(lines.iter().skip(1)) {
            assert!(!line.starts_with('[') || above.starts_with("# "), "{line} is not explained");
            assert!(line.chars().count() <= 140, "{line}");
        }
    }

    #[test]
    fn quorum_loss_grace_is_short_only_with_independent_links() {
        for (independent_links, grace_ms) in [(false, 63_000), (true, 3_000)] {
            let text = DraftCluster { independent_links, ..draft() }.to_toml()
                + "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
            assert_eq!(cluster.timing.quorum_loss_grace.0, grace_ms);
            assert_eq!(cluster.tolerance_advice(), None);
        }
    }

    #[test]
    fn names_cannot_inject_settings() {
        let mut draft = draft();
        draft.hosts[2].name = "c\"\n[orders]\n#".to_owned();
        draft.workloads[0].unit = "x\n[orders]\n".to_owned();
        let text = draft.to_toml();
        assert!(!text.lines().any(|line| line.starts_with("[orders]")), "{text}");
    }

    fn host_facts(machine: &str, addresses: &[([u8; 4], [u8; 4])]) -> HostFacts {
        let addresses = addresses.iter().map(|(address, network)| ((*address).into(), (*network).into()));
        HostFacts { machine_uuid: machine.to_owned(), addresses: addresses.collect(), ..HostFacts::default() }
    }

    #[test]
    fn duplicate_machine_and_existing_config_are_obstacles() {
        let one = host_facts("1", &[]);
        let mut two = host_facts("1", &[]);
        assert_eq!(obstacles(&[("a", &one), ("b", &host_facts("2", &[]))], None), [""; 0]);
        two.configuration = Some("[cluster]\nname = \"other\"\n".to_owned());
        let messages = obstacles(&[("a", &one), ("b", &two)], None);
        assert!(
            messages.len() == 2 && messages[0].starts_with("b: the machine has the same UUID as a, 1. "),
            "{messages:?}"
        );
        assert!(messages[1].contains("move the file away on b"), "{messages:?}");
    }

    #[test]
    fn host_running_another_configuration_is_an_obstacle() {
        let text = draft().to_toml();
        let member =
            HostFacts { is_agent_running: true, configuration: Some(text.clone()), ..host_facts("1", &[]) };
        let new = host_facts("2", &[]);
        let hosts = [("a", &member), ("d", &new)];
        assert_eq!(obstacles(&hosts, None), [agent_running_message("a")]);
        assert_eq!(obstacles(&hosts, Some(&text)), [""; 0]);
    }

    #[test]
    fn links_are_the_networks_that_all_hosts_share() {
        let lan = [10, 0, 0, 0];
        let san = [10, 0, 1, 0];
        let vm_bridge = [192, 168, 122, 0];
        let a = host_facts(
            "a",
            &[
                ([192, 168, 122, 1], vm_bridge),
                ([10, 0, 0, 1], lan),
                ([10, 0, 0, 100], lan),
                ([10, 0, 1, 1], san),
            ],
        );
        let b =
            host_facts("b", &[([10, 0, 1, 2], san), ([192, 168, 122, 1], vm_bridge), ([10, 0, 0, 2], lan)]);
        let c = host_facts("c", &[([10, 0, 0, 3], lan)]);
        let text = |hosts: &[&HostFacts]| {
            addresses_in_shared_networks(hosts)
                .iter()
                .map(|links| format!("{links:?}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(text(&[&a, &b]), "[10.0.0.1, 10.0.1.1] [10.0.0.2, 10.0.1.2]");
        assert_eq!(text(&[&a, &b, &c]), "[10.0.0.1] [10.0.0.2] [10.0.0.3]");
        assert_eq!(text(&[&c, &host_facts("d", &[([10, 0, 1, 4], san)])]), "");
    }

    #[test]
    fn guid_is_matched_against_machine_uuids() {
        let a = host_facts("4c4c4544-0051-3510-8000-b4c04f4d3101", &[]);
        let b = host_facts("4c4c4544-0051-3510-8000-b4c04f4d3102", &[]);
        let hosts = [("a", &a), ("b", &b)];
        assert_eq!(host_with_guid("4c4c45440051351080000b4c04f4d31", &hosts), None);
        assert_eq!(host_with_guid("4c4c4544005135108000b4c04f4d3102", &hosts), Some("b"));
    }
}
