//! The job `archive-NAME`: sees to it that PostgreSQL's log reaches the repository without a gap, and raises an alarm if it does not.

use std::time::Duration;

use palisade_client::span;

use super::BackupHere;
use super::tool::pgbackrest::PgBackRest;
use crate::job::{RunsHere, Stopped, Succeeded, where_it_runs};
use crate::run::Run;

pub(super) const EVERY: Duration = Duration::from_secs(120);
/// A complete segment of the log reaches the repository sooner. Together with `archive_timeout`, this is the five minutes that may be lost.
const LATE_S: u64 = 60;
const OLDEST_WAITING_S: &str = "select coalesce(extract(epoch from now() - min(modification)), 0)::bigint from pg_ls_archive_statusdir() where name like '%.ready'";

pub(super) fn run(backup: &BackupHere, run: &Run<'_>) -> Result<Succeeded, Stopped> {
    let mut sent = 0;
    for tool in PgBackRest::all(backup) {
        tool.archives(run)?;
        sent += tool.fill_gaps(run)?;
    }
    let Some(tool) = PgBackRest::all(backup).next() else { return Ok(Succeeded::default()) };
    let waiting_s = || Ok::<u64, Stopped>(tool.database.ask(OLDEST_WAITING_S, run)?.parse().unwrap_or(0));
    // PostgreSQL tries again only after a minute, or with the next segment.
    if waiting_s()? > LATE_S
        && let Err(why) = tool.switch_log(run)
    {
        let time = span(waiting_s()? * 1000);
        return Err(format!("the log of PostgreSQL has not reached the repository for {time}, so later writes are in no backup: {why}").into());
    }
    Ok(match sent {
        0 => "the archive has the log of PostgreSQL".to_owned().into(),
        sent => format!("sent {sent} segments of PostgreSQL's log that the archive lacked").into(),
    })
}

/// Before a restore: a database that still runs here sends the rest of its log. A broken one cannot, and is restored all the same.
pub(super) fn catch_up(backup: &BackupHere, run: &Run<'_>) {
    let runs_here =
        |name: &str| crate::agent::status().is_ok_and(|status| where_it_runs(name, &status) == RunsHere::Yes);
    if backup.settings.archives() && backup.workload.as_deref().is_some_and(runs_here) {
        run.step("archiving the last writes");
        PgBackRest::all(backup).for_each(|tool| drop(tool.fill_gaps(run)));
        PgBackRest::all(backup).take(1).for_each(|tool| drop(tool.switch_log(run)));
    }
}
