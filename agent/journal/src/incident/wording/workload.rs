//! The results, steps and notes from which the summary about a workload is composed.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Alarm, AlarmCode, DataLoss, Desired, Operator, Replicas, Workload};

use super::super::legacy_records::{detail_without_reason, operator_name, reason_of_agent_order};
use super::super::typed_record::TypedRecord;
use super::super::workload::{ChangeDetails, FinalState};
use super::super::{IncidentCause, IncidentSummary, SummaryStep, TimedRecord};
use super::{alarm_step, order_steps};

/// Says that the workload moved, stopped or started.
fn describe_change(details: &ChangeDetails<'_>) -> String {
    let name = details.workload;
    let final_state = details.final_state();
    let to = match final_state {
        FinalState::Runs { record: start, .. } => Some(start.writer()),
        FinalState::Placed { host } => Some(host),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => None,
    };
    match (details.previous_host, to) {
        (Some(from), Some(_)) if details.survived_failed_migration() => {
            format!("{name} was due to leave {from}")
        }
        (Some(from), Some(to)) if from == to => format!("{name} was restarted on {to}"),
        (Some(from), Some(to)) if details.was_migrated() => {
            format!("{name} was live-migrated from {from} to {to}")
        }
        (Some(from), Some(to)) => format!("{name} moved from {from} to {to}"),
        (Some(from), None) if matches!(final_state, FinalState::Unknown) && details.was_handed_over() => {
            format!("{name} was moved off {from}")
        }
        (Some(from), None) => format!("{name} was stopped on {from}"),
        (None, Some(to)) => format!("{name} was started on {to}"),
        (None, None) if matches!(final_state, FinalState::Stopped) => format!("{name} was stopped"),
        (None, None) => format!("{name} was due to start"),
    }
}

pub(in super::super) fn changed_by_operator(details: &ChangeDetails<'_>) -> IncidentSummary {
    let failure = if details.survived_failed_migration() { ", but the live migration failed" } else { "" };
    IncidentSummary::new(format!("{} at an operator's request{failure}", describe_change(details)))
}

/// Describes a change that the workload's host made by itself, for `reason`.
pub(in super::super) fn given_up_by_host(details: &ChangeDetails<'_>, reason: &str) -> IncidentSummary {
    IncidentSummary::new(format!("{}, because its host gave it up", describe_change(details)))
        .with_step(details.first_record, reason)
}

/// Describes a change that followed an incident of the workload's host.
pub(in super::super) fn changed_by_host_incident(
    details: &ChangeDetails<'_>,
    cause: IncidentCause,
    host_summary: &IncidentSummary,
) -> IncidentSummary {
    let conjunction = if cause == IncidentCause::NotFenced { "but" } else { "because" };
    let summary = IncidentSummary::new(format!(
        "{}, {conjunction} {}",
        describe_change(details),
        host_summary.main_clause
    ))
    .with_details_of(host_summary);

    // The steps of the host usually say when the workload was running again.
    let running_text = format!("{} was running on ", details.workload);
    match details.final_state() {
        FinalState::Runs { record, .. }
            if !summary.steps.iter().any(|step| step.text.starts_with(&running_text)) =>
        {
            summary.with_step(record, format!("{running_text}{}", record.writer()))
        }
        FinalState::Runs { .. }
        | FinalState::Placed { .. }
        | FinalState::Stopped
        | FinalState::Down(_)
        | FinalState::Unknown => summary,
    }
}

pub(in super::super) fn order_refused(name: &str, request: &TypedRecord<'_, Operator>) -> IncidentSummary {
    IncidentSummary::new(format!("nothing was done to {name}: an operator's command was refused"))
        .with_steps(order_steps(request))
}

pub(in super::super) fn migrated_manually(details: &ChangeDetails<'_>) -> IncidentSummary {
    IncidentSummary::new(format!("{} by `virsh` or another program", describe_change(details)))
        .with_step(details.first_record, format!("{} noticed the migration", details.first_record.writer()))
}

/// Describes a stop or start that the agent itself decided, or that another host was asked for.
pub(in super::super) fn desired_state_changed(
    details: &ChangeDetails<'_>,
    desired: &TypedRecord<'_, Desired>,
) -> IncidentSummary {
    let name = details.workload;
    let action = if matches!(details.final_state(), FinalState::Stopped) {
        format!("stopped {name}")
    } else {
        format!("let {name} run again")
    };
    match reason_of_agent_order(&desired.ordered_by) {
        Some(reason) => IncidentSummary::new(format!("{} by the agent", describe_change(details)))
            .with_step(desired.timed, format!("the agent {action}: {reason}")),
        None => changed_by_operator(details).with_step(
            desired.timed,
            format!("{} reported that an operator {action}", operator_name(&desired.ordered_by)),
        ),
    }
}

pub(in super::super) fn host_drained(host: &str) -> String {
    format!("an operator drained {host}")
}

pub(in super::super) fn host_problem(host: &str, reason: &str) -> String {
    format!("{host} had a problem: {reason}")
}

pub(in super::super) fn host_left(host: &str, reason: Option<&str>) -> String {
    let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
    format!("{host} left the cluster{reason}")
}

/// Says where the workload was, and what has happened to that host since.
pub(in super::super) fn host_went_down_later(
    details: &ChangeDetails<'_>,
    host_summary: &IncidentSummary,
) -> IncidentSummary {
    let name = details.workload;
    let location = match details.final_state() {
        FinalState::Runs { record: start, .. } => format!("{name} ran on {}", start.writer()),
        FinalState::Placed { host } => format!("{name} was assigned to {host}"),
        FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => format!("{name} was not running"),
    };
    IncidentSummary::new(format!("{location}, and then {}", host_summary.main_clause))
        .with_details_of(host_summary)
}

/// Says that the workload failed, and where it runs since.
pub(in super::super) fn failed(
    details: &ChangeDetails<'_>,
    count: usize,
    last: &TypedRecord<'_, Workload>,
) -> IncidentSummary {
    let name = details.workload;
    let host = last.timed.writer();
    let summary = IncidentSummary::new(describe_failures(name, count, host))
        .with_steps([last_failure(name, count, last)]);
    match details.final_state() {
        FinalState::Runs { record, .. } if record.writer() == host => {
            summary.with_consequence("was restarted")
        }
        FinalState::Runs { record, .. } => summary.with_consequence(&format!("moved to {}", record.writer())),
        FinalState::Placed { .. } | FinalState::Stopped | FinalState::Down(_) | FinalState::Unknown => {
            summary
        }
    }
}

fn describe_failures(name: &str, count: usize, host: &str) -> String {
    if count > 1 {
        format!("{name} failed {count} times on {host}")
    } else {
        format!("{name} failed on {host}")
    }
}

pub(in super::super) fn last_failure(
    name: &str,
    count: usize,
    last: &TypedRecord<'_, Workload>,
) -> SummaryStep {
    let failures = describe_failures(name, count, last.timed.writer());
    let qualifier = if count > 1 { ", most recently" } else { "" };
    let reason = detail_without_reason(&last.detail, last.reason.as_ref());
    SummaryStep::at(last.timed, format!("{failures}{qualifier}: {reason}"))
}

/// Describes an active alarm about the workload. `lost_host` is the summary about a host that the workload is
/// waiting for.
pub(in super::super) fn alarm(
    name: &str,
    alarm: &TypedRecord<'_, Alarm>,
    lost_host: Option<&IncidentSummary>,
) -> IncidentSummary {
    let state = if alarm.code == Some(AlarmCode::CheckFailed) {
        "is failing its health check"
    } else if matches!(alarm.code, Some(AlarmCode::RunsNowhere | AlarmCode::WorkloadHeldBack)) {
        "is not running"
    } else {
        "has a problem with a replica"
    };
    let mut summary = IncidentSummary::new(format!("{name} {state}"));
    if let Some(lost) = lost_host {
        summary = summary.with_consequence(&lost.main_clause).with_details_of(lost);
    }
    summary.with_steps([alarm_step(alarm)])
}

/// Describes the writes that were lost when a replica took over as primary.
pub(in super::super) fn data_loss(loss: &TypedRecord<'_, DataLoss>) -> SummaryStep {
    let format_age =
        |ms: u64| format!("{} before", format_precise_duration(i64::try_from(ms).unwrap_or(i64::MAX)));
    SummaryStep::at(loss.timed, loss.describe(&format_age))
}

pub(in super::super) fn replica_out_of_sync(removal: &TypedRecord<'_, Replicas>) -> SummaryStep {
    let Replicas { host, primary, .. } = removal.record;
    let text =
        format!("{primary} continued without the replica on {host}, which lacks all writes since then");
    SummaryStep::at(removal.timed, text)
}

pub(in super::super) fn unexplained_change(
    details: &ChangeDetails<'_>,
    is_first_start: bool,
) -> IncidentSummary {
    let change = describe_change(details);
    if is_first_start {
        return IncidentSummary::new(format!("{change} when the cluster formed"));
    }
    let hint = match details.previous_host {
        Some(from) if from != details.first_record.writer() => format!("the audit log of {from} shows why"),
        Some(_) | None => "the audit log of the host where it ran before shows why".to_owned(),
    };
    IncidentSummary::new(change).with_note(hint)
}

/// Adds when the workload stopped, where it is now, and how long it was down after the record `outage_start`.
pub(in super::super) fn with_outcome(
    mut summary: IncidentSummary,
    details: &ChangeDetails<'_>,
    outage_start: &TimedRecord,
) -> IncidentSummary {
    let name = details.workload;
    if let Some(stop) = details.completed_stop() {
        summary = summary.with_step(stop, format!("{name} stopped on {}", stop.writer()));
    }
    match details.final_state() {
        FinalState::Runs { record: start, .. } if details.survived_failed_migration() => summary.with_step(
            start,
            format!("the live migration failed, and {name} kept running on {}", start.writer()),
        ),
        FinalState::Runs { record: start, has_passed_checks } => {
            // For its clients, a workload is back once it passes its checks.
            let back = details.first_passed_check_after(start).unwrap_or(start);
            let host = start.writer();
            let again = if details.previous_host == Some(host) { " again" } else { "" };
            let downtime = describe_downtime(outage_start, back);
            summary = summary.with_step(back, format!("{name} was running on {host}{again}{downtime}"));
            if has_passed_checks == Some(false) {
                summary = summary.with_note(format!("{name} has not passed its health check yet"));
            }
            summary
        }
        FinalState::Placed { host } => summary.with_note(format!(
            "{name} was assigned to {host}. The audit log of {host} shows whether it started"
        )),
        FinalState::Stopped => {
            summary.with_note(format!("{name} stays stopped until you run `palisade workload start {name}`"))
        }
        FinalState::Down(alarm) => summary.with_steps([alarm_step(&alarm)]),
        FinalState::Unknown => {
            summary.with_note(format!("the audit logs of the other hosts show where {name} runs now"))
        }
    }
}

/// Returns a suffix that says how long the workload was down.
fn describe_downtime(outage_start: &TimedRecord, back: &TimedRecord) -> String {
    let downtime_ms = back.time_ms - outage_start.time_ms;
    match TypedRecord::<Workload>::from_record(outage_start).and_then(|failure| failure.last_healthy_ago_ms) {
        Some(healthy_ago_ms) => format!(
            ", {} after it was last seen healthy",
            format_precise_duration(downtime_ms.saturating_add_unsigned(healthy_ago_ms))
        ),
        None => format!(" after {}", format_precise_duration(downtime_ms)),
    }
}
