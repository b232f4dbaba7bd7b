//! The periods to whose every second a database can be restored, by the segments that the repository has now.

use std::ops::RangeInclusive;

use super::PgBackRest;
use super::info::Backup;
use super::stored::Stored;
use crate::job::Stopped;
use crate::run::Run;

impl PgBackRest<'_> {
    pub(super) fn periods(&self, run: &Run<'_>) -> Result<Vec<RangeInclusive<u64>>, Stopped> {
        let info = self.info(run)?;
        let mut periods: Vec<RangeInclusive<u64>> = Vec::new();
        for database in info.db.iter().map(|one| one.id) {
            let mut stored = Stored::list(self, &info, database, run)?.with_timelines(run)?;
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
fn reach(stored: &Stored<'_>, backup: &Backup, next: Option<&Backup>) -> Option<u64> {
    let history = stored.timelines.at(Some(backup.timestamp.stop), stored.size);
    let begin = backup.begin()?.position;
    let end = backup.end().filter(|end| history.passes(*end))?.position;
    let next_second = next.map_or(u64::MAX, |next| next.timestamp.stop);
    let next_end = next.and_then(Backup::end).filter(|end| history.passes(*end));
    if next_end.is_some_and(|end| stored.lacks(&history, begin, end.position.saturating_sub(1)).is_none()) {
        return Some(next_second);
    }
    let segments = history.segments(begin, stored.last(&history)?, stored.size);
    let (last, second) = segments.map_while(|one| stored.archived.get_key_value(&one)).last()?;
    // A file that was copied has a later time than its writes.
    (last.position >= end && *second < next_second).then_some(*second)
}
