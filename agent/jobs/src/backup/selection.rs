//! Selects the snapshot for a restore or a restore test.
//!
//! The default is this cluster's newest snapshot that has no known flaw. If a newer snapshot is skipped, or
//! the other repository has newer data, the operator is told about it.

use std::path::PathBuf;
use std::time::SystemTime;

use palisade_client::jobs::JobFailureCause;
use palisade_os::time::from_unix_ms;

use super::ledger::{BackupLedger, BackupSeries};
use super::tool::{self, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, repository};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// An operator's restrictions on the snapshot to select, apart from its time.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotFilter<'a> {
    /// Selects the snapshot with this id.
    pub snapshot_id: Option<&'a str>,
    /// Considers only snapshots that have passed a restore test.
    pub restore_tested_only: bool,
    /// Considers only snapshots of the cluster with this name.
    pub cluster: Option<&'a str>,
    /// Considers only the repository at this location.
    pub repository: Option<&'a str>,
}

impl SnapshotFilter<'_> {
    fn is_unrestricted(&self) -> bool {
        self.snapshot_id.is_none()
            && !self.restore_tested_only
            && self.cluster.is_none()
            && self.repository.is_none()
    }
}

/// A snapshot, with notices about it for the operator.
#[derive(Debug)]
pub(super) struct SelectedSnapshot {
    pub(super) snapshot: BackupSnapshot,
    pub(super) remarks: Vec<String>,
}

/// What a restore does with the selected snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RestorePurpose {
    ReplaceLiveData,
    SeparateCopy,
}

/// Selects a snapshot in the repository of `tool`, and compares it with what the other repository offers.
///
/// If the other repository may have newer WAL, or has a backup that this one has missed, a restore that
/// replaces live data fails unless the operator has explicitly chosen this repository.
pub(super) fn select_for_restore(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    point_in_time: Option<SystemTime>,
    filter: SnapshotFilter<'_>,
    purpose: RestorePurpose,
    run: &JobRun<'_>,
) -> Result<SelectedSnapshot, JobError> {
    let ledger = BackupLedger::read(backup);
    let select_in = |tool: &dyn RepositoryTool, run: &JobRun<'_>| {
        let mut snapshots = repository::list_snapshots(backup, tool, &ledger, run)?;
        if filter.snapshot_id.is_none() {
            snapshots = tool.snapshots_reaching(point_in_time, snapshots, run)?;
        }
        let paths = backup.settings.tool.paths();
        Ok::<_, JobError>(choose(snapshots, point_in_time, filter, paths, SystemTime::now())?)
    };
    let mut selected = select_in(tool, run)?;
    if filter.snapshot_id.is_some() {
        return Ok(selected);
    }

    let location = &tool.repository().location;
    let series = ledger.series(backup);
    let is_first_repository =
        backup.settings.repositories.first().is_some_and(|first| first.location == *location);

    for other in tool::tools_for(backup).iter().filter(|other| other.repository().location != *location) {
        let other_location = &other.repository().location;
        let alternative = select_in(other.as_ref(), &JobRun::for_quick_queries());
        // With a WAL archive, an older backup can still lead to the newest data.
        if purpose == RestorePurpose::ReplaceLiveData
            && !backup.settings.archives_wal()
            && filter.is_unrestricted()
            && let Some(missed_ms) = missed_backup_ms(&series, location, other_location, point_in_time)
            && missed_ms > selected.snapshot.time_ms()
            && alternative.as_ref().ok().is_none_or(|found| found.snapshot.time > selected.snapshot.time)
        {
            return Err(format!(
                "{location} is missing the backup of {}, which was saved to {other_location}. To restore the older one of {}, add --repository {location}. In a plan, answer with --snapshot {}",
                time::format_utc_ms(missed_ms),
                time::format_utc(selected.snapshot.time),
                selected.snapshot.id
            )
            .into());
        }
        // The other repository is queried first, because the WAL of a running database keeps growing.
        let mut lacks_newest_writes = false;
        if point_in_time.is_none() && backup.settings.archives_wal() {
            let other_end = other.last_wal_segment(&JobRun::for_quick_queries());
            if other_end.is_none()
                && purpose == RestorePurpose::ReplaceLiveData
                && filter.repository.is_none()
                && !tool.has_newest_wal(run)
            {
                return Err(format!(
                    "{other_location} may have newer writes than {location}, but its WAL cannot be listed. To restore without it, add --repository {location}. In a plan, run that restore by hand, and then skip the step"
                )
                .into());
            }
            lacks_newest_writes = other_end.is_some() && other_end > tool.last_wal_segment(run);
        }
        if lacks_newest_writes {
            let problem = format!("{location} is missing the newest writes, which {other_location} has");
            // Only a repository with a suitable backup can take the place of this one for a separate copy.
            let is_preferable =
                purpose == RestorePurpose::ReplaceLiveData || (is_first_repository && alternative.is_ok());
            if is_preferable && filter.repository.is_none() {
                return Err(format!("{problem}. To restore without them, add --repository {location}").into());
            }
            selected.remarks.push(format!("Warning: {problem}"));
            continue;
        }

        let alternative = match alternative {
            Ok(alternative) => alternative.snapshot,
            Err(error) => {
                selected
                    .remarks
                    .push(format!("Warning: {other_location} could not be checked for newer data: {error}"));
                continue;
            }
        };

        if alternative.time > selected.snapshot.time
            && !are_from_same_run(&alternative, &selected.snapshot, &series)
        {
            selected.remarks.push(format!(
                "The other repository has a newer backup, of {}. To restore that one, add --repository {other_location}",
                time::format_utc(alternative.time)
            ));
        }
    }
    Ok(selected)
}

/// Returns the time of the last backup in `other_location`, if `location` has missed that run, and a restore
/// to `point_in_time` would choose that backup. This needs only the ledger, so it also works while the other
/// repository is unreachable.
fn missed_backup_ms(
    series: &BackupSeries,
    location: &str,
    other_location: &str,
    point_in_time: Option<SystemTime>,
) -> Option<u64> {
    let last_backup = |location: &str| series.repositories.get(location)?.last_backup;
    let other = last_backup(other_location)?;
    let has_missed_run = last_backup(location).is_none_or(|own| own.run_started_ms < other.run_started_ms);
    let wanted_second = time::unix_seconds(point_in_time.unwrap_or_else(SystemTime::now));
    let is_eligible = time::unix_seconds(from_unix_ms(other.time_ms)) <= wanted_second
        && !series.sizes.is_shrunk(other.time_ms);
    if has_missed_run && is_eligible { Some(other.time_ms) } else { None }
}

/// Whether both snapshots were made by the latest run of the backup job. A run saves to one repository after
/// the other, so its snapshots differ in time but are equally current.
fn are_from_same_run(first: &BackupSnapshot, second: &BackupSnapshot, series: &BackupSeries) -> bool {
    let run_started_ms = |snapshot: &BackupSnapshot| {
        let last = series.repositories.get(&snapshot.repository)?.last_backup?;
        if last.time_ms == snapshot.time_ms() { Some(last.run_started_ms) } else { None }
    };
    run_started_ms(first).is_some() && run_started_ms(first) == run_started_ms(second)
}

/// Selects the snapshot to test in one repository. Fails if the newest one has shrunk.
pub(super) fn select_for_restore_test(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<BackupSnapshot, JobError> {
    let mut snapshots = repository::list_snapshots(backup, tool, ledger, run)?;
    snapshots.retain(|snapshot| matches!(snapshot.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed));
    let newest = snapshots.iter().rfind(|snapshot| {
        snapshot.owner == SnapshotOwner::Own && snapshot.complete && snapshot.age().is_some()
    });
    if newest.is_some_and(|newest| newest.shrunk) {
        let default_failure = || {
            JobFailure::new(
                JobFailureCause::BackupShrank,
                "the newest backup has shrunk. Make a new one".to_owned(),
            )
        };
        return Err(super::expire::shrink_warning(backup, ledger).unwrap_or_else(default_failure).into());
    }

    let SelectedSnapshot { snapshot, .. } = choose(
        tool.snapshots_reaching(None, snapshots, run)?,
        None,
        SnapshotFilter::default(),
        &[],
        SystemTime::now(),
    )?;
    if !snapshot.complete {
        return Err("the repository has no complete backup".to_owned().into());
    }
    Ok(snapshot)
}

/// Picks the best snapshot that is not newer than `point_in_time`. `snapshots` must be sorted oldest first,
/// and `paths` are the configured ones.
fn choose(
    snapshots: Vec<BackupSnapshot>,
    point_in_time: Option<SystemTime>,
    filter: SnapshotFilter<'_>,
    paths: &[PathBuf],
    now: SystemTime,
) -> Result<SelectedSnapshot, String> {
    let mut candidates = find_candidates(snapshots, filter, paths)?;
    if filter.restore_tested_only {
        candidates.retain(|snapshot| snapshot.restore_tested);
    }
    let oldest = candidates.first().map(|oldest| time::format_utc(oldest.time));
    // Times are compared in whole seconds, because that is what `palisade backup list` shows.
    let wanted_second = point_in_time.map(time::unix_seconds);
    if let Some(wanted_second) = wanted_second {
        candidates.retain(|snapshot| time::unix_seconds(snapshot.time) <= wanted_second);
    }

    // The criteria are in descending order of importance.
    let rank = |snapshot: &&BackupSnapshot| {
        let has_exact_time = wanted_second == Some(time::unix_seconds(snapshot.time));
        let is_in_past = snapshot.age_at(now).is_some();
        (
            has_exact_time,
            is_in_past,
            snapshot.is_complete_and_unshrunk(),
            snapshot.owner == SnapshotOwner::Own,
            snapshot.owner != SnapshotOwner::Manual,
            snapshot.time,
        )
    };
    let snapshot = candidates.iter().max_by_key(rank).cloned().ok_or_else(|| match oldest {
        Some(oldest) => format!("the oldest backup is from {oldest}. Specify this time or a later one"),
        None => "the repository has no backup that has passed a restore test. Omit --proven".to_owned(),
    })?;

    let mut remarks: Vec<String> =
        describe_flaws(&snapshot, now).iter().map(|flaw| format!("Warning: this backup {flaw}")).collect();
    if let Some(newer) = candidates.iter().rfind(|candidate| candidate.time > snapshot.time) {
        remarks.push(format!(
            "The newer backup of {} was skipped, because it {}. To restore that one, add --snapshot {}",
            time::format_utc(newer.time),
            describe_flaws(newer, now).first().copied().unwrap_or_default(),
            newer.short_id()
        ));
    }
    Ok(SelectedSnapshot { snapshot, remarks })
}

/// Applies the filter's id or cluster. Fails if no snapshot matches, or if the id is ambiguous.
fn find_candidates(
    mut snapshots: Vec<BackupSnapshot>,
    filter: SnapshotFilter<'_>,
    paths: &[PathBuf],
) -> Result<Vec<BackupSnapshot>, String> {
    if let Some(id) = filter.snapshot_id {
        snapshots.retain(|snapshot| snapshot.matches_id(id));
        return match snapshots.len() {
            0 => Err(format!(
                "the repository has no backup `{id}`. Run `palisade backup list NAME` to see the IDs"
            )),
            1 => Ok(snapshots),
            _ => Err(format!("several backup IDs begin with `{id}`. Give a longer prefix")),
        };
    }

    let foreign_origin = snapshots
        .iter()
        .filter(|snapshot| snapshot.owner == SnapshotOwner::OtherCluster)
        .find_map(|snapshot| snapshot.origin.clone());
    snapshots.retain(|snapshot| match filter.cluster {
        Some(cluster) => snapshot.origin.as_ref().is_some_and(|origin| origin.cluster == cluster),
        None => is_default_candidate(snapshot, paths),
    });
    if !snapshots.is_empty() {
        return Ok(snapshots);
    }
    match foreign_origin {
        Some(origin) => Err(format!(
            "the repository has no such backup, but it has one from cluster {0}. To restore that one, add --cluster {0}",
            origin.cluster
        )),
        None => Err("the repository has no such backup yet".to_owned()),
    }
}

/// Returns the reasons not to restore a snapshot. Each phrase completes a sentence that begins "this backup".
fn describe_flaws(snapshot: &BackupSnapshot, now: SystemTime) -> Vec<&'static str> {
    let mut flaws = Vec::new();
    if !snapshot.complete {
        flaws.push("is incomplete: files are missing or damaged");
    }
    if snapshot.shrunk {
        flaws.push("has much less data than the previous ones");
    }
    if snapshot.age_at(now).is_none() {
        flaws.push("is dated in the future");
    }
    match snapshot.owner {
        SnapshotOwner::Own => {}
        SnapshotOwner::Unclaimed => flaws.push(
            "may belong to another cluster, because it predates an upgrade or comes from an unknown machine",
        ),
        SnapshotOwner::Manual => flaws.push("was not made by Palisade"),
        SnapshotOwner::OtherCluster => flaws.push("belongs to another cluster"),
    }
    flaws
}

/// Whether a restore of `paths` may select this snapshot without being given its id or cluster.
pub(super) fn is_default_candidate(snapshot: &BackupSnapshot, paths: &[PathBuf]) -> bool {
    match snapshot.owner {
        SnapshotOwner::Own | SnapshotOwner::Unclaimed => true,
        SnapshotOwner::Manual => paths.iter().any(|path| snapshot.paths.contains(path)),
        SnapshotOwner::OtherCluster => false,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::backup::BackupOrigin;
    use crate::backup::testing::snapshot;

    #[test]
    fn the_newest_good_backup_is_chosen_and_a_skipped_one_is_reported() {
        let hour = |hour: usize| palisade_os::time::from_unix_seconds(3600 * hour as u64);
        let no_filter = SnapshotFilter::default();
        // `history` has one letter per hourly backup: (g)ood, (p)assed a restore test, (i)ncomplete,
        // (s)hrunk, (u)nclaimed, (m)anual, manual with (o)ther paths, other (c)luster, (f)uture. `expected`
        // is the selected id and part of a remark, or part of the error.
        for (history, point_in_time, filter, expected) in [
            ("gg", None, no_filter, "1: "),
            ("ggg", Some(1), no_filter, "1: "),
            ("gi", None, no_filter, "0: is incomplete"),
            ("gi", Some(9), no_filter, "0: --snapshot 1"),
            ("gi", Some(1), no_filter, "1: Warning: this backup is incomplete"),
            ("gss", None, no_filter, "0: much less data"),
            ("gf", None, no_filter, "0: in the future"),
            ("gc", None, no_filter, "0: "),
            ("gu", None, no_filter, "0: may belong to another cluster"),
            ("us", None, no_filter, "0: much less data"),
            ("um", None, no_filter, "0: not made by Palisade"),
            ("mo", None, no_filter, "0: not made by Palisade"),
            ("o", None, no_filter, "has no such backup yet"),
            ("c", None, no_filter, "add --cluster other"),
            (
                "gcg",
                None,
                SnapshotFilter { cluster: Some("other"), ..no_filter },
                "1: belongs to another cluster",
            ),
            ("gog", None, SnapshotFilter { snapshot_id: Some("1"), ..no_filter }, "1: not made by Palisade"),
            ("g", None, SnapshotFilter { snapshot_id: Some("7"), ..no_filter }, "has no backup `7`"),
            ("ppg", None, SnapshotFilter { restore_tested_only: true, ..no_filter }, "1: "),
            (
                "g",
                None,
                SnapshotFilter { restore_tested_only: true, ..no_filter },
                "no backup that has passed a restore test",
            ),
            ("cg", Some(0), no_filter, "the oldest backup is from 1970-01-01T01:00:00Z"),
        ] {
            let marked_snapshot = |(index, mark): (usize, char)| {
                let good = snapshot(&index.to_string(), hour(if mark == 'f' { 99 } else { index }));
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
                    origin: if mark == 'c' {
                        Some(BackupOrigin { cluster: "other".to_owned(), machine_id: String::new() })
                    } else {
                        None
                    },
                    ..good
                }
            };
            let snapshots = history.chars().enumerate().map(marked_snapshot).collect();
            match (
                choose(snapshots, point_in_time.map(hour), filter, &["/srv/shop".into()], hour(10)),
                expected.split_once(": "),
            ) {
                (Ok(SelectedSnapshot { snapshot, remarks }), Some((id, remark))) => {
                    let has_remark =
                        remarks.concat().contains(remark) && remarks.is_empty() == remark.is_empty();
                    assert!(snapshot.id == id && has_remark, "{history}: {} {remarks:?}", snapshot.id);
                }
                (Err(error), None) => assert!(error.contains(expected), "{history}: {error}"),
                (chosen, _) => panic!("{history}: {chosen:?}"),
            }
        }
    }
}
