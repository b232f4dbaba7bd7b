//! What the clients of a drill ask a workload.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use palisade_config::{ProbeKind, Workload};
use serde::{Deserialize, Serialize};

/// What one client asks again and again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClientCheck {
    Network(ServiceEndpoint),
    /// The administrator's program, which has to succeed.
    Program(Vec<String>),
    /// Whether the workload of this name passes its checks on its host.
    #[serde(rename = "Check")]
    WorkloadChecks(String),
}

impl ClientCheck {
    /// The workload is back when all of them have an answer. Empty: no client can reach it.
    pub(super) fn for_workload(workload: &Workload) -> Vec<Self> {
        if let Some(program) = &workload.recovery_target.client_program {
            return vec![Self::Program(program.clone())];
        }
        let Some(service) = ServiceEndpoint::of(workload) else { return Vec::new() };
        // A server may accept connections long before it works.
        let says_more = service.http_path.is_none()
            && workload.checks().any(|check| !matches!(check.probe.kind, ProbeKind::Tcp(_)));
        [Self::Network(service)]
            .into_iter()
            .chain(says_more.then(|| Self::WorkloadChecks(workload.name.clone())))
            .collect()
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
            Self::Program(words) => write!(f, "the program {}", words.first().map_or("", String::as_str)),
            Self::WorkloadChecks(_) => f.write_str("the result of its `check`"),
        }
    }
}

/// The questions of one workload in words.
pub(super) fn describe<'a>(questions: impl Iterator<Item = &'a ClientCheck>) -> String {
    questions.map(ClientCheck::to_string).collect::<Vec<_>>().join(" and ")
}

/// Where clients reach a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceEndpoint {
    /// More than one if each site has its own. An answer at any of them counts.
    pub(super) addresses: Vec<SocketAddr>,
    /// For HTTP. Without it, an accepted connection is the answer.
    #[serde(rename = "path")]
    pub(super) http_path: Option<String>,
}

impl ServiceEndpoint {
    /// Its `check`, which is asked at the `client` of its `target` if that has the same port. A check on the host itself is asked at the
    /// workload's address.
    fn of(workload: &Workload) -> Option<Self> {
        let checks = || {
            workload.checks().filter_map(|check| {
                if let ProbeKind::Http(http) = &check.probe.kind {
                    Some((http.plain_address()?, Some(http.path.clone())))
                } else if let ProbeKind::Tcp(tcp) = &check.probe.kind {
                    Some((tcp.address, None))
                } else {
                    None
                }
            })
        };
        let path_at =
            |port| checks().filter(|(address, _)| address.port() == port).find_map(|(_, path)| path);
        let own = workload.recovery_target.client_address.map(|address| (address, path_at(address.port())));
        let mut services = own.into_iter().chain(checks()).map(|(address, path)| {
            let ips = followed(workload, address.ip());
            Self {
                addresses: ips.into_iter().map(|ip| SocketAddr::new(ip, address.port())).collect(),
                http_path: path,
            }
        });
        services.find(|service| !service.addresses.is_empty())
    }
}

/// The addresses at which a workload that is asked at `ip` can be, on any of its hosts.
fn followed(workload: &Workload, ip: IpAddr) -> Vec<IpAddr> {
    let all = || workload.addresses_at_all_sites();
    let of_sites = || all().filter(|(_, site)| site.is_some()).map(|(ip, _)| ip);
    match all().find(|(_, site)| site.is_none()) {
        Some((everywhere, _)) if ip.is_loopback() => vec![everywhere],
        _ if ip.is_loopback() || of_sites().any(|other| other == ip) => of_sites().collect(),
        _ => vec![ip],
    }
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

    /// Its hosts are at two sites.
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
    fn a_client_asks_the_real_check_wherever_the_workload_can_be() {
        let check = r#"check = { http = "http://127.0.0.1:8080/well" }"#;
        for (target, asked) in [
            ("", "GET /well at 10.0.1.5:8080 or 10.0.2.5:8080"),
            (r#"client = "10.0.9.9:8080""#, "GET /well at 10.0.9.9:8080"),
            (
                r#"client = "10.0.2.5:443""#,
                "a TCP connection to 10.0.1.5:443 or 10.0.2.5:443 and the result of its `check`",
            ),
            (r#"program = ["/bin/buy", "socks"]"#, "the program /bin/buy"),
        ] {
            let questions =
                ClientCheck::for_workload(&workload(&format!("{check}\ntarget = {{ {target} }}")));
            assert_eq!(describe(questions.iter()), asked);
        }
    }
}
