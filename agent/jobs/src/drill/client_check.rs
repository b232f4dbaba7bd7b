//! Chooses the requests by which a drill's clients test a workload.
//!
//! The requests are derived from the workload's `target` and health checks, so that a drill usually needs no
//! settings of its own.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use palisade_config::{ProbeKind, Workload};
use serde::{Deserialize, Serialize};

/// The request that one client repeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClientCheck {
    Network(ServiceEndpoint),
    /// Runs the administrator's program, which has to exit successfully.
    Program(Vec<String>),
    /// Asks the agent on the workload's host whether the named workload passes its health checks.
    #[serde(rename = "Check")]
    WorkloadChecks(String),
}

impl ClientCheck {
    /// Returns the checks that must all pass for the workload to count as recovered. The list is empty if no
    /// client can reach the workload.
    pub(super) fn for_workload(workload: &Workload) -> Vec<Self> {
        if let Some(program) = &workload.recovery_target.client_program {
            return vec![Self::Program(program.clone())];
        }
        let Some(service) = ServiceEndpoint::for_workload(workload) else { return Vec::new() };

        // A server may accept connections long before it works, so a plain TCP connection is not enough if
        // the workload has a better check.
        let has_better_check = service.http_path.is_none()
            && workload.checks().any(|check| !matches!(check.probe.kind, ProbeKind::Tcp(_)));
        let mut checks = vec![Self::Network(service)];
        if has_better_check {
            checks.push(Self::WorkloadChecks(workload.name.clone()));
        }
        checks
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let Self::Network(service) = self else { return Vec::new() };
        service.addresses.iter().map(SocketAddr::ip).collect()
    }
}

impl fmt::Display for ClientCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(service) => service.fmt(f),
            Self::Program(argv) => write!(f, "the program {}", argv.first().map_or("", String::as_str)),
            Self::WorkloadChecks(_) => f.write_str("the result of its `check`"),
        }
    }
}

pub(super) fn describe<'a>(checks: impl Iterator<Item = &'a ClientCheck>) -> String {
    checks.map(ClientCheck::to_string).collect::<Vec<_>>().join(" and ")
}

/// Where clients reach a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceEndpoint {
    /// The service has several addresses if each site has its own. An answer from any address counts.
    pub(super) addresses: Vec<SocketAddr>,
    /// The path of an HTTP request. With `None`, an accepted TCP connection counts as an answer.
    #[serde(rename = "path")]
    pub(super) http_path: Option<String>,
}

impl ServiceEndpoint {
    /// Chooses the endpoint of a workload. Prefers the `client` address in the workload's `target`, with the
    /// path of an HTTP check on the same port. Otherwise uses the first network check that a client can
    /// reach.
    fn for_workload(workload: &Workload) -> Option<Self> {
        let mut candidates = network_checks(workload);
        if let Some(client_address) = workload.recovery_target.client_address {
            let on_same_port =
                candidates.iter().filter(|(address, _)| address.port() == client_address.port());
            let http_path = on_same_port.filter_map(|(_, path)| path.clone()).next();
            candidates.insert(0, (client_address, http_path));
        }

        for (address, http_path) in candidates {
            let ips = ips_after_failover(workload, address.ip());
            if !ips.is_empty() {
                let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, address.port())).collect();
                return Some(Self { addresses, http_path });
            }
        }
        None
    }
}

/// Returns the address and the HTTP path of each health check that uses TCP or unencrypted HTTP.
fn network_checks(workload: &Workload) -> Vec<(SocketAddr, Option<String>)> {
    let mut endpoints = Vec::new();
    for check in workload.checks() {
        if let ProbeKind::Http(http) = &check.probe.kind
            && let Some(address) = http.plain_address()
        {
            endpoints.push((address, Some(http.path.clone())));
        } else if let ProbeKind::Tcp(tcp) = &check.probe.kind {
            endpoints.push((tcp.address, None));
        }
    }
    endpoints
}

/// Returns the addresses at which a service that is configured at `ip` can be reached, on whichever host it
/// runs. A loopback address is replaced by the workload's virtual IPs, and the virtual IP of one site by
/// those of all sites.
fn ips_after_failover(workload: &Workload, ip: IpAddr) -> Vec<IpAddr> {
    let virtual_ips = || workload.addresses_at_all_sites();
    if ip.is_loopback()
        && let Some((shared_ip, _)) = virtual_ips().find(|(_, site)| site.is_none())
    {
        return vec![shared_ip];
    }
    let site_ips: Vec<IpAddr> = virtual_ips().filter(|(_, site)| site.is_some()).map(|(ip, _)| ip).collect();
    if ip.is_loopback() || site_ips.contains(&ip) { site_ips } else { vec![ip] }
}

impl fmt::Display for ServiceEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" or ");
        match &self.http_path {
            Some(path) => write!(f, "GET {path} at {addresses}"),
            None => write!(f, "a TCP connection to {addresses}"),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use palisade_config::Cluster;

    use super::*;

    /// Returns a workload whose hosts are at two sites.
    pub(in crate::drill) fn workload(settings: &str) -> Workload {
        let mut text =
            "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\npreferred_site = \"north\"\n"
                .to_owned();
        text += "[witness]\nbroker = \"mqtt://10.0.3.1:1883\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";
        for (id, (name, site)) in [("a", "north"), ("b", "south")].iter().enumerate() {
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nsite = \"{site}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\nlinks = [\"10.0.0.1{id}:1\"]\n"
            );
        }
        let parts =
            r#"{ site = "north", address = "10.0.1.5/24" }, { site = "south", address = "10.0.2.5/24" }"#;
        text += &format!(
            "[[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\", \"b\"]\nparts = [ {{ systemd = \"web.service\" }}, {parts} ]\n{settings}"
        );
        Cluster::parse(&text, "test").unwrap().workloads.remove(0)
    }

    #[test]
    fn client_uses_the_health_check_at_the_address_of_each_site() {
        let check = r#"check = { http = "http://127.0.0.1:8080/well" }"#;
        for (target, expected) in [
            ("", "GET /well at 10.0.1.5:8080 or 10.0.2.5:8080"),
            (r#"client = "10.0.9.9:8080""#, "GET /well at 10.0.9.9:8080"),
            (
                r#"client = "10.0.2.5:443""#,
                "a TCP connection to 10.0.1.5:443 or 10.0.2.5:443 and the result of its `check`",
            ),
            (r#"program = ["/bin/buy", "socks"]"#, "the program /bin/buy"),
        ] {
            let checks = ClientCheck::for_workload(&workload(&format!("{check}\ntarget = {{ {target} }}")));
            assert_eq!(describe(checks.iter()), expected);
        }
    }
}
