//! `palisade enforce`: ends shadow mode, on all hosts or on none.

use std::process::ExitCode;

use clap::Args;
use palisade_client::order::check_reason;

use crate::command::{CommandError, CommandResult, NO_REASON};
use crate::config_change::outdated_hosts;
use crate::config_files::load_config_with_text;
use crate::hosts::{ConnectionPurpose, HostConnections, from_cluster};
use crate::shadow_mode::enforce_fencing;

/// End shadow mode, in which fences are only recorded, on all hosts. From then on, an unreachable host is powered off.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let reason = check_reason(&options.reason).map_err(CommandError::usage)?;
    let written = load_config_with_text()?;
    let hosts = HostConnections::connect_available_for(
        from_cluster(written.cluster())?,
        ConnectionPurpose::for_push(written.cluster()),
    )?;
    enforce_fencing(&hosts, &written, &reason, options.yes)?;
    outdated_hosts::report_absent_hosts(&hosts);
    Ok(ExitCode::SUCCESS)
}
