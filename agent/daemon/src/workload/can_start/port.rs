//! Checks whether another program listens on a port that a stopped workload needs. The workload's health
//! checks show which ports it serves.
//!
//! This module reads the kernel's socket table instead of trying to bind the port, because a bind could make
//! a concurrent start fail.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use palisade_config::probe::HttpServer;
use palisade_config::{PartKind, ProbeKind, Workload};

use super::CanStart;

const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// TCP_LISTEN, as the tables print it.
const LISTENING: &str = "0A";

/// Returns `Doubtful` if a port is taken. The result is meaningful only while the workload is stopped on this
/// host.
pub(super) fn check(workload: &Workload) -> CanStart {
    let needed = served_addresses(workload);
    if needed.is_empty() {
        return CanStart::Yes;
    }
    let listeners = match listeners() {
        Ok(listeners) => listeners,
        Err(error) => return CanStart::Doubtful(format!("cannot list the ports in use: {error}")),
    };
    match needed
        .iter()
        .find(|address| listeners.iter().any(|listener| accepts_connections_to(*listener, **address)))
    {
        Some(address) => {
            CanStart::Doubtful(format!("another program is listening on TCP port {}", address.port()))
        }
        None => CanStart::Yes,
    }
}

/// The addresses on this host at which the checks expect the workload itself to listen.
fn served_addresses(workload: &Workload) -> Vec<SocketAddr> {
    // A standby replica listens on the same port as its primary. If a workload is only a virtual IP, the
    // service behind that address runs on all hosts. In both cases a listener is expected.
    let is_only_address = workload.parts.iter().all(|part| matches!(part.kind, PartKind::Address(_)));
    if workload.is_replicated() || is_only_address {
        return Vec::new();
    }
    let is_local = |ip: IpAddr| ip.is_loopback() || workload.addresses().any(|virtual_ip| virtual_ip == ip);
    let targets = workload.checks().filter_map(|check| target(&check.probe.kind));
    targets.filter(|address| is_local(address.ip())).collect()
}

fn target(check: &ProbeKind) -> Option<SocketAddr> {
    if let ProbeKind::Tcp(tcp) = check {
        return Some(tcp.address);
    }
    let ProbeKind::Http(http) = check else { return None };
    match &http.server {
        HttpServer::Address(address) => Some(*address),
        HttpServer::Name(name, port) if name == "localhost" => Some((Ipv4Addr::LOCALHOST, *port).into()),
        HttpServer::Name(..) => None,
    }
}

/// Whether the listener gets the connections to this address. A socket on `::` usually accepts IPv4 too.
fn accepts_connections_to(listener: SocketAddr, address: SocketAddr) -> bool {
    let ip = listener.ip().to_canonical();
    let is_wildcard = ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4());
    listener.port() == address.port() && (is_wildcard || ip == address.ip())
}

fn listeners() -> io::Result<Vec<SocketAddr>> {
    let mut listeners = Vec::new();
    for path in SOCKET_TABLES {
        let table = match File::open(path) {
            // IPv6 can be disabled.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => BufReader::new(opened?),
        };
        for line in table.lines().skip(1) {
            // The kernel lists the listening sockets first, so the connections of a busy server are not read.
            let Some(listener) = parse_listener(&line?) else { break };
            listeners.push(listener);
        }
    }
    Ok(listeners)
}

/// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A ...`. The address consists of 32-bit words in the
/// host's byte order.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (words, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != LISTENING {
        return None;
    }
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::super::tests::workload;
    use super::*;

    #[test]
    fn a_listener_on_the_health_check_port_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let check_ports = |parts: &str, target: &str| {
            check(&workload(&format!("parts = [{parts}]\ncheck = {{ {target} }}")))
        };
        let unit = "{ systemd = \"web.service\" }";
        let address = "{ address = \"10.0.0.50/24\" }";
        let local = format!("http = \"http://localhost:{port}/\"");
        assert_eq!(
            check_ports(unit, &local),
            CanStart::Doubtful(format!("another program is listening on TCP port {port}"))
        );
        assert_eq!(check_ports(address, &local), CanStart::Yes);
        assert_eq!(
            check_ports(&format!("{address}, {unit}"), &format!("tcp = \"10.0.0.50:{port}\"")),
            CanStart::Yes
        );
        drop(listener);
        assert_eq!(check_ports(unit, &local), CanStart::Yes);
    }

    #[test]
    fn a_wildcard_listener_accepts_connections_to_all_addresses_on_its_port() {
        for (listener, address, is_accepted) in [
            ("0.0.0.0:80", "10.0.0.50:80", true),
            ("[::]:80", "10.0.0.50:80", true),
            ("[::ffff:10.0.0.50]:80", "10.0.0.50:80", true),
            ("0.0.0.0:80", "[fd00::50]:80", false),
            ("0.0.0.0:81", "10.0.0.50:80", false),
            ("10.0.0.51:80", "10.0.0.50:80", false),
        ] {
            assert_eq!(
                accepts_connections_to(listener.parse().unwrap(), address.parse().unwrap()),
                is_accepted,
                "{listener}"
            );
        }
    }
}
