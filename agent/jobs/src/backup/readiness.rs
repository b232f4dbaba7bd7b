//! The job `ready-for-backups`: each host of a workload checks that it could make and restore its backups,
//! before a failover shows that it cannot. It changes nothing.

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

/// The backups that this host may have to make.
pub(super) struct BackupReadinessJob {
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
            JobAssignment::NotAssigned("no workload of this host has a backup".to_owned())
        } else {
            JobAssignment::Assigned
        }
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let mut lacks: Vec<JobFailure> = Vec::new();
        for backup in &self.backups {
            run.report_step(&format!("checking backup {}", backup.settings.name));
            let ledger = BackupLedger::read(backup);
            let of_tools = tool::tools_for(backup)
                .into_iter()
                .filter_map(|tool| reaches(backup, tool.as_ref(), &ledger, run).err());
            let of_host = programs(backup).into_iter().chain(users(backup, &ledger)).map(JobFailure::from);
            let mut own: Vec<JobFailure> = of_tools.map(JobError::into_failure).chain(of_host).collect();
            own.dedup();
            let effect = format!("this host could not make or restore backup {}", backup.settings.name);
            lacks.extend(own.into_iter().map(|why| why.with_prefix(&effect)));
        }
        if self.backups.iter().any(|backup| backup.settings.restore_test.is_some()) {
            let nothing = Sandbox::new("/run/palisade/jobs".as_ref()).wrap_command(&Command::new("true"))?;
            lacks.extend(
                run.query(&mut { nothing })
                    .err()
                    .map(|why| why.into_failure().with_prefix("this host could not run a restore test")),
            );
        }
        match JobFailure::combine_all(lacks) {
            None => Ok("this host could make and restore its backups".to_owned().into()),
            Some(lack) => Err(lack.into()),
        }
    }
}

/// The tool runs, and opens the right repository with this host's logins.
fn reaches(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    // Before the first backup, this would only repeat the alarm of the backup.
    if repository::unavailable_reason(backup, tool.repository(), ledger).is_none()
        && tool.identity(run)? == RepositoryIdentity::Missing
    {
        return Ok(());
    }
    repository::check_known(backup, tool, ledger, run)?;
    tool.check_host(run)
}

/// The administrator's own programs that are missing.
fn programs(backup: &LocalBackup) -> Vec<String> {
    let settings = &backup.settings;
    let mut all = vec![
        settings.pre_command.as_ref(),
        settings.post_command.as_ref(),
        settings.restore_test.as_ref().and_then(|prove| prove.check_command.as_ref()),
    ];
    if let BackupTool::Command(own) = &settings.tool {
        all.extend([Some(&own.save), Some(&own.restore), own.delete.as_ref(), own.verify.as_ref()]);
    }
    let missing = all
        .into_iter()
        .flatten()
        .filter_map(|words| words.first())
        .filter(|name| program::find(name).is_none());
    missing.map(|name| format!("the program {name} is missing. Install it")).collect()
}

/// A restore gives each file the number of its owner, not the name.
fn users(backup: &LocalBackup, ledger: &BackupLedger) -> Vec<String> {
    let differs = |(name, uid): (String, u32)| match User::from_name(&name)
        .ok()
        .flatten()
        .map(|user| user.uid.as_raw())
    {
        Some(here) if here == uid => None,
        Some(here) => Some(format!(
            "the saved files belong to {name} with uid {uid}, but {name} has uid {here} here. Give {name} the same uid on every host"
        )),
        None => Some(format!(
            "the saved files belong to {name}, but this host has no such user. Create {name} with uid {uid}"
        )),
    };
    ledger.series(backup).owner_uids.into_iter().filter_map(differs).collect()
}
