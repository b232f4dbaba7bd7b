//! The part kind `address`: a virtual IP, which is added to whichever host runs the workload, so that clients
//! can keep using one address.

use std::net::IpAddr;

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition, RawPart};
use crate::Device;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::host::Host;

/// The longest name of an interface: `IFNAMSIZ` without the terminating NUL.
const INTERFACE_MAX: usize = 15;
const CIDR_HELP: &str =
    "write the address with the prefix length of its network, such as \"10.0.0.50/24\" or \"fd00::50/64\"";

/// A virtual IP, which only one host has at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The address itself.
    pub ip: IpAddr,
    /// The prefix length of the address's network.
    pub prefix_len: u8,
    /// The interface to add the address to. With `None`, the interface that already has an address in the
    /// same network is used.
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
    const DESCRIPTION: &'static str =
        "a virtual IP. `interface` defaults to the one with another address in that network";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(5)), Some(Duration::secs(5))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let invalid_ip = |problem: &str, help| {
            reader.error(raw.ip.span(), format!("`{}` {problem}", printable(raw.ip.get_ref())), help)
        };
        let (ip, prefix_len) =
            parse_cidr(raw.ip.get_ref()).ok_or_else(|| invalid_ip("is not a valid virtual IP", CIDR_HELP))?;
        if !is_assignable(ip, prefix_len) {
            let problem = "cannot be a virtual IP. It is a network, broadcast, multicast, loopback or link-local address";
            return Err(invalid_ip(problem, "write a free address on the clients' network"));
        }
        let interface = raw.interface.as_ref().map(|text| read_interface_name(text, reader)).transpose()?;
        Ok(Self { ip, prefix_len, interface })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let ip = raw.ip.get_ref().trim();
        let resource = ExclusiveResource::address(ip.split('/').next().unwrap_or(ip));
        ExclusiveResources { span: raw.ip.span(), resources: vec![resource] }
    }

    /// Clients can still reach the address on a host that has lost its storage.
    fn is_harmful_without_storage(&self) -> bool {
        true
    }
}

/// Parses `ADDRESS/PREFIX_LENGTH`.
fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (ip, prefix_len) = text.trim().split_once('/')?;
    let ip: IpAddr = ip.parse().ok()?;
    let prefix_len: u8 = prefix_len.parse().ok()?;
    let max_prefix_len = if ip.is_ipv4() { 32 } else { 128 };
    if (1..=max_prefix_len).contains(&prefix_len) { Some((ip, prefix_len)) } else { None }
}

/// Whether `ip` is a routable unicast address, which can be assigned to a host.
fn is_assignable(ip: IpAddr, prefix_len: u8) -> bool {
    let is_unicast = match ip {
        IpAddr::V4(ip) => {
            let host_mask = u32::MAX.checked_shr(prefix_len.into()).unwrap_or(0);
            let host_bits = ip.to_bits() & host_mask;
            // A /31 or /32 has no network address and no broadcast address (RFC 3021).
            let is_reserved = prefix_len < 31 && (host_bits == 0 || host_bits == host_mask);
            !is_reserved && !ip.is_link_local() && !ip.is_broadcast()
        }
        IpAddr::V6(ip) => !ip.is_unicast_link_local() && ip.to_ipv4_mapped().is_none(),
    };
    is_unicast && !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback()
}

fn read_interface_name(text: &SpannedText, reader: &ConfigReader<'_>) -> Result<String, ConfigError> {
    let name = text.get_ref();
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':';
    if (1..=INTERFACE_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with(['-', '.'])
    {
        return Ok(name.clone());
    }
    let message = format!("`{}` is not a valid interface name", printable(name));
    Err(reader.error(text.span(), message, "write a name that `ip link` shows, such as \"br0\""))
}

impl ConfigReader<'_> {
    /// Rejects an `address` part whose IP already belongs to a host or a fence device.
    ///
    /// OCF resource agents can add addresses too. An earlier release accepted a conflict there, so it is
    /// reported elsewhere, as a hazard that does not prevent the agent from starting.
    pub(crate) fn reject_taken_addresses(
        &self,
        parts: &[Vec<RawPart<'_>>],
        hosts: &[Host],
        devices: &[Device],
    ) -> Result<(), ConfigError> {
        for part in parts.iter().flatten().filter(|part| part.is_kind(Address::NAME)) {
            if let Some(error) = self.taken_address_error(part, hosts, devices) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns an error if `part` adds an IP address that already belongs to a host or a fence device.
    pub(crate) fn taken_address_error(
        &self,
        part: &RawPart<'_>,
        hosts: &[Host],
        devices: &[Device],
    ) -> Option<ConfigError> {
        let (_, ExclusiveResources { span, resources }) = part.read(self).ok()?;
        let (description, ip) =
            resources.iter().find_map(|resource| Some((&resource.description, resource.ip()?)))?;
        let host = hosts.iter().find(|host| host.link_addresses.iter().any(|link| link.ip() == ip));
        let device =
            devices.iter().find(|device| device.kind.address().is_some_and(|address| address.ip() == ip));
        let owner = match (host, device) {
            (Some(host), _) => format!("host `{}`", host.name),
            (None, Some(device)) => format!("device `{}`", device.name),
            (None, None) => return None,
        };
        let help = "write an address that no machine uses";
        Some(self.error(span, format!("{description} is already the address of {owner}"), help))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cluster, PartKind};

    #[test]
    fn only_routable_unicast_addresses_are_accepted() {
        for text in
            ["10.0.0.50/24", "10.0.0.1/31", "10.0.0.1/32", "fd00::50/64", " 10.0.0.50/24 ", "2001:db8::1/128"]
        {
            assert!(parse_cidr(text).is_some_and(|(ip, prefix_len)| is_assignable(ip, prefix_len)), "{text}");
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
            assert!(parse_cidr(text).is_none_or(|(ip, prefix_len)| !is_assignable(ip, prefix_len)), "{text}");
        }
    }

    fn parse_workload(parts: &str) -> Result<Cluster, ConfigError> {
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
    fn parts_keep_their_order_and_settings() {
        let shop = parse_workload(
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
        let start_timeouts = [db, web, address].map(|part| part.start_timeout.unwrap().0);
        assert_eq!(start_timeouts, [300_000, 20_000, 20_000]);
        // SAFE-1: storage isolation is not enough, because the isolated host would still answer on the
        // virtual IP.
        assert_eq!(shop.accepted_isolation, []);
        assert!(parse_workload("address = \"10.0.0.50/24\"").is_ok(), "an address alone");
    }

    /// Hosts with different addresses in their files could assign one address to two workloads.
    #[test]
    fn the_digest_covers_the_addresses_of_workloads() {
        let digest = |address: &str| parse_workload(&format!("address = {address}")).unwrap().digest();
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
    fn invalid_parts_are_rejected_with_a_hint() {
        for (parts, expected) in [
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
            ("parts = [ { address = \"10.0.0.50\" } ]", "`10.0.0.50` is not a valid virtual IP"),
            ("address = \"10.0.0.0/24\"", "`10.0.0.0/24` cannot be a virtual IP"),
            ("address = { ip = \"10.0.0.50/24\", interface = \"a b\" }", "is not a valid interface name"),
        ] {
            let error = parse_workload(parts).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("  fix: "), "{parts}: {error}");
        }
        let with_duplicate =
            parse_workload("parts = [ { address = \"10.0.0.50/24\" }, { address = \"10.0.0.50/16\" } ]")
                .unwrap();
        assert_eq!(with_duplicate.hazards.len(), 1);
    }
}
