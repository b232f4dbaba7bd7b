//! The sentences about actions that were not taken.

use palisade_core::record::{Alarm, ClaimDropped, Operator, Quorum, Withheld};

use super::super::legacy_records::operator_name;
use super::super::typed_record::{TypedRecord, VoteState};
use super::format_votes;

pub(in super::super) fn withheld(withheld: &TypedRecord<'_, Withheld>) -> String {
    format!("{}: {}", withheld.action, withheld.reason_text)
}

pub(in super::super) fn order_refused(request: &TypedRecord<'_, Operator>) -> String {
    format!(
        "{}, which operator {} asked for: {}",
        request.order_description,
        operator_name(&request.ordered_by),
        request.outcome
    )
}

pub(in super::super) fn workloads_not_started_without_proof(host: &str) -> String {
    format!(
        "starting the workloads of {host} elsewhere before {host} was confirmed off: two hosts could then write to the same data"
    )
}

pub(in super::super) fn claim_dropped(dropped: &TypedRecord<'_, ClaimDropped>) -> String {
    format!("starting {} on {}: {}", dropped.workload, dropped.timed.writer(), dropped.reason)
}

pub(in super::super) fn workload_not_started(workload: &str, alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("starting {workload}: {}", alarm.message)
}

pub(in super::super) fn power_was_off() -> String {
    "powering the host off: it was already off, and the command was sent only to confirm that".to_owned()
}

pub(in super::super) fn isolated_host_not_treated_as_off(host: &str) -> String {
    format!(
        "treating {host} as off: {host} is isolated, but may still be running, and still counts towards the quorum"
    )
}

pub(in super::super) fn no_quorum(host: &str, quorum: &TypedRecord<'_, Quorum>) -> String {
    let observer = quorum.timed.writer();
    let votes = format_votes(&VoteState::Counted(quorum.record));
    format!(
        "fencing {host}: {observer} had no quorum ({votes}), and a host without quorum never fences another"
    )
}

pub(in super::super) fn with_repeat_count(text: &str, count: usize) -> String {
    if count > 1 { format!("{text} ({count} times)") } else { text.to_owned() }
}
