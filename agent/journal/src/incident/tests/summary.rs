//! Tests the forms in which a summary is presented, and the summary of a site.

use super::*;

fn fenced_journal() -> JournalBuilder {
    with_b_silent().with_proof(240, "b", "power_off", OFF_EVIDENCE).with_running(30, "db")
}

/// Programs that read only the headline still get every fact.
#[test]
fn the_headline_has_the_whole_summary_in_one_line() {
    assert_eq!(
        merged_report(vec![fenced_journal()], "b").headline,
        "b was fenced, and db moved to a; at 14:04:08, b became unreachable from a; at 14:04:10, a \
         (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s; at 14:04:10, b was \
         confirmed off by bmc-b, 240 ms after the decision; at 14:04:10, db was running on a, 1.30 s after b was \
         last reachable"
    );
}

#[test]
fn steps_on_different_days_are_shown_with_their_dates() {
    let mut journal = fenced_journal();
    journal.entries.last_mut().unwrap().time = "2026-12-01T00:00:01.000Z".to_owned();
    let summary = merged_report(vec![journal], "b").summary.to_string();
    assert!(summary.contains("\n  2026-11-30 14:04:10  b was confirmed off"), "{summary}");
    assert!(summary.contains("\n  2026-12-01 00:00:01  db was running"), "{summary}");
}

/// A journal that was copied from elsewhere is untrusted.
#[test]
fn a_record_cannot_add_lines_or_escape_sequences_to_a_summary() {
    let reason = "no quorum\n  14:00:00  \u{1b}[2Jall is well".to_owned();
    let journal = three_host_journal().with_event(60_000, record::SelfFenced { reason });
    let report = merged_report(vec![journal], "a");
    assert_eq!(report.cause, IncidentCause::SelfFenced);
    assert!(!report.headline.contains(char::is_control), "{}", report.headline);
}

#[test]
fn the_summary_of_a_site_merges_the_steps_of_its_hosts() {
    let journal = three_host_journal().with_proof(60_000, "c", "left", "its own word").with_proof(
        2_000,
        "b",
        "left",
        "its own word",
    );
    let names = ClusterNames {
        hosts: ["a", "b", "c"].map(str::to_owned).into(),
        site_by_host: ["b", "c"].map(|host| (host.to_owned(), "south".to_owned())).into(),
        ..ClusterNames::default()
    };
    let report = report_for_site(&merge_journals(vec![journal.entries]), "south", &names).unwrap();
    assert_eq!(
        report.summary.to_string(),
        "an incident affected 2 hosts at site south
  14:04:10  c left the cluster
  14:04:12  b left the cluster
  b left the cluster without being fenced
  c left the cluster without being fenced"
    );
}
