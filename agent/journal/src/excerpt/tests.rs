//! Incidents that lie far before the newest records are told as if the whole journal had been read.

use std::fs;

use palisade_core::record::{self, AlarmCode, AlarmSubject, WorkloadChangeReason, WorkloadState};
use palisade_testing::TempDir;

use super::*;
use crate::files;
use crate::incident::{Cause, merge};
use crate::testing::{Journal, lost_b, silent_b, three, what, who};

const HOUR_MS: u64 = 3_600_000;
/// Enough records to separate two windows.
const GAP: usize = 40;
const SMALL: Window = Window { before: 10, after: 20, newest: 0 };

fn fenced(journal: Journal) -> Journal {
    let off = "bmc-b acknowledged the off and then read off";
    journal.orders(5, "b", "bmc-b").proves(200, "b", "power_off", off).runs(900, "db")
}

fn about_b() -> AlarmSubject {
    AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() }
}

fn stays_off(journal: Journal) -> Journal {
    let (what, code) = ("b stays off".to_owned(), Some(AlarmCode::HostStaysOff));
    journal.says(HOUR_MS, record::Alarm { message: what, code, subject: about_b() })
}

fn is_on_again(journal: Journal) -> Journal {
    let (what, code) = ("b stays off".to_owned(), Some(AlarmCode::HostStaysOff));
    journal.says(1_000, record::AlarmCleared { message: what, code, subject: about_b() })
}

fn drains(journal: Journal, hosts: &[&str]) -> Journal {
    let (drained, by) = (hosts.iter().map(|host| (*host).to_owned()).collect(), "b".to_owned());
    journal.says(
        HOUR_MS,
        record::AdminChange {
            version: 1,
            drained,
            disarmed_remaining_ms: 0,
            ordered_by: by,
            maintenance: Vec::new(),
            unmanaged: Vec::new(),
        },
    )
}

fn db(journal: Journal, state: WorkloadState, reason: WorkloadChangeReason) -> Journal {
    let (workload, detail, reason) = (what("db"), String::new(), Some(reason));
    journal.says(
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

fn told(entries: Vec<Line>, name: &str) -> (Cause, String) {
    let (moments, names) = (merge(vec![entries]), Names::default());
    let account = incident::of_workload(&moments, name, &names);
    let account = account.unwrap_or_else(|| incident::of_host(&moments, name, &names));
    (account.cause, account.headline)
}

fn found(dir: &TempDir, name: Option<&str>) -> Story {
    let newest = dir.path().page(None, 3).unwrap();
    let question = Question { name, names: &Names::default(), window: SMALL, incidents: 0 };
    answer(dir.path(), newest, question).unwrap()
}

/// The search compares bytes, so this test also fails if a record changes its JSON.
#[test]
fn each_kind_of_incident_is_found_behind_later_records() {
    let given_away =
        WorkloadChangeReason::Evacuated { reason: "its disk has failed".to_owned(), drained: false };
    let restarts = record::Started { incarnation: who("a"), resumed: true };
    let boots = record::Started { incarnation: who("a"), resumed: false };
    let failed = || db(three(), WorkloadState::Failed, WorkloadChangeReason::Failed { count: 1 });
    let outage = || three().stands(HOUR_MS, false, &["a"], "1 of 3");
    let cases = [
        ("b", Cause::Fenced, stays_off(fenced(silent_b()))),
        ("b", Cause::Fenced, is_on_again(stays_off(fenced(silent_b())).idles(GAP))),
        ("b", Cause::Fenced, stays_off(fenced(silent_b())).idles(GAP).says(1, restarts)),
        ("b", Cause::Fenced, fenced(lost_b(silent_b().views(5_000, &["a", "b", "c"]).idles(GAP)))),
        ("b", Cause::NotFenced, silent_b().idles(GAP).views(5_000, &["a", "b", "c"])),
        ("b", Cause::Drained, drains(drains(drains(three(), &["b"]).idles(GAP), &[]).idles(GAP), &["c"])),
        ("a", Cause::NoQuorum, outage().stands(9_000, true, &["a", "c"], "2 of 3")),
        ("a", Cause::Left, three().says(HOUR_MS, record::Left { reason: "it shuts down".to_owned() })),
        ("a", Cause::EndedUnsaid, three().in_life("a222222222222222").says(HOUR_MS, boots)),
        ("a", Cause::Drained, db(three(), WorkloadState::Stopping, given_away)),
        (
            "db",
            Cause::WorkloadFailed,
            db(failed().idles(GAP), WorkloadState::Running, WorkloadChangeReason::AlreadyRunning),
        ),
    ];
    for (at, (name, cause, journal)) in cases.into_iter().enumerate() {
        // The oldest records are read in any case.
        let journal = Journal::of("a").idles(GAP).then(journal.typed()).idles(GAP);
        let dir = TempDir::new();
        journal.write(dir.path(), 30);
        let whole = told(journal.entries, name);
        assert_eq!(whole.0, cause, "case {at}: {}", whole.1);
        assert_eq!(told(found(&dir, Some(name)).entries, name), whole, "case {at}");
    }
}

#[test]
fn files_that_are_gone_cut_or_damaged_hide_only_their_own_records() {
    let dir = TempDir::new();
    three().idles(GAP).then(fenced(silent_b())).idles(120).write(dir.path(), 30);
    let path = |first| dir.path().join(files::name(first));
    // The agent deletes the oldest file after the reader has listed it.
    palisade_testing::remove_file(path(1)).unwrap();
    std::os::unix::fs::symlink("deleted", path(1)).unwrap();
    fs::write(path(61), &fs::read(path(61)).unwrap()[..1_000]).unwrap();
    fs::write(path(91), [0, 0xff].repeat(100_000)).unwrap();
    fs::write(path(121), "{\"n\":18446744073709551615,\"event\":{\"kind\":\"dead\",\"b\"}\n").unwrap();
    fs::write(path(901), "{\"n\":901,").unwrap();
    assert_eq!(told(found(&dir, Some("b")).entries, "b").0, Cause::Fenced);
    assert_eq!(incident::newest(&merge(vec![found(&dir, None).entries]), &Names::default(), 9).len(), 1);
    let nothing = found(&dir, Some("nobody"));
    assert!(nothing.entries.len() < GAP, "{}", nothing.entries.len());
}
