//! The wording of incident reports.
//!
//! Other modules decide what happened, and pass the result here to be put into words. This file has the
//! phrases that several parts of a report share. The sentence for each step of the timeline is in `records/`.

pub(super) mod headline;
pub(super) mod not_done;
pub(super) mod workload;

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{FenceDecided, FenceFailed, FenceFailure, FenceReason, Operator};

use super::TimedRecord;
use super::clocks::clamp_span_ms;
use super::legacy_records::operator_name;
use super::typed_record::{ExclusionOrder, VoteState};

pub(super) fn last_contact(host: &str, observer: &str) -> String {
    format!("last contact between {observer} and {host}")
}

pub(super) fn prior_problem(record: &str) -> String {
    format!("before that, {record}")
}

pub(super) fn fault_before_crash(host: &str, fault: &str) -> String {
    format!("before that, {host} had reported: {fault}")
}

pub(super) fn fault_found_after_boot(host: &str, fault: &str) -> String {
    format!("after its boot, {host} reported: {fault}")
}

/// Describes the operator's order behind a drain or a maintenance.
pub(super) fn exclusion_order(order: &ExclusionOrder<'_>) -> String {
    match order {
        ExclusionOrder::Order(order) => operator_order(order),
        ExclusionOrder::ReportedByPeer(change) => {
            format!("{} reports the operator's command", operator_name(&change.ordered_by))
        }
    }
}

/// Describes an operator's order, including the reason that the operator gave.
pub(super) fn operator_order(order: &Operator) -> String {
    format!("operator {} asked: {}", operator_name(&order.ordered_by), order.order_description)
}

/// Returns the record's wall-clock time, such as `14:03:22`.
fn time_of_day(record: &TimedRecord) -> &str {
    record.line.time.get(11..19).unwrap_or(&record.line.time)
}

pub(super) fn format_list<'a>(names: impl IntoIterator<Item = &'a str>, if_empty: &str) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.is_empty() { if_empty.to_owned() } else { names.join(", ") }
}

/// Formats a vote count, such as `2 of 3 and the witness`.
pub(super) fn format_votes(votes: &VoteState<'_>) -> String {
    let VoteState::Counted(quorum) = votes else { return "none yet".to_owned() };
    let witness = if quorum.has_witness_vote { " and the witness" } else { "" };
    match quorum.electorate_size {
        Some(electorate_size) => format!("{} of {electorate_size}{witness}", quorum.votes.len()),
        None => format!("{}{witness}", quorum.needed_votes_text),
    }
}

pub(super) fn not_healthy(failed_probes: &[String]) -> String {
    format!("not healthy: {}", failed_probes.join(", "))
}

/// Describes why a host is to be fenced.
pub(super) fn fence_reason(decision: &FenceDecided) -> String {
    let Some(reason) = &decision.reason else { return decision.reason_text.clone() };
    match reason {
        FenceReason::Unreachable { silent_ms } => {
            format!("unreachable for {}", format_precise_duration(clamp_span_ms(*silent_ms)))
        }
        FenceReason::NeverReached => {
            "the host had been unreachable since the deciding agent started".to_owned()
        }
        FenceReason::NotAdmitted { within_ms } => {
            format!(
                "the host did not join the cluster within {}",
                format_precise_duration(clamp_span_ms(*within_ms))
            )
        }
        FenceReason::NotReturned { within_ms } => {
            format!(
                "the host's agent was restarted and did not return within {}",
                format_precise_duration(clamp_span_ms(*within_ms))
            )
        }
        FenceReason::PartlyConnected => "some members could not reach the host".to_owned(),
        FenceReason::Operator { ordered_by, reason } => {
            format!("operator {} ordered the fence: {reason}", operator_name(ordered_by))
        }
        FenceReason::LostStorage | FenceReason::LostStorageWithoutDevice | FenceReason::Other => {
            decision.reason_text.clone()
        }
    }
}

/// Describes why a fence attempt produced no proof.
pub(super) fn fence_failure(failed: &FenceFailed) -> String {
    let reason = match failed.reason_code {
        Some(FenceFailure::NotConfirmed) => "no fence device confirmed the fence",
        Some(FenceFailure::TimedOut) => "no fence device confirmed the fence in time",
        Some(FenceFailure::NoDevice) => "no fence device can be used",
        Some(FenceFailure::Other) | None => &failed.reason,
    };
    if failed.device_answers.is_empty() {
        reason.to_owned()
    } else {
        format!("{reason} ({})", failed.device_answers)
    }
}
