//! `palisade backup prove`.

use clap::Args;
use palisade_core::config::BackupTask;

use crate::backups::Backups;
use crate::command::Ended;

/// Restore the newest backup into a scratch folder, start it, ask it, and remove it again.
///
/// The command says how long that took, and how old the data was. Run it on the host that runs the workload.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
}

pub(crate) fn run(Options { name }: &Options) -> Ended {
    let backups = Backups::of_this_host()?;
    backups.run_now(&backups.named(name)?, BackupTask::Prove)
}
