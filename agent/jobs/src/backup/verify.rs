//! The job `verify-NAME` reads one part of each repository every day, so that all data is read within four
//! weeks.
//!
//! The part is derived from the date, so after a failover the next host continues where the previous one
//! stopped. A run that an operator requests reads everything.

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
    let due_parts = if run.is_requested_by_operator {
        vec![None]
    } else {
        due_parts(run.history.borrow().verified_day, today)
    };
    let ledger = BackupLedger::read(backup);
    let output = backup.for_each_repository(|tool| {
        let lock = tool.lock_for_reading();
        let identity = repository::read_recording_damage(backup, tool, lock.as_ref(), || {
            repository::check_known(backup, tool, &ledger, run)
        })?;
        let mut verified_parts = Vec::new();
        for part in &due_parts {
            let description =
                part.map_or_else(|| "all data".to_owned(), |part| format!("part {part} of {VERIFY_PARTS}"));
            run.report_step(&format!("reading {description}"));
            let was_read =
                repository::read_recording_damage(backup, tool, lock.as_ref(), || tool.verify(*part, run))?;
            if was_read {
                verified_parts.push(description);
            }
        }
        let has_read_everything = due_parts == [None];
        if has_read_everything && ledger.damage(backup, tool).is_some() {
            BackupLedger::record_verdict(backup, tool, RepositoryVerdict::Sound)?;
        }

        // The ledger (the cluster's shared record of this backup) is read again, because verifying can take
        // hours, during which backups may be added or deleted.
        let ledger = BackupLedger::read(backup);
        let listed = repository::list_snapshots(backup, tool, &ledger, run)?;
        let warning = vanished::check(backup, tool, &identity, &ledger, &listed, run);
        let summary = if verified_parts.is_empty() {
            "nothing is due for verification today".to_owned()
        } else {
            format!("read {} without an error", verified_parts.join(", "))
        };
        Ok(JobOutput { warning, ..summary.into() })
    })?;
    run.history.borrow_mut().verified_day = Some(today);
    Ok(output)
}

/// Returns the parts for today and for all days since the last successful run. A part of `None` stands for
/// all data, as in `RepositoryTool::verify`.
fn due_parts(last_verified_day: Option<u64>, today: u64) -> Vec<Option<u64>> {
    let first_day = last_verified_day.map_or(today, |last_verified_day| today.min(last_verified_day + 1));
    if today - first_day + 1 >= VERIFY_PARTS {
        return vec![None];
    }
    (first_day..=today).map(|day| Some(day % VERIFY_PARTS + 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_is_skipped_when_the_clock_jumps() {
        for (last, today, expected, case) in [
            (None, 28, vec![Some(1)], "the first run"),
            (Some(54), 55, vec![Some(28)], "as usual"),
            (Some(54), 57, vec![Some(28), Some(1), Some(2)], "the host was off"),
            (Some(54), 20_000, vec![None], "the clock jumped forward"),
            (Some(20_000), 57, vec![Some(2)], "the clock jumped back"),
        ] {
            assert_eq!(due_parts(last, today), expected, "{case}");
        }
    }
}
