//! `palisade host remove`: removes a host from the cluster.
//!
//! [`remove`] does the work. This file handles a name that is not in cluster.toml, which may be a typing
//! error or may belong to a host that an earlier run has removed.

use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::forecast::HostsToLose;
use palisade_config::ConfigEditor;

use crate::command::{CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::membership::removal::remove;
use crate::orders;

/// Remove a host from the cluster.
///
/// Run this command as root on another host. It moves the host's workloads away, stops its agent, and removes
/// it from cluster.toml everywhere. It shows all changes and asks for confirmation first. You can also remove
/// a host that is confirmed off. If the command is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = options.host.as_str();
    let config = load_config_with_text()?;
    if let Some(host) = config.cluster().host_named(name) {
        return remove(&config, HostsToLose::Host(name), &[host], options.yes);
    }

    let is_known_to_agent = active_config().is_some_and(|active| active.cluster().host_named(name).is_some());
    if !is_known_to_agent
        && ConfigEditor::parse(config.text()).is_some_and(|editor| editor.has_removed_host(name))
    {
        print(&format!("{name} is no longer in the cluster. Nothing was changed\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let known_hosts: Vec<String> = config.cluster().hosts.iter().map(|host| host.name.clone()).collect();
    Err(orders::unknown_host_error(name, &known_hosts)
        .with_hint_if(true, "If an earlier run was interrupted, run `palisade push`"))
}
