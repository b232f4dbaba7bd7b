//! The first line about a workload.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Alarm, DataLoss, Desired, Operator, Replicas, Workload};

use super::super::TimedRecord;
use super::super::legacy_records::operator_name;
use super::super::typed_record::TypedRecord;
use super::super::workload::{ChangeDetails, FinalState};
use super::{operator_order, time_of_day};

pub(in super::super) fn join_sentences<'a>(sentences: impl IntoIterator<Item = &'a String>) -> String {
    sentences.into_iter().map(String::as_str).collect::<Vec<_>>().join(". ")
}

/// What happened to the workload, and when: it moved, stopped or started.
pub(in super::super) fn change_summary(
    course: &ChangeDetails<'_>,
    now: &FinalState<'_>,
    at: &TimedRecord,
) -> String {
    let (name, at) = (course.workload, time_of_day(at));
    let to = match now {
        FinalState::Runs { record: on, .. } => Some(on.writer()),
        FinalState::Placed { host: on } => Some(*on),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => None,
    };
    match (course.previous_host, to) {
        (Some(from), Some(_)) if course.survived_failed_migration() => {
            format!("{name} was to leave {from} at {at}")
        }
        (Some(from), Some(to)) if from == to => {
            format!("{name} was stopped and started again on {to} at {at}")
        }
        (Some(from), Some(to)) if course.was_migrated() => {
            format!("{name} was migrated live from {from} to {to} at {at}")
        }
        (Some(from), Some(to)) => format!("{name} moved from {from} to {to} at {at}"),
        (Some(from), None) => format!("{name} was stopped on {from} at {at}"),
        (None, Some(to)) => format!("{name} was started on {to} at {at}"),
        (None, None) if matches!(now, FinalState::Stopped) => format!("{name} was stopped at {at}"),
        (None, None) => format!("{name} was to start at {at}"),
    }
}

pub(in super::super) fn change_with_reason(
    course: &ChangeDetails<'_>,
    now: &FinalState<'_>,
    why: &str,
) -> String {
    format!("{}, because {why}", change_summary(course, now, course.first_record))
}

pub(in super::super) fn order_refused(name: &str, request: &TypedRecord<'_, Operator>) -> String {
    format!(
        "nothing was done with {name} at {}: {}: {}",
        time_of_day(request.timed),
        operator_order(request),
        request.outcome
    )
}

pub(in super::super) fn changed_by_hand(course: &ChangeDetails<'_>, now: &FinalState<'_>) -> String {
    format!("{}, by `virsh` or another program", change_summary(course, now, course.first_record))
}

/// Another host has taken the order.
pub(in super::super) fn desired_state_changed(
    wanted: &TypedRecord<'_, Desired>,
    now: &FinalState<'_>,
) -> String {
    let did = if matches!(now, FinalState::Stopped) { "stopped it" } else { "let it run again" };
    match wanted.ordered_by.strip_prefix("the agent, because ") {
        Some(why) => format!("the agent {did}: {why}"),
        None => format!("an operator {did}, as {} reports", operator_name(&wanted.ordered_by)),
    }
}

pub(in super::super) fn host_drained(host: &str) -> String {
    format!("an operator drains {host}")
}

pub(in super::super) fn host_problem(host: &str, why: &str) -> String {
    format!("{host} has a problem ({why})")
}

pub(in super::super) fn host_left(host: &str, why: Option<&str>) -> String {
    let why = why.map_or_else(String::new, |why| format!(" ({why})"));
    format!("{host} left the cluster{why}")
}

/// Where it was before something happened to that host.
pub(in super::super) fn previous_location(course: &ChangeDetails<'_>) -> String {
    let name = course.workload;
    match course.final_state() {
        FinalState::Runs { record: on, .. } => format!("{name} ran on {}", on.writer()),
        FinalState::Placed { host: on } => format!("{name} was to run on {on}"),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => format!("{name} ran nowhere"),
    }
}

pub(in super::super) fn failed(name: &str, count: usize, last: &TypedRecord<'_, Workload>) -> String {
    let (host, at) = (last.timed.writer(), time_of_day(last.timed));
    let counted = last.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let why = last.detail.strip_suffix(&counted).unwrap_or(&last.detail);
    match count {
        0 | 1 => format!("{name} failed on {host} at {at}: {why}"),
        _ => format!("{name} failed {count} times on {host}, the last time at {at}: {why}"),
    }
}

pub(in super::super) fn alarm(alarm: &TypedRecord<'_, Alarm>) -> String {
    format!("since {}, {}", time_of_day(alarm.timed), alarm.message)
}

/// A takeover has lost writes.
pub(in super::super) fn data_loss(loss: &TypedRecord<'_, DataLoss>) -> String {
    let before =
        |ms: u64| format!("{} before", format_precise_duration(i64::try_from(ms).unwrap_or(i64::MAX)));
    format!("At {}, {}", time_of_day(loss.timed), loss.describe(&before))
}

/// A copy of the workload's data lacks writes.
pub(in super::super) fn replica_out_of_sync(left_out: &TypedRecord<'_, Replicas>) -> String {
    let Replicas { host, primary, .. } = left_out.record;
    format!(
        "The replica on {host} lacks all writes since {}, when {primary} went on without it",
        time_of_day(left_out.timed)
    )
}

pub(in super::super) fn unexplained_change(
    course: &ChangeDetails<'_>,
    now: &FinalState<'_>,
    first: bool,
) -> String {
    let (began, writer) = (change_summary(course, now, course.first_record), course.first_record.writer());
    if first {
        return format!("{began}, when the cluster had formed");
    }
    let whose = match course.previous_host {
        Some(from) if from != writer => format!("The audit log of {from} shows why"),
        Some(_) | None => "The audit log of the host where it ran before shows why".to_owned(),
    };
    format!("{began}. {whose}")
}

/// Where it is now; `since`: when the change began.
pub(in super::super) fn current_location(
    course: &ChangeDetails<'_>,
    now: &FinalState<'_>,
    since: &TimedRecord,
) -> Option<String> {
    let name = course.workload;
    match now {
        FinalState::Runs { record: on, .. } if course.survived_failed_migration() => {
            Some(format!("the live migration failed, and {name} goes on running on {}", on.writer()))
        }
        FinalState::Runs { record: on, is_answering: answers } => {
            // For clients, a workload is back with its first answer.
            let (host, back_ms) = (on.writer(), course.first_answer_after_start(on).unwrap_or(on).time_ms);
            let later = match TypedRecord::<Workload>::from_record(since)
                .and_then(|failure| failure.last_healthy_ago_ms)
            {
                Some(before_ms) => {
                    format!(
                        "{} after it was last seen well",
                        format_precise_duration((back_ms - since.time_ms).saturating_add_unsigned(before_ms))
                    )
                }
                None => format!("{} later", format_precise_duration(back_ms - since.time_ms)),
            };
            let again = if course.previous_host == Some(host) { " again" } else { "" };
            let answers = match answers {
                Some(false) => ", but has not answered its check yet",
                Some(true) | None => "",
            };
            Some(format!("{name} runs on {host}{again}, {later}{answers}"))
        }
        FinalState::Placed { host: on } => {
            Some(format!("{on} was chosen to run {name}, and the audit log of {on} shows whether it does"))
        }
        FinalState::Stopped => {
            Some(format!("{name} stays stopped until you run `palisade workload start {name}`"))
        }
        FinalState::Down(alarm) => Some(alarm.message.clone()),
        FinalState::Unknown => Some(format!("the audit logs of the other hosts show where {name} runs now")),
    }
}
