//! How restic deletes and adopts backups. It gets their ids, never a rule: by a rule, it would also delete what is not this cluster's.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use palisade_config::{Retention, Schedule};

use super::{BackupSnapshot, CLUSTER_TAG_PREFIX, MACHINE_TAG_PREFIX, Restic};
use crate::backup::LocalBackup;
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::retention_hold::MANUAL_HOLD_DAYS;
use crate::backup::snapshot_marks::PINNED_MARK;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// An append-only server applies `keep` only to the backups with this tag. Those after a shrink or an incomplete one lack it, so they push out no good one.
pub(super) const EXPIRES_TAG: &str = "palisade-expires";
const DAY_S: u64 = 24 * 3600;
/// A century. restic's calendar could overflow with the largest counts of `keep`.
const SERVER_DAYS_MAX: u64 = 36_600;
/// Hosts that share a repository often begin at the same time, and need it for seconds.
const PATIENCE: Duration = Duration::from_secs(10);
/// The most ids in one command line.
const IDS_MAX: usize = 2000;

impl Restic<'_> {
    pub(super) fn forget(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        let settings = &self.backup.settings;
        let for_server =
            settings.retention.map(|keep| server_prune_command(self.backup, &keep)).unwrap_or_default();
        // Unused data is removed once a day, since that reads the whole index.
        let (today, place) = (time::unix_seconds(SystemTime::now()) / DAY_S, &self.repository.location);
        let prunes = run.history.borrow().pruned_day.get(place) != Some(&today);
        if self.repository.append_only {
            // The lock of a host that has died in a backup would keep the server's command from running for ever.
            if prunes && self.remove_stale_locks(run)? {
                run.history.borrow_mut().pruned_day.insert(place.clone(), today);
            }
            // The server's own job runs once a day, and may be a day late.
            let late = 2 * DAY_S * 1000 / interval_ms(&settings.schedule) + 2;
            let period = settings.retention.map(|keep| server_retention(self.backup, &keep));
            return match outdated
                .iter()
                .filter(|one| one.tags.iter().flatten().any(|tag| tag == EXPIRES_TAG))
                .filter(|one| one.age() > period)
                .count()
            {
                count if count as u64 <= late => Ok(()),
                count => Err(format!(
                    "the server still has {count} of them. Let it run this command every day: {for_server}"
                )
                .into()),
            };
        }
        for some in outdated.chunks(IDS_MAX) {
            let mut forget = self.command(&["forget"])?;
            forget.args(prunes.then_some("--prune")).args(some.iter().map(|one| &one.id));
            let ended = self.run_when_unlocked(run, PATIENCE, &mut forget, &mut |_| {})?;
            // restic 0.18 ends with status 0 if the server has refused.
            if ended.stderr_lines.iter().any(|line| line.contains("(403)") || line.contains("403 Forbidden"))
            {
                return Err(format!(
                    "the server lets no host delete a backup. Add `append_only = true` to the repository, and let the server run this command every day: {for_server}"
                ).into());
            }
            self.check_exit(&ended)?;
            run.history.borrow_mut().pruned_day.insert(place.clone(), today);
        }
        Ok(())
    }

    pub(super) fn retag_with_own_origin(
        &self,
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let own = self.origin_tags();
        let is_origin =
            |tag: &&String| tag.starts_with(CLUSTER_TAG_PREFIX) || tag.starts_with(MACHINE_TAG_PREFIX);
        let former: BTreeSet<&String> =
            snapshots.iter().flat_map(|one| one.tags.iter().flatten()).filter(is_origin).collect();
        let former = former.into_iter().filter(|tag| !own.split(',').any(|own| own == *tag));
        let mut words: Vec<String> =
            [format!("--add={own}")].into_iter().chain(former.map(|tag| format!("--remove={tag}"))).collect();
        if self.repository.append_only && !snapshots.is_empty() {
            words.extend(
                [format!("--add={EXPIRES_TAG}")]
                    .into_iter()
                    .chain(snapshots.iter().map(|one| one.short_id().to_owned())),
            );
            return Err(format!(
                "the server lets no host change a backup. Run this command there: restic --repo DIRECTORY --password-file FILE tag {}",
                palisade_client::format_command(&words)
            ).into());
        }
        self.tag(&words, snapshots, run)
    }

    pub(super) fn tag(
        &self,
        options: &[String],
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        for some in snapshots.chunks(IDS_MAX) {
            let mut tag = self.command(&["tag"])?;
            tag.args(options).args(some.iter().map(|one| &one.id));
            self.check_exit(&self.run_when_unlocked(run, PATIENCE, &mut tag, &mut |_| {})?)?;
        }
        Ok(())
    }
}

/// How long an append-only server keeps every backup: the whole days that the longest rule of `keep` reaches back.
pub(crate) fn server_retention(backup: &LocalBackup, keep: &Retention) -> Duration {
    let gap_s = backup.settings.schedule.longest_gap().0.div_ceil(1000);
    let mut days = MANUAL_HOLD_DAYS;
    for (rule, count) in keep.counts {
        let period_s = match rule {
            "hourly" => 3600,
            "daily" => DAY_S,
            "weekly" => 7 * DAY_S,
            "monthly" => 31 * DAY_S,
            "yearly" => 366 * DAY_S,
            _ => 0,
        };
        // A rule counts only the periods that have a backup.
        days = days.max(period_s.max(gap_s).saturating_mul(count.into()).div_ceil(DAY_S));
    }
    Duration::from_secs(days.min(SERVER_DAYS_MAX) * DAY_S)
}

/// How an append-only server applies `keep` to its own directory.
///
/// A host chooses the dates and tags of its snapshots. Every rule that keeps a number of snapshots, or one for each period, would let added
/// snapshots displace the real ones. That includes `--keep-within-daily` and its like. Plain `--keep-within` counts back from the newest
/// snapshot that is not in the server's future, so no added snapshot can make it delete a backup that is younger than the period.
pub(crate) fn server_prune_command(backup: &LocalBackup, keep: &Retention) -> String {
    // Without the group, each list of paths would be one of its own, and the last backup of an old list would never expire.
    format!(
        "restic --repo DIRECTORY --password-file FILE forget --tag {CLUSTER_TAG_PREFIX}{},{EXPIRES_TAG} --host {} --group-by host --keep-within {}d --keep-tag {PINNED_MARK} --prune",
        backup.origin.cluster,
        backup.name_in_repository,
        server_retention(backup, keep).as_secs() / DAY_S
    )
}

/// Why a host cannot change a pin on an append-only server, and how the server does it.
pub(crate) fn server_pin_hint(snapshot: &BackupSnapshot, pins: bool) -> String {
    format!(
        "the server of {} lets no host change a backup. Run this command there: restic --repo DIRECTORY --password-file FILE tag --{} {PINNED_MARK} {}",
        snapshot.repository,
        if pins { "add" } else { "remove" },
        snapshot.short_id()
    )
}

/// The usual time between two backups on a day that has some.
fn interval_ms(schedule: &Schedule) -> u64 {
    match schedule {
        Schedule::Every(every) => every.0,
        Schedule::At(times) => DAY_S * 1000 / times.minutes_of_day.len().max(1) as u64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing;

    #[test]
    fn the_server_keeps_everything_for_as_long_as_the_longest_rule() {
        for (every, keep, days) in [
            ("1h", "last = 2", 7),
            ("1h", "hourly = 241", 11),
            ("1h", "daily = 7, weekly = 4, monthly = 6", 186),
            ("1h", "daily = 400, yearly = 1", 400),
            ("7d", "last = 3", 21),
            ("7d", "daily = 4", 28),
        ] {
            let backup = testing::backup(&format!("every = '{every}'\nkeep = {{ {keep} }}"));
            let command = server_prune_command(&backup, &backup.settings.retention.unwrap());
            let rules = command.split_once("--group-by host ").unwrap().1;
            assert_eq!(rules, format!("--keep-within {days}d --keep-tag palisade-pinned --prune"), "{keep}");
        }
    }
}
