//! The periods to whose every second a database can be restored, by the segments that the repository has now.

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
        let mut periods: Vec<RangeInclusive<u64>> = Vec::new();
        for database in info.db.iter().map(|one| one.id) {
            let mut stored = ArchivedWal::list(self, &info, database, run)?.with_timelines(run)?;
            stored.list_from(0, run)?;
            let mut backups = info
                .backup
                .iter()
                .filter(|one| one.database.id == database && one.error != Some(true))
                .peekable();
            while let Some(backup) = backups.next() {
                let own = backup.timestamp.stop;
                let Some(until) =
                    reach(&stored, backup, backups.peek().copied()).filter(|until| *until > own)
                else {
                    continue;
                };
                let from = periods.pop_if(|last| *last.end() >= own).map_or(own, |last| *last.start());
                periods.push(from..=until);
            }
        }
        Ok(periods)
    }
}

/// The last second before the `next` backup to which the log leads from this one. `None`: it has only its own moment.
fn reach(stored: &ArchivedWal<'_>, backup: &BackupInfo, next: Option<&BackupInfo>) -> Option<u64> {
    let history = stored.timelines.history_at(Some(backup.timestamp.stop), stored.segment_size);
    let begin = backup.wal_start()?.position;
    let end = backup.wal_end().filter(|end| history.contains_point(*end))?.position;
    let next_second = next.map_or(u64::MAX, |next| next.timestamp.stop);
    let next_end = next.and_then(BackupInfo::wal_end).filter(|end| history.contains_point(*end));
    if next_end.is_some_and(|end| {
        stored.first_missing_segment(&history, begin, end.position.saturating_sub(1)).is_none()
    }) {
        return Some(next_second);
    }
    let segments = history.segments(begin, stored.last_segment_start(&history)?, stored.segment_size);
    let (last, second) = segments.map_while(|one| stored.archived_at_s.get_key_value(&one)).last()?;
    // A file that was copied has a later time than its writes.
    (last.position >= end && *second < next_second).then_some(*second)
}
