//! The facts that commands find out about the host on which they run.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use palisade_core::config::part::HandOver;
use palisade_core::config::{Cluster, Workload};
use palisade_os::config_file;
use palisade_os::program::{self, TimeLimit};

use super::command::Failure;

/// Where agents listen by default.
pub(crate) const PORT: u16 = 7411;
/// Where BMCs do (IPMI 2.0, 13.1.2).
pub(crate) const BMC_PORT: u16 = 623;
/// Interfaces between a host and its own guests and containers.
const INNER: [&str; 8] = ["docker", "virbr", "veth", "cni", "podman", "lxc", "tap", "br-"];

/// This host's name, without its domain.
pub(crate) fn host_name() -> Result<String, Failure> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    name.and_then(|name| Some(name.trim().split('.').next()?.to_owned())).ok_or_else(|| {
        Failure::failed("this host has no host name. Set one with `hostnamectl set-hostname NAME`")
    })
}

/// The addresses that other machines could reach, each with the first address of its network. Those of workloads are left out, because they
/// move on to other hosts.
pub(crate) fn addresses() -> Result<Vec<(Ipv4Addr, Ipv4Addr)>, Failure> {
    let found = getifaddrs().map_err(|error| Failure::failed(format!("no interfaces: {error}")))?;
    let outer = found.filter(|interface| {
        interface.flags.contains(InterfaceFlags::IFF_UP)
            && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)
            && !INNER.iter().any(|inner| interface.interface_name.starts_with(inner))
    });
    let addresses = outer.filter_map(|interface| {
        let address = interface.address.as_ref()?.as_sockaddr_in()?.ip();
        let mask = interface.netmask.as_ref().and_then(|mask| mask.as_sockaddr_in()).map(|mask| mask.ip());
        Some((
            address,
            Ipv4Addr::from_bits(address.to_bits() & mask.unwrap_or(Ipv4Addr::BROADCAST).to_bits()),
        ))
    });
    let cluster = config_file::load(Path::new(config_file::CONFIG));
    let workloads = cluster.iter().flat_map(|cluster| &cluster.workloads);
    let moving: Vec<_> = workloads.flat_map(Workload::addresses).collect();
    Ok(addresses.filter(|(address, _)| !moving.contains(&IpAddr::V4(*address))).collect())
}

/// The own address from which this host reaches another one.
pub(crate) fn towards(peer: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Nothing is sent: the kernel chooses the address that it would send from.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((peer, PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// The English output of a program, without the white space around it.
pub(crate) fn output_of(program: &str, arguments: &[&str]) -> String {
    let output =
        program::output(Command::new(program).args(arguments).env("LC_ALL", "C"), TimeLimit::QUESTION);
    output.map(|output| output.stdout.trim().to_owned()).unwrap_or_default()
}

/// The configuration without the parts of workloads that exist only at the other site.
pub(crate) fn parts_here(cluster: &Cluster) -> Arc<Cluster> {
    let whole = Arc::new(cluster.clone());
    palisade_agent::identity::host_in(cluster).map_or_else(|| Arc::clone(&whole), |me| whole.on_host(me.id))
}

/// The parts of workloads that run on this host, each with its workload and how it is ended.
pub(crate) fn running(cluster: &Cluster) -> impl Iterator<Item = (&Workload, HandOver)> {
    let parts = cluster.workloads.iter().flat_map(|workload| {
        workload.parts.iter().filter_map(move |part| Some((workload, part.kind.hand_over()?)))
    });
    parts.filter(|(_, part)| runs(part))
}

/// Whether it runs on this host now.
pub(crate) fn runs(HandOver { ask, runs, .. }: &HandOver) -> bool {
    let ask: Vec<&str> = ask.iter().map(String::as_str).collect();
    ask.split_first().is_some_and(|(program, arguments)| {
        output_of(program, arguments).lines().any(|line| line.trim() == runs)
    })
}
