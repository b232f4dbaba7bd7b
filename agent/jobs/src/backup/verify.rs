//! The job `verify-NAME`: reads a part of each repository every day, so that all of it is read within four
//! weeks. The date says which part, so the next host goes on where the last one stopped.

use std::time::{Duration, SystemTime};

use super::ledger::{BackupLedger, RepositoryVerdict};
use super::tool::VERIFY_PARTS;
use super::{LocalBackup, repository, vanished};
use crate::job::{JobError, JobOutput};
use crate::run::JobRun;
use crate::time;

pub(super) const INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let today = time::unix_seconds(SystemTime::now()) / INTERVAL.as_secs();
    let parts = if run.is_requested_by_operator {
        vec![None]
    } else {
        parts(run.history.borrow().verified_day, today)
    };
    let ledger = BackupLedger::read(backup);
    let verified = backup.for_each_repository(|tool| {
        let lock = tool.lock_for_reading();
        let identity = repository::read_recording_damage(backup, tool, lock.as_ref(), || {
            repository::check_known(backup, tool, &ledger, run)
        })?;
        let mut read = Vec::new();
        for part in &parts {
            let words =
                part.map_or_else(|| "all data".to_owned(), |part| format!("part {part} of {VERIFY_PARTS}"));
            run.report_step(&format!("reading {words}"));
            read.extend(
                repository::read_recording_damage(backup, tool, lock.as_ref(), || tool.verify(*part, run))?
                    .then_some(words),
            );
        }
        if parts == [None] && ledger.damage(backup, tool).is_some() {
            BackupLedger::record_verdict(backup, tool, RepositoryVerdict::Sound)?;
        }
        // Reading can take hours, in which backups are made and deleted.
        let ledger = BackupLedger::read(backup);
        let listed = repository::list_snapshots(backup, tool, &ledger, run)?;
        let warning = vanished::check(backup, tool, &identity, &ledger, &listed, run);
        let summary = match read.is_empty() {
            true => "nothing is to be read today".to_owned(),
            false => format!("read {} without an error", read.join(", ")),
        };
        Ok(JobOutput { warning, ..summary.into() })
    })?;
    run.history.borrow_mut().verified_day = Some(today);
    Ok(verified)
}

/// Today's part, and those of the days that were missed, or on which it failed. `None`: all data.
fn parts(last: Option<u64>, today: u64) -> Vec<Option<u64>> {
    let first = last.map_or(today, |last| today.min(last + 1));
    if today - first + 1 >= VERIFY_PARTS {
        return vec![None];
    }
    (first..=today).map(|day| Some(day % VERIFY_PARTS + 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_is_left_out_whatever_the_clock_does() {
        for (last, today, expected, case) in [
            (None, 28, vec![Some(1)], "the first run"),
            (Some(54), 55, vec![Some(28)], "as usual"),
            (Some(54), 57, vec![Some(28), Some(1), Some(2)], "the host was off"),
            (Some(54), 20_000, vec![None], "the clock jumped forward"),
            (Some(20_000), 57, vec![Some(2)], "the clock jumped back"),
        ] {
            assert_eq!(parts(last, today), expected, "{case}");
        }
    }
}
