//! Reports how a configuration applies to the machine on which it is checked: which of the configured hosts
//! this machine is, which devices can fence it, and which network interfaces its heartbeat links use.

use std::net::{IpAddr, SocketAddr};

use nix::ifaddrs::getifaddrs;
use palisade_agent::identity;
use palisade_config::{Cluster, Host};

#[derive(Default)]
pub(super) struct LocalHostReport {
    /// Informational lines for the operator.
    pub(super) lines: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Returns the report for this machine, which is empty if the machine is not a host of the cluster.
pub(super) fn report(cluster: &Cluster) -> LocalHostReport {
    let Some(local_host) = identity::find_local_host(cluster) else { return LocalHostReport::default() };
    let interfaces: Vec<(String, IpAddr)> =
        getifaddrs().into_iter().flatten().filter_map(name_and_ip).collect();
    report_for_host(cluster, local_host, &interfaces)
}

/// Returns the interface's name and IP address, or `None` for an address of another family.
fn name_and_ip(interface: nix::ifaddrs::InterfaceAddress) -> Option<(String, IpAddr)> {
    let address = interface.address.as_ref()?;
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
    let address = ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?;
    Some((interface.interface_name, address))
}

fn report_for_host(cluster: &Cluster, host: &Host, interfaces: &[(String, IpAddr)]) -> LocalHostReport {
    let devices: Vec<String> =
        cluster.devices_of(host.id).map(|device| format!("`{}`", device.name)).collect();
    let devices = if devices.is_empty() { "no device".to_owned() } else { devices.join(", ") };
    let mut lines = vec![format!("this host is `{}`, and {devices} can fence it", host.name)];
    let mut warnings = Vec::new();
    for link in &host.link_addresses {
        match find_interface(link, interfaces) {
            Some(name) => lines.push(format!("link {link} uses interface {name}")),
            None => warnings.push(format!(
                "link {link} cannot be used, because no interface of this host has the address {}. Add the address, or correct `links`",
                link.ip()
            )),
        }
    }
    LocalHostReport { lines, warnings }
}

fn find_interface<'a>(link: &SocketAddr, interfaces: &'a [(String, IpAddr)]) -> Option<&'a str> {
    let (name, _) = interfaces.iter().find(|(_, address)| *address == link.ip())?;
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_lists_the_fence_devices_and_the_interface_of_each_link() {
        let text = r#"
[cluster]
name = "x"
keys = [ { id = 1, file = "/k" } ]
[[host]]
id = 0
name = "a"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3130"
links = ["10.77.1.1:7411", "[fd00::1]:7411", "10.77.2.1:7411"]
[[host]]
id = 1
name = "b"
machine = "4c4c4544-0051-3510-8052-b4c04f4d3131"
links = ["10.77.1.2:7411", "[fd00::2]:7411", "10.77.2.2:7411"]
[[device]]
name = "bmc-a"
kind = "ipmi"
fences = "a"
address = "10.0.1.1:623"
user = "u"
password = { file = "/p" }
guid = "a123456789abcdefa123456789abcd01"
"#;
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}"));
        let interfaces = [("eth0", "10.77.1.1"), ("eth1", "fd00::1"), ("eth1", "10.77.1.2")]
            .map(|(name, address)| (name.to_owned(), address.parse().unwrap()));
        let report_for =
            |name: &str| report_for_host(&cluster, cluster.host_named(name).unwrap(), &interfaces);
        let LocalHostReport { lines, warnings } = report_for("a");
        assert_eq!(
            lines,
            [
                "this host is `a`, and `bmc-a` can fence it",
                "link 10.77.1.1:7411 uses interface eth0",
                "link [fd00::1]:7411 uses interface eth1",
            ]
        );
        assert_eq!(
            warnings,
            [
                "link 10.77.2.1:7411 cannot be used, because no interface of this host has the address 10.77.2.1. Add the address, or correct `links`"
            ]
        );
        assert_eq!(report_for("b").lines[0], "this host is `b`, and no device can fence it");
    }
}
