//! `palisade web off`: stops and disables the server of the web UI.

use std::process::ExitCode;

use clap::Args;

use super::files::systemctl;
use crate::command::{CommandError, CommandResult, print};

/// Stop and disable the web UI and the HTTP API. Settings and tokens are kept.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    if !systemctl(&["disable", "--now"])? {
        return Err(CommandError::failed(
            "this machine has no systemd, so stop `palisade-web` with your service manager",
        ));
    }
    print("the web UI is off. To start it again, run `palisade web`\n");
    Ok(ExitCode::SUCCESS)
}
