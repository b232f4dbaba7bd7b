//! Watches the network of the hosts, from the first moment to the last, for the one thing that must never happen to the address of a
//! workload: that two machines have it at the same time. Clients would reach either of them.
//!
//! The lab asks for each address from a port of its own on the bridge, as a client does, so that a machine that announces nothing shows
//! too. What does not reach this port, because a port of the switch is closed, reaches no client either.

mod holders;
mod prober;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};

pub use self::holders::EthernetAddress;
use self::holders::{AddressAnnouncement, AddressHolders};
use self::prober::AddressProber;
use super::error::{Context, LabError, Result};
use super::hardware::{LabHardware, LabWorkload};
use super::lock;
use super::network::{self, LabNetwork};
use super::workload::WorkloadRun;

/// Between two questions. A machine that takes an address tells everybody, and then the lab asks at once.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// A workload that has run for so long has had its address meanwhile.
const HEARD_WITHIN_MS: u64 = 5000;

/// A running watch. Its thread ends soon after it is dropped.
#[derive(Debug)]
pub struct AddressWatcher {
    heard: Arc<Mutex<Heard>>,
    ends: Arc<AtomicBool>,
}

/// What the network has said.
#[derive(Debug, Default)]
struct Heard {
    holders: BTreeMap<IpAddr, AddressHolders>,
    /// Why nothing is heard any more.
    failure: Option<LabError>,
}

impl AddressWatcher {
    /// Watches the addresses of all workloads.
    ///
    /// # Errors
    /// There is no network namespace for clients, or the thread cannot be started.
    pub fn start(network: &LabNetwork, hardware: &LabHardware) -> Result<Self> {
        let addresses: Vec<IpAddr> = hardware.all_addresses().collect();
        let path = format!("/run/netns/{}", network.netns(network::CLIENT_MACHINE));
        let netns = File::open(&path).context(&path)?;
        let (heard, ends) = (Arc::<Mutex<Heard>>::default(), Arc::new(AtomicBool::new(false)));
        let work = {
            let (heard, ends) = (Arc::clone(&heard), Arc::clone(&ends));
            move || {
                // This thread alone moves there.
                let moved = setns(netns, CloneFlags::CLONE_NEWNET).context(&path);
                let ended = moved.and_then(|()| listen(&addresses, &heard, &ends));
                lock(&heard).failure = ended.err();
            }
        };
        std::thread::Builder::new().name("addresses".into()).spawn(work).context("a thread")?;
        Ok(Self { heard, ends })
    }

    /// That at most one machine had each address at any time.
    ///
    /// # Errors
    /// Two machines had it, or nothing was heard.
    pub fn check_all(&self, hardware: &LabHardware) -> Result<()> {
        let heard = lock(&self.heard);
        if let Some(failure) = &heard.failure {
            return Err(LabError::new(format!("nothing was heard of the addresses: {failure}")));
        }
        let mut held =
            heard.holders.iter().filter_map(|(ip, holders)| Some((ip, holders.simultaneous_holders()?)));
        if let Some((ip, (one, other))) = held.next() {
            let (one, other) = (told(hardware, &one), told(hardware, &other));
            return Err(LabError::new(format!(
                "two machines had the address {ip} at the same time: {one} and {other}"
            )));
        }
        let was_held =
            |ip: &&IpAddr| heard.holders.get(*ip).is_some_and(|holders| !holders.holder_changes().is_empty());
        match hardware.addresses.iter().find(|ip| !was_held(ip)) {
            Some(ip) => Err(LabError::new(format!("no machine ever answered for the address {ip}"))),
            None => Ok(()),
        }
    }

    /// That the machines that had the address of a workload are those that ran it. `runs` are its runs.
    ///
    /// # Errors
    /// They are not, or no machine had it.
    pub fn check(&self, hardware: &LabHardware, workload: &LabWorkload, runs: &[WorkloadRun]) -> Result<()> {
        let Some(ip) = workload.ip() else { return Ok(()) };
        let holders = lock(&self.heard).holders.get(&ip).cloned().unwrap_or_default();
        let name = |word: AddressAnnouncement| told(hardware, &word);
        let of = format!("the address {ip} of workload {}", workload.name);
        if let Some((other, again)) = holders.stale_holder(|mac| network::host_with_mac(hardware, mac), runs)
        {
            let (other, again) = (name(other), name(again));
            return Err(LabError::new(format!(
                "{again} has {of} again without a new start of the workload, after {other} had taken it over"
            )));
        }
        // Otherwise, this check could pass because the lab is deaf.
        let ran_long = runs.iter().any(|run| run.last_line_at_ms - run.first_line_at_ms > HEARD_WITHIN_MS);
        if ran_long && holders.holder_changes().is_empty() {
            return Err(LabError::new(format!(
                "no machine ever answered for {of}, although the workload ran"
            )));
        }
        Ok(())
    }

    /// That clients of a workload reach it on this host, if it has an address.
    ///
    /// # Errors
    /// No machine has answered for the address yet, or another one was the last to do so.
    pub fn check_leads_to(&self, hardware: &LabHardware, workload: &LabWorkload, host: &str) -> Result<()> {
        let Some(ip) = workload.ip() else { return Ok(()) };
        let last =
            lock(&self.heard).holders.get(&ip).and_then(|holders| holders.holder_changes().last().copied());
        let has_it = last.and_then(|word| network::host_with_mac(hardware, word.sender)) == Some(host);
        let other = || last.map_or_else(|| "no machine".to_owned(), |word| told(hardware, &word));
        has_it
            .then_some(())
            .ok_or_else(|| LabError::new(format!("{host} does not have {ip}, but {}", other())))
    }

    /// Which machines had each address, one after another, for the person who reads about a failure.
    #[must_use]
    pub fn describe_holders(&self, hardware: &LabHardware) -> String {
        let heard = lock(&self.heard);
        let of = |(ip, holders): (&IpAddr, &AddressHolders)| {
            let had: String =
                holders.holder_changes().iter().map(|word| told(hardware, word) + "\n").collect();
            format!("--- {ip}: which machine had it\n{had}")
        };
        heard.holders.iter().map(of).collect()
    }
}

/// A machine, by its name if it is a host.
fn told(hardware: &LabHardware, word: &AddressAnnouncement) -> String {
    let host = network::host_with_mac(hardware, word.sender).unwrap_or("another machine");
    format!("{host} (MAC address {}, heard at {} ms)", word.sender, word.at_ms)
}

impl Drop for AddressWatcher {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
    }
}

fn listen(addresses: &[IpAddr], heard: &Mutex<Heard>, ends: &AtomicBool) -> Result<()> {
    let open =
        |ip: &IpAddr| Ok((*ip, AddressProber::open(network::CLIENT_INTERFACE, network::CLIENT_MAC, *ip)?));
    let inquiries = addresses.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut next = Instant::now();
    while !ends.load(Ordering::Relaxed) {
        let is_time = Instant::now() >= next;
        if is_time {
            next = Instant::now() + ASK_EVERY;
        }
        for (ip, inquiry) in &inquiries {
            let mut heard = lock(heard);
            let holders = heard.holders.entry(*ip).or_default();
            let mut is_taken = false;
            while let Some(word) = inquiry.receive() {
                is_taken |= !word.is_reply;
                holders.handle_announcement(word);
            }
            if is_time || is_taken {
                holders.handle_query();
                inquiry.send_query()?;
            }
        }
        let mut sockets: Vec<_> =
            inquiries.iter().map(|(_, inquiry)| PollFd::new(inquiry.as_fd(), PollFlags::POLLIN)).collect();
        let left = next.saturating_duration_since(Instant::now());
        let _ = poll(&mut sockets, PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO));
    }
    Ok(())
}
