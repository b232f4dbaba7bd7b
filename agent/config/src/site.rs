//! Sites: the two locations over which the hosts of a cluster can be spread (`witness/proto/PROTOCOL.md`,
//! "Sites").
//!
//! Sites have no table of their own, but follow from the `site` of each host. They change how votes are
//! counted, which hosts can reach a fence device, and which parts of a workload exist on a host.

use std::net::IpAddr;
use std::sync::Arc;

use palisade_proto::{HostId, QuorumThreshold};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::canonical::CanonicalHasher;
use crate::cluster::Cluster;
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::file::RawConfigFile;
use crate::host::{Host, RawHost};
use crate::part::PartKind;
use crate::warning::is_host_address;
use crate::workload::Workload;

/// One of the two sites of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Site {
    /// The site's name in messages and commands.
    pub name: String,
    /// The site's hosts, with one bit for each host id.
    pub host_mask: u32,
    /// Whether this site keeps running if only the link between the sites fails, and both sites have the
    /// data.
    pub is_preferred: bool,
}

impl Site {
    /// Whether `host` is at this site.
    #[must_use]
    pub fn contains(&self, host: HostId) -> bool {
        mask_contains(self.host_mask, host)
    }
}

fn mask_contains(host_mask: u32, host: HostId) -> bool {
    host_mask >> host.number() & 1 == 1
}

/// The hosts of each site, as a bit mask indexed by host id. Without sites, no bit is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLayout([u32; 2]);

impl SiteLayout {
    /// Returns the number of votes that make a quorum among `voters`.
    pub fn votes_needed(self, voters: impl IntoIterator<Item = HostId>) -> QuorumThreshold {
        let Self([first_site, second_site]) = self;
        let mut at_first_site = 0;
        let mut at_second_site = 0;
        let mut without_site = 0;
        for host in voters {
            if mask_contains(first_site, host) {
                at_first_site += 1;
            } else if mask_contains(second_site, host) {
                at_second_site += 1;
            } else {
                without_site += 1;
            }
        }
        if first_site == 0 {
            QuorumThreshold::for_hosts(without_site)
        } else {
            QuorumThreshold::for_sites([at_first_site, at_second_site], without_site)
        }
    }

    /// Whether the layouts count votes differently: only one has sites, or they put some host at different
    /// sites.
    #[must_use]
    pub fn differs_from(self, other: Self) -> bool {
        let Self([first, second]) = self;
        let Self([other_first, other_second]) = other;
        (first == 0) != (other_first == 0) || first & other_second != 0 || second & other_first != 0
    }
}

/// Why the witness would be lost together with a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WitnessSharedFate {
    /// The witness's broker runs on this host of the site.
    BrokerOnHost(String),
    /// The broker has the address of this workload, which runs only while the cluster has a quorum.
    BrokerInWorkload(String),
    /// The broker is in a subnet that only this site uses. This is only a hint, since a subnet can span
    /// locations.
    BrokerInSiteNetwork(IpAddr),
}

/// Whether two addresses are in the same /24 network, or the same /64 network for IPv6.
fn are_in_same_subnet(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.to_bits() >> 8 == other.to_bits() >> 8,
        (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() >> 64 == other.to_bits() >> 64,
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

impl Cluster {
    /// Returns why the witness would be lost together with `site`, if the addresses of its broker indicate
    /// that.
    #[must_use]
    pub fn witness_shares_fate(&self, site: &Site, broker_addresses: &[IpAddr]) -> Option<WitnessSharedFate> {
        let broker_name = &self.witness.as_ref()?.broker.host;
        let runs_broker = |host: &&Host| {
            is_host_address(host, broker_name)
                || host.link_addresses.iter().any(|link| broker_addresses.contains(&link.ip()))
        };
        if let Some(host) = self.hosts_at(site).find(runs_broker) {
            return Some(WitnessSharedFate::BrokerOnHost(host.name.clone()));
        }

        let has_broker_address = |workload: &&Workload| {
            workload.addresses_at_all_sites().any(|(ip, _)| broker_addresses.contains(&ip))
        };
        if let Some(workload) = self.workloads.iter().find(has_broker_address) {
            return Some(WitnessSharedFate::BrokerInWorkload(workload.name.clone()));
        }

        for &address in broker_addresses {
            let shares_subnet =
                |host: &Host| host.link_addresses.iter().any(|link| are_in_same_subnet(link.ip(), address));
            let mut other_hosts = self.hosts.iter().filter(|host| !site.contains(host.id));
            if self.hosts_at(site).any(shares_subnet) && !other_hosts.any(shares_subnet) {
                return Some(WitnessSharedFate::BrokerInSiteNetwork(address));
            }
        }
        None
    }

    /// Returns the site of `host`, or `None` if the cluster has no sites or no such host.
    #[must_use]
    pub fn site_of(&self, host: HostId) -> Option<&Site> {
        self.sites.iter().find(|site| site.contains(host))
    }

    /// Returns the site that `host` is not at.
    #[must_use]
    pub fn other_site(&self, host: HostId) -> Option<&Site> {
        self.sites.iter().find(|site| !site.contains(host))
    }

    /// The site with this name.
    #[must_use]
    pub fn site_named(&self, name: &str) -> Option<&Site> {
        self.sites.iter().find(|site| site.name == name)
    }

    /// The hosts of a site.
    pub fn hosts_at<'a>(&'a self, site: &'a Site) -> impl Iterator<Item = &'a Host> {
        self.hosts.iter().filter(|host| site.contains(host.id))
    }

    /// The site of the workload's first host.
    #[must_use]
    pub fn home_site(&self, workload: &Workload) -> Option<&Site> {
        self.site_of(*workload.hosts.first()?)
    }

    /// Whether two hosts are at different sites.
    #[must_use]
    pub fn are_at_different_sites(&self, one: HostId, other: HostId) -> bool {
        self.site_of(one).is_some_and(|site| !site.contains(other))
    }

    /// Whether the host `from` can reach the devices that switch the power of `host`.
    #[must_use]
    pub fn can_reach_power_devices(&self, from: HostId, host: HostId) -> bool {
        !(self.fencing.power_devices_site_local && self.are_at_different_sites(from, host))
    }

    /// Whether the host `from` can reach a fence device.
    #[must_use]
    pub fn can_reach_device(&self, from: HostId, device: &crate::Device) -> bool {
        device.effect != palisade_ladder::FenceEffect::Power
            || self.can_reach_power_devices(from, device.target_host)
    }

    /// Returns the number of votes that make a quorum among `voters`.
    pub fn votes_needed(&self, voters: impl IntoIterator<Item = HostId>) -> QuorumThreshold {
        self.site_layout().votes_needed(voters)
    }

    /// Returns which hosts are at which site.
    #[must_use]
    pub fn site_layout(&self) -> SiteLayout {
        SiteLayout([0, 1].map(|index| self.sites.get(index).map_or(0, |site| site.host_mask)))
    }

    /// Returns the configuration as `host` uses it, in which workloads have only the parts that exist at its
    /// site. The digest does not change.
    #[must_use]
    pub fn with_parts_at_site_of(self: &Arc<Self>, host: HostId) -> Arc<Self> {
        let Some(site) = self.site_of(host) else { return Arc::clone(self) };
        let mut local = Self::clone(self);
        for workload in &mut local.workloads {
            workload.retain_parts_at(&site.name);
        }
        Arc::new(local)
    }

    /// Warns if `max_loss` is too short for an automatic failover to the other site. After a site is lost,
    /// the other site has to wait until watchdogs have reset the lost hosts. By then, its replica would be
    /// older than `max_loss`.
    #[must_use]
    pub fn max_loss_warning(&self, workload: &Workload) -> Option<String> {
        let timing = &self.timing;
        let times = [
            self.watchdog.as_ref()?.reset_bound(timing.clock_drift),
            timing.clock_drift.add_margin(timing.watchdog_grace()),
            timing.suspect_after,
        ];
        let time_to_proof = times.iter().fold(0_u64, |sum, time| sum.saturating_add(time.0));
        let replicas_lag = workload.replicates_async
            || workload.parts.iter().any(|part| matches!(part.kind, PartKind::CustomReplica(_)));
        let spans_sites = workload
            .hosts
            .iter()
            .any(|host| workload.hosts.iter().any(|other| self.are_at_different_sites(*host, *other)));
        let is_too_short = (1..=time_to_proof).contains(&workload.max_data_loss.0);
        if !(replicas_lag && spans_sites && is_too_short) {
            return None;
        }
        Some(format!(
            "`max_loss` must cover the time until the hosts of a failed site are confirmed off, which takes their watchdogs {} s. Make it longer than that",
            time_to_proof.div_ceil(1000)
        ))
    }
}

impl CanonicalHasher {
    /// Writes the sites. Nothing is written for a cluster without sites, so that its configuration digest
    /// matches that of older versions.
    pub(crate) fn write_sites(&mut self, cluster: &Cluster) {
        if cluster.sites.is_empty() {
            return;
        }
        self.write_text("sites");
        self.write_list(cluster.sites.iter(), |canonical, site| {
            canonical.write_text(&site.name);
            canonical.write_number(u64::from(site.host_mask));
            canonical.write_number(u64::from(site.is_preferred));
        });
        self.write_number(u64::from(cluster.fencing.power_devices_site_local));
    }
}

impl ConfigReader<'_> {
    /// Returns either no sites or two, sorted by name.
    pub(crate) fn read_sites(&self, raw: &RawConfigFile, hosts: &[Host]) -> Result<Vec<Site>, ConfigError> {
        let raw_hosts = || raw.host.iter().map(Spanned::get_ref);
        let Some(first) = raw_hosts().find_map(|host| host.site.as_ref()) else {
            self.require_sites("preferred_site", raw.cluster.preferred_site.as_ref(), &[])?;
            self.require_sites(
                "power_from",
                raw.fencing.power_from.as_ref().filter(|text| text.get_ref() == "site"),
                &[],
            )?;
            return Ok(Vec::new());
        };
        let mut names = self.read_site_names(raw_hosts())?;
        if names.len() < 2 {
            let message = format!("all hosts are at the site `{}`", first.get_ref());
            let help = "add the hosts of the second site, or remove `site` from all hosts";
            return Err(self.error(first.span(), message, help));
        }
        if raw.witness.is_none() {
            let help = "add a [witness] at a third location. Without it, a site cannot tell whether the other site or only the link has failed";
            return Err(self.error(first.span(), "a cluster with two sites needs a witness", help));
        }
        names.sort_unstable();
        let preferred = raw.cluster.preferred_site.as_ref();
        let preferred =
            preferred.map(|text| self.resolve_name(text, "site", &names, |name| name)).transpose()?;
        let site = |name: &String| {
            let site_hosts = hosts.iter().filter(|host| host.site.as_ref() == Some(name));
            let host_mask = site_hosts.fold(0, |bits, host| bits | 1 << host.id.number());
            Site { name: name.clone(), host_mask, is_preferred: preferred == Some(name) }
        };
        Ok(names.iter().map(site).collect())
    }

    fn read_site_names<'r>(
        &self,
        hosts: impl Iterator<Item = &'r RawHost>,
    ) -> Result<Vec<String>, ConfigError> {
        let mut names: Vec<String> = Vec::new();
        for host in hosts {
            let Some(site) = &host.site else {
                let message =
                    format!("host `{}` has no `site`, but other hosts have one", host.name.get_ref());
                return Err(self.error(host.name.span(), message, "write `site` for all hosts, or for none"));
            };
            let name = site.get_ref();
            if let Some(other) = names.iter().find(|other| *other != name && other.eq_ignore_ascii_case(name))
            {
                let message = format!("the sites `{other}` and `{name}` differ only in upper and lower case");
                return Err(self.error(site.span(), message, format!("write site = \"{other}\"")));
            }
            if let [one, other] = names.as_slice()
                && !names.contains(name)
            {
                let message = format!("`{name}` would be a third site, but a cluster has at most two");
                return Err(self.error(site.span(), message, format!("write \"{one}\" or \"{other}\"")));
            }
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        Ok(names)
    }

    /// Rejects the setting `name` if it is present although the cluster has no sites.
    pub(crate) fn require_sites(
        &self,
        name: &str,
        text: Option<&SpannedText>,
        sites: &[Site],
    ) -> Result<(), ConfigError> {
        if let Some(text) = text
            && sites.is_empty()
        {
            let help = format!("write `site` for each [[host]], or remove `{name}`");
            return Err(self.error(
                text.span(),
                format!("`{name}` is set, but the hosts have no sites"),
                help,
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_CONFIG: &str = r#"
[cluster]
name = "t"
keys = [ { id = 1, file = "/k" } ]
preferred_site = "north"
[witness]
broker = "mqtt://10.0.2.1"
keys = [ { id = 1, file = "/w" } ]
[[host]]
id = 0
name = "a"
site = "north" # a
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.1.0.1:7411"]
[[host]]
id = 1
name = "b"
site = "south" # b
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.2.0.1:7411"]
[[host]]
id = 2
name = "c"
site = "south" # c
machine = "4c4c4544-0051-3510-8052-b4c04f4d3132"
links = ["10.2.0.2:7411"]
[[workload]]
id = 1
name = "shop"
hosts = ["b", "a"]
replication = "async"
parts = [
  { postgres = "15/main" },
  { address = "10.1.0.50/24", site = "north" },
  { address = "10.2.0.50/24", site = "south" },
]
"#;

    #[test]
    fn a_host_uses_only_the_parts_of_its_site() {
        let cluster = Arc::new(Cluster::parse(VALID_CONFIG, "test").unwrap());
        let shop = &cluster.workloads[0];
        assert!(cluster.home_site(shop).is_some_and(|home| home.name == "south") && shop.stays_at_home_site);
        for (host, address) in [("a", "10.1.0.50"), ("b", "10.2.0.50")] {
            let local = cluster.with_parts_at_site_of(cluster.host_named(host).unwrap().id);
            assert_eq!(
                local.workloads[0].addresses().map(|ip| ip.to_string()).collect::<Vec<_>>(),
                [address]
            );
            assert_eq!(local.digest(), cluster.digest());
        }
        let with_watchdog = VALID_CONFIG.replace("replication =", "max_loss = \"10s\"\nreplication =");
        let with_watchdog =
            with_watchdog + "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        for (max_loss, expects_warning) in [("10s", true), ("1min", false)] {
            let cluster = Cluster::parse(&with_watchdog.replace("10s", max_loss), "test").unwrap();
            assert!(!cluster.workloads[0].stays_at_home_site);
            assert_eq!(
                cluster.warnings().iter().any(|warning| warning.contains("watchdogs 34 s")),
                expects_warning
            );
        }
    }

    #[test]
    fn witness_that_would_be_lost_with_a_site_is_detected() {
        let cluster = Cluster::parse(VALID_CONFIG, "test").unwrap();
        let in_site_network =
            |address: &str| Some(WitnessSharedFate::BrokerInSiteNetwork(address.parse().unwrap()));
        let shop = Some(WitnessSharedFate::BrokerInWorkload("shop".to_owned()));
        for (broker, north, south) in [
            ("10.0.2.1", None, None),
            ("10.1.0.1", Some(WitnessSharedFate::BrokerOnHost("a".to_owned())), None),
            ("10.2.0.9", None, in_site_network("10.2.0.9")),
            ("10.2.0.50", shop.clone(), shop),
        ] {
            let fate = |site| cluster.witness_shares_fate(site, &[broker.parse().unwrap()]);
            assert_eq!(cluster.sites.iter().map(fate).collect::<Vec<_>>(), [north, south], "{broker}");
        }
    }

    #[test]
    fn the_example_of_the_manual_is_valid() {
        let blocks: Vec<&str> =
            include_str!("../../manual/how-to/two-sites.md").split("```toml").skip(1).collect();
        let [example, names] = [0, 1].map(|index| blocks[index].split("```").next().unwrap());
        let text = format!("{}{names}]", example.trim_end().strip_suffix(']').unwrap());
        let cluster = Cluster::parse(&text, "the manual").unwrap_or_else(|error| panic!("{error}"));
        assert!(cluster.hazards.is_empty() && cluster.workloads[0].parts.len() == 5);
    }

    #[test]
    fn site_errors_name_the_mistake_or_its_fix() {
        let witness = "[witness]\nbroker = \"mqtt://10.0.2.1\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";
        for (valid, wrong, expected) in [
            ("site = \"south\" # c", "", "write `site` for all hosts, or for none"),
            ("\"south\" # c", "\"west\"", "a cluster has at most two"),
            ("\"south\" # c", "\"South\"", "write site = \"south\""),
            ("\"north\" # a", "\"south\"", "all hosts are at the site `south`"),
            (witness, "", "needs a witness"),
            ("preferred_site = \"north\"", "preferred_site = \"nroth\"", "`nroth`"),
            ("24\", site = \"south\"", "24\", site = \"west\"", "`west`"),
            ("\"15/main\" }", "\"15/main\", site = \"north\" }", "must be replicated to each of its hosts"),
            ("  { postgres = \"15/main\" },\n", "", "no `postgres` part"),
            ("replication =", "other_site = \"auto\"\nreplication =", "set `max_loss`"),
            ("\"async\"", "\"lazy\"", "sync"),
        ] {
            assert!(VALID_CONFIG.contains(valid), "{valid}");
            let error = Cluster::parse(&VALID_CONFIG.replace(valid, wrong), "test").unwrap_err().to_string();
            assert!(error.contains(expected), "{wrong}: {error}");
        }
    }
}
