//! Which MAC addresses belong to hosts of the cluster. The drivers of addresses tell the run loop those of this host, and the run loop tells
//! them those of the other hosts.
//!
//! A switch or an access point may answer for a host that is off, or that no longer has the address (ARP suppression, proxy ARP). Another
//! machine has the address only if the answer names a machine outside the cluster, or a host that says so itself.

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

/// Another host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NeighbourHost {
    pub(crate) name: String,
    pub(crate) macs: Vec<MacAddress>,
    /// Addresses of workloads that it has without running the workload.
    pub(crate) stray_addresses: Vec<IpAddr>,
    pub(crate) is_off: bool,
}

/// Shared by the run loop and all addresses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Neighbours(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Watches for addresses that somebody adds or removes.
    watcher: Option<JoinHandle<()>>,
    /// For each address of a workload, how this host looks in its network.
    own: BTreeMap<IpAddr, LocalAddressState>,
    /// Whether there may be something to tell.
    has_changed: bool,
    told: NeighbourInfo,
    others: Vec<NeighbourHost>,
}

/// Where this host has the address of a workload, or would add it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalAddressState {
    pub(super) macs: Vec<MacAddress>,
    /// Whether this host has the address.
    pub(super) is_present: bool,
    /// Whether it has the address because it runs the workload.
    pub(super) is_held_for_workload: bool,
}

impl Neighbours {
    pub(super) fn set_local(&self, ip: IpAddr, place: LocalAddressState) {
        let mut state = self.state();
        let before = state.own.insert(ip, place.clone());
        state.has_changed |= before != Some(place);
        if state.watcher.as_ref().is_none_or(JoinHandle::is_finished) {
            state.watcher = Some(tokio::spawn(self.clone().watch()));
        }
    }

    /// This host has the address for its workload.
    pub(super) fn set_held(&self, ip: IpAddr) {
        if let Some(place) = self.state().own.get_mut(&ip) {
            place.is_held_for_workload = true;
        }
    }

    /// Others take an answer with a MAC address of this host for the word of a switch, unless this host says that it has the address. So it
    /// says so at once.
    async fn watch(self) {
        let changes = NetlinkWatcher::open();
        loop {
            changes.wait_for_address_change(|ip| self.state().own.contains_key(&ip)).await;
            let Ok(there) = interfaces::local_addresses() else { continue };
            let mut state = self.state();
            state.own.iter_mut().for_each(|(ip, place)| place.is_present = there.contains(ip));
            state.has_changed = true;
        }
    }

    /// How this host looks to others, if that has changed since it was asked last.
    pub(crate) fn take_local_update(&self, cluster: &Cluster) -> Option<NeighbourInfo> {
        let mut state = self.state();
        if !std::mem::take(&mut state.has_changed) {
            return None;
        }
        let mut own = NeighbourInfo::default();
        let addresses = cluster
            .workloads
            .iter()
            .flat_map(|workload| workload.addresses().map(|ip| (workload.id, ip)).collect::<Vec<_>>());
        for (id, place) in addresses.filter_map(|(id, ip)| Some((id, state.own.get(&ip)?))) {
            if place.is_present && !place.is_held_for_workload {
                own.conflicting_addresses.insert(id);
            }
            for mac in &place.macs {
                if !own.macs.contains(mac) {
                    // A host with more interfaces in the networks of addresses tells of the first ones.
                    let _ = own.macs.push(mac.clone());
                }
            }
        }
        own.macs.sort_unstable();
        if own == state.told {
            return None;
        }
        state.told = own.clone();
        Some(own)
    }

    /// Takes over the reports of the other hosts.
    pub(crate) fn update_from_reports<'a>(
        &self,
        cluster: &Cluster,
        said: impl Iterator<Item = (&'a str, NeighbourInfo, bool)>,
    ) {
        let has = |holds: WorkloadSet| {
            let held = cluster.workloads.iter().filter(move |workload| holds.contains(workload.id));
            held.flat_map(|workload| workload.addresses().collect::<Vec<_>>()).collect()
        };
        self.set_hosts(
            said.map(|(name, said, is_off)| NeighbourHost {
                name: name.to_owned(),
                macs: said.macs.into_iter().collect(),
                stray_addresses: has(said.conflicting_addresses),
                is_off,
            })
            .collect(),
        );
    }

    pub(super) fn set_hosts(&self, others: Vec<NeighbourHost>) {
        let mut state = self.state();
        // The configuration may have changed as well.
        (state.others, state.has_changed) = (others, true);
    }

    /// The MAC addresses of the hosts that do not have this address, whatever a switch says.
    pub(super) fn macs_of_hosts_without_ip(&self, ip: IpAddr) -> Vec<MacAddress> {
        self.macs(|other| !other.stray_addresses.contains(&ip))
    }

    /// Those of the hosts that cannot have any address.
    pub(super) fn macs_of_off_hosts(&self) -> Vec<MacAddress> {
        self.macs(|other| other.is_off)
    }

    fn macs(&self, are: impl Fn(&NeighbourHost) -> bool) -> Vec<MacAddress> {
        self.state().others.iter().filter(|other| are(other)).flat_map(|other| other.macs.clone()).collect()
    }

    /// A machine, for people.
    pub(super) fn describe_mac(&self, mac: &MacAddress) -> String {
        let colons = colons(mac);
        let state = self.state();
        match state.others.iter().find(|other| other.macs.contains(mac)) {
            Some(host) => format!("host {}, with the MAC address {colons}", host.name),
            None => format!("another machine, with the MAC address {colons}"),
        }
    }

    /// Held for a moment only.
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

/// As people write it.
fn colons(mac: &MacAddress) -> String {
    mac.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}
