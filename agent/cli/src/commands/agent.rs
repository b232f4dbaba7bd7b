//! `palisade agent`: becomes the program of the agent, which lies beside this one.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::command::{CommandError, CommandResult};
use crate::config_files::ConfigOption;

/// The agent's program.
const PROGRAM: &str = "palisade-agent";

/// Run this host's agent (the systemd unit palisade does this).
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    config: ConfigOption,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // The process goes on, so systemd keeps its watchdog, its file descriptors and its process id.
    let config =
        std::path::absolute(&options.config.config).unwrap_or_else(|_| options.config.config.clone());
    let program = beside(std::env::current_exe().ok().as_deref());
    let error = Command::new(&program).arg(config).exec();
    Err(CommandError::failed(format!(
        "cannot start the agent: {}: {error}. Install the whole package `palisade`, which has both programs",
        program.display()
    )))
}

/// The agent's program in the folder of this one, also if an upgrade has just replaced this one.
fn beside(own: Option<&Path>) -> PathBuf {
    own.map_or_else(|| PathBuf::from(PROGRAM), |own| own.with_file_name(PROGRAM))
}
