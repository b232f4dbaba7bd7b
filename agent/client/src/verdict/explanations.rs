//! Merges the alarms that explain an outage or a missing host into the entry for that problem.
//!
//! The entry then has the alarm's cause and remedy, and the alarm needs no entry of its own. It stays in the
//! entry's `consequences`, where programs can still find its code. The alarm often comes from another host:
//! only the coordinator knows why a fence fails, and only a workload's own host knows why it does not start.

use palisade_core::record::AlarmCode;

use super::outages::{self, QUORUM_NAME, join_sentences};
use super::{Problem, ProblemTopic};
use crate::status::Status;

/// The alarms that explain why the host that they are about is missing.
const HOST_EXPLANATIONS: [AlarmCode; 8] = [
    AlarmCode::ColdStartWaits,
    AlarmCode::ConfirmationWaits,
    AlarmCode::FenceFailed,
    AlarmCode::HostNotBack,
    AlarmCode::HostQuarantined,
    AlarmCode::HostStaysOff,
    AlarmCode::IsolationFailed,
    AlarmCode::PowerNotRestored,
];
/// The alarms that explain why no host starts the workload that they are about.
const START_EXPLANATIONS: [AlarmCode; 8] = [
    AlarmCode::GuestCannotStart,
    AlarmCode::GuestWaitsForMemory,
    AlarmCode::HostNotArmed,
    AlarmCode::ReplicasDiverged,
    AlarmCode::WorkloadFailed,
    AlarmCode::WorkloadHeldBack,
    AlarmCode::WorkloadOutsideItsHosts,
    AlarmCode::WorkloadStateUnknown,
];

/// Merges each alarm in `problems` that explains another of them into that one.
pub(super) fn merge(problems: Vec<Problem>) -> Vec<Problem> {
    let (mut entries, others): (Vec<_>, Vec<_>) = problems
        .into_iter()
        .partition(|problem| matches!(problem.topic, ProblemTopic::Down(_) | ProblemTopic::HostMissing(_)));
    let remaining = merge_into(&mut entries, others);
    entries.extend(remaining);
    entries
}

/// Merges each of `alarms` that explains one of `entries` into that entry, and returns the other alarms.
pub(super) fn merge_into(entries: &mut [Problem], alarms: Vec<Problem>) -> Vec<Problem> {
    let mut remaining = Vec::new();
    for alarm in alarms {
        if let Some(entry) = entries.iter_mut().find(|entry| is_repeated_by(entry, &alarm)) {
            add_consequence(entry, alarm);
        } else if let Some(entry) = entries.iter_mut().find(|entry| is_explained_by(entry, &alarm)) {
            add_explanation(entry, alarm);
        } else {
            remaining.push(alarm);
        }
    }
    remaining
}

/// Takes over the cause and the remedy of each outage about which `member` knows more than this host.
/// `alarms` are that member's own problems. Those that the outage now reports are removed.
pub(super) fn adopt_outages(entries: &mut [Problem], member: &Status, alarms: &mut Vec<Problem>) {
    let is_coordinator = member.coordinator.as_ref() == Some(&member.host);
    for outage in outages::find_outages(member) {
        let Some(entry) = entries.iter_mut().find(|entry| entry.workloads_down() == outage.title_names)
        else {
            continue;
        };
        let knows_more =
            !outage.problem.has_generic_remedy || (is_coordinator && entry.explanation().is_none());
        if !member.quorate || !entry.has_generic_remedy || !knows_more {
            continue;
        }
        entry.reason = outage.problem.reason;
        entry.cluster_response = outage.problem.cluster_response;
        entry.remedy = outage.problem.remedy;
        entry.has_generic_remedy = outage.problem.has_generic_remedy;
        alarms.retain(|problem| {
            !outage.covered_alarms.iter().any(|covered| {
                matches!(&problem.topic, ProblemTopic::Alarm(code, subject) if *code == covered.code && subject == covered.subject)
            })
        });
    }
}

/// Whether `alarm` says nothing that the outage `entry` does not say already.
fn is_repeated_by(entry: &Problem, alarm: &Problem) -> bool {
    let ProblemTopic::Alarm(code, subject) = &alarm.topic else { return false };
    is_down(entry, subject.workload.as_ref())
        && ((*code == AlarmCode::RunsNowhere && entry.reason.is_some()) || entry.quotes(alarm))
}

fn is_explained_by(entry: &Problem, alarm: &Problem) -> bool {
    let ProblemTopic::Alarm(code, subject) = &alarm.topic else { return false };
    // An entry that had a specific remedy from the start already has its cause, so the alarm is a separate
    // problem.
    if !entry.has_generic_remedy && entry.explanation().is_none() {
        return false;
    }
    if HOST_EXPLANATIONS.contains(code) {
        return subject.host.as_ref().is_some_and(|host| entry.absent_hosts.contains(host));
    }
    if *code == AlarmCode::NetworkLost {
        return entry.workloads_down() == [QUORUM_NAME];
    }
    // If the workload is waiting for a fence, or a host is starting it, it is not down because some other
    // host cannot start it.
    let is_without_host = entry.cluster_response.is_none();
    is_down(entry, subject.workload.as_ref())
        && entry.absent_hosts.is_empty()
        && ([AlarmCode::WorkloadNotKilled, AlarmCode::RunsNowhere].contains(code)
            || (is_without_host && START_EXPLANATIONS.contains(code)))
}

fn is_down(entry: &Problem, workload: Option<&String>) -> bool {
    workload.is_some_and(|workload| entry.workloads_down().contains(workload))
}

/// The first explanation becomes the beginning of the entry's reason. Later ones are shown on their own lines.
fn add_explanation(entry: &mut Problem, alarm: Problem) {
    if entry.explanation().is_none() {
        let sentences: Vec<String> =
            [alarm.description.clone()].into_iter().chain(entry.reason.take()).collect();
        entry.reason = join_sentences(&sentences);
    }
    if let Some(remedy) = &alarm.remedy {
        // A workload that fails in the same way on several hosts needs only one remedy, whereas each missing
        // host needs its own.
        let is_known_kind = entry.absent_hosts.is_empty()
            && entry.consequences.iter().any(|earlier| earlier.code == alarm.code);
        match &mut entry.remedy {
            Some(earlier) if !entry.has_generic_remedy => {
                if !is_known_kind && !earlier.contains(remedy) {
                    *earlier = format!("{earlier}. {remedy}");
                }
            }
            _ => entry.remedy = Some(remedy.clone()),
        }
        entry.has_generic_remedy = false;
    }
    add_consequence(entry, alarm);
}

/// Keeps the list of consequences flat, because its readers look only one level deep.
fn add_consequence(entry: &mut Problem, mut alarm: Problem) {
    let nested = std::mem::take(&mut alarm.consequences);
    entry.consequences.push(alarm);
    entry.consequences.extend(nested);
}
