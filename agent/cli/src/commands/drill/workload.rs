//! `palisade drill workload`: starts a drill that simulates the crash of a workload.

use clap::Args;
use palisade_client::drills::DrillKind;

use crate::command::CommandResult;
use crate::drills::{self, DrillOptions};

/// Kill a workload, to test that the cluster restarts it.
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
