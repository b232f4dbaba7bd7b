//! Powers the hosts on that a power failure has taken.
//!
//! A host that goes while the UPS runs on battery was shut down for that reason, or has lost its power. A host that goes at any other time
//! was switched off by a person, and stays off. A cluster that starts while some of its hosts are off starts after a power failure.

use palisade_ladder::ProofKind;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation};

use crate::engine::Engine;
use palisade_config::Probe;

impl Engine {
    /// An incarnation has been proven dead. Its host waits for the mains if a power failure was the cause.
    pub(in crate::engine) fn note_power_failure(&mut self, who: Incarnation, proof: ProofKind) {
        let went_off = match proof {
            ProofKind::Left | ProofKind::PowerOff => true,
            ProofKind::Gossiped => self.has_left(who.host),
            ProofKind::NewIncarnation
            | ProofKind::WatchdogExpired
            | ProofKind::Operator
            | ProofKind::StorageRevoked
            | ProofKind::NetworkCut => false,
        };
        let is_on_battery =
            self.unhealthy_probes().any(|(probe, unhealthy)| probe.is_mains_failure(&unhealthy.reason))
                || self.heartbeat_of(who).is_some_and(|last| self.reports_failed_ups(last));
        if went_off && (is_on_battery || mutant::is_active(Mutant::ShutDownPoweredOn)) {
            self.note_without_power(who.host);
        }
    }

    /// This host is off when the cluster starts, or a power failure has taken it.
    pub(in crate::engine) fn note_without_power(&mut self, host: HostId) {
        if self.cluster.fencing.powers_on_after_outage && !self.is_kept_out_for_maintenance(host) {
            self.fences.power.host_mut(host).await_mains();
        }
    }

    pub(super) fn power_on_if_mains_returned(&mut self, host: HostId) {
        let may_return = !self.is_quarantined(host) && !self.is_kept_out_for_maintenance(host);
        if may_return
            && self.is_power_switcher_of(host)
            && self.current_heartbeat(host).is_none()
            && self.has_mains()
        {
            self.power_on(host);
        }
    }

    /// Whether every UPS has mains and a charged battery, according to this host and to all that it hears.
    fn has_mains(&self) -> bool {
        let is_in_doubt = |probe: &Probe| {
            self.unhealthy_probes().any(|(unhealthy, _)| unhealthy.id == probe.id)
                || (probe.runs_on(self.me.host) && !self.health.has_probe_results())
        };
        !self.ups_probes().any(is_in_doubt)
            && !self.heard_peers().any(|last| self.reports_failed_ups(&last.heartbeat))
    }

    fn reports_failed_ups(&self, heartbeat: &Heartbeat) -> bool {
        self.ups_probes().any(|probe| heartbeat.failed_probes.contains(&probe.announced_id.0))
    }

    fn ups_probes(&self) -> impl Iterator<Item = &Probe> {
        self.cluster.probes.iter().filter(|probe| probe.watches_mains())
    }
}
