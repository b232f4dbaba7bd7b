//! Support for the backup and restore commands: looks up configured backups, runs their jobs on demand, and
//! shows a job's progress.
//!
//! A *job* is one task of a backup, such as saving or a restore test. Each job runs in its own systemd unit,
//! and reports its progress and result through files ([`JobFiles`]).

mod removed_guests;
pub(crate) mod selection;

use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use palisade_client::jobs::{JobFiles, JobProgress};
use palisade_client::{AGENT_SOCKET, Status, format_size, join_with_and, time};
use palisade_config::{Backup, BackupTask, Cluster, Host};
use palisade_jobs::backup::LocalBackup;
use palisade_jobs::start::{start, unit_name};
use palisade_jobs::{Job, JobAssignment};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, terminal};

/// How often a running job is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The configuration and the cluster state that a backup command works with.
pub(crate) struct BackupContext {
    pub(crate) cluster: Cluster,
    /// `None` if the local agent does not answer.
    pub(crate) status: Option<Status>,
    /// Empty if this machine is not a host of the cluster.
    pub(crate) local_host_name: String,
}

impl BackupContext {
    pub(crate) fn load() -> Result<Self, CommandError> {
        let cluster = load_config(Path::new(CONFIG_PATH))?;
        let status = agent_socket::status(Path::new(AGENT_SOCKET)).ok();
        let local_host_name = match &status {
            Some(status) => status.host.clone(),
            None => palisade_agent::identity::find_local_host(&cluster)
                .map_or_else(String::new, |host| host.name.clone()),
        };
        Ok(Self { cluster, status, local_host_name })
    }

    /// Returns the configured backup called `name`.
    pub(crate) fn find(&self, name: &str) -> Result<LocalBackup, CommandError> {
        match self.cluster.backups.iter().find(|backup| backup.name == name) {
            Some(backup) => Ok(self.local_backup(backup)),
            None => Err(CommandError::usage(self.unknown_backup_message(name))),
        }
    }

    fn unknown_backup_message(&self, name: &str) -> String {
        let known: Vec<&str> = self.cluster.backups.iter().map(|backup| backup.name.as_str()).collect();
        if self.guest_backup().is_some_and(|backup| backup.settings.name == name) {
            format!(
                "backup `{name}` saves each VM under its own name. Run `palisade backup list`, and use one of the names that it shows"
            )
        } else if known.is_empty() {
            format!("there is no backup `{name}`. To create it, add a [[backup]] to {CONFIG_PATH}")
        } else {
            format!("there is no backup `{name}`. Configured: {}", known.join(", "))
        }
    }

    /// Like [`Self::find`], but returns one instance per host if the backup belongs to no workload. Every
    /// host makes such a backup separately.
    pub(crate) fn find_for_each_host(&self, name: &str) -> Result<Vec<LocalBackup>, CommandError> {
        let backup = self.find(name)?;
        if backup.workload.is_some() {
            return Ok(vec![backup]);
        }
        let instance_on = |host: &Host| LocalBackup::new(&self.cluster, &backup.settings, &host.name);
        Ok(self.cluster.hosts.iter().map(instance_on).collect())
    }

    /// Returns the `[[backup]]` with `guests = true`, which is the template for the backup of each guest
    /// (VM).
    pub(crate) fn guest_backup(&self) -> Option<LocalBackup> {
        self.cluster.guest_backup.as_ref().map(|table| self.local_backup(&table.settings))
    }

    pub(crate) fn local_backup(&self, backup: &Backup) -> LocalBackup {
        LocalBackup::new(&self.cluster, backup, &self.local_host_name)
    }

    /// Fails unless the job is assigned to this host.
    pub(crate) fn check_runs_locally(&self, job: &impl Job) -> Result<(), CommandError> {
        match self.status.as_ref().map(|status| job.assignment(status)) {
            Some(JobAssignment::Assigned) => Ok(()),
            Some(JobAssignment::NotAssigned(reason)) => Err(CommandError::failed(format!(
                "{reason}. Run this command on the host that runs the workload"
            ))),
            Some(JobAssignment::Unknown) | None => Err(CommandError::failed(
                "the agent does not know yet which workloads run on this host. Run `palisade status`",
            )),
        }
    }

    /// Fails unless this host can make the backup now.
    pub(crate) fn check_can_save(&self, backup: &LocalBackup) -> Result<(), CommandError> {
        if self.status.as_ref().is_some_and(|status| backup.has_stopped_guest(status)) {
            return Ok(());
        }
        self.check_runs_locally(&backup.job(BackupTask::Save))
    }

    /// Runs a job of a backup now, and prints its result.
    pub(crate) fn run_now(&self, backup: &LocalBackup, task: BackupTask) -> CommandResult {
        let job = backup.job(task);
        if !backup.settings.tasks().any(|enabled| enabled == task) {
            let name = &backup.settings.name;
            return Err(CommandError::usage(format!(
                "backup `{name}` has no job {}. Enable it in its [[backup]] in {CONFIG_PATH}",
                job.name()
            )));
        }
        self.check_runs_locally(&job)?;
        job.fetch_last_record();
        run_job(job.name(), || Ok(()))
    }

    /// Makes a backup now, and prints the result. If `is_routine` is set, the retention policy treats the
    /// backup like a scheduled one instead of protecting it as a manual one.
    pub(crate) fn save_now(&self, backup: &LocalBackup, is_routine: bool) -> CommandResult {
        let job = backup.job(BackupTask::Save);
        self.check_can_save(backup)?;
        job.fetch_last_record();
        run_job(job.name(), || backup.set_next_is_routine(is_routine))
    }
}

/// Warns about members that run release 0.4, whose retention code may delete pinned and manual backups.
pub(crate) fn warn_of_older_releases(backup: &LocalBackup) {
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return };
    if backup.settings.retention.is_none() || backup.workload.is_none() {
        return;
    }
    for host in status.view.iter().filter(|host| **host != status.host) {
        let Ok(peer_status) = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host) else { continue };
        if peer_status.version.is_some_and(|version| version.starts_with("0.4.")) {
            eprintln!(
                "warning: {host} runs release 0.4, whose next backup of this workload may delete this one. Upgrade {host} before the workload moves there"
            );
        }
    }
}

/// Pins a snapshot if `note` is given and unpins it otherwise, then prints the result.
pub(crate) fn set_pin(backup: &LocalBackup, id: Option<&str>, note: Option<&str>) -> CommandResult {
    let results = backup.set_pin(id, note, &operator_reason(None));
    let state =
        if note.is_some() { "is pinned" } else { "is not pinned, so the retention policy applies to it" };
    for snapshot in results.iter().flatten() {
        print(&format!(
            "snapshot {} of {} in {} {state}\n",
            snapshot.stable_id(),
            time::format_utc(snapshot.time),
            snapshot.repository
        ));
    }
    if note.is_some() {
        warn_of_older_releases(backup);
    }
    if results.is_empty() {
        let name = &backup.settings.name;
        return Err(CommandError::failed(format!(
            "there is no such backup. Run `palisade backup list {name}` to see the ids"
        )));
    }
    let failures: Vec<String> =
        results.iter().filter_map(|result| result.as_ref().err()).map(ToString::to_string).collect();
    if failures.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(CommandError::failed(failures.join(". "))) }
}

/// Returns one line that lists the guests saved by the backup with `guests = true`, and a second line if it
/// leaves any guests out.
pub(crate) fn describe_covered_guests(cluster: &Cluster) -> Vec<String> {
    let Some(template) = &cluster.guest_backup else { return Vec::new() };
    let name = &template.settings.name;
    let mut saved = Vec::new();
    let mut excluded = Vec::new();
    for workload in cluster.workloads.iter().filter(|workload| workload.has_guest()) {
        match cluster.backups.iter().find(|backup| backup.workload == Some(workload.id)) {
            Some(backup) if backup.is_guest_backup() => saved.push(workload.name.clone()),
            Some(other) => excluded.push(format!("{} (saved by backup `{}`)", workload.name, other.name)),
            None => excluded.push(format!("{} (not saved)", workload.name)),
        }
    }
    saved.push("any VM that is protected later".to_owned());
    let mut lines = vec![format!("backup `{name}` saves {}", join_with_and(&saved))];
    if !excluded.is_empty() {
        lines.push(format!("backup `{name}` excludes {}", join_with_and(&excluded)));
    }
    lines
}

/// Creates the missing repositories of a backup, and prints the steps that are left to the operator.
pub(crate) fn create_repositories(backup: &LocalBackup, recreate: bool) -> Result<(), CommandError> {
    let created =
        backup.create_repositories(recreate).map_err(|reason| CommandError::failed(reason.to_string()))?;
    let repositories = &backup.settings.repositories;
    let is_guest_template = backup.settings.is_guest_backup() && backup.workload.is_none();
    for repository in repositories.iter().filter(|repository| created.contains(&repository.location)) {
        if is_guest_template {
            print(&format!("prepared {} for the repositories of the VMs\n", repository.configured_location));
        } else {
            print(&format!("created the repository {}\n", repository.location));
        }
    }
    if !created.is_empty() && repositories.iter().any(|repository| repository.password.is_some()) {
        print("Keep a copy of the password outside the cluster. Without it, no backup can be restored\n");
    }
    if let Some(command) = backup.server_prune_command()
        && !is_guest_template
    {
        print(&format!("To delete old backups, run this command daily on the backup server:\n  {command}\n"));
    }
    Ok(())
}

/// Returns "by USER" or "by USER (REASON)", for the audit log.
pub(crate) fn operator_reason(reason: Option<&str>) -> String {
    let user = std::env::var("SUDO_USER").map_or_else(|_| "root".to_owned(), |user| to_reason_line(&user));
    format!("by {user}{}", reason.map(|reason| format!(" ({})", to_reason_line(reason))).unwrap_or_default())
}

/// Shortens an operator's text to one line that fits into the reason field of a request to the agent, with
/// room left for the text that the command adds.
pub(crate) fn to_reason_line(text: &str) -> String {
    palisade_jobs::truncate_line(text, palisade_client::order::REASON_CHARS_MAX - 100)
}

/// Starts a job in its systemd unit, waits for it, and prints its result. `prepare` is called just before the
/// start, after any earlier run has finished.
pub(crate) fn run_job(job: &str, prepare: impl FnOnce() -> std::io::Result<()>) -> CommandResult {
    let files = JobFiles(job);
    let read_record = || files.read_record().map_err(|error| io_error("the result of the run", &error));

    // A run that is already in progress may not include the operator's latest changes.
    wait_until_finished(&files, "is already running");
    let previous_start = read_record()?.last_started_at;

    let (exit_sender, exit_receiver) = mpsc::channel();
    prepare()
        .and_then(|()| files.request_run())
        .and_then(|()| start(job, exit_sender))
        .map_err(|error| io_error(format!("{} cannot start", job), &error))?;
    show_progress(&files, &exit_receiver);
    // The scheduler may have started the job just before this command tried to.
    wait_until_finished(&files, "is running");

    let record = read_record()?;
    let unit = unit_name(job);
    let has_new_run = record.last_started_at != previous_start;
    let outcome = match record.last_outcome(files.is_running()) {
        Some(outcome) if has_new_run => outcome,
        Some(_) | None => {
            let message = format!("{} did not finish. Run `journalctl -u {unit}` to see why", job);
            return Err(CommandError::failed(message));
        }
    };
    if let Some(reason) = outcome.failure {
        return Err(CommandError::failed(format!("{reason}. Run `journalctl -u {unit}` to see the log")));
    }
    let warning = outcome.warning.map(|warning| format!("warning: {warning}\n"));
    print(&format!("{}\n{}", outcome.result, warning.unwrap_or_default()));
    Ok(ExitCode::SUCCESS)
}

fn wait_until_finished(files: &JobFiles<'_>, state: &str) {
    if files.is_running() {
        eprintln!("{} {state}. Waiting for it to finish", files.0);
    }
    wait::until_true(Duration::MAX, POLL_INTERVAL, || !files.is_running());
}

/// Waits for any running backup of `workload`, because moving the workload would abort that backup.
pub(crate) fn wait_for_backups(workload: &str) {
    let Ok(context) = BackupContext::load() else { return };
    let workload_id = context.cluster.workload_named(workload).map(|workload| workload.id);
    let Some(status) = &context.status else { return };
    let Some(host) = status.workload_named(workload).and_then(|workload| workload.busy_hosts.first()) else {
        return;
    };
    for backup in context.cluster.backups.iter().filter(|backup| backup.workload == workload_id) {
        let job_name = BackupTask::Save.job_name(&backup.name);
        let is_running = || {
            if *host == context.local_host_name {
                return JobFiles(&job_name).is_running();
            }
            agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).is_ok_and(|peer_status| {
                peer_status.jobs.iter().any(|job| job.name == job_name && job.progress.is_some())
            })
        };
        if is_running() {
            eprintln!(
                "backup {} is running on {host}. Waiting for it to finish before the move. To cancel the backup instead, add --no-wait",
                backup.name
            );
        }
        wait::until_true(Duration::MAX, POLL_INTERVAL * 5, || !is_running());
    }
}

/// Blocks until `exit_receiver` gets a message or is disconnected. Meanwhile shows a progress bar if the
/// output is a terminal.
pub(crate) fn show_progress<T>(files: &JobFiles<'_>, exit_receiver: &Receiver<T>) {
    let is_terminal = terminal::size().is_some();
    while matches!(exit_receiver.recv_timeout(POLL_INTERVAL), Err(RecvTimeoutError::Timeout)) {
        if let Some(progress) = files.progress()
            && is_terminal
        {
            print(&format!("\r\x1b[K{}", format_progress_bar(&progress)));
        }
    }
    if is_terminal {
        print("\r\x1b[K");
    }
}

/// Returns a line with a progress bar for each running job, for `palisade status`.
pub(crate) fn describe_running_jobs(status: &Status) -> String {
    let line = |job: &palisade_client::jobs::JobStatus| {
        Some(format!("{}: {}\n", job.name, format_progress_bar(job.progress.as_ref()?)))
    };
    status.jobs.iter().filter_map(line).collect()
}

/// Formats a job's progress like `saving [######----] 60 % of 1.2 GiB`.
pub(crate) fn format_progress_bar(JobProgress { step, done_bytes, total_bytes, .. }: &JobProgress) -> String {
    const CELLS: u64 = 20;
    let step = if step.is_empty() { "beginning" } else { step };
    // The total can still be zero, because restic starts saving before it has counted the files.
    let Some(percent) = done_bytes.saturating_mul(100).checked_div(*total_bytes) else {
        return step.to_owned();
    };
    let percent = percent.min(100);
    let done = "#".repeat(usize::try_from(percent * CELLS / 100).unwrap_or_default());
    format!("{step} [{done:-<20}] {percent} % of {}", format_size(*total_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bar_shows_percentage_and_total_size() {
        let bar = |done_bytes, total_bytes| {
            format_progress_bar(&JobProgress {
                step: "saving".to_owned(),
                done_bytes,
                total_bytes,
                unchanged_ms: None,
            })
        };
        assert_eq!(bar(0, 0), "saving");
        assert_eq!(bar(3 << 29, 3 << 30), "saving [##########----------] 50 % of 3.0 GiB");
        assert_eq!(bar(2048, 1024), "saving [####################] 100 % of 1.0 KiB");
    }
}
