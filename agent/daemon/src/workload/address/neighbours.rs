//! Tracks which MAC addresses belong to the hosts of the cluster, so that a probe for a virtual IP can be
//! interpreted correctly.
//!
//! A switch or access point may answer a probe on behalf of a host that is off or no longer has the address
//! (ARP suppression, proxy ARP). An answer is therefore a real conflict only if its MAC address belongs to a
//! machine outside the cluster, or to a host that reports having the address.
//!
//! The drivers record this host's MAC addresses here, and the agent's main loop sends them in heartbeats. The
//! main loop also stores what the other hosts have sent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use palisade_config::Cluster;
use palisade_os::sync::lock;
use palisade_proto::WorkloadSet;
use palisade_proto::message::{MacAddress, NeighbourInfo};
use tokio::task::JoinHandle;

use super::interfaces;
use super::netlink::NetlinkWatcher;

/// What is known about another host of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NeighbourHost {
    pub(crate) name: String,
    pub(crate) macs: Vec<MacAddress>,
    /// The virtual IPs that the host has without running their workload.
    pub(crate) stray_addresses: Vec<IpAddr>,
    pub(crate) is_off: bool,
}

/// A handle to the state that the agent's main loop shares with the drivers of all virtual IPs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Neighbours(Arc<Mutex<NeighbourState>>);

#[derive(Debug, Default)]
struct NeighbourState {
    /// The task that notices when an address is added or removed.
    watcher: Option<JoinHandle<()>>,
    /// The state of each virtual IP on this host.
    local: BTreeMap<IpAddr, LocalAddressState>,
    /// Whether the information for the other hosts may differ from `last_reported`.
    has_changed: bool,
    last_reported: NeighbourInfo,
    others: Vec<NeighbourHost>,
}

/// The state of one virtual IP on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalAddressState {
    /// The MAC addresses of the interfaces that have the address, or could get it.
    pub(super) macs: Vec<MacAddress>,
    /// Whether this host has the address.
    pub(super) is_present: bool,
    /// Whether this host has the address because it runs the workload.
    pub(super) is_held_for_workload: bool,
}

impl Neighbours {
    pub(super) fn set_local(&self, ip: IpAddr, local_state: LocalAddressState) {
        let mut state = self.state();
        let previous = state.local.insert(ip, local_state.clone());
        state.has_changed |= previous != Some(local_state);
        if state.watcher.as_ref().is_none_or(JoinHandle::is_finished) {
            state.watcher = Some(tokio::spawn(self.clone().watch_address_changes()));
        }
    }

    /// Records that this host has the address because it runs the workload.
    pub(super) fn set_held(&self, ip: IpAddr) {
        if let Some(local_state) = self.state().local.get_mut(&ip) {
            local_state.is_held_for_workload = true;
        }
    }

    /// Keeps `is_present` up to date. A change has to be reported promptly, because other hosts disregard a
    /// probe answer from this host unless it has reported having the address.
    async fn watch_address_changes(self) {
        let changes = NetlinkWatcher::open();
        loop {
            changes.wait_for_address_change(|ip| self.state().local.contains_key(&ip)).await;
            let Ok(local_addresses) = interfaces::local_addresses() else { continue };
            let mut state = self.state();
            for (ip, local_state) in &mut state.local {
                local_state.is_present = local_addresses.contains(ip);
            }
            state.has_changed = true;
        }
    }

    /// Returns the information for this host's heartbeats, if it has changed since the last call.
    pub(crate) fn take_local_update(&self, cluster: &Cluster) -> Option<NeighbourInfo> {
        let mut state = self.state();
        if !std::mem::take(&mut state.has_changed) {
            return None;
        }
        let mut info = NeighbourInfo::default();
        let addresses = cluster
            .workloads
            .iter()
            .flat_map(|workload| workload.addresses().map(|ip| (workload.id, ip)).collect::<Vec<_>>());
        for (id, local_state) in addresses.filter_map(|(id, ip)| Some((id, state.local.get(&ip)?))) {
            if local_state.is_present && !local_state.is_held_for_workload {
                info.conflicting_addresses.insert(id);
            }
            for mac in &local_state.macs {
                if !info.macs.contains(mac) {
                    // The list has a fixed capacity. If it is full, the remaining MAC addresses are left out.
                    let _ = info.macs.push(mac.clone());
                }
            }
        }
        info.macs.sort_unstable();
        if info == state.last_reported {
            return None;
        }
        state.last_reported = info.clone();
        Some(info)
    }

    /// Stores what the other hosts have reported. Each item has a host's name, its report, and whether the
    /// host is off.
    pub(crate) fn update_from_reports<'a>(
        &self,
        cluster: &Cluster,
        reports: impl Iterator<Item = (&'a str, NeighbourInfo, bool)>,
    ) {
        let addresses_of = |workload_ids: WorkloadSet| {
            let workloads =
                cluster.workloads.iter().filter(move |workload| workload_ids.contains(workload.id));
            workloads.flat_map(|workload| workload.addresses().collect::<Vec<_>>()).collect()
        };
        let hosts = reports.map(|(name, info, is_off)| NeighbourHost {
            name: name.to_owned(),
            macs: info.macs.into_iter().collect(),
            stray_addresses: addresses_of(info.conflicting_addresses),
            is_off,
        });
        self.set_hosts(hosts.collect());
    }

    pub(super) fn set_hosts(&self, others: Vec<NeighbourHost>) {
        let mut state = self.state();
        state.others = others;
        // The configuration may have changed too, so this host's own information is recomputed.
        state.has_changed = true;
    }

    /// The MAC addresses of the hosts that have not reported having `ip`. A probe answer with one of these
    /// MAC addresses is assumed to come from a switch.
    pub(super) fn macs_of_hosts_without_ip(&self, ip: IpAddr) -> Vec<MacAddress> {
        self.macs(|other| !other.stray_addresses.contains(&ip))
    }

    /// The MAC addresses of the hosts that are powered off, and therefore cannot have any address.
    pub(super) fn macs_of_powered_off_hosts(&self) -> Vec<MacAddress> {
        self.macs(|other| other.is_off)
    }

    fn macs(&self, predicate: impl Fn(&NeighbourHost) -> bool) -> Vec<MacAddress> {
        self.state()
            .others
            .iter()
            .filter(|other| predicate(other))
            .flat_map(|other| other.macs.clone())
            .collect()
    }

    /// Describes the machine with this MAC address for a message to the operator.
    pub(super) fn describe_mac(&self, mac: &MacAddress) -> String {
        let formatted = format_mac(mac);
        let state = self.state();
        match state.others.iter().find(|other| other.macs.contains(mac)) {
            Some(host) => format!("host {}, with the MAC address {formatted}", host.name),
            None => format!("another machine, with the MAC address {formatted}"),
        }
    }

    fn state(&self) -> MutexGuard<'_, NeighbourState> {
        lock(&self.0)
    }
}

/// Formats a MAC address as hexadecimal bytes separated by colons.
fn format_mac(mac: &MacAddress) -> String {
    mac.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}
