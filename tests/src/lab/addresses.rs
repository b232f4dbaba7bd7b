//! Checks throughout a lab's lifetime that no two machines hold a workload's IP address at the same time.
//! Clients could otherwise reach either machine.
//!
//! The lab sends ARP or neighbour discovery queries from its own port on the bridge, as a client would, so it
//! also detects a machine that never announces the address. A machine behind a closed switch port goes
//! unnoticed, but clients cannot reach that machine either.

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

/// The regular interval between queries. An announcement triggers an additional query immediately.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// If a workload has run for this long, some machine must have answered for its address.
const ANSWER_EXPECTED_WITHIN_MS: u64 = 5000;

/// Watches the addresses in a background thread, which exits soon after this value is dropped.
#[derive(Debug)]
pub struct AddressWatcher {
    observations: Arc<Mutex<Observations>>,
    should_stop: Arc<AtomicBool>,
}

/// What the background thread has observed so far.
#[derive(Debug, Default)]
struct Observations {
    holders: BTreeMap<IpAddr, AddressHolders>,
    /// The error that stopped the thread, if any.
    failure: Option<LabError>,
}

impl AddressWatcher {
    /// Starts watching the addresses of all workloads.
    ///
    /// # Errors
    /// There is no network namespace for clients, or the thread cannot be started.
    pub fn start(network: &LabNetwork, hardware: &LabHardware) -> Result<Self> {
        let addresses: Vec<IpAddr> = hardware.all_addresses().collect();
        let path = format!("/run/netns/{}", network.netns(network::CLIENT_MACHINE));
        let netns = File::open(&path).context(&path)?;
        let (observations, should_stop) =
            (Arc::<Mutex<Observations>>::default(), Arc::new(AtomicBool::new(false)));
        let watch = {
            let (observations, should_stop) = (Arc::clone(&observations), Arc::clone(&should_stop));
            move || {
                // `setns` affects only this thread.
                let entered_netns = setns(netns, CloneFlags::CLONE_NEWNET).context(&path);
                let result = entered_netns.and_then(|()| listen(&addresses, &observations, &should_stop));
                lock(&observations).failure = result.err();
            }
        };
        std::thread::Builder::new().name("addresses".into()).spawn(watch).context("a thread")?;
        Ok(Self { observations, should_stop })
    }

    /// Checks that at most one machine held each address at any time.
    ///
    /// # Errors
    /// Two machines held an address at once, the watcher failed, or an address in `hardware.addresses` was
    /// never held.
    pub fn check_all(&self, hardware: &LabHardware) -> Result<()> {
        let observations = lock(&self.observations);
        if let Some(failure) = &observations.failure {
            return Err(LabError::new(format!("nothing was heard of the addresses: {failure}")));
        }
        let mut conflicts = observations
            .holders
            .iter()
            .filter_map(|(ip, holders)| Some((ip, holders.simultaneous_holders()?)));
        if let Some((ip, (first, second))) = conflicts.next() {
            let (first, second) = (describe_sender(hardware, &first), describe_sender(hardware, &second));
            return Err(LabError::new(format!(
                "two machines had the address {ip} at the same time: {first} and {second}"
            )));
        }
        let has_had_holder = |ip: &&IpAddr| {
            observations.holders.get(*ip).is_some_and(|holders| !holders.holder_changes().is_empty())
        };
        match hardware.addresses.iter().find(|ip| !has_had_holder(ip)) {
            Some(ip) => Err(LabError::new(format!("no machine ever answered for the address {ip}"))),
            None => Ok(()),
        }
    }

    /// Checks that a host regained the address of `workload` only by starting the workload again. `runs`
    /// lists the workload's runs on all hosts.
    ///
    /// # Errors
    /// A host regained the address without a new start, or nobody held the address although the workload ran.
    pub fn check(&self, hardware: &LabHardware, workload: &LabWorkload, runs: &[WorkloadRun]) -> Result<()> {
        let Some(ip) = workload.ip() else { return Ok(()) };
        let holders = lock(&self.observations).holders.get(&ip).cloned().unwrap_or_default();
        let describe = |announcement: AddressAnnouncement| describe_sender(hardware, &announcement);
        let subject = format!("the address {ip} of workload {}", workload.name);
        if let Some((successor, stale_holder_reply)) =
            holders.stale_holder(|mac| network::host_with_mac(hardware, mac), runs)
        {
            let (successor, stale_holder_reply) = (describe(successor), describe(stale_holder_reply));
            return Err(LabError::new(format!(
                "{stale_holder_reply} has {subject} again without a new start of the workload, after {successor} had taken it over"
            )));
        }
        // Require at least one reply. Otherwise this check would also pass if the lab received no packets at
        // all.
        let ran_long =
            runs.iter().any(|run| run.last_line_at_ms - run.first_line_at_ms > ANSWER_EXPECTED_WITHIN_MS);
        if ran_long && holders.holder_changes().is_empty() {
            return Err(LabError::new(format!(
                "no machine ever answered for {subject}, although the workload ran"
            )));
        }
        Ok(())
    }

    /// Checks that `host` holds the address of `workload`, if the workload has one.
    ///
    /// # Errors
    /// No machine has answered for the address yet, or the latest answer came from another machine.
    pub fn check_leads_to(&self, hardware: &LabHardware, workload: &LabWorkload, host: &str) -> Result<()> {
        let Some(ip) = workload.ip() else { return Ok(()) };
        let last = lock(&self.observations)
            .holders
            .get(&ip)
            .and_then(|holders| holders.holder_changes().last().copied());
        let is_held_by_host =
            last.and_then(|announcement| network::host_with_mac(hardware, announcement.sender)) == Some(host);
        let describe_holder = || {
            last.map_or_else(
                || "no machine".to_owned(),
                |announcement| describe_sender(hardware, &announcement),
            )
        };
        is_held_by_host
            .then_some(())
            .ok_or_else(|| LabError::new(format!("{host} does not have {ip}, but {}", describe_holder())))
    }

    /// Lists the successive holders of each address, for a failure report.
    #[must_use]
    pub fn describe_holders(&self, hardware: &LabHardware) -> String {
        let observations = lock(&self.observations);
        let describe_address = |(ip, holders): (&IpAddr, &AddressHolders)| {
            let history: String = holders
                .holder_changes()
                .iter()
                .map(|announcement| describe_sender(hardware, announcement) + "\n")
                .collect();
            format!("--- {ip}: which machine had it\n{history}")
        };
        observations.holders.iter().map(describe_address).collect()
    }
}

/// Describes who sent `announcement` and when, using the host name if the sender is a host.
fn describe_sender(hardware: &LabHardware, announcement: &AddressAnnouncement) -> String {
    let host = network::host_with_mac(hardware, announcement.sender).unwrap_or("another machine");
    format!("{host} (MAC address {}, heard at {} ms)", announcement.sender, announcement.at_ms)
}

impl Drop for AddressWatcher {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

fn listen(addresses: &[IpAddr], observations: &Mutex<Observations>, should_stop: &AtomicBool) -> Result<()> {
    let open =
        |ip: &IpAddr| Ok((*ip, AddressProber::open(network::CLIENT_INTERFACE, network::CLIENT_MAC, *ip)?));
    let probers = addresses.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut next_query_at = Instant::now();
    while !should_stop.load(Ordering::Relaxed) {
        let is_query_due = Instant::now() >= next_query_at;
        if is_query_due {
            next_query_at = Instant::now() + QUERY_INTERVAL;
        }
        for (ip, prober) in &probers {
            let mut observations = lock(observations);
            let holders = observations.holders.entry(*ip).or_default();
            let mut was_announced = false;
            while let Some(announcement) = prober.receive() {
                was_announced |= !announcement.is_reply;
                holders.handle_announcement(announcement);
            }
            if is_query_due || was_announced {
                holders.handle_query();
                prober.send_query()?;
            }
        }
        let mut sockets: Vec<_> =
            probers.iter().map(|(_, prober)| PollFd::new(prober.as_fd(), PollFlags::POLLIN)).collect();
        let time_left = next_query_at.saturating_duration_since(Instant::now());
        let _ = poll(&mut sockets, PollTimeout::try_from(time_left).unwrap_or(PollTimeout::ZERO));
    }
    Ok(())
}
