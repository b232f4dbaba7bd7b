//! Tests which records are grouped into one incident, and from when its times are measured.

use palisade_core::record::{self, AlarmCode};

use super::*;

/// Returns the report of the last incident of `b`, and the reports of all its incidents.
fn incidents(journal: JournalBuilder) -> (IncidentReport, Vec<IncidentReport>) {
    let records = merge_journals(vec![journal.entries]);
    let names = ClusterNames::default();
    let mut all = newest_reports(&records, &names, usize::MAX);
    all.retain(|report| report.host == "b");
    (report_for_host(&records, "b", &names), all)
}

/// Appends records in which `b` is lost, the limit on the number of fences prevents the power-off, and `b`
/// comes back.
fn with_abandoned_fence(journal: JournalBuilder) -> JournalBuilder {
    lose_b(journal)
        .with_device_answer(80, "b", "bmc-b", DeviceCommand::Read, "reads on")
        .with_withheld(0, "cutting the power of b", "the fence budget is spent and bmc-b reads on")
        .with_view(1_100, &["a", "b", "c"])
        .with_withheld(1, "the fence of b goes no further", "it is back in the view")
}

fn with_b_fenced(journal: JournalBuilder) -> JournalBuilder {
    lose_b(journal)
        .with_off_order(30, "b", "bmc-b")
        .with_proof(600, "b", "power_off", OFF_EVIDENCE)
        .with_running(40, "db")
}

#[test]
fn an_abandoned_fence_and_a_later_one_are_two_incidents() {
    let eleven_minutes_ms = 660_000;
    let wait = |journal: JournalBuilder| journal.with_quorum(eleven_minutes_ms, true, &["a", "c"], "2 of 3");
    let mismatch_alarm = "b runs with another configuration: reload it there or here";
    for journal in [
        with_b_fenced(wait(with_abandoned_fence(three_host_journal()))),
        // An alarm about the host does not keep the first incident open either.
        with_b_fenced(wait(with_abandoned_fence(three_host_journal()).with_alarm(20_000, mismatch_alarm))),
    ] {
        for journal in [journal.entries.clone(), journal.with_codes().entries] {
            let (last, all) = incidents(JournalBuilder { entries: journal, ..three_host_journal() });
            let causes: Vec<IncidentCause> = all.iter().map(|report| report.cause).collect();
            assert_eq!(causes, [IncidentCause::NotFenced, IncidentCause::Fenced]);
            assert!(
                all[0].headline.starts_with("b was NOT fenced: the host is reachable again"),
                "{}",
                all[0].headline
            );
            assert_step(&last, "b was confirmed off by bmc-b, 630 ms after the decision");
            assert_step(&last, "db was running on a, 1.70 s after b was last reachable");
            assert!(last.actions_not_taken.is_empty(), "{:?}", last.actions_not_taken);
        }
    }
}

#[test]
fn a_pulled_cable_and_a_crash_in_the_same_minute_are_two_incidents() {
    let pulled = three_host_journal()
        .with_lost_host(60_000, "b", 1_020, &["a", "c"])
        .with_view(4_000, &["a", "b", "c"]);
    let (last, all) = incidents(pulled.with_lost_host(20_000, "b", 1_100, &["a", "c"]));
    assert_eq!(
        all.iter().map(|report| report.cause).collect::<Vec<_>>(),
        [IncidentCause::NotFenced, IncidentCause::Lost]
    );
    assert_eq!(last.timeline.iter().map(|step| step.since_start_ms).collect::<Vec<_>>(), [0, 1_100]);
}

#[test]
fn a_partition_is_an_incident_only_for_hosts_without_a_quorum() {
    for (a_is_quorate, expected) in [(true, vec!["b"]), (false, vec!["a", "b"])] {
        let a = three_host_journal().with_lost_host(60_000, "b", 1_020, &["a", "c"]).with_quorum(
            10,
            a_is_quorate,
            &["a"],
            "2 of 3",
        );
        let b = JournalBuilder::for_host("b").with_lost_host(60_050, "a", 1_020, &["b"]).with_quorum(
            0,
            false,
            &["b"],
            "1 of 3",
        );
        let all =
            newest_reports(&merge_journals(vec![a.entries, b.entries]), &ClusterNames::default(), usize::MAX);
        let hosts: BTreeSet<&str> = all.iter().map(|report| report.host.as_str()).collect();
        assert_eq!(Vec::from_iter(hosts), expected);
    }
}

#[test]
fn a_quorum_outage_is_not_blamed_for_another_hosts_failover() {
    let all = ["a", "b", "c"];
    let a = three_host_journal().with_lost_host(60_000, "b", 1_020, &["a"]).with_quorum(
        0,
        false,
        &["a"],
        "1 of 3",
    );
    let a = a.with_view(20_000, &all).with_quorum(0, true, &all, "3 of 3");
    let c = JournalBuilder::for_host("c").with_running(100_000, "db");
    let report = report_for_host(&merge_journals(vec![a.entries, c.entries]), "a", &ClusterNames::default());
    assert_eq!((report.cause, report.new_host_by_workload), (IncidentCause::NoQuorum, [].into()));
}

#[test]
fn operator_actions_after_a_failover_are_not_part_of_it() {
    let restarts = |journal: JournalBuilder, name: &str| {
        let stopping = record::Workload {
            workload: named_workload(name),
            state: WorkloadState::Stopping,
            detail: String::new(),
            reason: Some(record::WorkloadChangeReason::Stopped),
            is_live_migration: false,
            last_healthy_ago_ms: None,
        };
        journal
            .with_event(9_000, stopping)
            .with_workload_state(50, name, WorkloadState::Stopped, "")
            .with_running(2_000, name)
    };
    let failover = || with_b_fenced(three_host_journal().with_running(0, "files"));
    let (failover_only, _) = incidents(failover());
    let (last, _) = incidents(restarts(restarts(failover(), "files"), "db"));
    assert_eq!(last.new_host_by_workload, [("db".to_owned(), Some("a".to_owned()))].into());
    assert_eq!((last.headline, last.record_indices), (failover_only.headline, failover_only.record_indices));
}

/// An operator tries twice to fence the host, with no automatic retry. The device confirms neither attempt.
#[test]
fn a_failed_fence_without_a_retry_ends_the_incident() {
    let with_failed_manual_fence = |journal: JournalBuilder, after_ms| {
        let device_answers = "bmc-b: no answer within 4000 ms".to_owned();
        let victim = named_incarnation("b");
        let reason = device_answers.clone();
        journal.with_fence_decision(after_ms, "b", "operator root: smoke").with_event(
            4_000,
            record::FenceFailed { victim, reason, retry_in_ms: 0, reason_code: None, device_answers },
        )
    };
    let (_, all) = incidents(with_failed_manual_fence(
        with_failed_manual_fence(JournalBuilder::for_host("a"), 0),
        3_600_000,
    ));
    assert_eq!(all.len(), 2);
}

#[test]
fn times_are_measured_from_the_loss_and_not_from_an_earlier_alarm() {
    let mismatch_alarm = "b runs with another configuration: reload it there or here";
    let journal = three_host_journal()
        .with_alarm(9_000, mismatch_alarm)
        .with_running(500, "web")
        .with_proof(31_000, "b", "left", "its own word")
        .with_lost_host(0, "b", 0, &["a", "c"])
        .with_running(90, "db");
    let report = assert_summary(
        journal,
        "b",
        IncidentCause::Left,
        "\
b left the cluster without being fenced, and db moved to a
  14:03:50  b left the cluster
  14:03:50  db was running on a, 90 ms after b left",
    );
    let last = report.timeline.last().unwrap();
    assert_eq!((last.since_start_ms, last.text.as_str()), (90, "db is running"));
    assert!(report.timeline.iter().any(|step| step.text == format!("before that, ALARM: {mismatch_alarm}")));
}

#[test]
fn an_alarm_from_before_the_incident_can_explain_it() {
    let clone = "another machine speaks under the name of b: check for a cloned host";
    let report = merged_report(vec![lose_b(three_host_journal().with_alarm(100, clone))], "b");
    assert_step(&report, &format!("alarm: {clone}"));
}

#[test]
fn only_workloads_of_the_lost_host_are_reported_as_moved() {
    let placed = |workload: &str, host: &str| {
        Event::Placed(record::Placed {
            workload: NamedWorkload { id: WorkloadId(2), name: workload.to_owned() },
            host: named_incarnation(host),
            reason: String::new(),
        })
    };
    let journal = three_host_journal().with_event(0, placed("db", "b")).with_event(0, placed("web", "c"));
    let journal = journal.with_event(
        0,
        record::Desired { version: 1, stopped: vec![named_workload("idle")], ordered_by: String::new() },
    );
    let found = "found running by a new agent process";
    let journal = lose_b(journal)
        .with_proof(240, "b", "power_off", OFF_EVIDENCE)
        .with_workload_state(5, "log", WorkloadState::Running, found)
        .with_running(30, "web")
        .with_running(10, "db")
        .with_running(10, "idle")
        .with_event(10, record::Configuration { outcome: String::new() })
        .with_running(10, "added");
    let report = merged_report(vec![journal], "b");
    assert_eq!(report.summary.result, "b was fenced, and db moved to a");
    assert_step(&report, "db was running on a, 1.31 s after b was last reachable");
}

#[test]
fn the_end_of_a_quarantine_is_reported_even_long_after_the_incident() {
    let quarantined = || {
        let reason = "it is quarantined: it was fenced too often";
        with_b_silent().with_proof(240, "b", "power_off", OFF_EVIDENCE).with_withheld(
            0,
            "giving b its power back",
            reason,
        )
    };
    let report = merged_report(vec![quarantined()], "b");
    assert_step(&report, "b was quarantined after too many fences");
    assert_eq!(report.summary.notes, ["b stays powered off until you run `palisade unfence b`"]);
    let ended = quarantined().with_operator_order(900_000, "unfence b (new memory)", "b may return");
    let headline = merged_report(vec![ended], "b").headline;
    assert!(headline.ends_with("; at 14:19:10, operator root let b return"), "{headline}");
}

#[test]
fn a_record_number_selects_the_incident_of_the_right_incarnation() {
    let mut journal = with_b_silent().with_proof(9, "b", "power_off", OFF_EVIDENCE);
    let first = journal.entries.len() as u64;
    let second_incarnation = NamedIncarnation { host: "b".to_owned(), life: "2".repeat(16) };
    journal = journal
        .with_event(
            9_000,
            record::Electorate {
                joined: vec![second_incarnation.clone()],
                removed: Vec::new(),
                member_count: 3,
            },
        )
        .with_view(0, &["a", "b", "c"]);
    let lost = vec![LostHost { incarnation: second_incarnation.clone(), silent_ms: 1_020 }];
    let victim = second_incarnation.clone();
    let reason_text = "not heard for 1030 ms".to_owned();
    let proof = "power_off".to_owned();
    let evidence = OFF_EVIDENCE.to_owned();
    journal = journal
        .with_event(9_000, record::View { view: named_incarnations(&["a", "c"]), lost })
        .with_event(0, record::FenceDecided { victim, reason_text, reason: None })
        .with_event(9, record::Dead { victim: second_incarnation, proof_kind: proof, evidence, basis: None });
    let last = journal.entries.len() as u64;
    let records = merge_journals(vec![journal.entries]);
    let names = ClusterNames::default();
    assert_eq!(newest_reports(&records, &names, usize::MAX).len(), 2);
    let report_for = |number| report_for_record(&records, number, None, &names).unwrap();
    assert_eq!(report_for(first).incarnation.as_deref(), Some("b111111111111111"));
    assert_eq!(report_for(last).incarnation, Some("2".repeat(16)));
    assert_eq!(report_for_host(&records, "b", &names).incarnation, Some("2".repeat(16)));
    assert!(report_for_record(&records, last + 1, None, &names).is_none());
    assert!(report_for_record(&records, first, Some("q"), &names).is_none());
}

/// The grouping and the cause depend only on codes, so the sentences in records are free to change.
#[test]
fn rewording_records_does_not_change_the_analysis() {
    let journals: [fn() -> JournalBuilder; 9] = [
        || with_b_fenced(with_abandoned_fence(three_host_journal())),
        || with_b_silent().with_proof(9, "b", "power_off", &format!("{OFF_EVIDENCE} (it was off before)")),
        || with_b_silent().with_proof(9, "b", "left", "its own word"),
        || with_b_silent().with_proof(9, "b", "operator", "operator root states: burnt"),
        || with_b_silent().with_withheld(0, "sending off to bmc-b (level 1)", "fencing is in shadow mode: x"),
        || three_host_journal().with_operator_order(5_000, "fence b (typo)", "refused: it is not counted"),
        || {
            three_host_journal().with_operator_order(
                5_000,
                "confirm that b is dead (x)",
                "b is taken for dead by your word",
            )
        },
        || three_host_journal().with_alarm(5_000, "b is quarantined: fenced 3 times within 600 s"),
        || {
            three_host_journal().with_workload_state(
                5_000,
                "db",
                WorkloadState::Stopping,
                "this host gives it away: x",
            )
        },
    ];
    for (index, journal) in journals.iter().enumerate() {
        let mut reworded = journal().with_codes();
        for entry in &mut reworded.entries {
            for (name, field) in entry.event.as_object_mut().unwrap() {
                let sentence_fields =
                    ["because", "answer", "evidence", "what", "why", "asked", "outcome", "detail", "needed"];
                if sentence_fields.contains(&name.as_str()) {
                    *field = "other words".into();
                }
            }
        }
        for host in ["a", "b"] {
            let original = merged_report(vec![journal()], host);
            let reworded_report = merged_report(
                vec![JournalBuilder { entries: reworded.entries.clone(), ..three_host_journal() }],
                host,
            );
            let steps = |report: &IncidentReport| {
                report.timeline.iter().map(|step| (step.since_start_ms, step.importance)).collect::<Vec<_>>()
            };
            assert_eq!(
                (original.cause, original.record_indices.clone()),
                (reworded_report.cause, reworded_report.record_indices.clone()),
                "{index} {host}: {}",
                reworded_report.headline
            );
            assert_eq!(steps(&original), steps(&reworded_report), "{index} {host}");
        }
    }
}

#[test]
fn an_alarm_is_recognised_by_its_code() {
    let subject = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
    let code = Some(AlarmCode::HostInMaintenance);
    let message = "x".to_owned();
    let journal = three_host_journal().with_event(100, record::Alarm { message, code, subject }).with_proof(
        300_000,
        "b",
        "left",
        "its own word",
    );
    assert_summary(
        journal,
        "b",
        IncidentCause::Left,
        "\
b left the cluster without being fenced
  14:08:10  b left the cluster (an operator has put this host into maintenance)",
    );
}

/// A leaving host evacuates its workloads one by one, and announces that it has left only when the last one
/// has stopped.
#[test]
fn a_workload_evacuated_before_its_host_left_counts_as_moved() {
    let placed = |host: &str| {
        Event::Placed(record::Placed {
            workload: named_workload("db"),
            host: named_incarnation(host),
            reason: String::new(),
        })
    };
    let journal = three_host_journal().with_event(0, placed("b")).with_event(100_000, placed("a"));
    let journal = journal
        .with_proof(9_000, "b", "left", "its own word")
        .with_lost_host(0, "b", 0, &["a", "c"])
        .with_running(50, "db");
    let report = merged_report(vec![journal], "b");
    assert_eq!(report.summary.result, "b left the cluster without being fenced, and db moved to a");
    assert_step(&report, "db was running on a, 50 ms after b left");
}

#[test]
fn a_peer_lost_only_by_the_fenced_host_gets_no_incident() {
    let hosts = |journal_of_a: JournalBuilder| {
        let journal_of_b = JournalBuilder::for_host("b").with_view(0, &["a", "b", "c"]).with_lost_host(
            60_005,
            "a",
            1_020,
            &["b"],
        );
        let all = newest_reports(
            &merge_journals(vec![journal_of_a.entries, journal_of_b.entries]),
            &ClusterNames::default(),
            usize::MAX,
        );
        all.into_iter().map(|report| report.host).collect::<Vec<_>>()
    };
    assert_eq!(hosts(with_b_fenced(three_host_journal())), ["b"]);
    assert_eq!(hosts(three_host_journal()), ["a"]);
}
