//! `palisade backup verify`: checks a backup's repository, or with `--live` the original data, for damage.

use clap::Args;
use palisade_config::BackupTask;

use crate::backups::BackupContext;
use crate::command::CommandResult;

/// Check all data in a backup's repository for damage.
///
/// Run this command on the host that runs the workload.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Check the live data on this host instead, as `scrub` in the configuration does.
    #[arg(long)]
    live: bool,
}

pub(crate) fn run(Options { name, live }: &Options) -> CommandResult {
    let task = if *live { BackupTask::Scrub } else { BackupTask::VerifyRepository };
    let context = BackupContext::load()?;
    context.run_now(&context.find(name)?, task)
}
