//! `palisade backup list`: the last backups of this host, and those in a repository.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::Args;
use palisade_client::jobs::{JobFiles, JobStatus, has_scheduler};
use palisade_core::config::{Backup, BackupTask};
use palisade_jobs::backup::{BackupHere, Snapshot, size};
use palisade_jobs::time;
use serde::Serialize;

use crate::backups::{Backups, bar};
use crate::command::{Ended, Failure, ago, failed, print, span, table};

/// Show each backup with its last result, its last proof and its progress. With NAME, show the backups in the repository.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A backup. The command then lists what `palisade restore` can restore, and what the proofs on this host have measured.
    name: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A backup on this host, as `--json` prints it.
#[derive(Debug, Serialize)]
struct Row {
    /// Absent if each host saves itself.
    workload: Option<String>,
    /// The job that makes it, under the backup's own name.
    #[serde(flatten)]
    save: JobStatus,
    /// Its other jobs.
    jobs: Vec<JobStatus>,
}

pub(crate) fn run(Options { name, json }: &Options) -> Ended {
    let backups = Backups::of_this_host()?;
    let text = match name {
        Some(name) => stored(&backups.named(name)?, *json)?,
        None => {
            let rows = backups
                .cluster
                .backups
                .iter()
                .map(|backup| row(&backups, backup))
                .collect::<Result<Vec<_>, _>>()?;
            match rows.as_slice() {
                _ if *json => serde_json::to_string(&rows).map_err(Failure::unreadable)? + "\n",
                [] => "no backup is configured\n".to_owned(),
                rows => render(rows),
            }
        }
    };
    print(&text);
    if !json && !backups.cluster.backups.is_empty() && !has_scheduler() {
        eprintln!(
            "warning: no backups are made on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// The backups in the repositories that answer.
fn stored(backup: &BackupHere, json: bool) -> Result<String, Failure> {
    let (listed, silent): (Vec<_>, Vec<_>) = backup.snapshots().into_iter().partition(Result::is_ok);
    let silent: Vec<String> = silent.into_iter().filter_map(Result::err).collect();
    if listed.is_empty() {
        return Err(Failure::failed(silent.join(". ")));
    }
    silent.iter().for_each(|why| eprintln!("warning: {why}"));
    let snapshots: Vec<Snapshot> = listed.into_iter().flatten().flatten().collect();
    if json {
        return Ok(serde_json::to_string(&snapshots).map_err(Failure::unreadable)? + "\n");
    }
    let name = &backup.settings.name;
    if snapshots.is_empty() {
        return Ok(format!("the repository has no backup `{name}` yet\n"));
    }
    let with_heads = |heads: &[&str], rows: Vec<Vec<String>>| {
        table(&[vec![heads.iter().map(|head| (*head).to_owned()).collect()], rows].concat())
    };
    let cells = |one: &Snapshot| {
        let (bytes, note) =
            (one.bytes.map_or_else(|| "-".to_owned(), size), if one.complete { "" } else { "incomplete" });
        vec![time::shown(one.time), one.short_id().to_owned(), bytes, one.repository.clone(), note.to_owned()]
    };
    let mut text =
        with_heads(&["TIME", "SNAPSHOT", "SIZE", "REPOSITORY", ""], snapshots.iter().map(cells).collect());
    let proofs = JobFiles(&BackupTask::Prove.job(name)).record().unwrap_or_default().memory.proofs;
    if !proofs.is_empty() {
        let time = |ms| time::shown(SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        let rows = proofs
            .into_iter()
            .map(|one| vec![time(one.time_ms), one.snapshot, span(one.recovery_ms), span(one.loss_ms)]);
        text += &with_heads(&["PROVEN", "SNAPSHOT", "RESTORED IN", "AGE OF THE DATA"], rows.collect());
    }
    if let Some(command) = backup.command_for_server() {
        text += &format!("The server deletes old backups with:\n  {command}\n");
    }
    Ok(text)
}

fn row(backups: &Backups, backup: &Backup) -> Result<Row, Failure> {
    let status = |task: BackupTask| {
        JobFiles(&task.job(&backup.name))
            .status()
            .map_err(|error| failed("the result of the last run", &error))
    };
    let save = JobStatus { name: backup.name.clone(), every_ms: backup.schedule.longest().0, ..status(BackupTask::Save)? };
    let jobs =
        backup.tasks().filter(|task| *task != BackupTask::Save).map(status).collect::<Result<_, _>>()?;
    Ok(Row { workload: backups.here(backup).workload, save, jobs })
}

fn render(rows: &[Row]) -> String {
    let heads =
        ["BACKUP", "SAVES", "EVERY", "LAST BACKUP", "LAST PROOF", "STATE"].map(str::to_owned).to_vec();
    let cells = |Row { workload, save, jobs }: &Row| {
        let saves =
            workload.as_ref().map_or_else(|| "each host".to_owned(), |name| format!("workload {name}"));
        let proven_ms = jobs.iter().find(|job| job.proof.is_some()).and_then(|job| job.succeeded_ms);
        vec![
            save.name.clone(),
            saves,
            span(save.every_ms),
            ago(save.succeeded_ms),
            ago(proven_ms),
            state(save),
        ]
    };
    let lines: Vec<_> = std::iter::once(heads).chain(rows.iter().map(cells)).collect();
    let others = rows.iter().flat_map(|row| &row.jobs).filter(|job| job.not_here.is_none());
    let others: Vec<_> =
        others.map(|job| vec![job.name.clone(), ago(job.succeeded_ms), state(job)]).collect();
    let heads = ["JOB", "LAST SUCCESS", "STATE"].map(str::to_owned).to_vec();
    table(&lines) + &if others.is_empty() { String::new() } else { table(&[vec![heads], others].concat()) }
}

fn state(job: &JobStatus) -> String {
    let JobStatus { progress, not_here, failure, warning, result, .. } = job;
    let failure = failure.as_ref().map(|why| format!("FAILED: {why}"));
    let told = progress
        .as_ref()
        .map(bar)
        .or_else(|| not_here.clone())
        .or(failure)
        .or_else(|| warning.clone())
        .or_else(|| result.clone());
    told.unwrap_or_else(|| "has not run yet".to_owned())
}
