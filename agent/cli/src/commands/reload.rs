//! `palisade reload`: makes the agent of this host reload its configuration file. Other hosts are not
//! affected.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;

use crate::agent_socket::reload;
use crate::changed_parts::RunningWorkloads;
use crate::command::{CommandResult, print};
use crate::config_files::CONFIG_PATH;
use crate::hosts::root_keys;
use crate::{protection_losses, terminal};

/// Make this host's agent reload its configuration, and print whether it was accepted.
///
/// Exit status 0: the new configuration is in use. 1: it was rejected, and the previous one stays. `systemctl reload palisade` does
/// the same.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    terminal::confirm_losses(&protection_losses::for_config_file(Path::new(CONFIG_PATH)), options.yes)?;
    let running = RunningWorkloads::on_this_host();
    let message = reload(Path::new(AGENT_SOCKET), None)?;
    print(&format!("{message}\n"));

    // A host that has been removed from the configuration must lose its ssh access to this one.
    if let Some(config) = active_config()
        && let Err(error) = root_keys::local_files::revoke_unconfigured(&config)
    {
        eprintln!("warning: {error}");
    }
    running.await_part_changes();
    Ok(ExitCode::SUCCESS)
}
