//! `palisade drill workload`: starts a drill that simulates the crash of a workload.

use clap::Args;
use palisade_client::drills::DrillKind;

use crate::command::CommandResult;
use crate::drills::{self, DrillOptions};

/// Kill a workload without a shutdown, so that the cluster starts it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    #[command(flatten)]
    drill: DrillOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    drills::begin_drill(DrillKind::Workload, &options.workload, &options.drill)
}
