//! Maintains a virtual IP while this host has it. A background task announces the address periodically,
//! probes whether another machine uses it too, and adds it again if another program, such as a network
//! manager, removes it.
//!
//! SAFE-1: the task announces or adds the address only while this host has a quorum, and never once the agent
//! has begun to remove it. A host that wakes up from a freeze therefore cannot draw clients away from the
//! host that has taken over.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_config::part;
use palisade_os::sync::lock;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::interfaces::{self, NetworkInterface};
use super::marker::AddressMarker;
use super::netlink::{self, NetlinkWatcher};
use super::{PROBE_TIMEOUT, SharedAddressState, open_packet_socket};
use crate::workload::WorkloadOptions;

/// The pause after each of the first [`INITIAL_ANNOUNCEMENTS`]. The probe that follows each announcement adds
/// `PROBE_TIMEOUT` to it.
const INITIAL_ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
const INITIAL_ANNOUNCEMENTS: u32 = 5;
/// The pause after each later announcement.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the conditions for restoring a removed address are checked again.
const RESTORE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the interface to come back after a program has reconfigured it. DHCP takes a few
/// seconds.
const NETWORK_RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on consecutive restores. If another program removes the address more often than this, each time
/// before a full [`ANNOUNCE_INTERVAL`] has passed, the task gives up.
const RESTORES_MAX: u32 = 10;

/// A handle to the task that maintains the address. Dropping it stops the task.
pub(super) struct AddressHolder {
    task: AbortHandle,
    ip: IpAddr,
    shared: SharedAddressState,
    /// Becomes false when the agent begins to remove the address. The task holds this lock while it adds the
    /// address, so it cannot add the address during or after the removal.
    is_wanted: Arc<Mutex<bool>>,
}

impl Drop for AddressHolder {
    fn drop(&mut self) {
        *lock(&self.is_wanted) = false;
        self.task.abort();
        self.shared.problems.forget(self.ip);
    }
}

impl AddressHolder {
    /// Starts maintaining an address that `interface` already has.
    pub(super) fn new(
        configured: part::Address,
        options: WorkloadOptions,
        interface: NetworkInterface,
    ) -> Self {
        let ip = configured.ip;
        let shared = options.addresses.clone();
        let is_wanted = Arc::new(Mutex::new(true));
        shared.neighbours.set_held(ip);
        let holder_task = HolderTask { configured, options, is_wanted: is_wanted.clone() };
        let location = LastLocation { has_host_address: holder_task.has_host_address(&interface), interface };
        Self { task: tokio::spawn(holder_task.run(location)).abort_handle(), ip, shared, is_wanted }
    }

    /// Whether the task has given up, because it could not restore the address.
    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

struct HolderTask {
    configured: part::Address,
    options: WorkloadOptions,
    is_wanted: Arc<Mutex<bool>>,
}

/// The interface on which the address was last seen.
struct LastLocation {
    interface: NetworkInterface,
    /// Whether the host had an address of its own in the same network. If so, the virtual IP is restored only
    /// after that address is back, because Linux uses the first address as the source of outgoing packets.
    has_host_address: bool,
}

impl HolderTask {
    async fn run(self, mut location: LastLocation) {
        let ip = self.configured.ip;
        let watcher = NetlinkWatcher::open();
        let mut announcement_count = 0_u32;
        let mut restore_count = 0_u32;
        loop {
            let interface = match interfaces::find_by_address(ip) {
                Ok(None) => {
                    restore_count += 1;
                    if restore_count > RESTORES_MAX || !self.restore(&location, &watcher).await {
                        return;
                    }
                    announcement_count = 0;
                    continue;
                }
                Ok(Some(interface)) => {
                    self.reorder_after_host_address(&interface);
                    location = LastLocation {
                        has_host_address: self.has_host_address(&interface),
                        interface: interface.clone(),
                    };
                    Some(interface)
                }
                Err(reason) => {
                    tracing::warn!(%ip, why = reason, "cannot announce a virtual IP");
                    None
                }
            };
            let pause = if announcement_count < INITIAL_ANNOUNCEMENTS {
                INITIAL_ANNOUNCE_INTERVAL
            } else {
                ANNOUNCE_INTERVAL
            };
            let announce_and_wait = async {
                // The interface is read afresh in each round, because its MAC address may have changed.
                if let Some(interface) = interface
                    && self.options.quorum_deadline.is_valid()
                    && let Err(error) = announce(&interface, ip, &self.options).await
                {
                    tracing::warn!(%ip, interface = interface.name, %error, "cannot announce a virtual IP, so clients may not reach it yet");
                }
                tokio::time::sleep(pause).await;
            };
            tokio::select! {
                () = watcher.wait_for_removal(ip) => {}
                () = announce_and_wait => if pause == ANNOUNCE_INTERVAL { restore_count = 0 },
            }
            announcement_count = announcement_count.saturating_add(1);
        }
    }

    /// Adds the address again as soon as its interface is ready. Returns whether it succeeded.
    async fn restore(&self, location: &LastLocation, watcher: &NetlinkWatcher) -> bool {
        let ip = self.configured.ip;
        let started_at = Instant::now();
        while started_at.elapsed() < NETWORK_RETURN_TIMEOUT
            || self.options.addresses.is_disarmed.load(Ordering::Relaxed)
        {
            if let Some(interface) = interfaces::refresh(&location.interface)
                && interface.is_up
                && (!location.has_host_address || self.has_host_address(&interface))
            {
                let is_wanted = lock(&self.is_wanted);
                if !*is_wanted {
                    return false;
                }
                // SAFE-1: there is no await between this check and adding the address, so the check cannot
                // become stale.
                if self.options.quorum_deadline.is_valid() {
                    match netlink::add_address(ip, location.interface.prefix_len, interface.index) {
                        Ok(()) => {
                            tracing::warn!(
                                "another program removed the virtual IP {ip} from the interface {name}, and the agent added it again. \
                                 Configure that program to keep the address: see /usr/share/doc/palisade/manual/reference/workloads.md#rare-cases",
                                name = interface.name
                            );
                            return true;
                        }
                        Err(error) => {
                            tracing::warn!(%ip, interface = interface.name, %error, "cannot restore a virtual IP")
                        }
                    }
                }
            }
            // The timeout is needed because the quorum may return without any notification from the kernel.
            let _ = timeout(RESTORE_RETRY_INTERVAL, watcher.wait_for_change()).await;
        }
        tracing::warn!("another program removed the virtual IP {ip}, and its network did not come back");
        false
    }

    /// Whether the interface has an address in the virtual IP's network that belongs to the host rather than
    /// to a workload.
    fn has_host_address(&self, interface: &NetworkInterface) -> bool {
        interfaces::addresses_in_network(&self.configured, interface)
            .into_iter()
            .any(|ip| self.is_host_address(ip))
    }

    fn is_host_address(&self, ip: IpAddr) -> bool {
        ip != self.configured.ip && AddressMarker::read(&self.options.run_dir, ip).is_none()
    }

    /// Re-adds an IPv4 virtual IP if it precedes the host's own address. That happens when a network manager
    /// removes the host's address and adds it again. The host would then use the virtual IP as the source of
    /// its own packets.
    fn reorder_after_host_address(&self, interface: &NetworkInterface) {
        let ip = self.configured.ip;
        let addresses = interfaces::addresses_in_network(&self.configured, interface);
        let mut later_addresses = addresses.into_iter().skip_while(|other| *other != ip);
        if !ip.is_ipv4()
            || !later_addresses.any(|other| self.is_host_address(other))
            || !interfaces::enable_promote_secondaries(interface)
        {
            return;
        }
        let is_wanted = lock(&self.is_wanted);
        if *is_wanted && self.options.quorum_deadline.is_valid() {
            let result = netlink::remove_address(ip, interface.prefix_len, interface.index)
                .and_then(|()| netlink::add_address(ip, interface.prefix_len, interface.index));
            if let Err(error) = result {
                tracing::warn!(%ip, interface = interface.name, %error, "cannot make a virtual IP secondary to the host's own address");
            }
        }
    }
}

/// Announces the address to the network, and then probes whether another machine uses it too.
async fn announce(
    interface: &NetworkInterface,
    ip: IpAddr,
    options: &WorkloadOptions,
) -> std::io::Result<()> {
    let Some(socket) =
        open_packet_socket(interface, ip, options.addresses.neighbours.macs_of_hosts_without_ip(ip))?
    else {
        return Ok(());
    };
    socket.announce()?;
    AddressMarker::note_announced(&options.run_dir, ip)?;
    let other_machine = socket.find_other_owner(PROBE_TIMEOUT).await?;
    let other_machine = other_machine.map(|mac| options.addresses.neighbours.describe_mac(&mac));
    options.addresses.problems.set_conflict(ip, other_machine.as_deref());
    Ok(())
}
