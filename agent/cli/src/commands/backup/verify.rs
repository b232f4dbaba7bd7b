//! `palisade backup verify`.

use clap::Args;
use palisade_config::BackupTask;

use crate::backups::BackupContext;
use crate::command::CommandResult;

/// Read all data in the repository of a backup, and look for damage. Run this command on the host that runs the workload.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Check the live data on this host instead, as `scrub` in the configuration does.
    #[arg(long)]
    live: bool,
}

pub(crate) fn run(Options { name, live }: &Options) -> CommandResult {
    let backups = BackupContext::load()?;
    backups
        .run_now(&backups.find(name)?, if *live { BackupTask::Scrub } else { BackupTask::VerifyRepository })
}
