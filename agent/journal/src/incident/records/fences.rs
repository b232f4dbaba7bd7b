//! Records of fences: the decision, the orders to the fence devices, their answers and the proof.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{
    Dead, DeviceAnswerCode, FenceDecided, FenceFailed, Isolated, NamedIncarnation, OrderAnswered,
    OrderIntended, ProofBasis, Withheld, WithheldReason, WithheldStep,
};
use palisade_ladder::DeviceCommand;

use super::super::clocks::clamp_span_ms;
use super::super::grouping::{IncidentFinder, OpeningKind, RecordRole, Severity};
use super::super::timeline::{ImportanceContext, MAX_IMPORTANCE};
use super::super::wording::{fence_failure, fence_reason, not_healthy};
use super::{IncidentRecord, TimedRecord};

/// Returns the role of a fence step, which begins or continues an incident of the host being fenced.
fn role_of_fence_step(victim: &NamedIncarnation, finder: &IncidentFinder) -> RecordRole {
    if victim.host == finder.host { RecordRole::opens_lasting(&victim.life) } else { RecordRole::Unrelated }
}

/// Returns the role of an order to a fence device, or of its answer. Only a power-off order can begin an
/// incident.
fn role_of_device_order(
    victim: &NamedIncarnation,
    command: DeviceCommand,
    finder: &IncidentFinder,
) -> RecordRole {
    match command {
        DeviceCommand::Off => role_of_fence_step(victim, finder),
        DeviceCommand::On | DeviceCommand::Read | DeviceCommand::VerifyPath if victim.host == finder.host => {
            RecordRole::JoinsIncident
        }
        DeviceCommand::On | DeviceCommand::Read | DeviceCommand::VerifyPath => RecordRole::Unrelated,
    }
}

/// Returns the importance of a proof. A peer's report of a proof ranks below the proof itself.
fn importance_of_proof(basis: Option<&ProofBasis>) -> u8 {
    if matches!(basis, Some(ProofBasis::ReportedByPeer { .. })) { 2 } else { MAX_IMPORTANCE }
}

impl IncidentRecord for FenceDecided {
    const IMPORTANCE: u8 = 9;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_fence_step(&self.victim, finder)
    }

    fn describe_step(&self, writer: &str, host: &str) -> String {
        format!("{writer} decides to fence {host}: {}", fence_reason(self))
    }
}

impl IncidentRecord for OrderIntended {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_device_order(&self.victim, self.command, finder)
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        match self.command {
            DeviceCommand::Off => 8,
            DeviceCommand::On => 3,
            DeviceCommand::Read | DeviceCommand::VerifyPath => 2,
        }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        let device = &self.device;
        match self.command {
            DeviceCommand::Off => format!("{writer} records the command, then sends `off` to {device}"),
            DeviceCommand::On => format!("{writer} sends `on` to {device}"),
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                format!("{writer} asks {device} for its state")
            }
        }
    }
}

impl IncidentRecord for OrderAnswered {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_device_order(&self.victim, self.command, finder)
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        match self.command {
            DeviceCommand::Off => 7,
            DeviceCommand::On => 2,
            DeviceCommand::Read | DeviceCommand::VerifyPath => match self.answer_code {
                Some(DeviceAnswerCode::ReadsOff) => 7,
                Some(DeviceAnswerCode::ReadsOn | DeviceAnswerCode::ReadsUnknown) => 3,
                Some(
                    DeviceAnswerCode::Acknowledged
                    | DeviceAnswerCode::AlreadyInState
                    | DeviceAnswerCode::PathWorks
                    | DeviceAnswerCode::Failed
                    | DeviceAnswerCode::Other,
                )
                | None => 5,
            },
        }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let Self { device, command, answer, took_ms, answer_code, .. } = self;
        let took = format_precise_duration(clamp_span_ms(*took_ms));
        let is_reading = matches!(
            answer_code,
            Some(DeviceAnswerCode::ReadsOn | DeviceAnswerCode::ReadsOff | DeviceAnswerCode::ReadsUnknown)
        );
        match command {
            DeviceCommand::Off | DeviceCommand::On if *answer_code == Some(DeviceAnswerCode::Failed) => {
                format!("the command to {device} failed: {answer}")
            }
            DeviceCommand::Off => format!("{device} answers the `off` command after {took}: {answer}"),
            DeviceCommand::On => format!("{device} answers the `on` command after {took}: {answer}"),
            DeviceCommand::Read | DeviceCommand::VerifyPath if is_reading => format!("{device} {answer}"),
            DeviceCommand::Read | DeviceCommand::VerifyPath => format!("{device}: {answer}"),
        }
    }
}

impl IncidentRecord for Dead {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let victim = &self.victim;
        if victim.host == finder.host {
            RecordRole::EndsIncarnation { incarnation: victim.life.clone() }
        } else if finder.hosts_without_contact.remove(&victim.host) && finder.hosts_without_contact.is_empty()
        {
            // The dead host was the only one left that could not reach the incident's host, so the incident
            // is over.
            RecordRole::ClosesIncident
        } else {
            RecordRole::Unrelated
        }
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        importance_of_proof(self.basis.as_ref())
    }

    fn describe_step(&self, writer: &str, host: &str) -> String {
        match &self.basis {
            Some(ProofBasis::ReportedByPeer { reported_by }) => {
                format!("{writer} learns from {reported_by} that {host} is confirmed off")
            }
            Some(ProofBasis::Left { failed_probes }) if failed_probes.is_empty() => {
                format!("{host} reports that it has left the cluster")
            }
            Some(ProofBasis::Left { failed_probes }) => {
                format!("{host} reports that it has left the cluster ({})", not_healthy(failed_probes))
            }
            Some(
                ProofBasis::DevicesReadOff { .. }
                | ProofBasis::Reborn
                | ProofBasis::Watchdog { .. }
                | ProofBasis::Operator { .. }
                | ProofBasis::Other,
            )
            | None => format!("PROOF {}: {}", self.proof_kind, self.evidence),
        }
    }
}

impl IncidentRecord for Isolated {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_fence_step(&self.victim, finder)
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        importance_of_proof(self.basis.as_ref())
    }

    fn describe_step(&self, writer: &str, host: &str) -> String {
        if let Some(ProofBasis::ReportedByPeer { reported_by }) = &self.basis {
            return format!("{writer} learns from {reported_by} that {host} is isolated");
        }
        format!("PROOF {}: {}; {host} may still be running", self.proof_kind, self.evidence)
    }
}

impl IncidentRecord for FenceFailed {
    const IMPORTANCE: u8 = 8;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let is_last_attempt = self.retry_in_ms == 0;
        if is_last_attempt && self.victim.host == finder.host && finder.hosts_without_contact.is_empty() {
            // The fence is not tried again, and all peers can reach the victim.
            RecordRole::ClosesIncident
        } else {
            role_of_fence_step(&self.victim, finder)
        }
    }

    fn describe_step(&self, _: &str, host: &str) -> String {
        let next = match self.retry_in_ms {
            0 => "no more attempts will be made".to_owned(),
            ms => format!("next attempt in {}", format_precise_duration(clamp_span_ms(ms))),
        };
        format!("NO proof that {host} is fenced: {}; {next}", fence_failure(self))
    }
}

impl IncidentRecord for Withheld {
    const IMPORTANCE: u8 = 7;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        match finder.is_about_host(&self.subject) {
            Some(false) => RecordRole::Unrelated,
            Some(true) if self.step == Some(WithheldStep::Fence) => {
                // The fence is abandoned, but the incident continues while some host cannot reach the victim.
                let is_over = finder.hosts_without_contact.is_empty()
                    || self.reason == Some(WithheldReason::HostReturned);
                if is_over { RecordRole::ClosesIncident } else { RecordRole::JoinsIncident }
            }
            Some(true) => RecordRole::opens_any_incarnation(Severity::Serious, OpeningKind::Transient),
            None => RecordRole::JoinsIncident,
        }
    }
}
