//! `palisade enforce`: ends shadow mode, on all hosts or on none.

use std::process::ExitCode;

use clap::Args;
use palisade_client::all_of;
use palisade_client::order::one_line;
use palisade_core::config::Written;

use crate::command::{Ended, Failure, NO_REASON, print};
use crate::config_change::{outdated, push};
use crate::fence_paths;
use crate::files::written;
use crate::hosts::{Hosts, Purpose, of_cluster};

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
    let reason = one_line(&options.reason).map_err(Failure::usage)?;
    let written = written()?;
    let hosts = Hosts::reach_living_for(of_cluster(written.cluster())?, Purpose::push(written.cluster()))?;
    enforce(&hosts, &written, &reason, options.yes)?;
    outdated::tell(&hosts);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn enforce(hosts: &Hosts, written: &Written, reason: &str, yes: bool) -> Result<(), Failure> {
    push(hosts, written.cluster(), written.enforcing().as_bytes(), Some(reason), yes)?;
    let cluster = written.cluster();
    let (unprovable, unfenced) = (fence_paths::unprovable(cluster), fence_paths::unfenced(cluster));
    if !unprovable.is_empty() {
        return Err(Failure::failed(format!(
            "shadow mode has ended, but no fence device can power {} off. Add a [[device]] for each host, or run `palisade watchdog setup`",
            all_of(&unprovable)
        )));
    }
    print(&match unfenced.is_empty() {
        true => "fencing is enforced. From now on, a lost host is powered off\n".to_owned(),
        false => format!("fencing is enforced. Only the watchdog can reset {}\n", all_of(&unfenced)),
    });
    Ok(())
}
