//! The driver for parts that are virtual IPs: addresses that move between hosts together with their workload.
//!
//! A start first probes the network to make sure that no other machine uses the address. It then adds the
//! address to an interface, and a background task, the *holder*, announces it repeatedly, because a switch or
//! client may miss the first packets.
//!
//! The agent never removes a *foreign* address, which is one that this host has but that no agent has added.
//! Such an address may be the host's own, entered in the configuration by mistake.

mod holder;
mod interfaces;
mod marker;
mod neighbours;
mod netlink;
mod packet;
mod packet_socket;
mod problems;
mod traffic;

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part;
use palisade_core::status::Status;
use palisade_os::sync::lock;
use palisade_proto::message::MacAddress;
use tokio::task::JoinHandle;

use super::driver::{PartBackend, PartContext, PartDriver, PartSettings, SharedDriverState, StartError};
use super::{Autostart, CanStart, ObservedState};
use crate::identity::boottime_ms;
use holder::AddressHolder;
use interfaces::NetworkInterface;
use marker::AddressMarker;
use neighbours::{LocalAddressState, Neighbours};
use packet_socket::PacketSocket;
use problems::AddressProblems;
use traffic::TrafficMonitor;

/// How long to wait for another machine to answer a probe for the address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to wait for the next heartbeat of a cluster host that has answered a probe. If an administrator
/// has just added the address to that host, the heartbeat says so.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(1);
/// How long an unanswered probe remains valid. The probe runs while the earlier parts of the workload start.
const PROBE_VALID_MS: u64 = 1000;

/// The state that the agent's main loop shares with the drivers of all virtual IPs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedAddressState {
    pub(crate) problems: AddressProblems,
    pub(crate) neighbours: Neighbours,
    pub(crate) traffic: TrafficMonitor,
    /// Whether an operator has disarmed (turned off) fencing, as is done for network maintenance. The
    /// interface of an address may then be down for any length of time.
    is_disarmed: Arc<AtomicBool>,
}

impl SharedAddressState {
    pub(crate) fn set_disarmed(&self, is_disarmed: bool) {
        self.is_disarmed.store(is_disarmed, Ordering::Relaxed);
    }
}

pub(super) struct AddressDriver {
    shared: Arc<SharedDriverState>,
    configured: part::Address,
    conflict_probe: Mutex<Option<AddressProbe>>,
    holder: Mutex<Option<AddressHolder>>,
}

/// A probe that was started in the background, and may have finished.
struct AddressProbe(JoinHandle<Result<UnclaimedAddress, String>>);

/// The result of a probe that no other machine has answered.
struct UnclaimedAddress {
    /// The interface to which the address should be added.
    interface: NetworkInterface,
    probed_at_ms: u64,
}

impl PartSettings for part::Address {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        PartDriver::from(AddressDriver {
            shared: context.shared.clone(),
            configured: self.clone(),
            conflict_probe: Mutex::default(),
            holder: Mutex::default(),
        })
    }
}

#[async_trait]
impl PartBackend for AddressDriver {
    fn prepare_start(&self) {
        let configured = self.configured.clone();
        let neighbours = self.shared.options.addresses.neighbours.clone();
        let probe = tokio::spawn(async move { probe_address(&configured, &neighbours).await });
        *lock(&self.conflict_probe) = Some(AddressProbe(probe));
    }

    async fn start(&self) -> Result<(), StartError> {
        let part::Address { ip, prefix_len, .. } = self.configured;
        let interface = self.find_unclaimed_interface().await.map_err(StartError::NotBegun)?;
        if let Some(reason) = self.explain_if_foreign()? {
            return Err(StartError::NotBegun(reason));
        }
        // SAFE-1: this host may have been frozen since it got the order to start, and another host may have
        // the address by now.
        if !self.shared.options.quorum_deadline.is_valid() {
            return Err(StartError::NotBegun(format!(
                "this host lost quorum before it could add the virtual IP {ip}"
            )));
        }
        // The marker file, which records that the agent has added the address, is written first, because the
        // agent never removes an address that has no marker.
        AddressMarker::note_added(&self.shared.options.run_dir, ip)?;
        netlink::add_address(ip, prefix_len, interface.index).map_err(|error| {
            format!(
                "cannot add the virtual IP {ip}/{prefix_len} to the interface {}: {error}",
                interface.name
            )
        })?;
        self.ensure_holder(&interface);
        Ok(())
    }

    async fn stop(&self) -> Result<(), String> {
        self.remove().await
    }

    async fn kill(&self) -> Result<(), String> {
        self.remove().await
    }

    async fn status(&self) -> ObservedState {
        let state = self.read_state();
        self.publish_local_state();
        state
    }

    /// Reports a foreign address as stopped, because it does not belong to the workload and must not keep
    /// this host from joining the cluster. Other hosts detect such an address when they probe for it, and
    /// then do not add it.
    async fn state_after_kill(&self) -> ObservedState {
        if matches!(self.explain_if_foreign(), Ok(Some(_))) {
            ObservedState::Stopped
        } else {
            self.status().await
        }
    }

    async fn autostart(&self) -> Autostart {
        // The local state is published here because this method runs periodically on every host. Even a host
        // that never runs the workload may have its address.
        self.publish_local_state();
        self.shared.options.addresses.traffic.start_periodic_tests();
        // There is no way to tell here whether a network manager would add the address. The probe before a
        // start detects that case.
        Autostart::Off
    }

    /// Returns `No` if the interface is missing. Returns only `Doubtful` if it has no carrier, because the
    /// carrier may return at any moment.
    fn can_start(&self) -> CanStart {
        if let Err(reason) = interfaces::candidate_interfaces(&self.configured) {
            return CanStart::No(reason);
        }
        match interfaces::choose_interface(&self.configured) {
            Ok(_) => CanStart::Yes,
            Err(reason) => CanStart::Doubtful(reason),
        }
    }
}

impl AddressDriver {
    fn read_state(&self) -> ObservedState {
        match self.explain_if_foreign() {
            Ok(None) => {}
            Ok(Some(reason)) | Err(reason) => return ObservedState::Unknown { reason },
        }
        match interfaces::find_by_address(self.configured.ip) {
            Ok(Some(interface)) => {
                // The agent may have restarted since it added the address, in which case there is no holder
                // yet.
                self.ensure_holder(&interface);
                self.shared.options.addresses.problems.set_interface(self.configured.ip, &interface);
                ObservedState::Running
            }
            Ok(None) => {
                let mut holder = lock(&self.holder);
                // Another program has removed the address, and the holder is about to add it again.
                if holder.as_ref().is_some_and(|holder| !holder.has_ended()) {
                    return ObservedState::Running;
                }
                holder.take();
                ObservedState::Stopped
            }
            Err(reason) => ObservedState::Unknown { reason },
        }
    }

    /// Records, for the next heartbeat, this host's MAC addresses in the network of the virtual IP, and
    /// whether the host has the address without running the workload.
    fn publish_local_state(&self) {
        let ip = self.configured.ip;
        let is_held_for_workload = lock(&self.holder).is_some();
        let current_interface = interfaces::find_by_address(ip).ok().flatten();
        let is_present = current_interface.is_some();
        let candidates = interfaces::candidate_interfaces(&self.configured).unwrap_or_default();
        let macs = candidates
            .into_iter()
            .chain(current_interface)
            .filter_map(|interface| Some(interface.hardware?.mac))
            .collect();
        let state = LocalAddressState { macs, is_present, is_held_for_workload };
        self.shared.options.addresses.neighbours.set_local(ip, state);
    }

    /// Returns the interface for the address if no other machine uses it. Reuses the result of the background
    /// probe if that is recent.
    async fn find_unclaimed_interface(&self) -> Result<NetworkInterface, String> {
        let background_probe = lock(&self.conflict_probe).take();
        if let Some(AddressProbe(probe)) = background_probe
            && let Ok(Ok(UnclaimedAddress { interface, probed_at_ms })) = probe.await
            // This host may have been frozen since the probe.
            && boottime_ms().saturating_sub(probed_at_ms) <= PROBE_VALID_MS
        {
            return Ok(interface);
        }
        let unclaimed = probe_address(&self.configured, &self.shared.options.addresses.neighbours).await?;
        Ok(unclaimed.interface)
    }

    async fn remove(&self) -> Result<(), String> {
        // The holder is dropped first, so that it cannot add the address again.
        lock(&self.holder).take();
        if self.explain_if_foreign()?.is_some() {
            return Ok(());
        }
        while let Some(interface) = interfaces::find_by_address(self.configured.ip)? {
            let _ = interfaces::enable_promote_secondaries(&interface);
            netlink::remove_address(self.configured.ip, interface.prefix_len, interface.index).map_err(
                |error| {
                    format!(
                        "cannot remove the virtual IP {} from the interface {}: {error}",
                        self.configured.ip, interface.name
                    )
                },
            )?;
        }
        self.publish_local_state();
        Ok(())
    }

    fn explain_if_foreign(&self) -> Result<Option<String>, String> {
        foreign_address_reason(&self.configured, &self.shared.options.run_dir)
    }

    /// Starts the task that announces the address, unless it is already running.
    fn ensure_holder(&self, interface: &NetworkInterface) {
        let mut holder = lock(&self.holder);
        if holder.as_ref().is_none_or(AddressHolder::has_ended) {
            *holder = Some(AddressHolder::new(
                self.configured.clone(),
                self.shared.options.clone(),
                interface.clone(),
            ));
        }
    }
}

/// Chooses the interface for the address, and fails if another machine answers a probe for it within
/// [`PROBE_TIMEOUT`].
async fn probe_address(address: &part::Address, neighbours: &Neighbours) -> Result<UnclaimedAddress, String> {
    let ip = address.ip;
    let interface = interfaces::choose_interface(address)?;
    let mut probed_at_ms = boottime_ms();
    let find_other_owner = async {
        let Some(socket) = open_packet_socket(&interface, ip, neighbours.macs_of_powered_off_hosts())? else {
            return Ok(None);
        };
        let other_mac = socket.find_other_owner(PROBE_TIMEOUT).await?;
        let may_be_cached_answer =
            other_mac.as_ref().is_some_and(|mac| neighbours.macs_of_hosts_without_ip(ip).contains(mac));
        if !may_be_cached_answer {
            return Ok(other_mac);
        }
        // The MAC address in the answer belongs to a cluster host that has not reported having the IP
        // address, so a switch may have answered from its cache. Wait for that host's next heartbeat, and
        // probe again.
        tokio::time::sleep(HEARTBEAT_WAIT).await;
        probed_at_ms = boottime_ms();
        let Some(socket) = open_packet_socket(&interface, ip, neighbours.macs_of_hosts_without_ip(ip))?
        else {
            return Ok(None);
        };
        socket.find_other_owner(PROBE_TIMEOUT).await
    };
    match find_other_owner.await {
        Ok(None) => Ok(UnclaimedAddress { interface, probed_at_ms }),
        Ok(Some(mac)) => Err(format!(
            "{}, already uses the address {ip}. Remove the address from that machine",
            neighbours.describe_mac(&mac)
        )),
        Err(error) => Err(format!(
            "cannot check on {} whether another machine uses the address {ip}: {error}",
            interface.name
        )),
    }
}

/// Adds to `status` how long this host has had each virtual IP, and when it last announced it.
pub(crate) fn add_address_status(status: &mut Status, run_dir: &Path) {
    let now_ms = boottime_ms();
    for address in status.workloads.iter_mut().flat_map(|workload| &mut workload.addresses) {
        // If the interfaces cannot be read, the times are left out.
        let is_present = interfaces::find_by_address(address.ip).is_ok_and(|interface| interface.is_some());
        if is_present && let Some(marker) = AddressMarker::read(run_dir, address.ip) {
            address.held_for_ms = Some(now_ms.saturating_sub(marker.added_at_ms));
            address.announced_ago_ms =
                marker.last_announced_at_ms.map(|time_ms| now_ms.saturating_sub(time_ms));
        }
    }
}

/// Returns a warning if the address lies outside the networks of its interface, where clients may not reach
/// it.
pub fn wrong_interface_reason(address: &part::Address) -> Option<String> {
    let interface = interfaces::choose_interface(address).ok()?;
    let networks = interfaces::describe_network_mismatch(address, &interface)?;
    Some(format!(
        "has the address {}/{}, which is outside the network of its interface {} ({networks}). If this is wrong, correct the address or \
         `interface` in cluster.toml",
        address.ip, address.prefix_len, interface.name
    ))
}

/// Returns an explanation if the address is foreign, which means that this host has it although no agent has
/// added it. The agent must not touch such an address, because it may be the host's own.
pub fn foreign_address_reason(address: &part::Address, run_dir: &Path) -> Result<Option<String>, String> {
    let ip = address.ip;
    let Some(interface) = interfaces::find_by_address(ip)? else { return Ok(None) };
    if AddressMarker::read(run_dir, ip).is_some() {
        return Ok(None);
    }
    Ok(Some(format!(
        "this host already has the address {ip}, and the agent did not add it. If it is the host's own address, choose another virtual IP in cluster.toml. Otherwise, run `ip address delete {ip}/{} dev {}`",
        interface.prefix_len, interface.name
    )))
}

/// Opens a socket for probing and announcing `ip` on an interface. Answers that contain one of the
/// `ignored_macs` are disregarded. Returns `None` if the link has no MAC addresses, and thus needs neither
/// probes nor announcements.
fn open_packet_socket(
    interface: &NetworkInterface,
    ip: IpAddr,
    ignored_macs: Vec<MacAddress>,
) -> std::io::Result<Option<PacketSocket>> {
    let Some(hardware) = interface.hardware.clone() else { return Ok(None) };
    // This host's own answers are ignored too. If two of its interfaces are on one network, each answers for
    // the addresses of both.
    let local_macs = netlink::list_links()?.into_iter().map(|link| link.mac);
    let ignored_macs = local_macs.chain(ignored_macs).collect();
    PacketSocket::open(interface.index, hardware, ignored_macs, ip).map(Some)
}

#[cfg(test)]
mod tests;
