//! Whether the network of a virtual IP carries traffic to this host, while another host has the address.
//!
//! An interface keeps its carrier if the switch port lacks the VLAN. Receive counters cannot tell such a network from a quiet one. A
//! neighbour that the kernel has just confirmed proves that the network works. Without one, this host asks for the virtual IP, as it does
//! before a start, and the host that has the address answers even on a quiet network. Silence is only a doubt, and never prevents a start.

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
/// A network is in doubt after this time. The kernel may need 8 s to confirm a neighbour again.
const SILENCE_MAX: Duration = Duration::from_secs(12);

/// The networks of the virtual IPs that this host may have to take over. The run loop and the drivers share this state.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficMonitor(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    tester: Option<JoinHandle<()>>,
    /// The virtual IPs that other hosts have now.
    expected: BTreeMap<IpAddr, part::Address>,
    silent: BTreeMap<IpAddr, Silence>,
}

#[derive(Debug)]
struct Silence {
    interface: String,
    since: Instant,
    /// The time from the first test without an answer to the last one.
    length: Duration,
}

impl TrafficMonitor {
    /// Begins the regular tests, unless they are running.
    pub(super) fn start_periodic_tests(&self) {
        let mut state = lock(&self.0);
        if state.tester.as_ref().is_none_or(JoinHandle::is_finished) {
            state.tester = Some(tokio::spawn(self.clone().test_regularly()));
        }
    }

    /// Learns from this host's status which virtual IPs should answer, and adds a doubt to each workload whose network is silent.
    pub(crate) fn sync_with_status(&self, cluster: &Cluster, status: &mut Status) {
        let mut expected = BTreeMap::new();
        let mut state = lock(&self.0);
        for workload in &cluster.workloads {
            let is_own = |id| cluster.host(id).is_some_and(|host| host.name == status.host);
            let holder =
                status.workload_named(&workload.name).and_then(|reported| holder_nearby(status, reported));
            let Some(holder) = holder.filter(|_| workload.hosts.iter().copied().any(is_own)) else {
                continue;
            };
            for part in &workload.parts {
                let PartKind::Address(address) = &part.kind else { continue };
                expected.insert(address.ip, address.clone());
                if let Some(silence) =
                    state.silent.get(&address.ip).filter(|silence| silence.length >= SILENCE_MAX)
                    && let Some(reported) =
                        status.workloads.iter_mut().find(|other| other.name == workload.name)
                {
                    let doubt = format!(
                        "the interface {} gets no answer from the virtual IP {} on {holder}. Check the VLAN of the switch port",
                        silence.interface, address.ip
                    );
                    let doubts: Vec<String> =
                        reported.start_warning.take().into_iter().chain([doubt]).collect();
                    reported.start_warning = Some(doubts.join("; "));
                }
            }
        }
        state.silent.retain(|ip, _| expected.contains_key(ip));
        state.expected = expected;
    }

    async fn test_regularly(self) {
        loop {
            let addresses: Vec<part::Address> = lock(&self.0).expected.values().cloned().collect();
            let mut working = BTreeSet::new();
            for address in addresses {
                let silent_interface = silent_interface(&address, &mut working).await;
                self.record(address.ip, silent_interface);
            }
            let pause = if lock(&self.0).silent.is_empty() { TEST_INTERVAL } else { RETEST_INTERVAL };
            tokio::time::sleep(pause).await;
        }
    }

    fn record(&self, ip: IpAddr, silent_interface: Option<String>) {
        let mut state = lock(&self.0);
        let before = state.silent.remove(&ip);
        if let Some(interface) = silent_interface
            && state.expected.contains_key(&ip)
        {
            let since = before.map_or_else(Instant::now, |before| before.since);
            state.silent.insert(ip, Silence { interface, since, length: since.elapsed() });
        }
    }
}

/// The other host that runs the workload, if it is reachable and at the same site. Only such a host has to answer for the virtual IP.
fn holder_nearby(status: &Status, workload: &WorkloadStatus) -> Option<String> {
    let holder = status.host_named(workload.running_host()?)?;
    let own = status.host_named(&status.host)?;
    let must_answer = holder.name != own.name
        && holder.site == own.site
        && status.view.contains(&holder.name)
        && workload.transitioning_hosts.is_empty()
        && workload.unmanaged_remaining_ms.is_none();
    must_answer.then(|| holder.name.clone())
}

/// The name of the address's interface, if a test has found its network silent. `working` collects the indexes of the interfaces that
/// have passed, so that many addresses in one network need only one test.
async fn silent_interface(address: &part::Address, working: &mut BTreeSet<usize>) -> Option<String> {
    // An address without a network of its own is routed to its host.
    if address.prefix_len == if address.ip.is_ipv4() { 32 } else { 128 } {
        return None;
    }
    // A missing interface or carrier is a doubt of its own.
    let interface = interfaces::choose_interface(address).ok()?;
    let has_neighbour = || netlink::has_reachable_neighbour(interface.index).is_ok_and(|found| found);
    if !working.contains(&interface.index) && !has_neighbour() {
        // A question that cannot be sent is not evidence of silence. A start would report the error.
        let wire = open_packet_socket(&interface, address.ip, Vec::new()).ok()??;
        if wire.find_other_holder(PROBE_TIMEOUT).await.ok()?.is_none() {
            return Some(interface.name);
        }
    }
    working.insert(interface.index);
    None
}
