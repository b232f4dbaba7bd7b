//! Addresses of workloads: added to an interface of the host that runs the workload, and announced to its network.
//!
//! Before the address is taken, the network is asked whether another machine has it. Afterwards it is announced again and again, since a
//! switch or a client may miss the first packets (`holder`).

mod holder;
mod interfaces;
mod mark;
mod neighbours;
mod netlink;
mod packet;
mod traffic;
mod trouble;
mod wire;

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use palisade_core::config::part;
use palisade_core::status::Status;
use palisade_os::sync::lock;
use palisade_proto::message::MacAddress;
use tokio::task::JoinHandle;

use super::driver::{Connect, Drive, Driver, Host, Of, StartError};
use super::{Autostart, CanStart, Observed};
use crate::identity::boottime_ms;
use holder::Holder;
use interfaces::Interface;
use mark::Mark;
use neighbours::{Neighbours, OwnPlace};
use traffic::Traffic;
use trouble::Troubles;
use wire::Wire;

/// How long another machine may take to say that it has the address.
const PROBE_WAIT: Duration = Duration::from_millis(100);
/// Somebody may just have added the address to another host. Within this time, that host has said so: it tells others at its next
/// heartbeat.
const WORD_WAIT: Duration = Duration::from_secs(1);
/// How long it counts that no other machine has said so, in ms: the parts before the address start meanwhile.
const ANSWER_COUNTS_MS: u64 = 1000;

/// The state that the run loop and the addresses of all workloads share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared {
    pub(crate) troubles: Troubles,
    pub(crate) neighbours: Neighbours,
    pub(crate) traffic: Traffic,
    /// Work on the network is announced, so the interface of an address may be away for any time.
    is_disarmed: Arc<AtomicBool>,
}

impl Shared {
    pub(crate) fn set_disarmed(&self, is_disarmed: bool) {
        self.is_disarmed.store(is_disarmed, Ordering::Relaxed);
    }
}

pub(super) struct Address {
    host: Arc<Host>,
    configured: part::Address,
    asked: Mutex<Option<Asked>>,
    holder: Mutex<Option<Holder>>,
}

/// The network is asked for the address, and may have answered.
struct Asked(JoinHandle<Result<Free, String>>);

/// Where the address belongs. No other machine had it when the network was asked.
struct Free {
    place: Interface,
    asked_ms: u64,
}

impl Connect for part::Address {
    fn driver(&self, of: Of<'_>) -> Driver {
        let (host, configured) = (of.host.clone(), self.clone());
        Driver::from(Address { host, configured, asked: Mutex::default(), holder: Mutex::default() })
    }
}

#[async_trait]
impl Drive for Address {
    fn prepare(&self) {
        let (configured, neighbours) =
            (self.configured.clone(), self.host.options.addresses.neighbours.clone());
        let answer = tokio::spawn(async move { free_place(&configured, &neighbours).await });
        *lock(&self.asked) = Some(Asked(answer));
    }

    async fn start(&self) -> Result<(), StartError> {
        let (ip, prefix) = (self.configured.ip, self.configured.prefix_len);
        let found = self.free_place().await.map_err(StartError::NotBegun)?;
        if let Some(why) = self.foreign()? {
            return Err(StartError::NotBegun(why));
        }
        // SAFE-1: the host may have hung since it was told to start the workload, and another host may have the address by now.
        if !self.host.options.quorum.is_valid() {
            return Err(StartError::NotBegun(format!(
                "this host lost its quorum before it added the address {ip}"
            )));
        }
        // Before the address is there: what the agent has not added, it never removes.
        Mark::add(&self.host.options.run_dir, ip)?;
        netlink::add(ip, prefix, found.index).map_err(|error| {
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

    async fn status(&self) -> Observed {
        let observed = self.look();
        self.tell_place();
        observed
    }

    /// An address that the agent has not added does not belong to the workload, and the host may join the cluster. Others see it in the
    /// network, and do not take it.
    async fn left(&self) -> Observed {
        if matches!(self.foreign(), Ok(Some(_))) { Observed::Stopped } else { self.status().await }
    }

    async fn autostart(&self) -> Autostart {
        // Asked also on hosts that never run the workload: they may have its address, too.
        self.tell_place();
        self.host.options.addresses.traffic.begin_tests();
        // Whether something else adds the address cannot be found out here. The probe on the network finds it.
        Autostart::Off
    }

    /// A carrier may be back in the next moment.
    fn can_start(&self) -> CanStart {
        match (interfaces::places_of(&self.configured), interfaces::place_of(&self.configured)) {
            (Err(why), _) => CanStart::No(why),
            (Ok(_), Err(why)) => CanStart::Unknown(why),
            (Ok(_), Ok(_)) => CanStart::Yes,
        }
    }
}

impl Address {
    fn look(&self) -> Observed {
        match self.foreign() {
            Ok(None) => {}
            Ok(Some(why)) | Err(why) => return Observed::Unknown { why },
        }
        match interfaces::holding(self.configured.ip) {
            Ok(Some(found)) => {
                // The agent that added the address may have been restarted since.
                self.hold(&found);
                self.host.options.addresses.troubles.set_interface(self.configured.ip, &found);
                Observed::Running
            }
            Ok(None) => {
                let mut holder = lock(&self.holder);
                // Another program has removed it, and it is about to be back.
                if holder.as_ref().is_some_and(|holder| !holder.has_ended()) {
                    return Observed::Running;
                }
                holder.take();
                Observed::Stopped
            }
            Err(why) => Observed::Unknown { why },
        }
    }

    /// Others learn by which MAC addresses this host shows in the network, and whether it has the address for another reason.
    fn tell_place(&self) {
        let (ip, is_held) = (self.configured.ip, lock(&self.holder).is_some());
        let held = interfaces::holding(ip).ok().flatten();
        let is_there = held.is_some();
        let places = interfaces::places_of(&self.configured).unwrap_or_default().into_iter().chain(held);
        let macs = places.filter_map(|place| Some(place.hardware?.mac)).collect();
        self.host.options.addresses.neighbours.set_own(ip, OwnPlace { macs, is_there, is_held });
    }

    /// As [`free_place`], which may have been asked already.
    async fn free_place(&self) -> Result<Interface, String> {
        let asked = lock(&self.asked).take();
        if let Some(Asked(answer)) = asked
            && let Ok(Ok(Free { place, asked_ms })) = answer.await
            // This host may have hung since.
            && boottime_ms().saturating_sub(asked_ms) <= ANSWER_COUNTS_MS
        {
            return Ok(place);
        }
        let free = free_place(&self.configured, &self.host.options.addresses.neighbours).await?;
        Ok(free.place)
    }

    async fn remove(&self) -> Result<(), String> {
        // Before anything else: it must not add the address again.
        lock(&self.holder).take();
        if self.foreign()?.is_some() {
            return Ok(());
        }
        while let Some(found) = interfaces::holding(self.configured.ip)? {
            let _ = interfaces::keep_others(&found);
            netlink::remove(self.configured.ip, found.prefix, found.index).map_err(|error| {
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
        foreign(&self.configured, &self.host.options.run_dir)
    }

    /// Announces the address for as long as this host has it.
    fn hold(&self, at: &Interface) {
        let mut holder = lock(&self.holder);
        if holder.as_ref().is_none_or(Holder::has_ended) {
            *holder = Some(Holder::new(self.configured.clone(), self.host.options.clone(), at.clone()));
        }
    }
}

/// Where the address belongs, if no other machine says within [`PROBE_WAIT`] that it has it.
async fn free_place(address: &part::Address, neighbours: &Neighbours) -> Result<Free, String> {
    let ip = address.ip;
    let found = interfaces::place_of(address)?;
    let mut asked_ms = boottime_ms();
    let asked = async {
        let Some(wire) = open(&found, ip, neighbours.off())? else { return Ok(None) };
        let holder = wire.other_holder(PROBE_WAIT).await?;
        let Some(_) = holder.as_ref().filter(|holder| neighbours.without(ip).contains(holder)) else {
            return Ok(holder);
        };
        tokio::time::sleep(WORD_WAIT).await;
        asked_ms = boottime_ms();
        let Some(wire) = open(&found, ip, neighbours.without(ip))? else { return Ok(None) };
        wire.other_holder(PROBE_WAIT).await
    };
    match asked.await {
        Ok(None) => Ok(Free { place: found, asked_ms }),
        Ok(Some(mac)) => Err(format!(
            "{}, already uses the address {ip}. Remove the address from that machine",
            neighbours.name(&mac)
        )),
        Err(error) => Err(format!(
            "cannot ask on {} whether another machine uses the address {ip}: {error}",
            found.name
        )),
    }
}

/// Adds what only this host knows of its own addresses.
pub(crate) fn describe(status: &mut Status, run_dir: &Path) {
    let now_ms = boottime_ms();
    for address in status.workloads.iter_mut().flat_map(|workload| &mut workload.addresses) {
        // An interface that cannot be read has nothing to tell.
        let is_here = interfaces::holding(address.ip).is_ok_and(|found| found.is_some());
        if let Some(mark) = Mark::read(run_dir, address.ip).filter(|_| is_here) {
            address.held_for_ms = Some(now_ms.saturating_sub(mark.added_ms));
            address.announced_ago_ms = mark.announced_ms.map(|at| now_ms.saturating_sub(at));
        }
    }
}

/// Why clients may not reach the address on its interface.
pub fn misplaced(address: &part::Address) -> Option<String> {
    let found = interfaces::place_of(address).ok()?;
    let networks = interfaces::other_networks(address, &found)?;
    Some(format!(
        "has the address {}/{}, which is outside the network of its interface {} ({networks}). If this is wrong, correct the address or \
         `interface` in cluster.toml",
        address.ip, address.prefix_len, found.name
    ))
}

/// Why the agent must leave the address alone: this host has it, and no agent has added it. It may be the host's own.
pub fn foreign(address: &part::Address, run_dir: &Path) -> Result<Option<String>, String> {
    let ip = address.ip;
    let found = interfaces::holding(ip)?.filter(|_| Mark::read(run_dir, ip).is_none());
    Ok(found.map(|found| {
        format!(
            "this host already has the address {ip}, and the agent did not add it. If it is the host's own address, write another one into \
             cluster.toml. Otherwise, run `ip address delete {ip}/{} dev {}`",
            found.prefix, found.name
        )
    }))
}

/// `None`: the interface has no MAC addresses, so nobody is asked or told.
/// Opens the network of an interface. Answers about the `others` do not count.
fn open(at: &Interface, ip: IpAddr, others: Vec<MacAddress>) -> std::io::Result<Option<Wire>> {
    let Some(hardware) = at.hardware.clone() else { return Ok(None) };
    // Two interfaces of this host may be on one network, where each answers for all of its addresses.
    let own = netlink::links()?.into_iter().map(|link| link.mac);
    let others = own.chain(others).collect();
    Wire::open(at.index, hardware, others, ip).map(Some)
}

#[cfg(test)]
mod tests;
