//! Derives a workload's health checks from its settings: which parts are restarted when a check fails, and
//! how long a start or a stop may take.

use std::net::{IpAddr, SocketAddr};

use palisade_proto::Duration;

use super::Workload;
use crate::part::{Part, PartKind};
use crate::probe::{HttpServer, Probe, ProbeKind};

/// The startup grace period of a part without a `start_timeout`. This is systemd's default start timeout.
const DEFAULT_STARTUP_GRACE: Duration = Duration::secs(90);
/// How long a hung service may take to stop, unless it has a `stop_timeout`. Docker and Podman use the same
/// default.
const HUNG_SERVICE_STOP_TIMEOUT: Duration = Duration::secs(10);
/// How long a hung virtual machine may take to shut down. This is longer, because only one service in the VM
/// may be hung, and the others need time to stop cleanly.
const HUNG_VM_STOP_TIMEOUT: Duration = Duration::secs(60);
/// The OCF resource agents that provide storage or an address, and do not answer clients themselves.
const PASSIVE_AGENTS: [&str; 3] = ["Filesystem", "LVM-activate", "IPaddr2"];

/// A health check of a workload or of one of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadCheck<'a> {
    /// The probe, which says what is tested and how often.
    pub probe: &'a Probe,
    /// The index of the first part that is restarted if the check fails.
    pub first_part_to_restart: usize,
    /// How long after a start a failed check is tolerated.
    pub startup_grace: Duration,
}

impl Workload {
    /// Returns the check of the whole workload, if any, followed by the checks of its parts.
    pub fn checks(&self) -> impl Iterator<Item = WorkloadCheck<'_>> {
        let startup_grace = |part: &Part| part.start_timeout.unwrap_or(DEFAULT_STARTUP_GRACE);
        let longest_grace = self.parts.iter().map(startup_grace).max().unwrap_or(DEFAULT_STARTUP_GRACE);
        let first_part_to_restart = self.parts.iter().position(may_hang).unwrap_or(0);
        let workload_check = self.check.iter().map(move |probe| WorkloadCheck {
            probe,
            first_part_to_restart,
            startup_grace: longest_grace,
        });
        let part_checks = self.parts.iter().enumerate().filter_map(move |(index, part)| {
            Some(WorkloadCheck {
                probe: part.check.as_ref()?,
                first_part_to_restart: index,
                startup_grace: startup_grace(part),
            })
        });
        workload_check.chain(part_checks)
    }

    /// Returns the checked ports on the workload's virtual IPs. Other hosts connect to these ports, to test
    /// them as a client would.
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

    /// Returns how long the part at `index` may take to stop after a failed check. Returns `None` if its
    /// normal stop timeout applies, for example because another part may be the one that hangs. The part's
    /// driver may still decide to wait longer.
    #[must_use]
    pub fn hung_stop_timeout(&self, index: usize) -> Option<Duration> {
        let part = self.parts.get(index).filter(|part| may_hang(part))?;
        if matches!(part.kind, PartKind::Libvirt(_)) && !part.has_explicit_stop_timeout {
            return Some(HUNG_VM_STOP_TIMEOUT);
        }
        if part.stop_timeout.is_some() {
            return None;
        }
        let is_only_part_that_may_hang = self.parts.iter().filter(|part| may_hang(part)).count() == 1;
        let failed_own_check = part.check.is_some() && self.check.is_none();
        if is_only_part_that_may_hang || failed_own_check { Some(HUNG_SERVICE_STOP_TIMEOUT) } else { None }
    }
}

/// Returns the address on the virtual IP `ip` at which other hosts can repeat this check, if there is one.
///
/// A TCP check of the loopback address is not repeated remotely, because some servers, such as MariaDB, block
/// a remote client that connects without logging in. Web servers do not.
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

/// Whether this part could be the cause of a failed check of its workload.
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
