//! `address`: an IP address that clients use, on the host that runs the workload.

use std::net::IpAddr;

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition, RawPart};
use crate::Device;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::host::Host;

/// The most characters of an interface's name (`IFNAMSIZ` without its end).
const INTERFACE_MAX: usize = 15;
const HELP: &str =
    "write the address with the prefix length of its network, such as \"10.0.0.50/24\" or \"fd00::50/64\"";

/// An address, which only one host has at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The address itself.
    pub ip: IpAddr,
    /// Of its network.
    pub prefix_len: u8,
    /// Where it is added; `None`: where the host has another address of its network.
    pub interface: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    ip: SpannedText,
    interface: Option<SpannedText>,
}

impl PartDefinition for Address {
    const NAME: &'static str = "address";
    const SHORTHAND_SETTING: Option<&'static str> = Some("ip");
    const EXAMPLE: &'static str = "{ ip = \"10.0.0.50/24\", interface = \"br0\" }";
    const DESCRIPTION: &'static str = "an IP address that clients use. The host that runs the workload has this address. Without `interface`, the agent uses the interface that has another address of this network";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(5)), Some(Duration::secs(5))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let wrong = |why: &str, help| {
            source.error(raw.ip.span(), format!("`{}` {why}", printable(raw.ip.get_ref())), help)
        };
        let (ip, prefix) =
            network(raw.ip.get_ref()).ok_or_else(|| wrong("is not a valid address of a workload", HELP))?;
        if !is_of_a_host(ip, prefix) {
            let why = "cannot be the address of a workload. It is a network, broadcast, multicast, loopback or link-local address";
            return Err(wrong(why, "write a free address of the clients' network"));
        }
        let interface = raw.interface.as_ref().map(|text| interface(text, source)).transpose()?;
        Ok(Self { ip, prefix_len: prefix, interface })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let ip = raw.ip.get_ref().trim();
        let thing = ExclusiveResource::address(ip.split('/').next().unwrap_or(ip));
        ExclusiveResources { span: raw.ip.span(), resources: vec![thing] }
    }

    /// Clients reach it wherever the storage is.
    fn is_harmful_without_storage(&self) -> bool {
        true
    }
}

/// An address with the prefix length of its network.
fn network(text: &str) -> Option<(IpAddr, u8)> {
    let (ip, prefix) = text.trim().split_once('/')?;
    let (ip, prefix): (IpAddr, u8) = (ip.parse().ok()?, prefix.parse().ok()?);
    let longest = if ip.is_ipv4() { 32 } else { 128 };
    (1..=longest).contains(&prefix).then_some((ip, prefix))
}

/// Whether one machine can have the address, so that clients in other networks reach it.
fn is_of_a_host(ip: IpAddr, prefix: u8) -> bool {
    let is_single = match ip {
        IpAddr::V4(ip) => {
            let hosts = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
            let host = ip.to_bits() & hosts;
            // A network of two addresses, or of one, has neither its own nor one for all (RFC 3021).
            (prefix >= 31 || (host != 0 && host != hosts)) && !ip.is_link_local() && !ip.is_broadcast()
        }
        IpAddr::V6(ip) => !ip.is_unicast_link_local() && ip.to_ipv4_mapped().is_none(),
    };
    is_single && !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback()
}

fn interface(text: &SpannedText, source: &ConfigReader<'_>) -> Result<String, ConfigError> {
    let name = text.get_ref();
    let allowed = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':';
    if (1..=INTERFACE_MAX).contains(&name.len()) && name.bytes().all(allowed) && !name.starts_with(['-', '.'])
    {
        return Ok(name.clone());
    }
    let what = format!("`{}` is not a valid name of an interface", printable(name));
    Err(source.error(text.span(), what, "write a name that `ip link` shows, such as \"br0\""))
}

impl ConfigReader<'_> {
    /// An address of a workload that a host or a fence device has would be taken from it. A resource agent with such an address is a hazard,
    /// because an earlier release accepted it.
    pub(crate) fn refuse_taken_addresses(
        &self,
        parts: &[Vec<RawPart<'_>>],
        hosts: &[Host],
        devices: &[Device],
    ) -> Result<(), ConfigError> {
        let own = parts.iter().flatten().filter(|part| part.is_kind(Address::NAME));
        own.filter_map(|part| self.taken_address_error(part, hosts, devices)).next().map_or(Ok(()), Err)
    }

    pub(crate) fn taken_address_error(
        &self,
        part: &RawPart<'_>,
        hosts: &[Host],
        devices: &[Device],
    ) -> Option<ConfigError> {
        let ExclusiveResources { span, resources: things } = part.read(self).ok()?.1;
        let (what, ip) = things.iter().find_map(|thing| Some((&thing.description, thing.ip()?)))?;
        let host = hosts.iter().find(|host| host.link_addresses.iter().any(|link| link.ip() == ip));
        let device = devices.iter().find(|device| device.kind.address().is_some_and(|at| at.ip() == ip));
        let of = match (host, device) {
            (Some(host), _) => format!("host `{}`", host.name),
            (None, Some(device)) => format!("device `{}`", device.name),
            (None, None) => return None,
        };
        let help = "write an address that no machine uses";
        Some(self.error(span, format!("{what} is already the address of {of}"), help))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cluster, PartKind};

    #[test]
    fn an_address_is_one_that_a_host_can_have() {
        for text in
            ["10.0.0.50/24", "10.0.0.1/31", "10.0.0.1/32", "fd00::50/64", " 10.0.0.50/24 ", "2001:db8::1/128"]
        {
            assert!(network(text).is_some_and(|(ip, prefix)| is_of_a_host(ip, prefix)), "{text}");
        }
        for text in [
            "",
            "10.0.0.50",
            "10.0.0.0/24",
            "10.0.0.255/24",
            "10.0.0.50/33",
            "10.0.0.50/0",
            "127.0.0.2/8",
            "0.0.0.0/24",
            "224.0.0.1/24",
            "169.254.1.1/16",
            "255.255.255.255/32",
            "fe80::1/64",
            "::1/128",
            "ff02::1/64",
            "::/64",
            "::ffff:10.0.0.1/96",
            "fd00::1/129",
            "a/24",
        ] {
            assert!(network(text).is_none_or(|(ip, prefix)| !is_of_a_host(ip, prefix)), "{text}");
        }
    }

    fn parsed(parts: &str) -> Result<Cluster, ConfigError> {
        let host = |id: u8, name: &str| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.{}:1\"]\n",
                id + 1
            )
        };
        let text = format!(
            "[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{}{}\
             [[storage]]\nname = \"images\"\npath = \"/srv\"\nluns = [\"naa.6001405123456789\"]\n\
             [[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\", \"b\"]\n{parts}\n",
            host(0, "a"),
            host(1, "b")
        );
        Cluster::parse(&text, "x")
    }

    #[test]
    fn parts_are_listed_in_the_order_of_their_start() {
        let shop = parsed(
            "storage = [\"images\"]\nstart_timeout = \"20s\"\nparts = [ { systemd = \"db.service\", start_timeout = \"5min\" }, \
             { podman = { container = \"web\" } }, { address = \"10.0.0.50/24\", interface = \"br0\" } ]",
        )
        .unwrap();
        let shop = &shop.workloads[0];
        let [db, web, address] = shop.parts.as_slice() else { panic!("three parts") };
        assert!(matches!(&db.kind, PartKind::Systemd(unit) if unit.unit == "db.service"));
        assert!(matches!(&web.kind, PartKind::Podman(web) if web.container == "web"));
        let expected =
            Address { ip: "10.0.0.50".parse().unwrap(), prefix_len: 24, interface: Some("br0".to_owned()) };
        assert_eq!(address.kind, PartKind::Address(expected));
        let starts = [db, web, address].map(|part| part.start_timeout.unwrap().0);
        assert_eq!(starts, [300_000, 20_000, 20_000]);
        // SAFE-1: without its disks, a lost host still answers clients.
        assert_eq!(shop.accepted_isolation, []);
        assert!(parsed("address = \"10.0.0.50/24\"").is_ok(), "an address alone");
    }

    /// Two hosts that disagree could take one address for two workloads.
    #[test]
    fn the_digest_covers_the_addresses_of_workloads() {
        let digest = |address: &str| parsed(&format!("address = {address}")).unwrap().digest();
        let golden = digest("\"10.0.0.50/24\"");
        assert_eq!(golden, [192, 151, 89, 156, 88, 23, 44, 130]);
        assert_eq!(
            golden,
            digest("{ ip = \"10.0.0.50/16\", interface = \"br0\" }"),
            "each host has its own network"
        );
        assert_ne!(golden, digest("\"10.0.0.51/24\""));
    }

    #[test]
    fn parts_that_cannot_be_are_refused_with_the_way_out() {
        for (parts, what) in [
            ("parts = []", "needs exactly one of"),
            ("parts = \"db.service\"", "`parts` must be a list"),
            ("parts = [ \"db.service\" ]", "an entry of `parts` is not a table"),
            ("parts = [ {} ]", "an entry of `parts` needs exactly one of"),
            (
                "parts = [ { systemd = \"a.service\", address = \"10.0.0.50/24\" } ]",
                "an entry of `parts` needs exactly one of",
            ),
            (
                "parts = [ { systemd = { unit = \"a.service\" }, interface = \"br0\" } ]",
                "`interface` is not a valid setting",
            ),
            (
                "parts = [ { systemd = \"a.service\", interface = \"br0\" } ]",
                "`interface` is not a valid setting",
            ),
            (
                "parts = [ { systemd = \"a.service\" } ]\naddress = \"10.0.0.50/24\"",
                "cannot have both `address` and `parts`",
            ),
            ("parts = [ { address = \"10.0.0.2/24\" } ]", "is already the address of host `b`"),
            (
                "address = \"10.0.0.60/24\"\n[[device]]\nname = \"bmc-a\"\nkind = \"ipmi\"\nfences = \"a\"\naddress = \"10.0.0.60:623\"\n\
                 user = \"u\"\npassword = { file = \"/p\" }\nguid = \"a123456789abcdefa123456789abcd01\"",
                "is already the address of device `bmc-a`",
            ),
            ("parts = [ { address = \"10.0.0.50\" } ]", "`10.0.0.50` is not a valid address"),
            ("address = \"10.0.0.0/24\"", "`10.0.0.0/24` cannot be the address of a workload"),
            (
                "address = { ip = \"10.0.0.50/24\", interface = \"a b\" }",
                "is not a valid name of an interface",
            ),
        ] {
            let error = parsed(parts).unwrap_err().to_string();
            assert!(error.contains(what) && error.contains("  fix: "), "{parts}: {error}");
        }
        let twice =
            parsed("parts = [ { address = \"10.0.0.50/24\" }, { address = \"10.0.0.50/16\" } ]").unwrap();
        assert_eq!(twice.hazards.len(), 1);
    }
}
