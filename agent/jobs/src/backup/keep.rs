//! Which backups `keep` no longer wants, for the tools that cannot decide it themselves. The rules are restic's, in UTC.

use std::collections::BTreeSet;

use palisade_core::config::Keep;

use super::Snapshot;
use crate::time;

const DAY_S: u64 = 24 * 3600;

/// The backups to delete, the oldest first. A chain is named by its full backup, and goes only when none of its backups is wanted.
pub(super) fn outdated(snapshots: &[Snapshot], keep: &Keep) -> Vec<String> {
    let name = |snapshot: &Snapshot| snapshot.chain.clone().unwrap_or_else(|| snapshot.id.clone());
    let mut seen = BTreeSet::new();
    for (rule, count) in keep.counts {
        let mut periods = BTreeSet::new();
        for snapshot in snapshots.iter().rev() {
            if periods.len() < count as usize && periods.insert(period(rule, snapshot)) {
                seen.insert(name(snapshot));
            }
        }
    }
    snapshots.iter().map(name).filter(|name| seen.insert(name.clone())).collect()
}

/// Names the hour, day, week, month or year of a backup.
fn period(rule: &str, snapshot: &Snapshot) -> String {
    let begin = |example: &str| time::shown(snapshot.time).chars().take(example.len()).collect();
    match rule {
        "hourly" => begin("2026-12-24T15"),
        "daily" => begin("2026-12-24"),
        // A week begins on Monday, and 1970 began on a Thursday.
        "weekly" => ((time::seconds(snapshot.time) / DAY_S + 3) / 7).to_string(),
        "monthly" => begin("2026-12"),
        "yearly" => begin("2026"),
        _ => snapshot.id.clone(),
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::config::Cluster;

    use super::*;

    #[test]
    fn the_last_backup_of_each_period_stays_with_its_chain() {
        // 2026-12-20 is a Sunday, and the clocks of Europe went back at 2026-10-25T01:00Z.
        let times = [
            ("a", "2025-12-31T23:59Z"),
            ("b", "2026-10-25T02:30+02:00"),
            ("c", "2026-10-25T02:30+01:00"),
            ("d", "2026-12-20T23:00Z"),
            ("e", "2026-12-21T08:00Z"),
            ("f", "2026-12-22T08:00Z"),
            ("g", "2026-12-22T08:30Z"),
        ];
        for (rule, chains, expected) in [
            ("last = 2", "", "abcde"),
            ("hourly = 5", "", "af"),
            ("daily = 2", "", "abcdf"),
            ("weekly = 2", "", "abcef"),
            ("monthly = 2", "", "abdef"),
            ("yearly = 7, last = 1", "", "bcdef"),
            ("last = 1", "abbddff", "abd"),
            ("daily = 2", "abbddff", "ab"),
        ] {
            let text = format!(
                "[cluster]\nname = \"t\"\nkeys = [{{ id = 1, file = \"/k\" }}]\n\
                 [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.1:1\"]\n\
                 [[backup]]\nname = \"x\"\ncluster = true\nkeep = {{ {rule} }}\nrestic = {{ repository = \"/r\", password = {{ file = \"/p\" }} }}\n"
            );
            let backup = Cluster::parse(&text, "t").unwrap().backups.remove(0);
            let snapshot = |(at, (id, time)): (usize, (&str, &str))| Snapshot {
                chain: chains.get(at..=at).map(str::to_owned),
                ..Snapshot::new(
                    id.to_owned(),
                    time::parse(time).unwrap(),
                    Vec::new(),
                    &backup.repositories[0],
                )
            };
            let snapshots: Vec<Snapshot> = times.into_iter().enumerate().map(snapshot).collect();
            assert_eq!(outdated(&snapshots, &backup.keep.unwrap()).concat(), expected, "{rule} {chains}");
        }
    }
}
