//! `palisade plan`.

use clap::Args;

use crate::command::Ended;

commands! {
    List(list),
    Show(show),
    Check(check),
    Run(run),
    Answer(answer),
    Stop(stop),
}

/// Run a list of steps that goes on if a host is lost, such as a restore or a shutdown of the site.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}
