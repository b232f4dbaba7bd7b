//! Warns of backups that are gone from a repository although they were to be kept.
//!
//! Each backup and each check of a repository compares its listing with the inventory in the ledger. The
//! warning lasts until the backups are back, or until an operator accepts their loss. It never fails a job,
//! and never holds up retention.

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

/// restic counts calendar days, of which one can be an hour short in the server's time zone.
const DAYLIGHT_SAVING_SLACK: Duration = Duration::from_secs(3600);
/// The most backups that one record of the audit log names.
const NAMES_PER_RECORD: usize = 8;
/// The most records for one comparison. Each is a round trip to all hosts.
const RECORDS_MAX: usize = 16;

/// Notes the backups that are missing in `listed`, and returns the warning about all that have vanished from
/// this repository.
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
    let place = &tool.repository().location;
    let before = ledger.inventory(backup, place, identity);
    let mut missing = before.missing_from(listed);
    let mut listed = listed.to_vec();
    // A listing takes no lock, so it can lack a snapshot that is just being tagged. If the second one fails,
    // the first one counts.
    if !missing.is_empty()
        && let Ok(again) = repository::list_snapshots(backup, tool, ledger, run)
    {
        let missing_again: BTreeSet<KnownBackup> = before.missing_from(&again).into_iter().collect();
        missing.retain(|known| missing_again.contains(known));
        listed = again;
    }
    let lost = find_lost(backup, tool.repository(), ledger, &before, &missing, &listed, SystemTime::now());
    let apply = |inventory: &mut BackupInventory| {
        inventory.note_returned(&listed);
        inventory.note_missing(&missing, &lost)
    };

    let mut inventory = before.clone();
    apply(&mut inventory);
    if inventory != before {
        let mut new = Vec::new();
        let recorded = BackupLedger::update(backup, None, |ledger| {
            new = apply(ledger.inventory_mut(backup, place, identity));
        })
        .and_then(|ledger| {
            inventory = ledger.inventory(backup, place, identity);
            write_to_audit_log(backup, place, &new)
        });
        if let Err(why) = recorded {
            eprintln!("warning: {why}");
        }
    }
    Some(warning(backup, tool.repository(), &inventory.describe_vanished(place)?))
}

/// Those of the `missing` backups that no retention was to delete.
///
/// Palisade's own deletions leave the inventory beforehand. Its rules are still applied here, because a host
/// may have deleted backups and died before this host learnt of that.
fn find_lost(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
    inventory: &BackupInventory,
    missing: &[KnownBackup],
    listed: &[BackupSnapshot],
    now: SystemTime,
) -> Vec<KnownBackup> {
    // The ledger knows whether an operator has pinned or unpinned one since the last backup.
    let gone = ledger
        .annotate_snapshots(backup, missing.iter().map(|known| known.to_snapshot(repository)).collect());
    let pinned_ms: BTreeSet<u64> =
        gone.iter().filter(|one| one.pin_note.is_some()).map(BackupSnapshot::time_ms).collect();
    let newest = listed
        .iter()
        .filter(|one| one.owner == SnapshotOwner::Own && one.age_at(now).is_some())
        .max_by_key(|one| one.time);

    let expired_ms: BTreeSet<u64> = match &backup.settings.retention {
        // Without `keep`, an administrator's own programs may rotate their backups by themselves.
        None if matches!(backup.settings.tool, BackupTool::Command(_)) => {
            gone.iter().map(BackupSnapshot::time_ms).collect()
        }
        None => BTreeSet::new(),
        Some(keep) if repository.append_only => {
            let period = restic::server_retention(backup, keep).saturating_sub(DAYLIGHT_SAVING_SLACK);
            let is_expired = |one: &&BackupSnapshot| {
                newest
                    .is_some_and(|newest| newest.time.duration_since(one.time).is_ok_and(|age| age >= period))
            };
            gone.iter().filter(is_expired).map(BackupSnapshot::time_ms).collect()
        }
        Some(keep) => {
            let all = [listed, &gone].concat();
            let outdated = retention::find_outdated(&all, keep, &ledger.series(backup), now);
            let outdated_ms: BTreeSet<u64> = outdated.iter().map(BackupSnapshot::time_ms).collect();
            // An outdated backup may have been kept for its chain. So the rules excuse it only if the ledger
            // has missed a whole run.
            let has_missed_a_run = newest.map(BackupSnapshot::time_ms) > inventory.newest_expected_ms();
            missing
                .iter()
                .filter(|known| outdated_ms.contains(&known.time_ms) && (!known.in_chain || has_missed_a_run))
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

fn write_to_audit_log(backup: &LocalBackup, place: &str, lost: &[KnownBackup]) -> Result<(), String> {
    let name = &backup.settings.name;
    for some in lost.chunks(NAMES_PER_RECORD).take(RECORDS_MAX) {
        let names: Vec<String> = some.iter().map(KnownBackup::describe).collect();
        backup.write_to_journal(&format!(
            "backups of {name} have vanished from {place}: {}",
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
    format!("{vanished}. {advice}. To end this warning, run `palisade backup accept {name}`").into()
}

impl LocalBackup {
    /// A sentence for each repository from which backups have vanished, until an operator accepts that.
    #[must_use]
    pub fn describe_vanished(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for (place, stored) in BackupLedger::read(self).series(self).repositories {
            sentences.extend(stored.inventories.values().filter_map(|one| one.describe_vanished(&place)));
        }
        sentences
    }

    /// Ends the warning about vanished backups. `by` names the operator and the reason for the audit log.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn accept_vanished(&self, by: &str) -> Result<(), String> {
        let record = format!("the loss of vanished backups of {} was accepted, {by}", self.settings.name);
        BackupLedger::update(self, Some(&record), |ledger| {
            for repository in &self.settings.repositories {
                let Some(stored) = ledger.series_mut(self).repositories.get_mut(&repository.location) else {
                    continue;
                };
                let lost = stored.inventories.values_mut().flat_map(BackupInventory::accept_vanished);
                // A repository has a limited number of pins, and `backup unpin` cannot find a backup that is
                // gone.
                for known in lost.filter(|known| known.pinned) {
                    stored.holds.set(&known.to_snapshot(repository), RetentionHold::Released);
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

    /// Backups are named by their days. The ledger has seen the `known` ones, and the one of day 1 is pinned.
    /// Returns the lost ones.
    fn lost_days(keep: &str, append_only: bool, in_chain: bool, known: &[u64], listed: &[u64]) -> Vec<u64> {
        let backup = testing::backup(keep);
        let mut repository = backup.settings.repositories[0].clone();
        repository.append_only = append_only;
        // Each listing has other ids, as after a new tag.
        let snapshots = |days: &[u64], prefix: &str| -> Vec<BackupSnapshot> {
            let snapshot = |day: &u64| BackupSnapshot {
                pin_note: (*day == 1).then(String::new),
                chain: in_chain.then(|| day.to_string()),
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
    fn only_a_backup_that_retention_wants_is_lost() {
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
    fn an_append_only_server_may_delete_only_what_its_command_deletes() {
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
