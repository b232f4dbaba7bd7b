//! `palisade plan check`: checks whether plans (runbooks) could run, without running them.
//!
//! The command looks for programs that are missing on a host of the cluster, for restores that would fail on
//! this host, and for ssh logins that do not work.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::jobs::JobFiles;
use palisade_config::{CHECK_PLANS_JOB, Cluster, Plan, PlanStep, UpgradeStep};
use palisade_jobs::JobRun;
use palisade_jobs::plan::preflight::{local_restore_problems, missing_on_members};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config_without_fallback};
use crate::hosts::{HostConnections, from_cluster};
use crate::{agent_socket, plans, witness_host};

/// Check that plans can run, without changing anything.
///
/// The command checks that their programs exist on every member, and tests logins and free space on this
/// host.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name. By default, all plans of the configuration.
    name: Option<String>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let cluster = load_config_without_fallback(Path::new(CONFIG_PATH))?;
    let plans = match &options.name {
        Some(name) => {
            let (_, plan) = plans::find_plan(name)?;
            vec![plan]
        }
        None => cluster.plans.clone(),
    };
    if plans.is_empty() {
        return Err(CommandError::usage(
            "the configuration has no [[plan]]. To check a built-in plan, give its name from `palisade plan list`",
        ));
    }

    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let mut has_problems = false;
    for plan in &plans {
        let problems = [
            missing_on_members(&status, &plan.name),
            local_restore_problems(&cluster, plan, &status, &JobRun::for_queries()),
            ssh_login_problems(&cluster, plan),
        ]
        .concat();
        has_problems |= !problems.is_empty();
        print(&format!(
            "plan {}: {}\n",
            plan.name,
            if problems.is_empty() { "ready to run" } else { "CANNOT RUN" }
        ));
        for problem in &problems {
            print(&format!("  {problem}\n"));
        }
    }

    // A periodic job runs similar checks, and raises an alarm if they fail. Trigger that job now, so that the
    // alarm reflects the current state. If the request fails, the job still runs on its schedule.
    if !cluster.plans.is_empty() {
        drop(JobFiles(CHECK_PLANS_JOB).request_run());
    }
    Ok(if has_problems { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns an error message for each step of the plan that needs an ssh login which does not work from this
/// host.
fn ssh_login_problems(cluster: &Cluster, plan: &Plan) -> Vec<String> {
    plan.steps
        .iter()
        .filter_map(|step| check_ssh_logins(cluster, step).err())
        .map(|error| error.message)
        .collect()
}

/// Connects to the machines that a step would reach over ssh.
fn check_ssh_logins(cluster: &Cluster, step: &PlanStep) -> Result<(), CommandError> {
    if let PlanStep::ReplaceHost(replaced) = step {
        let other_hosts = from_cluster(cluster)?.into_iter().filter(|host| host.name != *replaced).collect();
        HostConnections::connect_available(other_hosts)?;
    } else if matches!(step, PlanStep::UpgradePostgres(_, UpgradeStep::Prepare)) {
        HostConnections::connect_all(from_cluster(cluster)?)?;
    } else if *step == PlanStep::RotateKeys {
        witness_host::connect_all(cluster, None)?;
    }
    Ok(())
}
