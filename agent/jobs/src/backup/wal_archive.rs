//! The job `archive-NAME` makes sure that PostgreSQL's write-ahead log (WAL) reaches each repository.
//!
//! A restore can replay the WAL only up to its first gap. The job therefore sends any missing segments that
//! it can still find, and fails, which raises an alarm, if a gap remains or archiving falls behind.

use std::time::Duration;

use palisade_client::format_duration;

use super::LocalBackup;
use super::tool::RepositoryTool;
use super::tool::pgbackrest::PgBackRest;
use crate::failure::JobFailure;
use crate::job::{JobAssignment, JobError, JobOutput, assign_to_workload_host};
use crate::run::JobRun;

pub(super) const INTERVAL: Duration = Duration::from_secs(120);
/// The time within which a finished WAL segment must be archived. Together with `archive_timeout`, this
/// limits the loss of data to five minutes.
const ARCHIVE_DELAY_MAX_S: u64 = 60;
const ARCHIVE_DELAY_QUERY: &str = "select coalesce(extract(epoch from now() - min(modification)), 0)::bigint from pg_ls_archive_statusdir() where name like '%.ready'";

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let Some(first) = PgBackRest::for_each_repository(backup).next() else { return Ok(JobOutput::default()) };
    first.check_archiving(run)?;

    let mut sent_count = 0;
    let mut failures: Vec<JobFailure> = Vec::new();
    for tool in PgBackRest::for_each_repository(backup) {
        match tool.claim_stanza(run).and_then(|()| tool.fill_archive_gaps(run)) {
            Ok(report) => {
                sent_count += report.sent_files;
                failures.extend(report.gap_reason.map(JobFailure::from));
            }
            Err(JobError::Failed(error)) => {
                failures.push(error.with_prefix(&format!(
                    "the WAL of PostgreSQL is not reaching {}",
                    tool.repository().location
                )));
            }
            Err(error @ JobError::NoLongerAssigned(_)) => return Err(error),
        }
    }

    let read_delay_s =
        || Ok::<u64, JobError>(first.database.query(ARCHIVE_DELAY_QUERY, run)?.parse().unwrap_or(0));
    // PostgreSQL retries failed archiving only after a minute, or when the next segment is finished. Before
    // reporting a delay, trigger a retry by switching to a new segment.
    if read_delay_s()? > ARCHIVE_DELAY_MAX_S
        && let Err(error) = first.switch_wal(run)
        && let delay_s @ ARCHIVE_DELAY_MAX_S.. = read_delay_s()?
    {
        let time = format_duration(delay_s * 1000);
        let effect = format!(
            "the WAL of PostgreSQL has not reached the repository for {time}, so later writes are in no backup"
        );
        failures.push(error.into_failure().with_prefix(&effect));
    }

    if let Some(failure) = JobFailure::combine_all(failures) {
        return Err(failure.into());
    }
    match sent_count {
        0 => Ok("the archive has the WAL of PostgreSQL".to_owned().into()),
        sent_count => Ok(format!("sent {sent_count} WAL segments that were missing from the archive").into()),
    }
}

/// Makes a database that still runs on this host archive the rest of its WAL to the repository at `location`.
/// Errors are ignored, because a broken database must be restorable too.
pub(super) fn flush_before_restore(backup: &LocalBackup, location: &str, run: &JobRun<'_>) {
    let runs_here = |name: &str| {
        crate::agent::status()
            .is_ok_and(|status| assign_to_workload_host(name, &status) == JobAssignment::Assigned)
    };
    let Some(tool) =
        PgBackRest::for_each_repository(backup).find(|tool| tool.repository().location == location)
    else {
        return;
    };
    if backup.workload.as_deref().is_some_and(runs_here) && tool.claim_stanza(run).is_ok() {
        run.report_step("archiving the last writes");
        drop(tool.switch_wal(run));
        drop(tool.fill_archive_gaps(run));
    }
}
