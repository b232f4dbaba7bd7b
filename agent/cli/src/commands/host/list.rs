//! `palisade host list`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;

use crate::command::{Ended, Failure, print};
use crate::{socket, status_report};

/// Show each host with its state and its health.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: &Options) -> Ended {
    let status = socket::status(Path::new(AGENT_SOCKET))?;
    let text = match options.json {
        true => serde_json::to_string(&status.hosts).map_err(Failure::unreadable)?,
        false => status_report::hosts(&status),
    };
    print(&format!("{}\n", text.trim_end()));
    Ok(ExitCode::SUCCESS)
}
