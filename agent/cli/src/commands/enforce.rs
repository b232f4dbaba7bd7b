//! `palisade enforce`: ends shadow mode, in which fences are only recorded, and makes the cluster really
//! fence hosts.
//!
//! The mode is a setting in cluster.toml, so the command changes that file and pushes it to the hosts.

use std::process::ExitCode;

use clap::Args;
use palisade_client::order::check_reason;

use crate::command::{CommandError, CommandResult, NO_REASON};
use crate::config_change::outdated_hosts;
use crate::config_files::load_config_with_text;
use crate::hosts::{ConnectionPurpose, HostConnections, from_cluster};
use crate::shadow_mode::enforce_fencing;

/// End shadow mode on all hosts, and start fencing for real.
///
/// In shadow mode, fences are only recorded. After this command, an unreachable host is powered off.
/// `palisade start` normally does this for you. To resume fencing after `palisade disarm`, use `palisade
/// arm`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation, even if workloads will be left unprotected.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let reason = check_reason(&options.reason).map_err(CommandError::usage)?;
    let config = load_config_with_text()?;
    let hosts = HostConnections::connect_available_for(
        from_cluster(config.cluster())?,
        ConnectionPurpose::for_push(config.cluster()),
    )?;
    enforce_fencing(&hosts, &config, &reason, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    Ok(ExitCode::SUCCESS)
}
