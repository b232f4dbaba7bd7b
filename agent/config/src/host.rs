//! Reads the `[[host]]` tables, which list the hosts of the cluster.

use std::net::{IpAddr, SocketAddr};

use palisade_proto::{HostId, MAX_HOSTS};
use serde::Deserialize;
use toml::Spanned;

use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText, printable};
use crate::error::ConfigError;
use crate::machine::MachineId;
use crate::setting::{Setting, SettingsTable};

/// The maximum number of network links of one host.
pub(crate) const LINKS_MAX: usize = 4;
/// The lower limit of the setting `memory`.
const MEMORY_MIN: u64 = 1024 * 1024;
/// The upper limit of the setting `memory`: 64 TiB, which is more than any server has.
const MEMORY_MAX: u64 = 64 << 40;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[[host]]",
        "One table per host.",
        &[
            Setting::required("id", "0 to 31", "0")
                .with_description("permanent. A replacement machine keeps it, and no other host may ever use it"),
            Setting::required("name", "name", "\"a\"").with_description("the host's name"),
            Setting::required("machine", "UUID", "\"4c4c4544-0051-3510-8052-b4c04f4d3130\"")
                .with_description("the host's `/sys/class/dmi/id/product_uuid`"),
            Setting::required("links", "1 to 4 addresses with ports", "[\"10.0.0.1:7411\"]")
                .with_description("the agent's UDP and TCP addresses. Use two, on separate networks"),
            Setting::new("replication_address", "IP address", "none", "\"10.1.0.1\"")
                .with_description("an address on a separate network, for live migration and for disks replicated by later runs of `palisade guest add NAME --copy`"),
            Setting::new("memory", "size", "not counted", "\"64GiB\"")
                .with_description("memory available for workloads"),
            Setting::new("site", "name", "none", "\"north\"").with_description(
                "the host's site, of two. Set it for all hosts or none. `palisade push` changes it without downtime",
            ),
        ],
    );

/// One configured host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Host {
    /// The host's permanent id, which is written in the file and does not depend on the order of the tables.
    pub id: HostId,
    /// The host's name in messages and commands: `[A-Za-z0-9._-]{1,64}`.
    pub name: String,
    /// The DMI product UUID, by which a host finds its own entry and its peers recognise the machine.
    pub machine_id: MachineId,
    /// The addresses on which the agent listens, at least one.
    pub link_addresses: Vec<SocketAddr>,
    /// The address for live migrations and for replicating the disks of guests.
    pub replication_address: Option<IpAddr>,
    /// The memory for workloads, in bytes. With `None`, memory is not taken into account.
    pub workload_memory_bytes: Option<u64>,
    /// The name of the host's site, if the cluster has sites.
    pub site: Option<String>,
}

impl Host {
    pub(crate) fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_number(u64::from(self.id.number()));
        canonical.write_text(&self.name);
        canonical.write_bytes(&self.machine_id.bytes());
        let mut links: Vec<String> = self.link_addresses.iter().map(ToString::to_string).collect();
        links.sort();
        canonical.write_list(links.into_iter(), |canonical, link| canonical.write_text(&link));
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawHost {
    id: SpannedNumber,
    pub(crate) name: SpannedText,
    machine: SpannedText,
    links: Spanned<Vec<SpannedText>>,
    replication_address: Option<SpannedText>,
    memory: Option<SpannedText>,
    pub(crate) site: Option<SpannedText>,
}

/// The values of earlier hosts that no later host may use again.
#[derive(Default)]
struct SeenHostValues {
    ids: SeenValues<u8>,
    names: SeenValues<String>,
    machine_ids: SeenValues<MachineId>,
    links: SeenValues<SocketAddr>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_hosts(&self, raw: &[Spanned<RawHost>]) -> Result<Vec<Host>, ConfigError> {
        if let Some(host) = raw.get(MAX_HOSTS) {
            let help = "split the hosts into several clusters";
            return Err(self.error(host.span(), format!("the file has more than {MAX_HOSTS} hosts"), help));
        }
        if raw.is_empty() {
            return Err(self
                .error_without_span("the file has no [[host]]".to_owned(), "add a [[host]] for each host"));
        }

        let mut seen = SeenHostValues::default();
        let mut hosts = Vec::with_capacity(raw.len());
        for raw in raw {
            hosts.push(self.read_host(raw.get_ref(), &mut seen)?);
        }
        self.check_loopback_links(raw, &hosts);
        hosts.sort_by_key(|host| host.id);
        Ok(hosts)
    }

    fn read_host(&self, raw: &RawHost, seen: &mut SeenHostValues) -> Result<Host, ConfigError> {
        let id: u8 = self.read_number(&raw.id, 0..=31, "host id")?;
        let help = "choose another id for the newer host, since the older one must keep its id";
        self.check_unique(&mut seen.ids, id, raw.id.span(), &format!("host id {id}"), help)?;

        let name = self.read_safe_name(&raw.name, "host")?;
        let subject = format!("host name `{name}`");
        self.check_unique(&mut seen.names, name.clone(), raw.name.span(), &subject, "choose another name")?;

        let machine_id = self.read_machine_id(&raw.machine)?;
        let subject = format!("machine UUID {machine_id}");
        let help = "for each host, write the UUID that `cat /sys/class/dmi/id/product_uuid` prints on that host. Two hosts with the same UUID cannot be in one cluster";
        self.check_unique(&mut seen.machine_ids, machine_id, raw.machine.span(), &subject, help)?;

        let link_addresses = self.read_host_links(&name, &raw.links, &mut seen.links)?;
        let Some(id) = HostId::new(id) else {
            return Err(self.error(raw.id.span(), "host id is out of range", "write a number from 0 to 31"));
        };
        let workload_memory_bytes = self.read_memory_size(raw.memory.as_ref())?;
        let site = raw.site.as_ref().map(|site| self.read_safe_name(site, "site")).transpose()?;
        let replication_address =
            raw.replication_address.as_ref().map(|text| self.read_replication_address(text)).transpose()?;
        Ok(Host { id, name, machine_id, link_addresses, replication_address, workload_memory_bytes, site })
    }

    fn read_host_links(
        &self,
        name: &str,
        raw: &Spanned<Vec<SpannedText>>,
        seen: &mut SeenValues<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, ConfigError> {
        if !(1..=LINKS_MAX).contains(&raw.get_ref().len()) {
            let message = format!("host `{name}` has {} links", raw.get_ref().len());
            let help = format!("write 1 to {LINKS_MAX} UDP addresses of the host");
            return Err(self.error(raw.span(), message, help));
        }
        let mut addresses = Vec::new();
        for link in raw.get_ref() {
            let address = self.read_address(link, "link address")?;
            let help = "choose another address or port";
            self.check_unique(seen, address, link.span(), &format!("link {address}"), help)?;
            addresses.push(address);
        }
        Ok(addresses)
    }

    /// Reports loopback links, which no other host can reach. If every host has one, the hosts are a trial
    /// cluster on a single machine, and that is allowed.
    fn check_loopback_links(&self, raw: &[Spanned<RawHost>], hosts: &[Host]) {
        let is_loopback_link = |link: &SocketAddr| link.ip().is_loopback();
        if hosts.iter().all(|host| host.link_addresses.iter().any(is_loopback_link)) {
            return;
        }
        for (raw, host) in raw.iter().map(Spanned::get_ref).zip(hosts) {
            for (text, link) in raw
                .links
                .get_ref()
                .iter()
                .zip(&host.link_addresses)
                .filter(|(_, link)| is_loopback_link(link))
            {
                let message = format!("the other hosts cannot reach host `{}` at {link}", host.name);
                let help = "write the address that the host has on the cluster network. To find it, run `ip address` on the host";
                self.defer_error(self.error(text.span(), message, help));
            }
        }
    }

    /// Reads the amount of memory that a host has for workloads, or that a workload needs, in bytes.
    pub(crate) fn read_memory_size(&self, text: Option<&SpannedText>) -> Result<Option<u64>, ConfigError> {
        text.map(|text| self.read_size(text, MEMORY_MIN..=MEMORY_MAX)).transpose()
    }

    fn read_replication_address(&self, text: &SpannedText) -> Result<IpAddr, ConfigError> {
        if let Ok(address) = text.get_ref().parse::<IpAddr>()
            && !address.is_unspecified()
            && !address.is_multicast()
        {
            return Ok(address);
        }
        let message = format!("`{}` is not a valid IP address of a host", printable(text.get_ref()));
        let help = "write an address without a port or a prefix, such as \"10.1.0.1\"";
        Err(self.error(text.span(), message, help))
    }

    fn read_machine_id(&self, text: &SpannedText) -> Result<MachineId, ConfigError> {
        MachineId::parse(text.get_ref()).ok_or_else(|| {
            let message = format!("`{}` is not a valid machine UUID", printable(text.get_ref()));
            let help = "write the output of `cat /sys/class/dmi/id/product_uuid` on the host. If the mainboard has no UUID of its own (all zeros, all ones, 03000200-...), write the output of `cat /etc/machine-id` instead";
            self.error(text.span(), message, help)
        })
    }
}
