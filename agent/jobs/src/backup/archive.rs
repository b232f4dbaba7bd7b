//! The job `archive-NAME`: sees to it that PostgreSQL's log reaches each repository without a gap, and raises an alarm if it does not.

use std::time::Duration;

use palisade_client::format_duration;

use super::BackupHere;
use super::tool::Tool;
use super::tool::pgbackrest::PgBackRest;
use crate::job::{RunsHere, Stopped, Succeeded, where_it_runs};
use crate::run::Run;
use crate::trouble::Trouble;

pub(super) const EVERY: Duration = Duration::from_secs(120);
/// A complete segment of the log reaches the repository sooner. Together with `archive_timeout`, this is the five minutes that may be lost.
const LATE_S: u64 = 60;
const OLDEST_WAITING_S: &str = "select coalesce(extract(epoch from now() - min(modification)), 0)::bigint from pg_ls_archive_statusdir() where name like '%.ready'";

pub(super) fn run(backup: &BackupHere, run: &Run<'_>) -> Result<Succeeded, Stopped> {
    let Some(first) = PgBackRest::all(backup).next() else { return Ok(Succeeded::default()) };
    first.archives(run)?;
    let (mut sent, mut failures) = (0, Vec::<Trouble>::new());
    for tool in PgBackRest::all(backup) {
        match tool.claim(run).and_then(|()| tool.fill_gaps(run)) {
            Ok(filled) => {
                sent += filled.sent;
                failures.extend(filled.gap.map(Trouble::from));
            }
            Err(Stopped::Failed(why)) => {
                failures.push(why.beginning_with(&format!(
                    "the WAL of PostgreSQL does not reach {}",
                    tool.repository().location
                )));
            }
            Err(elsewhere @ Stopped::NotHere(_)) => return Err(elsewhere),
        }
    }
    let waiting_s = || Ok::<u64, Stopped>(first.database.ask(OLDEST_WAITING_S, run)?.parse().unwrap_or(0));
    // PostgreSQL tries again only after a minute, or with the next segment.
    if waiting_s()? > LATE_S
        && let Err(why) = first.switch_log(run)
        && let late_s @ LATE_S.. = waiting_s()?
    {
        let time = format_duration(late_s * 1000);
        let late = format!(
            "the WAL of PostgreSQL has not reached the repository for {time}, so later writes are in no backup"
        );
        failures.push(why.into_trouble().beginning_with(&late));
    }
    Trouble::joined(failures).map_or(Ok(()), Err)?;
    match sent {
        0 => Ok("the archive has the WAL of PostgreSQL".to_owned().into()),
        sent => Ok(format!("sent {sent} WAL segments that the archive lacked").into()),
    }
}

/// Before a restore from the repository at `place`: a database that still runs here sends the rest of its log. A broken one cannot, and is
/// restored all the same.
pub(super) fn catch_up(backup: &BackupHere, place: &str, run: &Run<'_>) {
    let runs_here =
        |name: &str| crate::agent::status().is_ok_and(|status| where_it_runs(name, &status) == RunsHere::Yes);
    let Some(tool) = PgBackRest::all(backup).find(|tool| tool.repository().location == place) else { return };
    if backup.workload.as_deref().is_some_and(runs_here) && tool.claim(run).is_ok() {
        run.step("archiving the last writes");
        drop(tool.switch_log(run));
        drop(tool.fill_gaps(run));
    }
}
