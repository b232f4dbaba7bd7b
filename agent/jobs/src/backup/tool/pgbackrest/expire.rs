//! Deletes backups, and the log before them. pgBackRest deletes nothing by itself (`settings`).

use std::time::SystemTime;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::info::{BackupInfo, StanzaInfo};
use crate::backup::retention::OutdatedSnapshots;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// Every second since so many full backups can always be restored.
const FULLS_WITH_LOG: usize = 2;

impl PgBackRest<'_> {
    pub(super) fn expire(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(newest) = outdated.iter().map(|one| one.id.as_str()).max() else { return Ok(()) };
        self.claim_stanza(run)?;
        let before = self.info(run)?;
        let is_outdated = |label: &str| outdated.iter().any(|one| one.id == label);
        // pgBackRest deletes all backups that build on the given one.
        if let Some(one) =
            before.backup.iter().find(|one| is_outdated(&one.label) != is_outdated(one.full_label()))
        {
            return Err(format!(
                "backup {} can be deleted only together with backup {}",
                one.label,
                one.full_label()
            )
            .into());
        }
        for full in
            before.backup.iter().filter(|one| one.label == one.full_label() && is_outdated(&one.label))
        {
            self.run_command(&mut self.command(&["expire", &format!("--set={}", full.label)])?, run)?;
        }
        // It ends with status 0 also if it has not found the backup.
        let after = self.info(run)?;
        if let Some(left) = after.backup.iter().find(|one| is_outdated(&one.label)) {
            return Err(
                format!("pgBackRest has not deleted backup {}. Run `pgbackrest verify`", left.label).into()
            );
        }
        let fulls: Vec<&str> = after
            .backup
            .iter()
            .filter(|one| one.label == one.full_label())
            .map(|one| one.full_label())
            .collect();
        let with_log = full_backups_keeping_wal(&fulls, newest, &self.chains_that_need_log(&after, run)?);
        self.run_command(
            &mut self.command(&["expire", &format!("--repo1-retention-archive={with_log}")])?,
            run,
        )
    }

    /// The chains with a backup that is not ours, or that is promised.
    fn chains_that_need_log<'a>(
        &self,
        info: &'a StanzaInfo,
        run: &JobRun<'_>,
    ) -> Result<Vec<&'a str>, JobError> {
        let foreign = info
            .backup
            .iter()
            .filter(|one| one.origin().is_none_or(|maker| maker.cluster != self.backup.origin.cluster));
        Ok(foreign.chain(self.recovery_window_backups(info, run)?).map(BackupInfo::full_label).collect())
    }

    /// The backups that restore every second of the last `full_every`.
    pub(super) fn recovery_window_backups<'a>(
        &self,
        info: &'a StanzaInfo,
        run: &JobRun<'_>,
    ) -> Result<Vec<&'a BackupInfo>, JobError> {
        let since = time::unix_seconds(SystemTime::now()).saturating_sub(self.full_every.as_secs());
        let sound = || info.backup.iter().filter(|one| one.error != Some(true));
        // After a major upgrade, the period may begin in an earlier database.
        let first = sound().rfind(|one| one.timestamp.stop <= since).map_or(0, |one| one.database.id);
        let mut promised = Vec::new();
        for database in info.db.iter().map(|one| one.id).filter(|id| *id >= first) {
            let stored = ArchivedWal::list(self, info, database, run)?.with_timelines(run)?;
            let own = || sound().filter(|one| one.database.id == database);
            let ends: Vec<_> = own().filter_map(|one| Some((one.wal_end()?, one.timestamp.stop))).collect();
            let bases = stored.timelines.base_backups_since(since, &ends, stored.segment_size);
            promised.extend(own().filter(|one| one.wal_end().is_some_and(|end| bases.contains(&end))));
        }
        Ok(promised)
    }
}

/// So many of the newest full backups keep all log since their begin. pgBackRest can delete the log only from its oldest end, so the backups
/// before a deleted one keep only the log of their own moment.
fn full_backups_keeping_wal(fulls: &[&str], deleted: &str, needed: &[&str]) -> usize {
    let since = fulls.iter().skip_while(|full| **full < deleted && !needed.contains(full));
    since.count().max(FULLS_WITH_LOG)
}

#[cfg(test)]
mod tests;
