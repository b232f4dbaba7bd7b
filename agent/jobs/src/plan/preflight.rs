//! Whether a plan could run: its programs on each host, and the repositories and the room for its restores. The job `check-plans` looks weekly.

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

/// What the members lack for a plan. Each sentence begins with its host.
#[must_use]
pub fn missing_on_members(status: &Status, plan: &str) -> Vec<String> {
    status.view.iter().flat_map(|host| agent::missing_requirements_at(host, Some(plan))).collect()
}

/// The programs of a plan that this host may have to run, and lacks.
pub(crate) fn missing_local_programs(cluster: &Cluster, name: &str) -> Result<Vec<String>, String> {
    let (plan, host) = (find_plan(cluster, name)?, agent::status()?.host);
    let may_run_here = |ProgramStep { host: on, on_host_of_workload: beside, .. }: &ProgramStep| {
        let beside =
            beside.as_ref().and_then(|name| cluster.workload_named(name)).zip(cluster.host_named(&host));
        on.iter().all(|on| *on == host)
            && beside.is_none_or(|(workload, host)| workload.hosts.contains(&host.id))
    };
    let mut lacks = Vec::new();
    for (number, step) in (1..).zip(&plan.steps) {
        let programs: Vec<&str> = if let PlanStep::RunProgram(own) = step {
            let all = [Some(&own.run), own.done_check.as_ref(), own.undo.as_ref()].into_iter().flatten();
            all.filter_map(|words| words.first().map(String::as_str)).filter(|_| may_run_here(own)).collect()
        } else if *step == PlanStep::UpdateHost(host.clone(), UpdateStep::Install) {
            super::update::required_programs(cluster)
        } else if matches!(
            step,
            PlanStep::RotateKeys
                | PlanStep::ProtectGuests
                | PlanStep::ReplaceHost(_)
                | PlanStep::UpgradePostgres(_, UpgradeStep::Prepare)
        ) {
            vec!["ssh"]
        } else {
            (*step == PlanStep::PowerOff).then_some(SYSTEMCTL).into_iter().collect()
        };
        let missing = programs.into_iter().filter(|name| program::find(name).is_none());
        lacks.extend(missing.map(|program| {
            format!("the program {program} of step {number} of plan {name} is missing, or is not executable")
        }));
    }
    lacks.dedup();
    Ok(lacks)
}

/// Why the restores of a plan would fail on this host: no repository has a backup or accepts the login, or the disk has no room.
#[must_use]
pub fn local_restore_problems(
    cluster: &Cluster,
    plan: &Plan,
    status: &Status,
    run: &JobRun<'_>,
) -> Vec<String> {
    let check = |backup: &LocalBackup| {
        let mut last = String::new();
        for restore in PlannedRestore::for_each_repository(backup, RestoreRequest::default(), run) {
            let Ok(restore) = restore.map_err(|why| last = why.to_string()) else { continue };
            return restore.check_free_space(run).map_err(|why| why.message);
        }
        Err(last)
    };
    let me = cluster.host_named(&status.host).map(|host| host.id);
    let restored = cluster.backups.iter().filter(|backup| {
        [PlanStep::Restore, PlanStep::RestoreChosen]
            .iter()
            .any(|step| plan.steps.contains(&step(backup.name.clone())))
    });
    let restored = restored.filter(|backup| {
        backup
            .workload
            .and_then(|id| cluster.workload(id))
            .zip(me)
            .is_some_and(|(its, me)| its.hosts.contains(&me))
    });
    let fault = |backup| check(&LocalBackup::new(cluster, backup, &status.host)).err();
    restored
        .filter_map(|backup| {
            Some(format!("plan {} cannot restore the backup {}: {}", plan.name, backup.name, fault(backup)?))
        })
        .collect()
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

    /// Only the plans of the file. A cluster may have no use for a shipped plan.
    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let (cluster, status, mut faults) = (crate::load_config()?, agent::status()?, Vec::new());
        for plan in &cluster.plans {
            faults.append(&mut missing_local_programs(&cluster, &plan.name)?);
            faults.append(&mut local_restore_problems(&cluster, plan, &status, run));
        }
        if faults.is_empty() {
            Ok("every plan could run on this host".to_owned().into())
        } else {
            Err(faults.join(". ").into())
        }
    }
}
