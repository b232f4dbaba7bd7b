//! The verdict on a cluster, by the reports of its hosts.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::status::{AlarmStatus, CheckStatus};
use palisade_core::record::{AlarmCode, AlarmSubject};

use super::*;
use crate::tests::well;

/// A report with its age in seconds. Hosts report every 10 s.
type Aged = (Status, u64);

fn changed(host: &str, change: impl FnOnce(&mut Status)) -> Status {
    let mut status = well("edge", host);
    change(&mut status);
    status
}

fn alarm(host: &str, code: AlarmCode) -> Status {
    changed(host, |status| {
        status.alarms.push(format!("{code:?}"));
        status.alarm_codes.push(AlarmStatus { code, subject: AlarmSubject::default(), active_for_ms: None });
    })
}

/// Host a, the coordinator, has died with db.
fn without_a(host: &str) -> Status {
    changed(host, |status| {
        status.view.remove(0);
        status.coordinator = Some("b".to_owned());
        status.hosts[0].state = "fencing".into();
        (status.workloads[0].busy_hosts, status.workloads[0].awaits_fencing_of) =
            (Vec::new(), vec!["a".to_owned()]);
    })
}

fn without_quorum(host: &str, admitted: bool) -> Status {
    changed(host, |status| {
        (status.quorate, status.admitted, status.no_quorum_for_ms) = (false, admitted, Some(2000));
    })
}

#[test]
fn the_worst_part_decides_and_an_old_report_is_never_well() {
    let fine = |host, age| (well("edge", host), age);
    let hangs = changed("b", |status| {
        status.workloads[0].check = Some(CheckStatus { state: "hangs".into(), last_failure: None });
    });
    let attentive = changed("a", |status| status.hosts[1].needs_attention = true);
    let late = changed("c", |status| status.workloads[0].busy_hosts.clear());
    let cases: [(&str, Vec<Aged>, &str, &str); 12] = [
        ("all report", vec![fine("a", 24), fine("b", 0), fine("c", 9)], "All is well", "a"),
        ("all are silent", vec![fine("a", 31), fine("b", 30), fine("c", 99)], "Unknown", "b"),
        (
            "a member is silent",
            vec![fine("a", 1), fine("b", 30), fine("c", 1)],
            "Alarm: b does not report",
            "a",
        ),
        ("a member has never reported", vec![fine("a", 1), fine("b", 1)], "Alarm: c does not report", "a"),
        (
            "an alarm on another host is told once",
            vec![(attentive, 1), (alarm("b", AlarmCode::JournalFailed), 5), fine("c", 1)],
            "Alarm: JournalFailed (b)",
            "a",
        ),
        (
            "an operator wanted it",
            ["a", "b", "c"].map(|host| (alarm(host, AlarmCode::HostDrained), 1)).to_vec(),
            "Planned work",
            "a",
        ),
        (
            "only its own host knows that a service hangs",
            vec![fine("a", 0), (hangs, 5), fine("c", 1)],
            "DOWN: db",
            "a",
        ),
        (
            "a host has not seen the start yet",
            vec![fine("a", 1), fine("b", 2), (late, 9)],
            "All is well",
            "a",
        ),
        (
            "the last word of a dead coordinator",
            vec![fine("a", 3), (without_a("b"), 2), (without_a("c"), 1)],
            "DOWN: db",
            "b",
        ),
        (
            "the last words of two dead hosts",
            vec![fine("a", 4), fine("b", 3), (without_quorum("c", true), 0)],
            "DOWN: quorum",
            "c",
        ),
        (
            "a host that is cut off",
            vec![(without_quorum("a", true), 0), (without_a("b"), 1), (without_a("c"), 1)],
            "DOWN: db",
            "b",
        ),
        (
            "a host that boots",
            vec![(without_quorum("a", false), 0), (without_a("b"), 8), (without_a("c"), 9)],
            "DOWN: db",
            "b",
        ),
    ];
    let now = Instant::now();
    for (case, reports, title, seen_by) in cases {
        let mut cluster = ClusterData::default();
        for (status, age) in reports {
            let (host, mut report) =
                (status.host.clone(), HostReport::new(status, Duration::from_secs(10), now));
            report.age_on_arrival = Duration::from_secs(age);
            cluster.reports.insert(host, report);
        }
        let view = ClusterView::new("edge", &cluster, now);
        assert_eq!(
            (&*view.verdict_title, &*view.deciding_report.unwrap().status().host),
            (title, seen_by),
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

#[test]
fn an_operator_is_asked_to_confirm_only_a_silent_host_that_nothing_else_proves_off() {
    let now = Instant::now();
    for (code, heard_ms, watchdog_ms, expected) in [
        (AlarmCode::FenceFailed, 20_000, None, true),
        (AlarmCode::FenceFailed, 20_000, Some(5000), false),
        (AlarmCode::FenceFailed, 90, None, false),
        (AlarmCode::FencePathFailed, 20_000, None, false),
    ] {
        let mut status = without_a("b");
        (status.hosts[0].heard_ago_ms, status.hosts[0].watchdog_proof_in_ms) = (Some(heard_ms), watchdog_ms);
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
