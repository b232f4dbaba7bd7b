//! The statements and clauses from which the headline about a workload is composed.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Alarm, DataLoss, Desired, Operator, Replicas, Workload};

use super::super::TimedRecord;
use super::super::legacy_records::{detail_without_reason, operator_name, reason_of_agent_order};
use super::super::typed_record::TypedRecord;
use super::super::workload::{ChangeDetails, FinalState};
use super::{operator_order, time_of_day};

pub(in super::super) fn join_sentences<'a>(sentences: impl IntoIterator<Item = &'a String>) -> String {
    sentences.into_iter().map(String::as_str).collect::<Vec<_>>().join(". ")
}

/// Says that the workload moved, stopped or started, at the time of `record`.
pub(in super::super) fn change_summary(
    details: &ChangeDetails<'_>,
    final_state: &FinalState<'_>,
    record: &TimedRecord,
) -> String {
    let name = details.workload;
    let time = time_of_day(record);
    let to = match final_state {
        FinalState::Runs { record: start, .. } => Some(start.writer()),
        FinalState::Placed { host } => Some(*host),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => None,
    };
    match (details.previous_host, to) {
        (Some(from), Some(_)) if details.survived_failed_migration() => {
            format!("{name} was to leave {from} at {time}")
        }
        (Some(from), Some(to)) if from == to => {
            format!("{name} was stopped and started again on {to} at {time}")
        }
        (Some(from), Some(to)) if details.was_migrated() => {
            format!("{name} was migrated live from {from} to {to} at {time}")
        }
        (Some(from), Some(to)) => format!("{name} moved from {from} to {to} at {time}"),
        (Some(from), None) => format!("{name} was stopped on {from} at {time}"),
        (None, Some(to)) => format!("{name} was started on {to} at {time}"),
        (None, None) if matches!(final_state, FinalState::Stopped) => format!("{name} was stopped at {time}"),
        (None, None) => format!("{name} was to start at {time}"),
    }
}

pub(in super::super) fn change_with_reason(
    details: &ChangeDetails<'_>,
    final_state: &FinalState<'_>,
    reason: &str,
) -> String {
    format!("{}, because {reason}", change_summary(details, final_state, details.first_record))
}

pub(in super::super) fn order_refused(name: &str, request: &TypedRecord<'_, Operator>) -> String {
    format!(
        "nothing was done with {name} at {}: {}: {}",
        time_of_day(request.timed),
        operator_order(request),
        request.outcome
    )
}

pub(in super::super) fn migrated_manually(
    details: &ChangeDetails<'_>,
    final_state: &FinalState<'_>,
) -> String {
    format!("{}, by `virsh` or another program", change_summary(details, final_state, details.first_record))
}

/// Describes a stop or start order that another host received.
pub(in super::super) fn desired_state_changed(
    desired: &TypedRecord<'_, Desired>,
    final_state: &FinalState<'_>,
) -> String {
    let action = if matches!(final_state, FinalState::Stopped) { "stopped it" } else { "let it run again" };
    match reason_of_agent_order(&desired.ordered_by) {
        Some(reason) => format!("the agent {action}: {reason}"),
        None => format!("an operator {action}, as {} reports", operator_name(&desired.ordered_by)),
    }
}

pub(in super::super) fn host_drained(host: &str) -> String {
    format!("an operator drains {host}")
}

pub(in super::super) fn host_problem(host: &str, reason: &str) -> String {
    format!("{host} has a problem ({reason})")
}

pub(in super::super) fn host_left(host: &str, reason: Option<&str>) -> String {
    let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
    format!("{host} left the cluster{reason}")
}

/// Says where the workload was before its host had an incident.
pub(in super::super) fn previous_location(details: &ChangeDetails<'_>) -> String {
    let name = details.workload;
    match details.final_state() {
        FinalState::Runs { record: start, .. } => format!("{name} ran on {}", start.writer()),
        FinalState::Placed { host } => format!("{name} was to run on {host}"),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => format!("{name} ran nowhere"),
    }
}

pub(in super::super) fn failed(name: &str, count: usize, last: &TypedRecord<'_, Workload>) -> String {
    let host = last.timed.writer();
    let time = time_of_day(last.timed);
    let reason = detail_without_reason(&last.detail, last.reason.as_ref());
    match count {
        0 | 1 => format!("{name} failed on {host} at {time}: {reason}"),
        _ => format!("{name} failed {count} times on {host}, the last time at {time}: {reason}"),
    }
}

pub(in super::super) fn alarm(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("since {}, {}", time_of_day(alarm.timed), alarm.message)
}

/// Describes the writes that were lost when a replica took over as primary.
pub(in super::super) fn data_loss(loss: &TypedRecord<'_, DataLoss>) -> String {
    let format_age =
        |ms: u64| format!("{} before", format_precise_duration(i64::try_from(ms).unwrap_or(i64::MAX)));
    format!("At {}, {}", time_of_day(loss.timed), loss.describe(&format_age))
}

pub(in super::super) fn replica_out_of_sync(removal: &TypedRecord<'_, Replicas>) -> String {
    let Replicas { host, primary, .. } = removal.record;
    format!(
        "The replica on {host} lacks all writes since {}, when {primary} went on without it",
        time_of_day(removal.timed)
    )
}

pub(in super::super) fn unexplained_change(
    details: &ChangeDetails<'_>,
    final_state: &FinalState<'_>,
    is_first_start: bool,
) -> String {
    let summary = change_summary(details, final_state, details.first_record);
    let writer = details.first_record.writer();
    if is_first_start {
        return format!("{summary}, when the cluster had formed");
    }
    let hint = match details.previous_host {
        Some(from) if from != writer => format!("The audit log of {from} shows why"),
        Some(_) | None => "The audit log of the host where it ran before shows why".to_owned(),
    };
    format!("{summary}. {hint}")
}

/// Says where the workload is now, and how long it was down after the record `outage_start`.
pub(in super::super) fn current_location(
    details: &ChangeDetails<'_>,
    final_state: &FinalState<'_>,
    outage_start: &TimedRecord,
) -> Option<String> {
    let name = details.workload;
    match final_state {
        FinalState::Runs { record: start, .. } if details.survived_failed_migration() => {
            Some(format!("the live migration failed, and {name} goes on running on {}", start.writer()))
        }
        FinalState::Runs { record: start, has_passed_checks } => {
            // For its clients, a workload is back once it passes its checks.
            let back_ms = details.first_passed_check_after(start).unwrap_or(start).time_ms;
            let host = start.writer();
            let downtime = match TypedRecord::<Workload>::from_record(outage_start)
                .and_then(|failure| failure.last_healthy_ago_ms)
            {
                Some(healthy_ago_ms) => {
                    format!(
                        "{} after it was last seen well",
                        format_precise_duration(
                            (back_ms - outage_start.time_ms).saturating_add_unsigned(healthy_ago_ms)
                        )
                    )
                }
                None => format!("{} later", format_precise_duration(back_ms - outage_start.time_ms)),
            };
            let again_suffix = if details.previous_host == Some(host) { " again" } else { "" };
            let check_note = match has_passed_checks {
                Some(false) => ", but has not answered its check yet",
                Some(true) | None => "",
            };
            Some(format!("{name} runs on {host}{again_suffix}, {downtime}{check_note}"))
        }
        FinalState::Placed { host } => Some(format!(
            "{host} was chosen to run {name}, and the audit log of {host} shows whether it does"
        )),
        FinalState::Stopped => {
            Some(format!("{name} stays stopped until you run `palisade workload start {name}`"))
        }
        FinalState::Down(alarm) => Some(alarm.message.clone()),
        FinalState::Unknown => Some(format!("the audit logs of the other hosts show where {name} runs now")),
    }
}
