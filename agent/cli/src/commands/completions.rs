//! `palisade completions`: generates a shell completion script from clap's definition of the command line.

use std::process::ExitCode;

use clap::Args;
use clap_complete::Shell;

use crate::command::{CommandResult, print};
use crate::help;

/// Print a shell completion script.
///
/// In bash, load it with `source <(palisade completions bash)`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut help::complete_definition(), "palisade", &mut script);
    print(&String::from_utf8_lossy(&script));
    Ok(ExitCode::SUCCESS)
}
