//! `palisade keep-guests`: the program that saves the state of this host's virtual machines. The agent starts it.

use std::process::ExitCode;

use clap::Args;

use crate::command::{Ended, Failure};

#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> Ended {
    palisade_guests::run().map(|()| ExitCode::SUCCESS).map_err(Failure::failed)
}
