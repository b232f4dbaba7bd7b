//! `palisade version`: prints the version of this program, which may differ from that of the running agent.

use std::process::ExitCode;

use clap::Args;

use crate::command::{CommandResult, print};

/// Print the version of this program.
///
/// To see which hosts run a different version, run `palisade status`.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    print(concat!("palisade ", env!("CARGO_PKG_VERSION"), "\n"));
    Ok(ExitCode::SUCCESS)
}
