//! Computes the *recovery windows*: the periods in which a database can be restored to any second.
//!
//! A window starts at the end of a backup, and lasts for as long as the archived WAL continues without a gap.

use std::ops::RangeInclusive;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::info::BackupInfo;
use crate::job::JobError;
use crate::run::JobRun;

impl PgBackRest<'_> {
    pub(super) fn read_recovery_windows(
        &self,
        run: &JobRun<'_>,
    ) -> Result<Vec<RangeInclusive<u64>>, JobError> {
        let info = self.info(run)?;
        let mut windows: Vec<RangeInclusive<u64>> = Vec::new();
        for database in &info.db {
            let mut archive = ArchivedWal::list(self, &info, database.id, run)?.with_timelines(run)?;
            archive.list_from(0, run)?;

            let mut backups = info
                .backup
                .iter()
                .filter(|backup| backup.database.id == database.id && !backup.has_corrupt_pages())
                .peekable();
            while let Some(backup) = backups.next() {
                let start_s = backup.timestamp.stop;
                if let Some(end_s) = last_reachable_second(&archive, backup, backups.peek().copied())
                    && end_s > start_s
                {
                    match windows.last_mut() {
                        Some(last) if *last.end() >= start_s => *last = *last.start()..=end_s,
                        Some(_) | None => windows.push(start_s..=end_s),
                    }
                }
            }
        }
        Ok(windows)
    }
}

/// Returns the last second that can be restored from `backup`, up to the end of the `next` backup. Returns
/// `None` if the WAL is not known to lead beyond the backup itself.
fn last_reachable_second(
    archive: &ArchivedWal<'_>,
    backup: &BackupInfo,
    next: Option<&BackupInfo>,
) -> Option<u64> {
    let history = archive.timelines.history_at(Some(backup.timestamp.stop), archive.segment_size);
    let start = backup.wal_start()?.position;
    let end = backup.wal_end().filter(|end| history.contains_point(*end))?.position;

    let next_backup_s = next.map_or(u64::MAX, |next| next.timestamp.stop);
    if let Some(next_end) = next.and_then(BackupInfo::wal_end)
        && history.contains_point(next_end)
        && archive.first_missing_segment(&history, start, next_end.position.saturating_sub(1)).is_none()
    {
        return Some(next_backup_s);
    }

    // The window ends when the last segment before the first gap was archived.
    let segments = history.segments(start, archive.last_segment_start(&history)?, archive.segment_size);
    let (last_segment, &archived_at_s) =
        segments.map_while(|segment| archive.archived_at_s.get_key_value(&segment)).last()?;
    // If the segment's file is dated after the next backup, it must have been copied later. Its timestamp
    // then says nothing about when the writes in it happened.
    if last_segment.position >= end && archived_at_s < next_backup_s { Some(archived_at_s) } else { None }
}
