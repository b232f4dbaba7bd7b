use palisade_config::{FailurePolicy, ProbeLevel};
use palisade_core::health::ProbeVerdict as Grade;
use palisade_core::record::{AlarmCode, AlarmSubject};

use super::*;
use crate::status::{
    AlarmStatus, CheckStatus, CoverageGap, FailoverCoverage, FencePathStatus, HostStatus, JournalStatus,
    UnhealthyProbeStatus, WorkloadStatus,
};

const MINUTE: u64 = 60_000;

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Hosts a, b and c. db runs on b, and log on c, which alone may run it.
pub(super) fn well() -> Status {
    let host = |name: &str| HostStatus {
        name: name.to_owned(),
        state: "member".into(),
        heard_ago_ms: Some(90),
        ..HostStatus::default()
    };
    let workload = |name: &str, on: &str, others: &[&str]| WorkloadStatus {
        name: name.to_owned(),
        desired: "running".into(),
        busy_hosts: names(&[on]),
        takeover_candidates: Some(names(others)),
        ..WorkloadStatus::default()
    };
    let path = |host: &str| FencePathStatus {
        device: format!("bmc-{host}"),
        fenced_host: host.to_owned(),
        ..FencePathStatus::default()
    };
    Status {
        cluster: "edge-a".to_owned(),
        host: "a".to_owned(),
        admitted: true,
        quorate: true,
        coordinator: Some("a".to_owned()),
        view: names(&["a", "b", "c"]),
        electorate: names(&["a", "b", "c"]),
        hosts: ["a", "b", "c"].map(host).to_vec(),
        workloads: vec![workload("db", "b", &["a", "c"]), workload("log", "c", &[])],
        fence_paths: ["a", "b", "c"].map(path).to_vec(),
        journal: JournalStatus { is_writable: true, error: None },
        ..Status::default()
    }
}

pub(super) fn alarm(status: &mut Status, code: AlarmCode, about: AlarmSubject, what: &str) {
    status.alarms.push(what.to_owned());
    status.alarm_codes.push(AlarmStatus { code, subject: about, active_for_ms: Some(2 * MINUTE) });
}

#[test]
fn a_drain_names_its_plan_and_is_an_alarm_when_the_plan_was_given_up() {
    for (state, drained, title, words) in [
        ("waiting", "c", "Planned work", "c is drained by plan update-all. `palisade plan show update-all`"),
        (
            "stopped",
            "c",
            "Alarm: c is still drained",
            "c is still drained, because plan update-all was ended",
        ),
        ("done", "c", "Planned work", "by an operator"),
        ("stopped", "b", "Planned work", "by an operator"),
    ] {
        let mut status = well();
        let about = AlarmSubject { host: Some("c".to_owned()), ..AlarmSubject::default() };
        alarm(&mut status, AlarmCode::HostDrained, about, "by an operator");
        status.add_notes(&[crate::status::NoteHead {
            name: "plan-update-all".to_owned(),
            state: state.into(),
            drained_hosts: names(&[drained]),
            ..Default::default()
        }]);
        let verdict = ClusterVerdict::from_status(&status);
        assert!(
            verdict.title == title && verdict.problems[0].description.starts_with(words),
            "{state}: {verdict:?}"
        );
    }
}

#[test]
fn a_reboot_is_planned_with_its_consequences_until_it_lasts_too_long() {
    for (has_left, minutes, title) in [
        (true, 1, "Planned work"),
        (true, 11, "Alarm: a has left the cluster"),
        (false, 1, "Alarm: a is off"),
    ] {
        let mut status = well();
        status.view = names(&["b", "c"]);
        status.host = "b".to_owned();
        status.hosts[0] = HostStatus {
            state: "dead".into(),
            has_left,
            heard_ago_ms: Some(minutes * MINUTE),
            ..status.hosts[0].clone()
        };
        alarm(
            &mut status,
            AlarmCode::LinkSilent,
            AlarmSubject { host: Some("a".to_owned()), ..AlarmSubject::default() },
            "link",
        );
        let verdict = ClusterVerdict::from_status(&status);
        assert_eq!(verdict.title, title, "{verdict:?}");
        assert_eq!(verdict.problems[0].consequences[0].description, "link");
    }
}

#[test]
fn a_joining_host_has_waited_since_it_began_to_join() {
    let mut status = well();
    status.host = "b".to_owned();
    status.hosts[0].state = "joining".into();
    status.hosts[0].state_for_ms = Some(2 * MINUTE);
    assert_eq!(ClusterVerdict::from_status(&status).problems[0].duration_ms, Some(2 * MINUTE));
}

/// Host b was lost six minutes ago, with db.
fn lost() -> Status {
    let mut status = well();
    status.view = names(&["a", "c"]);
    let b = &mut status.hosts[1];
    (b.state, b.heard_ago_ms, b.last_workloads) = ("fencing".into(), Some(6 * MINUTE), names(&["db"]));
    let db = &mut status.workloads[0];
    // Host a has claimed it, and may not start it yet.
    (db.busy_hosts, db.transitioning_hosts, db.claimed_on) = (names(&["a"]), names(&["a"]), names(&["a"]));
    (db.awaits_fencing_of, db.down_for_ms) = (names(&["b"]), Some(6 * MINUTE));
    db.takeover_candidates = Some(names(&["c"]));
    status
}

#[test]
fn a_cluster_that_is_well_promises_nothing_without_a_forecast() {
    let status = well();
    assert_eq!(
        ClusterVerdict::from_status(&status),
        ClusterVerdict {
            condition: ClusterCondition::Well,
            title: "All is well".to_owned(),
            problems: vec![]
        }
    );
    // Without a forecast, nothing is promised.
    assert_eq!(describe_coverage(&status), "2 workloads run on 3 hosts.");
    assert_eq!(RebootVerdict::from_forecast("b", Err("no forecast".to_owned())).objections, ["no forecast"]);
}

fn with_gap(cause: CoverageGapCause, workloads: &[&str]) -> Status {
    let gap =
        CoverageGap { cause, hosts: names(&["b"]), workloads: names(workloads), reasons: names(&["why"]) };
    Status {
        coverage: Some(FailoverCoverage {
            age_ms: Some(0),
            gaps: vec![gap],
            manual_failover_workloads: Vec::new(),
        }),
        ..well()
    }
}

#[test]
fn all_is_well_only_if_the_loss_of_each_host_is_known_to_be_covered() {
    let covered =
        FailoverCoverage { age_ms: Some(0), gaps: Vec::new(), manual_failover_workloads: names(&["log"]) };
    let status = Status { coverage: Some(covered), fence_paths: Vec::new(), ..well() };
    assert_eq!(
        ClusterVerdict::from_status(&status).title,
        "All is well",
        "watchdogs may take the place of fence devices"
    );
    assert!(describe_coverage(&status).ends_with("The configuration does not allow that for log."));
    let unknown = Status { coverage: Some(FailoverCoverage::default()), ..well() };
    assert_eq!(ClusterVerdict::from_status(&unknown).condition, ClusterCondition::Alarm);
    let verdict = ClusterVerdict::from_status(&with_gap(CoverageGapCause::NoFenceProof, &[]));
    assert_eq!(
        (verdict.condition, verdict.title.as_str(), verdict.problems[0].code),
        (ClusterCondition::Alarm, "Alarm: the loss of b is not covered", Some(AlarmCode::HostLossNotCovered))
    );
}

#[test]
fn a_loss_that_is_not_covered_stands_under_its_cause_also_on_another_host() {
    let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
    for (cause, code, is_explained) in [
        (CoverageGapCause::WorkloadPrerequisite, AlarmCode::ReplicaFailed, true),
        (CoverageGapCause::NoFenceProof, AlarmCode::ReplicaFailed, false),
        (CoverageGapCause::NoFenceProof, AlarmCode::JournalFailed, true),
    ] {
        let status =
            with_gap(cause, if cause == CoverageGapCause::WorkloadPrerequisite { &["db"] } else { &[] });
        let mut other = Status { host: "c".to_owned(), ..status.clone() };
        alarm(&mut other, code, about.clone(), "it is broken: badly");
        let verdict = ClusterVerdict::with_members(&status, &[other]);
        let title =
            if is_explained { "it is broken (c)" } else { "the loss of b is not covered, and 1 more" };
        assert_eq!(verdict.title, format!("Alarm: {title}"), "{cause:?} {code:?}");
    }
}

#[test]
fn the_same_alarm_of_several_hosts_is_one_line() {
    let [a, b, c] = ["a", "b", "c"].map(|host| {
        let mut status = Status { host: host.to_owned(), ..well() };
        status.add_alarm(AlarmCode::PrivilegeMissing, "memory is not locked".to_owned());
        status
    });
    let lines = |status: &Status| -> Vec<String> {
        ClusterVerdict::with_members(status, &[b.clone(), c.clone()])
            .problems
            .into_iter()
            .map(|one| one.description)
            .collect()
    };
    assert_eq!(lines(&a), ["memory is not locked (on a, b and c)"]);
    assert_eq!(lines(&well()), ["b, c: memory is not locked"]);
}

#[test]
fn a_workload_that_has_not_answered_on_another_host_is_not_well() {
    let mut other = Status { host: "b".to_owned(), ..well() };
    other.workloads[0].check = Some(CheckStatus { state: "waiting".into(), last_failure: None });
    assert_eq!(
        ClusterVerdict::with_members(&well(), &[other.clone()]).title,
        "Alarm: db has not answered yet (b)"
    );
    assert!(is_report_current(&other, &well()));
    let mut later = well();
    later.hosts[1].needs_attention = true;
    assert!(!is_report_current(&other, &later), "the report lacks the new alarm");
}

/// What is down comes first, with its reason, the next step and the command that helps, in the state in which it is told.
#[test]
fn a_workload_that_waits_for_a_lost_host_is_one_problem() {
    type Spoil = fn(&mut Status);
    let confirm = "No fence device could confirm that the host is off. Once you are sure that b is off, run `palisade confirm b --checked TEXT`";
    let cases: [(Spoil, Option<&str>, Option<&str>); 5] = [
        (|_| {}, Some("a fences b"), None),
        (
            |status| {
                status.hosts[1].next_fence_in_ms = Some(21_000);
                status.hosts[1].unconfirmed_reason = Some("No fence device could confirm that the host is off. Once you are sure that b is off, run `palisade confirm b --checked TEXT`".to_owned());
            },
            Some("The next attempt to fence b follows in 21.0 s"),
            Some(confirm),
        ),
        (
            |status| {
                let about = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
                alarm(status, AlarmCode::FenceFailed, about, "b cannot be fenced (bmc-b: no answer)");
                status.hosts[1].unconfirmed_reason = Some("No fence device could confirm".to_owned());
            },
            Some("a fences b"),
            Some("b cannot be fenced (bmc-b: no answer)"),
        ),
        (
            |status| status.hosts[1].watchdog_proof_in_ms = Some(12_000),
            Some("b counts as off in 12.0 s, because its hardware watchdog resets it"),
            None,
        ),
        (
            |status| {
                (status.coordinator, status.hosts[1].state) = (Some("c".to_owned()), "suspect".into());
            },
            None,
            Some("c fences lost hosts: `palisade status` shows there what helps"),
        ),
    ];
    for (spoil, now, remedy) in cases {
        let mut status = lost();
        spoil(&mut status);
        let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
        alarm(&mut status, AlarmCode::RunsNowhere, about, "workload db runs nowhere");
        alarm(&mut status, AlarmCode::HostDrained, AlarmSubject::default(), "c is drained");
        alarm(&mut status, AlarmCode::WitnessSlow, AlarmSubject::default(), "the witness is too slow");
        let verdict = ClusterVerdict::from_status(&status);
        assert_eq!((verdict.condition, verdict.title.as_str()), (ClusterCondition::Down, "DOWN: db"));
        let told: Vec<&str> = verdict.problems.iter().map(|problem| problem.description.as_str()).collect();
        assert_eq!(told, ["db is down", "the witness is too slow", "c is drained"]);
        let db = &verdict.problems[0];
        assert_eq!(
            (db.duration_ms, db.reason.as_deref()),
            (
                Some(6 * MINUTE),
                Some(
                    "b is lost, and db may still be running there. No other host starts db before it is confirmed off"
                )
            )
        );
        let then = ". When b is off, these workloads can start: db on a or c";
        assert_eq!(db.cluster_response, now.map(|now| format!("{now}{then}")));
        assert_eq!(db.remedy.as_deref(), remedy);
    }
}

#[test]
fn a_workload_is_not_down_while_its_host_has_time_to_return() {
    let mut status = lost();
    status.hosts[1].fence_delay_remaining_ms = Some(7_500);
    let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
    alarm(&mut status, AlarmCode::RunsNowhere, about, "workload db runs nowhere");
    let verdict = ClusterVerdict::from_status(&status);
    let b = &verdict.problems[0];
    assert_eq!(
        (verdict.title.as_str(), &b.topic),
        ("Alarm: b is unreachable", &ProblemTopic::HostMissing("b".to_owned()))
    );
    assert_eq!(
        (b.cluster_response.as_deref(), &b.remedy),
        (Some("If b is not back in 7.5 s, it is fenced"), &None)
    );
}

#[test]
fn an_unmanaged_workload_is_planned_work_until_it_is_overdue() {
    let mut status = well();
    (status.workloads[0].busy_hosts, status.workloads[0].unmanaged_remaining_ms) = (Vec::new(), Some(MINUTE));
    let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
    alarm(&mut status, AlarmCode::WorkloadUnmanaged, about.clone(), "db is unmanaged");
    assert_eq!(ClusterVerdict::from_status(&status).title, "Planned work");
    alarm(&mut status, AlarmCode::UnmanagedOverdue, about, "db is still unmanaged");
    assert_eq!(ClusterVerdict::from_status(&status).title, "Alarm: db is still unmanaged");
}

#[test]
fn a_host_without_a_quorum_says_whom_it_misses() {
    let mut status = well();
    (status.quorate, status.coordinator, status.no_quorum_for_ms) = (false, None, Some(MINUTE));
    status.view = names(&["a"]);
    status.workloads[0].busy_hosts.clear();
    let verdict = ClusterVerdict::from_status(&status);
    assert_eq!((verdict.title.as_str(), verdict.problems[0].duration_ms), ("DOWN: quorum", Some(MINUTE)));
    assert_eq!(verdict.problems[0].reason.as_deref(), Some("a does not reach b and c"));
    status.workloads[0].local_state = "running".into();
    assert_eq!(
        ClusterVerdict::from_status(&status).problems[0].cluster_response.as_deref(),
        Some("db is still running on a")
    );
    status.hosts[0].maintenance_remaining_ms = Some(MINUTE);
    alarm(&mut status, AlarmCode::HostInMaintenance, AlarmSubject::default(), "a is in maintenance");
    assert_eq!(
        ClusterVerdict::from_status(&status).condition,
        ClusterCondition::Alarm,
        "an operator wanted this"
    );
}

#[test]
fn a_host_without_a_quorum_does_not_blame_a_host_that_it_hears() {
    let mut status = well();
    status.quorate = false;
    status.view = names(&["a"]);
    status.hosts[1].state = "joining".into();
    status.hosts[1].same_configuration = Some(true);
    status.hosts[2].state = "suspect".into();
    status.workloads[1].busy_hosts.clear();
    status.workloads[1].possibly_running_on = names(&["c"]);
    let problem = ClusterVerdict::from_status(&status).problems.remove(0);
    assert_eq!(problem.reason.unwrap(), "a does not reach c. b is running and waits to join the cluster");
    assert_eq!(problem.cluster_response.unwrap(), "log may still be running on c");
    assert!(problem.remedy.unwrap().starts_with("Start c, or"));

    // Packets pass only from c to a.
    status.hosts[2].same_configuration = Some(true);
    let problem = ClusterVerdict::from_status(&status).problems.remove(0);
    assert!(problem.reason.unwrap().contains("a hears c, but"));
    assert!(problem.remedy.unwrap().starts_with("Run `palisade status` on c"));
}

#[test]
fn a_failing_look_is_never_called_healthy() {
    let words = |verdict, last, why: &str| {
        let (probe, why) = ("gate".to_owned(), why.to_owned());
        let (level, policy) = (ProbeLevel::Readiness, FailurePolicy::Drain);
        describe_unhealthy_probe(&UnhealthyProbeStatus {
            probe,
            level,
            verdict,
            policy,
            reason: why,
            last_sample_verdict: Some(last),
        })
    };
    for (verdict, last, why, expected) in [
        (
            Grade::Healthy,
            Grade::Failed,
            "no echo",
            "not healthy at the last check, but not yet confirmed by further checks: no echo",
        ),
        (Grade::Failed, Grade::Failed, "no echo", "failed, no echo"),
        (
            Grade::Failed,
            Grade::Healthy,
            "",
            "was failed, and has passed its last check. It is healthy when it has passed more",
        ),
        (
            Grade::Failed,
            Grade::Degraded,
            "it took 600 ms",
            "failed, and degraded at the last check: it took 600 ms",
        ),
    ] {
        let told = words(verdict, last, why);
        assert_eq!(told, format!("probe gate: {expected}. A failure of this probe drains the host"));
    }
}

#[test]
fn the_title_tells_a_lost_redundancy_from_a_host_that_is_about_to_fail() {
    let about = |part: &str| AlarmSubject {
        host: Some("a".to_owned()),
        host_part: Some(part.to_owned()),
        ..AlarmSubject::default()
    };
    let mut status = well();
    alarm(&mut status, AlarmCode::HostPartFaulty, about("PS2"), "PS2 has failed. Replace it");
    assert_eq!(ClusterVerdict::from_status(&status).title, "Alarm: PS2 has failed");
    status.host_parts.lost_redundancy.push("PS2".to_owned());
    assert_eq!(ClusterVerdict::from_status(&status).title, "Alarm: a has lost redundancy (PS2)");
    alarm(&mut status, AlarmCode::HostFailing, about("DIMM1"), "DIMM1 has had an uncorrectable error");
    assert_eq!(ClusterVerdict::from_status(&status).title, "Alarm: a is about to fail (DIMM1), and 1 more");
}
