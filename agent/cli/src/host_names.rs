//! Turns the host names and addresses that an operator types into hosts and their names in the configuration.

use std::net::IpAddr;

use crate::command::CommandError;
use crate::host_facts::HostFacts;
use crate::hosts::TargetHost;
use crate::this_host;

/// A host as it was typed: a name or an address, with or without `USER@`.
pub(crate) fn parse_host(typed: &str) -> Result<TargetHost, CommandError> {
    let target = typed.rsplit_once('@').map_or(typed, |(_, target)| target);
    let own = this_host::host_name()?;
    let (is_own, name) = match target.parse::<IpAddr>() {
        Ok(address) => (this_host::addresses_with_networks()?.iter().any(|(own, _)| *own == address), target),
        // Upper and lower case make no difference in the names of hosts.
        Err(_) if short_name(target).eq_ignore_ascii_case(&own) => (true, own.as_str()),
        Err(_) => (false, short_name(target)),
    };
    Ok(TargetHost { name: name.to_owned(), ssh_destination: (!is_own).then(|| typed.to_owned()) })
}

/// A name without its domain; an address as it is.
pub(crate) fn short_name(target: &str) -> &str {
    let is_address = target.parse::<IpAddr>().is_ok();
    target.split('.').next().filter(|_| !is_address).unwrap_or(target)
}

/// The name of a host in the configuration: as it was typed, unless that was an address.
pub(crate) fn configured_name(host: &TargetHost, seen: &HostFacts) -> String {
    if host.name.parse::<IpAddr>().is_ok() { seen.name.clone() } else { host.name.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_called_as_it_was_typed() {
        let own = this_host::host_name().unwrap();
        for (typed, name, at) in [
            ("b-1.example.org", "b-1", Some("b-1.example.org")),
            ("admin@b-1", "b-1", Some("admin@b-1")),
            ("root@b-1", "b-1", Some("root@b-1")),
            ("root@192.0.2.1", "192.0.2.1", Some("root@192.0.2.1")),
            (own.as_str(), own.as_str(), None),
        ] {
            let host = parse_host(typed).unwrap();
            assert_eq!((host.name.as_str(), host.ssh_destination.as_deref()), (name, at), "{typed}");
        }
    }
}
