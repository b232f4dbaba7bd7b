//! Derives the problems to report from the status of the cluster.
//!
//! These are the same problems that `palisade status` shows. This module gives each one a *key*, which
//! identifies it across polls and hosts, and a *hold time*, for which it has to last before it is reported.
//! The hold time is longer whenever the problem is likely to go away by itself, for example during a drill or
//! after a reboot.

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::JobStatus;
use palisade_client::notices::{Notices, NotifyEvent};
use palisade_client::status::{CoverageGapCause, HostHealth, HostState, NoteHead};
use palisade_client::verdict::{ClusterVerdict, Problem, ProblemTopic, STARTING_TOPIC_PREFIX};
use palisade_core::record::{AlarmCode, AlarmSubject};
use palisade_os::time::duration_ms;

use super::debounce::ProblemCandidate;
use super::incident_watcher::POLL_INTERVAL;
use super::incidents::{self, ObservedProblem};
use super::recovery::{self, RecoveryEvidence};
use super::ups_incident;
use crate::agent;

/// The hold time for an outage. With one poll per second, no outage of more than 4 seconds is missed. Most
/// failovers are faster, in which case only the lost host is reported.
pub(super) const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(3);
/// The usual hold time for an alarm.
const ALARM_DELAY: Duration = Duration::from_secs(30);
/// The hold time while something is in progress, such as a workload that is starting or a host that has just
/// booted.
const TRANSITION_DELAY: Duration = Duration::from_secs(300);
/// The hold time for the expected consequences of a fence, after which a server needs minutes to boot.
const FENCE_RECOVERY_DELAY: Duration = Duration::from_secs(900);
/// The key for a host that is not a member is this prefix, followed by the host's name.
pub(super) const MISSING_KEY_PREFIX: &str = "missing ";
/// The key for a coverage gap is this prefix, followed by the gap's cause, a space, and its first workload.
pub(super) const GAP_KEY_PREFIX: &str = "uncovered ";

/// The result of one poll of the cluster.
#[derive(Default)]
pub(super) struct Observation {
    /// The problems to report.
    pub(super) candidates: Vec<ProblemCandidate>,
    /// The facts that decide whether the open problems in the notices may be resolved.
    pub(super) evidence: RecoveryEvidence,
}

/// Returns the current problems. The host with `rank` 0 reports all problems of the cluster and of each
/// member. Hosts with a higher rank only report outages, and wait one more poll for each rank.
pub(super) fn observe(status: &Status, rank: usize, notices: &Notices) -> Observation {
    let is_rank_zero = rank == 0;
    let peer_statuses =
        if is_rank_zero && status.quorate { query_members(status, notices) } else { Vec::new() };
    let mut cluster_verdict = ClusterVerdict::for_cluster(&with_guest_details(status), |name| {
        peer_statuses.iter().any(|peer| peer.host == name)
    });
    let peer_problems: Vec<(&Status, Vec<Problem>)> =
        peer_statuses.iter().map(|peer| (peer, cluster_verdict.add_details_from(peer))).collect();

    let rank_delay_ms = duration_ms(POLL_INTERVAL) * rank as u64;
    let mut candidates = Vec::new();
    if let Some(problem) = ups_incident::observe_ups_shutdown(status) {
        candidates.push(ProblemCandidate { problem, hold_ms: rank_delay_ms });
    }
    let mut consequence_keys = BTreeSet::new();
    for (reporter, problems) in [(status, cluster_verdict.problems)].into_iter().chain(peer_problems) {
        for consequence in problems.iter().flat_map(|problem| &problem.consequences) {
            consequence_keys.insert(to_observed_problem(consequence, reporter).key);
        }
        for problem in problems.iter().filter(|problem| !problem.planned) {
            let mut observed = to_observed_problem(problem, reporter);
            let is_duplicate = candidates.iter().any(|candidate| candidate.problem.key == observed.key);
            let is_outage = !observed.down_workloads.is_empty();
            if !is_duplicate && (is_rank_zero || is_outage) {
                // Only the host with rank 0 marks its text as having a remedy. That host knows more about the
                // cause, and can then still replace the text of another host.
                observed.has_remedy &= is_rank_zero;
                let hold_ms = duration_ms(hold_time(problem, reporter)) + rank_delay_ms;
                candidates.push(ProblemCandidate { problem: observed, hold_ms });
            }
        }
    }

    let statuses = [status.clone()].into_iter().chain(peer_statuses).collect();
    Observation { candidates, evidence: RecoveryEvidence { statuses, consequence_keys } }
}

/// Fetches the status of each other member that is unhealthy, needs attention, or has an open problem in
/// `notices`. Unreachable ones are skipped.
fn query_members(status: &Status, notices: &Notices) -> Vec<Status> {
    let hosts_with_open_problems = recovery::hosts_to_query(notices, status);
    let is_needed = |name: &&String| {
        hosts_with_open_problems.contains(name.as_str())
            || status
                .host_named(name)
                .is_some_and(|host| host.needs_attention || host.health != Some(HostHealth::Healthy))
    };
    let other_members = status.view.iter().filter(|name| **name != status.host);
    other_members.filter(is_needed).filter_map(|name| agent::status_at(name).ok()).collect()
}

/// Adds what other hosts know about their virtual machines, so that one that is migrating is not mistaken for
/// down.
fn with_guest_details(status: &Status) -> Status {
    let mut merged = status.clone();
    for host in status.hosts_with_guest_details() {
        let has_transition =
            status.workloads.iter().any(|workload| workload.transitioning_hosts.contains(&host));
        if has_transition && let Ok(peer_status) = agent::status_at(&host) {
            merged.merge_guests_from(&peer_status);
        }
    }

    // A paused virtual machine is reported from the status of its own host.
    for workload in &mut merged.workloads {
        if workload.running_host() != Some(&status.host)
            && let Some(guest) = &mut workload.guest
        {
            guest.pause_reason = None;
        }
    }
    merged
}

/// Converts a problem from the `status` of the host that reports it.
fn to_observed_problem(problem: &Problem, status: &Status) -> ObservedProblem {
    let host = &status.host;
    let details = describe_details(problem);
    // General advice does not count, so that another message follows once the actual remedy is known.
    let has_remedy = problem.remedy.is_some() && !problem.has_generic_remedy;
    let cluster_problem = |key: String, event| ObservedProblem {
        has_remedy,
        ..ObservedProblem::new(&key, event, &problem.description, &details)
    };
    let host_alarm = |key: String| ObservedProblem {
        has_remedy,
        affected_host_id: affected_host_id(problem, status),
        ..ObservedProblem::new(
            &key,
            NotifyEvent::Alarm,
            &format!("{host}: {}", problem.description),
            &details,
        )
    };

    match &problem.topic {
        ProblemTopic::Down(_) if !status.quorate => {
            cluster_problem(format!("quorum {host}"), NotifyEvent::WorkloadOrQuorumDown)
        }
        ProblemTopic::Down(names) => ObservedProblem {
            down_workloads: names.clone(),
            ..cluster_problem(
                incidents::workload_down_key(&names.join(" ")),
                NotifyEvent::WorkloadOrQuorumDown,
            )
        },
        ProblemTopic::Alarm(code @ AlarmCode::PlanWaits, subject) => {
            // The version of the note is part of the key, so that each question and each halt of a plan is a
            // new problem.
            let note =
                note_of_alarm(status, *code, subject).map(|head| format!("{} {}", head.name, head.version));
            cluster_problem(format!("waits {}", note.unwrap_or_default()), NotifyEvent::Plan)
        }
        ProblemTopic::Alarm(code @ AlarmCode::DrillFailed, subject) => {
            let note = note_of_alarm(status, *code, subject).map_or("", |head| &head.name);
            cluster_problem(format!("failed {note}"), NotifyEvent::Drill)
        }
        ProblemTopic::Alarm(code @ AlarmCode::SplitBrain, subject) => {
            // Both hosts raise this alarm, so the key must not include the host.
            let key = format!("{} {}", code.stored_key(), subject.workload.as_deref().unwrap_or_default());
            cluster_problem(key, NotifyEvent::WorkloadOrQuorumDown)
        }
        ProblemTopic::Alarm(code, subject) => {
            host_alarm(format!("{} {}", code.stored_key(), subject_key(subject)))
        }
        ProblemTopic::HostMissing(name) => {
            cluster_problem(format!("{MISSING_KEY_PREFIX}{name}"), NotifyEvent::Alarm)
        }
        ProblemTopic::FailingProbe(name) => host_alarm(format!("probe {host} {name}")),
        ProblemTopic::CoverageGap(cause, workloads) => {
            let first_workload = workloads.first().map_or("", String::as_str);
            cluster_problem(
                format!("{GAP_KEY_PREFIX}{} {first_workload}", serde_json::json!(cause)),
                NotifyEvent::Alarm,
            )
        }
        ProblemTopic::NamedState(name) => host_alarm(format!("state {name}")),
        ProblemTopic::Other => host_alarm(format!("other {host}")),
    }
}

/// Returns the id of the host with this `status`, if `problem` is about that host itself.
fn affected_host_id(problem: &Problem, status: &Status) -> Option<u8> {
    let is_about_reporter = matches!(&problem.topic, ProblemTopic::FailingProbe(_))
        || matches!(&problem.topic, ProblemTopic::Alarm(_, subject) if subject.host.as_ref() == Some(&status.host));
    if is_about_reporter { Some(status.host_named(&status.host)?.id) } else { None }
}

/// Describes the causes of a problem, what the cluster is doing about it, and the remedy.
fn describe_details(problem: &Problem) -> String {
    // Coverage gaps (workloads that could not fail over now) are left out, because they change with each step
    // of a failover and must not cause more messages.
    let other_causes = problem
        .shown_consequences()
        .filter(|consequence| !matches!(consequence.topic, ProblemTopic::CoverageGap(..)))
        .map(|consequence| &consequence.description);
    let sentences: Vec<&str> = problem
        .reason
        .iter()
        .chain(other_causes)
        .chain(&problem.cluster_response)
        .map(String::as_str)
        .collect();
    let cause = sentences.join(". ");
    match &problem.remedy {
        Some(remedy) => incidents::join_cause_and_remedy(&cause, remedy),
        None => cause,
    }
}

/// Finds the note of the plan or drill that has raised an alarm. The alarms of release 0.3 do not identify
/// the plan or drill, in which case any note with that alarm matches.
fn note_of_alarm<'a>(status: &'a Status, code: AlarmCode, subject: &AlarmSubject) -> Option<&'a NoteHead> {
    status.notes.iter().find(|head| {
        head.alarm == Some(code) && subject.plan_or_drill.as_ref().is_none_or(|name| head.name == *name)
    })
}

fn subject_key(subject: &AlarmSubject) -> String {
    let AlarmSubject { site, host, workload, device, probe, storage, host_part, .. } = subject;
    let names: Vec<&str> = [site, host, workload, device, probe, storage, host_part]
        .into_iter()
        .flatten()
        .map(String::as_str)
        .collect();
    names.join(" ")
}

/// Returns how long a problem has to last before it is reported.
fn hold_time(problem: &Problem, status: &Status) -> Duration {
    // A drill causes problems on purpose, and sends its own result.
    let is_drill_running = status.newest_drill().is_some_and(|drill| drill.runs_on.is_some());
    match &problem.topic {
        ProblemTopic::Down(_) if !status.quorate => quorum_loss_hold_time(status),
        ProblemTopic::Down(names) if are_starting_or_stopping(names, problem, status) => TRANSITION_DELAY,
        ProblemTopic::Down(_) if is_drill_running => ALARM_DELAY,
        ProblemTopic::Down(_) => OUTAGE_REPORT_DELAY,

        ProblemTopic::Alarm(AlarmCode::PlanWaits | AlarmCode::DrillFailed | AlarmCode::SplitBrain, _) => {
            Duration::ZERO
        }
        ProblemTopic::Alarm(AlarmCode::ReplicaMissing, _) if has_rebooted_member(status) => TRANSITION_DELAY,

        ProblemTopic::HostMissing(_) | ProblemTopic::FailingProbe(_) | ProblemTopic::CoverageGap(..)
            if is_drill_running =>
        {
            FENCE_RECOVERY_DELAY
        }
        ProblemTopic::FailingProbe(name)
            if status.jobs.iter().any(|job| job.name == *name && may_have_recovered(job)) =>
        {
            TRANSITION_DELAY
        }
        // Every fence uses up part of the limit on the number of fences. This gap is therefore expected after
        // a fence, which has already been reported.
        ProblemTopic::CoverageGap(CoverageGapCause::FenceBudgetSpent, _) => FENCE_RECOVERY_DELAY,
        ProblemTopic::CoverageGap(..) if has_rebooted_member(status) => TRANSITION_DELAY,
        // A start has its own time limit, after which the workload is reported as down.
        ProblemTopic::NamedState(name) if name.starts_with(STARTING_TOPIC_PREFIX) => TRANSITION_DELAY,

        ProblemTopic::Alarm(..)
        | ProblemTopic::HostMissing(_)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::CoverageGap(..)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => ALARM_DELAY,
    }
}

/// Returns the hold time for a loss of quorum. A host that is still joining the cluster gets time to finish.
/// A member waits for as long as the cluster tolerates one host being cut off.
fn quorum_loss_hold_time(status: &Status) -> Duration {
    if !status.admitted {
        return TRANSITION_DELAY;
    }
    let tolerated = status
        .outage_tolerance
        .as_ref()
        .map(|tolerance| Duration::from_millis(tolerance.one_host_cut_off_ms));
    OUTAGE_REPORT_DELAY + tolerated.filter(|tolerated| *tolerated > OUTAGE_REPORT_DELAY).unwrap_or_default()
}

/// Whether all these workloads are down only because a host is still starting or stopping them.
fn are_starting_or_stopping(names: &[String], problem: &Problem, status: &Status) -> bool {
    names.iter().filter_map(|name| status.workload_named(name)).all(|workload| {
        workload.is_down()
            && workload.awaits_fencing_of.is_empty()
            && !workload.busy_hosts.is_empty()
            && problem.reason.is_none()
    })
}

/// Whether a member has just rebooted, so that its replicas may still be catching up.
fn has_rebooted_member(status: &Status) -> bool {
    status.hosts.iter().any(|host| {
        host.state == HostState::Member
            && status.former_incarnations.contains(&host.name)
            && host.state_for_ms.is_some_and(|age_ms| age_ms < duration_ms(TRANSITION_DELAY))
    })
}

/// Whether a failed job is running again, or has just succeeded. The probe that monitors the job runs rarely,
/// so it may still report the old failure.
fn may_have_recovered(job: &JobStatus) -> bool {
    if job.failure.is_some() {
        return job.progress.is_some();
    }
    job.warning.is_none()
        && job.last_success_ago_ms.is_some_and(|age_ms| age_ms < duration_ms(TRANSITION_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_probe_is_held_longer_if_its_job_has_just_succeeded() {
        let problem = Problem {
            topic: ProblemTopic::FailingProbe("backup-shop".to_owned()),
            ..Problem::alarm("failed")
        };
        for (name, has_failed, succeeded_ms, hold) in [
            ("backup-shop", false, 17_000, TRANSITION_DELAY),
            ("backup-shop", true, 17_000, ALARM_DELAY),
            ("backup-shop", false, 86_400_000, ALARM_DELAY),
            ("backup-wiki", false, 17_000, ALARM_DELAY),
        ] {
            let job = JobStatus {
                name: name.to_owned(),
                failure: has_failed.then(|| "the repository does not exist".to_owned()),
                last_success_ago_ms: Some(succeeded_ms),
                ..JobStatus::default()
            };
            let status = Status { jobs: vec![job], ..Status::default() };
            assert_eq!(hold_time(&problem, &status), hold, "{:?}", status.jobs);
        }
    }

    #[test]
    fn a_split_brain_has_no_hold_time_and_the_same_key_on_both_hosts() {
        let [on_a, on_b] = ["a", "b"].map(|host| {
            let mut status = Status { host: host.to_owned(), quorate: true, ..Status::default() };
            let subject = AlarmSubject {
                host: Some(host.to_owned()),
                workload: Some("db".to_owned()),
                ..AlarmSubject::default()
            };
            status.add_alarm_about(AlarmCode::SplitBrain, subject, "split brain".to_owned());
            let verdict = ClusterVerdict::from_status(&status);
            let problem = verdict.problems.first().unwrap();
            let observed = to_observed_problem(problem, &status);
            (observed.key, observed.event, hold_time(problem, &status))
        });
        assert_eq!((&on_a.0, on_a.1, on_a.2), (&on_b.0, NotifyEvent::WorkloadOrQuorumDown, Duration::ZERO));
    }
}
