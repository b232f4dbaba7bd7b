//! Keeps workloads away from hosts on which they may not work.
//!
//! A *doubt* is a finding of a spare host, such as a missing device. It may be wrong, so it never prevents a
//! start. Each host lists its doubts in its heartbeats, and the placement prefers hosts without one.
//!
//! Most doubts are settled by the start itself: if it fails, the workload moves on. That does not hold for a
//! *silent* network, in which a host gets no answer from the workload's virtual IP. The start succeeds there,
//! and clients are cut off. A failed probe therefore does not hand a working service to such a host.

use std::collections::BTreeMap;

use palisade_config::{Probe, Workload};
use palisade_proto::message::WorkloadDoubts;
use palisade_proto::wire::DOUBTS_VERSION;
use palisade_proto::{Incarnation, Time};

use crate::action::ServiceHealth;
use crate::engine::Engine;

impl Engine {
    /// Handles the complete list of workloads that may not work on this host.
    pub fn handle_doubts(&mut self, doubts: WorkloadDoubts, now: Time) {
        self.begin_input(now);
        self.health.doubts = doubts;
        self.has_unsent_changes = true;
        self.run_state_machines();
    }

    /// Returns the doubts for this host's heartbeat. There are none while a peer is too old to read them.
    pub(in crate::engine) fn advertised_doubts(&self) -> WorkloadDoubts {
        if self.health.doubts.all.is_empty() || self.knows_older_agent(DOUBTS_VERSION) {
            WorkloadDoubts::default()
        } else {
            self.health.doubts
        }
    }

    /// Whether `member` has a doubt about the workload, or about one that would follow it because of an
    /// `affinity`.
    pub(in crate::engine) fn is_in_doubt(&self, workload: &Workload, member: Incarnation) -> bool {
        let doubted = self.doubts_of(member).all;
        doubted.contains(workload.id)
            || self.affinity_companions(workload).any(|companion| doubted.contains(companion.id))
    }

    fn doubts_of(&self, member: Incarnation) -> WorkloadDoubts {
        if member == self.me {
            self.health.doubts
        } else {
            self.heartbeat_of(member).map(|heartbeat| heartbeat.doubts).unwrap_or_default()
        }
    }

    /// Notes which of the running workloads have a silent network on every host that would accept them.
    pub(super) fn track_silent_networks(&mut self) {
        let mut silent_since = BTreeMap::new();
        if self.heard_peers().any(|peer| !peer.heartbeat.doubts.silent_network.is_empty()) {
            for workload in &self.cluster.workloads {
                let id = workload.id;
                let is_silent_on = |member| self.doubts_of(member).silent_network.contains(id);
                if self.workloads.is_running_locally(id)
                    && self.willing_members(workload).next().is_some()
                    && self.willing_members(workload).all(is_silent_on)
                {
                    let since = self.health.silent_elsewhere_since.get(&id).copied();
                    silent_since.insert(id, since.unwrap_or(self.now));
                }
            }
        }
        self.health.silent_elsewhere_since = silent_since;
    }

    /// Whether the workload still appears to work here although `probe` has failed, and clients might not
    /// reach it on any other host.
    pub(super) fn would_move_cut_off_clients(&self, workload: &Workload, probe: &Probe) -> bool {
        let (Some(silent_since), Some(failure)) = (
            self.health.silent_elsewhere_since.get(&workload.id),
            self.health.unhealthy_probes.get(&probe.id),
        ) else {
            return false;
        };
        // If this host loses its own network, the other hosts get no answer either. So the silence counts
        // only if the probe has succeeded after it began. The two latest samples were taken within this time.
        let time_for_two_samples = probe.interval.times(2).0.saturating_add(probe.timeout.0);
        let has_passed_since_silence = failure.unhealthy_since.since(*silent_since).0 > time_for_two_samples;
        let passes_its_checks =
            self.service_health(workload.id).is_none_or(|health| *health == ServiceHealth::Healthy);
        has_passed_since_silence && passes_its_checks && probe.storage().is_none()
    }
}
