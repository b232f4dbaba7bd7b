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
use crate::config_change::new_workloads;
use crate::config_files::{CONFIG_PATH, load_config_without_fallback};
use crate::hosts::root_keys;
use crate::{protection_losses, terminal};

/// Reload the configuration on this host only.
///
/// This is the same as `systemctl reload palisade`. To apply a change on all hosts, use `palisade push`.
///
/// Exits with 0 if the new configuration is in use, and with 1 if it was rejected and the previous one
/// remains in use.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Do not ask for confirmation, even if workloads will be left unprotected.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // If the file is not valid, the agent reports the error below.
    if let Ok(cluster) = load_config_without_fallback(Path::new(CONFIG_PATH)) {
        new_workloads::reject_reload_on_non_member(&cluster)?;
    }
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
