//! The checks of a workload, and which of its parts restart when one fails.

use std::net::{IpAddr, SocketAddr};

use palisade_proto::Duration;

use super::Workload;
use crate::part::{Part, PartKind};
use crate::probe::{HttpServer, Probe, ProbeKind};

/// The time for a first answer where only the unit limits the start: systemd's own default.
const BY_ITS_UNIT: Duration = Duration::secs(90);
/// The time in which a service that hangs has to stop, unless it has a `stop_timeout`. Docker and Podman give a container as long.
const HUNG_STOP: Duration = Duration::secs(10);
/// The time in which a virtual machine that hangs has to stop. Only one of its services may hang, while the others need their time.
const HUNG_SHUTDOWN: Duration = Duration::secs(60);
/// These resource agents give a service its storage or its address, and answer no client themselves.
const PASSIVE_AGENTS: [&str; 3] = ["Filesystem", "LVM-activate", "IPaddr2"];

/// The check whether a workload, or one of its parts, answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadCheck<'a> {
    /// The probe, which says what is tested and how often.
    pub probe: &'a Probe,
    /// The place of the first part that starts again if the check fails.
    pub first_part_to_restart: usize,
    /// After a start there may be no answer for so long.
    pub startup_grace: Duration,
}

impl Workload {
    /// The checks whether it answers.
    pub fn checks(&self) -> impl Iterator<Item = WorkloadCheck<'_>> {
        let within = |part: &Part| part.start_timeout.unwrap_or(BY_ITS_UNIT);
        let longest = self.parts.iter().map(within).max().unwrap_or(BY_ITS_UNIT);
        let from = self.parts.iter().position(may_hang).unwrap_or(0);
        let of_all = self.check.iter().map(move |probe| WorkloadCheck {
            probe,
            first_part_to_restart: from,
            startup_grace: longest,
        });
        let of_parts = self.parts.iter().enumerate().filter_map(move |(from, part)| {
            Some(WorkloadCheck {
                probe: part.check.as_ref()?,
                first_part_to_restart: from,
                startup_grace: within(part),
            })
        });
        of_all.chain(of_parts)
    }

    /// The ports on the virtual IPs that the checks name. Other hosts connect to these, as clients do.
    #[must_use]
    pub fn client_ports(&self) -> Vec<SocketAddr> {
        let mut ports = Vec::new();
        for ip in self.addresses() {
            for port in self.checks().filter_map(|check| client_port(check.probe, ip)) {
                if !ports.contains(&port) {
                    ports.push(port);
                }
            }
        }
        ports
    }

    /// How long the part at this position may take to stop when a check has failed. `None`: as long as usual, because another part may be
    /// the one that hangs. The driver of the part may know a further reason to wait.
    #[must_use]
    pub fn hung_stop_timeout(&self, from: usize) -> Option<Duration> {
        let part = self.parts.get(from).filter(|part| may_hang(part))?;
        if matches!(part.kind, PartKind::Libvirt(_)) && !part.has_explicit_stop_timeout {
            return Some(HUNG_SHUTDOWN);
        }
        if part.stop_timeout.is_some() {
            return None;
        }
        let is_only = self.parts.iter().filter(|part| may_hang(part)).count() == 1;
        (is_only || part.check.is_some() && self.check.is_none()).then_some(HUNG_STOP)
    }
}

/// The port of a check on this virtual IP, if the check has one.
///
/// A TCP check at the loopback address stays on its host, because some servers, such as MariaDB, block a remote client that connects without
/// logging in. Web servers do not.
fn client_port(probe: &Probe, ip: IpAddr) -> Option<SocketAddr> {
    if let ProbeKind::Tcp(tcp) = &probe.kind {
        return Some(tcp.address).filter(|address| address.ip() == ip);
    }
    let ProbeKind::Http(http) = &probe.kind else { return None };
    match &http.server {
        HttpServer::Address(address) if address.ip() == ip || address.ip().is_loopback() => {
            Some(SocketAddr::new(ip, address.port()))
        }
        HttpServer::Address(_) => None,
        HttpServer::Name(_, port) => Some(SocketAddr::new(ip, *port)),
    }
}

/// Whether a part can be the one that does not answer a check of its workload.
fn may_hang(part: &Part) -> bool {
    match &part.kind {
        PartKind::Address(_) | PartKind::Drbd(_) => false,
        PartKind::Ocf(ocf) => ocf.provider != "heartbeat" || !PASSIVE_AGENTS.contains(&ocf.agent.as_str()),
        PartKind::Systemd(_)
        | PartKind::Command(_)
        | PartKind::Podman(_)
        | PartKind::Docker(_)
        | PartKind::Compose(_)
        | PartKind::Libvirt(_)
        | PartKind::Postgres(_)
        | PartKind::CustomReplica(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use crate::Cluster;

    #[test]
    fn other_hosts_connect_to_the_checked_port_of_the_virtual_ip() {
        for (check, expected) in [
            ("tcp = '10.0.0.50:25'", Some("10.0.0.50:25")),
            ("tcp = '127.0.0.1:3306'", None),
            ("http = 'https://10.0.0.50/'", Some("10.0.0.50:443")),
            ("http = 'http://127.0.0.1:8080/'", Some("10.0.0.50:8080")),
            ("http = 'http://shop.example.org/'", Some("10.0.0.50:80")),
            ("http = 'http://10.0.0.60/'", None),
            ("exec = ['/bin/true']", None),
        ] {
            let text = format!(
                "[cluster]\nname = 'x'\nkeys = [ {{ id = 1, file = '/k' }} ]\n[[host]]\nid = 0\nname = 'a'\n\
                 machine = '00000001-0000-0000-0000-000000000001'\nlinks = ['10.0.0.1:7411']\n[[workload]]\nid = 1\nname = 'web'\n\
                 hosts = ['a']\ncheck = {{ {check} }}\nparts = [ {{ address = '10.0.0.50/24' }}, {{ systemd = 'web.service' }} ]\n"
            );
            let cluster = Cluster::parse(&text, "x").unwrap_or_else(|error| panic!("{error}"));
            let ports: Vec<String> =
                cluster.workloads[0].client_ports().iter().map(ToString::to_string).collect();
            assert_eq!(ports, expected.as_slice(), "{check}");
        }
    }
}
