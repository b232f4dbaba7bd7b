//! `palisade plan check`.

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

/// Check whether plans could run: their programs on every member, and their logins and room on this host. Nothing is changed.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name. By default, all plans of the configuration.
    name: Option<String>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let cluster = load_config_without_fallback(Path::new(CONFIG_PATH))?;
    let plans = options.name.as_deref().map_or_else(
        || Ok(cluster.plans.clone()),
        |name| plans::find_plan(name).map(|(_, plan)| vec![plan]),
    )?;
    if plans.is_empty() {
        return Err(CommandError::usage(
            "the configuration has no [[plan]]. To check a shipped plan, add its name from `palisade plan list`",
        ));
    }
    let (status, mut has_fault) = (agent_socket::status(Path::new(AGENT_SOCKET))?, false);
    for plan in &plans {
        let faults = [
            missing_on_members(&status, &plan.name),
            local_restore_problems(&cluster, plan, &status, &JobRun::for_queries()),
            logins(&cluster, plan),
        ]
        .concat();
        has_fault |= !faults.is_empty();
        print(&format!(
            "plan {}: {}\n",
            plan.name,
            if faults.is_empty() { "could run" } else { "COULD NOT RUN" }
        ));
        faults.iter().for_each(|fault| print(&format!("  {fault}\n")));
    }
    // So that this host's alarm follows the result soon. Without it, the job runs at its time.
    if !cluster.plans.is_empty() {
        drop(JobFiles(CHECK_PLANS_JOB).request_run());
    }
    Ok(if has_fault { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The machines that the plan reaches by ssh, and that this host cannot log in to.
fn logins(cluster: &Cluster, plan: &Plan) -> Vec<String> {
    let reach = |step: &PlanStep| {
        if let PlanStep::ReplaceHost(name) = step {
            return HostConnections::connect_available(
                from_cluster(cluster)?.into_iter().filter(|host| host.name != *name).collect(),
            )
            .map(drop);
        }
        if matches!(step, PlanStep::UpgradePostgres(_, UpgradeStep::Prepare)) {
            return HostConnections::connect_all(from_cluster(cluster)?).map(drop);
        }
        if *step == PlanStep::RotateKeys {
            witness_host::connect_all(cluster, None).map(drop)
        } else {
            Ok(())
        }
    };
    plan.steps.iter().filter_map(|step| reach(step).err()).map(|failure| failure.message).collect()
}
