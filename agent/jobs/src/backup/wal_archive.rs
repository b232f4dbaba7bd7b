//! The job `archive-NAME`: sees to it that PostgreSQL's log reaches each repository without a gap, and raises
//! an alarm if it does not.

use std::time::Duration;

use palisade_client::format_duration;

use super::LocalBackup;
use super::tool::RepositoryTool;
use super::tool::pgbackrest::PgBackRest;
use crate::failure::JobFailure;
use crate::job::{JobAssignment, JobError, JobOutput, assign_to_workload_host};
use crate::run::JobRun;

pub(super) const INTERVAL: Duration = Duration::from_secs(120);
/// A complete segment of the log reaches the repository sooner. Together with `archive_timeout`, this is the
/// five minutes that may be lost.
const LATE_S: u64 = 60;
const OLDEST_WAITING_S: &str = "select coalesce(extract(epoch from now() - min(modification)), 0)::bigint from pg_ls_archive_statusdir() where name like '%.ready'";

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let Some(first) = PgBackRest::for_each_repository(backup).next() else { return Ok(JobOutput::default()) };
    first.check_archiving(run)?;
    let (mut sent, mut failures) = (0, Vec::<JobFailure>::new());
    for tool in PgBackRest::for_each_repository(backup) {
        match tool.claim_stanza(run).and_then(|()| tool.fill_archive_gaps(run)) {
            Ok(filled) => {
                sent += filled.sent_files;
                failures.extend(filled.gap_reason.map(JobFailure::from));
            }
            Err(JobError::Failed(why)) => {
                failures.push(why.with_prefix(&format!(
                    "the WAL of PostgreSQL does not reach {}",
                    tool.repository().location
                )));
            }
            Err(elsewhere @ JobError::NoLongerAssigned(_)) => return Err(elsewhere),
        }
    }
    let waiting_s = || Ok::<u64, JobError>(first.database.query(OLDEST_WAITING_S, run)?.parse().unwrap_or(0));
    // PostgreSQL tries again only after a minute, or with the next segment.
    if waiting_s()? > LATE_S
        && let Err(why) = first.switch_wal(run)
        && let late_s @ LATE_S.. = waiting_s()?
    {
        let time = format_duration(late_s * 1000);
        let late = format!(
            "the WAL of PostgreSQL has not reached the repository for {time}, so later writes are in no backup"
        );
        failures.push(why.into_failure().with_prefix(&late));
    }
    JobFailure::combine_all(failures).map_or(Ok(()), Err)?;
    match sent {
        0 => Ok("the archive has the WAL of PostgreSQL".to_owned().into()),
        sent => Ok(format!("sent {sent} WAL segments that the archive lacked").into()),
    }
}

/// Before a restore from the repository at `place`: a database that still runs here sends the rest of its
/// log. A broken one cannot, and is restored all the same.
pub(super) fn flush_before_restore(backup: &LocalBackup, place: &str, run: &JobRun<'_>) {
    let runs_here = |name: &str| {
        crate::agent::status()
            .is_ok_and(|status| assign_to_workload_host(name, &status) == JobAssignment::Assigned)
    };
    let Some(tool) = PgBackRest::for_each_repository(backup).find(|tool| tool.repository().location == place)
    else {
        return;
    };
    if backup.workload.as_deref().is_some_and(runs_here) && tool.claim_stanza(run).is_ok() {
        run.report_step("archiving the last writes");
        drop(tool.switch_wal(run));
        drop(tool.fill_archive_gaps(run));
    }
}
