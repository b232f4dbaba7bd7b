//! Turns the facts that the hosts report into a configuration: the obstacles, the links, and the text of `cluster.toml`. Pure.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use palisade_config::{IpmiIdentity, quote_toml};
use palisade_ladder::DeviceIdentity;

use crate::bmc_login::{BmcCredentials, ipmi};
use crate::file_bundle::{self, GeneratedFile};
use crate::generated_config::{is_replaceable, timing_table, with_digest_header};
use crate::host_facts::HostFacts;

/// The most links of one host.
const LINKS_MAX: usize = 4;

/// A cluster to be written.
#[derive(Clone, Debug, Default)]
pub(crate) struct DraftCluster {
    pub(crate) name: String,
    pub(crate) hosts: Vec<DraftHost>,
    pub(crate) workloads: Vec<DraftWorkload>,
    /// The witness's broker, as lines of `[witness]`.
    pub(crate) broker_lines: Option<String>,
    /// For each host, the fence devices of an import.
    pub(crate) extra_devices: Vec<ExtraFenceDevices>,
    pub(crate) preferred_site: Option<String>,
    /// Whether the BMCs can be reached only from their own site.
    pub(crate) bmcs_only_from_own_site: bool,
    /// Whether the owner has said that the hosts stay connected when any one switch fails.
    pub(crate) independent_links: bool,
}

/// The fence devices of a host beside its BMC.
#[derive(Clone, Debug)]
pub(crate) struct ExtraFenceDevices {
    pub(crate) toml_tables: String,
    /// The place of the BMC among them.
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

/// How to reach a BMC, beside the password.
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
    /// The preferred host first.
    pub(crate) hosts: Vec<String>,
}

/// Where the password of a host's BMC lies, on every host.
pub(crate) fn password_file(host: &str) -> String {
    format!("/etc/palisade/bmc-{host}.pass")
}

/// Where the certificate of a host's BMC lies, on every host.
pub(crate) fn certificate_file(host: &str) -> String {
    format!("/etc/palisade/bmc-{host}.pem")
}

impl DraftCluster {
    /// The file, with a line above each thing that explains it.
    pub(crate) fn to_toml(&self) -> String {
        let sites = self.preferred_site.as_deref().map(|site| {
            format!(
                "# The site that goes on if only the link between the sites breaks.\npreferred_site = {}\n\
                 # If a round trip between the sites, or to the witness, takes more than 40 ms, remove the # and run `palisade push`.\n\
                 #profile = \"wan\"\n",
                quote_toml(site)
            )
        });
        let mut text = format!(
            "# To change the cluster, edit this file on one host and run `palisade push` there. All settings: man 5 palisade.toml\n\n\
             # The cluster's permanent name, and the key that protects the packets between the hosts.\n\
             [cluster]\nname = {}\nkeys = [ {{ id = 1, file = \"/etc/palisade/cluster.key\" }} ]\n{}\n\
             # \"shadow\": fences are only recorded, and no host is switched off. `palisade start` changes this to \"enforce\".\n\
             [fencing]\nmode = \"shadow\"\n",
            quote_toml(&self.name),
            sites.unwrap_or_default()
        );
        if self.bmcs_only_from_own_site {
            text += "# The BMC of a host is reached only from its own site.\npower_from = \"site\"\n";
        }
        text += &timing_table(self.independent_links);
        text += "\n# Workloads move away from a host that is about to fail, such as by its memory. No virtual machine is restarted for it.\n\
                 [health]\non_failing_hardware = \"drain\"\n";
        if let Some(broker) = &self.broker_lines {
            let _ = write!(
                text,
                "\n# If the hosts can no longer reach each other, the witness decides which half continues. The hosts reach the witness over this MQTT broker.\n\
                 [witness]\n{broker}keys = [ {{ id = 1, file = \"/etc/palisade/witness.key\" }} ]\n"
            );
        }
        for (id, host) in self.hosts.iter().enumerate() {
            let devices =
                match (self.extra_devices.get(id).filter(|more| !more.toml_tables.is_empty()), &host.bmc) {
                    (None, _) => format!("\n{}", host.device_table()),
                    (Some(more), None) => more.toml_tables.clone(),
                    (Some(more), Some(_)) => {
                        format!(
                            "\n{}level = {}\n{}",
                            host.device_table(),
                            more.bmc_fence_level,
                            more.toml_tables
                        )
                    }
                };
            let _ = write!(text, "\n{}{devices}", host.host_table(id));
        }
        for (index, workload) in self.workloads.iter().enumerate() {
            let _ = write!(
                text,
                "\n# The agents run {} on one of these hosts at a time, on the first one if possible. Leave the unit disabled.\n\
                 [[workload]]\nid = {}\nname = {}\nhosts = [{}]\nsystemd = {{ unit = {} }}\n",
                plain(&workload.unit),
                index + 1,
                quote_toml(&workload.name),
                list(&workload.hosts),
                quote_toml(&workload.unit)
            );
        }
        with_digest_header(&text)
    }
}

impl DraftHost {
    /// Takes over how the other hosts log in to its BMC. Returns the files that they need for this.
    pub(crate) fn set_bmc_login(&mut self, found: BmcCredentials) -> Vec<GeneratedFile> {
        let Some((login, password)) = found else { return Vec::new() };
        let mut made = vec![(password_file(&self.name).into(), file_bundle::SECRET_MODE, password)];
        if let BmcAccess::Redfish(service) = &login {
            let certificate = service.certificate.clone().into_bytes().into();
            made.push((certificate_file(&self.name).into(), file_bundle::PUBLIC_MODE, certificate));
        }
        self.bmc = Some(login);
        made
    }

    /// Its `[[host]]`.
    pub(crate) fn host_table(&self, id: usize) -> String {
        let links: Vec<String> = self.links.iter().map(SocketAddr::to_string).collect();
        format!(
            "# Host {0}: a permanent id, the UUID of the machine, and the addresses at which the other hosts reach the agent of {0}.\n\
             [[host]]\nid = {id}\nname = {1}\nmachine = {2}\nlinks = [{3}]\n{4}",
            plain(&self.name),
            quote_toml(&self.name),
            quote_toml(&self.machine_uuid),
            list(&links),
            self.site.as_deref().map(|site| format!("site = {}\n", quote_toml(site))).unwrap_or_default()
        )
    }

    /// The `[[device]]` of its BMC.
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
                "# The BMC of host {0}, with which the other hosts switch {0} off. The {4} makes sure that this is the right BMC.\n\
                 {1}{2}\n{3}",
                plain(&self.name),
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
                "# The BMC of host {0}, with which the other hosts switch {0} off. It must report the UUID in `machine`.\n\
                 {1}# The certificate of this BMC. If the BMC gets a new certificate, replace this file, then run `palisade push`.\n\
                 ca = {2}\n",
                plain(&self.name),
                device("redfish", bmc.address, &bmc.user),
                quote_toml(&certificate_file(&self.name)),
            ),
            None => format!(
                "# Host {} has no BMC. A failover needs another [[device]] for it, or `palisade watchdog setup`.\n",
                plain(&self.name)
            ),
        }
    }
}

fn list(texts: &[String]) -> String {
    texts.iter().map(|text| quote_toml(text)).collect::<Vec<_>>().join(", ")
}

/// The typed text without control characters, so that it cannot end a comment.
fn plain(text: &str) -> String {
    text.chars().filter(|char| !char.is_control()).collect()
}

/// An agent would leave its cluster.
pub(crate) fn agent_running_message(host: &str) -> String {
    format!(
        "{host}: the agent is running with another configuration. To change the existing cluster, edit /etc/palisade/cluster.toml on {host}, then run \
         `palisade push` there"
    )
}

/// The reasons why these hosts cannot form a cluster, a sentence each. `own` is the configuration of this host.
pub(crate) fn obstacles(hosts: &[(&str, &HostFacts)], own: Option<&str>) -> Vec<String> {
    let mut obstacles = Vec::new();
    for (index, (name, seen)) in hosts.iter().enumerate() {
        let earlier = hosts.iter().take(index).find(|(_, other)| other.machine_uuid == seen.machine_uuid);
        if let Some((other, _)) = earlier {
            obstacles.push(format!(
                "{name}: the machine has the same UUID as {other}, {}. If both names belong to one machine, list the machine only once. If these are two \
                 machines, change the UUID in the firmware of one",
                seen.machine_uuid
            ));
        }
        if !is_replaceable(seen.configuration.as_deref()) {
            obstacles.push(format!(
                "{name}: the host already has /etc/palisade/cluster.toml, which was kept. To change the existing cluster, edit the file and run \
                 `palisade push`. To start over, run `palisade destroy`, or move the file away on {name}"
            ));
        } else if seen.is_agent_running && seen.configuration.as_deref() != own {
            // Before anything changes: that cluster uses the accounts in the BMCs.
            obstacles.push(agent_running_message(name));
        }
    }
    obstacles
}

/// For each host its address in every network that all hosts share. Empty: there is no such network.
pub(crate) fn addresses_in_shared_networks(hosts: &[&HostFacts]) -> Vec<Vec<Ipv4Addr>> {
    let Some((first, others)) = hosts.split_first() else { return Vec::new() };
    let in_network = |host: &HostFacts, network: Ipv4Addr| {
        host.addresses.iter().find(|(_, its)| *its == network).map(|(address, _)| *address)
    };
    let mut networks: Vec<Ipv4Addr> = Vec::new();
    for (address, network) in &first.addresses {
        // An address that two hosts have, as bridges to their own guests do, reaches neither.
        let mut seen = vec![*address];
        let shared = others.iter().all(|host| {
            in_network(host, *network).is_some_and(|address| {
                let fresh = !seen.contains(&address);
                seen.push(address);
                fresh
            })
        });
        if shared && !networks.contains(network) && networks.len() < LINKS_MAX {
            networks.push(*network);
        }
    }
    if networks.is_empty() {
        return Vec::new();
    }
    hosts
        .iter()
        .map(|host| networks.iter().filter_map(|network| in_network(host, *network)).collect())
        .collect()
}

/// Whose BMC has this GUID: many boards give the BMC the UUID of the machine.
pub(crate) fn host_with_guid<'a>(guid: &str, hosts: &[(&'a str, &HostFacts)]) -> Option<&'a str> {
    let guid = DeviceIdentity(guid.to_owned());
    hosts
        .iter()
        .find(|(_, seen)| guid.is_same_uuid(&DeviceIdentity(seen.machine_uuid.replace('-', ""))))
        .map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use palisade_config::{Cluster, FencingMode};

    use super::*;
    use crate::this_host::DEFAULT_AGENT_PORT;

    fn host(name: &str, last: u8, bmc: Option<BmcAccess>) -> DraftHost {
        let machine = format!("4c4c4544-0051-3510-8000-b4c04f4d31{last:02x}");
        DraftHost {
            name: name.to_owned(),
            site: None,
            machine_uuid: machine,
            links: [[10, 0, 0, last], [10, 0, 1, last]]
                .map(|link| (link, DEFAULT_AGENT_PORT).into())
                .to_vec(),
            bmc,
        }
    }

    fn login(last: u8, suite: u8) -> IpmiLogin {
        let address = SocketAddr::from(([10, 0, 2, last], 623));
        IpmiLogin {
            address,
            user: "palisade".to_owned(),
            identity: IpmiIdentity::Guid(DeviceIdentity(format!("a123456789abcdefa123456789abcd{last:02x}"))),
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
    fn the_file_is_sound_and_explains_itself() {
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
    fn a_later_watchdog_gets_the_short_timing_only_if_the_owner_has_chosen_it() {
        for (independent_links, grace_ms) in [(false, 63_000), (true, 3_000)] {
            let text = DraftCluster { independent_links, ..draft() }.to_toml()
                + "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}\n{text}"));
            assert_eq!(cluster.timing.quorum_loss_grace.0, grace_ms);
            assert_eq!(cluster.tolerance_advice(), None);
        }
    }

    /// Typed text never becomes another setting, whatever the shell lets through.
    #[test]
    fn what_was_typed_stays_text() {
        let mut draft = draft();
        draft.hosts[2].name = "c\"\n[orders]\n#".to_owned();
        draft.workloads[0].unit = "x\n[orders]\n".to_owned();
        let text = draft.to_toml();
        assert!(!text.lines().any(|line| line.starts_with("[orders]")), "{text}");
    }

    fn seen(machine: &str, addresses: &[([u8; 4], [u8; 4])]) -> HostFacts {
        let addresses = addresses.iter().map(|(address, network)| ((*address).into(), (*network).into()));
        HostFacts { machine_uuid: machine.to_owned(), addresses: addresses.collect(), ..HostFacts::default() }
    }

    #[test]
    fn one_machine_under_two_names_and_a_foreign_file_are_named() {
        let (one, mut two) = (seen("1", &[]), seen("1", &[]));
        assert_eq!(obstacles(&[("a", &one), ("b", &seen("2", &[]))], None), [""; 0]);
        two.configuration = Some("[cluster]\nname = \"other\"\n".to_owned());
        let told = obstacles(&[("a", &one), ("b", &two)], None);
        assert!(
            told.len() == 2 && told[0].starts_with("b: the machine has the same UUID as a, 1. "),
            "{told:?}"
        );
        assert!(told[1].contains("move the file away on b"), "{told:?}");
    }

    #[test]
    fn a_new_host_does_not_take_over_the_hosts_of_a_running_cluster() {
        let text = draft().to_toml();
        let member =
            HostFacts { is_agent_running: true, configuration: Some(text.clone()), ..seen("1", &[]) };
        let new = seen("2", &[]);
        let hosts = [("a", &member), ("d", &new)];
        assert_eq!(obstacles(&hosts, None), [agent_running_message("a")]);
        assert_eq!(obstacles(&hosts, Some(&text)), [""; 0]);
    }

    #[test]
    fn links_are_the_networks_that_all_hosts_share() {
        let (lan, san, own) = ([10, 0, 0, 0], [10, 0, 1, 0], [192, 168, 122, 0]);
        let a = seen(
            "a",
            &[([192, 168, 122, 1], own), ([10, 0, 0, 1], lan), ([10, 0, 0, 100], lan), ([10, 0, 1, 1], san)],
        );
        let b = seen("b", &[([10, 0, 1, 2], san), ([192, 168, 122, 1], own), ([10, 0, 0, 2], lan)]);
        let c = seen("c", &[([10, 0, 0, 3], lan)]);
        let text = |hosts: &[&HostFacts]| {
            addresses_in_shared_networks(hosts)
                .iter()
                .map(|links| format!("{links:?}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(text(&[&a, &b]), "[10.0.0.1, 10.0.1.1] [10.0.0.2, 10.0.1.2]");
        assert_eq!(text(&[&a, &b, &c]), "[10.0.0.1] [10.0.0.2] [10.0.0.3]");
        assert_eq!(text(&[&c, &seen("d", &[([10, 0, 1, 4], san)])]), "");
    }

    #[test]
    fn a_guid_names_the_host_that_has_it_as_its_uuid() {
        let (a, b) = (
            seen("4c4c4544-0051-3510-8000-b4c04f4d3101", &[]),
            seen("4c4c4544-0051-3510-8000-b4c04f4d3102", &[]),
        );
        let hosts = [("a", &a), ("b", &b)];
        assert_eq!(host_with_guid("4c4c45440051351080000b4c04f4d31", &hosts), None);
        assert_eq!(host_with_guid("4c4c4544005135108000b4c04f4d3102", &hosts), Some("b"));
    }
}
