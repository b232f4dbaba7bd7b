//! Checks that a harmless fault on one host does not interrupt the quorum of the other hosts. See
//! `witness/proto/COUNTEREXAMPLES.md`, counterexamples 13 and 14.

use super::faults::Fault;
use super::world::SimWorld;
use super::{HOST_NAMES, Micros, ms};

/// The longest round trip to the witness on a healthy network.
const BROKER_ROUND_TRIP: Micros = ms(12);

/// What the most recent fault allows. Nothing is checked while `allowance` is `None`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuorumExpectation {
    allowance: Option<GapAllowance>,
}

#[derive(Clone, Copy, Debug)]
struct GapAllowance {
    /// The host that the fault affected, and that may lose its quorum. `None` stands for the witness.
    affected_host: Option<usize>,
    /// The longest time for which the other hosts may lack a quorum.
    max_gap: Micros,
}

impl SimWorld {
    /// Sets the expectation for a new fault. Nothing is expected unless the cluster was completely healthy
    /// until now.
    pub(super) fn update_quorum_expectation(&mut self, fault: &Fault) {
        if self.quorum_expectation.is_none() {
            return;
        }
        // After an announced restart or leave, the hosts may need one heartbeat interval to renew their
        // votes.
        let (heartbeat, lease) = (ms(self.setup.heartbeat_ms), ms(self.setup.lease_ms));
        let gap_if_announced = heartbeat;
        // A crashed voter's last vote may already be two heartbeat intervals old. The other hosts only ask
        // the witness for a replacement vote once the restarted agent has announced that it cannot vote yet.
        // The quorum lapses if the old vote expires before the witness answers.
        let gap_after_crash = |downtime: Micros| {
            let drift = self.setup.drift_ppm;
            let time_until_witness_vote =
                (heartbeat * 31 / 10 + downtime + BROKER_ROUND_TRIP) * (1_000_000 + drift) / 1_000_000;
            time_until_witness_vote.saturating_sub(lease)
        };
        let affected_host = match *fault {
            Fault::AgentCrash { host, downtime, .. } => Some((Some(host), gap_after_crash(downtime))),
            Fault::Freeze { host, .. } => Some((Some(host), 0)),
            Fault::WitnessRestart { .. } => Some((None, 0)),
            Fault::AgentRestart { host, .. } | Fault::Leave { host, .. } => {
                Some((Some(host), gap_if_announced))
            }
            _ => None,
        };
        let can_others_keep_quorum = self.setup.host_count > 2 || self.setup.has_witness;
        let allowance = affected_host
            .filter(|_| can_others_keep_quorum && self.is_network_healthy() && self.is_undisturbed())
            .map(|(affected_host, max_gap)| GapAllowance { affected_host, max_gap });
        self.quorum_expectation = Some(QuorumExpectation { allowance });
    }

    /// Whether all hosts share one quorum, no host is about to leave or crash, and the witness has no
    /// unexpired grant.
    fn is_undisturbed(&self) -> bool {
        self.truth.is_witness_free(self.now)
            && self.machines.iter().all(|machine| {
                machine.crash_after_actions.is_none()
                    && machine.process.as_ref().is_some_and(|process| {
                        let (engine, now) = (&process.engine, machine.clock.time(self.now));
                        engine.is_quorate(now)
                            && !engine.is_in_silent_period(now)
                            && !engine.is_leaving()
                            && !engine.is_restart_pending()
                            && engine.admin_state().maintenance_until.is_empty()
                            && engine.view().len() == self.setup.host_count
                    })
            })
    }

    /// Checks the expectation for `host`, after each of its inputs.
    pub(super) fn check_quorum_unbroken(&mut self, host: usize) {
        let Some(allowance) = self
            .quorum_expectation
            .and_then(|expectation| expectation.allowance)
            .filter(|allowance| allowance.affected_host != Some(host))
        else {
            return;
        };
        let machine = &self.machines[host];
        let Some(process) = &machine.process else { return };
        let gap = self.now.saturating_sub(process.unquorate_since);
        if !process.engine.is_quorate(machine.clock.time(self.now)) && gap > allowance.max_gap {
            let affected_host =
                allowance.affected_host.map_or("the witness", |affected_host| HOST_NAMES[affected_host]);
            self.fail(format!(
                "I4: {} has no quorum for {gap} us, and only {affected_host} was disturbed",
                HOST_NAMES[host]
            ));
        }
    }
}
