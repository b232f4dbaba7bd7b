//! Parses the host names and addresses that an operator gives on the command line.

use std::net::IpAddr;

use crate::command::CommandError;
use crate::host_facts::HostFacts;
use crate::hosts::TargetHost;
use crate::this_host;

/// Parses a host name or an IP address, optionally preceded by `USER@`, and recognises the local host.
pub(crate) fn parse_host(argument: &str) -> Result<TargetHost, CommandError> {
    let target = argument.rsplit_once('@').map_or(argument, |(_, target)| target);
    let local_name = this_host::host_name()?;
    let (is_local, name) = match target.parse::<IpAddr>() {
        Ok(address) => {
            (this_host::addresses_with_networks()?.iter().any(|(local, _)| *local == address), target)
        }
        Err(_) if short_name(target).eq_ignore_ascii_case(&local_name) => (true, local_name.as_str()),
        Err(_) => (false, short_name(target)),
    };
    let ssh_destination = if is_local { None } else { Some(argument.to_owned()) };
    Ok(TargetHost { name: name.to_owned(), ssh_destination })
}

/// Strips the domain from a host name. An IP address is returned unchanged.
pub(crate) fn short_name(target: &str) -> &str {
    if target.parse::<IpAddr>().is_ok() {
        return target;
    }
    target.split('.').next().unwrap_or(target)
}

/// Returns the name to write into the configuration. That is the name that the operator gave, or the host's
/// own name if the operator gave an address.
pub(crate) fn configured_name(host: &TargetHost, facts: &HostFacts) -> String {
    if host.name.parse::<IpAddr>().is_ok() { facts.name.clone() } else { host.name.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_argument_yields_short_name_and_ssh_destination() {
        let local_name = this_host::host_name().unwrap();
        for (argument, name, ssh_destination) in [
            ("b-1.example.org", "b-1", Some("b-1.example.org")),
            ("admin@b-1", "b-1", Some("admin@b-1")),
            ("root@b-1", "b-1", Some("root@b-1")),
            ("root@192.0.2.1", "192.0.2.1", Some("root@192.0.2.1")),
            (local_name.as_str(), local_name.as_str(), None),
        ] {
            let host = parse_host(argument).unwrap();
            assert_eq!(
                (host.name.as_str(), host.ssh_destination.as_deref()),
                (name, ssh_destination),
                "{argument}"
            );
        }
    }
}
