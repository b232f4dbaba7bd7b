//! The codes in the records of proofs and orders, which programs compare.

use palisade_ladder::{FenceProof, ProofEvidence};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::action::OrderRequest;
use crate::engine::Engine;
use crate::record::{self, AlarmSubject, FenceReason, OrderKind, ProofBasis, WithheldReason, WithheldStep};
use palisade_config::order::OrderArguments;

impl Engine {
    /// The evidence of a proof, with the configured names.
    pub(super) fn proof_basis(&self, proof: &FenceProof) -> Option<ProofBasis> {
        Some(match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: cut }
            | ProofEvidence::Isolated { readings, has_cut_path: cut } => ProofBasis::DevicesReadOff {
                devices: readings.iter().map(|reading| self.device_name(reading.device)).collect(),
                was_already_off: !cut,
            },
            ProofEvidence::FoundOff { devices } => ProofBasis::DevicesReadOff {
                devices: devices.iter().map(|device| self.device_name(*device)).collect(),
                was_already_off: true,
            },
            ProofEvidence::Left => ProofBasis::Left { failed_probes: self.failing_probes_of(proof.victim()) },
            ProofEvidence::NewIncarnation { .. } => ProofBasis::Reborn,
            ProofEvidence::WatchdogExpired { silent_for: silent, bound } => {
                ProofBasis::Watchdog { silent_ms: silent.0, bound_ms: bound.0 }
            }
            ProofEvidence::Operator { stated_by: by, statement } => {
                ProofBasis::Operator { stated_by: by.clone(), statement: statement.clone() }
            }
            ProofEvidence::Gossiped { from, .. } => {
                ProofBasis::ReportedByPeer { reported_by: self.host_name(from.host).to_owned() }
            }
        })
    }

    /// The failing probes that the host reported last, if they can have an effect. A host that has not run its probes yet names
    /// them all, and calls itself healthy.
    pub(super) fn failing_probes_of(&self, who: Incarnation) -> Vec<String> {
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
    pub(super) fn fence_reason(&self, who: Incarnation) -> (String, FenceReason) {
        match self.last_accepted(who.host).filter(|accepted| accepted.heartbeat.from == who) {
            None => (
                "the host has been unreachable since this agent started".to_owned(),
                FenceReason::NeverReached,
            ),
            Some(_) if self.requests_storage_fence(who) => {
                let why =
                    "the host has lost the storage of its guests, and another host can read it".to_owned();
                (why, FenceReason::LostStorage)
            }
            Some(accepted) if self.recent_heartbeat_of(who).is_none() => {
                let silent_ms = self.now.since(accepted.received_at).0;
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
                (why, FenceReason::PartlyConnected)
            }
        }
    }

    /// Records what is not done about a host, and why, each in words and by its code.
    pub(super) fn record_withheld_step(
        &mut self,
        host: HostId,
        (what, step): (String, WithheldStep),
        (why, reason): (String, WithheldReason),
    ) {
        let about = self.about_host(host);
        self.record(record::Withheld {
            action: what,
            reason_text: why,
            step: Some(step),
            reason: Some(reason),
            subject: about,
        });
    }

    /// Which order it is, what it is about, and the same in words; and its reason, and who gives it.
    pub(super) fn describe_request(
        &self,
        request: &OrderRequest,
    ) -> (OrderKind, AlarmSubject, String, OrderArguments) {
        let (verb, host, workload, given) = request.to_order();
        let host = host.map(|host| self.about_host(host));
        let about = host.or(workload.map(|id| self.about_workload(id))).unwrap_or_default();
        let about = AlarmSubject { site: request.site().map(str::to_owned), ..about };
        let name = [&about.host, &about.workload, &about.site]
            .into_iter()
            .flatten()
            .next()
            .map_or("", String::as_str);
        let mut words = verb.journal_template.replace("{}", name);
        if let Some(to) = given.target_host {
            words += &format!(" {} {}", if verb.is_replica_task() { "on" } else { "to" }, self.host_name(to));
        }
        if verb.has_duration {
            words += &format!(" for {}", given.duration);
        }
        words += &format!(" ({})", given.reason);
        (verb, about, words, given)
    }

    fn about_host(&self, host: HostId) -> AlarmSubject {
        AlarmSubject { host: Some(self.host_name(host).to_owned()), ..AlarmSubject::default() }
    }

    fn about_workload(&self, id: WorkloadId) -> AlarmSubject {
        AlarmSubject { workload: Some(self.named_workload(id).name), ..AlarmSubject::default() }
    }
}
