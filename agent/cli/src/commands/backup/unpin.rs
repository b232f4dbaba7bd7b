//! `palisade backup unpin`: makes a pinned or manual backup subject to the retention policy again.

use clap::Args;

use crate::backups::{BackupContext, set_pin};
use crate::command::CommandResult;

/// Return a pinned or manual backup to normal retention.
///
/// Otherwise a pinned backup is kept forever, and a manual one for at least a week.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup unpin erp 49dbcc93"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// The snapshot ID, as shown by `palisade backup list NAME`.
    id: String,
}

pub(crate) fn run(Options { name, id }: &Options) -> CommandResult {
    set_pin(&BackupContext::load()?.find(name)?, Some(id), None)
}
