//! Checks whether this host could receive traffic for a virtual IP that another host currently has, so that a
//! misconfigured network is noticed before a failover.
//!
//! An interface keeps its carrier even if its switch port lacks the VLAN, and receive counters cannot
//! distinguish that from a quiet network. A neighbour that the kernel has recently confirmed proves that the
//! network works. If there is none, this host probes for the virtual IP, and the host that has it should
//! answer. A network in which nothing answers is called *silent*. It produces a warning, but never prevents a
//! start.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_config::{Cluster, PartKind, part};
use palisade_core::status::{Status, WorkloadStatus};
use palisade_os::sync::lock;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{PROBE_TIMEOUT, interfaces, netlink, open_packet_socket};

/// The time between two tests of a network that works.
const TEST_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two tests of a silent network.
const RETEST_INTERVAL: Duration = Duration::from_secs(2);
/// A network that stays silent for this long produces a warning. The kernel may need 8 s to reconfirm a
/// neighbour.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// Monitors the networks of the virtual IPs that this host may have to take over. The agent's main loop and
/// the drivers share this state.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficMonitor(Arc<Mutex<MonitorState>>);

#[derive(Debug, Default)]
struct MonitorState {
    test_task: Option<JoinHandle<()>>,
    /// The virtual IPs that other hosts currently have, and that should therefore answer a probe.
    addresses_to_probe: BTreeMap<IpAddr, part::Address>,
    silent: BTreeMap<IpAddr, Silence>,
}

#[derive(Debug)]
struct Silence {
    interface: String,
    since: Instant,
    /// The time from the first test without an answer to the last one.
    duration: Duration,
}

impl TrafficMonitor {
    /// Starts the periodic tests, unless they are already running.
    pub(super) fn start_periodic_tests(&self) {
        let mut state = lock(&self.0);
        if state.test_task.as_ref().is_none_or(JoinHandle::is_finished) {
            state.test_task = Some(tokio::spawn(self.clone().run_periodic_tests()));
        }
    }

    /// Updates the set of virtual IPs to probe from `status`, and adds a warning there to each workload whose
    /// network is silent.
    pub(crate) fn sync_with_status(&self, cluster: &Cluster, status: &mut Status) {
        let mut addresses_to_probe = BTreeMap::new();
        let mut state = lock(&self.0);
        for workload in &cluster.workloads {
            let is_this_host = |id| cluster.host(id).is_some_and(|host| host.name == status.host);
            let holder = status
                .workload_named(&workload.name)
                .and_then(|reported| reachable_running_host(status, reported));
            let Some(holder) = holder else { continue };
            if !workload.hosts.iter().copied().any(is_this_host) {
                continue;
            }
            for part in &workload.parts {
                let PartKind::Address(address) = &part.kind else { continue };
                addresses_to_probe.insert(address.ip, address.clone());
                if let Some(silence) = state.silent.get(&address.ip)
                    && silence.duration >= SILENCE_MAX
                    && let Some(reported) =
                        status.workloads.iter_mut().find(|other| other.name == workload.name)
                {
                    let warning = format!(
                        "the interface {} gets no answer from the virtual IP {} on {holder}. Check the VLAN of the switch port",
                        silence.interface, address.ip
                    );
                    let warnings: Vec<String> =
                        reported.start_warning.take().into_iter().chain([warning]).collect();
                    reported.start_warning = Some(warnings.join("; "));
                    reported.has_silent_network = true;
                }
            }
        }
        state.silent.retain(|ip, _| addresses_to_probe.contains_key(ip));
        state.addresses_to_probe = addresses_to_probe;
    }

    async fn run_periodic_tests(self) {
        loop {
            let addresses: Vec<part::Address> = lock(&self.0).addresses_to_probe.values().cloned().collect();
            let mut working_interfaces = BTreeSet::new();
            for address in addresses {
                let silent_interface = find_silent_interface(&address, &mut working_interfaces).await;
                self.record(address.ip, silent_interface);
            }
            let pause = if lock(&self.0).silent.is_empty() { TEST_INTERVAL } else { RETEST_INTERVAL };
            tokio::time::sleep(pause).await;
        }
    }

    fn record(&self, ip: IpAddr, silent_interface: Option<String>) {
        let mut state = lock(&self.0);
        let previous = state.silent.remove(&ip);
        if let Some(interface) = silent_interface
            && state.addresses_to_probe.contains_key(&ip)
        {
            let since = previous.map_or_else(Instant::now, |previous| previous.since);
            state.silent.insert(ip, Silence { interface, since, duration: since.elapsed() });
        }
    }
}

/// Returns the name of the other host that runs the workload, if that host is reachable and at the same site.
/// Only such a host has to answer for the virtual IP.
fn reachable_running_host(status: &Status, workload: &WorkloadStatus) -> Option<String> {
    let holder = status.host_named(workload.running_host()?)?;
    let local_host = status.host_named(&status.host)?;
    let must_answer = holder.name != local_host.name
        && holder.site == local_host.site
        && status.view.contains(&holder.name)
        && workload.transitioning_hosts.is_empty()
        && workload.unmanaged_remaining_ms.is_none();
    if must_answer { Some(holder.name.clone()) } else { None }
}

/// Tests the network of an address, and returns the name of its interface if the network is silent.
/// `working_interfaces` collects the indexes of the interfaces that have passed, so that many addresses in
/// one network need only one test.
async fn find_silent_interface(
    address: &part::Address,
    working_interfaces: &mut BTreeSet<usize>,
) -> Option<String> {
    // A /32 or /128 address is routed to its host, so it cannot be probed on the local link.
    if address.prefix_len == interfaces::max_prefix_len(address.ip) {
        return None;
    }
    // A missing interface or carrier is reported elsewhere.
    let interface = interfaces::choose_interface(address).ok()?;
    let has_neighbour = || netlink::has_reachable_neighbour(interface.index).is_ok_and(|found| found);
    if !working_interfaces.contains(&interface.index) && !has_neighbour() {
        // A probe that cannot be sent is no evidence of silence. A start would report the error.
        let socket = open_packet_socket(&interface, address.ip, Vec::new()).ok()??;
        if socket.find_other_owner(PROBE_TIMEOUT).await.ok()?.is_none() {
            return Some(interface.name);
        }
    }
    working_interfaces.insert(interface.index);
    None
}
