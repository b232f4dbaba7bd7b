//! `palisade enforce`: ends shadow mode, on all hosts or on none.

use std::process::ExitCode;

use clap::Args;
use palisade_client::order::check_reason;

use crate::command::{Ended, Failure, NO_REASON};
use crate::config_change::outdated;
use crate::files::written;
use crate::hosts::{Hosts, Purpose, of_cluster};
use crate::shadow_mode::enforce;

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

pub(crate) fn run(options: &Options) -> Ended {
    let reason = check_reason(&options.reason).map_err(Failure::usage)?;
    let written = written()?;
    let hosts = Hosts::reach_living_for(of_cluster(written.cluster())?, Purpose::push(written.cluster()))?;
    enforce(&hosts, &written, &reason, options.yes)?;
    outdated::tell(&hosts);
    Ok(ExitCode::SUCCESS)
}
