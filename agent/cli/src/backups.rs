//! The backups of the configuration, as commands about them need them.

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

/// How often the progress is shown.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The configuration, and the state of the cluster if an agent runs here.
pub(crate) struct BackupContext {
    pub(crate) cluster: Cluster,
    pub(crate) status: Option<Status>,
    /// The name of this host.
    pub(crate) local_host_name: String,
}

impl BackupContext {
    pub(crate) fn load() -> Result<Self, CommandError> {
        let cluster = load_config(Path::new(CONFIG_PATH))?;
        let status = agent_socket::status(Path::new(AGENT_SOCKET)).ok();
        let host = match &status {
            Some(status) => status.host.clone(),
            None => palisade_agent::identity::find_local_host(&cluster)
                .map_or_else(String::new, |host| host.name.clone()),
        };
        Ok(Self { cluster, status, local_host_name: host })
    }

    /// The backup with this name.
    pub(crate) fn find(&self, name: &str) -> Result<LocalBackup, CommandError> {
        let backups = &self.cluster.backups;
        backups.iter().find(|backup| backup.name == name).map(|backup| self.local_backup(backup)).ok_or_else(|| {
            let known: Vec<&str> = backups.iter().map(|backup| backup.name.as_str()).collect();
            CommandError::usage(match known.as_slice() {
                _ if self.guest_backup().is_some_and(|table| table.settings.name == name) => format!(
                    "backup `{name}` saves each guest under its own name. Name one of those that `palisade backup list` shows"
                ),
                [] => format!("there is no backup `{name}`. To add one, write a [[backup]] into {CONFIG_PATH}"),
                known => format!("there is no backup `{name}`. Configured: {}", known.join(", ")),
            })
        })
    }

    /// The backup with this name. If each host saves itself, there is one for each host.
    pub(crate) fn find_for_each_host(&self, name: &str) -> Result<Vec<LocalBackup>, CommandError> {
        let backup = self.find(name)?;
        let of_host = |host: &Host| LocalBackup::new(&self.cluster, &backup.settings, &host.name);
        Ok(if backup.workload.is_some() {
            vec![backup]
        } else {
            self.cluster.hosts.iter().map(of_host).collect()
        })
    }

    /// The `[[backup]]` with `guests = true`.
    pub(crate) fn guest_backup(&self) -> Option<LocalBackup> {
        self.cluster.guest_backup.as_ref().map(|table| self.local_backup(&table.settings))
    }

    pub(crate) fn local_backup(&self, backup: &Backup) -> LocalBackup {
        LocalBackup::new(&self.cluster, backup, &self.local_host_name)
    }

    /// Fails unless this host has to run the job.
    pub(crate) fn check_runs_locally(&self, job: &impl Job) -> Result<(), CommandError> {
        match self.status.as_ref().map(|status| job.assignment(status)) {
            Some(JobAssignment::Assigned) => Ok(()),
            Some(JobAssignment::NotAssigned(why)) => Err(CommandError::failed(format!(
                "{why}. Run this command on the host that runs the workload"
            ))),
            Some(JobAssignment::Unknown) | None => Err(CommandError::failed(
                "the agent does not know yet what this host runs. See `palisade status`",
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
        if !backup.settings.tasks().any(|own| own == task) {
            let name = &backup.settings.name;
            return Err(CommandError::usage(format!(
                "backup `{name}` has no job {}. Switch it on in its [[backup]] in {CONFIG_PATH}",
                job.name()
            )));
        }
        self.check_runs_locally(&job)?;
        job.fetch_last_record();
        run_job(job.name(), || Ok(()))
    }

    /// Makes a backup now, and prints its result. If it `is_routine`, `keep` treats it like a scheduled one.
    pub(crate) fn save_now(&self, backup: &LocalBackup, is_routine: bool) -> CommandResult {
        let job = backup.job(BackupTask::Save);
        self.check_can_save(backup)?;
        job.fetch_last_record();
        run_job(job.name(), || backup.set_next_is_routine(is_routine))
    }
}

/// The retention of an earlier release knows neither pins nor backups by hand.
pub(crate) fn warn_of_older_releases(backup: &LocalBackup) {
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return };
    if backup.settings.retention.is_none() || backup.workload.is_none() {
        return;
    }
    for host in status.view.iter().filter(|host| **host != status.host) {
        let there = agent_socket::status_of_host(Path::new(AGENT_SOCKET), host);
        if there.is_ok_and(|there| there.version.is_some_and(|version| version.starts_with("0.4."))) {
            eprintln!(
                "warning: {host} has release 0.4, whose next backup of this workload may delete this one. Upgrade {host} before the workload moves there"
            );
        }
    }
}

/// Pins a backup with a `note`, or unpins it without one, and prints the result.
pub(crate) fn set_pin(backup: &LocalBackup, id: Option<&str>, note: Option<&str>) -> CommandResult {
    let results = backup.set_pin(id, note, &operator_reason(None));
    let state =
        if note.is_some() { "is pinned" } else { "is not pinned, and stays as long as `keep` wants it" };
    for one in results.iter().flatten() {
        print(&format!(
            "snapshot {} of {} in {} {state}\n",
            one.stable_id(),
            time::format_utc(one.time),
            one.repository
        ));
    }
    if note.is_some() {
        warn_of_older_releases(backup);
    }
    if results.is_empty() {
        let name = &backup.settings.name;
        return Err(CommandError::failed(format!(
            "there is no such backup. `palisade backup list {name}` shows the ids"
        )));
    }
    let failures: Vec<String> =
        results.iter().filter_map(|one| Some(one.as_ref().err()?.to_string())).collect();
    if failures.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(CommandError::failed(failures.join(". "))) }
}

/// A sentence on which guests the table with `guests = true` saves, and one on those that it leaves out.
pub(crate) fn describe_covered_guests(cluster: &Cluster) -> Vec<String> {
    let Some(table) = &cluster.guest_backup else { return Vec::new() };
    let name = &table.settings.name;
    let (mut saved, mut left_out) = (Vec::new(), Vec::new());
    for workload in cluster.workloads.iter().filter(|workload| workload.has_guest()) {
        match cluster.backups.iter().find(|backup| backup.workload == Some(workload.id)) {
            Some(backup) if backup.is_guest_backup() => saved.push(workload.name.clone()),
            Some(own) => left_out.push(format!("{} (saved by backup `{}`)", workload.name, own.name)),
            None => left_out.push(format!("{} (not saved)", workload.name)),
        }
    }
    saved.push("each guest that is protected later".to_owned());
    let mut lines = vec![format!("backup `{name}` saves {}", join_with_and(&saved))];
    if !left_out.is_empty() {
        lines.push(format!("backup `{name}` leaves out {}", join_with_and(&left_out)));
    }
    lines
}

/// Creates the repositories of a backup that do not exist yet, and prints what the operator has to do about them.
pub(crate) fn create_repositories(backup: &LocalBackup, anew: bool) -> Result<(), CommandError> {
    let created = backup.create_repositories(anew).map_err(|why| CommandError::failed(why.to_string()))?;
    let repositories = &backup.settings.repositories;
    let is_table = backup.settings.is_guest_backup() && backup.workload.is_none();
    for repository in repositories.iter().filter(|repository| created.contains(&repository.location)) {
        print(&match is_table {
            true => {
                format!("prepared {} for the repositories of the guests\n", repository.configured_location)
            }
            false => format!("created the repository {}\n", repository.location),
        });
    }
    if !created.is_empty() && repositories.iter().any(|repository| repository.password.is_some()) {
        print("Keep a copy of the password apart from the hosts: without it, no backup can be restored\n");
    }
    if let Some(command) = backup.server_prune_command().filter(|_| !is_table) {
        print(&format!("To delete old backups, let the server run this command every day:\n  {command}\n"));
    }
    Ok(())
}

/// Who gives a command and why, for the journal.
pub(crate) fn operator_reason(reason: Option<&str>) -> String {
    let user = std::env::var("SUDO_USER").map_or_else(|_| "root".to_owned(), |user| to_reason_line(&user));
    format!("by {user}{}", reason.map(|reason| format!(" ({})", to_reason_line(reason))).unwrap_or_default())
}

/// An operator's words in one line that fits into the reason of an order.
pub(crate) fn to_reason_line(text: &str) -> String {
    palisade_jobs::truncate_line(text, palisade_client::order::REASON_CHARS_MAX - 100)
}

/// Runs a job now in its unit, and prints its result. `prepare` is called when no earlier run is under way.
pub(crate) fn run_job(job: &str, prepare: impl FnOnce() -> std::io::Result<()>) -> CommandResult {
    let files = JobFiles(job);
    // A run that began earlier may lack what the operator has changed since.
    wait_for(&files, "is already running");
    let read = || files.read_record().map_err(|error| io_error("the result of the run", &error));
    let before = read()?.last_started_at;
    let (ended, end) = mpsc::channel();
    prepare()
        .and_then(|()| files.request_run())
        .and_then(|()| start(job, ended))
        .map_err(|error| io_error(format!("{} cannot start", job), &error))?;
    show_progress(&files, &end);
    // The scheduler may have been first.
    wait_for(&files, "is running");
    let (record, log) = (read()?, unit_name(job));
    let end = record.last_outcome(files.is_running()).filter(|_| record.last_started_at != before);
    let end = end.ok_or_else(|| {
        CommandError::failed(format!("{} has not run to its end. `journalctl -u {log}` shows why", job))
    })?;
    if let Some(why) = end.failure {
        return Err(CommandError::failed(format!("{why}. `journalctl -u {log}` shows the log")));
    }
    let warning = end.warning.map(|warning| format!("warning: {warning}\n"));
    print(&format!("{}\n{}", end.result, warning.unwrap_or_default()));
    Ok(ExitCode::SUCCESS)
}

fn wait_for(files: &JobFiles<'_>, state: &str) {
    if files.is_running() {
        eprintln!("{} {state}. The command waits for its end", files.0);
    }
    wait::until_true(Duration::MAX, POLL_INTERVAL, || !files.is_running());
}

/// Waits while a host saves this workload, because a move would end the backup.
pub(crate) fn wait_for_backups(workload: &str) {
    let Ok(backups) = BackupContext::load() else { return };
    let id = backups.cluster.workload_named(workload).map(|workload| workload.id);
    let mut all = backups.status.iter().flat_map(|status| &status.workloads);
    let Some(host) = all.find(|one| one.name == workload).and_then(|one| one.busy_hosts.first()) else {
        return;
    };
    for backup in backups.cluster.backups.iter().filter(|backup| backup.workload == id) {
        let job = BackupTask::Save.job_name(&backup.name);
        let runs = || match *host == backups.local_host_name {
            true => JobFiles(&job).is_running(),
            false => agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)
                .is_ok_and(|there| there.jobs.iter().any(|one| one.name == job && one.progress.is_some())),
        };
        if runs() {
            eprintln!(
                "backup {} is running on {host}, so the move waits for its end. To end the backup instead, add --no-wait",
                backup.name
            );
        }
        wait::until_true(Duration::MAX, POLL_INTERVAL * 5, || !runs());
    }
}

/// Shows the progress of a run on a terminal, until `end` receives something or is closed.
pub(crate) fn show_progress<T>(files: &JobFiles<'_>, end: &Receiver<T>) {
    let shows = terminal::size().is_some();
    while matches!(end.recv_timeout(POLL_INTERVAL), Err(RecvTimeoutError::Timeout)) {
        if let Some(progress) = files.progress().filter(|_| shows) {
            print(&format!("\r\x1b[K{}", format_progress_bar(&progress)));
        }
    }
    if shows {
        print("\r\x1b[K");
    }
}

/// The jobs that are running, for `palisade status`.
pub(crate) fn describe_running_jobs(status: &Status) -> String {
    let line = |job: &palisade_client::jobs::JobStatus| {
        Some(format!("{}: {}\n", job.name, format_progress_bar(job.progress.as_ref()?)))
    };
    status.jobs.iter().filter_map(line).collect()
}

/// How far a run is: `saving [######----] 60 % of 1.2 GiB`.
pub(crate) fn format_progress_bar(JobProgress { step, done_bytes, total_bytes, .. }: &JobProgress) -> String {
    const CELLS: u64 = 20;
    let step = if step.is_empty() { "beginning" } else { step };
    // restic still counts the files while it saves the first ones.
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
    fn a_bar_shows_how_far_a_run_is() {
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
