//! How the hosts look to other machines in the networks of workloads' addresses. A switch may answer for a host that is off, or that has given
//! an address away. Which MAC addresses belong to hosts tells such an answer from that of a machine outside the cluster.
//!
//! A start that was cleared proves that no other host runs the workload (SAFE-1). So an answer with another host's MAC address is an obstacle
//! only if that host says that it has the address for another reason.

use std::collections::BTreeMap;

use palisade_proto::message::NeighbourInfo;
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::MACS_VERSION;
use palisade_proto::{Heartbeat, HostId, Seq, Time, WorkloadSet, mutant};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::heartbeat::OCCASIONAL_FIELDS_PERIOD;
use crate::persisted::PersistedState;

/// So many heartbeats in a row tell what has changed: one may be lost.
const SAID_AT_ONCE: Seq = 2;

/// The last word of each host, also of hosts that are off.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct NeighbourTable {
    own: NeighbourInfo,
    /// The first heartbeat that tells which addresses it holds.
    own_from: Seq,
    others: BTreeMap<HostId, NeighbourInfo>,
}

impl NeighbourTable {
    pub(super) fn restore(saved: &PersistedState) -> Self {
        Self {
            own: NeighbourInfo::default(),
            own_from: 0,
            others: saved.neighbours.iter().cloned().collect(),
        }
    }
}

impl Engine {
    /// How this host looks to other machines now.
    pub fn handle_own_neighbour_info(&mut self, own: NeighbourInfo, now: Time) {
        self.begin_input(now);
        let known = &mut self.workloads.neighbours;
        if own.conflicting_addresses != known.own.conflicting_addresses {
            known.own_from = self.next_seq;
            self.has_unsent_changes = true;
        }
        known.own = own;
        self.run_state_machines();
    }

    /// Every other configured host that has said how it looks: its name, its MAC addresses, and the workloads whose address it has for
    /// another reason than running them. Also whether it is off, and so has no address.
    ///
    /// SAFE-1: not a host that is silent and may be on, such as an isolated one. It may answer for the address itself.
    pub fn neighbours(&self) -> impl Iterator<Item = (&str, NeighbourInfo, bool)> {
        self.workloads.neighbours.others.iter().filter_map(|(host, said)| {
            let name = self.cluster.host(*host).map(|host| host.name.as_str())?;
            // A host that is heard is on, also one that has booted and is not a member yet.
            let is_heard = self.heard_peers().any(|accepted| accepted.heartbeat.from.host == *host);
            let is_off = !is_heard && self.is_off(*host);
            let may_answer = !is_off && !is_heard && !self.has_left(*host);
            if may_answer && !mutant::is_active(Mutant::SilentHasNoAddress) {
                return None;
            }
            let holds = if is_off { WorkloadSet::EMPTY } else { said.conflicting_addresses };
            Some((name, NeighbourInfo { conflicting_addresses: holds, ..said.clone() }, is_off))
        })
    }

    /// A host that has left may still be on.
    fn is_off(&self, host: HostId) -> bool {
        !self.has_left(host)
            && !self.electorate.incarnations_of(host).any(|who| self.electorate.is_living_voter(who))
    }

    pub(in crate::engine) fn learn_neighbour_info(&mut self, said: &Heartbeat) {
        if !said.neighbour_info.macs.is_empty() {
            self.workloads.neighbours.others.insert(said.from.host, said.neighbour_info.clone());
        }
    }

    /// At once when the addresses have changed that this host holds, since others may be about to take one of them. Otherwise now and then, so
    /// that a host that cannot read it, and is not heard yet, misses one heartbeat of several.
    pub(in crate::engine) fn advertised_neighbour_info(&self, seq: Seq) -> NeighbourInfo {
        let NeighbourTable { own, own_from, .. } = &self.workloads.neighbours;
        let is_due =
            seq.is_multiple_of(OCCASIONAL_FIELDS_PERIOD) || seq < own_from.saturating_add(SAID_AT_ONCE);
        if is_due && !self.hears_older_agent(MACS_VERSION) { own.clone() } else { NeighbourInfo::default() }
    }

    pub(in crate::engine) fn saved_neighbours(&self) -> Vec<(HostId, NeighbourInfo)> {
        self.workloads.neighbours.others.iter().map(|(host, said)| (*host, said.clone())).collect()
    }
}
