//! While this host has the address of a workload: announces it, looks whether another machine has it as well, and adds it again if another
//! program removes it.
//!
//! SAFE-1: only while this host has a quorum, and never once the agent has begun to remove the address. A host that was frozen takes no
//! clients away from the new holder.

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

/// The first announcements after the first one, and then each further one. Each takes `PROBE_TIMEOUT` besides.
const SOON: Duration = Duration::from_millis(100);
const SOON_TIMES: u32 = 5;
const REFRESH: Duration = Duration::from_secs(10);
/// How long the network of the address may take to come back after a program has restarted it. DHCP takes some seconds.
const RETURN_WAIT: Duration = Duration::from_secs(10);
/// How often the address is added again while it does not stay for as long as [`REFRESH`]. The program that removes it would win in the end.
const RETURNS_MAX: u32 = 10;

/// Holds the address until it is dropped.
pub(super) struct AddressHolder {
    work: AbortHandle,
    ip: IpAddr,
    shared: SharedAddressState,
    /// False once the agent removes the address. Locked while the address is added again.
    is_wanted: Arc<Mutex<bool>>,
}

impl Drop for AddressHolder {
    fn drop(&mut self) {
        *lock(&self.is_wanted) = false;
        self.work.abort();
        self.shared.problems.forget(self.ip);
    }
}

impl AddressHolder {
    /// The address was found there, or just added.
    pub(super) fn new(configured: part::Address, options: WorkloadOptions, at: NetworkInterface) -> Self {
        let (ip, shared, is_wanted) = (configured.ip, options.addresses.clone(), Arc::new(Mutex::new(true)));
        shared.neighbours.set_held(ip);
        let keeping = Keeping { configured, options, is_wanted: is_wanted.clone() };
        let place = AddressPlace { has_own: keeping.has_own(&at), at };
        Self { work: tokio::spawn(keeping.run(place)).abort_handle(), ip, shared, is_wanted }
    }

    /// Whether it has given the address up, because another program removes it.
    pub(super) fn has_ended(&self) -> bool {
        self.work.is_finished()
    }
}

struct Keeping {
    configured: part::Address,
    options: WorkloadOptions,
    is_wanted: Arc<Mutex<bool>>,
}

/// Where the address was last.
struct AddressPlace {
    at: NetworkInterface,
    /// Whether the host had an address of its own in the network, which comes first again: Linux uses the first one as the source of what the
    /// host sends.
    has_own: bool,
}

impl Keeping {
    async fn run(self, mut place: AddressPlace) {
        let ip = self.configured.ip;
        let changes = NetlinkWatcher::open();
        let (mut times, mut returns) = (0_u32, 0_u32);
        loop {
            let at = match interfaces::find_by_address(ip) {
                Ok(None) => {
                    returns += 1;
                    if returns > RETURNS_MAX || !self.bring_back(&place, &changes).await {
                        return;
                    }
                    times = 0;
                    continue;
                }
                Ok(Some(at)) => {
                    self.come_last(&at);
                    place = AddressPlace { has_own: self.has_own(&at), at: at.clone() };
                    Some(at)
                }
                Err(why) => {
                    tracing::warn!(%ip, why, "cannot announce an address");
                    None
                }
            };
            let pause = if times < SOON_TIMES { SOON } else { REFRESH };
            let work = async {
                // Its interface may have another MAC address than before.
                if let Some(at) = at.filter(|_| self.options.quorum_deadline.is_valid())
                    && let Err(error) = announce(&at, ip, &self.options).await
                {
                    tracing::warn!(%ip, interface = at.name, %error, "cannot announce an address, so clients may not find it yet");
                }
                tokio::time::sleep(pause).await;
            };
            tokio::select! {
                () = changes.wait_for_removal(ip) => {}
                () = work => if pause == REFRESH { returns = 0 },
            }
            times = times.saturating_add(1);
        }
    }

    /// Adds the address again as soon as its network is back. Says whether it did.
    async fn bring_back(&self, place: &AddressPlace, changes: &NetlinkWatcher) -> bool {
        let (ip, since) = (self.configured.ip, Instant::now());
        while since.elapsed() < RETURN_WAIT || self.options.addresses.is_disarmed.load(Ordering::Relaxed) {
            let at = interfaces::refresh(&place.at).filter(|at| at.is_up);
            if let Some(at) = at.filter(|at| !place.has_own || self.has_own(at)) {
                let wanted = lock(&self.is_wanted);
                if !*wanted {
                    return false;
                }
                // SAFE-1: checked right before, as nothing waits in between.
                if self.options.quorum_deadline.is_valid() {
                    match netlink::add_address(ip, place.at.prefix_len, at.index) {
                        Ok(()) => {
                            tracing::warn!(
                                "another program removed the address {ip} of a workload from the interface {name}, and the agent added it again. \
                                 Configure that program to keep the address: see /usr/share/doc/palisade/manual/reference/workloads.md#rare-cases",
                                name = at.name
                            );
                            return true;
                        }
                        Err(error) => {
                            tracing::warn!(%ip, interface = at.name, %error, "cannot add an address again")
                        }
                    }
                }
            }
            // Looked at again also if the kernel has nothing to tell: the quorum may be back.
            let _ = timeout(SOON, changes.wait_for_change()).await;
        }
        tracing::warn!(
            "another program removed the address {ip} of a workload, and its network did not come back"
        );
        false
    }

    /// Whether this host has an address here that belongs to no workload.
    fn has_own(&self, at: &NetworkInterface) -> bool {
        interfaces::addresses_in_network(&self.configured, at).into_iter().any(|ip| self.is_own(ip))
    }

    fn is_own(&self, ip: IpAddr) -> bool {
        ip != self.configured.ip && AddressMarker::read(&self.options.run_dir, ip).is_none()
    }

    /// A program that configures the network anew may have removed the host's own address and added it again, after the workload's. The host
    /// would then speak as the workload.
    fn come_last(&self, at: &NetworkInterface) {
        let ip = self.configured.ip;
        let there = interfaces::addresses_in_network(&self.configured, at);
        let mut after = there.into_iter().skip_while(|other| *other != ip);
        if !ip.is_ipv4()
            || !after.any(|other| self.is_own(other))
            || !interfaces::enable_promote_secondaries(at)
        {
            return;
        }
        let wanted = lock(&self.is_wanted);
        if *wanted && self.options.quorum_deadline.is_valid() {
            let moved = netlink::remove_address(ip, at.prefix_len, at.index)
                .and_then(|()| netlink::add_address(ip, at.prefix_len, at.index));
            if let Err(error) = moved {
                tracing::warn!(%ip, interface = at.name, %error, "cannot put an address behind the host's own one");
            }
        }
    }
}

/// Tells the network of the address, and looks whether another machine has it as well.
async fn announce(at: &NetworkInterface, ip: IpAddr, options: &WorkloadOptions) -> std::io::Result<()> {
    let Some(wire) = open_packet_socket(at, ip, options.addresses.neighbours.macs_of_hosts_without_ip(ip))?
    else {
        return Ok(());
    };
    wire.announce()?;
    AddressMarker::note_announced(&options.run_dir, ip)?;
    let rival = wire.find_other_holder(PROBE_TIMEOUT).await?;
    let rival = rival.map(|mac| options.addresses.neighbours.describe_mac(&mac));
    options.addresses.problems.set_conflict(ip, rival.as_deref());
    Ok(())
}
