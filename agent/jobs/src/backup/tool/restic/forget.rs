//! Deletes and retags restic snapshots.
//!
//! restic is always given the ids to delete, never a retention rule, because a rule would also match
//! snapshots of other clusters. An append-only server lets no host delete or change a snapshot. For such a
//! server, this module builds the commands that the administrator has to run there, and checks that old
//! snapshots do get deleted.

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

/// An append-only server expires only snapshots with this tag. A backup does not get the tag if an earlier
/// one has shrunk sharply or the previous one is incomplete. That keeps bad backups from displacing good
/// ones.
pub(super) const EXPIRES_TAG: &str = "palisade-expires";
const SECONDS_PER_DAY: u64 = 24 * 3600;
/// The longest retention period on a server, about a century. The largest counts that `keep` allows could
/// overflow restic's date arithmetic.
const MAX_SERVER_RETENTION_DAYS: u64 = 36_600;
/// How long to wait for the repository's lock. Hosts that share a repository often start at the same time,
/// and each holds the lock for a few seconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_IDS_PER_COMMAND: usize = 2000;

impl Restic<'_> {
    pub(super) fn forget(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        // Unused data is pruned only once a day, because pruning reads the whole index.
        let today = time::unix_seconds(SystemTime::now()) / SECONDS_PER_DAY;
        let location = &self.repository.location;
        let is_prune_due = run.history.borrow().pruned_day.get(location) != Some(&today);
        let record_prune = || run.history.borrow_mut().pruned_day.insert(location.clone(), today);

        if self.repository.append_only {
            // The lock of a host that died during a backup would block the server's command forever.
            if is_prune_due && self.remove_stale_locks(run)? {
                record_prune();
            }
            return self.check_server_prunes(outdated);
        }

        for batch in outdated.chunks(MAX_IDS_PER_COMMAND) {
            let mut forget = self.command(&["forget"])?;
            if is_prune_due {
                forget.arg("--prune");
            }
            forget.args(batch.iter().map(|snapshot| &snapshot.id));
            let exit = self.run_when_unlocked(run, LOCK_TIMEOUT, &mut forget, &mut |_| {})?;

            // restic 0.18 exits with status 0 even if the server refused the deletion.
            if exit.stderr_lines.iter().any(|line| line.contains("(403)") || line.contains("403 Forbidden")) {
                let server_command = self.server_command();
                return Err(format!(
                    "the server does not allow hosts to delete backups. Add `append_only = true` to the repository, and run this command on the server every day: {server_command}"
                ).into());
            }
            self.check_exit(&exit)?;
            record_prune();
        }
        Ok(())
    }

    /// Fails if an append-only server still has too many snapshots that it should have deleted.
    fn check_server_prunes(&self, outdated: &OutdatedSnapshots) -> Result<(), JobError> {
        let settings = &self.backup.settings;
        // The server prunes once a day and may be a day late, so about two days' worth of backups is
        // tolerated.
        let tolerated_count = 2 * SECONDS_PER_DAY * 1000 / interval_ms(&settings.schedule) + 2;
        let retention = settings.retention.map(|keep| server_retention(self.backup, &keep));
        let overdue_count = outdated
            .iter()
            .filter(|snapshot| snapshot.tags.iter().flatten().any(|tag| tag == EXPIRES_TAG))
            .filter(|snapshot| snapshot.age() > retention)
            .count();
        if overdue_count as u64 <= tolerated_count {
            return Ok(());
        }

        let server_command = self.server_command();
        Err(format!(
            "the server still has {overdue_count} of them. Run this command there every day: {server_command}"
        )
        .into())
    }

    /// Returns the [`server_prune_command`], or an empty string if no retention is configured.
    fn server_command(&self) -> String {
        self.backup
            .settings
            .retention
            .map(|keep| server_prune_command(self.backup, &keep))
            .unwrap_or_default()
    }

    /// Replaces the origin tags of the snapshots with those of this cluster and host.
    pub(super) fn retag_with_own_origin(
        &self,
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let own_tags = self.origin_tags();
        let previous_tags: BTreeSet<&String> = snapshots
            .iter()
            .flat_map(|snapshot| snapshot.tags.iter().flatten())
            .filter(|tag| tag.starts_with(CLUSTER_TAG_PREFIX) || tag.starts_with(MACHINE_TAG_PREFIX))
            .filter(|tag| !own_tags.split(',').any(|own_tag| own_tag == *tag))
            .collect();
        let mut arguments = vec![format!("--add={own_tags}")];
        arguments.extend(previous_tags.iter().map(|tag| format!("--remove={tag}")));

        if self.repository.append_only && !snapshots.is_empty() {
            arguments.push(format!("--add={EXPIRES_TAG}"));
            arguments.extend(snapshots.iter().map(|snapshot| snapshot.short_id().to_owned()));
            return Err(format!(
                "the server does not allow hosts to change backups. Run this command there: restic --repo DIRECTORY --password-file FILE tag {}",
                palisade_client::format_command(&arguments)
            ).into());
        }
        self.tag(&arguments, snapshots, run)
    }

    /// Runs `restic tag` with `options` on the snapshots.
    pub(super) fn tag(
        &self,
        options: &[String],
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        for batch in snapshots.chunks(MAX_IDS_PER_COMMAND) {
            let mut tag = self.command(&["tag"])?;
            tag.args(options).args(batch.iter().map(|snapshot| &snapshot.id));
            self.check_exit(&self.run_when_unlocked(run, LOCK_TIMEOUT, &mut tag, &mut |_| {})?)?;
        }
        Ok(())
    }
}

/// Returns how long an append-only server keeps every backup: the span of the longest rule in `keep`, in
/// whole days.
pub(crate) fn server_retention(backup: &LocalBackup, keep: &Retention) -> Duration {
    let backup_gap_s = backup.settings.schedule.longest_gap().0.div_ceil(1000);
    let mut days = MANUAL_HOLD_DAYS;
    for (rule, count) in keep.counts {
        let period_s = match rule {
            "hourly" => 3600,
            "daily" => SECONDS_PER_DAY,
            "weekly" => 7 * SECONDS_PER_DAY,
            "monthly" => 31 * SECONDS_PER_DAY,
            "yearly" => 366 * SECONDS_PER_DAY,
            _ => 0,
        };
        // A rule only counts periods that contain a backup, so it reaches back further if backups are rarer.
        let span_s = period_s.max(backup_gap_s).saturating_mul(count.into());
        days = days.max(span_s.div_ceil(SECONDS_PER_DAY));
    }
    Duration::from_secs(days.min(MAX_SERVER_RETENTION_DAYS) * SECONDS_PER_DAY)
}

/// Returns the command that an append-only server should run daily to apply `keep`.
///
/// A compromised host can add snapshots with any dates and tags. With a rule that keeps a number of
/// snapshots, or one per period, such forged snapshots could displace the real ones. That includes
/// `--keep-within-daily` and similar options. Plain `--keep-within` counts back from the newest snapshot that
/// is not in the server's future, so a forged snapshot cannot make it delete a backup that is younger than
/// the retention period.
pub(crate) fn server_prune_command(backup: &LocalBackup, keep: &Retention) -> String {
    // By default restic also groups by paths, so the last backup with an outdated list of paths would never
    // expire.
    format!(
        "restic --repo DIRECTORY --password-file FILE forget --tag {CLUSTER_TAG_PREFIX}{},{EXPIRES_TAG} --host {} --group-by host --keep-within {}d --keep-tag {PINNED_MARK} --prune",
        backup.origin.cluster,
        backup.name_in_repository,
        server_retention(backup, keep).as_secs() / SECONDS_PER_DAY
    )
}

/// Explains to the operator how to pin or unpin a snapshot on an append-only server.
pub(crate) fn server_pin_hint(snapshot: &BackupSnapshot, should_pin: bool) -> String {
    format!(
        "the server of {} does not allow hosts to change backups. Run this command there: restic --repo DIRECTORY --password-file FILE tag --{} {PINNED_MARK} {}",
        snapshot.repository,
        if should_pin { "add" } else { "remove" },
        snapshot.short_id()
    )
}

/// Returns the average time between two backups on a day with backups.
fn interval_ms(schedule: &Schedule) -> u64 {
    match schedule {
        Schedule::Every(every) => every.0,
        Schedule::At(times) => SECONDS_PER_DAY * 1000 / times.minutes_of_day.len().max(1) as u64,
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
