//! `palisade backup test`: runs a backup's restore test now, instead of waiting for its schedule.

use clap::Args;
use palisade_config::BackupTask;

use crate::backups::BackupContext;
use crate::command::CommandResult;

/// Run a restore test of the newest backup.
///
/// The backup is restored into a scratch directory, started, checked and removed again. The command reports
/// how long that took, and how old the data was. Run it on the host that runs the workload.
#[derive(Debug, Args)]
#[command(visible_alias = "prove")]
#[command(after_help = examples!("backup test shop"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
}

pub(crate) fn run(Options { name }: &Options) -> CommandResult {
    let backups = BackupContext::load()?;
    backups.run_now(&backups.find(name)?, BackupTask::RestoreTest)
}
