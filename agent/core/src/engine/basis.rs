//! The codes in the records of proofs and orders, which programs compare.

use palisade_ladder::{FenceProof, ProofEvidence};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::action::OrderRequest;
use crate::config::order::OrderArguments;
use crate::engine::Engine;
use crate::record::{self, Basis, FenceReason, Hindrance, OrderKind, Subject, WithheldStep};

impl Engine {
    /// The evidence of a proof, with the configured names.
    pub(super) fn basis(&self, proof: &FenceProof) -> Option<Basis> {
        Some(match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: cut }
            | ProofEvidence::Isolated { readings, has_cut_path: cut } => Basis::Devices {
                devices: readings.iter().map(|reading| self.device_name(reading.device)).collect(),
                was_off: !cut,
            },
            ProofEvidence::FoundOff { devices } => Basis::Devices {
                devices: devices.iter().map(|device| self.device_name(*device)).collect(),
                was_off: true,
            },
            ProofEvidence::Left => Basis::Left { failed_probes: self.ails_of(proof.victim()) },
            ProofEvidence::NewIncarnation { .. } => Basis::Reborn,
            ProofEvidence::WatchdogExpired { silent_for: silent, bound } => {
                Basis::Watchdog { silent_ms: silent.0, bound_ms: bound.0 }
            }
            ProofEvidence::Operator { stated_by: by, statement } => {
                Basis::Operator { by: by.clone(), statement: statement.clone() }
            }
            ProofEvidence::Gossiped { from, .. } => Basis::Told { by: self.name(from.host).to_owned() },
        })
    }

    /// The failing probes that the host reported last, if they can have an effect. A host that has not run its probes yet names
    /// them all, and calls itself healthy.
    pub(super) fn ails_of(&self, who: Incarnation) -> Vec<String> {
        let said = self.heartbeat_of(who).filter(|said| said.health != HealthClass::Healthy);
        let Some(said) = said else { return Vec::new() };
        let probes = &self.cluster.probes;
        let failed_probes = said
            .failed_probes
            .iter()
            .filter_map(|failed_probe| probes.iter().find(|probe| probe.announced_id.0 == *failed_probe));
        failed_probes.map(|probe| probe.common_cause.as_deref().unwrap_or(&probe.name).to_owned()).collect()
    }

    /// Why the coordinator fences a host, in words and by its code.
    pub(super) fn why_fence(&self, who: Incarnation) -> (String, FenceReason) {
        match self.accepted(who.host).filter(|accepted| accepted.heartbeat.from == who) {
            None => (
                "the host has been unreachable since this agent started".to_owned(),
                FenceReason::NeverReached,
            ),
            Some(accepted) if self.hears(who).is_none() => {
                let silent_ms = self.now.since(accepted.at).0;
                (format!("unreachable for {silent_ms} ms"), FenceReason::Unreachable { silent_ms })
            }
            Some(accepted) if accepted.heartbeat.presence == MemberPresence::Joining => {
                let within = self.timing().join_timeout;
                let why = format!("the host did not join the cluster within {within}");
                (why, FenceReason::NotAdmitted { within_ms: within.0 })
            }
            Some(accepted) if accepted.heartbeat.presence == MemberPresence::AgentRestarting => {
                let within = self.timing().restart_hold;
                let why = format!(
                    "the host announced a restart of its agent, and has not returned within {within}"
                );
                (why, FenceReason::NotReturned { within_ms: within.0 })
            }
            Some(_) => {
                let why = "some members cannot reach the host".to_owned();
                (why, FenceReason::NotLinked)
            }
        }
    }

    /// Records what is not done about a host, and why, each in words and by its code.
    pub(super) fn withhold(
        &mut self,
        host: HostId,
        (what, step): (String, WithheldStep),
        (why, reason): (String, Hindrance),
    ) {
        let about = self.about_host(host);
        self.record(record::Withheld { what, why, step: Some(step), reason: Some(reason), about });
    }

    /// Which order it is, what it is about, and the same in words; and its reason, and who gives it.
    pub(super) fn asked(&self, request: &OrderRequest) -> (OrderKind, Subject, String, OrderArguments) {
        let (verb, host, workload, given) = request.to_order();
        let host = host.map(|host| self.about_host(host));
        let about = host.or(workload.map(|id| self.about_workload(id))).unwrap_or_default();
        let about = Subject { site: request.site().map(str::to_owned), ..about };
        let name = [&about.host, &about.workload, &about.site]
            .into_iter()
            .flatten()
            .next()
            .map_or("", String::as_str);
        let mut words = verb.journal_template.replace("{}", name);
        if let Some(to) = given.target_host {
            words += &format!(" {} {}", if verb.is_replica_task() { "on" } else { "to" }, self.name(to));
        }
        if verb.has_duration {
            words += &format!(" for {}", given.duration);
        }
        words += &format!(" ({})", given.reason);
        (verb, about, words, given)
    }

    fn about_host(&self, host: HostId) -> Subject {
        Subject { host: Some(self.name(host).to_owned()), ..Subject::default() }
    }

    fn about_workload(&self, id: WorkloadId) -> Subject {
        Subject { workload: Some(self.named_workload(id).name), ..Subject::default() }
    }
}
