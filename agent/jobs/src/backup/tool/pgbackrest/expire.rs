//! Deletes expired backups, and the WAL that no remaining backup needs.
//!
//! pgBackRest's own retention is switched off (see [`super::settings`]), so this is the only place that
//! deletes.

use std::time::SystemTime;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::info::{BackupInfo, StanzaInfo};
use crate::backup::retention::OutdatedSnapshots;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// At least this many of the newest full backups keep all WAL since their start.
const MIN_FULL_BACKUPS_WITH_WAL: usize = 2;

impl PgBackRest<'_> {
    pub(super) fn expire(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(newest_outdated) = outdated.iter().map(|snapshot| snapshot.id.as_str()).max() else {
            return Ok(());
        };
        self.claim_stanza(run)?;
        let before = self.info(run)?;
        let is_outdated = |label: &str| outdated.iter().any(|snapshot| snapshot.id == label);

        // pgBackRest deletes a backup together with all that build on it, so only whole chains may be
        // outdated.
        if let Some(backup) =
            before.backup.iter().find(|backup| is_outdated(&backup.label) != is_outdated(backup.full_label()))
        {
            return Err(format!(
                "backup {} can be deleted only together with backup {}",
                backup.label,
                backup.full_label()
            )
            .into());
        }
        for full in before.backup.iter().filter(|backup| backup.is_full() && is_outdated(&backup.label)) {
            self.run_command(&mut self.command(&["expire", &format!("--set={}", full.label)])?, run)?;
        }

        // pgBackRest exits with status 0 even if it did not find the backup.
        let after = self.info(run)?;
        if let Some(remaining) = after.backup.iter().find(|backup| is_outdated(&backup.label)) {
            return Err(format!(
                "pgBackRest did not delete backup {}. Run `pgbackrest verify`",
                remaining.label
            )
            .into());
        }

        let full_labels: Vec<&str> =
            after.backup.iter().filter(|backup| backup.is_full()).map(|backup| backup.full_label()).collect();
        let count_with_wal =
            full_backups_keeping_wal(&full_labels, newest_outdated, &self.chains_that_need_wal(&after, run)?);
        self.run_command(
            &mut self.command(&["expire", &format!("--repo1-retention-archive={count_with_wal}")])?,
            run,
        )
    }

    /// Returns the labels of the full backups whose WAL must be kept, because their chain contains a backup
    /// of another cluster, or one of the [`Self::recovery_window_backups`].
    fn chains_that_need_wal<'a>(
        &self,
        info: &'a StanzaInfo,
        run: &JobRun<'_>,
    ) -> Result<Vec<&'a str>, JobError> {
        let foreign = info.backup.iter().filter(|backup| {
            backup.origin().is_none_or(|origin| origin.cluster != self.backup.origin.cluster)
        });
        Ok(foreign.chain(self.recovery_window_backups(info, run)?).map(BackupInfo::full_label).collect())
    }

    /// Returns the backups that are needed to restore to any second within the last `full_every`.
    pub(super) fn recovery_window_backups<'a>(
        &self,
        info: &'a StanzaInfo,
        run: &JobRun<'_>,
    ) -> Result<Vec<&'a BackupInfo>, JobError> {
        let window_start_s = time::unix_seconds(SystemTime::now()).saturating_sub(self.full_every.as_secs());
        let intact_backups = || info.backup.iter().filter(|backup| !backup.has_corrupt_pages());
        // After a major upgrade, the period may begin in the database from before the upgrade, which has an
        // id of its own.
        let first_database_id = intact_backups()
            .rfind(|backup| backup.timestamp.stop <= window_start_s)
            .map_or(0, |backup| backup.database.id);

        let mut needed = Vec::new();
        for database_id in info.db.iter().map(|database| database.id).filter(|id| *id >= first_database_id) {
            let archive = ArchivedWal::list(self, info, database_id, run)?.with_timelines(run)?;
            let backups_of_database = || intact_backups().filter(|backup| backup.database.id == database_id);
            let ends: Vec<_> = backups_of_database()
                .filter_map(|backup| Some((backup.wal_end()?, backup.timestamp.stop)))
                .collect();
            let base_ends = archive.timelines.base_backups_since(window_start_s, &ends, archive.segment_size);
            needed.extend(
                backups_of_database()
                    .filter(|backup| backup.wal_end().is_some_and(|end| base_ends.contains(&end))),
            );
        }
        Ok(needed)
    }
}

/// Returns how many of the newest full backups keep all WAL since their start. Labels sort by time.
///
/// pgBackRest can only delete WAL from the oldest end. Full backups older than `newest_deleted` therefore
/// keep just the WAL that makes them consistent. The exception is a backup in `needed`: it keeps all its WAL,
/// and so does every later backup.
fn full_backups_keeping_wal(full_labels: &[&str], newest_deleted: &str, needed: &[&str]) -> usize {
    let keeping_wal = full_labels.iter().skip_while(|full| **full < newest_deleted && !needed.contains(full));
    keeping_wal.count().max(MIN_FULL_BACKUPS_WITH_WAL)
}

#[cfg(test)]
mod tests;
