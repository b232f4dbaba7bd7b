//! The job `ready-for-backups` checks that this host could make and restore the backups of its workloads.
//!
//! Without this check, a missing program or password on a standby host would be noticed only after a
//! failover. The job changes nothing.

use std::process::Command;
use std::time::Duration;

use nix::unistd::User;
use palisade_client::Status;
use palisade_config::{BACKUP_READINESS_JOB, BackupTool};

use super::ledger::BackupLedger;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{LocalBackup, repository};
use crate::failure::JobFailure;
use crate::job::{Job, JobAssignment, JobError, JobLane, JobOutput};
use crate::program;
use crate::run::JobRun;
use crate::sandbox::Sandbox;

const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) struct BackupReadinessJob {
    /// The backups that this host may have to make.
    pub(super) backups: Vec<LocalBackup>,
}

impl Job for BackupReadinessJob {
    fn name(&self) -> &str {
        BACKUP_READINESS_JOB
    }

    fn interval(&self) -> Duration {
        DAY
    }

    fn time_limit(&self) -> Duration {
        DAY
    }

    fn lane(&self) -> JobLane {
        JobLane::HeavyRead
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        if self.backups.is_empty() {
            JobAssignment::NotAssigned("no workload on this host has a backup".to_owned())
        } else {
            JobAssignment::Assigned
        }
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let mut failures = Vec::new();
        for backup in &self.backups {
            run.report_step(&format!("checking backup {}", backup.settings.name));
            let effect = format!("this host could not make or restore backup {}", backup.settings.name);
            failures
                .extend(find_problems(backup, run).into_iter().map(|problem| problem.with_prefix(&effect)));
        }

        // Restore tests run in a sandbox.
        if self.backups.iter().any(|backup| backup.settings.restore_test.is_some()) {
            let mut probe =
                Sandbox::new("/run/palisade/jobs".as_ref()).wrap_command(&Command::new("true"))?;
            if let Err(error) = run.query(&mut probe) {
                failures.push(error.into_failure().with_prefix("this host could not run a restore test"));
            }
        }

        match JobFailure::combine_all(failures) {
            None => Ok("this host could make and restore its backups".to_owned().into()),
            Some(failure) => Err(failure.into()),
        }
    }
}

fn find_problems(backup: &LocalBackup, run: &JobRun<'_>) -> Vec<JobFailure> {
    let ledger = BackupLedger::read(backup);
    let mut host_problems = find_missing_programs(backup);
    host_problems.extend(find_mismatched_users(backup, &ledger));

    let mut problems = Vec::new();
    for tool in tool::tools_for(backup) {
        if let Err(error) = check_repository_access(backup, tool.as_ref(), &ledger, run) {
            problems.push(error.into_failure());
        }
    }
    problems.extend(host_problems.into_iter().map(JobFailure::from));
    problems.dedup();
    problems
}

/// Checks that the tool runs, and can open the right repository with this host's credentials.
fn check_repository_access(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    // A repository that was never created is already reported by the backup job.
    if repository::unavailable_reason(backup, tool.repository(), ledger).is_none()
        && tool.identity(run)? == RepositoryIdentity::Missing
    {
        return Ok(());
    }
    repository::check_known(backup, tool, ledger, run)?;
    tool.check_host(run)
}

/// Returns a message for each configured custom program that is not installed.
fn find_missing_programs(backup: &LocalBackup) -> Vec<String> {
    let settings = &backup.settings;
    let mut commands = vec![
        settings.pre_command.as_ref(),
        settings.post_command.as_ref(),
        settings.restore_test.as_ref().and_then(|test| test.check_command.as_ref()),
    ];
    if let BackupTool::Command(custom) = &settings.tool {
        commands.extend([
            Some(&custom.save),
            Some(&custom.restore),
            custom.delete.as_ref(),
            custom.verify.as_ref(),
        ]);
    }
    let missing = commands
        .into_iter()
        .flatten()
        .filter_map(|argv| argv.first())
        .filter(|name| program::find(name).is_none());
    missing.map(|name| format!("the program {name} is missing. Install it")).collect()
}

/// Returns a message for each owner of saved files who is missing on this host, or has a different uid here.
/// A restore assigns files by uid, not by user name.
fn find_mismatched_users(backup: &LocalBackup, ledger: &BackupLedger) -> Vec<String> {
    let mut messages = Vec::new();
    for (name, uid) in ledger.series(backup).owner_uids {
        match User::from_name(&name).ok().flatten().map(|user| user.uid.as_raw()) {
            Some(local_uid) if local_uid == uid => {}
            Some(local_uid) => messages.push(format!(
                "the saved files belong to {name} with uid {uid}, but {name} has uid {local_uid} here. Give {name} the same uid on every host"
            )),
            None => messages.push(format!(
                "the saved files belong to {name}, but this host has no such user. Create {name} with uid {uid}"
            )),
        }
    }
    messages
}
