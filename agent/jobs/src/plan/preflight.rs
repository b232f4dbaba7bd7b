//! Checks whether a plan could run: whether each host has its programs, and whether its restores would find a
//! backup and enough space. The job `check-plans` repeats the checks weekly.

use std::time::Duration;

use palisade_client::Status;
use palisade_config::{CHECK_PLANS_JOB, Cluster, Plan, PlanStep, ProgramStep, UpdateStep, UpgradeStep};
use palisade_os::systemd::SYSTEMCTL;

use super::find_plan;
use crate::backup::LocalBackup;
use crate::backup::restore::{PlannedRestore, RestoreRequest};
use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;
use crate::{agent, program};

/// Describes what the members lack to run a plan. Each sentence starts with the name of its host.
#[must_use]
pub fn missing_on_members(status: &Status, plan: &str) -> Vec<String> {
    status.view.iter().flat_map(|host| agent::missing_requirements_at(host, Some(plan))).collect()
}

/// Describes the programs of a plan that this host may have to run, but lacks.
pub(crate) fn missing_local_programs(cluster: &Cluster, name: &str) -> Result<Vec<String>, String> {
    let plan = find_plan(cluster, name)?;
    let host = agent::status()?.host;

    let mut missing = Vec::new();
    for (number, step) in (1..).zip(&plan.steps) {
        for program in programs_needed_on(&host, step, cluster) {
            if program::find(program).is_none() {
                missing.push(format!(
                    "the program {program} of step {number} of plan {name} is missing, or is not executable"
                ));
            }
        }
    }
    missing.dedup();
    Ok(missing)
}

fn programs_needed_on<'a>(host: &str, step: &'a PlanStep, cluster: &'a Cluster) -> Vec<&'a str> {
    let uses_ssh = matches!(
        step,
        PlanStep::RotateKeys
            | PlanStep::ProtectGuests
            | PlanStep::ReplaceHost(_)
            | PlanStep::UpgradePostgres(_, UpgradeStep::Prepare)
    );
    if let PlanStep::RunProgram(program) = step
        && may_run_on(host, program, cluster)
    {
        let commands = [Some(&program.run), program.done_check.as_ref(), program.undo.as_ref()];
        commands.into_iter().flatten().filter_map(|argv| argv.first().map(String::as_str)).collect()
    } else if *step == PlanStep::UpdateHost(host.to_owned(), UpdateStep::Install) {
        super::update::required_programs(cluster)
    } else if uses_ssh {
        vec!["ssh"]
    } else if *step == PlanStep::PowerOff {
        vec![SYSTEMCTL]
    } else {
        Vec::new()
    }
}

fn may_run_on(host: &str, step: &ProgramStep, cluster: &Cluster) -> bool {
    if step.host.as_ref().is_some_and(|required_host| required_host != host) {
        return false;
    }
    let workload = step.on_host_of_workload.as_ref().and_then(|name| cluster.workload_named(name));
    match (workload, cluster.host_named(host)) {
        (Some(workload), Some(host)) => workload.hosts.contains(&host.id),
        _ => true,
    }
}

/// Describes why the restores of a plan would fail on this host: no repository has a backup or accepts the
/// login, or the disk is too full.
#[must_use]
pub fn local_restore_problems(
    cluster: &Cluster,
    plan: &Plan,
    status: &Status,
    run: &JobRun<'_>,
) -> Vec<String> {
    let Some(this_host) = cluster.host_named(&status.host) else { return Vec::new() };

    let mut problems = Vec::new();
    for backup in &cluster.backups {
        let is_restored = plan.steps.contains(&PlanStep::Restore(backup.name.clone()))
            || plan.steps.contains(&PlanStep::RestoreChosen(backup.name.clone()));
        let workload = backup.workload.and_then(|id| cluster.workload(id));
        let may_run_here = workload.is_some_and(|workload| workload.hosts.contains(&this_host.id));
        if is_restored
            && may_run_here
            && let Err(error) = check_restore(&LocalBackup::new(cluster, backup, &status.host), run)
        {
            problems.push(format!("plan {} cannot restore the backup {}: {error}", plan.name, backup.name));
        }
    }
    problems
}

/// Checks the free space for a restore from the first usable repository. If none is usable, returns the error
/// of the last one.
fn check_restore(backup: &LocalBackup, run: &JobRun<'_>) -> Result<(), String> {
    let mut last_error = String::new();
    for restore in PlannedRestore::for_each_repository(backup, RestoreRequest::default(), run) {
        match restore {
            Ok(restore) => return restore.check_free_space(run).map_err(|failure| failure.message),
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(last_error)
}

pub(super) struct CheckPlansJob;

impl Job for CheckPlansJob {
    fn name(&self) -> &str {
        CHECK_PLANS_JOB
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(7 * 24 * 3600)
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(3600)
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    /// Checks the plans in cluster.toml. The plans that ship with Palisade are skipped, because a cluster may
    /// never use them.
    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let cluster = crate::load_config()?;
        let status = agent::status()?;
        let mut problems = Vec::new();
        for plan in &cluster.plans {
            problems.append(&mut missing_local_programs(&cluster, &plan.name)?);
            problems.append(&mut local_restore_problems(&cluster, plan, &status, run));
        }
        if problems.is_empty() {
            Ok("every plan could run on this host".to_owned().into())
        } else {
            Err(problems.join(". ").into())
        }
    }
}
