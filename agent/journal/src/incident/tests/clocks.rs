//! Tests the order of records when the hosts' clocks were wrong, or were set.

use super::*;

/// Replaces the date in the wall-clock time of every record.
fn with_date(mut journal: JournalBuilder, day: &str) -> JournalBuilder {
    for entry in &mut journal.entries {
        entry.time = format!("{day}{}", &entry.time[10..]);
    }
    journal
}

fn merged_order(journals: Vec<JournalBuilder>) -> Vec<(String, u64)> {
    let records = merge_journals(journals.into_iter().map(|journal| journal.entries).collect());
    records.into_iter().map(|record| (record.line.host, record.line.number)).collect()
}

/// A host without a clock battery boots in 1970 or 2000, and NTP may correct the clock later.
#[test]
fn the_records_of_a_host_keep_their_order_despite_a_wrong_clock() {
    for day in ["1970-01-01", "2000-01-01", "2026-11-30"] {
        let boot = || {
            JournalBuilder { now_ms: 0, ..JournalBuilder::for_host("a") }
                .in_incarnation(&"2".repeat(16))
                .with_view(5_000, &["a"])
        };
        let mut journal = three_host_journal().with_lost_host(60_000, "b", 1_020, &["a", "c"]);
        let corrected = boot().with_view(9_000, &["a", "b"]).entries.split_off(1);
        for mut entry in with_date(boot(), day).entries.into_iter().chain(corrected) {
            entry.number = journal.entries.len() as u64 + 1;
            journal.entries.push(entry);
        }
        let order: Vec<u64> = merged_order(vec![journal]).into_iter().map(|(_, number)| number).collect();
        assert_eq!(order, [1, 2, 3, 4, 5], "{day}");
    }
}

#[test]
fn records_are_interleaved_correctly_when_clocks_differ_by_a_day() {
    let joined = |host| {
        JournalBuilder::for_host(host)
            .with_event(0, record::Admitted { electorate: named_incarnations(&["a", "b"]) })
    };
    let a = joined("a").with_view(1_000, &["a"]);
    let b = joined("b").with_view(500, &["b"]).with_view(1_000, &["a", "b"]);
    let order =
        ["a1", "b1", "b2", "a2", "b3"].map(|label| (label[..1].to_owned(), label[1..].parse().unwrap()));
    for day in ["2026-11-29", "2026-11-30", "2026-12-01"] {
        assert_eq!(
            merged_order(vec![
                JournalBuilder { entries: a.entries.clone(), ..three_host_journal() },
                with_date(JournalBuilder { entries: b.entries.clone(), ..three_host_journal() }, day),
            ]),
            order,
            "{day}"
        );
    }
}
