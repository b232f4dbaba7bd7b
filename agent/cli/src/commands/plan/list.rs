//! `palisade plan list`: lists the configured and the built-in plans (runbooks), each with its last run.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::time::format_utc_ms;

use crate::agent_socket;
use crate::command::{CommandResult, format_table, print};
use crate::config_files::{CONFIG_PATH, load_config};

/// List the configured and built-in plans, with the result of their last run.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    // The list must also work when the cluster is down. Without an agent, only the last runs are unknown. The
    // agent stores the state of each run in a *note*, a small document that all hosts share.
    let notes = agent_socket::status(Path::new(AGENT_SOCKET)).ok().map(|status| status.notes);
    let mut rows = vec![["PLAN", "STEPS", "LAST RUN", "DESCRIPTION"].map(str::to_owned).to_vec()];
    for plan in load_config(Path::new(CONFIG_PATH))?.all_plans() {
        let last_run = match &notes {
            None => "unknown".to_owned(),
            Some(notes) => match notes.iter().find(|note| note.plan_name() == Some(&plan.name)) {
                None => "never".to_owned(),
                Some(note) => format!("{}, {}", note.state, format_utc_ms(note.time_ms)),
            },
        };
        rows.push(vec![plan.name, plan.steps.len().to_string(), last_run, plan.description]);
    }
    print(&format_table(&rows));
    Ok(ExitCode::SUCCESS)
}
