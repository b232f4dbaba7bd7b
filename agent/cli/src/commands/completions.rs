//! `palisade completions`: generates a shell completion script from clap's definition of the command line.

use std::process::ExitCode;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::CommandLine;
use crate::command::{CommandResult, print};

/// Print the completion script of a shell. In bash, use it with `source <(palisade completions bash)`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The shell for which the completion script is printed.
    #[arg(value_enum)]
    shell: Shell,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut CommandLine::command(), "palisade", &mut script);
    print(&String::from_utf8_lossy(&script));
    Ok(ExitCode::SUCCESS)
}
