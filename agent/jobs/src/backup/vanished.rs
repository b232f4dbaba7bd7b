//! Warns about backups that have disappeared from a repository although they should have been kept.
//!
//! Each backup and each verification compares the repository's listing with the *inventory* of expected
//! backups in the ledger, the cluster's shared record of a backup. The warning lasts until the backups are
//! back, or until an operator accepts their loss. It never fails a job or suspends retention.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use palisade_config::{BackupTool, Repository};

use super::inventory::{BackupInventory, KnownBackup};
use super::ledger::BackupLedger;
use super::retention_hold::RetentionHold;
use super::tool::{RepositoryIdentity, RepositoryTool, restic};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, repository, retention};
use crate::failure::JobFailure;
use crate::run::JobRun;

/// How much earlier than expected a server may delete a backup. restic counts calendar days, and a change to
/// daylight saving time makes one day an hour shorter.
const DAYLIGHT_SAVING_SLACK: Duration = Duration::from_secs(3600);
/// The maximum number of backups named in one audit record.
const NAMES_PER_RECORD: usize = 8;
/// The maximum number of audit records per comparison, since each takes a round trip to all hosts.
const RECORDS_MAX: usize = 16;

/// Records the expected backups that are not `listed`, and returns a warning if any have vanished from this
/// repository, now or earlier.
///
/// `ledger` must have been read before the repository was listed. Otherwise it could expect a backup that was
/// made in between.
pub(super) fn check(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    identity: &RepositoryIdentity,
    ledger: &BackupLedger,
    listed: &[BackupSnapshot],
    run: &JobRun<'_>,
) -> Option<JobFailure> {
    let location = &tool.repository().location;
    let old_inventory = ledger.inventory(backup, location, identity);
    let mut missing = old_inventory.missing_from(listed);
    let mut listed = listed.to_vec();
    // Listing takes no lock, so it can miss a snapshot that is just being tagged. A second listing rules that
    // out, unless it fails.
    if !missing.is_empty()
        && let Ok(second_listing) = repository::list_snapshots(backup, tool, ledger, run)
    {
        let missing_again: BTreeSet<KnownBackup> =
            old_inventory.missing_from(&second_listing).into_iter().collect();
        missing.retain(|known| missing_again.contains(known));
        listed = second_listing;
    }
    let lost =
        find_lost(backup, tool.repository(), ledger, &old_inventory, &missing, &listed, SystemTime::now());
    let apply = |inventory: &mut BackupInventory| {
        inventory.record_returned(&listed);
        inventory.record_missing(&missing, &lost)
    };

    let mut inventory = old_inventory.clone();
    apply(&mut inventory);
    if inventory != old_inventory {
        let mut newly_vanished = Vec::new();
        let result = BackupLedger::update(backup, None, |ledger| {
            newly_vanished = apply(ledger.inventory_mut(backup, location, identity));
        })
        .and_then(|ledger| {
            inventory = ledger.inventory(backup, location, identity);
            write_to_audit_log(backup, location, &newly_vanished)
        });
        if let Err(error) = result {
            eprintln!("warning: {error}");
        }
    }
    Some(warning(backup, tool.repository(), &inventory.describe_vanished(location)?))
}

/// Returns the `missing` backups whose absence is not explained by retention.
///
/// Palisade removes backups from the inventory before it deletes them. Its retention rules are still applied
/// here, because a host may have deleted backups and died before the others learned of it.
fn find_lost(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
    inventory: &BackupInventory,
    missing: &[KnownBackup],
    listed: &[BackupSnapshot],
    now: SystemTime,
) -> Vec<KnownBackup> {
    // An operator may have pinned or unpinned a backup since the inventory was recorded.
    let missing_snapshots = ledger
        .annotate_snapshots(backup, missing.iter().map(|known| known.to_snapshot(repository)).collect());
    let pinned_ms: BTreeSet<u64> = missing_snapshots
        .iter()
        .filter(|snapshot| snapshot.pin_note.is_some())
        .map(BackupSnapshot::time_ms)
        .collect();
    let newest = listed
        .iter()
        .filter(|snapshot| snapshot.owner == SnapshotOwner::Own && snapshot.age_at(now).is_some())
        .max_by_key(|snapshot| snapshot.time);

    let expired_ms: BTreeSet<u64> = match &backup.settings.retention {
        // Without a retention policy, an administrator's own programs may rotate their backups by themselves.
        None if matches!(backup.settings.tool, BackupTool::Command(_)) => {
            missing_snapshots.iter().map(BackupSnapshot::time_ms).collect()
        }
        None => BTreeSet::new(),
        Some(policy) if repository.append_only => {
            let period = restic::server_retention(backup, policy).saturating_sub(DAYLIGHT_SAVING_SLACK);
            let is_expired = |snapshot: &&BackupSnapshot| {
                newest.is_some_and(|newest| {
                    newest.time.duration_since(snapshot.time).is_ok_and(|age| age >= period)
                })
            };
            missing_snapshots.iter().filter(is_expired).map(BackupSnapshot::time_ms).collect()
        }
        Some(policy) => {
            let all_snapshots = [listed, &missing_snapshots].concat();
            let outdated = retention::find_outdated(&all_snapshots, policy, &ledger.series(backup), now);
            let outdated_ms: BTreeSet<u64> = outdated.iter().map(BackupSnapshot::time_ms).collect();
            // A backup in a chain is kept for as long as newer increments need it, even if it looks outdated
            // here. Its absence is therefore attributed to retention only if the repository has a newer
            // backup than the inventory, which shows that a run was never recorded in the ledger.
            let has_unrecorded_run = newest.map(BackupSnapshot::time_ms) > inventory.newest_expected_ms();
            missing
                .iter()
                .filter(|known| {
                    outdated_ms.contains(&known.time_ms) && (!known.in_chain || has_unrecorded_run)
                })
                .map(|known| known.time_ms)
                .collect()
        }
    };

    let mut lost = missing.to_vec();
    for known in &mut lost {
        known.pinned = pinned_ms.contains(&known.time_ms);
    }
    lost.retain(|known| known.pinned || !expired_ms.contains(&known.time_ms));
    lost
}

fn write_to_audit_log(backup: &LocalBackup, location: &str, lost: &[KnownBackup]) -> Result<(), String> {
    let name = &backup.settings.name;
    for batch in lost.chunks(NAMES_PER_RECORD).take(RECORDS_MAX) {
        let names: Vec<String> = batch.iter().map(KnownBackup::describe).collect();
        backup.write_to_journal(&format!(
            "backups of {name} have vanished from {location}: {}",
            names.join(", ")
        ))?;
    }
    Ok(())
}

fn warning(backup: &LocalBackup, repository: &Repository, vanished: &str) -> JobFailure {
    let name = &backup.settings.name;
    let advice = if repository.append_only && backup.settings.retention.is_some() {
        format!(
            "Check that the server deletes only with the command that `palisade backup list {name}` prints"
        )
    } else {
        "Check which program or person deletes there".to_owned()
    };
    format!("{vanished}. {advice}. To clear this warning, run `palisade backup accept {name}`").into()
}

impl LocalBackup {
    /// Describes the unaccepted losses of each repository.
    #[must_use]
    pub fn describe_vanished(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for (location, state) in BackupLedger::read(self).series(self).repositories {
            sentences.extend(
                state.inventories.values().filter_map(|inventory| inventory.describe_vanished(&location)),
            );
        }
        sentences
    }

    /// Ends the warning about vanished backups. `attribution` names the operator and the reason for the audit
    /// log.
    ///
    /// # Errors
    /// Fails if the agent does not answer.
    pub fn accept_vanished(&self, attribution: &str) -> Result<(), String> {
        let audit_message =
            format!("the loss of vanished backups of {} was accepted, {attribution}", self.settings.name);
        BackupLedger::update(self, Some(&audit_message), |ledger| {
            for repository in &self.settings.repositories {
                let Some(state) = ledger.series_mut(self).repositories.get_mut(&repository.location) else {
                    continue;
                };
                let lost = state.inventories.values_mut().flat_map(BackupInventory::accept_vanished);
                // The pins are released here, because their number is limited and `backup unpin` cannot find
                // a backup that is gone.
                for known in lost.filter(|known| known.pinned) {
                    state.holds.set(&known.to_snapshot(repository), RetentionHold::Released);
                }
            }
        })
        .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use palisade_os::time::from_unix_seconds;

    use super::*;
    use crate::backup::testing;

    const DAY_S: u64 = 24 * 3600;

    /// Returns the lost backups, each identified by its day. The inventory contains the `known` ones, and the
    /// backup of day 1 is pinned.
    fn lost_days(keep: &str, append_only: bool, in_chain: bool, known: &[u64], listed: &[u64]) -> Vec<u64> {
        let backup = testing::backup(keep);
        let mut repository = backup.settings.repositories[0].clone();
        repository.append_only = append_only;
        // The ids differ between listings, as they do after a change of tags.
        let snapshots = |days: &[u64], prefix: &str| -> Vec<BackupSnapshot> {
            let snapshot = |day: &u64| BackupSnapshot {
                pin_note: if *day == 1 { Some(String::new()) } else { None },
                chain: if in_chain { Some(day.to_string()) } else { None },
                ..testing::snapshot(&format!("{prefix}{day}"), from_unix_seconds(day * DAY_S))
            };
            days.iter().map(snapshot).collect()
        };
        let mut inventory = BackupInventory::default();
        inventory.record(&snapshots(known, "old"));
        let listed = snapshots(listed, "new");
        let missing = inventory.missing_from(&listed);
        let now = from_unix_seconds(100 * DAY_S);
        let lost =
            find_lost(&backup, &repository, &BackupLedger::default(), &inventory, &missing, &listed, now);
        lost.iter().map(|known| known.time_ms / 1000 / DAY_S).collect()
    }

    #[test]
    fn a_missing_backup_is_lost_only_if_retention_would_keep_it() {
        let keep = "keep = { daily = 2 }";
        for (keep, in_chain, listed, expected, case) in [
            (keep, false, &[1, 7, 8, 9][..], &[][..], "new tags"),
            (keep, false, &[9], &[1, 8], "all but the newest one"),
            (keep, false, &[], &[1, 8, 9], "all"),
            (keep, false, &[1, 10, 11], &[], "the retention of a host that has died since"),
            (keep, true, &[1, 10, 11], &[], "that retention, with chains"),
            (keep, true, &[1, 8, 9], &[7], "kept for a chain"),
            ("", false, &[1, 10, 11], &[7, 8, 9], "without keep"),
        ] {
            assert_eq!(lost_days(keep, false, in_chain, &[1, 7, 8, 9], listed), expected, "{case}");
        }
    }

    #[test]
    fn an_append_only_server_may_delete_only_expired_unpinned_backups() {
        for (listed, expected, case) in [
            (&[1, 41, 50][..], &[][..], "its command"),
            (&[41, 50], &[1], "a pinned one"),
            (&[1, 42, 43, 50], &[41], "a rule by count"),
            (&[1, 50, 500], &[41], "a snapshot from the future"),
            (&[], &[1, 2, 40, 41, 50], "all"),
        ] {
            let lost = lost_days("keep = { daily = 10 }", true, false, &[1, 2, 40, 41, 50], listed);
            assert_eq!(lost, expected, "{case}");
        }
    }
}
