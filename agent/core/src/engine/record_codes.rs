//! Builds the contents of the journal records about fences and operators' orders.
//!
//! Each of these records gives its reason in two forms: a human-readable sentence and a machine-readable
//! code. The functions in this module produce both forms, and translate the engine's ids into the configured
//! names of hosts, workloads and devices.

use palisade_ladder::{FenceProof, ProofEvidence};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::action::OrderRequest;
use crate::engine::Engine;
use crate::record::{self, AlarmSubject, FenceReason, OrderKind, ProofBasis, WithheldReason, WithheldStep};
use palisade_config::order::OrderArguments;

/// An operator's order in the forms that its journal record needs.
pub(super) struct OrderDescription {
    pub(super) kind: OrderKind,
    /// The host, workload or site that the order is about.
    pub(super) subject: AlarmSubject,
    /// The whole order as a phrase, including the operator's reason.
    pub(super) text: String,
    pub(super) arguments: OrderArguments,
}

impl Engine {
    /// Returns the evidence that a host is dead or isolated, in machine-readable form.
    pub(super) fn proof_basis(&self, proof: &FenceProof) -> Option<ProofBasis> {
        Some(match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: has_switched }
            | ProofEvidence::Isolated { readings, has_cut_path: has_switched } => {
                ProofBasis::DevicesReadOff {
                    devices: readings.iter().map(|reading| self.device_name(reading.device)).collect(),
                    was_already_off: !has_switched,
                }
            }
            ProofEvidence::FoundOff { devices } => ProofBasis::DevicesReadOff {
                devices: devices.iter().map(|device| self.device_name(*device)).collect(),
                was_already_off: true,
            },
            ProofEvidence::Left => ProofBasis::Left { failed_probes: self.failing_probes_of(proof.victim()) },
            ProofEvidence::NewIncarnation { .. } => ProofBasis::Reborn,
            ProofEvidence::WatchdogExpired { silent_for, bound } => {
                ProofBasis::Watchdog { silent_ms: silent_for.0, bound_ms: bound.0 }
            }
            ProofEvidence::Operator { stated_by, statement } => {
                ProofBasis::Operator { stated_by: stated_by.clone(), statement: statement.clone() }
            }
            ProofEvidence::Gossiped { from, .. } => {
                ProofBasis::ReportedByPeer { reported_by: self.host_name(from.host).to_owned() }
            }
        })
    }

    /// Returns the evidence of `proof` as a sentence.
    pub(super) fn describe_evidence(&self, proof: &FenceProof) -> String {
        match proof.evidence() {
            ProofEvidence::PowerOff { readings, has_cut_power: has_switched }
            | ProofEvidence::Isolated { readings, has_cut_path: has_switched } => {
                let state = if proof.proves_death() { "off" } else { "isolated" };
                let descriptions: Vec<String> = readings
                    .iter()
                    .map(|reading| {
                        let device = self.device_name(reading.device);
                        if reading.already_off {
                            format!(
                                "{device} reported that the host was already {state} and then reported `off`"
                            )
                        } else {
                            format!("{device} accepted the command and then reported `off`")
                        }
                    })
                    .collect();
                let remark = if *has_switched {
                    String::new()
                } else {
                    format!(" (the host was already {state} before the fence)")
                };
                format!("{}{remark}", descriptions.join(", "))
            }
            ProofEvidence::FoundOff { devices } => {
                let names: Vec<String> = devices.iter().map(|device| self.device_name(*device)).collect();
                format!(
                    "{} kept reporting `off` (the host was already off before the fence)",
                    names.join(" and ")
                )
            }
            ProofEvidence::Left => match self.failing_probes_of(proof.victim()).as_slice() {
                [] => "the host itself reported that it left the cluster".to_owned(),
                failed_probes => format!(
                    "the host itself reported that it left the cluster, with unhealthy probes: {}",
                    failed_probes.join(", ")
                ),
            },
            ProofEvidence::NewIncarnation { new_incarnation } => format!(
                "the agent of the same machine has started again with a new identity (`life` {})",
                new_incarnation.id
            ),
            ProofEvidence::WatchdogExpired { silent_for, bound } => {
                format!(
                    "the host was unreachable for {silent_for}, and its watchdog resets it within {bound}"
                )
            }
            ProofEvidence::Operator { stated_by, statement } => {
                format!("operator {stated_by} states: {statement}")
            }
            ProofEvidence::Gossiped { from, .. } => format!("{} has confirmed it", self.host_name(from.host)),
        }
    }

    /// Returns the names of the health probes that `peer` listed as failing in its last heartbeat. A probe
    /// with a configured `common_cause` is listed under the name of that cause.
    fn failing_probes_of(&self, peer: Incarnation) -> Vec<String> {
        let Some(heartbeat) = self.heartbeat_of(peer) else { return Vec::new() };
        // Ignore the list if the host reported itself as healthy. The list then contains no real failures,
        // but may include probes that have not run yet.
        if heartbeat.health == HealthClass::Healthy {
            return Vec::new();
        }

        heartbeat
            .failed_probes
            .iter()
            .filter_map(|id| self.cluster.probes.iter().find(|probe| probe.announced_id.0 == *id))
            .map(|probe| probe.common_cause.as_deref().unwrap_or(&probe.name).to_owned())
            .collect()
    }

    /// Returns the reason for the automatic fence of `victim`, as a sentence and as a code.
    pub(super) fn fence_reason(&self, victim: Incarnation) -> (String, FenceReason) {
        let Some(last) = self.last_accepted(victim.host).filter(|last| last.heartbeat.from == victim) else {
            let text = "the host has been unreachable since this agent started".to_owned();
            return (text, FenceReason::NeverReached);
        };
        if self.requests_storage_fence(victim) {
            let text = "the host has lost the storage of its VMs, and another host can read it".to_owned();
            return (text, FenceReason::LostStorage);
        }
        if self.recent_heartbeat_of(victim).is_none() {
            let silent_ms = self.now.since(last.received_at).0;
            return (format!("unreachable for {silent_ms} ms"), FenceReason::Unreachable { silent_ms });
        }

        match last.heartbeat.presence {
            MemberPresence::Joining => {
                let timeout = self.timing().join_timeout;
                let text = format!("the host did not join the cluster within {timeout}");
                (text, FenceReason::NotAdmitted { within_ms: timeout.0 })
            }
            MemberPresence::AgentRestarting => {
                let timeout = self.timing().restart_hold;
                let text = format!(
                    "the host announced a restart of its agent, and has not returned within {timeout}"
                );
                (text, FenceReason::NotReturned { within_ms: timeout.0 })
            }
            MemberPresence::Admitted | MemberPresence::Left => {
                ("some members cannot reach the host".to_owned(), FenceReason::PartlyConnected)
            }
        }
    }

    /// Records that the engine has decided not to take a step, such as a fence of `host`. The step and the
    /// reason are each given as a phrase and as a code.
    pub(super) fn record_withheld_step(
        &mut self,
        host: HostId,
        (action, step): (String, WithheldStep),
        (reason_text, reason): (String, WithheldReason),
    ) {
        let subject = self.host_subject(host);
        self.record(record::Withheld {
            action,
            reason_text,
            step: Some(step),
            reason: Some(reason),
            subject,
        });
    }

    pub(super) fn describe_request(&self, request: &OrderRequest) -> OrderDescription {
        let (kind, host, workload, arguments) = request.to_order();
        let mut subject = match (host, workload) {
            (Some(host), _) => self.host_subject(host),
            (None, Some(workload)) => self.workload_subject(workload),
            (None, None) => AlarmSubject::default(),
        };
        subject.site = request.site().map(str::to_owned);

        let subject_name = subject.host.as_ref().or(subject.workload.as_ref()).or(subject.site.as_ref());
        let mut text = kind.journal_template.replace("{}", subject_name.map_or("", String::as_str));
        if let Some(target) = arguments.target_host {
            let preposition = if kind.is_replica_task() { "on" } else { "to" };
            text += &format!(" {preposition} {}", self.host_name(target));
        }
        if kind.has_duration {
            text += &format!(" for {}", arguments.duration);
        }
        text += &format!(" ({})", arguments.reason);

        OrderDescription { kind, subject, text, arguments }
    }

    fn host_subject(&self, host: HostId) -> AlarmSubject {
        AlarmSubject { host: Some(self.host_name(host).to_owned()), ..AlarmSubject::default() }
    }

    fn workload_subject(&self, id: WorkloadId) -> AlarmSubject {
        AlarmSubject { workload: Some(self.named_workload(id).name), ..AlarmSubject::default() }
    }
}
