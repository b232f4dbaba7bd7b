//! This host's interfaces and their addresses, as the kernel tells them.

use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use palisade_config::part;

use super::netlink;
use super::packet::{ETHERNET, INFINIBAND, LinkHardware};

/// An interface with an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NetworkInterface {
    pub(super) name: String,
    pub(super) index: usize,
    /// `None`: its network has no MAC addresses, so no machine there asks for them.
    pub(super) hardware: Option<LinkHardware>,
    /// Of the address.
    pub(super) prefix_len: u8,
    pub(super) is_up: bool,
    /// Whether it is up and has a carrier.
    pub(super) has_carrier: bool,
}

/// Where a workload's address belongs: the interface that is configured, or one with another address of the network. One that works comes first.
pub(super) fn choose_interface(address: &part::Address) -> Result<NetworkInterface, String> {
    let found = candidate_interfaces(address)?;
    let names: Vec<String> = found.iter().map(|one| one.name.clone()).collect();
    found.into_iter().find(|one| one.has_carrier).ok_or_else(|| {
        let (are, name) = match names.as_slice() {
            [name] => (format!("interface {name} is down or has"), name.as_str()),
            _ => (format!("interfaces {} are down or have", names.join(" and ")), "NAME"),
        };
        format!("the {are} no carrier. Check the cable and the switch port, or run `ip link set {name} up`")
    })
}

/// All interfaces where the address could be; at least one.
pub(super) fn candidate_interfaces(address: &part::Address) -> Result<Vec<NetworkInterface>, String> {
    let all = all()?;
    let mut names: Vec<&str> = match &address.interface {
        Some(name) => {
            if !all.iter().any(|one| one.interface_name == *name) {
                return Err(format!(
                    "this host has no interface {name}. `ip link` shows the names of its interfaces"
                ));
            }
            vec![name]
        }
        None => {
            let same = |one: &&InterfaceAddress| {
                ip_of(one.address.as_ref()).is_some_and(|ip| is_beside(ip, address))
            };
            all.iter().filter(same).map(|one| one.interface_name.as_str()).collect()
        }
    };
    if names.is_empty() {
        return Err(format!(
            "no interface of this host has an address in the network of {}/{}. Write `interface` beside the address in cluster.toml",
            address.ip, address.prefix_len
        ));
    }
    // The kernel lists the addresses of each interface together.
    names.dedup();
    names.into_iter().map(|name| described(&all, name, address.prefix_len)).collect()
}

/// Whether it is another address of the same network.
fn is_beside(ip: IpAddr, address: &part::Address) -> bool {
    ip != address.ip && shares(ip, address.ip, address.prefix_len)
}

/// The interface as it is now, also if it was renamed or created anew.
pub(super) fn refresh(before: &NetworkInterface) -> Option<NetworkInterface> {
    let all = all().ok()?;
    let link =
        |one: &&InterfaceAddress| one.address.as_ref().is_some_and(|link| link.as_link_addr().is_some());
    let index = |one: &InterfaceAddress| Some(one.address.as_ref()?.as_link_addr()?.ifindex());
    let same = all.iter().filter(link).find(|one| index(one) == Some(before.index));
    let same = same.or_else(|| all.iter().find(|one| one.interface_name == before.name))?;
    described(&all, &same.interface_name, before.prefix_len).ok()
}

/// The addresses of the network on this interface, this one too if it is there. Of IPv4, the first one is the source of what the host sends.
pub(super) fn addresses_in_network(address: &part::Address, at: &NetworkInterface) -> Vec<IpAddr> {
    let all = all().unwrap_or_default();
    let here = all.iter().filter(|one| one.interface_name == at.name);
    let ips = here.filter_map(|one| ip_of(one.address.as_ref()));
    ips.filter(|ip| *ip == address.ip || is_beside(*ip, address)).collect()
}

/// The networks that the interface is in by its other addresses, if the address belongs to none of them.
pub(super) fn describe_network_mismatch(address: &part::Address, at: &NetworkInterface) -> Option<String> {
    let all = all().ok()?;
    let here = all.iter().filter(|one| one.interface_name == at.name).filter_map(|one| {
        let ip = ip_of(one.address.as_ref()).filter(|ip| ip.is_ipv4() == address.ip.is_ipv4())?;
        Some((ip, ones(ip_of(one.netmask.as_ref())?)))
    });
    let is_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let here: Vec<_> = here.filter(|(ip, _)| *ip != address.ip && !is_local(ip)).collect();
    let is_outside = !here.iter().any(|(ip, prefix)| shares(*ip, address.ip, *prefix));
    let named = here.iter().map(|(ip, prefix)| format!("{ip}/{prefix}")).collect::<Vec<_>>();
    (is_outside && !named.is_empty()).then(|| named.join(", "))
}

/// All addresses of this host.
pub(super) fn local_addresses() -> Result<Vec<IpAddr>, String> {
    Ok(all()?.iter().filter_map(|one| ip_of(one.address.as_ref())).collect())
}

/// The interface that has this address now.
pub(super) fn find_by_address(ip: IpAddr) -> Result<Option<NetworkInterface>, String> {
    let all = all()?;
    let Some(found) = all.iter().find(|one| ip_of(one.address.as_ref()) == Some(ip)) else { return Ok(None) };
    let mask = ip_of(found.netmask.as_ref());
    let prefix = mask.map_or(if ip.is_ipv4() { 32 } else { 128 }, ones);
    described(&all, &found.interface_name, prefix).map(Some)
}

/// Linux deletes the other IPv4 addresses of a network together with the one that was added first, unless it is told to keep them. They may
/// belong to other workloads, or to the host. Says whether they stay.
pub(super) fn enable_promote_secondaries(at: &NetworkInterface) -> bool {
    let path = format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", at.name);
    let written = std::fs::write(&path, "1");
    if let Err(error) = &written {
        tracing::warn!(path, %error, "other addresses of this network may be removed together with the address of a workload");
    }
    written.is_ok()
}

fn all() -> Result<Vec<InterfaceAddress>, String> {
    let all = getifaddrs().map_err(|error| format!("cannot read this host's addresses: {error}"))?;
    let named = all.map(|mut one| {
        // An IPv4 address may have a label instead, such as `eth0:1`. The kernel gives one when an interface is renamed.
        one.interface_name.truncate(one.interface_name.find(':').unwrap_or(one.interface_name.len()));
        one
    });
    Ok(named.collect())
}

fn described(all: &[InterfaceAddress], name: &str, prefix: u8) -> Result<NetworkInterface, String> {
    let links = all.iter().filter(|one| one.interface_name == name);
    let link = links.filter_map(|one| Some((one.address.as_ref()?.as_link_addr()?, one.flags))).next();
    let (link, flags) = link.ok_or_else(|| format!("the interface {name} has no index"))?;
    let (index, is_up) = (link.ifindex(), flags.contains(InterfaceFlags::IFF_UP));
    let links =
        netlink::list_links().map_err(|error| format!("cannot read the MAC address of {name}: {error}"))?;
    let hardware =
        links.into_iter().find(|link| link.index == index && !link.mac.is_empty()).and_then(|link| {
            let kind = [ETHERNET, INFINIBAND].into_iter().find(|kind| *kind == link.kind)?;
            Some(LinkHardware { kind, mac: link.mac, broadcast: link.broadcast })
        });
    let is_connected = is_up && flags.contains(InterfaceFlags::IFF_RUNNING);
    Ok(NetworkInterface {
        name: name.to_owned(),
        index,
        hardware,
        prefix_len: prefix,
        is_up,
        has_carrier: is_connected,
    })
}

fn ip_of(address: Option<&SockaddrStorage>) -> Option<IpAddr> {
    let address = address?;
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
}

/// A netmask's length.
fn ones(mask: IpAddr) -> u8 {
    let ones = match mask {
        IpAddr::V4(mask) => mask.to_bits().count_ones(),
        IpAddr::V6(mask) => mask.to_bits().count_ones(),
    };
    u8::try_from(ones).unwrap_or(u8::MAX)
}

/// Whether both are in one network of this prefix length.
fn shares(one: IpAddr, other: IpAddr, prefix: u8) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= u32::from(prefix)
        }
        (IpAddr::V6(one), IpAddr::V6(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= u32::from(prefix)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_told_apart_by_their_prefix() {
        let shares =
            |one: &str, other: &str, prefix| shares(one.parse().unwrap(), other.parse().unwrap(), prefix);
        assert!(shares("10.0.0.1", "10.0.0.50", 24) && !shares("10.0.1.1", "10.0.0.50", 24));
        assert!(shares("10.0.1.1", "10.0.0.50", 16) && shares("10.0.0.50", "10.0.0.50", 32));
        assert!(shares("fd00::1", "fd00::50", 64) && !shares("fd01::1", "fd00::50", 64));
        assert!(!shares("10.0.0.1", "fd00::1", 1));
        assert_eq!([ones("255.255.255.0".parse().unwrap()), ones("ffff:ffff::".parse().unwrap())], [24, 32]);
    }
}
