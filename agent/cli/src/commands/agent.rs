//! `palisade agent`: replaces this process with `palisade-agent`, which is installed in the same directory.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;

use crate::command::{CommandError, CommandResult};
use crate::config_files::ConfigOption;

const AGENT_PROGRAM: &str = "palisade-agent";

/// Run this host's agent (the systemd unit palisade does this).
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    config: ConfigOption,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let config =
        std::path::absolute(&options.config.config).unwrap_or_else(|_| options.config.config.clone());
    let program = agent_program_path();
    // `exec` keeps the process id and the file descriptors, so systemd's supervision and watchdog carry over.
    let error = Command::new(&program).arg(config).exec();
    Err(CommandError::failed(format!(
        "cannot start the agent: {}: {error}. Install the complete `palisade` package, which contains both programs",
        program.display()
    )))
}

/// Returns the path of the agent's executable.
///
/// After a package upgrade, the kernel appends ` (deleted)` to the path of this executable. Replacing the
/// whole file name gives the right path in that case too.
fn agent_program_path() -> PathBuf {
    match std::env::current_exe() {
        Ok(own_path) => own_path.with_file_name(AGENT_PROGRAM),
        Err(_) => PathBuf::from(AGENT_PROGRAM),
    }
}
