//! `palisade backup list`: shows the state of the configured backups, or the contents of one backup's
//! repositories.
//!
//! Without a name, the command reads the records that the backup jobs keep on this host. With a name, it
//! queries the repositories and lists their *snapshots*, which are the individual saved versions.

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

/// List the configured backups, or the snapshots of one backup.
///
/// Without NAME, shows the last result, the last restore test and the progress of each backup.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// List the snapshots of this backup that can be restored, and the results of its restore tests.
    name: Option<String>,
    /// With NAME: list the backups that another cluster has made in the same repository.
    #[arg(long, value_name = "NAME", requires = "name")]
    cluster: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The state of one configured backup on this host, as `--json` prints it.
#[derive(Debug, Serialize)]
struct BackupRow {
    /// The workload that is backed up. `None` if each host backs up its own files.
    workload: Option<String>,
    /// The status of the job that makes the backups. The `name` field holds the name of the backup instead of
    /// the job's.
    #[serde(flatten)]
    save: JobStatus,
    /// The backup's other jobs, such as the restore test.
    jobs: Vec<JobStatus>,
    /// The names of the backup's jobs that are waiting in the queue.
    queued: Vec<String>,
    /// The restores from this backup that are in progress on any host.
    restores: Vec<RunningRestore>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let context = BackupContext::load()?;
    let mut restores = running_restores::read_all(context.status.as_ref(), &context.local_host_name);
    let text = match &options.name {
        Some(name) => {
            restores.retain(|restore| restore.backup == *name);
            list_snapshots(&context.find_stored(name)?, options)?
        }
        None => list_backups(&context, &restores, options)?,
    };
    print(&text);
    if options.json {
        return Ok(ExitCode::SUCCESS);
    }

    print(&running_restores::describe_all(&restores));
    if !context.cluster.backups.is_empty() && !has_scheduler() {
        eprintln!(
            "warning: backups do not run on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the snapshots of `backup`. An unreachable repository only causes a warning, as long as another one
/// answers.
fn list_snapshots(backup: &LocalBackup, options: &Options) -> Result<String, CommandError> {
    let is_requested = |snapshot: &BackupSnapshot| match &options.cluster {
        Some(cluster) => snapshot.origin.as_ref().is_some_and(|origin| origin.cluster == *cluster),
        None => snapshot.owner != SnapshotOwner::OtherCluster,
    };
    let (snapshots, hidden): (Vec<_>, Vec<_>) = read_snapshots(backup)?.into_iter().partition(is_requested);
    if options.json {
        return Ok(serde_json::to_string(&snapshots).map_err(CommandError::invalid_response)? + "\n");
    }

    if options.cluster.is_none() {
        let other_clusters: BTreeSet<&str> =
            hidden.iter().filter_map(|snapshot| Some(snapshot.origin.as_ref()?.cluster.as_str())).collect();
        for cluster in other_clusters {
            eprintln!(
                "note: cluster {cluster} also has backups with this name in the repository. To list them, add --cluster {cluster}"
            );
        }
    }
    let name = &backup.settings.name;
    if snapshots.is_empty() {
        return Ok(format!("the repository has no backup `{name}` yet\n"));
    }

    let mut text = format_snapshots(&snapshots);
    text.extend(backup.describe_recovery_windows().into_iter().map(|sentence| sentence + "\n"));
    backup.sync_job_records();
    text += &format_passed_restore_tests(name);
    if snapshots.iter().any(|snapshot| snapshot.owner == SnapshotOwner::Unclaimed) {
        text += &format!(
            "Unclaimed backups are not tagged with this cluster, so they are never deleted. If they are yours, run `palisade backup adopt {name}`\n"
        );
    }
    if let Some(command) = backup.server_prune_command() {
        text += &format!("The server deletes old backups with:\n  {command}\n");
    }
    Ok(text)
}

fn read_snapshots(backup: &LocalBackup) -> Result<Vec<BackupSnapshot>, CommandError> {
    let mut listings = Vec::new();
    let mut errors = Vec::new();
    for result in backup.snapshots() {
        match result {
            Ok(listing) => listings.push(listing),
            Err(error) => errors.push(error),
        }
    }
    if listings.is_empty() {
        return Err(CommandError::failed(errors.join(". ")));
    }
    for error in errors {
        eprintln!("warning: {error}");
    }
    Ok(listings.into_iter().flatten().collect())
}

fn format_snapshots(snapshots: &[BackupSnapshot]) -> String {
    let mut table = vec![["TIME", "SNAPSHOT", "SIZE", "REPOSITORY", ""].map(str::to_owned).to_vec()];
    for snapshot in snapshots {
        table.push(vec![
            time::format_utc(snapshot.time),
            snapshot.short_id().to_owned(),
            snapshot.bytes.map_or_else(|| "-".to_owned(), format_size),
            snapshot.repository.clone(),
            format_snapshot_labels(snapshot),
        ]);
    }
    format_table(&table)
}

/// Returns a table of the restore tests that the backup has passed, or an empty string if there are none.
fn format_passed_restore_tests(backup_name: &str) -> String {
    let record = JobFiles(&BackupTask::RestoreTest.job_name(backup_name)).read_record().unwrap_or_default();
    let tests = record.history.passed_restore_tests;
    if tests.is_empty() {
        return String::new();
    }
    let mut table = vec![["RESTORE TEST", "SNAPSHOT", "RESTORED IN", "DATA AGE"].map(str::to_owned).to_vec()];
    for test in tests {
        table.push(vec![
            time::format_utc(from_unix_ms(test.started_unix_ms)),
            test.snapshot,
            format_duration(test.recovery_ms),
            format_duration(test.data_age_ms),
        ]);
    }
    format_table(&table)
}

fn format_snapshot_labels(snapshot: &BackupSnapshot) -> String {
    let mut labels = Vec::new();
    if snapshot.restore_tested {
        labels.push("tested");
    }
    if !snapshot.complete {
        labels.push("incomplete");
    }
    if snapshot.shrunk {
        labels.push("shrunk");
    }
    match snapshot.owner {
        SnapshotOwner::Own => {}
        SnapshotOwner::Unclaimed => labels.push("unclaimed"),
        SnapshotOwner::Manual => labels.push("made without Palisade"),
        SnapshotOwner::OtherCluster => labels.push("from another cluster"),
    }
    let retention_label = match snapshot.pin_note.as_deref() {
        Some("") => Some("pinned".to_owned()),
        Some(note) => Some(format!("pinned: {note}")),
        None => snapshot
            .kept_until(SystemTime::now())
            .map(|until| format!("kept until {}", time::format_utc(until))),
    };
    labels.extend(retention_label.as_deref());
    labels.join(", ")
}

/// Lists the configured backups with the state of their jobs.
fn list_backups(
    context: &BackupContext,
    restores: &[RunningRestore],
    options: &Options,
) -> Result<String, CommandError> {
    let mut rows = Vec::new();
    for backup in &context.cluster.backups {
        rows.push(read_backup_row(context, backup, restores)?);
    }
    if options.json {
        return Ok(serde_json::to_string(&rows).map_err(CommandError::invalid_response)? + "\n");
    }
    let tables = if rows.is_empty() {
        "no backup is configured\n".to_owned()
    } else {
        format_backups(&rows) + &format_other_jobs(&rows)
    };
    Ok(tables + &context.describe_removed_guests())
}

fn read_backup_row(
    context: &BackupContext,
    backup: &Backup,
    restores: &[RunningRestore],
) -> Result<BackupRow, CommandError> {
    let local_backup = context.local_backup(backup);
    // A sync asks every member for its job records, which would be slow with hundreds of guests. The
    // scheduler keeps the records of guests up to date, so they need no sync while it is running.
    if !backup.is_guest_backup() || !has_scheduler() {
        local_backup.sync_job_records();
    }
    let job_status = |task: BackupTask| {
        JobFiles(&task.job_name(&backup.name))
            .status()
            .map_err(|error| io_error("the result of the last run", &error))
    };
    let save = JobStatus {
        name: backup.name.clone(),
        interval_ms: backup.schedule.longest_gap().0,
        // `BackupRow` has its own field `workload`, and the flattened JSON must not contain the key twice.
        workload: None,
        ..job_status(BackupTask::Save)?
    };
    let jobs =
        backup.tasks().filter(|task| *task != BackupTask::Save).map(job_status).collect::<Result<_, _>>()?;
    let is_queued = |job_name: &String| {
        JobFiles(job_name)
            .read_scheduling()
            .is_ok_and(|scheduling| scheduling.is_some_and(|scheduling| scheduling.is_queued))
    };
    let queued = backup.tasks().map(|task| task.job_name(&backup.name)).filter(is_queued).collect();
    let restores = restores.iter().filter(|restore| restore.backup == backup.name).cloned().collect();
    Ok(BackupRow { workload: local_backup.workload, save, jobs, queued, restores })
}

fn format_backups(rows: &[BackupRow]) -> String {
    let header = ["BACKUP", "SOURCE", "EVERY", "LAST BACKUP", "LAST RESTORE TEST", "STATE"];
    let mut table = vec![header.map(str::to_owned).to_vec()];
    for BackupRow { workload, save, jobs, queued, .. } in rows {
        let subject =
            workload.as_ref().map_or_else(|| "each host".to_owned(), |name| format!("workload {name}"));
        let restore_tested_ago_ms =
            jobs.iter().find(|job| job.last_restore_test.is_some()).and_then(|job| job.last_success_ago_ms);
        let is_queued = queued.contains(&BackupTask::Save.job_name(&save.name));
        table.push(vec![
            save.name.clone(),
            subject,
            format_duration(save.interval_ms),
            format_ago(save.last_success_ago_ms),
            format_ago(restore_tested_ago_ms),
            describe_job_state(save, is_queued),
        ]);
    }
    format_table(&table)
}

/// Returns a table of the backups' other jobs that run on this host, or an empty string if there are none.
/// The job that checks whether this host is ready to make backups is listed only if it has failed.
fn format_other_jobs(rows: &[BackupRow]) -> String {
    let failed_readiness_job =
        JobFiles(BACKUP_READINESS_JOB).status().ok().filter(|job| job.failure.is_some());
    let jobs = rows.iter().flat_map(|row| row.jobs.iter().map(|job| (job, row.queued.contains(&job.name))));

    let mut table = Vec::new();
    for (job, is_queued) in jobs.chain(failed_readiness_job.as_ref().map(|job| (job, false))) {
        if job.not_run_here_reason.is_some() {
            continue;
        }
        // For a job that has not run yet, "never" would look like a failure.
        let is_new = job.last_success_ago_ms.is_none() && job.failure.is_none();
        let last_success = if is_new { "-".to_owned() } else { format_ago(job.last_success_ago_ms) };
        table.push(vec![job.name.clone(), last_success, describe_job_state(job, is_queued)]);
    }
    if table.is_empty() {
        return String::new();
    }
    table.insert(0, ["JOB", "LAST SUCCESS", "STATE"].map(str::to_owned).to_vec());
    format_table(&table)
}

fn describe_job_state(job: &JobStatus, is_queued: bool) -> String {
    if let Some(progress) = &job.progress {
        format_progress_bar(progress)
    } else if let Some(reason) = &job.not_run_here_reason {
        reason.clone()
    } else if let Some(error) = &job.failure {
        format!("FAILED: {error}")
    } else if is_queued {
        "queued".to_owned()
    } else if let Some(message) = job.warning.as_ref().or(job.result.as_ref()) {
        message.clone()
    } else {
        "has not run yet".to_owned()
    }
}
