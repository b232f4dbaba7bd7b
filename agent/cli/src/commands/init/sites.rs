//! The two sites of a new cluster: which host stands where, and the addresses by which hosts in different networks reach each other.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::str::FromStr;

use crate::host_facts::HostFacts;
use crate::hosts::{TargetHost, ssh_host_name};
use crate::this_host;

/// `--site NAME=HOST,HOST`.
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

/// The site of each host, or all that is wrong. Each host comes with its name, and as it was typed.
pub(super) fn assign_sites(
    given: &[SiteOption],
    hosts: &[[&str; 2]],
) -> Result<Vec<Option<String>>, Vec<String>> {
    if given.is_empty() {
        return Ok(vec![None; hosts.len()]);
    }
    let is_it = |written: &str, host: &[&str; 2]| host.iter().any(|name| name.eq_ignore_ascii_case(written));
    let mut wrong = Vec::new();
    if !matches!(given, [one, other] if one.name != other.name) {
        wrong.push("a cluster has two sites, or none. Write --site once for each of the two".to_owned());
    }
    for written in given.iter().flat_map(|site| &site.hosts) {
        if !hosts.iter().any(|host| is_it(written, host)) {
            wrong.push(format!("--site names {written}, which is not in the list of hosts"));
        }
    }
    let mut sites = Vec::new();
    for host in hosts {
        let mut its = given.iter().filter(|site| site.hosts.iter().any(|written| is_it(written, host)));
        match (its.next(), its.next()) {
            (Some(site), None) => sites.push(Some(site.name.clone())),
            _ => wrong.push(format!("name {} in exactly one --site", host[0])),
        }
    }
    if wrong.is_empty() { Ok(sites) } else { Err(wrong) }
}

/// One link for each host, if the hosts share no network: the address at which ssh reaches it. For this host, it is the address from which
/// it reaches the other site. Empty: ssh reaches a host by an address that is not its own.
pub(super) fn routed_links(
    hosts: &[TargetHost],
    seen: &[HostFacts],
    sites: &[Option<String>],
) -> Vec<Vec<Ipv4Addr>> {
    let own_of = |facts: &HostFacts, address: IpAddr| {
        facts.addresses.iter().map(|(own, _)| *own).find(|own| address == *own)
    };
    let reached = |host: &TargetHost, facts: &HostFacts| {
        let name = ssh_host_name(host.ssh_destination.as_deref()?);
        (name.as_str(), 0).to_socket_addrs().ok()?.find_map(|address| own_of(facts, address.ip()))
    };
    let all = || hosts.iter().zip(seen).zip(sites);
    let link = |((host, facts), site): ((&TargetHost, &HostFacts), &Option<String>)| {
        if host.ssh_destination.is_some() {
            return reached(host, facts);
        }
        let far =
            all().find(|(_, other)| *other != site).and_then(|((host, facts), _)| reached(host, facts))?;
        own_of(facts, this_host::source_address_for(far.into()).ok()?)
    };
    all().map(|host| link(host).map(|address| vec![address])).collect::<Option<_>>().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_in_two_networks_get_the_addresses_at_which_they_are_reached() {
        let host =
            |at: Option<&str>| TargetHost { name: String::new(), ssh_destination: at.map(str::to_owned) };
        let (own, far, other) = ([127, 0, 0, 1].into(), [127, 0, 0, 2].into(), [192, 0, 2, 1].into());
        let facts = |all: &[Ipv4Addr]| HostFacts {
            addresses: all.iter().map(|ip| (*ip, *ip)).collect(),
            ..HostFacts::default()
        };
        let (hosts, sites) =
            ([host(None), host(Some("127.0.0.2"))], ["north", "south"].map(|site| Some(site.to_owned())));
        assert_eq!(
            routed_links(&hosts, &[facts(&[other, own]), facts(&[other, far])], &sites),
            [[own], [far]]
        );
        // The other host is behind a translation of addresses.
        assert!(routed_links(&hosts, &[facts(&[own]), facts(&[other])], &sites).is_empty());
    }

    #[test]
    fn each_host_stands_at_one_of_two_sites() {
        let hosts = [["a", "a"], ["b", "root@b.example.org"], ["c", "10.2.0.1"]];
        for (typed, expected) in [
            ("", Ok("- - -")),
            ("north=a,B south=10.2.0.1", Ok("north north south")),
            ("north=a,b,c", Err("two sites, or none")),
            ("north=a,b north=c", Err("two sites, or none")),
            ("north=a south=c", Err("name b in exactly one")),
            ("north=a,b south=b,c", Err("name b in exactly one")),
            ("north=a,b south=c,d", Err("names d, which is not")),
        ] {
            let given: Vec<SiteOption> = typed.split_whitespace().map(|site| site.parse().unwrap()).collect();
            match (assign_sites(&given, &hosts), expected) {
                (Ok(sites), Ok(expected)) => {
                    assert_eq!(
                        sites.iter().map(|site| site.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(" "),
                        expected
                    );
                }
                (Err(wrong), Err(expected)) => assert!(wrong.concat().contains(expected), "{wrong:?}"),
                (found, _) => panic!("{typed}: {found:?}"),
            }
        }
        assert!(["north", "north=", "=a"].iter().all(|typed| typed.parse::<SiteOption>().is_err()));
    }
}
