//! Reads this host's network interfaces and their IP addresses, and chooses the interface for a virtual IP.

use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use palisade_config::part;

use super::netlink;
use super::packet::{ETHERNET, INFINIBAND, LinkHardware};

/// A network interface that has, or could get, a particular virtual IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NetworkInterface {
    pub(super) name: String,
    pub(super) index: usize,
    /// This is `None` for a link without MAC addresses, such as a tunnel, which needs no ARP or neighbour
    /// discovery.
    pub(super) hardware: Option<LinkHardware>,
    /// The prefix length of the virtual IP.
    pub(super) prefix_len: u8,
    pub(super) is_up: bool,
    /// Whether the interface is up and has a carrier.
    pub(super) has_carrier: bool,
}

/// Chooses the interface for a virtual IP: the first of its [`candidate_interfaces`] that has a carrier.
pub(super) fn choose_interface(address: &part::Address) -> Result<NetworkInterface, String> {
    let candidates = candidate_interfaces(address)?;
    let names: Vec<String> = candidates.iter().map(|interface| interface.name.clone()).collect();
    candidates.into_iter().find(|interface| interface.has_carrier).ok_or_else(|| {
        let (subject, name) = match names.as_slice() {
            [name] => (format!("interface {name} is down or has"), name.as_str()),
            _ => (format!("interfaces {} are down or have", names.join(" and ")), "NAME"),
        };
        format!(
            "the {subject} no carrier. Check the cable and the switch port, or run `ip link set {name} up`"
        )
    })
}

/// Returns the configured interface, or else all interfaces that have another address in the virtual IP's
/// network. Fails if there is none.
pub(super) fn candidate_interfaces(address: &part::Address) -> Result<Vec<NetworkInterface>, String> {
    let entries = list_entries()?;
    let mut names: Vec<&str> = match &address.interface {
        Some(name) => {
            if !entries.iter().any(|entry| entry.interface_name == *name) {
                return Err(format!(
                    "this host has no interface {name}. Run `ip link` to list its interfaces"
                ));
            }
            vec![name]
        }
        None => {
            let is_in_network = |entry: &&InterfaceAddress| {
                ip_of(entry.address.as_ref()).is_some_and(|ip| is_other_address_in_network(ip, address))
            };
            entries.iter().filter(is_in_network).map(|entry| entry.interface_name.as_str()).collect()
        }
    };
    if names.is_empty() {
        return Err(format!(
            "no interface of this host has an address in the network of {}/{}. Set `interface` next to the address in cluster.toml",
            address.ip, address.prefix_len
        ));
    }
    // The kernel lists the addresses of each interface together.
    names.dedup();
    names.into_iter().map(|name| read_interface(&entries, name, address.prefix_len)).collect()
}

/// Whether `ip` is in the network of the virtual IP, without being the virtual IP itself.
fn is_other_address_in_network(ip: IpAddr, address: &part::Address) -> bool {
    ip != address.ip && in_same_network(ip, address.ip, address.prefix_len)
}

/// Reads an interface again. Finds it by its index if it was renamed, and by its name if it was recreated.
pub(super) fn refresh(previous: &NetworkInterface) -> Option<NetworkInterface> {
    let entries = list_entries().ok()?;
    let index_of = |entry: &InterfaceAddress| Some(entry.address.as_ref()?.as_link_addr()?.ifindex());
    let entry = entries
        .iter()
        .find(|entry| index_of(entry) == Some(previous.index))
        .or_else(|| entries.iter().find(|entry| entry.interface_name == previous.name))?;
    read_interface(&entries, &entry.interface_name, previous.prefix_len).ok()
}

/// Lists the interface's addresses in the virtual IP's network, including the virtual IP if it is present.
/// For IPv4, the kernel uses the first one as the source of outgoing packets.
pub(super) fn addresses_in_network(address: &part::Address, interface: &NetworkInterface) -> Vec<IpAddr> {
    let entries = list_entries().unwrap_or_default();
    let own_entries = entries.iter().filter(|entry| entry.interface_name == interface.name);
    let ips = own_entries.filter_map(|entry| ip_of(entry.address.as_ref()));
    ips.filter(|ip| *ip == address.ip || is_other_address_in_network(*ip, address)).collect()
}

/// Returns a comma-separated list of the interface's networks if the virtual IP lies outside all of them.
pub(super) fn describe_network_mismatch(
    address: &part::Address,
    interface: &NetworkInterface,
) -> Option<String> {
    let entries = list_entries().ok()?;
    let networks =
        entries.iter().filter(|entry| entry.interface_name == interface.name).filter_map(|entry| {
            let ip = ip_of(entry.address.as_ref()).filter(|ip| ip.is_ipv4() == address.ip.is_ipv4())?;
            Some((ip, prefix_len_of(ip_of(entry.netmask.as_ref())?)))
        });
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let networks: Vec<_> = networks.filter(|(ip, _)| *ip != address.ip && !is_link_local(ip)).collect();
    let is_outside = !networks.iter().any(|(ip, prefix_len)| in_same_network(*ip, address.ip, *prefix_len));
    let labels = networks.iter().map(|(ip, prefix_len)| format!("{ip}/{prefix_len}")).collect::<Vec<_>>();
    if is_outside && !labels.is_empty() { Some(labels.join(", ")) } else { None }
}

/// All addresses of this host.
pub(super) fn local_addresses() -> Result<Vec<IpAddr>, String> {
    Ok(list_entries()?.iter().filter_map(|entry| ip_of(entry.address.as_ref())).collect())
}

/// The interface that has this address now.
pub(super) fn find_by_address(ip: IpAddr) -> Result<Option<NetworkInterface>, String> {
    let entries = list_entries()?;
    let Some(entry) = entries.iter().find(|entry| ip_of(entry.address.as_ref()) == Some(ip)) else {
        return Ok(None);
    };
    let mask = ip_of(entry.netmask.as_ref());
    let prefix_len = mask.map_or(max_prefix_len(ip), prefix_len_of);
    read_interface(&entries, &entry.interface_name, prefix_len).map(Some)
}

/// Makes the kernel keep the other IPv4 addresses of a network when the primary one is removed. By default it
/// deletes them too, although they may belong to the host or to other workloads. Returns whether the setting
/// was written.
pub(super) fn enable_promote_secondaries(interface: &NetworkInterface) -> bool {
    let path = format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", interface.name);
    let result = std::fs::write(&path, "1");
    if let Err(error) = &result {
        tracing::warn!(path, %error, "removing a virtual IP may also remove other addresses in this network");
    }
    result.is_ok()
}

fn list_entries() -> Result<Vec<InterfaceAddress>, String> {
    let entries = getifaddrs().map_err(|error| format!("cannot read this host's addresses: {error}"))?;
    let entries = entries.map(|mut entry| {
        // An IPv4 address may have a label such as `eth0:1` in place of the interface name. The kernel
        // assigns such labels when an interface is renamed.
        if let Some(colon) = entry.interface_name.find(':') {
            entry.interface_name.truncate(colon);
        }
        entry
    });
    Ok(entries.collect())
}

fn read_interface(
    entries: &[InterfaceAddress],
    name: &str,
    prefix_len: u8,
) -> Result<NetworkInterface, String> {
    let links = entries.iter().filter(|entry| entry.interface_name == name);
    let link = links.filter_map(|entry| Some((entry.address.as_ref()?.as_link_addr()?, entry.flags))).next();
    let (link, flags) = link.ok_or_else(|| format!("the interface {name} has no index"))?;
    let index = link.ifindex();
    let is_up = flags.contains(InterfaceFlags::IFF_UP);
    let links =
        netlink::list_links().map_err(|error| format!("cannot read the MAC address of {name}: {error}"))?;
    let hardware =
        links.into_iter().find(|link| link.index == index && !link.mac.is_empty()).and_then(|link| {
            let kind = [ETHERNET, INFINIBAND].into_iter().find(|kind| *kind == link.kind)?;
            Some(LinkHardware { kind, mac: link.mac, broadcast: link.broadcast })
        });
    let has_carrier = is_up && flags.contains(InterfaceFlags::IFF_RUNNING);
    Ok(NetworkInterface { name: name.to_owned(), index, hardware, prefix_len, is_up, has_carrier })
}

fn ip_of(address: Option<&SockaddrStorage>) -> Option<IpAddr> {
    let address = address?;
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
}

/// The prefix length of a network that contains only `ip`.
pub(super) fn max_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// The prefix length of a netmask.
fn prefix_len_of(mask: IpAddr) -> u8 {
    let ones = match mask {
        IpAddr::V4(mask) => mask.to_bits().count_ones(),
        IpAddr::V6(mask) => mask.to_bits().count_ones(),
    };
    u8::try_from(ones).unwrap_or(u8::MAX)
}

/// Whether both addresses are in the same network with this prefix length.
fn in_same_network(first: IpAddr, second: IpAddr, prefix_len: u8) -> bool {
    match (first, second) {
        (IpAddr::V4(first), IpAddr::V4(second)) => {
            (first.to_bits() ^ second.to_bits()).leading_zeros() >= u32::from(prefix_len)
        }
        (IpAddr::V6(first), IpAddr::V6(second)) => {
            (first.to_bits() ^ second.to_bits()).leading_zeros() >= u32::from(prefix_len)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_told_apart_by_their_prefix() {
        let in_same_network = |first: &str, second: &str, prefix_len| {
            in_same_network(first.parse().unwrap(), second.parse().unwrap(), prefix_len)
        };
        assert!(
            in_same_network("10.0.0.1", "10.0.0.50", 24) && !in_same_network("10.0.1.1", "10.0.0.50", 24)
        );
        assert!(
            in_same_network("10.0.1.1", "10.0.0.50", 16) && in_same_network("10.0.0.50", "10.0.0.50", 32)
        );
        assert!(in_same_network("fd00::1", "fd00::50", 64) && !in_same_network("fd01::1", "fd00::50", 64));
        assert!(!in_same_network("10.0.0.1", "fd00::1", 1));
        assert_eq!(
            [prefix_len_of("255.255.255.0".parse().unwrap()), prefix_len_of("ffff:ffff::".parse().unwrap())],
            [24, 32]
        );
    }
}
