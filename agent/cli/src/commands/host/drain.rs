//! `palisade host drain`.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::SOCKET;
use palisade_core::config::Verb;

use crate::command::{Ended, NO_REASON};
use crate::effect::{Effect, Waiting};
use crate::{orders, socket};

/// Move the host's workloads to other hosts, and start no workload on this host. The host stays a member of the cluster.
#[derive(Debug, Args)]
#[command(after_help = examples!("host drain b --reason 'new disk'"))]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: Waiting,
}

pub(super) fn run(Options { host, reason, yes, waiting }: &Options) -> Ended {
    let socket = Path::new(SOCKET);
    let before = socket::status(socket)?;
    orders::give(Verb::Drain, host, reason, *yes)?;
    if !waiting.waits() {
        return Ok(ExitCode::SUCCESS);
    }
    waiting.until(Effect::Drained(host))?;
    // A workload that no other host can start comes back, and the operator's next command is a reboot.
    for one in socket::status(socket)?.workloads {
        let ran_there = before.workload_named(&one.name).is_some_and(|then| then.runs_on() == Some(host));
        if ran_there && one.is_wanted() && !one.on.contains(host) {
            waiting.until(Effect::Moved {
                workload: &one.name,
                from: Some(host.clone()),
                to: None,
                left: true,
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
