//! Lets a drill's client reach an address on this host as if it came from the network.
//!
//! A local connection would bypass the firewall, and so could succeed while real clients fail. The client
//! therefore gets its own network namespace, and a filter on its virtual Ethernet (veth) pair redirects each
//! packet to the interface that has the address. No other interface is changed, and the kernel removes
//! everything with the namespace, even if this process is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};
use palisade_os::program::{TimeLimit, output};
use serde_json::Value;

/// The client's addresses, from the ranges for benchmarks (RFC 2544 and RFC 5180), which no network routes.
pub(super) const SOURCE_ADDRESSES: [&str; 2] = ["198.18.0.2", "2001:2::2"];
const VETH: &str = "palisade-drill";
/// Both ends of the veth pair have this MAC address, so neither needs ARP, which a firewall might drop.
const VETH_MAC: &str = "02:70:61:6c:00:01";
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

pub(super) struct ClientIngress {
    host_namespace: File,
    client_namespace: File,
    /// For each address, the interface that has it now or would get it after a failover.
    interfaces: BTreeMap<IpAddr, String>,
}

impl ClientIngress {
    /// Sets up the namespace for clients of `addresses`. Returns `None` if no interface of this host leads to
    /// any of them.
    pub(super) fn open(addresses: BTreeSet<IpAddr>) -> Result<Option<Self>, String> {
        let interfaces: BTreeMap<_, _> =
            addresses.into_iter().filter_map(|ip| Some((ip, interface_of(ip)?))).collect();
        if interfaces.is_empty() {
            return Ok(None);
        }

        let has_strict_rp_filter = |name: &str| {
            let mode = |interface: &str| {
                std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"))
                    .unwrap_or_default()
            };
            mode("all").max(mode(name)).trim() == "1"
        };
        if let Some((_, name)) =
            interfaces.iter().find(|(ip, name)| ip.is_ipv4() && has_strict_rp_filter(name))
        {
            return Err(format!(
                "{name} has `rp_filter = 1`, which would drop the packets of a client on this host"
            ));
        }

        let used_sources = || {
            SOURCE_ADDRESSES
                .into_iter()
                .filter(|source| interfaces.keys().any(|ip| ip.is_ipv6() == source.contains(':')))
        };
        // The kernel may not have removed the previous drill's veth yet.
        drop(run_command_line(&format!("ip link delete {VETH}")));
        let set_up_client_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET)
                .map_err(|error| format!("cannot create a network namespace: {error}"))?;
            let host_pid = std::process::id();
            run_command_line(&format!(
                "ip link add client address {VETH_MAC} type veth peer name {VETH} address {VETH_MAC} netns {host_pid}"
            ))?;
            run_command_line("ip link set client arp off up")?;
            for source in used_sources() {
                let default_route = if source.contains(':') { "::/0" } else { "0.0.0.0/0" };
                run_command_line(&format!("ip address add {source} dev client"))?;
                run_command_line(&format!("ip route add {default_route} dev client"))?;
            }
            open_current_namespace()
        };
        // `unshare` affects only the calling thread, so it gets a thread of its own.
        let client_namespace = std::thread::scope(|scope| scope.spawn(set_up_client_namespace).join());
        let client_namespace =
            client_namespace.map_err(|_| "cannot create a network namespace".to_owned())??;

        run_command_line(&format!("ip link set {VETH} arp off up"))?;
        for source in used_sources() {
            run_command_line(&format!("ip route add {source} dev {VETH}"))?;
        }
        run_command_line(&format!("tc qdisc add dev {VETH} ingress"))?;
        for (ip, name) in &interfaces {
            let selector = if ip.is_ipv4() {
                "protocol ip prio 4 u32 match ip"
            } else {
                "protocol ipv6 prio 6 u32 match ip6"
            };
            run_command_line(&format!(
                "tc filter add dev {VETH} ingress {selector} dst {ip} action mirred ingress redirect dev {name}"
            ))?;
        }
        Ok(Some(Self { host_namespace: open_current_namespace()?, client_namespace, interfaces }))
    }

    /// Returns the interface through which a client has to enter, or `None` if the address is currently on
    /// another machine.
    pub(super) fn interface_for(&self, ip: IpAddr) -> Option<&str> {
        let interface = self.interfaces.get(&ip)?;
        // With `ip_nonlocal_bind`, any address can be bound, but only a local one can then be connected.
        // Connecting a UDP socket sends nothing.
        let is_local = UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect((ip, 9))).is_ok();
        if is_local { Some(interface) } else { None }
    }

    /// Calls `open` in the client's namespace. A socket that it creates stays in that namespace.
    pub(super) fn in_namespace<T>(&self, open: impl FnOnce() -> T) -> Option<T> {
        setns(&self.client_namespace, CloneFlags::CLONE_NEWNET).ok()?;
        let opened = open();
        setns(&self.host_namespace, CloneFlags::CLONE_NEWNET).ok()?;
        Some(opened)
    }
}

fn open_current_namespace() -> Result<File, String> {
    File::open(OWN_NAMESPACE).map_err(|error| format!("{OWN_NAMESPACE}: {error}"))
}

/// Returns the interface that has the address `ip`, or else the interface through which `ip` is routed.
fn interface_of(ip: IpAddr) -> Option<String> {
    let query_field = |line: String, field: &str| {
        let entries: Vec<Value> = serde_json::from_str(&run_command_line(&line).ok()?).ok()?;
        entries.iter().find_map(|entry| Some(entry.get(field)?.as_str()?.to_owned()))
    };
    let holder = query_field(format!("ip -json address show to {ip}"), "ifname");
    holder.or_else(|| query_field(format!("ip -json route get {ip}"), "dev")).filter(|name| name != "lo")
}

/// Runs a command line that is split at spaces. This is safe because the kernel allows no spaces in interface
/// names.
fn run_command_line(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let exit = output(Command::new(words.next().unwrap_or_default()).args(words), TimeLimit::QUICK_QUERY)?;
    if exit.status.success() {
        Ok(exit.stdout)
    } else {
        Err(format!("`{line}` failed: {}", exit.stderr.trim()))
    }
}
