//! Which backup is restored or proven. A newer backup is never passed over without a word.

use std::path::PathBuf;
use std::time::SystemTime;

use palisade_client::jobs::JobFailureCause;

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, repository};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// What an operator says about the backup, apart from its time.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotFilter<'a> {
    /// The backup with this id.
    pub snapshot_id: Option<&'a str>,
    /// Only one that a proof has restored.
    pub restore_tested_only: bool,
    /// One of the cluster with this name.
    pub cluster: Option<&'a str>,
    /// Only from the repository at this place.
    pub repository: Option<&'a str>,
}

/// A backup, and what the operator has to know about it.
#[derive(Debug)]
pub(super) struct SelectedSnapshot {
    pub(super) snapshot: BackupSnapshot,
    pub(super) remarks: Vec<String>,
}

/// The backup of one repository for a restore. One that `replaces` live data loses newer writes only if the
/// operator says so.
pub(super) fn select_for_restore(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    at: Option<SystemTime>,
    which: SnapshotFilter<'_>,
    replaces: bool,
    run: &JobRun<'_>,
) -> Result<SelectedSnapshot, JobError> {
    let ledger = BackupLedger::read(backup);
    let of = |tool: &dyn RepositoryTool, run: &JobRun<'_>| {
        let all = repository::list_snapshots(backup, tool, &ledger, run)?;
        let all = if which.snapshot_id.is_some() { all } else { tool.snapshots_reaching(at, all, run)? };
        Ok::<_, JobError>(choose(all, at, which, backup.settings.tool.paths(), SystemTime::now())?)
    };
    let mut chosen = of(tool, run)?;
    let (place, stored) = (&tool.repository().location, ledger.series(backup).repositories);
    let run_of = |one: &BackupSnapshot| {
        stored
            .get(&one.repository)?
            .last_backup_and_run_ms
            .filter(|(time_ms, _)| *time_ms == one.time_ms())
            .map(|(_, run)| run)
    };
    for other in tool::tools_for(backup)
        .iter()
        .filter(|other| other.repository().location != *place && which.snapshot_id.is_none())
    {
        let there = &other.repository().location;
        let is_first = backup.settings.repositories.first().is_some_and(|first| first.location == *place);
        // The other one is asked first, because the log of a running database grows meanwhile.
        let has_more_log = || {
            at.is_none()
                && other
                    .last_wal_segment(&JobRun::for_quick_queries())
                    .is_some_and(|end| Some(end) > tool.last_wal_segment(run))
        };
        match of(other.as_ref(), &JobRun::for_quick_queries()) {
            Ok(_) if has_more_log() => {
                let why = format!("{place} lacks the newest writes, which {there} has");
                if (is_first || replaces) && which.repository.is_none() {
                    return Err(format!("{why}. To restore without them, add --repository {place}").into());
                }
                chosen.remarks.push(format!("Warning: {why}"));
            }
            // Each run saves into one repository after the other.
            Ok(SelectedSnapshot { snapshot, .. }) if run_of(&snapshot).is_some() && run_of(&snapshot) == run_of(&chosen.snapshot) => {}
            Ok(SelectedSnapshot { snapshot, .. }) if snapshot.time <= chosen.snapshot.time => {}
            Ok(SelectedSnapshot { snapshot, .. }) => chosen.remarks.push(format!(
                "The other repository has a newer backup, of {}. To restore that one, add --repository {there}",
                time::format_utc(snapshot.time)
            )),
            Err(why) => chosen.remarks.push(format!("No newer backup was found in {there}: {why}")),
        }
    }
    Ok(chosen)
}

/// The backup of one repository for a proof.
pub(super) fn select_for_restore_test(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<BackupSnapshot, JobError> {
    let mut all = repository::list_snapshots(backup, tool, ledger, run)?;
    all.retain(|one| matches!(one.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed));
    let newest =
        all.iter().rfind(|one| one.owner == SnapshotOwner::Own && one.complete && one.age().is_some());
    if newest.is_some_and(|newest| newest.shrunk) {
        let shrunk = || {
            JobFailure::new(
                JobFailureCause::BackupShrank,
                "the newest backup has shrunk. Make a new one".to_owned(),
            )
        };
        return Err(super::expire::shrink_warning(backup, ledger).unwrap_or_else(shrunk).into());
    }
    let SelectedSnapshot { snapshot, .. } = choose(
        tool.snapshots_reaching(None, all, run)?,
        None,
        SnapshotFilter::default(),
        &[],
        SystemTime::now(),
    )?;
    match snapshot.complete {
        true => Ok(snapshot),
        false => Err("the repository has no complete backup".to_owned().into()),
    }
}

/// The newest good backup that is not newer than `at`, of this cluster if it has one. `paths` are those that
/// the configuration names.
fn choose(
    all: Vec<BackupSnapshot>,
    at: Option<SystemTime>,
    which: SnapshotFilter<'_>,
    paths: &[PathBuf],
    now: SystemTime,
) -> Result<SelectedSnapshot, String> {
    let names_cluster =
        |one: &BackupSnapshot, name| one.origin.as_ref().is_some_and(|maker| maker.cluster == name);
    let others =
        all.iter().filter(|one| one.owner == SnapshotOwner::OtherCluster).find_map(|one| one.origin.clone());
    let fits = |one: &BackupSnapshot| match (which.snapshot_id, which.cluster) {
        (Some(id), _) => one.matches_id(id),
        (None, Some(name)) => names_cluster(one, name),
        (None, None) => is_default_candidate(one, paths),
    };
    let mut all: Vec<BackupSnapshot> = all.into_iter().filter(fits).collect();
    match (which.snapshot_id, all.as_slice(), others) {
        (Some(id), [], _) => {
            return Err(format!(
                "the repository has no backup `{id}`. `palisade backup list NAME` shows the ids"
            ));
        }
        (Some(id), [_, _, ..], _) => {
            return Err(format!("the ids of several backups begin with `{id}`. Write more of the id"));
        }
        (None, [], Some(other)) => {
            return Err(format!(
                "the repository has no such backup, but one of cluster {0}. To restore that one, add --cluster {0}",
                other.cluster
            ));
        }
        (None, [], None) => return Err("the repository has no such backup yet".to_owned()),
        (_, [_, ..], _) => {}
    }
    all.retain(|one| one.restore_tested || !which.restore_tested_only);
    let oldest = all.first().map(|oldest| time::format_utc(oldest.time));
    // People type the whole seconds that `palisade backup list` shows.
    all.retain(|one| at.is_none_or(|at| time::unix_seconds(one.time) <= time::unix_seconds(at)));
    let rank = |one: &&BackupSnapshot| {
        let is_named = at.is_some_and(|at| time::unix_seconds(at) == time::unix_seconds(one.time));
        (
            is_named,
            one.age_at(now).is_some(),
            one.is_complete_and_unshrunk(),
            one.owner == SnapshotOwner::Own,
            one.owner != SnapshotOwner::Manual,
            one.time,
        )
    };
    let snapshot = all.iter().max_by_key(rank).cloned().ok_or_else(|| match oldest {
        Some(oldest) => format!("the oldest backup is from {oldest}. Write this or a later time"),
        None => "the repository has no backup that has passed a restore test. Leave out --proven".to_owned(),
    })?;
    let mut remarks: Vec<String> =
        flaws(&snapshot, now).map(|flaw| format!("Warning: this backup {flaw}")).collect();
    if let Some(newer) = all.iter().rfind(|one| one.time > snapshot.time) {
        remarks.push(format!(
            "The newer backup of {} is passed over, because it {}. To restore that one, add --snapshot {}",
            time::format_utc(newer.time),
            flaws(newer, now).next().unwrap_or_default(),
            newer.short_id()
        ));
    }
    Ok(SelectedSnapshot { snapshot, remarks })
}

/// What stands against a backup, as it follows "it".
fn flaws(one: &BackupSnapshot, now: SystemTime) -> impl Iterator<Item = &'static str> {
    let owner = match one.owner {
        SnapshotOwner::Own => None,
        SnapshotOwner::Unclaimed => {
            Some("may be another cluster's, as it is from before an upgrade or from an unknown machine")
        }
        SnapshotOwner::Manual => Some("was not made by Palisade"),
        SnapshotOwner::OtherCluster => Some("belongs to another cluster"),
    };
    let others = [
        (!one.complete, "is incomplete: files are missing or damaged"),
        (one.shrunk, "has much less data than the ones before"),
        (one.age_at(now).is_none(), "is dated in the future"),
    ];
    others.into_iter().filter_map(|(has_it, flaw)| has_it.then_some(flaw)).chain(owner)
}

/// Whether a restore of these `paths` may take this backup without being told its id or its cluster.
pub(super) fn is_default_candidate(one: &BackupSnapshot, paths: &[PathBuf]) -> bool {
    match one.owner {
        SnapshotOwner::Own | SnapshotOwner::Unclaimed => true,
        SnapshotOwner::Manual => paths.iter().any(|path| one.paths.contains(path)),
        SnapshotOwner::OtherCluster => false,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::backup::BackupOrigin;
    use crate::backup::testing::snapshot;

    #[test]
    fn the_newest_good_backup_is_chosen_and_a_newer_one_is_named() {
        let hour = |hour: usize| palisade_os::time::from_unix_seconds(3600 * hour as u64);
        let any = SnapshotFilter::default();
        // One backup each hour: good, proven, incomplete, shrunk, unclaimed, manual, of other paths, of
        // another cluster, future.
        for (history, at, which, expected) in [
            ("gg", None, any, "1: "),
            ("ggg", Some(1), any, "1: "),
            ("gi", None, any, "0: is incomplete"),
            ("gi", Some(9), any, "0: --snapshot 1"),
            ("gi", Some(1), any, "1: Warning: this backup is incomplete"),
            ("gss", None, any, "0: much less data"),
            ("gf", None, any, "0: in the future"),
            ("gc", None, any, "0: "),
            ("gu", None, any, "0: may be another cluster's"),
            ("us", None, any, "0: much less data"),
            ("um", None, any, "0: not made by Palisade"),
            ("mo", None, any, "0: not made by Palisade"),
            ("o", None, any, "has no such backup yet"),
            ("c", None, any, "add --cluster other"),
            ("gcg", None, SnapshotFilter { cluster: Some("other"), ..any }, "1: belongs to another cluster"),
            ("gog", None, SnapshotFilter { snapshot_id: Some("1"), ..any }, "1: not made by Palisade"),
            ("g", None, SnapshotFilter { snapshot_id: Some("7"), ..any }, "has no backup `7`"),
            ("ppg", None, SnapshotFilter { restore_tested_only: true, ..any }, "1: "),
            (
                "g",
                None,
                SnapshotFilter { restore_tested_only: true, ..any },
                "no backup that has passed a restore test",
            ),
            ("cg", Some(0), any, "the oldest backup is from 1970-01-01T01:00:00Z"),
        ] {
            let one = |(at, mark): (usize, char)| {
                let good = snapshot(&at.to_string(), hour(if mark == 'f' { 99 } else { at }));
                let owners = [
                    ('u', SnapshotOwner::Unclaimed),
                    ('m', SnapshotOwner::Manual),
                    ('o', SnapshotOwner::Manual),
                    ('c', SnapshotOwner::OtherCluster),
                ];
                BackupSnapshot {
                    restore_tested: mark == 'p',
                    complete: mark != 'i',
                    shrunk: mark == 's',
                    owner: owners
                        .iter()
                        .find(|(known, _)| *known == mark)
                        .map_or(SnapshotOwner::Own, |(_, owner)| *owner),
                    paths: if mark == 'o' { vec!["/etc".into()] } else { good.paths.clone() },
                    origin: (mark == 'c')
                        .then(|| BackupOrigin { cluster: "other".to_owned(), machine_id: String::new() }),
                    ..good
                }
            };
            let all = history.chars().enumerate().map(one).collect();
            match (
                choose(all, at.map(hour), which, &["/srv/shop".into()], hour(10)),
                expected.split_once(": "),
            ) {
                (Ok(SelectedSnapshot { snapshot, remarks }), Some((id, remark))) => {
                    let is_said =
                        remarks.concat().contains(remark) && remarks.is_empty() == remark.is_empty();
                    assert!(snapshot.id == id && is_said, "{history}: {} {remarks:?}", snapshot.id);
                }
                (Err(why), None) => assert!(why.contains(expected), "{history}: {why}"),
                (chosen, _) => panic!("{history}: {chosen:?}"),
            }
        }
    }
}
