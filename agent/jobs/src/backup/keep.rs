//! Which backups `keep` no longer wants, for the tools that cannot decide it themselves. The rules are restic's, in UTC.

use std::collections::BTreeSet;

use palisade_core::config::Keep;

use super::Snapshot;
use crate::time;

const DAY_S: u64 = 24 * 3600;

/// The backups to delete, the oldest first. A chain is named by its full backup, and goes only when none of its backups is wanted.
pub(super) fn outdated(snapshots: &[Snapshot], keep: &Keep) -> Vec<Snapshot> {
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
    snapshots.iter().filter(|one| !seen.contains(&name(one))).cloned().collect()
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
