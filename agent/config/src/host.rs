//! `[[host]]`: the hosts of the cluster.

use std::net::{IpAddr, SocketAddr};

use palisade_proto::{HostId, MAX_HOSTS};
use serde::Deserialize;
use toml::Spanned;

use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText, printable};
use crate::error::ConfigError;
use crate::machine::MachineId;
use crate::setting::{Setting, SettingsTable};

/// The most links of one host.
pub(crate) const LINKS_MAX: usize = 4;
/// The least memory that is worth counting.
const MEMORY_MIN: u64 = 1024 * 1024;
/// The most that a host may have: 64 TiB, beyond any board.
const MEMORY_MAX: u64 = 64 << 40;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[[host]]",
        "One table for each host of the cluster.",
        &[
            Setting::required("id", "0 to 31", "0")
                .with_description("a permanent number: a replacement machine uses the same number, and no other host may ever use it"),
            Setting::required("name", "name", "\"a\"").with_description("the host's name in messages and commands"),
            Setting::required("machine", "UUID", "\"4c4c4544-0051-3510-8052-b4c04f4d3130\"")
                .with_description("the output of `cat /sys/class/dmi/id/product_uuid` on the host"),
            Setting::required("links", "1 to 4 addresses with ports", "[\"10.0.0.1:7411\"]")
                .with_description("the addresses of the host's agent, for UDP and TCP. Use two addresses, on separate networks"),
            Setting::new("replication_address", "IP address", "none", "\"10.1.0.1\"")
                .with_description("the host's address in a separate network for live migrations, and for the disks that `palisade guest add NAME --copy` copies from then on"),
            Setting::new("memory", "size", "not counted", "\"64GiB\"")
                .with_description("the memory that the host has for workloads"),
            Setting::new("site", "name", "none", "\"north\"").with_description(
                "where the host stands, in a cluster with two sites. Write it for all hosts or for none. `palisade push` changes it while the workloads run",
            ),
        ],
    );

/// One configured host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Host {
    /// Explicit and permanent; never a position in the file.
    pub id: HostId,
    /// Its name in messages and commands: `[A-Za-z0-9._-]{1,64}`.
    pub name: String,
    /// The DMI product UUID: how a host knows which one it is, and how peers know it for the same machine.
    pub machine_id: MachineId,
    /// The UDP addresses it listens on, never empty.
    pub link_addresses: Vec<SocketAddr>,
    /// Its address for live migrations and for copies of guests' disks.
    pub replication_address: Option<IpAddr>,
    /// The memory for workloads, in bytes. `None`: it is not counted.
    pub workload_memory_bytes: Option<u64>,
    /// The name of its site, if the cluster has sites.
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
        let (mut ids, mut names, mut machines, mut links) =
            (SeenValues::new(), SeenValues::new(), SeenValues::new(), SeenValues::new());
        let mut hosts = Vec::with_capacity(raw.len());
        for raw in raw.iter().map(Spanned::get_ref) {
            let id: u8 = self.read_number(&raw.id, 0..=31, "host id")?;
            let help = "write another id for the newer host, since the older one must keep its id";
            self.check_unique(&mut ids, id, raw.id.span(), &format!("host id {id}"), help)?;
            let name = self.read_safe_name(&raw.name, "host")?;
            let help = "write another name";
            self.check_unique(
                &mut names,
                name.clone(),
                raw.name.span(),
                &format!("host name `{name}`"),
                help,
            )?;
            let machine = self.machine(&raw.machine)?;
            let help = "for each host, write the UUID that `cat /sys/class/dmi/id/product_uuid` prints on that host. Two hosts with the same UUID cannot be in one cluster";
            self.check_unique(
                &mut machines,
                machine,
                raw.machine.span(),
                &format!("machine UUID {machine}"),
                help,
            )?;
            let span = raw.links.span();
            if !(1..=LINKS_MAX).contains(&raw.links.get_ref().len()) {
                let what = format!("host `{name}` has {} links", raw.links.get_ref().len());
                return Err(self.error(
                    span,
                    what,
                    format!("write 1 to {LINKS_MAX} UDP addresses of the host"),
                ));
            }
            let mut own = Vec::new();
            for link in raw.links.get_ref() {
                let address = self.read_address(link, "link address")?;
                let help = "write another address or port";
                self.check_unique(&mut links, address, link.span(), &format!("link {address}"), help)?;
                own.push(address);
            }
            let Some(id) = HostId::new(id) else {
                return Err(self.error(
                    raw.id.span(),
                    "host id is out of range",
                    "write a number from 0 to 31",
                ));
            };
            let memory = self.read_memory_size(raw.memory.as_ref())?;
            let site = raw.site.as_ref().map(|site| self.read_safe_name(site, "site")).transpose()?;
            let replication_address =
                raw.replication_address.as_ref().map(|text| self.replication_address(text)).transpose()?;
            hosts.push(Host {
                id,
                name,
                machine_id: machine,
                link_addresses: own,
                replication_address,
                workload_memory_bytes: memory,
                site,
            });
        }
        self.doubt_local_links(raw, &hosts);
        hosts.sort_by_key(|host| host.id);
        Ok(hosts)
    }

    /// On each host, 127.0.0.1 is the host itself. Hosts that all have such links run on one machine, for a trial.
    fn doubt_local_links(&self, raw: &[Spanned<RawHost>], hosts: &[Host]) {
        let is_local = |link: &SocketAddr| link.ip().is_loopback();
        if hosts.iter().all(|host| host.link_addresses.iter().any(is_local)) {
            return;
        }
        for (raw, host) in raw.iter().map(Spanned::get_ref).zip(hosts) {
            for (text, link) in
                raw.links.get_ref().iter().zip(&host.link_addresses).filter(|(_, link)| is_local(link))
            {
                let what = format!("the other hosts cannot reach host `{}` at {link}", host.name);
                let help = "write the address that the host has in the network of the cluster, which `ip address` shows on the host";
                self.defer_error(self.error(text.span(), what, help));
            }
        }
    }

    /// The memory that a host has for workloads, or that a workload needs, in bytes.
    pub(crate) fn read_memory_size(&self, text: Option<&SpannedText>) -> Result<Option<u64>, ConfigError> {
        text.map(|text| self.read_size(text, MEMORY_MIN..=MEMORY_MAX)).transpose()
    }

    fn replication_address(&self, text: &SpannedText) -> Result<IpAddr, ConfigError> {
        let address =
            text.get_ref().parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified() && !ip.is_multicast());
        address.ok_or_else(|| {
            let what = format!("`{}` is not a valid IP address of a host", printable(text.get_ref()));
            self.error(text.span(), what, "write an address without a port or a prefix, such as \"10.1.0.1\"")
        })
    }

    fn machine(&self, text: &SpannedText) -> Result<MachineId, ConfigError> {
        MachineId::parse(text.get_ref()).ok_or_else(|| {
            let what = format!("`{}` is not a valid machine UUID", printable(text.get_ref()));
            let help = "write the output of `cat /sys/class/dmi/id/product_uuid` on the host. If the mainboard has no UUID of its own (all zeros, all ones, 03000200-...), write the output of `cat /etc/machine-id` instead";
            self.error(text.span(), what, help)
        })
    }
}
