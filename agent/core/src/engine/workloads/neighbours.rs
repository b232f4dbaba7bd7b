//! Shares the MAC addresses of the cluster's hosts, so that a host can tell whether an IP address is in use.
//!
//! Before a host takes over a workload's IP address, it asks the network whether another machine has it. A
//! switch may answer from its cache, on behalf of a host that is off or has released the address. Knowing the
//! MAC addresses of all hosts lets a host tell such an answer from that of a machine outside the cluster. The
//! other hosts are called *neighbours* here, as in the kernel's ARP table.
//!
//! By the time of this check, the other members have already confirmed that they do not run the workload
//! (SAFE-1). So an answer with another host's MAC address prevents the start only if that host reports a
//! *conflicting address*, which means that it has the IP address although it does not run the workload.

use std::collections::BTreeMap;

use palisade_proto::message::NeighbourInfo;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::MACS_VERSION;
use palisade_proto::{Heartbeat, HostId, Seq, Time, WorkloadSet};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::heartbeat::OCCASIONAL_FIELDS_PERIOD;
use crate::persisted::PersistedState;

/// A change is sent in this many consecutive heartbeats, in case one of them is lost.
const CHANGE_REPEATS: Seq = 2;

/// The MAC addresses and conflicting addresses of all hosts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct NeighbourTable {
    own: NeighbourInfo,
    /// The sequence number of the first heartbeat after this host's conflicting addresses last changed.
    #[serde(rename = "own_from")]
    own_change_seq: Seq,
    /// The last report of each other host, including hosts that are off.
    others: BTreeMap<HostId, NeighbourInfo>,
}

impl NeighbourTable {
    pub(super) fn restore(saved: &PersistedState) -> Self {
        Self { others: saved.neighbours.iter().cloned().collect(), ..Self::default() }
    }
}

impl Engine {
    /// Handles a new reading of this host's MAC addresses and conflicting addresses.
    pub fn handle_own_neighbour_info(&mut self, info: NeighbourInfo, now: Time) {
        self.begin_input(now);
        let table = &mut self.workloads.neighbours;
        if info.conflicting_addresses != table.own.conflicting_addresses {
            table.own_change_seq = self.next_seq;
            self.has_unsent_changes = true;
        }
        table.own = info;
        self.run_state_machines();
    }

    /// Returns the name and the last report of each other configured host, and whether that host is off.
    ///
    /// SAFE-1: a host that is silent but may be on, such as an isolated one, is left out. That host may
    /// really still have the address, so an answer from it has to count as a conflict.
    pub fn neighbours(&self) -> impl Iterator<Item = (&str, NeighbourInfo, bool)> {
        self.workloads.neighbours.others.iter().filter_map(|(host, info)| {
            let name = self.cluster.host(*host)?.name.as_str();
            // A host that is heard is on, even if it has just booted and is not a member yet.
            let is_heard = self.heard_peers().any(|accepted| accepted.heartbeat.from.host == *host);
            let is_off = !is_heard && self.is_presumed_off(*host);
            let may_still_have_address = !is_off && !is_heard && !self.has_left(*host);
            if may_still_have_address && !mutant::is_active(Mutant::AssumeSilentHostReleasedAddress) {
                return None;
            }

            let conflicting_addresses = if is_off { WorkloadSet::EMPTY } else { info.conflicting_addresses };
            Some((name, NeighbourInfo { conflicting_addresses, ..info.clone() }, is_off))
        })
    }

    /// Whether `host` is no longer a living member. A host that has left voluntarily does not count, because
    /// it may still be on.
    fn is_presumed_off(&self, host: HostId) -> bool {
        !self.has_left(host)
            && !self.electorate.incarnations_of(host).any(|member| self.electorate.is_living_voter(member))
    }

    pub(in crate::engine) fn learn_neighbour_info(&mut self, heartbeat: &Heartbeat) {
        // Most heartbeats leave this field empty.
        if !heartbeat.neighbour_info.macs.is_empty() {
            self.workloads.neighbours.others.insert(heartbeat.from.host, heartbeat.neighbour_info.clone());
        }
    }

    /// Returns this host's report for the heartbeat `seq`, or an empty report if none is due.
    ///
    /// A change of the conflicting addresses is sent at once, because another host may be about to take one
    /// of them. Otherwise, the report is sent only occasionally. This limits the harm to an older agent,
    /// which cannot parse a heartbeat with this field. Such an agent misses only a few heartbeats before this
    /// host detects its version and stops sending the field.
    pub(in crate::engine) fn advertised_neighbour_info(&self, seq: Seq) -> NeighbourInfo {
        let table = &self.workloads.neighbours;
        let has_just_changed = seq < table.own_change_seq.saturating_add(CHANGE_REPEATS);
        let is_due = seq.is_multiple_of(OCCASIONAL_FIELDS_PERIOD) || has_just_changed;
        if is_due && !self.hears_older_agent(MACS_VERSION) {
            table.own.clone()
        } else {
            NeighbourInfo::default()
        }
    }

    pub(in crate::engine) fn saved_neighbours(&self) -> Vec<(HostId, NeighbourInfo)> {
        self.workloads.neighbours.others.iter().map(|(host, info)| (*host, info.clone())).collect()
    }
}
