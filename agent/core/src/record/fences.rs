//! Records of fences: the decision, the orders to the fence devices, their answers and the proof.

use palisade_ladder::DeviceCommand;
use serde::{Deserialize, Serialize};

use super::{
    AlarmSubject, DeviceAnswerCode, FenceFailure, FenceReason, NamedIncarnation, NamedWorkload, ProofBasis,
    Record, WithheldReason, WithheldStep, join_with_commas_or,
};

/// The coordinator decided that a host must be fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceDecided {
    /// The host.
    pub victim: NamedIncarnation,
    /// The reason.
    #[serde(rename = "because")]
    pub reason_text: String,
    /// The reason as a code.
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

/// This host is about to send an order to a fence device. Nothing has been sent yet (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderIntended {
    /// The host that is to be fenced.
    pub victim: NamedIncarnation,
    /// The configured name of the fence device.
    pub device: String,
    /// The command.
    pub command: DeviceCommand,
    /// The number of this attempt at this device. A reading before the order counts as an attempt.
    pub attempt: u32,
    /// Whether this order may take power that the host has, and is to get back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "owes_power")]
    pub owes_power_on: bool,
}

impl Record for OrderIntended {
    fn sentence(&self) -> String {
        let Self { victim, device, command, .. } = self;
        format!("fence {victim}: this host sends `{}` to {device}", name(*command))
    }

    fn strip_wording(&mut self) {
        self.owes_power_on = false;
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }
}

/// A fence device answered, or did not answer in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswered {
    /// The host that is to be fenced.
    pub victim: NamedIncarnation,
    /// The configured name of the fence device.
    pub device: String,
    /// The command that was sent.
    pub command: DeviceCommand,
    /// The answer in words.
    pub answer: String,
    /// The time from the order to the answer, in ms.
    pub took_ms: u64,
    /// The answer as a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "code")]
    pub answer_code: Option<DeviceAnswerCode>,
}

impl Record for OrderAnswered {
    fn sentence(&self) -> String {
        let Self { victim, device, command, answer, took_ms, .. } = self;
        format!("fence {victim}: {device} answers `{}`: {answer} ({took_ms} ms)", name(*command))
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.victim.host]
    }

    fn strip_wording(&mut self) {
        self.answer.clear();
        self.answer_code = None;
    }
}

/// A host is proven dead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dead {
    /// The host.
    pub victim: NamedIncarnation,
    /// The kind of proof.
    #[serde(rename = "proof")]
    pub proof_kind: String,
    /// The evidence, or the host that reports the proof.
    pub evidence: String,
    /// The evidence as a code.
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

/// A host is proven to be cut off from its storage or network. It may still run, and its vote still counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolated {
    /// The host.
    pub victim: NamedIncarnation,
    /// The kind of proof.
    #[serde(rename = "proof")]
    pub proof_kind: String,
    /// The evidence, or the host that reports the proof.
    pub evidence: String,
    /// The workloads that other hosts may start because of this proof.
    #[serde(rename = "frees")]
    pub freed_workloads: Vec<NamedWorkload>,
    /// The evidence as a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basis: Option<ProofBasis>,
}

impl Record for Isolated {
    fn sentence(&self) -> String {
        let Self { victim, proof_kind: proof, evidence, freed_workloads: frees, .. } = self;
        let frees = join_with_commas_or(frees, "no workload");
        format!(
            "{victim} is confirmed isolated by {proof}: {evidence}. It may still run, but other hosts can start {frees}"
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

/// The fence devices gave no proof. The fence is tried again later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceFailed {
    /// The host that is to be fenced.
    pub victim: NamedIncarnation,
    /// The reason, and the answer of each device.
    #[serde(rename = "why")]
    pub reason: String,
    /// The time until the next attempt, in ms.
    pub retry_in_ms: u64,
    /// The reason as a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "code")]
    pub reason_code: Option<FenceFailure>,
    /// The answer of each device that answered.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "said")]
    pub device_answers: String,
}

impl Record for FenceFailed {
    fn sentence(&self) -> String {
        let Self { victim, reason: why, retry_in_ms, .. } = self;
        format!("fence {victim}: not confirmed ({why}); next attempt in {retry_in_ms} ms")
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

/// The agent did not do something, on purpose.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withheld {
    /// The action.
    #[serde(rename = "what")]
    pub action: String,
    /// The reason.
    #[serde(rename = "why")]
    pub reason_text: String,
    /// The action as a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<WithheldStep>,
    /// The reason as a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<WithheldReason>,
    /// The host that it is about.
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

fn name(command: DeviceCommand) -> &'static str {
    match command {
        DeviceCommand::Off => "off",
        DeviceCommand::On => "on",
        DeviceCommand::Read => "status",
        DeviceCommand::VerifyPath => "prove",
    }
}
