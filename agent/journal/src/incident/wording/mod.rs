//! The wording of incident reports.
//!
//! Other modules decide what happened, and pass the result here to be put into words. This file has the
//! phrases that several parts of a report share. The sentence for each step of the timeline is in `records/`.

pub(super) mod host;
pub(super) mod not_done;
pub(super) mod workload;

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Alarm, FenceDecided, FenceFailed, FenceFailure, FenceReason, Operator};

use super::clocks::clamp_span_ms;
use super::legacy_records::operator_name;
use super::typed_record::{ExclusionOrder, TypedRecord, VoteState};
use super::{IncidentSummary, SummaryStep};

pub(super) fn last_contact(host: &str, observer: &str) -> String {
    format!("last contact between {observer} and {host}")
}

pub(super) fn prior_problem(record: &str) -> String {
    format!("before that, {record}")
}

pub(super) fn fault_before_crash(host: &str, fault: &str) -> String {
    format!("before it went down, {host} reported: {fault}")
}

pub(super) fn fault_found_after_boot(host: &str, fault: &str) -> String {
    format!("after its boot, {host} reported: {fault}")
}

pub(super) fn alarm_step(alarm: &TypedRecord<'_, Alarm>) -> SummaryStep {
    SummaryStep::at(alarm.timed, format!("alarm: {}", alarm.message))
}

/// Describes the operator's order behind a drain or a maintenance.
pub(super) fn exclusion_step(order: &ExclusionOrder<'_>) -> SummaryStep {
    match order {
        ExclusionOrder::Order(order) => order_step(order),
        ExclusionOrder::ReportedByPeer(change) => SummaryStep::at(
            change.timed,
            format!("{} reported an operator's command", operator_name(&change.ordered_by)),
        ),
    }
}

/// Describes an operator's order, including the reason that the operator gave.
pub(super) fn order_step(order: &TypedRecord<'_, Operator>) -> SummaryStep {
    let operator = operator_name(&order.ordered_by);
    SummaryStep::at(order.timed, format!("operator {operator} asked: {}", order.order_description))
}

/// Describes an operator's order, and the agent's answer to it.
fn order_steps(order: &TypedRecord<'_, Operator>) -> [SummaryStep; 2] {
    [order_step(order), SummaryStep::at(order.timed, &order.outcome)]
}

/// Describes an operator's command whose effect is not in the given journals.
pub(super) fn order_accepted(order: &TypedRecord<'_, Operator>) -> IncidentSummary {
    IncidentSummary::new(format!("an operator's command was accepted: {}", order.order_description))
        .with_steps(order_steps(order))
}

pub(super) fn format_list<'a>(names: impl IntoIterator<Item = &'a str>, if_empty: &str) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.is_empty() { if_empty.to_owned() } else { names.join(", ") }
}

/// Formats a vote count, such as `1 of 2 votes and the witness`.
pub(super) fn format_votes(votes: &VoteState<'_>) -> String {
    let VoteState::Counted(quorum) = votes else { return "no votes yet".to_owned() };
    let witness = if quorum.has_witness_vote { " and the witness" } else { "" };
    match quorum.electorate_size {
        Some(electorate_size) => format!("{} of {electorate_size} votes{witness}", quorum.votes.len()),
        None => format!("{} votes{witness}", quorum.needed_votes_text),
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
            format!("operator {} requested the fence: {reason}", operator_name(ordered_by))
        }
        FenceReason::LostStorage | FenceReason::LostStorageWithoutDevice | FenceReason::Other => {
            decision.reason_text.clone()
        }
    }
}

/// Says in a few words why a fence attempt produced no proof.
fn fence_failure_reason(failed: &FenceFailed) -> &str {
    match failed.reason_code {
        Some(FenceFailure::NotConfirmed) => "no fence device confirmed the fence",
        Some(FenceFailure::TimedOut) => "no fence device confirmed the fence in time",
        Some(FenceFailure::NoDevice) => "no fence device can be used",
        Some(FenceFailure::Other) | None => &failed.reason,
    }
}

/// Describes why a fence attempt produced no proof, with the answers of the devices.
pub(super) fn fence_failure(failed: &FenceFailed) -> String {
    let reason = fence_failure_reason(failed);
    if failed.device_answers.is_empty() {
        reason.to_owned()
    } else {
        format!("{reason} ({})", failed.device_answers)
    }
}
