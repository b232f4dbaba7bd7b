//! Records of the first release have sentences and no codes. Here, and nowhere else, a sentence is read: what follows compares codes.

use palisade_core::record::{
    self, AlarmCode as Code, AlarmSubject, DeviceAnswerCode, Event, FenceFailure, FenceReason, OrderKind,
    ProofBasis, RefusalCode, WithheldReason, WithheldStep, WorkloadChangeReason,
};
use palisade_ladder::ProofKind;

/// The meaning of the word that a sentence leaves open.
#[derive(Clone, Copy)]
enum Names {
    Nothing,
    Host,
    /// The host that writes it.
    Writer,
    /// A workload on the host that writes it.
    Workload,
    /// A workload, wherever it runs.
    AnyWorkload,
    /// A fence device: whose is told by the configuration or by other records.
    Device,
    /// A storage of the host that writes it.
    Storage,
    /// A probe of the host that writes it.
    Probe,
    /// A probe of many hosts.
    AnyProbe,
}

/// Alarms: what stands before the name, what after it, and what it names. The first that fits counts.
const ALARMS: &[(&str, &str, Names, Code)] = &[
    ("another machine speaks under the name of ", ":", Names::Host, Code::DuplicateHost),
    ("cold start waits for ", ":", Names::Host, Code::ColdStartWaits),
    ("the isolation of ", " was begun", Names::Host, Code::IsolationUnfinished),
    ("the firewall of this host keeps ", " out", Names::Host, Code::PeerFirewallFailed),
    (
        "the firewall of this host does not do what it is told about ",
        ":",
        Names::Host,
        Code::PeerFirewallFailed,
    ),
    ("the fence path ", " does not work", Names::Device, Code::FencePathFailed),
    ("storage ", " does not serve on ", Names::Storage, Code::StorageFailed),
    ("the witness has not answered", "", Names::Nothing, Code::WitnessSilent),
    ("the fence budget of ", " is spent", Names::Nothing, Code::FenceBudgetSpent),
    ("automatic fencing stands still", "", Names::Nothing, Code::FencingSuspended),
    ("the journal cannot be written", "", Names::Writer, Code::JournalFailed),
    ("the hardware watchdog is not armed", "", Names::Writer, Code::WatchdogFailed),
    ("fencing is disarmed", "", Names::Nothing, Code::FencingDisarmed),
    ("fencing is in shadow mode", "", Names::Nothing, Code::FencingShadowed),
    ("workload ", " runs nowhere", Names::AnyWorkload, Code::RunsNowhere),
    ("workload ", " cannot be killed", Names::Workload, Code::WorkloadNotKilled),
    ("workload ", " was started past the agent on ", Names::Workload, Code::StartedOutsideAgent),
    ("workload ", " stays on ", Names::Workload, Code::WorkloadCannotLeave),
    (
        "workload ",
        " ran here and is no longer in the configuration",
        Names::Workload,
        Code::WorkloadUnguarded,
    ),
    ("workload ", " failed ", Names::Workload, Code::WorkloadFailed),
    ("", " runs with another ", Names::Host, Code::ConfigurationMismatch),
    ("", " is not heard on link ", Names::Host, Code::LinkSilent),
    ("", " cannot be fenced (", Names::Host, Code::FenceFailed),
    ("", " cannot be isolated (", Names::Host, Code::IsolationFailed),
    ("", " stays off", Names::Host, Code::HostStaysOff),
    ("", " does not get its power back", Names::Host, Code::PowerNotRestored),
    ("", " waits to be taken in: its paths cannot be opened", Names::Host, Code::StorageNotRestored),
    ("", " is quarantined", Names::Host, Code::HostQuarantined),
    ("", " is drained by an operator", Names::Host, Code::HostDrained),
    ("", " is in maintenance", Names::Host, Code::HostInMaintenance),
    ("", " would fence itself", Names::Writer, Code::SelfFenceWithheld),
    ("", " is not armed: ", Names::Writer, Code::HostNotArmed),
    ("", " is no member", Names::Writer, Code::NotAdmitted),
    ("", " reads off, and ", Names::Device, Code::DeviceContradicts),
    ("", " keeps ", Names::Device, Code::DeviceContradicts),
    ("", ", at which ", Names::AnyProbe, Code::CommonCauseFailure),
    ("", " fails on ", Names::AnyProbe, Code::CommonCauseFailure),
    ("", " of ", Names::Probe, Code::ProbeFailed),
    ("", ": ", Names::Device, Code::DeviceIdentityMismatch),
];

/// The sentences about actions that were not done, in the same way.
const NOT_DONE: &[(&str, &str, Names, WithheldStep)] = &[
    ("giving ", " its power back", Names::Host, WithheldStep::RestorePower),
    ("taking ", " for ", Names::Host, WithheldStep::AcceptProof),
    ("cutting the power of ", "", Names::Host, WithheldStep::PowerOff),
    ("cutting ", " from ", Names::Host, WithheldStep::PowerOff),
    ("the fence of ", " goes no further", Names::Host, WithheldStep::Fence),
    ("sending off to ", " (level ", Names::Device, WithheldStep::DeviceOrder),
    ("sending the order to ", "", Names::Device, WithheldStep::DeviceOrder),
];

/// How the reason for that begins.
const BECAUSE: &[(&str, WithheldReason)] = &[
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

/// The sentences about operators' orders, with the subject of each.
const ORDERS: &[(&str, Names, OrderKind)] = &[
    ("fence ", Names::Host, OrderKind::Fence),
    ("unfence ", Names::Host, OrderKind::Unfence),
    ("confirm that ", Names::Host, OrderKind::Confirm),
    ("drain ", Names::Host, OrderKind::Drain),
    ("undrain ", Names::Host, OrderKind::Undrain),
    ("maintenance of ", Names::Host, OrderKind::MaintenanceOn),
    ("maintenance-on ", Names::Host, OrderKind::MaintenanceOn),
    ("end of the maintenance of ", Names::Host, OrderKind::MaintenanceOff),
    ("maintenance-off ", Names::Host, OrderKind::MaintenanceOff),
    ("disarm ", Names::Nothing, OrderKind::Disarm),
    ("arm ", Names::Nothing, OrderKind::Arm),
    ("stop ", Names::AnyWorkload, OrderKind::Stop),
    ("workload-stop ", Names::AnyWorkload, OrderKind::Stop),
    ("start ", Names::AnyWorkload, OrderKind::Start),
    ("workload-start ", Names::AnyWorkload, OrderKind::Start),
    ("move ", Names::AnyWorkload, OrderKind::Move),
];

/// Why a drained host gives a workload away.
const DRAINED: &str = "an operator drains this host";
/// The subject that the first release left out of the answers of the witness.
const WITNESS: &str = "the witness ";

/// The event with the codes that its sentences tell.
#[expect(clippy::wildcard_enum_match_arm, reason = "events of later releases already have codes")]
pub(crate) fn add_codes(mut event: Event, writer: &str) -> Event {
    // Up to release 0.3.0, only the sentence tells a live migration from a stop.
    if let Event::Workload(record::Workload { detail, is_live_migration: migrates, .. }) = &mut event {
        *migrates |= detail.contains(": the workload is migrated to ");
    }
    match &mut event {
        Event::Alarm(record::Alarm { message: what, code: code @ None, subject: about })
        | Event::AlarmCleared(record::AlarmCleared { message: what, code: code @ None, subject: about }) => {
            if let Some((found, subject)) = named(ALARMS, what, writer) {
                (*code, *about) = (Some(found), subject);
            }
        }
        Event::Quorum(record::Quorum {
            needed_votes_text: needed, electorate_size: counted @ None, ..
        }) => *counted = votes(needed),
        Event::FenceDecided(record::FenceDecided { reason_text: because, reason: reason @ None, .. }) => {
            *reason = Some(fence_reason(because))
        }
        Event::OrderAnswered(record::OrderAnswered { answer: said, answer_code: code @ None, .. }) => {
            *code = Some(answer(said))
        }
        Event::Dead(record::Dead { proof_kind: proof, evidence, basis: basis @ None, .. })
        | Event::Isolated(record::Isolated { proof_kind: proof, evidence, basis: basis @ None, .. }) => {
            *basis = Some(basis_of(proof, evidence))
        }
        Event::FenceFailed(record::FenceFailed {
            reason: why,
            reason_code: code @ None,
            device_answers: said,
            ..
        }) => {
            if let Some((found, rest)) = fence_failure(why) {
                (*code, *said) = (Some(found), rest.to_owned());
            }
        }
        Event::Withheld(record::Withheld {
            action: what,
            reason_text: why,
            step: step @ None,
            reason,
            subject: about,
        }) => {
            if let Some((found, subject)) = named(NOT_DONE, what, writer) {
                (*step, *about) = (Some(found), subject);
            }
            *reason = BECAUSE.iter().find(|(begins, _)| why.starts_with(begins)).map(|(_, reason)| *reason);
        }
        Event::Workload(record::Workload { detail, reason: reason @ None, .. }) => {
            *reason = workload_reason(detail)
        }
        // Up to release 0.3.0, only the sentence tells a drain from a fault of the host.
        Event::Workload(record::Workload {
            reason: Some(WorkloadChangeReason::Evacuated { reason: why, drained }),
            ..
        }) => *drained |= why == DRAINED,
        Event::Witness(record::Witness { verdict }) if !verdict.starts_with(WITNESS) => {
            verdict.insert_str(0, WITNESS)
        }
        // A remote order that was not valid has no code either.
        Event::Operator(record::Operator {
            order_description: asked,
            outcome,
            order: order @ None,
            refusal: refused,
            subject: about,
            ..
        }) => {
            let found = ORDERS.iter().find_map(|(begins, names, order)| {
                let name = asked.strip_prefix(begins)?.split(' ').next()?;
                Some((*order, subject(*names, name, writer)))
            });
            if let Some((found, subject)) = found {
                (*order, *about) = (Some(found), subject);
            }
            if outcome.starts_with("refused") {
                refused.get_or_insert(RefusalCode::Other);
            }
        }
        _ => {}
    }
    event
}

/// The operator without the process that asked: `root (process 12)` is root.
pub(super) fn operator_name(by: &str) -> &str {
    by.split_once(" (process ").map_or(by, |(person, _)| person)
}

/// The first sentence that fits, and what it names.
fn named<T: Copy>(
    sentences: &[(&str, &str, Names, T)],
    text: &str,
    writer: &str,
) -> Option<(T, AlarmSubject)> {
    sentences.iter().find_map(|(before, after, names, code)| {
        let rest = text.strip_prefix(before)?;
        let name = if !after.is_empty() {
            rest.split_once(after)?.0
        } else if matches!(names, Names::Nothing | Names::Writer) {
            ""
        } else {
            rest
        };
        // A name has no space in it.
        let fits = matches!(names, Names::Nothing) || !name.contains(' ');
        fits.then(|| (*code, subject(*names, name, writer)))
    })
}

fn subject(names: Names, name: &str, writer: &str) -> AlarmSubject {
    let (name, writer, nothing) = (Some(name.to_owned()), Some(writer.to_owned()), AlarmSubject::default());
    match names {
        Names::Nothing => nothing,
        Names::Host => AlarmSubject { host: name, ..nothing },
        Names::Writer => AlarmSubject { host: writer, ..nothing },
        Names::Workload => AlarmSubject { host: writer, workload: name, ..nothing },
        Names::AnyWorkload => AlarmSubject { workload: name, ..nothing },
        Names::AnyProbe => AlarmSubject { probe: name, ..nothing },
        Names::Device => AlarmSubject { device: name, ..nothing },
        Names::Storage => AlarmSubject { host: writer, storage: name, ..nothing },
        Names::Probe => AlarmSubject { host: writer, probe: name, ..nothing },
    }
}

/// `2 of 3 votes`: how many are counted.
fn votes(needed: &str) -> Option<usize> {
    needed.split(' ').nth(2)?.parse().ok()
}

/// `8 s` or `1030 ms`, in ms.
fn length_ms(text: &str) -> Option<u64> {
    let (count, unit) = text.split_once(' ')?;
    let count: u64 = count.parse().ok()?;
    match unit {
        "ms" => Some(count),
        "s" => count.checked_mul(1000),
        _ => None,
    }
}

fn fence_reason(because: &str) -> FenceReason {
    let after = |begins: &str| length_ms(because.strip_prefix(begins)?);
    let by_operator = || because.strip_prefix("operator ")?.split_once(": ");
    if let Some(silent_ms) = after("not heard for ") {
        FenceReason::Unreachable { silent_ms }
    } else if let Some((by, reason)) = by_operator() {
        FenceReason::Operator { ordered_by: by.to_owned(), reason: reason.to_owned() }
    } else if let Some(within_ms) = after("it did not become a member within ") {
        FenceReason::NotAdmitted { within_ms }
    } else if let Some(within_ms) = after("it announced a restart and has not returned within ") {
        FenceReason::NotReturned { within_ms }
    } else if because.starts_with("it is counted and this process has never heard it") {
        FenceReason::NeverReached
    } else if because.starts_with("it is heard, but not linked with every member") {
        FenceReason::PartlyConnected
    } else {
        FenceReason::Other
    }
}

fn answer(said: &str) -> DeviceAnswerCode {
    match said {
        "acknowledged" => DeviceAnswerCode::Acknowledged,
        "refused, it is so already" => DeviceAnswerCode::AlreadyInState,
        "reads on" => DeviceAnswerCode::ReadsOn,
        "reads off" => DeviceAnswerCode::ReadsOff,
        "reads neither on nor off" => DeviceAnswerCode::ReadsUnknown,
        _ if said.starts_with("works, identity ") => DeviceAnswerCode::PathWorks,
        _ => DeviceAnswerCode::Failed,
    }
}

fn basis_of(proof: &str, evidence: &str) -> ProofBasis {
    let of = |kind: ProofKind| proof == kind.name();
    let told = evidence
        .strip_prefix("the word of ")
        .and_then(|rest| rest.strip_suffix(", which holds the proof"))
        .or(evidence.strip_suffix(" holds the proof"));
    if let Some(by) = told {
        ProofBasis::ReportedByPeer { reported_by: by.to_owned() }
    } else if of(ProofKind::PowerOff) || of(ProofKind::StorageRevoked) || of(ProofKind::NetworkCut) {
        let read = evidence.strip_suffix(" (it was off before)");
        let devices = read.unwrap_or(evidence).split(", ").filter_map(|device| device.split(' ').next());
        ProofBasis::DevicesReadOff {
            devices: devices.map(str::to_owned).collect(),
            was_already_off: read.is_some(),
        }
    } else if of(ProofKind::Left) {
        let failed_probes =
            evidence.split_once("; not healthy there: ").map(|(_, failed_probes)| failed_probes.split(", "));
        ProofBasis::Left { failed_probes: failed_probes.into_iter().flatten().map(str::to_owned).collect() }
    } else if of(ProofKind::NewIncarnation) {
        ProofBasis::Reborn
    } else if let Some((by, statement)) =
        evidence.strip_prefix("operator ").and_then(|word| word.split_once(" states: "))
    {
        ProofBasis::Operator { stated_by: by.to_owned(), statement: statement.to_owned() }
    } else {
        watchdog(evidence).unwrap_or(ProofBasis::Other)
    }
}

fn watchdog(evidence: &str) -> Option<ProofBasis> {
    let (silent, bound) =
        evidence.strip_prefix("not in the view for ")?.split_once(", its watchdog's bound is ")?;
    Some(ProofBasis::Watchdog { silent_ms: length_ms(silent)?, bound_ms: length_ms(bound)? })
}

/// Why, and what the devices said.
fn fence_failure(why: &str) -> Option<(FenceFailure, &str)> {
    let reasons = [
        ("no level could prove", FenceFailure::NotConfirmed),
        ("the order's deadline passed", FenceFailure::TimedOut),
        ("there is no device to try", FenceFailure::NoDevice),
    ];
    let (begins, reason) = reasons.into_iter().find(|(begins, _)| why.starts_with(begins))?;
    Some((reason, why.strip_prefix(begins)?.trim_start_matches(": ")))
}

fn workload_reason(detail: &str) -> Option<WorkloadChangeReason> {
    if let Some(why) = detail.strip_prefix("this host gives it away: ") {
        return Some(WorkloadChangeReason::Evacuated { reason: why.to_owned(), drained: why == DRAINED });
    }
    (detail == "found running by a new agent process").then_some(WorkloadChangeReason::AlreadyRunning)
}
