//! Sites: the two places at which the hosts of one cluster may stand (PROTOCOL, "Sites").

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
    /// Its name in messages and commands.
    pub name: String,
    /// Its hosts: one bit for each host id.
    pub host_mask: u32,
    /// Whether it goes on if only the link between the sites breaks, and both sites can run the data.
    pub is_preferred: bool,
}

impl Site {
    /// Whether this host stands there.
    #[must_use]
    pub fn contains(&self, host: HostId) -> bool {
        self.host_mask >> host.number() & 1 == 1
    }
}

/// The hosts of each site, one bit for each host id. Without sites, no bit is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLayout([u32; 2]);

impl SiteLayout {
    /// How many votes are a quorum if these hosts are the voters.
    pub fn votes_needed(self, voters: impl IntoIterator<Item = HostId>) -> QuorumThreshold {
        let Self([one, other]) = self;
        let (mut at_one, mut at_other, mut unknown) = (0, 0, 0);
        for host in voters {
            match () {
                () if one >> host.number() & 1 == 1 => at_one += 1,
                () if other >> host.number() & 1 == 1 => at_other += 1,
                () => unknown += 1,
            }
        }
        if one == 0 {
            QuorumThreshold::for_hosts(unknown)
        } else {
            QuorumThreshold::for_sites([at_one, at_other], unknown)
        }
    }

    /// Whether the two count the hosts that both have in different ways.
    #[must_use]
    pub fn differs_from(self, other: Self) -> bool {
        let (Self([first, second]), Self([other_first, other_second])) = (self, other);
        (first == 0) != (other_first == 0) || first & other_second != 0 || second & other_first != 0
    }
}

/// Why the witness would be lost together with a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WitnessSharedFate {
    /// Its broker runs on this host of the site.
    BrokerOnHost(String),
    /// Its broker has the address of this workload, which runs only while the cluster has a quorum.
    BrokerInWorkload(String),
    /// Its broker is in a network of the site that the other site does not have. It may still stand elsewhere.
    BrokerInSiteNetwork(IpAddr),
}

/// Whether two addresses are in one network of the usual size.
fn are_near(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.to_bits() >> 8 == other.to_bits() >> 8,
        (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() >> 64 == other.to_bits() >> 64,
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

impl Cluster {
    /// Whether the witness depends on this site, as far as the addresses show. `broker` are the addresses of its broker.
    #[must_use]
    pub fn witness_shares_fate(&self, site: &Site, broker: &[IpAddr]) -> Option<WitnessSharedFate> {
        let place = &self.witness.as_ref()?.broker.host;
        let has = |host: &&Host| {
            is_host_address(host, place) || host.link_addresses.iter().any(|link| broker.contains(&link.ip()))
        };
        if let Some(host) = self.hosts_at(site).find(has) {
            return Some(WitnessSharedFate::BrokerOnHost(host.name.clone()));
        }
        let serves =
            |workload: &&Workload| workload.addresses_at_all_sites().any(|(ip, _)| broker.contains(&ip));
        if let Some(workload) = self.workloads.iter().find(serves) {
            return Some(WitnessSharedFate::BrokerInWorkload(workload.name.clone()));
        }
        let is_near = |address: IpAddr, is_there: bool| {
            let hosts = self.hosts.iter().filter(|host| site.contains(host.id) == is_there);
            hosts.flat_map(|host| &host.link_addresses).any(|link| are_near(link.ip(), address))
        };
        broker
            .iter()
            .find(|address| is_near(**address, true) && !is_near(**address, false))
            .copied()
            .map(WitnessSharedFate::BrokerInSiteNetwork)
    }

    /// The site of a host. `None`: the cluster has no sites, or no such host.
    #[must_use]
    pub fn site_of(&self, host: HostId) -> Option<&Site> {
        self.sites.iter().find(|site| site.contains(host))
    }

    /// The site at which this host does not stand.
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

    /// Whether the link between the sites lies between two hosts.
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

    /// How many votes are a quorum if these hosts are the voters.
    pub fn votes_needed(&self, voters: impl IntoIterator<Item = HostId>) -> QuorumThreshold {
        self.site_layout().votes_needed(voters)
    }

    /// Which hosts stand together.
    #[must_use]
    pub fn site_layout(&self) -> SiteLayout {
        SiteLayout([0, 1].map(|at| self.sites.get(at).map_or(0, |site| site.host_mask)))
    }

    /// The configuration as one host uses it: its workloads have only the parts that exist at its site. The digest is the same.
    #[must_use]
    pub fn with_parts_at_site_of(self: &Arc<Self>, host: HostId) -> Arc<Self> {
        let Some(site) = self.site_of(host) else { return Arc::clone(self) };
        let mut here = Self::clone(self);
        for workload in &mut here.workloads {
            workload.retain_parts_at(&site.name);
        }
        Arc::new(here)
    }

    /// Why a copy of this workload's data is older than its `max_loss` by the time that watchdogs prove a site dead.
    #[must_use]
    pub fn max_loss_warning(&self, workload: &Workload) -> Option<String> {
        let timing = &self.timing;
        let times = [
            self.watchdog.as_ref()?.reset_bound(timing.clock_drift),
            timing.clock_drift.add_margin(timing.watchdog_grace()),
            timing.suspect_after,
        ];
        let bound = times.iter().fold(0_u64, |sum, time| sum.saturating_add(time.0));
        let lags = workload.replicates_async
            || workload.parts.iter().any(|part| matches!(part.kind, PartKind::CustomReplica(_)));
        let is_spread = workload
            .hosts
            .iter()
            .any(|one| workload.hosts.iter().any(|other| self.are_at_different_sites(*one, *other)));
        (lags && is_spread && (1..=bound).contains(&workload.max_data_loss.0)).then(|| {
            format!(
                "`max_loss` counts until the hosts of a lost site are confirmed off, which takes their watchdogs {} s. Make it longer than that",
                bound.div_ceil(1000)
            )
        })
    }
}

impl CanonicalHasher {
    /// Adds the sites. Without them it adds nothing, so that hosts of a version without them agree.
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
    /// No site or two, by their names.
    pub(crate) fn read_sites(&self, raw: &RawConfigFile, hosts: &[Host]) -> Result<Vec<Site>, ConfigError> {
        let written = || raw.host.iter().map(Spanned::get_ref);
        let Some(first) = written().find_map(|host| host.site.as_ref()) else {
            self.require_sites("preferred_site", raw.cluster.preferred_site.as_ref(), &[])?;
            self.require_sites(
                "power_from",
                raw.fencing.power_from.as_ref().filter(|text| text.get_ref() == "site"),
                &[],
            )?;
            return Ok(Vec::new());
        };
        let mut names = self.site_names(written())?;
        if names.len() < 2 {
            let what = format!("all hosts are at the site `{}`", first.get_ref());
            let help = "add the hosts of the second site, or remove `site` from all hosts";
            return Err(self.error(first.span(), what, help));
        }
        if raw.witness.is_none() {
            let help = "add a [witness] at a third place. Without it, no site can tell whether the other site is lost or only the link";
            return Err(self.error(first.span(), "a cluster with two sites needs a witness", help));
        }
        names.sort_unstable();
        let preferred = raw.cluster.preferred_site.as_ref();
        let preferred =
            preferred.map(|text| self.resolve_name(text, "site", &names, |name| name)).transpose()?;
        let site = |name: &String| {
            let there = hosts.iter().filter(|host| host.site.as_ref() == Some(name));
            let hosts = there.fold(0, |bits, host| bits | 1 << host.id.number());
            Site { name: name.clone(), host_mask: hosts, is_preferred: preferred == Some(name) }
        };
        Ok(names.iter().map(site).collect())
    }

    fn site_names<'r>(&self, hosts: impl Iterator<Item = &'r RawHost>) -> Result<Vec<String>, ConfigError> {
        let mut names: Vec<String> = Vec::new();
        for host in hosts {
            let Some(site) = &host.site else {
                let what = format!("host `{}` has no `site`, but other hosts have one", host.name.get_ref());
                return Err(self.error(host.name.span(), what, "write `site` for all hosts, or for none"));
            };
            let name = site.get_ref();
            if let Some(other) = names.iter().find(|other| *other != name && other.eq_ignore_ascii_case(name))
            {
                let what = format!("the sites `{other}` and `{name}` differ only in upper and lower case");
                return Err(self.error(site.span(), what, format!("write site = \"{other}\"")));
            }
            if let [one, other] = names.as_slice()
                && !names.contains(name)
            {
                let what = format!("`{name}` would be a third site, but a cluster has at most two");
                return Err(self.error(site.span(), what, format!("write \"{one}\" or \"{other}\"")));
            }
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        Ok(names)
    }

    /// Refuses a setting that would have no effect.
    pub(crate) fn require_sites(
        &self,
        name: &str,
        text: Option<&SpannedText>,
        sites: &[Site],
    ) -> Result<(), ConfigError> {
        match text.filter(|_| sites.is_empty()) {
            Some(text) => {
                let help = format!("write `site` for each [[host]], or remove `{name}`");
                Err(self.error(text.span(), format!("`{name}` is set, but the hosts have no sites"), help))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOUND: &str = r#"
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
        let cluster = Arc::new(Cluster::parse(SOUND, "test").unwrap());
        let shop = &cluster.workloads[0];
        assert!(cluster.home_site(shop).is_some_and(|home| home.name == "south") && shop.stays_at_home_site);
        for (host, address) in [("a", "10.1.0.50"), ("b", "10.2.0.50")] {
            let here = cluster.with_parts_at_site_of(cluster.host_named(host).unwrap().id);
            assert_eq!(here.workloads[0].addresses().map(|ip| ip.to_string()).collect::<Vec<_>>(), [address]);
            assert_eq!(here.digest(), cluster.digest());
        }
        let allowed = SOUND.replace("replication =", "max_loss = \"10s\"\nreplication =");
        let allowed = allowed + "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        for (max_loss, is_early) in [("10s", true), ("1min", false)] {
            let cluster = Cluster::parse(&allowed.replace("10s", max_loss), "test").unwrap();
            assert!(!cluster.workloads[0].stays_at_home_site);
            assert_eq!(cluster.warnings().iter().any(|warning| warning.contains("watchdogs 34 s")), is_early);
        }
    }

    #[test]
    fn a_witness_that_goes_with_a_site_is_found() {
        let cluster = Cluster::parse(SOUND, "test").unwrap();
        let near = |address: &str| Some(WitnessSharedFate::BrokerInSiteNetwork(address.parse().unwrap()));
        let shop = Some(WitnessSharedFate::BrokerInWorkload("shop".to_owned()));
        for (broker, north, south) in [
            ("10.0.2.1", None, None),
            ("10.1.0.1", Some(WitnessSharedFate::BrokerOnHost("a".to_owned())), None),
            ("10.2.0.9", None, near("10.2.0.9")),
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
        let [whole, names] = [0, 1].map(|at| blocks[at].split("```").next().unwrap());
        let text = format!("{}{names}]", whole.trim_end().strip_suffix(']').unwrap());
        let cluster = Cluster::parse(&text, "the manual").unwrap_or_else(|error| panic!("{error}"));
        assert!(cluster.hazards.is_empty() && cluster.workloads[0].parts.len() == 5);
    }

    #[test]
    fn a_mistake_about_sites_is_named_with_the_way_out() {
        let witness = "[witness]\nbroker = \"mqtt://10.0.2.1\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";
        for (sound, wrong, told) in [
            ("site = \"south\" # c", "", "write `site` for all hosts, or for none"),
            ("\"south\" # c", "\"west\"", "a cluster has at most two"),
            ("\"south\" # c", "\"South\"", "write site = \"south\""),
            ("\"north\" # a", "\"south\"", "all hosts are at the site `south`"),
            (witness, "", "needs a witness"),
            ("preferred_site = \"north\"", "preferred_site = \"nroth\"", "`nroth`"),
            ("24\", site = \"south\"", "24\", site = \"west\"", "`west`"),
            ("\"15/main\" }", "\"15/main\", site = \"north\" }", "must be replicated to each of its hosts"),
            ("  { postgres = \"15/main\" },\n", "", "no part `postgres`"),
            ("replication =", "other_site = \"auto\"\nreplication =", "set `max_loss`"),
            ("\"async\"", "\"lazy\"", "sync"),
        ] {
            assert!(SOUND.contains(sound), "{sound}");
            let error = Cluster::parse(&SOUND.replace(sound, wrong), "test").unwrap_err().to_string();
            assert!(error.contains(told), "{wrong}: {error}");
        }
    }
}
