//! Powers hosts on again after a mains failure.
//!
//! A host that goes down while the UPS is on battery was shut down for that reason, or has lost its power.
//! Such a host is powered on once the mains are back. The same applies to a host that is off when the cluster
//! starts. A host that goes down at any other time was switched off by a person, and stays off.

use palisade_config::Probe;
use palisade_ladder::ProofKind;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Incarnation};

use crate::engine::Engine;

impl Engine {
    /// Checks whether a mains failure explains the death of `member`. If so, its host is powered on when the
    /// mains return.
    pub(in crate::engine) fn check_death_for_mains_failure(
        &mut self,
        member: Incarnation,
        proof_kind: ProofKind,
    ) {
        let went_off = match proof_kind {
            ProofKind::Left | ProofKind::PowerOff => true,
            ProofKind::Gossiped => self.has_left(member.host),
            ProofKind::NewIncarnation
            | ProofKind::WatchdogExpired
            | ProofKind::Operator
            | ProofKind::StorageRevoked
            | ProofKind::NetworkCut => false,
        };
        let is_on_battery =
            self.unhealthy_probes().any(|(probe, unhealthy)| probe.is_mains_failure(&unhealthy.reason))
                || self.heartbeat_of(member).is_some_and(|last| self.reports_failed_ups(last));
        if went_off && (is_on_battery || mutant::is_active(Mutant::PowerOnDeliberatelyShutDownHost)) {
            self.power_on_when_mains_return(member.host);
        }
    }

    /// Marks `host` to be powered on when the mains are back, if the configuration asks for that.
    pub(in crate::engine) fn power_on_when_mains_return(&mut self, host: HostId) {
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

    /// Whether every UPS has mains power and a charged battery, according to this host and all peers that it
    /// hears.
    fn has_mains(&self) -> bool {
        let is_failing_or_unchecked = |probe: &Probe| {
            self.unhealthy_probes().any(|(unhealthy, _)| unhealthy.id == probe.id)
                || (probe.runs_on(self.me.host) && !self.health.has_probe_results())
        };
        !self.ups_probes().any(is_failing_or_unchecked)
            && !self.heard_peers().any(|peer| self.reports_failed_ups(&peer.heartbeat))
    }

    fn reports_failed_ups(&self, heartbeat: &Heartbeat) -> bool {
        self.ups_probes().any(|probe| heartbeat.failed_probes.contains(&probe.announced_id.0))
    }

    fn ups_probes(&self) -> impl Iterator<Item = &Probe> {
        self.cluster.probes.iter().filter(|probe| probe.watches_mains())
    }
}
