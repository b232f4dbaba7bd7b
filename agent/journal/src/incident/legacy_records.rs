//! Derives codes for the records of old releases, which contain only sentences.
//!
//! This is the only module that parses those sentences. Everything else compares codes. The strings here must
//! match what the old releases wrote, so they must never be reworded.

use palisade_core::record::{
    self, AlarmCode, AlarmSubject, DeviceAnswerCode, Event, FenceFailure, FenceReason, OrderKind, ProofBasis,
    RefusalCode, WithheldReason, WithheldStep, WorkloadChangeReason,
};
use palisade_ladder::ProofKind;

/// The kind of thing that a sentence names. This determines the record's subject.
#[derive(Clone, Copy)]
enum SubjectKind {
    Nothing,
    Host,
    /// The host that wrote the record.
    Writer,
    /// A workload on the host that wrote the record.
    Workload,
    /// A workload, wherever it runs.
    AnyWorkload,
    /// A fence device. The configuration or other records show which host it fences.
    Device,
    /// A storage of the host that wrote the record.
    Storage,
    /// A probe of the host that wrote the record.
    Probe,
    /// A probe that fails on several hosts.
    AnyProbe,
}

/// The patterns of alarm messages: the text before the name, the text after it, the kind of name, and the
/// code. The first match wins.
const ALARMS: &[(&str, &str, SubjectKind, AlarmCode)] = &[
    ("another machine speaks under the name of ", ":", SubjectKind::Host, AlarmCode::DuplicateHost),
    ("cold start waits for ", ":", SubjectKind::Host, AlarmCode::ColdStartWaits),
    ("the isolation of ", " was begun", SubjectKind::Host, AlarmCode::IsolationUnfinished),
    ("the firewall of this host keeps ", " out", SubjectKind::Host, AlarmCode::PeerFirewallFailed),
    (
        "the firewall of this host does not do what it is told about ",
        ":",
        SubjectKind::Host,
        AlarmCode::PeerFirewallFailed,
    ),
    ("the fence path ", " does not work", SubjectKind::Device, AlarmCode::FencePathFailed),
    ("storage ", " does not serve on ", SubjectKind::Storage, AlarmCode::StorageFailed),
    ("the witness has not answered", "", SubjectKind::Nothing, AlarmCode::WitnessSilent),
    ("the fence budget of ", " is spent", SubjectKind::Nothing, AlarmCode::FenceBudgetSpent),
    ("automatic fencing stands still", "", SubjectKind::Nothing, AlarmCode::FencingSuspended),
    ("the journal cannot be written", "", SubjectKind::Writer, AlarmCode::JournalFailed),
    ("the hardware watchdog is not armed", "", SubjectKind::Writer, AlarmCode::WatchdogFailed),
    ("fencing is disarmed", "", SubjectKind::Nothing, AlarmCode::FencingDisarmed),
    ("fencing is in shadow mode", "", SubjectKind::Nothing, AlarmCode::FencingShadowed),
    ("workload ", " runs nowhere", SubjectKind::AnyWorkload, AlarmCode::RunsNowhere),
    ("workload ", " cannot be killed", SubjectKind::Workload, AlarmCode::WorkloadNotKilled),
    ("workload ", " was started past the agent on ", SubjectKind::Workload, AlarmCode::StartedOutsideAgent),
    ("workload ", " stays on ", SubjectKind::Workload, AlarmCode::WorkloadCannotLeave),
    (
        "workload ",
        " ran here and is no longer in the configuration",
        SubjectKind::Workload,
        AlarmCode::WorkloadUnguarded,
    ),
    ("workload ", " failed ", SubjectKind::Workload, AlarmCode::WorkloadFailed),
    ("", " runs with another ", SubjectKind::Host, AlarmCode::ConfigurationMismatch),
    ("", " is not heard on link ", SubjectKind::Host, AlarmCode::LinkSilent),
    ("", " cannot be fenced (", SubjectKind::Host, AlarmCode::FenceFailed),
    ("", " cannot be isolated (", SubjectKind::Host, AlarmCode::IsolationFailed),
    ("", " stays off", SubjectKind::Host, AlarmCode::HostStaysOff),
    ("", " does not get its power back", SubjectKind::Host, AlarmCode::PowerNotRestored),
    (
        "",
        " waits to be taken in: its paths cannot be opened",
        SubjectKind::Host,
        AlarmCode::StorageNotRestored,
    ),
    ("", " is quarantined", SubjectKind::Host, AlarmCode::HostQuarantined),
    ("", " is drained by an operator", SubjectKind::Host, AlarmCode::HostDrained),
    ("", " is in maintenance", SubjectKind::Host, AlarmCode::HostInMaintenance),
    ("", " would fence itself", SubjectKind::Writer, AlarmCode::SelfFenceWithheld),
    ("", " is not armed: ", SubjectKind::Writer, AlarmCode::HostNotArmed),
    ("", " is no member", SubjectKind::Writer, AlarmCode::NotAdmitted),
    ("", " reads off, and ", SubjectKind::Device, AlarmCode::DeviceContradicts),
    ("", " keeps ", SubjectKind::Device, AlarmCode::DeviceContradicts),
    ("", ", at which ", SubjectKind::AnyProbe, AlarmCode::CommonCauseFailure),
    ("", " fails on ", SubjectKind::AnyProbe, AlarmCode::CommonCauseFailure),
    ("", " of ", SubjectKind::Probe, AlarmCode::ProbeFailed),
    ("", ": ", SubjectKind::Device, AlarmCode::DeviceIdentityMismatch),
];

/// The patterns of withheld actions, in the same form as [`ALARMS`].
const WITHHELD_STEPS: &[(&str, &str, SubjectKind, WithheldStep)] = &[
    ("giving ", " its power back", SubjectKind::Host, WithheldStep::RestorePower),
    ("taking ", " for ", SubjectKind::Host, WithheldStep::AcceptProof),
    ("cutting the power of ", "", SubjectKind::Host, WithheldStep::PowerOff),
    ("cutting ", " from ", SubjectKind::Host, WithheldStep::PowerOff),
    ("the fence of ", " goes no further", SubjectKind::Host, WithheldStep::Fence),
    ("sending off to ", " (level ", SubjectKind::Device, WithheldStep::DeviceOrder),
    ("sending the order to ", "", SubjectKind::Device, WithheldStep::DeviceOrder),
];

/// The prefixes of the reasons for withholding an action.
const WITHHELD_REASONS: &[(&str, WithheldReason)] = &[
    ("it is proven dead", WithheldReason::AlreadyDead),
    ("it is back in the view", WithheldReason::HostReturned),
    ("an operator has disarmed fencing", WithheldReason::Disarmed),
    ("fencing is in shadow mode", WithheldReason::ShadowMode),
    ("this host has lost its quorum", WithheldReason::QuorumLost),
    ("standing was lost", WithheldReason::QuorumLost),
    ("this host is not the coordinator", WithheldReason::NotCoordinator),
    ("the journal took longer", WithheldReason::JournalSlow),
    ("the fence budget is spent", WithheldReason::BudgetSpent),
    ("it is in maintenance", WithheldReason::Maintenance),
    ("it is quarantined", WithheldReason::Quarantined),
    ("it was off before anything was ordered", WithheldReason::AlreadyOff),
    ("", WithheldReason::NotConfirmed),
];

/// The prefixes of operators' orders, with the kind of name that follows.
const ORDERS: &[(&str, SubjectKind, OrderKind)] = &[
    ("fence ", SubjectKind::Host, OrderKind::Fence),
    ("unfence ", SubjectKind::Host, OrderKind::Unfence),
    ("confirm that ", SubjectKind::Host, OrderKind::Confirm),
    ("drain ", SubjectKind::Host, OrderKind::Drain),
    ("undrain ", SubjectKind::Host, OrderKind::Undrain),
    ("maintenance of ", SubjectKind::Host, OrderKind::MaintenanceOn),
    ("maintenance-on ", SubjectKind::Host, OrderKind::MaintenanceOn),
    ("end of the maintenance of ", SubjectKind::Host, OrderKind::MaintenanceOff),
    ("maintenance-off ", SubjectKind::Host, OrderKind::MaintenanceOff),
    ("disarm ", SubjectKind::Nothing, OrderKind::Disarm),
    ("arm ", SubjectKind::Nothing, OrderKind::Arm),
    ("stop ", SubjectKind::AnyWorkload, OrderKind::Stop),
    ("workload-stop ", SubjectKind::AnyWorkload, OrderKind::Stop),
    ("start ", SubjectKind::AnyWorkload, OrderKind::Start),
    ("workload-start ", SubjectKind::AnyWorkload, OrderKind::Start),
    ("move ", SubjectKind::AnyWorkload, OrderKind::Move),
];

/// The reason that a drained host gives for evacuating a workload.
const DRAINED_REASON: &str = "an operator drains this host";
/// The first release omitted these words from the witness's verdicts.
const WITNESS_PREFIX: &str = "the witness ";

/// Fills in the codes that `event` lacks, by parsing its sentences. `writer` is the host that wrote it.
#[expect(clippy::wildcard_enum_match_arm, reason = "events of later releases already have codes")]
pub(crate) fn add_codes(mut event: Event, writer: &str) -> Event {
    // Up to release 0.3.0, only the sentence distinguishes a live migration from a stop.
    if let Event::Workload(record::Workload { detail, is_live_migration, .. }) = &mut event {
        *is_live_migration |= detail.contains(": the workload is migrated to ");
    }
    match &mut event {
        Event::Alarm(record::Alarm { message: text, code: code @ None, subject })
        | Event::AlarmCleared(record::AlarmCleared { message: text, code: code @ None, subject }) => {
            if let Some((parsed_code, parsed_subject)) = match_pattern(ALARMS, text, writer) {
                *code = Some(parsed_code);
                *subject = parsed_subject;
            }
        }
        Event::Quorum(record::Quorum {
            needed_votes_text, electorate_size: electorate_size @ None, ..
        }) => *electorate_size = parse_electorate_size(needed_votes_text),
        Event::FenceDecided(record::FenceDecided { reason_text, reason: reason @ None, .. }) => {
            *reason = Some(parse_fence_reason(reason_text))
        }
        Event::OrderAnswered(record::OrderAnswered {
            answer: answer_text, answer_code: code @ None, ..
        }) => *code = Some(parse_device_answer(answer_text)),
        Event::Dead(record::Dead { proof_kind, evidence, basis: basis @ None, .. })
        | Event::Isolated(record::Isolated { proof_kind, evidence, basis: basis @ None, .. }) => {
            *basis = Some(parse_proof_basis(proof_kind, evidence))
        }
        Event::FenceFailed(record::FenceFailed {
            reason: reason_text,
            reason_code: code @ None,
            device_answers: answer_text,
            ..
        }) => {
            if let Some((parsed_code, rest)) = parse_fence_failure(reason_text) {
                *code = Some(parsed_code);
                *answer_text = rest.to_owned();
            }
        }
        Event::Withheld(record::Withheld {
            action: text,
            reason_text,
            step: step @ None,
            reason,
            subject,
        }) => {
            if let Some((parsed_code, parsed_subject)) = match_pattern(WITHHELD_STEPS, text, writer) {
                *step = Some(parsed_code);
                *subject = parsed_subject;
            }
            *reason = WITHHELD_REASONS
                .iter()
                .find(|(prefix, _)| reason_text.starts_with(prefix))
                .map(|(_, reason)| *reason);
        }
        Event::Workload(record::Workload { detail, reason: reason @ None, .. }) => {
            *reason = parse_workload_reason(detail)
        }
        // Up to release 0.3.0, only the sentence distinguishes a drain from a fault of the host.
        Event::Workload(record::Workload {
            reason: Some(WorkloadChangeReason::Evacuated { reason: reason_text, drained }),
            ..
        }) => *drained |= reason_text == DRAINED_REASON,
        Event::Witness(record::Witness { verdict }) if !verdict.starts_with(WITNESS_PREFIX) => {
            verdict.insert_str(0, WITNESS_PREFIX)
        }
        // Even current releases write no code for an invalid remote order.
        Event::Operator(record::Operator {
            order_description,
            outcome,
            order: order @ None,
            refusal,
            subject,
            ..
        }) => {
            let matched = ORDERS.iter().find_map(|(prefix, subject_kind, order)| {
                let name = order_description.strip_prefix(prefix)?.split(' ').next()?;
                Some((*order, build_subject(*subject_kind, name, writer)))
            });
            if let Some((parsed_code, parsed_subject)) = matched {
                *order = Some(parsed_code);
                *subject = parsed_subject;
            }
            if outcome.starts_with("refused") {
                refusal.get_or_insert(RefusalCode::Other);
            }
        }
        _ => {}
    }
    event
}

/// Strips the process from an operator's name, so that `root (process 12)` becomes `root`.
pub(super) fn operator_name(ordered_by: &str) -> &str {
    ordered_by.split_once(" (process ").map_or(ordered_by, |(name, _)| name)
}

/// Returns the agent's reason if the agent itself gave an order, or `None` if an operator gave it.
///
/// The text has to be parsed, because stored records have no other field that distinguishes the agent from an
/// operator.
pub(super) fn reason_of_agent_order(ordered_by: &str) -> Option<&str> {
    ordered_by.strip_prefix("the agent, because ")
}

/// Returns the detail of a workload's record, without the reason that is repeated at its end in parentheses.
///
/// The text has to be parsed, because records store both parts in one string.
pub(super) fn detail_without_reason<'a>(detail: &'a str, reason: Option<&WorkloadChangeReason>) -> &'a str {
    let Some(reason) = reason else { return detail };
    detail.strip_suffix(&format!(" ({reason})")).unwrap_or(detail)
}

/// Returns the code of the first pattern that matches `text`, and the subject that `text` names.
fn match_pattern<T: Copy>(
    patterns: &[(&str, &str, SubjectKind, T)],
    text: &str,
    writer: &str,
) -> Option<(T, AlarmSubject)> {
    patterns.iter().find_map(|(prefix, suffix, subject_kind, code)| {
        let rest = text.strip_prefix(prefix)?;
        let name = if !suffix.is_empty() {
            rest.split_once(suffix)?.0
        } else if matches!(subject_kind, SubjectKind::Nothing | SubjectKind::Writer) {
            ""
        } else {
            rest
        };
        // Names contain no spaces.
        let is_match = matches!(subject_kind, SubjectKind::Nothing) || !name.contains(' ');
        if is_match { Some((*code, build_subject(*subject_kind, name, writer))) } else { None }
    })
}

fn build_subject(subject_kind: SubjectKind, name: &str, writer: &str) -> AlarmSubject {
    let name = Some(name.to_owned());
    let writer = Some(writer.to_owned());
    let empty = AlarmSubject::default();
    match subject_kind {
        SubjectKind::Nothing => empty,
        SubjectKind::Host => AlarmSubject { host: name, ..empty },
        SubjectKind::Writer => AlarmSubject { host: writer, ..empty },
        SubjectKind::Workload => AlarmSubject { host: writer, workload: name, ..empty },
        SubjectKind::AnyWorkload => AlarmSubject { workload: name, ..empty },
        SubjectKind::AnyProbe => AlarmSubject { probe: name, ..empty },
        SubjectKind::Device => AlarmSubject { device: name, ..empty },
        SubjectKind::Storage => AlarmSubject { host: writer, storage: name, ..empty },
        SubjectKind::Probe => AlarmSubject { host: writer, probe: name, ..empty },
    }
}

/// Returns the 3 in `2 of 3 votes`.
fn parse_electorate_size(text: &str) -> Option<usize> {
    text.split(' ').nth(2)?.parse().ok()
}

/// Parses a duration such as `8 s` or `1030 ms`.
fn parse_duration_ms(text: &str) -> Option<u64> {
    let (count, unit) = text.split_once(' ')?;
    let count: u64 = count.parse().ok()?;
    match unit {
        "ms" => Some(count),
        "s" => count.checked_mul(1000),
        _ => None,
    }
}

fn parse_fence_reason(text: &str) -> FenceReason {
    let duration_after = |prefix: &str| parse_duration_ms(text.strip_prefix(prefix)?);
    let by_operator = || text.strip_prefix("operator ")?.split_once(": ");
    if let Some(silent_ms) = duration_after("not heard for ") {
        FenceReason::Unreachable { silent_ms }
    } else if let Some((operator, reason)) = by_operator() {
        FenceReason::Operator { ordered_by: operator.to_owned(), reason: reason.to_owned() }
    } else if let Some(within_ms) = duration_after("it did not become a member within ") {
        FenceReason::NotAdmitted { within_ms }
    } else if let Some(within_ms) = duration_after("it announced a restart and has not returned within ") {
        FenceReason::NotReturned { within_ms }
    } else if text.starts_with("it is counted and this process has never heard it") {
        FenceReason::NeverReached
    } else if text.starts_with("it is heard, but not linked with every member") {
        FenceReason::PartlyConnected
    } else {
        FenceReason::Other
    }
}

fn parse_device_answer(text: &str) -> DeviceAnswerCode {
    match text {
        "acknowledged" => DeviceAnswerCode::Acknowledged,
        "refused, it is so already" => DeviceAnswerCode::AlreadyInState,
        "reads on" => DeviceAnswerCode::ReadsOn,
        "reads off" => DeviceAnswerCode::ReadsOff,
        "reads neither on nor off" => DeviceAnswerCode::ReadsUnknown,
        _ if text.starts_with("works, identity ") => DeviceAnswerCode::PathWorks,
        _ => DeviceAnswerCode::Failed,
    }
}

fn parse_proof_basis(proof: &str, evidence: &str) -> ProofBasis {
    let is_kind = |kind: ProofKind| proof == kind.name();
    let reporter = evidence
        .strip_prefix("the word of ")
        .and_then(|rest| rest.strip_suffix(", which holds the proof"))
        .or(evidence.strip_suffix(" holds the proof"));
    if let Some(host) = reporter {
        ProofBasis::ReportedByPeer { reported_by: host.to_owned() }
    } else if is_kind(ProofKind::PowerOff)
        || is_kind(ProofKind::StorageRevoked)
        || is_kind(ProofKind::NetworkCut)
    {
        let already_off_evidence = evidence.strip_suffix(" (it was off before)");
        let devices = already_off_evidence
            .unwrap_or(evidence)
            .split(", ")
            .filter_map(|device| device.split(' ').next());
        ProofBasis::DevicesReadOff {
            devices: devices.map(str::to_owned).collect(),
            was_already_off: already_off_evidence.is_some(),
        }
    } else if is_kind(ProofKind::Left) {
        let failed_probes =
            evidence.split_once("; not healthy there: ").map(|(_, failed_probes)| failed_probes.split(", "));
        ProofBasis::Left { failed_probes: failed_probes.into_iter().flatten().map(str::to_owned).collect() }
    } else if is_kind(ProofKind::NewIncarnation) {
        ProofBasis::Reborn
    } else if let Some((operator, statement)) =
        evidence.strip_prefix("operator ").and_then(|rest| rest.split_once(" states: "))
    {
        ProofBasis::Operator { stated_by: operator.to_owned(), statement: statement.to_owned() }
    } else {
        parse_watchdog_evidence(evidence).unwrap_or(ProofBasis::Other)
    }
}

fn parse_watchdog_evidence(evidence: &str) -> Option<ProofBasis> {
    let (silent, bound) =
        evidence.strip_prefix("not in the view for ")?.split_once(", its watchdog's bound is ")?;
    Some(ProofBasis::Watchdog { silent_ms: parse_duration_ms(silent)?, bound_ms: parse_duration_ms(bound)? })
}

/// Returns the code of the failure, and the answers of the devices.
fn parse_fence_failure(text: &str) -> Option<(FenceFailure, &str)> {
    let reasons = [
        ("no level could prove", FenceFailure::NotConfirmed),
        ("the order's deadline passed", FenceFailure::TimedOut),
        ("there is no device to try", FenceFailure::NoDevice),
    ];
    let (prefix, reason) = reasons.into_iter().find(|(prefix, _)| text.starts_with(prefix))?;
    Some((reason, text.strip_prefix(prefix)?.trim_start_matches(": ")))
}

fn parse_workload_reason(detail: &str) -> Option<WorkloadChangeReason> {
    if let Some(reason) = detail.strip_prefix("this host gives it away: ") {
        return Some(WorkloadChangeReason::Evacuated {
            reason: reason.to_owned(),
            drained: reason == DRAINED_REASON,
        });
    }
    if detail == "found running by a new agent process" {
        Some(WorkloadChangeReason::AlreadyRunning)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_order_of_the_agent_has_a_reason() {
        for (ordered_by, expected) in [
            ("the agent, because the guest was started in libvirt", Some("the guest was started in libvirt")),
            ("root (process 12)", None),
        ] {
            assert_eq!(reason_of_agent_order(ordered_by), expected);
        }
    }

    #[test]
    fn only_a_repeated_reason_is_removed_from_the_detail() {
        let reason =
            WorkloadChangeReason::Evacuated { reason: "a disk has failed".to_owned(), drained: false };
        let repeating = format!("exit status 1 ({reason})");
        for (detail, reason, expected) in [
            (repeating.as_str(), Some(&reason), "exit status 1"),
            (repeating.as_str(), None, repeating.as_str()),
            ("killed (signal 9)", Some(&reason), "killed (signal 9)"),
        ] {
            assert_eq!(detail_without_reason(detail, reason), expected);
        }
    }
}
