//! `palisade host list`: prints the hosts from the local agent's status.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;

use crate::command::{CommandError, CommandResult, print};
use crate::{agent_socket, status_report};

/// List the hosts with their state and health.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: &Options) -> CommandResult {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let text = if options.json {
        serde_json::to_string(&status.hosts).map_err(CommandError::invalid_response)?
    } else {
        status_report::format_hosts(&status)
    };
    print(&format!("{}\n", text.trim_end()));
    Ok(ExitCode::SUCCESS)
}
