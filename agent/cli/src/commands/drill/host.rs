//! `palisade drill host`: starts a drill that simulates the failure of a host.

use clap::Args;
use palisade_client::drills::DrillKind;

use crate::command::CommandResult;
use crate::drills::{self, DrillOptions};

/// Simulate a host failure.
///
/// The host stops responding, so the cluster fences it, starts its workloads elsewhere, and powers it on
/// again. The fence does not count towards the fence budget or a quarantine. Run this command on another
/// host, or you will lose your session.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    #[command(flatten)]
    drill: DrillOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    drills::begin_drill(DrillKind::Host, &options.host, &options.drill)
}
