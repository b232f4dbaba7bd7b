//! Reads the times at which transactions ended from archived WAL, with `pg_waldump`.
//!
//! PostgreSQL recovers to a time by stopping at the first commit with a later date. That goes wrong in two
//! cases, which this module has to tell apart from an exact recovery:
//!
//! - If the clock of the database's host was ahead, the recovery stops too early.
//! - `DROP DATABASE` takes effect before its commit, so a recovery that stops at this commit is too late.

use std::time::{Duration, SystemTime};

use super::timelines::{WalPoint, parse_position};
use super::wal_supplier::{MAX_CLOCK_SKEW_S, WalSupplier};
use crate::backup::database::scratch::ScratchDatabase;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::{leftovers, time};

/// A transaction reads the clock before it writes its commit, so concurrent commits can be out of order by
/// up to this much.
pub(super) const MAX_REORDERING: Duration = Duration::from_secs(2);

/// A WAL record that commits, aborts or prepares a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TransactionEnd {
    pub(super) position: u64,
    pub(super) time: SystemTime,
}

impl TransactionEnd {
    /// Parses a line such as
    /// `rmgr: Transaction len (rec/tot): 34/ 34, tx: 734, lsn: 0/03000110, prev 0/030000D0, desc: COMMIT 2026-12-24 15:30:01.500000 UTC`.
    fn parse(line: &str) -> Option<Self> {
        let (header, description) = line.split_once(", desc: ")?;
        let position = parse_position(header.split_once("lsn: ")?.1.split(',').next()?)?;
        let (before_zone, _) = description.split_once(" UTC")?;
        let mut words = before_zone.rsplit(' ');
        let time_of_day = words.next()?;
        let date = words.next()?;
        Some(Self { position, time: time::parse(&format!("{date}T{time_of_day}Z"))? })
    }
}

/// Watches a sequence of commit times for a clock that was set back.
#[derive(Default)]
struct ClockWatch {
    latest: Option<SystemTime>,
}

impl ClockWatch {
    /// Returns the latest of the previous times, if `time` is too far before it.
    fn observe(&mut self, time: SystemTime) -> Option<SystemTime> {
        let latest = self.latest.map_or(time, |latest| latest.max(time));
        self.latest = Some(latest);
        if time + MAX_REORDERING < latest { Some(latest) } else { None }
    }
}

impl WalSupplier<'_> {
    /// Detects that the clock of the database's host was set back soon after `position`, where a recovery to
    /// `target_time` has stopped. The commit that stopped it may then be older than its date says.
    ///
    /// The search ends with the first segment that was archived well after `target_time`.
    pub(super) fn clock_step_failure(
        &mut self,
        position: u64,
        target_time: SystemTime,
        scratch: &ScratchDatabase<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<JobFailure>, JobError> {
        let search_end_s = time::unix_seconds(target_time).saturating_add(MAX_CLOCK_SKEW_S);
        let last_start = self.archive.last_segment_start(&self.history).unwrap_or(position);
        let mut clock = ClockWatch::default();
        let history = self.history.clone();
        for segment in history.segments(position, last_start, self.archive.segment_size) {
            for end in self.read_transaction_ends(segment, scratch, run)? {
                if end.position >= position
                    && let Some(latest) = clock.observe(end.time)
                {
                    return Ok(Some(describe_clock_step(latest, end.time)));
                }
            }
            // A time of zero means that the repository did not report one.
            let archived_at_s = self.archive.archived_at_s.get(&segment);
            if archived_at_s.is_none_or(|time_s| *time_s == 0 || *time_s > search_end_s) {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the position of the last transaction in `from..until` that ended by `target_time`.
    pub(super) fn last_transaction_end(
        &mut self,
        from: u64,
        until: u64,
        target_time: SystemTime,
        scratch: &ScratchDatabase<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<TransactionEnd>, JobError> {
        let segments: Vec<WalPoint> = self.history.segments(from, until, self.archive.segment_size).collect();
        for segment in segments.into_iter().rev() {
            let ends = self.read_transaction_ends(segment, scratch, run)?;
            let last = ends
                .into_iter()
                .rfind(|end| (from..until).contains(&end.position) && end.time <= target_time);
            if last.is_some() {
                return Ok(last);
            }
        }
        Ok(None)
    }

    /// Returns the transactions whose last record begins in `segment`. The list ends early where the WAL is
    /// missing or damaged, because that must not prevent a recovery to an earlier point.
    fn read_transaction_ends(
        &mut self,
        segment: WalPoint,
        scratch: &ScratchDatabase<'_>,
        run: &JobRun<'_>,
    ) -> Result<Vec<TransactionEnd>, JobError> {
        let size = self.archive.segment_size;
        let next_start = size.next_segment_start(segment.position);

        // A record can continue in the next segment. `pg_waldump` does not follow a fork, so both files are
        // named after the same timeline.
        let mut files = Vec::new();
        for source in [segment, self.history.segment(next_start, size)] {
            let file = scratch
                .wal_folder()
                .join(size.segment_name(WalPoint { timeline: segment.timeline, ..source }));
            if !self.supply_file(&size.segment_name(source), &file, run)? {
                break;
            }
            files.push(file);
        }
        if files.is_empty() {
            return Ok(Vec::new());
        }

        let mut ends = Vec::new();
        run.run_program(&mut scratch.dump_transactions_command(&files)?, &mut |line| {
            ends.extend(TransactionEnd::parse(line).filter(|end| end.position < next_start));
        })?;
        for file in &files {
            leftovers::remove(file)?;
        }
        Ok(ends)
    }
}

fn describe_clock_step(from: SystemTime, to: SystemTime) -> JobFailure {
    let from = time::format_utc(from);
    let to = time::format_utc(to);
    format!(
        "the restored data may be missing writes from before the requested time. The clock of the database's host was ahead, and was then set back from {from} to {to}. A restore to a time after {from} includes those writes, but also later ones"
    )
    .into()
}

#[cfg(test)]
mod tests {
    use palisade_os::time::from_unix_ms;

    use super::*;

    #[test]
    fn only_records_that_end_a_transaction_are_parsed() {
        let parse = |description: &str| {
            TransactionEnd::parse(&format!(
                "rmgr: Transaction len (rec/tot): 34/ 34, tx: 734, lsn: 1/03000110, prev 1/030000D0, desc: {description}"
            ))
        };
        let expected = Some(TransactionEnd { position: 0x1_0300_0110, time: from_unix_ms(7_500) });

        assert_eq!(parse("COMMIT 1970-01-01 00:00:07.500000 UTC; inval msgs: catcache 21"), expected);
        assert_eq!(parse("COMMIT_PREPARED 733: 1970-01-01 00:00:07.500000 UTC"), expected);
        assert_eq!(parse("PREPARE gid order 7: 1970-01-01 00:00:07.500000 UTC"), expected);
        assert_eq!(parse("ASSIGNMENT xtop 733: subxacts: 734"), None);
    }

    #[test]
    fn concurrent_commits_are_not_mistaken_for_a_clock_step() {
        let mut clock = ClockWatch::default();
        for time_ms in [10_000, 9_990, 50_000, 49_000] {
            assert_eq!(clock.observe(from_unix_ms(time_ms)), None);
        }
        assert_eq!(clock.observe(from_unix_ms(11_000)), Some(from_unix_ms(50_000)));
    }
}
