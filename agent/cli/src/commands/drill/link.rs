//! `palisade drill link`: starts a drill that simulates the failure of each heartbeat link of a host.

use clap::Args;
use palisade_client::drills::DrillKind;

use crate::command::CommandResult;
use crate::drills::{self, DrillOptions};

/// Drop the heartbeats on each of a host's links in turn. This should have no effect.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    #[command(flatten)]
    drill: DrillOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    drills::begin_drill(DrillKind::Link, &options.host, &options.drill)
}
