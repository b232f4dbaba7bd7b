//! The first line about a workload.

use palisade_client::duration::format_precise_duration;
use palisade_core::record::{Alarm, DataLoss, Desired, Operator, Replicas, Workload};

use super::super::Moment;
use super::super::fact::Fact;
use super::super::untyped::person;
use super::super::workload::{Course, Now};
use super::{asked, time};

pub(in super::super) fn sentences<'a>(sentences: impl IntoIterator<Item = &'a String>) -> String {
    sentences.into_iter().map(String::as_str).collect::<Vec<_>>().join(". ")
}

/// What happened to the workload, and when: it moved, stopped or started.
pub(in super::super) fn began(course: &Course<'_>, now: &Now<'_>, at: &Moment) -> String {
    let (name, at) = (course.name, time(at));
    let to = match now {
        Now::Runs { on, .. } => Some(on.writer()),
        Now::Placed { on } => Some(*on),
        Now::Stopped | Now::Down(_) | Now::Unknown => None,
    };
    match (course.from, to) {
        (Some(from), Some(_)) if course.stayed() => format!("{name} was to leave {from} at {at}"),
        (Some(from), Some(to)) if from == to => {
            format!("{name} was stopped and started again on {to} at {at}")
        }
        (Some(from), Some(to)) if course.migrated() => {
            format!("{name} was migrated live from {from} to {to} at {at}")
        }
        (Some(from), Some(to)) => format!("{name} moved from {from} to {to} at {at}"),
        (Some(from), None) => format!("{name} was stopped on {from} at {at}"),
        (None, Some(to)) => format!("{name} was started on {to} at {at}"),
        (None, None) if matches!(now, Now::Stopped) => format!("{name} was stopped at {at}"),
        (None, None) => format!("{name} was to start at {at}"),
    }
}

pub(in super::super) fn because(course: &Course<'_>, now: &Now<'_>, why: &str) -> String {
    format!("{}, because {why}", began(course, now, course.first))
}

pub(in super::super) fn refused(name: &str, request: &Fact<'_, Operator>) -> String {
    format!("nothing was done with {name} at {}: {}: {}", time(request.at), asked(request), request.outcome)
}

pub(in super::super) fn by_hand(course: &Course<'_>, now: &Now<'_>) -> String {
    format!("{}, by `virsh` or another program", began(course, now, course.first))
}

/// Another host has taken the order.
pub(in super::super) fn wanted(wanted: &Fact<'_, Desired>, now: &Now<'_>) -> String {
    let did = if matches!(now, Now::Stopped) { "stopped it" } else { "let it run again" };
    match wanted.ordered_by.strip_prefix("the agent, because ") {
        Some(why) => format!("the agent {did}: {why}"),
        None => format!("an operator {did}, as {} reports", person(&wanted.ordered_by)),
    }
}

pub(in super::super) fn drained(host: &str) -> String {
    format!("an operator drains {host}")
}

pub(in super::super) fn problem(host: &str, why: &str) -> String {
    format!("{host} has a problem ({why})")
}

pub(in super::super) fn left(host: &str, why: Option<&str>) -> String {
    let why = why.map_or_else(String::new, |why| format!(" ({why})"));
    format!("{host} left the cluster{why}")
}

/// Where it was before something happened to that host.
pub(in super::super) fn ran(course: &Course<'_>) -> String {
    let name = course.name;
    match course.now() {
        Now::Runs { on, .. } => format!("{name} ran on {}", on.writer()),
        Now::Placed { on } => format!("{name} was to run on {on}"),
        Now::Stopped | Now::Down(_) | Now::Unknown => format!("{name} ran nowhere"),
    }
}

pub(in super::super) fn failed(name: &str, count: usize, last: &Fact<'_, Workload>) -> String {
    let (host, at) = (last.at.writer(), time(last.at));
    let counted = last.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let why = last.detail.strip_suffix(&counted).unwrap_or(&last.detail);
    match count {
        0 | 1 => format!("{name} failed on {host} at {at}: {why}"),
        _ => format!("{name} failed {count} times on {host}, the last time at {at}: {why}"),
    }
}

pub(in super::super) fn alarm(alarm: &Fact<'_, Alarm>) -> String {
    format!("since {}, {}", time(alarm.at), alarm.message)
}

/// A takeover has lost writes.
pub(in super::super) fn loss(loss: &Fact<'_, DataLoss>) -> String {
    let before =
        |ms: u64| format!("{} before", format_precise_duration(i64::try_from(ms).unwrap_or(i64::MAX)));
    format!("At {}, {}", time(loss.at), loss.describe(&before))
}

/// A copy of the workload's data lacks writes.
pub(in super::super) fn left_out(left_out: &Fact<'_, Replicas>) -> String {
    let Replicas { host, primary, .. } = left_out.record;
    format!(
        "The replica on {host} lacks all writes since {}, when {primary} went on without it",
        time(left_out.at)
    )
}

pub(in super::super) fn unexplained(course: &Course<'_>, now: &Now<'_>, first: bool) -> String {
    let (began, writer) = (began(course, now, course.first), course.first.writer());
    if first {
        return format!("{began}, when the cluster had formed");
    }
    let whose = match course.from {
        Some(from) if from != writer => format!("The audit log of {from} shows why"),
        Some(_) | None => "The audit log of the host where it ran before shows why".to_owned(),
    };
    format!("{began}. {whose}")
}

/// Where it is now; `since`: when the change began.
pub(in super::super) fn now(course: &Course<'_>, now: &Now<'_>, since: &Moment) -> Option<String> {
    let name = course.name;
    match now {
        Now::Runs { on, .. } if course.stayed() => {
            Some(format!("the live migration failed, and {name} goes on running on {}", on.writer()))
        }
        Now::Runs { on, answers } => {
            // For clients, a workload is back with its first answer.
            let (host, back_ms) = (on.writer(), course.answered(on).unwrap_or(on).ms);
            let later = match Fact::<Workload>::of(since).and_then(|failure| failure.last_healthy_ago_ms) {
                Some(before_ms) => {
                    format!(
                        "{} after it was last seen well",
                        format_precise_duration((back_ms - since.ms).saturating_add_unsigned(before_ms))
                    )
                }
                None => format!("{} later", format_precise_duration(back_ms - since.ms)),
            };
            let again = if course.from == Some(host) { " again" } else { "" };
            let answers = match answers {
                Some(false) => ", but has not answered its check yet",
                Some(true) | None => "",
            };
            Some(format!("{name} runs on {host}{again}, {later}{answers}"))
        }
        Now::Placed { on } => {
            Some(format!("{on} was chosen to run {name}, and the audit log of {on} shows whether it does"))
        }
        Now::Stopped => Some(format!("{name} stays stopped until you run `palisade workload start {name}`")),
        Now::Down(alarm) => Some(alarm.message.clone()),
        Now::Unknown => Some(format!("the audit logs of the other hosts show where {name} runs now")),
    }
}
