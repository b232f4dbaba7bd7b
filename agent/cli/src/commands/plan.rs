//! `palisade plan`: the subcommands for plans, which are runbooks that the cluster executes step by step.

use clap::Args;

use crate::command::CommandResult;

commands! {
    List(list),
    Show(show),
    Check(check),
    Run(run),
    Answer(answer),
    Stop(stop),
}

/// Manage runbooks (plans), such as a restore or a site shutdown.
///
/// A plan continues even if a host fails.
#[derive(Debug, Args)]
#[command(after_help = examples!("plan list", "plan run restore-shop"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
