//! Addresses of workloads: added to an interface of the host that runs the workload, and announced to its network.
//!
//! Before the address is taken, the network is asked whether another machine has it. Afterwards it is announced again and again, since a
//! switch or a client may miss the first packets (`holder`).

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

/// How long another machine may take to say that it has the address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// Somebody may just have added the address to another host. Within this time, that host has said so: it tells others at its next
/// heartbeat.
const WORD_WAIT: Duration = Duration::from_secs(1);
/// How long it counts that no other machine has said so, in ms: the parts before the address start meanwhile.
const ANSWER_COUNTS_MS: u64 = 1000;

/// The state that the run loop and the addresses of all workloads share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedAddressState {
    pub(crate) problems: AddressProblems,
    pub(crate) neighbours: Neighbours,
    pub(crate) traffic: TrafficMonitor,
    /// Work on the network is announced, so the interface of an address may be away for any time.
    is_disarmed: Arc<AtomicBool>,
}

impl SharedAddressState {
    pub(crate) fn set_disarmed(&self, is_disarmed: bool) {
        self.is_disarmed.store(is_disarmed, Ordering::Relaxed);
    }
}

pub(super) struct Address {
    host: Arc<SharedDriverState>,
    configured: part::Address,
    conflict_probe: Mutex<Option<AddressProbe>>,
    holder: Mutex<Option<AddressHolder>>,
}

/// The network is asked for the address, and may have answered.
struct AddressProbe(JoinHandle<Result<UnclaimedAddress, String>>);

/// Where the address belongs. No other machine had it when the network was asked.
struct UnclaimedAddress {
    interface: NetworkInterface,
    probed_at_ms: u64,
}

impl PartSettings for part::Address {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let (host, configured) = (of.host.clone(), self.clone());
        PartDriver::from(Address {
            host,
            configured,
            conflict_probe: Mutex::default(),
            holder: Mutex::default(),
        })
    }
}

#[async_trait]
impl PartBackend for Address {
    fn prepare(&self) {
        let (configured, neighbours) =
            (self.configured.clone(), self.host.options.addresses.neighbours.clone());
        let answer = tokio::spawn(async move { free_place(&configured, &neighbours).await });
        *lock(&self.conflict_probe) = Some(AddressProbe(answer));
    }

    async fn start(&self) -> Result<(), StartError> {
        let (ip, prefix) = (self.configured.ip, self.configured.prefix_len);
        let found = self.free_place().await.map_err(StartError::NotBegun)?;
        if let Some(why) = self.foreign()? {
            return Err(StartError::NotBegun(why));
        }
        // SAFE-1: the host may have hung since it was told to start the workload, and another host may have the address by now.
        if !self.host.options.quorum_deadline.is_valid() {
            return Err(StartError::NotBegun(format!(
                "this host lost its quorum before it added the address {ip}"
            )));
        }
        // Before the address is there: what the agent has not added, it never removes.
        AddressMarker::note_added(&self.host.options.run_dir, ip)?;
        netlink::add_address(ip, prefix, found.index).map_err(|error| {
            format!("cannot add the address {ip}/{prefix} to the interface {}: {error}", found.name)
        })?;
        self.hold(&found);
        Ok(())
    }

    async fn stop(&self) -> Result<(), String> {
        self.remove().await
    }

    async fn kill(&self) -> Result<(), String> {
        self.remove().await
    }

    async fn status(&self) -> ObservedState {
        let observed = self.look();
        self.tell_place();
        observed
    }

    /// An address that the agent has not added does not belong to the workload, and the host may join the cluster. Others see it in the
    /// network, and do not take it.
    async fn state_after_kill(&self) -> ObservedState {
        if matches!(self.foreign(), Ok(Some(_))) { ObservedState::Stopped } else { self.status().await }
    }

    async fn autostart(&self) -> Autostart {
        // Asked also on hosts that never run the workload: they may have its address, too.
        self.tell_place();
        self.host.options.addresses.traffic.start_periodic_tests();
        // Whether something else adds the address cannot be found out here. The probe on the network finds it.
        Autostart::Off
    }

    /// A carrier may be back in the next moment.
    fn can_start(&self) -> CanStart {
        match (
            interfaces::candidate_interfaces(&self.configured),
            interfaces::choose_interface(&self.configured),
        ) {
            (Err(why), _) => CanStart::No(why),
            (Ok(_), Err(why)) => CanStart::Doubtful(why),
            (Ok(_), Ok(_)) => CanStart::Yes,
        }
    }
}

impl Address {
    fn look(&self) -> ObservedState {
        match self.foreign() {
            Ok(None) => {}
            Ok(Some(why)) | Err(why) => return ObservedState::Unknown { reason: why },
        }
        match interfaces::find_by_address(self.configured.ip) {
            Ok(Some(found)) => {
                // The agent that added the address may have been restarted since.
                self.hold(&found);
                self.host.options.addresses.problems.set_interface(self.configured.ip, &found);
                ObservedState::Running
            }
            Ok(None) => {
                let mut holder = lock(&self.holder);
                // Another program has removed it, and it is about to be back.
                if holder.as_ref().is_some_and(|holder| !holder.has_ended()) {
                    return ObservedState::Running;
                }
                holder.take();
                ObservedState::Stopped
            }
            Err(why) => ObservedState::Unknown { reason: why },
        }
    }

    /// Others learn by which MAC addresses this host shows in the network, and whether it has the address for another reason.
    fn tell_place(&self) {
        let (ip, is_held) = (self.configured.ip, lock(&self.holder).is_some());
        let held = interfaces::find_by_address(ip).ok().flatten();
        let is_there = held.is_some();
        let places =
            interfaces::candidate_interfaces(&self.configured).unwrap_or_default().into_iter().chain(held);
        let macs = places.filter_map(|place| Some(place.hardware?.mac)).collect();
        self.host
            .options
            .addresses
            .neighbours
            .set_local(ip, LocalAddressState { macs, is_present: is_there, is_held_for_workload: is_held });
    }

    /// As [`free_place`], which may have been asked already.
    async fn free_place(&self) -> Result<NetworkInterface, String> {
        let asked = lock(&self.conflict_probe).take();
        if let Some(AddressProbe(answer)) = asked
            && let Ok(Ok(UnclaimedAddress { interface: place, probed_at_ms: asked_ms })) = answer.await
            // This host may have hung since.
            && boottime_ms().saturating_sub(asked_ms) <= ANSWER_COUNTS_MS
        {
            return Ok(place);
        }
        let free = free_place(&self.configured, &self.host.options.addresses.neighbours).await?;
        Ok(free.interface)
    }

    async fn remove(&self) -> Result<(), String> {
        // Before anything else: it must not add the address again.
        lock(&self.holder).take();
        if self.foreign()?.is_some() {
            return Ok(());
        }
        while let Some(found) = interfaces::find_by_address(self.configured.ip)? {
            let _ = interfaces::enable_promote_secondaries(&found);
            netlink::remove_address(self.configured.ip, found.prefix_len, found.index).map_err(|error| {
                format!(
                    "cannot remove the address {} from the interface {}: {error}",
                    self.configured.ip, found.name
                )
            })?;
        }
        self.tell_place();
        Ok(())
    }

    fn foreign(&self) -> Result<Option<String>, String> {
        foreign_address_reason(&self.configured, &self.host.options.run_dir)
    }

    /// Announces the address for as long as this host has it.
    fn hold(&self, at: &NetworkInterface) {
        let mut holder = lock(&self.holder);
        if holder.as_ref().is_none_or(AddressHolder::has_ended) {
            *holder =
                Some(AddressHolder::new(self.configured.clone(), self.host.options.clone(), at.clone()));
        }
    }
}

/// Where the address belongs, if no other machine says within [`PROBE_TIMEOUT`] that it has it.
async fn free_place(address: &part::Address, neighbours: &Neighbours) -> Result<UnclaimedAddress, String> {
    let ip = address.ip;
    let found = interfaces::choose_interface(address)?;
    let mut asked_ms = boottime_ms();
    let asked = async {
        let Some(wire) = open_packet_socket(&found, ip, neighbours.macs_of_off_hosts())? else {
            return Ok(None);
        };
        let holder = wire.find_other_holder(PROBE_TIMEOUT).await?;
        let Some(_) =
            holder.as_ref().filter(|holder| neighbours.macs_of_hosts_without_ip(ip).contains(holder))
        else {
            return Ok(holder);
        };
        tokio::time::sleep(WORD_WAIT).await;
        asked_ms = boottime_ms();
        let Some(wire) = open_packet_socket(&found, ip, neighbours.macs_of_hosts_without_ip(ip))? else {
            return Ok(None);
        };
        wire.find_other_holder(PROBE_TIMEOUT).await
    };
    match asked.await {
        Ok(None) => Ok(UnclaimedAddress { interface: found, probed_at_ms: asked_ms }),
        Ok(Some(mac)) => Err(format!(
            "{}, already uses the address {ip}. Remove the address from that machine",
            neighbours.describe_mac(&mac)
        )),
        Err(error) => Err(format!(
            "cannot ask on {} whether another machine uses the address {ip}: {error}",
            found.name
        )),
    }
}

/// Adds what only this host knows of its own addresses.
pub(crate) fn add_address_status(status: &mut Status, run_dir: &Path) {
    let now_ms = boottime_ms();
    for address in status.workloads.iter_mut().flat_map(|workload| &mut workload.addresses) {
        // An interface that cannot be read has nothing to tell.
        let is_here = interfaces::find_by_address(address.ip).is_ok_and(|found| found.is_some());
        if let Some(mark) = AddressMarker::read(run_dir, address.ip).filter(|_| is_here) {
            address.held_for_ms = Some(now_ms.saturating_sub(mark.added_at_ms));
            address.announced_ago_ms = mark.last_announced_at_ms.map(|at| now_ms.saturating_sub(at));
        }
    }
}

/// Why clients may not reach the address on its interface.
pub fn wrong_interface_reason(address: &part::Address) -> Option<String> {
    let found = interfaces::choose_interface(address).ok()?;
    let networks = interfaces::describe_network_mismatch(address, &found)?;
    Some(format!(
        "has the address {}/{}, which is outside the network of its interface {} ({networks}). If this is wrong, correct the address or \
         `interface` in cluster.toml",
        address.ip, address.prefix_len, found.name
    ))
}

/// Why the agent must leave the address alone: this host has it, and no agent has added it. It may be the host's own.
pub fn foreign_address_reason(address: &part::Address, run_dir: &Path) -> Result<Option<String>, String> {
    let ip = address.ip;
    let found = interfaces::find_by_address(ip)?.filter(|_| AddressMarker::read(run_dir, ip).is_none());
    Ok(found.map(|found| {
        format!(
            "this host already has the address {ip}, and the agent did not add it. If it is the host's own address, write another one into \
             cluster.toml. Otherwise, run `ip address delete {ip}/{} dev {}`",
            found.prefix_len, found.name
        )
    }))
}

/// `None`: the interface has no MAC addresses, so nobody is asked or told.
/// Opens the network of an interface. Answers about the `others` do not count.
fn open_packet_socket(
    at: &NetworkInterface,
    ip: IpAddr,
    others: Vec<MacAddress>,
) -> std::io::Result<Option<PacketSocket>> {
    let Some(hardware) = at.hardware.clone() else { return Ok(None) };
    // Two interfaces of this host may be on one network, where each answers for all of its addresses.
    let own = netlink::list_links()?.into_iter().map(|link| link.mac);
    let others = own.chain(others).collect();
    PacketSocket::open(at.index, hardware, others, ip).map(Some)
}

#[cfg(test)]
mod tests;
