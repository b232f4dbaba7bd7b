//! Hosts whose clocks were wrong, or were set.

use super::*;

/// The wall clock of these records said something else.
fn at_clock(mut journal: JournalBuilder, day: &str) -> JournalBuilder {
    for entry in &mut journal.entries {
        entry.time = format!("{day}{}", &entry.time[10..]);
    }
    journal
}

fn told_in_order(journals: Vec<JournalBuilder>) -> Vec<(String, u64)> {
    let moments = merge_journals(journals.into_iter().map(|journal| journal.entries).collect());
    moments.into_iter().map(|moment| (moment.line.host, moment.line.number)).collect()
}

/// A host without a battery for its clock boots in 1970 or 2000, and a time service may set the clock later.
#[test]
fn the_records_of_a_host_keep_their_order_whatever_its_clock_said() {
    for day in ["1970-01-01", "2000-01-01", "2026-11-30"] {
        let boot = || {
            JournalBuilder { now_ms: 0, ..JournalBuilder::for_host("a") }
                .in_incarnation(&"2".repeat(16))
                .with_view(5_000, &["a"])
        };
        let mut journal = three_host_journal().with_lost_host(60_000, "b", 1_020, &["a", "c"]);
        let set = boot().with_view(9_000, &["a", "b"]).entries.split_off(1);
        for mut entry in at_clock(boot(), day).entries.into_iter().chain(set) {
            entry.number = journal.entries.len() as u64 + 1;
            journal.entries.push(entry);
        }
        let order: Vec<u64> = told_in_order(vec![journal]).into_iter().map(|(_, n)| n).collect();
        assert_eq!(order, [1, 2, 3, 4, 5], "{day}");
    }
}

#[test]
fn records_of_hosts_whose_clocks_differ_by_a_day_are_told_in_one_order() {
    let joined = |host| {
        JournalBuilder::for_host(host)
            .with_event(0, record::Admitted { electorate: named_incarnations(&["a", "b"]) })
    };
    let (a, b) = (
        joined("a").with_view(1_000, &["a"]),
        joined("b").with_view(500, &["b"]).with_view(1_000, &["a", "b"]),
    );
    let order = ["a1", "b1", "b2", "a2", "b3"].map(|one| (one[..1].to_owned(), one[1..].parse().unwrap()));
    for day in ["2026-11-29", "2026-11-30", "2026-12-01"] {
        assert_eq!(
            told_in_order(vec![
                JournalBuilder { entries: a.entries.clone(), ..three_host_journal() },
                at_clock(JournalBuilder { entries: b.entries.clone(), ..three_host_journal() }, day),
            ]),
            order,
            "{day}"
        );
    }
}
