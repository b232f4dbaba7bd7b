//! `palisade plan list`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::time::format_utc_ms;

use crate::agent_socket;
use crate::command::{CommandResult, format_table, print};
use crate::config_files::{CONFIG_PATH, load_config};

/// List the plans of the configuration and the shipped ones, each with the state of its last run.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    // The plans can be read on the day without a cluster.
    let heads = agent_socket::status(Path::new(AGENT_SOCKET)).ok().map(|status| status.notes);
    let mut rows = vec![["PLAN", "STEPS", "LAST RUN", "ABOUT"].map(str::to_owned).to_vec()];
    for plan in load_config(Path::new(CONFIG_PATH))?.all_plans() {
        let last = match heads
            .as_ref()
            .map(|heads| heads.iter().find(|head| head.plan_name() == Some(&plan.name)))
        {
            None => "unknown".to_owned(),
            Some(None) => "never".to_owned(),
            Some(Some(head)) => format!("{}, {}", head.state, format_utc_ms(head.time_ms)),
        };
        rows.push(vec![plan.name, plan.steps.len().to_string(), last, plan.description]);
    }
    print(&format_table(&rows));
    Ok(ExitCode::SUCCESS)
}
