//! Audit log records about fencing, which powers off or isolates a host so that its workloads can safely
//! start elsewhere.
//!
//! A fence starts with [`FenceDecided`]. Each command to a fence device then produces an [`OrderIntended`]
//! and an [`OrderAnswered`] record. An attempt ends with [`Dead`], [`Isolated`] or [`FenceFailed`].
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_ladder::DeviceCommand;
use serde::{Deserialize, Serialize};

use super::{
    AlarmSubject, DeviceAnswerCode, FenceFailure, FenceReason, NamedIncarnation, NamedWorkload, ProofBasis,
    Record, WithheldReason, WithheldStep, join_with_commas_or,
};

/// The coordinator, the member that is in charge of fencing, has decided to fence a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceDecided {
    /// The host to fence.
    pub victim: NamedIncarnation,
    /// The reason, as a message for the operator.
    #[serde(rename = "because")]
    pub reason_text: String,
    /// The reason, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FenceReason>,
}

impl Record for FenceDecided {
    fn sentence(&self) -> String {
        format!("{} must be fenced: {}", self.victim, self.reason_text)
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.reason_text.clear();
        self.reason = None;
    }
}

/// This host is about to send a command to a fence device. The command waits until this record is on disk
/// (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderIntended {
    /// The host that is being fenced.
    pub victim: NamedIncarnation,
    /// The configured name of the fence device.
    pub device: String,
    /// The command that will be sent.
    pub command: DeviceCommand,
    /// The number of this attempt on this device. A status query before the command also counts as an
    /// attempt.
    pub attempt: u32,
    /// Whether the command may switch off a running host, which then has to be powered on again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "owes_power")]
    pub owes_power_on: bool,
}

impl Record for OrderIntended {
    fn sentence(&self) -> String {
        let Self { victim, device, command, .. } = self;
        format!("fence {victim}: this host sends `{}` to {device}", command_name(*command))
    }

    fn strip_wording(&mut self) {
        self.owes_power_on = false;
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }
}

/// A fence device has answered a command, or the command has timed out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswered {
    /// The host that is being fenced.
    pub victim: NamedIncarnation,
    /// The configured name of the fence device.
    pub device: String,
    /// The command that was sent.
    pub command: DeviceCommand,
    /// The answer, as a message for the operator.
    pub answer: String,
    /// The time between the command and the answer.
    pub took_ms: u64,
    /// The answer, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "code")]
    pub answer_code: Option<DeviceAnswerCode>,
}

impl Record for OrderAnswered {
    fn sentence(&self) -> String {
        let Self { victim, device, command, answer, took_ms, .. } = self;
        format!("fence {victim}: {device} answers `{}`: {answer} ({took_ms} ms)", command_name(*command))
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.answer.clear();
        self.answer_code = None;
    }
}

/// A host has been proven dead, so it cannot be running any workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dead {
    /// The dead host.
    pub victim: NamedIncarnation,
    /// The kind of proof.
    #[serde(rename = "proof")]
    pub proof_kind: String,
    /// A description of the evidence, or of the host that has reported the proof.
    pub evidence: String,
    /// The evidence, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basis: Option<ProofBasis>,
}

impl Record for Dead {
    fn sentence(&self) -> String {
        format!("{} is confirmed off by {}: {}", self.victim, self.proof_kind, self.evidence)
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.evidence.clear();
        self.basis = None;
    }
}

/// A host has been proven to be cut off from its storage or network. The host may still be running, and its
/// vote still counts towards a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolated {
    /// The isolated host.
    pub victim: NamedIncarnation,
    /// The kind of proof.
    #[serde(rename = "proof")]
    pub proof_kind: String,
    /// A description of the evidence, or of the host that has reported the proof.
    pub evidence: String,
    /// The workloads that other hosts may start because of this proof.
    #[serde(rename = "frees")]
    pub freed_workloads: Vec<NamedWorkload>,
    /// The evidence, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basis: Option<ProofBasis>,
}

impl Record for Isolated {
    fn sentence(&self) -> String {
        let Self { victim, proof_kind, evidence, freed_workloads, .. } = self;
        let freed_workloads = join_with_commas_or(freed_workloads, "no workload");
        format!(
            "{victim} is confirmed isolated by {proof_kind}: {evidence}. It may still run, but other hosts can start {freed_workloads}"
        )
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.evidence.clear();
        self.basis = None;
    }
}

/// The fence devices did not confirm that the host is off or isolated. The fence will be retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceFailed {
    /// The host that is being fenced.
    pub victim: NamedIncarnation,
    /// A message with the reason for the failure and each device's answer.
    #[serde(rename = "why")]
    pub reason: String,
    /// The time until the next attempt.
    pub retry_in_ms: u64,
    /// The reason, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "code")]
    pub reason_code: Option<FenceFailure>,
    /// The devices' answers alone, without the rest of the message.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "said")]
    pub device_answers: String,
}

impl Record for FenceFailed {
    fn sentence(&self) -> String {
        let Self { victim, reason, retry_in_ms, .. } = self;
        format!("fence {victim}: not confirmed ({reason}); next attempt in {retry_in_ms} ms")
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
        self.device_answers.clear();
        self.reason_code = None;
    }
}

/// The agent has deliberately skipped a step of fencing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withheld {
    /// A description of the skipped step.
    #[serde(rename = "what")]
    pub action: String,
    /// The reason, as a message for the operator.
    #[serde(rename = "why")]
    pub reason_text: String,
    /// The skipped step, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<WithheldStep>,
    /// The reason, as a machine-readable code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<WithheldReason>,
    /// The affected host.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for Withheld {
    fn sentence(&self) -> String {
        format!("NOT done: {}: {}", self.action, self.reason_text)
    }

    fn strip_wording(&mut self) {
        *self = Self::default();
    }
}

fn command_name(command: DeviceCommand) -> &'static str {
    match command {
        DeviceCommand::Off => "off",
        DeviceCommand::On => "on",
        DeviceCommand::Read => "status",
        DeviceCommand::VerifyPath => "prove",
    }
}
