//! Tests how the reports of several hosts are combined into one verdict on the cluster.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::status::{AlarmStatus, CheckStatus};
use palisade_core::record::{AlarmCode, AlarmSubject};

use super::*;
use crate::tests::healthy_status;

/// A status and its age in seconds. In these tests, hosts report every 10 s.
type StatusWithAge = (Status, u64);

fn modified_status(host: &str, change: impl FnOnce(&mut Status)) -> Status {
    let mut status = healthy_status("edge", host);
    change(&mut status);
    status
}

fn status_with_alarm(host: &str, code: AlarmCode) -> Status {
    modified_status(host, |status| {
        status.alarms.push(format!("{code:?}"));
        status.alarm_codes.push(AlarmStatus { code, subject: AlarmSubject::default(), active_for_ms: None });
    })
}

/// Returns the status of `host` after the loss of host a, which was the coordinator and ran the workload db.
fn status_after_losing_a(host: &str) -> Status {
    modified_status(host, |status| {
        status.view.remove(0);
        status.coordinator = Some("b".to_owned());
        status.hosts[0].state = "fencing".into();
        status.workloads[0].busy_hosts = Vec::new();
        status.workloads[0].awaits_fencing_of = vec!["a".to_owned()];
    })
}

fn status_without_quorum(host: &str, admitted: bool) -> Status {
    modified_status(host, |status| {
        status.quorate = false;
        status.admitted = admitted;
        status.no_quorum_for_ms = Some(2000);
    })
}

/// Each case has a description, the reports, the expected title, and the host whose report should decide. In
/// every case, the state must become unknown once the reports are stale.
#[test]
fn the_verdict_is_the_worst_problem_in_the_fresh_reports() {
    let healthy = |host, age_s| (healthy_status("edge", host), age_s);
    let check_hangs = modified_status("b", |status| {
        status.workloads[0].check = Some(CheckStatus { state: "hangs".into(), last_failure: None });
    });
    let b_needs_attention = modified_status("a", |status| status.hosts[1].needs_attention = true);
    let unaware_of_db_start = modified_status("c", |status| status.workloads[0].busy_hosts.clear());
    let cases: [(&str, Vec<StatusWithAge>, &str, &str); 12] = [
        ("all report", vec![healthy("a", 24), healthy("b", 0), healthy("c", 9)], "All is well", "a"),
        ("all are silent", vec![healthy("a", 31), healthy("b", 30), healthy("c", 99)], "Unknown", "b"),
        (
            "a member is silent",
            vec![healthy("a", 1), healthy("b", 30), healthy("c", 1)],
            "Alarm: b is not reporting",
            "a",
        ),
        (
            "a member has never reported",
            vec![healthy("a", 1), healthy("b", 1)],
            "Alarm: c is not reporting",
            "a",
        ),
        (
            "an alarm on another host is reported once",
            vec![
                (b_needs_attention, 1),
                (status_with_alarm("b", AlarmCode::JournalFailed), 5),
                healthy("c", 1),
            ],
            "Alarm: JournalFailed (b)",
            "a",
        ),
        (
            "an operator wanted it",
            ["a", "b", "c"].map(|host| (status_with_alarm(host, AlarmCode::HostDrained), 1)).to_vec(),
            "Planned work",
            "a",
        ),
        (
            "only its own host knows that a service hangs",
            vec![healthy("a", 0), (check_hangs, 5), healthy("c", 1)],
            "DOWN: db",
            "a",
        ),
        (
            "a host has not seen the start yet",
            vec![healthy("a", 1), healthy("b", 2), (unaware_of_db_start, 9)],
            "All is well",
            "a",
        ),
        (
            "the last word of a dead coordinator",
            vec![healthy("a", 3), (status_after_losing_a("b"), 2), (status_after_losing_a("c"), 1)],
            "DOWN: db",
            "b",
        ),
        (
            "the last words of two dead hosts",
            vec![healthy("a", 4), healthy("b", 3), (status_without_quorum("c", true), 0)],
            "DOWN: quorum",
            "c",
        ),
        (
            "a host that is cut off",
            vec![
                (status_without_quorum("a", true), 0),
                (status_after_losing_a("b"), 1),
                (status_after_losing_a("c"), 1),
            ],
            "DOWN: db",
            "b",
        ),
        (
            "a host that boots",
            vec![
                (status_without_quorum("a", false), 0),
                (status_after_losing_a("b"), 8),
                (status_after_losing_a("c"), 9),
            ],
            "DOWN: db",
            "b",
        ),
    ];
    let now = Instant::now();
    for (case, reports, title, deciding_host) in cases {
        let mut cluster = ClusterData::default();
        for (status, age_s) in reports {
            let host = status.host.clone();
            let mut report = HostReport::new(status, Duration::from_secs(10), now);
            report.age_on_arrival = Duration::from_secs(age_s);
            cluster.reports.insert(host, report);
        }
        let view = ClusterView::new("edge", &cluster, now);
        assert_eq!(
            (&*view.verdict_title, &*view.deciding_report.unwrap().status().host),
            (title, deciding_host),
            "{case}: {:?}",
            view.findings
        );
        assert_eq!(
            ClusterView::new("edge", &cluster, now + Duration::from_secs(30)).state,
            HealthState::Unknown,
            "{case}"
        );
    }
}

/// An operator has to confirm that a host is off only if fencing has failed, the host is silent, and no
/// watchdog is about to reset it.
#[test]
fn operator_must_confirm_power_off_only_as_a_last_resort() {
    let now = Instant::now();
    for (code, heard_ms, watchdog_ms, expected) in [
        (AlarmCode::FenceFailed, 20_000, None, true),
        (AlarmCode::FenceFailed, 20_000, Some(5000), false),
        (AlarmCode::FenceFailed, 90, None, false),
        (AlarmCode::FencePathFailed, 20_000, None, false),
    ] {
        let mut status = status_after_losing_a("b");
        status.hosts[0].heard_ago_ms = Some(heard_ms);
        status.hosts[0].watchdog_proof_in_ms = watchdog_ms;
        status.add_alarm_about(
            code,
            AlarmSubject { host: Some("a".to_owned()), ..AlarmSubject::default() },
            String::new(),
        );
        let mut cluster = ClusterData::default();
        cluster.reports.insert("b".to_owned(), HostReport::new(status, Duration::from_secs(10), now));
        let view = ClusterView::new("edge", &cluster, now);
        assert_eq!(view.needs_confirmation("a"), expected, "{code:?} {heard_ms} {watchdog_ms:?}");
        assert!(!view.needs_confirmation("c"));
    }
}
