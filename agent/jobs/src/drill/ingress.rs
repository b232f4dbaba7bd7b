//! A way into this host from outside, for a client that has to ask an address of this very host.
//!
//! The client has a network namespace of its own. A filter on its veth makes each packet arrive on the interface of the address, so the
//! firewall and the server treat it as one from the network. No other interface is changed, and the kernel removes all of it with the
//! namespace, also if this process is killed.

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
/// Both ends have it, so neither needs ARP, which a firewall might drop.
const MAC: &str = "02:70:61:6c:00:01";
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

pub(super) struct ClientIngress {
    host: File,
    client: File,
    /// The interface of each address, if it is on this host or comes here.
    interfaces: BTreeMap<IpAddr, String>,
}

impl ClientIngress {
    /// `None`: there is no address.
    pub(super) fn open(addresses: BTreeSet<IpAddr>) -> Result<Option<Self>, String> {
        let interfaces: BTreeMap<_, _> =
            addresses.into_iter().filter_map(|ip| Some((ip, interface_of(ip)?))).collect();
        if interfaces.is_empty() {
            return Ok(None);
        }
        let is_strict = |name: &str| {
            let mode = |of: &str| {
                std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{of}/rp_filter")).unwrap_or_default()
            };
            mode("all").max(mode(name)).trim() == "1"
        };
        if let Some((_, name)) = interfaces.iter().find(|(ip, name)| ip.is_ipv4() && is_strict(name)) {
            return Err(format!(
                "{name} has `rp_filter = 1`, which would drop the packets of a client on this host"
            ));
        }
        let families = || {
            SOURCE_ADDRESSES
                .into_iter()
                .filter(|source| interfaces.keys().any(|ip| ip.is_ipv6() == source.contains(':')))
        };
        // The kernel may not have removed that of the last drill yet.
        drop(run(&format!("ip link delete {VETH}")));
        let in_new_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET)
                .map_err(|error| format!("cannot make a network namespace: {error}"))?;
            let host = std::process::id();
            run(&format!(
                "ip link add client address {MAC} type veth peer name {VETH} address {MAC} netns {host}"
            ))?;
            run("ip link set client arp off up")?;
            for source in families() {
                let everywhere = if source.contains(':') { "::/0" } else { "0.0.0.0/0" };
                run(&format!("ip address add {source} dev client"))?;
                run(&format!("ip route add {everywhere} dev client"))?;
            }
            namespace()
        };
        let client = std::thread::scope(|scope| scope.spawn(in_new_namespace).join());
        let client = client.map_err(|_| "cannot make a network namespace".to_owned())??;
        run(&format!("ip link set {VETH} arp off up"))?;
        families().try_for_each(|source| run(&format!("ip route add {source} dev {VETH}")).map(drop))?;
        run(&format!("tc qdisc add dev {VETH} ingress"))?;
        for (ip, name) in &interfaces {
            let matches = if ip.is_ipv4() {
                "protocol ip prio 4 u32 match ip"
            } else {
                "protocol ipv6 prio 6 u32 match ip6"
            };
            run(&format!(
                "tc filter add dev {VETH} ingress {matches} dst {ip} action mirred ingress redirect dev {name}"
            ))?;
        }
        Ok(Some(Self { host: namespace()?, client, interfaces }))
    }

    /// The interface by which a client has to enter now. `None`: the address is on another machine.
    pub(super) fn interface_for(&self, ip: IpAddr) -> Option<&str> {
        // With `ip_nonlocal_bind`, any address can be bound, but only an own one has a route. Nothing is sent.
        let is_here = || UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect((ip, 9))).is_ok();
        self.interfaces.get(&ip).filter(|_| is_here()).map(String::as_str)
    }

    /// A socket that `open` makes stays in the client's namespace.
    pub(super) fn in_namespace<T>(&self, open: impl FnOnce() -> T) -> Option<T> {
        setns(&self.client, CloneFlags::CLONE_NEWNET).ok()?;
        let opened = open();
        setns(&self.host, CloneFlags::CLONE_NEWNET).ok().map(|()| opened)
    }
}

fn namespace() -> Result<File, String> {
    File::open(OWN_NAMESPACE).map_err(|error| format!("{OWN_NAMESPACE}: {error}"))
}

/// The interface that has the address, or else the one to its network.
fn interface_of(ip: IpAddr) -> Option<String> {
    let first = |line: String, field: &str| {
        let all: Vec<Value> = serde_json::from_str(&run(&line).ok()?).ok()?;
        all.iter().find_map(|one| Some(one.get(field)?.as_str()?.to_owned()))
    };
    let holder = first(format!("ip -json address show to {ip}"), "ifname");
    holder.or_else(|| first(format!("ip -json route get {ip}"), "dev")).filter(|name| name != "lo")
}

/// No word has a space: the kernel allows none in the name of an interface.
fn run(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let ended = output(Command::new(words.next().unwrap_or_default()).args(words), TimeLimit::QUICK_QUERY)?;
    if ended.status.success() {
        Ok(ended.stdout)
    } else {
        Err(format!("`{line}` has failed: {}", ended.stderr.trim()))
    }
}
