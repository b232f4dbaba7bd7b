//! Handles the `--site` options of `palisade init`, for a cluster that spans two locations.
//!
//! This module assigns each host to a site. If the sites share no network, it also finds routed addresses for
//! the heartbeats.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::str::FromStr;

use crate::host_facts::HostFacts;
use crate::hosts::{TargetHost, ssh_host_name};
use crate::this_host;

/// The value of `--site NAME=HOST,HOST`.
#[derive(Clone, Debug)]
pub(super) struct SiteOption {
    pub(super) name: String,
    hosts: Vec<String>,
}

impl FromStr for SiteOption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, hosts) = text.split_once('=').unwrap_or_default();
        let hosts: Vec<String> =
            hosts.split(',').map(str::trim).filter(|host| !host.is_empty()).map(str::to_owned).collect();
        if name.is_empty() || hosts.is_empty() {
            return Err("write SITE=HOST,HOST, such as north=a,b".to_owned());
        }
        Ok(Self { name: name.to_owned(), hosts })
    }
}

/// Returns the site of each host, or all errors in the options. Each host is given in two spellings, both of
/// which `--site` accepts: its configured name, and the argument that the operator typed.
pub(super) fn assign_sites(
    site_options: &[SiteOption],
    hosts: &[[&str; 2]],
) -> Result<Vec<Option<String>>, Vec<String>> {
    if site_options.is_empty() {
        return Ok(vec![None; hosts.len()]);
    }
    let refers_to =
        |listed: &str, host: &[&str; 2]| host.iter().any(|name| name.eq_ignore_ascii_case(listed));
    let mut errors = Vec::new();
    if !matches!(site_options, [first, second] if first.name != second.name) {
        errors.push("a cluster has two sites, or none. Give --site exactly twice".to_owned());
    }
    for listed in site_options.iter().flat_map(|site| &site.hosts) {
        if !hosts.iter().any(|host| refers_to(listed, host)) {
            errors.push(format!("--site names {listed}, which is not in the list of hosts"));
        }
    }

    let mut sites = Vec::new();
    for host in hosts {
        let mut matching_sites =
            site_options.iter().filter(|site| site.hosts.iter().any(|listed| refers_to(listed, host)));
        match (matching_sites.next(), matching_sites.next()) {
            (Some(site), None) => sites.push(Some(site.name.clone())),
            _ => errors.push(format!("{} must appear in exactly one --site", host[0])),
        }
    }
    if errors.is_empty() { Ok(sites) } else { Err(errors) }
}

/// Chooses one heartbeat address for each host, for hosts that share no network.
///
/// A remote host gets the address at which ssh reaches it. This host gets its source address for traffic to
/// the other site. The result is empty if any of these addresses is not configured on its host, as happens
/// with NAT.
pub(super) fn routed_links(
    hosts: &[TargetHost],
    facts: &[HostFacts],
    sites: &[Option<String>],
) -> Vec<Vec<Ipv4Addr>> {
    let all_hosts = || hosts.iter().zip(facts).zip(sites);
    let link_address = |host: &TargetHost, facts: &HostFacts, site: &Option<String>| {
        if host.ssh_destination.is_some() {
            return ssh_address(host, facts);
        }
        let ((peer, peer_facts), _) = all_hosts().find(|(_, peer_site)| *peer_site != site)?;
        let peer_address = ssh_address(peer, peer_facts)?;
        find_own_address(facts, this_host::source_address_for(peer_address.into()).ok()?)
    };

    let mut links = Vec::new();
    for ((host, facts), site) in all_hosts() {
        let Some(address) = link_address(host, facts, site) else { return Vec::new() };
        links.push(vec![address]);
    }
    links
}

/// Returns the address at which ssh reaches a remote host, if that address is configured on the host.
fn ssh_address(host: &TargetHost, facts: &HostFacts) -> Option<Ipv4Addr> {
    let name = ssh_host_name(host.ssh_destination.as_deref()?);
    (name.as_str(), 0).to_socket_addrs().ok()?.find_map(|address| find_own_address(facts, address.ip()))
}

/// Returns `address` as an IPv4 address if it is configured on the host that reported `facts`.
fn find_own_address(facts: &HostFacts, address: IpAddr) -> Option<Ipv4Addr> {
    facts.addresses.iter().map(|(own, _)| *own).find(|own| address == *own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routed_links_use_the_ssh_addresses() {
        let host = |destination: Option<&str>| TargetHost {
            name: String::new(),
            ssh_destination: destination.map(str::to_owned),
        };
        let local = [127, 0, 0, 1].into();
        let remote = [127, 0, 0, 2].into();
        let unrelated = [192, 0, 2, 1].into();
        let facts = |addresses: &[Ipv4Addr]| HostFacts {
            addresses: addresses.iter().map(|ip| (*ip, *ip)).collect(),
            ..HostFacts::default()
        };
        let hosts = [host(None), host(Some("127.0.0.2"))];
        let sites = ["north", "south"].map(|site| Some(site.to_owned()));
        assert_eq!(
            routed_links(&hosts, &[facts(&[unrelated, local]), facts(&[unrelated, remote])], &sites),
            [[local], [remote]]
        );
        // The remote host is behind NAT.
        assert!(routed_links(&hosts, &[facts(&[local]), facts(&[unrelated])], &sites).is_empty());
    }

    #[test]
    fn each_host_must_be_in_exactly_one_of_two_sites() {
        let hosts = [["a", "a"], ["b", "root@b.example.org"], ["c", "10.2.0.1"]];
        for (arguments, expected) in [
            ("", Ok("- - -")),
            ("north=a,B south=10.2.0.1", Ok("north north south")),
            ("north=a,b,c", Err("two sites, or none")),
            ("north=a,b north=c", Err("two sites, or none")),
            ("north=a south=c", Err("b must appear in exactly one")),
            ("north=a,b south=b,c", Err("b must appear in exactly one")),
            ("north=a,b south=c,d", Err("names d, which is not")),
        ] {
            let site_options: Vec<SiteOption> =
                arguments.split_whitespace().map(|site| site.parse().unwrap()).collect();
            match (assign_sites(&site_options, &hosts), expected) {
                (Ok(sites), Ok(expected)) => {
                    assert_eq!(
                        sites.iter().map(|site| site.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(" "),
                        expected
                    );
                }
                (Err(errors), Err(expected)) => assert!(errors.concat().contains(expected), "{errors:?}"),
                (found, _) => panic!("{arguments}: {found:?}"),
            }
        }
        assert!(["north", "north=", "=a"].iter().all(|arguments| arguments.parse::<SiteOption>().is_err()));
    }
}
