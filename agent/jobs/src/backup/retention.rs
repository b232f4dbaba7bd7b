//! Decides which backups `keep` no longer wants, for every tool. The rules are restic's, in UTC. It reads no
//! clock and deletes nothing.
//!
//! Never outdated: a backup that is not this cluster's, the newest complete one, the newest proven one, one
//! that an operator counts on (`retention_hold`), and any backup after a shrink.

use std::collections::BTreeSet;
use std::time::SystemTime;

use palisade_config::Retention;

use super::ledger::BackupSeries;
use super::{BackupSnapshot, SnapshotOwner};
use crate::time;

const DAY_S: u64 = 24 * 3600;

/// SAFE-14: backups of this cluster that `keep` no longer wants. A tool deletes nothing else.
pub(crate) struct OutdatedSnapshots(Vec<BackupSnapshot>);

impl OutdatedSnapshots {
    /// Leaves out the backups with these ids, and their chains.
    pub(super) fn exclude(&mut self, ids: &[String]) {
        let needed = self.0.iter().filter(|one| ids.contains(&one.id));
        let chains: BTreeSet<String> = needed.map(|one| chain_id(one).to_owned()).collect();
        self.0.retain(|one| !chains.contains(chain_id(one)));
    }
}

impl std::ops::Deref for OutdatedSnapshots {
    type Target = [BackupSnapshot];

    fn deref(&self) -> &[BackupSnapshot] {
        &self.0
    }
}

/// The backups of one repository to delete, the oldest first. A chain goes only when none of its backups is
/// wanted.
pub(super) fn find_outdated(
    snapshots: &[BackupSnapshot],
    keep: &Retention,
    series: &BackupSeries,
    now: SystemTime,
) -> OutdatedSnapshots {
    let (mut own, others): (Vec<_>, Vec<_>) =
        snapshots.iter().partition(|one| one.owner == SnapshotOwner::Own);
    own.sort_by_key(|one| one.time);
    // With a wrong clock, the order of the backups is not known.
    if series.sizes.deletion_hold_reason().is_some() || own.iter().any(|one| one.age_at(now).is_none()) {
        return OutdatedSnapshots(Vec::new());
    }
    let newest = |is_wanted: fn(&BackupSnapshot) -> bool| own.iter().rfind(|one| is_wanted(one)).copied();
    // An earlier backup has a later time if the clock of its host was ahead.
    let is_last_made = |one: &&BackupSnapshot| {
        let last = series.repositories.get(&one.repository).and_then(|stored| stored.last_backup_and_run_ms);
        last.is_some_and(|(time_ms, _)| time_ms == one.time_ms())
    };
    let last_made = own.iter().copied().rfind(is_last_made);
    let last_passed = own.iter().copied().rfind(|one| {
        series
            .repositories
            .get(&one.repository)
            .is_some_and(|stored| stored.last_restore_tested_ms == Some(one.time_ms()))
    });
    let guarded = [
        last_made,
        last_passed,
        newest(BackupSnapshot::is_complete_and_unshrunk),
        newest(|one| one.complete),
        newest(|one| one.restore_tested),
    ];
    let by_rules = keep.counts.iter().flat_map(|(rule, count)| kept_by(rule, *count as usize, &own));
    let held = own.iter().copied().filter(|one| one.pin_note.is_some() || one.kept_until(now).is_some());
    let wanted: BTreeSet<&str> =
        by_rules.chain(guarded.into_iter().flatten()).chain(held).chain(others).map(chain_id).collect();
    OutdatedSnapshots(own.into_iter().filter(|one| !wanted.contains(chain_id(one))).cloned().collect())
}

/// The last good backup of each of the last `count` periods that have one. A period in between keeps its last
/// flawed backup, and does not count.
fn kept_by<'a>(rule: &str, count: usize, own: &[&'a BackupSnapshot]) -> Vec<&'a BackupSnapshot> {
    let with_good: BTreeSet<String> =
        own.iter().filter(|one| one.is_complete_and_unshrunk()).map(|one| period(rule, one)).collect();
    let (mut kept, mut periods, mut counted) = (Vec::new(), BTreeSet::new(), 0);
    for one in own.iter().rev() {
        let period = period(rule, one);
        if counted < count
            && (one.is_complete_and_unshrunk() || !with_good.contains(&period))
            && periods.insert(period)
        {
            counted += usize::from(one.is_complete_and_unshrunk());
            kept.push(*one);
        }
    }
    kept
}

/// A chain is named by its full backup.
fn chain_id(snapshot: &BackupSnapshot) -> &str {
    snapshot.chain.as_ref().unwrap_or(&snapshot.id)
}

/// Names the hour, day, week, month or year of a backup.
fn period(rule: &str, snapshot: &BackupSnapshot) -> String {
    let begin = |example: &str| time::format_utc(snapshot.time).chars().take(example.len()).collect();
    match rule {
        "hourly" => begin("2026-12-24T15"),
        "daily" => begin("2026-12-24"),
        // A week begins on Monday, and 1970 began on a Thursday.
        "weekly" => ((time::unix_seconds(snapshot.time) / DAY_S + 3) / 7).to_string(),
        "monthly" => begin("2026-12"),
        "yearly" => begin("2026"),
        _ => snapshot.id.clone(),
    }
}

#[cfg(test)]
mod tests;
