//! Every word that `why` adds to the records: the first line, the time line, and what was not done. What happened is
//! decided elsewhere, by types; here it only gets its sentence.

pub(super) mod headline;
pub(super) mod not_done;
pub(super) mod workload;

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{FenceDecided, FenceFailed, FenceFailure, FenceReason, Operator};

use super::TimedRecord;
use super::clocks::clamp_span_ms;
use super::legacy_records::operator_name;
use super::typed_record::{ExclusionOrder, VoteState};

pub(super) fn last_contact(host: &str, by: &str) -> String {
    format!("last contact between {by} and {host}")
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

/// The order of an operator behind the drain or the maintenance of a host.
pub(super) fn exclusion_order(order: &ExclusionOrder<'_>) -> String {
    match order {
        ExclusionOrder::Order(order) => operator_order(order),
        ExclusionOrder::ReportedByPeer(change) => {
            format!("{} reports the operator's command", operator_name(&change.ordered_by))
        }
    }
}

/// An operator's order, with the operator's reason.
pub(super) fn operator_order(order: &Operator) -> String {
    format!("operator {} asked: {}", operator_name(&order.ordered_by), order.order_description)
}

/// `14:03:22`.
fn time_of_day(at: &TimedRecord) -> &str {
    at.line.time.get(11..19).unwrap_or(&at.line.time)
}

pub(super) fn format_list<'a>(names: impl IntoIterator<Item = &'a str>, none: &str) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.is_empty() { none.to_owned() } else { names.join(", ") }
}

/// `2 of 3 and the witness`.
pub(super) fn format_votes(votes: &VoteState<'_>) -> String {
    let VoteState::Counted(quorum) = votes else { return "none yet".to_owned() };
    let witness = if quorum.has_witness_vote { " and the witness" } else { "" };
    match quorum.electorate_size {
        Some(counted) => format!("{} of {counted}{witness}", quorum.votes.len()),
        None => format!("{}{witness}", quorum.needed_votes_text),
    }
}

pub(super) fn not_healthy(failed_probes: &[String]) -> String {
    format!("not healthy: {}", failed_probes.join(", "))
}

/// Why a host is to be fenced.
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
        FenceReason::Operator { ordered_by: by, reason } => {
            format!("operator {} ordered the fence: {reason}", operator_name(by))
        }
        FenceReason::LostStorage | FenceReason::LostStorageWithoutDevice | FenceReason::Other => {
            decision.reason_text.clone()
        }
    }
}

/// Why a run through the devices came to no proof.
pub(super) fn fence_failure(failed: &FenceFailed) -> String {
    let why = match failed.reason_code {
        Some(FenceFailure::NotConfirmed) => "no fence device confirmed the fence",
        Some(FenceFailure::TimedOut) => "no fence device confirmed the fence in time",
        Some(FenceFailure::NoDevice) => "no fence device can be used",
        Some(FenceFailure::Other) | None => &failed.reason,
    };
    if failed.device_answers.is_empty() {
        why.to_owned()
    } else {
        format!("{why} ({})", failed.device_answers)
    }
}
