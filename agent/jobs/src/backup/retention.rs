//! Backup retention: selects the backups that the `keep` policy no longer needs.
//!
//! The policy is modelled on restic's `--keep-last`, `--keep-daily` and so on, with periods in UTC, and is
//! the same for every backup tool. A few backups are protected whatever the policy says, so that a run of bad
//! backups cannot push out the last usable one. A full backup and the backups that depend on it form a
//! *chain*, which is kept or deleted as a whole.
//!
//! This module only selects. [`super::expire`] does the deleting.

use std::collections::BTreeSet;
use std::time::SystemTime;

use palisade_config::Retention;

use super::ledger::BackupSeries;
use super::{BackupSnapshot, SnapshotOwner};
use crate::time;

const SECONDS_PER_DAY: u64 = 24 * 3600;

/// Backups of this cluster that may be deleted, oldest first.
///
/// SAFE-14: the backup tools take this type for deletion, and only [`find_outdated`] can construct it.
pub(crate) struct OutdatedSnapshots(Vec<BackupSnapshot>);

impl OutdatedSnapshots {
    /// Takes the given backups off the list, together with the rest of their chains.
    pub(super) fn exclude(&mut self, ids: &[String]) {
        let needed = self.0.iter().filter(|snapshot| ids.contains(&snapshot.id));
        let needed_chains: BTreeSet<String> = needed.map(|snapshot| chain_id(snapshot).to_owned()).collect();
        self.0.retain(|snapshot| !needed_chains.contains(chain_id(snapshot)));
    }
}

impl std::ops::Deref for OutdatedSnapshots {
    type Target = [BackupSnapshot];

    fn deref(&self) -> &[BackupSnapshot] {
        &self.0
    }
}

/// Applies `policy` to the snapshots of one repository. `series` is the cluster's own record of them.
pub(super) fn find_outdated(
    snapshots: &[BackupSnapshot],
    policy: &Retention,
    series: &BackupSeries,
    now: SystemTime,
) -> OutdatedSnapshots {
    let (mut own, foreign): (Vec<_>, Vec<_>) =
        snapshots.iter().partition(|snapshot| snapshot.owner == SnapshotOwner::Own);
    own.sort_by_key(|snapshot| snapshot.time);

    // A backup that has shrunk sharply may be missing data that only the older ones still have. Nothing
    // expires until an operator accepts the new size.
    let has_unaccepted_shrink = series.sizes.deletion_hold_reason().is_some();
    // A backup from the future means that some clock is wrong, so the order cannot be trusted.
    let has_future_backup = own.iter().any(|snapshot| snapshot.age_at(now).is_none());
    if has_unaccepted_shrink || has_future_backup {
        return OutdatedSnapshots(Vec::new());
    }

    let mut kept = foreign;
    kept.extend(protected_snapshots(&own, series, now));
    for (rule, count) in policy.counts {
        kept.extend(kept_by_rule(&own, rule, count as usize));
    }

    let kept_chains: BTreeSet<&str> = kept.into_iter().map(chain_id).collect();
    own.retain(|snapshot| !kept_chains.contains(chain_id(snapshot)));
    OutdatedSnapshots(own.into_iter().cloned().collect())
}

/// Returns the snapshots that are kept regardless of the policy. `snapshots` must be sorted oldest first.
fn protected_snapshots<'a>(
    snapshots: &[&'a BackupSnapshot],
    series: &BackupSeries,
    now: SystemTime,
) -> Vec<&'a BackupSnapshot> {
    let newest_first = || snapshots.iter().rev().copied();

    let mut protected = Vec::new();
    protected.extend(newest_first().find(|snapshot| snapshot.complete));
    protected.extend(newest_first().find(|snapshot| snapshot.is_complete_and_unshrunk()));
    protected.extend(newest_first().find(|snapshot| snapshot.restore_tested));
    protected.extend(newest_first().find(|snapshot| was_made_last(snapshot, series)));
    protected.extend(newest_first().find(|snapshot| was_last_to_pass_restore_test(snapshot, series)));

    for &snapshot in snapshots {
        let is_recent_manual_backup = snapshot.kept_until(now).is_some();
        if snapshot.pin_note.is_some() || is_recent_manual_backup {
            protected.push(snapshot);
        }
    }
    protected
}

/// Whether `snapshot` is the one that was saved most recently. Another snapshot can have a later timestamp if
/// it was made by a host whose clock was ahead.
fn was_made_last(snapshot: &BackupSnapshot, series: &BackupSeries) -> bool {
    let Some(state) = series.repositories.get(&snapshot.repository) else { return false };
    state.last_backup.is_some_and(|last| last.time_ms == snapshot.time_ms())
}

/// Whether `snapshot` is the one that most recently passed a restore test. Unlike
/// `BackupSnapshot::restore_tested`, this stays true if the snapshot fails a later test, because the test
/// itself may be at fault.
fn was_last_to_pass_restore_test(snapshot: &BackupSnapshot, series: &BackupSeries) -> bool {
    let Some(state) = series.repositories.get(&snapshot.repository) else { return false };
    state.last_restore_tested_ms == Some(snapshot.time_ms())
}

/// Applies one rule, such as `daily = 7`. `snapshots` must be sorted oldest first.
///
/// Going back in time, this keeps the newest good snapshot of each period until it has `count` of them. A
/// period with only incomplete or shrunk snapshots keeps the newest of those, but does not use up the count.
fn kept_by_rule<'a>(snapshots: &[&'a BackupSnapshot], rule: &str, count: usize) -> Vec<&'a BackupSnapshot> {
    let periods_with_good_snapshot: BTreeSet<String> = snapshots
        .iter()
        .filter(|snapshot| snapshot.is_complete_and_unshrunk())
        .map(|snapshot| period_key(rule, snapshot))
        .collect();

    let mut kept = Vec::new();
    let mut covered_periods = BTreeSet::new();
    let mut remaining = count;
    for &snapshot in snapshots.iter().rev() {
        if remaining == 0 {
            break;
        }
        let period = period_key(rule, snapshot);
        if covered_periods.contains(&period) {
            continue;
        }
        if snapshot.is_complete_and_unshrunk() {
            remaining -= 1;
        } else if periods_with_good_snapshot.contains(&period) {
            continue;
        }
        covered_periods.insert(period);
        kept.push(snapshot);
    }
    kept
}

/// Returns the id of the chain's full backup. A standalone backup is a chain of its own.
fn chain_id(snapshot: &BackupSnapshot) -> &str {
    snapshot.chain.as_ref().unwrap_or(&snapshot.id)
}

/// Returns a key that two snapshots share if they fall into the same period of `rule`.
fn period_key(rule: &str, snapshot: &BackupSnapshot) -> String {
    let timestamp_prefix =
        |example: &str| time::format_utc(snapshot.time).chars().take(example.len()).collect();
    match rule {
        "hourly" => timestamp_prefix("2026-12-24T15"),
        "daily" => timestamp_prefix("2026-12-24"),
        // The epoch was a Thursday. Adding three days makes weeks start on Monday.
        "weekly" => ((time::unix_seconds(snapshot.time) / SECONDS_PER_DAY + 3) / 7).to_string(),
        "monthly" => timestamp_prefix("2026-12"),
        "yearly" => timestamp_prefix("2026"),
        // The rule `last` counts snapshots, so each one is a period of its own.
        _ => snapshot.id.clone(),
    }
}

#[cfg(test)]
mod tests;
