//! `palisade backup list`: the last backups, and those in a repository.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;
use palisade_client::jobs::{JobFiles, JobStatus, has_scheduler};
use palisade_client::running_restores::RunningRestore;
use palisade_client::{format_size, time};
use palisade_config::{BACKUP_READINESS_JOB, Backup, BackupTask};
use palisade_jobs::backup::{BackupSnapshot, LocalBackup, SnapshotOwner};
use palisade_os::time::from_unix_ms;
use serde::Serialize;

use crate::backups::{BackupContext, format_progress_bar};
use crate::command::{
    CommandError, CommandResult, format_ago, format_duration, format_table, io_error, print,
};
use crate::running_restores;

/// Show each backup with its last result, its last restore test and its progress. With NAME, show the backups in the repository.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A backup. The command then lists what `palisade restore` can restore, and what the restore tests have measured.
    name: Option<String>,
    /// With NAME: list the backups that another cluster has made in the same repository.
    #[arg(long, value_name = "NAME", requires = "name")]
    cluster: Option<String>,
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
    /// The names of those of its jobs that wait for their turn.
    queued: Vec<String>,
    /// The restores from this backup that are under way, on any host.
    restores: Vec<RunningRestore>,
}

pub(crate) fn run(Options { name, cluster, json }: &Options) -> CommandResult {
    let backups = BackupContext::load()?;
    let mut restores = running_restores::read_all(backups.status.as_ref(), &backups.local_host_name);
    restores.retain(|restore| name.as_ref().is_none_or(|name| *name == restore.backup));
    let text = match name {
        Some(name) => stored(&backups.find_stored(name)?, cluster.as_deref(), *json)?,
        None => {
            let rows = backups
                .cluster
                .backups
                .iter()
                .map(|backup| row(&backups, backup, &restores))
                .collect::<Result<Vec<_>, _>>()?;
            match rows.as_slice() {
                _ if *json => serde_json::to_string(&rows).map_err(CommandError::invalid_response)? + "\n",
                [] => "no backup is configured\n".to_owned() + &backups.describe_removed_guests(),
                rows => render(rows) + &backups.describe_removed_guests(),
            }
        }
    };
    print(&text);
    if !json {
        print(&running_restores::describe_all(&restores));
    }
    if !json && !backups.cluster.backups.is_empty() && !has_scheduler() {
        eprintln!(
            "warning: no backups are made on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// The backups in the repositories that answer.
fn stored(backup: &LocalBackup, cluster: Option<&str>, json: bool) -> Result<String, CommandError> {
    let (listed, silent): (Vec<_>, Vec<_>) = backup.snapshots().into_iter().partition(Result::is_ok);
    let silent: Vec<String> = silent.into_iter().filter_map(Result::err).collect();
    if listed.is_empty() {
        return Err(CommandError::failed(silent.join(". ")));
    }
    silent.iter().for_each(|why| eprintln!("warning: {why}"));
    let is_wanted = |one: &BackupSnapshot| match cluster {
        Some(name) => one.origin.as_ref().is_some_and(|maker| maker.cluster == name),
        None => one.owner != SnapshotOwner::OtherCluster,
    };
    let (snapshots, others): (Vec<BackupSnapshot>, Vec<_>) =
        listed.into_iter().flatten().flatten().partition(is_wanted);
    let others: BTreeSet<&str> =
        others.iter().filter_map(|one| Some(&*one.origin.as_ref()?.cluster)).collect();
    for other in others.iter().filter(|_| cluster.is_none() && !json) {
        eprintln!(
            "note: cluster {other} also has backups of this name there. To list them, add --cluster {other}"
        );
    }
    if json {
        return Ok(serde_json::to_string(&snapshots).map_err(CommandError::invalid_response)? + "\n");
    }
    let name = &backup.settings.name;
    if snapshots.is_empty() {
        return Ok(format!("the repository has no backup `{name}` yet\n"));
    }
    let with_heads = |heads: &[&str], rows: Vec<Vec<String>>| {
        format_table(&[vec![heads.iter().map(|head| (*head).to_owned()).collect()], rows].concat())
    };
    let cells = |one: &BackupSnapshot| {
        let bytes = one.bytes.map_or_else(|| "-".to_owned(), format_size);
        vec![time::format_utc(one.time), one.short_id().to_owned(), bytes, one.repository.clone(), marks(one)]
    };
    let mut text =
        with_heads(&["TIME", "SNAPSHOT", "SIZE", "REPOSITORY", ""], snapshots.iter().map(cells).collect());
    text.extend(backup.describe_recovery_windows().into_iter().map(|sentence| sentence + "\n"));
    backup.sync_job_records();
    let proofs = JobFiles(&BackupTask::RestoreTest.job_name(name))
        .read_record()
        .unwrap_or_default()
        .history
        .passed_restore_tests;
    if !proofs.is_empty() {
        let time = |ms| time::format_utc(from_unix_ms(ms));
        let rows = proofs.into_iter().map(|one| {
            vec![
                time(one.started_unix_ms),
                one.snapshot,
                format_duration(one.recovery_ms),
                format_duration(one.data_age_ms),
            ]
        });
        text += &with_heads(&["RESTORE TEST", "SNAPSHOT", "RESTORED IN", "AGE OF THE DATA"], rows.collect());
    }
    if snapshots.iter().any(|one| one.owner == SnapshotOwner::Unclaimed) {
        text += &format!(
            "An unclaimed backup does not name this cluster, so it is never deleted. If it is yours, run `palisade backup adopt {name}`\n"
        );
    }
    if let Some(command) = backup.server_prune_command() {
        text += &format!("The server deletes old backups with:\n  {command}\n");
    }
    Ok(text)
}

fn marks(one: &BackupSnapshot) -> String {
    let owner = match one.owner {
        SnapshotOwner::Own => None,
        SnapshotOwner::Unclaimed => Some("unclaimed"),
        SnapshotOwner::Manual => Some("made without Palisade"),
        SnapshotOwner::OtherCluster => Some("of another cluster"),
    };
    let hold = match one.pin_note.as_deref() {
        Some("") => Some("pinned".to_owned()),
        Some(note) => Some(format!("pinned: {note}")),
        None => {
            one.kept_until(SystemTime::now()).map(|until| format!("kept until {}", time::format_utc(until)))
        }
    };
    let marks = [(one.restore_tested, "proven"), (!one.complete, "incomplete"), (one.shrunk, "shrunk")];
    marks
        .into_iter()
        .filter_map(|(has_it, mark)| has_it.then_some(mark))
        .chain(owner)
        .chain(hold.as_deref())
        .collect::<Vec<_>>()
        .join(", ")
}

fn row(backups: &BackupContext, backup: &Backup, restores: &[RunningRestore]) -> Result<Row, CommandError> {
    let here = backups.local_backup(backup);
    // The scheduler keeps these records current. To ask every member about each of hundreds of guests would take long.
    if !backup.is_guest_backup() || !has_scheduler() {
        here.sync_job_records();
    }
    let status = |task: BackupTask| {
        JobFiles(&task.job_name(&backup.name))
            .status()
            .map_err(|error| io_error("the result of the last run", &error))
    };
    let save = JobStatus {
        name: backup.name.clone(),
        interval_ms: backup.schedule.longest_gap().0,
        // The row has this field already.
        workload: None,
        ..status(BackupTask::Save)?
    };
    let jobs =
        backup.tasks().filter(|task| *task != BackupTask::Save).map(status).collect::<Result<_, _>>()?;
    let is_queued = |job: &String| {
        JobFiles(job).read_scheduling().is_ok_and(|plan| plan.is_some_and(|plan| plan.is_queued))
    };
    let queued = backup.tasks().map(|task| task.job_name(&backup.name)).filter(is_queued).collect();
    let restores = restores.iter().filter(|restore| restore.backup == backup.name).cloned().collect();
    Ok(Row { workload: here.workload, save, jobs, queued, restores })
}

fn render(rows: &[Row]) -> String {
    let heads =
        ["BACKUP", "SAVES", "EVERY", "LAST BACKUP", "LAST RESTORE TEST", "STATE"].map(str::to_owned).to_vec();
    let cells = |Row { workload, save, jobs, queued, .. }: &Row| {
        let saves =
            workload.as_ref().map_or_else(|| "each host".to_owned(), |name| format!("workload {name}"));
        let proven_ms =
            jobs.iter().find(|job| job.last_restore_test.is_some()).and_then(|job| job.last_success_ago_ms);
        vec![
            save.name.clone(),
            saves,
            format_duration(save.interval_ms),
            format_ago(save.last_success_ago_ms),
            format_ago(proven_ms),
            state(save, queued.contains(&BackupTask::Save.job_name(&save.name))),
        ]
    };
    let lines: Vec<_> = std::iter::once(heads).chain(rows.iter().map(cells)).collect();
    let ready = JobFiles(BACKUP_READINESS_JOB).status().ok().filter(|job| job.failure.is_some());
    let others = rows.iter().flat_map(|row| row.jobs.iter().map(|job| (job, row.queued.contains(&job.name))));
    let others = others
        .chain(ready.iter().map(|job| (job, false)))
        .filter(|(job, _)| job.not_run_here_reason.is_none());
    let others: Vec<_> = others
        .map(|(job, is_queued)| {
            // "never" would read as a failure.
            let is_new = job.last_success_ago_ms.is_none() && job.failure.is_none();
            let success = if is_new { "-".to_owned() } else { format_ago(job.last_success_ago_ms) };
            vec![job.name.clone(), success, state(job, is_queued)]
        })
        .collect();
    let heads = ["JOB", "LAST SUCCESS", "STATE"].map(str::to_owned).to_vec();
    format_table(&lines)
        + &if others.is_empty() { String::new() } else { format_table(&[vec![heads], others].concat()) }
}

fn state(job: &JobStatus, is_queued: bool) -> String {
    let JobStatus { progress, not_run_here_reason: not_here, failure, warning, result, .. } = job;
    let failure = failure.as_ref().map(|why| format!("FAILED: {why}"));
    let told = progress
        .as_ref()
        .map(format_progress_bar)
        .or_else(|| not_here.clone())
        .or(failure)
        .or_else(|| is_queued.then(|| "waits for its turn".to_owned()))
        .or_else(|| warning.clone())
        .or_else(|| result.clone());
    told.unwrap_or_else(|| "has not run yet".to_owned())
}
