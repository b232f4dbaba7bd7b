//! Checks that an excerpt explains an old incident exactly as the whole journal does.

use std::fs;

use palisade_core::record::{self, AlarmCode, AlarmSubject, WorkloadChangeReason, WorkloadState};
use palisade_testing::TempDir;

use super::*;
use crate::files;
use crate::incident::{IncidentCause, merge_journals};
use crate::testing::{
    JournalBuilder, lose_b, named_incarnation, named_workload, three_host_journal, with_b_silent,
};

const HOUR_MS: u64 = 3_600_000;
/// Enough records to separate two windows.
const GAP: usize = 40;
const SMALL_WINDOW: MarkWindow = MarkWindow { records_before: 10, records_after: 20, tail_records: 0 };

fn with_b_fenced(journal: JournalBuilder) -> JournalBuilder {
    let off = "bmc-b acknowledged the off and then read off";
    journal.with_off_order(5, "b", "bmc-b").with_proof(200, "b", "power_off", off).with_running(900, "db")
}

fn about_b() -> AlarmSubject {
    AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() }
}

fn with_stays_off_alarm(journal: JournalBuilder) -> JournalBuilder {
    let message = "b stays off".to_owned();
    let code = Some(AlarmCode::HostStaysOff);
    journal.with_event(HOUR_MS, record::Alarm { message, code, subject: about_b() })
}

fn with_alarm_cleared(journal: JournalBuilder) -> JournalBuilder {
    let message = "b stays off".to_owned();
    let code = Some(AlarmCode::HostStaysOff);
    journal.with_event(1_000, record::AlarmCleared { message, code, subject: about_b() })
}

fn with_drained_hosts(journal: JournalBuilder, hosts: &[&str]) -> JournalBuilder {
    let drained = hosts.iter().map(|host| (*host).to_owned()).collect();
    let ordered_by = "b".to_owned();
    journal.with_event(
        HOUR_MS,
        record::AdminChange {
            version: 1,
            drained,
            disarmed_remaining_ms: 0,
            ordered_by,
            maintenance: Vec::new(),
            unmanaged: Vec::new(),
        },
    )
}

fn with_db_state(
    journal: JournalBuilder,
    state: WorkloadState,
    reason: WorkloadChangeReason,
) -> JournalBuilder {
    let workload = named_workload("db");
    let detail = String::new();
    let reason = Some(reason);
    journal.with_event(
        HOUR_MS,
        record::Workload {
            workload,
            state,
            detail,
            reason,
            is_live_migration: false,
            last_healthy_ago_ms: None,
        },
    )
}

fn explain(entries: Vec<JournalLine>, name: &str) -> (IncidentCause, String) {
    let records = merge_journals(vec![entries]);
    let names = ClusterNames::default();
    let report = incident::report_for_workload(&records, name, &names);
    let report = report.unwrap_or_else(|| incident::report_for_host(&records, name, &names));
    (report.cause, report.headline)
}

fn excerpt_for(dir: &TempDir, name: Option<&str>) -> JournalExcerpt {
    let newest = dir.path().read_page(None, 3).unwrap();
    let query = ExcerptQuery {
        subject: name,
        cluster_names: &ClusterNames::default(),
        window: SMALL_WINDOW,
        incidents_found: 0,
    };
    extend_excerpt(dir.path(), newest, query).unwrap()
}

/// The search for incidents matches raw JSON text, so this test also fails if a record's serialisation
/// changes.
#[test]
fn each_kind_of_incident_is_found_far_back_in_the_journal() {
    let evacuated =
        WorkloadChangeReason::Evacuated { reason: "its disk has failed".to_owned(), drained: false };
    let agent_restart = record::Started { incarnation: named_incarnation("a"), resumed: true };
    let boot = record::Started { incarnation: named_incarnation("a"), resumed: false };
    let failed = || {
        with_db_state(three_host_journal(), WorkloadState::Failed, WorkloadChangeReason::Failed { count: 1 })
    };
    let outage = || three_host_journal().with_quorum(HOUR_MS, false, &["a"], "1 of 3");
    let cases = [
        ("b", IncidentCause::Fenced, with_stays_off_alarm(with_b_fenced(with_b_silent()))),
        (
            "b",
            IncidentCause::Fenced,
            with_alarm_cleared(with_stays_off_alarm(with_b_fenced(with_b_silent())).with_idle_records(GAP)),
        ),
        (
            "b",
            IncidentCause::Fenced,
            with_stays_off_alarm(with_b_fenced(with_b_silent()))
                .with_idle_records(GAP)
                .with_event(1, agent_restart),
        ),
        (
            "b",
            IncidentCause::Fenced,
            with_b_fenced(lose_b(with_b_silent().with_view(5_000, &["a", "b", "c"]).with_idle_records(GAP))),
        ),
        (
            "b",
            IncidentCause::NotFenced,
            with_b_silent().with_idle_records(GAP).with_view(5_000, &["a", "b", "c"]),
        ),
        (
            "b",
            IncidentCause::Drained,
            with_drained_hosts(
                with_drained_hosts(
                    with_drained_hosts(three_host_journal(), &["b"]).with_idle_records(GAP),
                    &[],
                )
                .with_idle_records(GAP),
                &["c"],
            ),
        ),
        ("a", IncidentCause::NoQuorum, outage().with_quorum(9_000, true, &["a", "c"], "2 of 3")),
        (
            "a",
            IncidentCause::Left,
            three_host_journal().with_event(HOUR_MS, record::Left { reason: "it shuts down".to_owned() }),
        ),
        (
            "a",
            IncidentCause::EndedWithoutRecord,
            three_host_journal().in_incarnation("a222222222222222").with_event(HOUR_MS, boot),
        ),
        (
            "a",
            IncidentCause::Drained,
            with_db_state(three_host_journal(), WorkloadState::Stopping, evacuated),
        ),
        (
            "db",
            IncidentCause::WorkloadFailed,
            with_db_state(
                failed().with_idle_records(GAP),
                WorkloadState::Running,
                WorkloadChangeReason::AlreadyRunning,
            ),
        ),
    ];
    for (index, (name, cause, journal)) in cases.into_iter().enumerate() {
        // The oldest records are always read, so pad the start to keep the incident out of them.
        let journal = JournalBuilder::for_host("a")
            .with_idle_records(GAP)
            .followed_by(journal.with_codes())
            .with_idle_records(GAP);
        let dir = TempDir::new();
        journal.write(dir.path(), 30);
        let expected = explain(journal.entries, name);
        assert_eq!(expected.0, cause, "case {index}: {}", expected.1);
        assert_eq!(explain(excerpt_for(&dir, Some(name)).entries, name), expected, "case {index}");
    }
}

#[test]
fn missing_truncated_or_damaged_files_hide_only_their_own_records() {
    let dir = TempDir::new();
    three_host_journal()
        .with_idle_records(GAP)
        .followed_by(with_b_fenced(with_b_silent()))
        .with_idle_records(120)
        .write(dir.path(), 30);
    let path = |first| dir.path().join(files::file_name(first));
    // The agent deletes the oldest file after the reader has listed it.
    palisade_testing::remove_file(path(1)).unwrap();
    std::os::unix::fs::symlink("deleted", path(1)).unwrap();
    fs::write(path(61), &fs::read(path(61)).unwrap()[..1_000]).unwrap();
    fs::write(path(91), [0, 0xff].repeat(100_000)).unwrap();
    fs::write(path(121), "{\"n\":18446744073709551615,\"event\":{\"kind\":\"dead\",\"b\"}\n").unwrap();
    fs::write(path(901), "{\"n\":901,").unwrap();
    assert_eq!(explain(excerpt_for(&dir, Some("b")).entries, "b").0, IncidentCause::Fenced);
    assert_eq!(
        incident::newest_reports(
            &merge_journals(vec![excerpt_for(&dir, None).entries]),
            &ClusterNames::default(),
            9
        )
        .len(),
        1
    );
    let unknown_name_excerpt = excerpt_for(&dir, Some("nobody"));
    assert!(unknown_name_excerpt.entries.len() < GAP, "{}", unknown_name_excerpt.entries.len());
}
