//! `palisade backup unpin`: makes a pinned or manual backup subject to the retention policy again.

use clap::Args;

use crate::backups::{BackupContext, set_pin};
use crate::command::CommandResult;

/// Let retention delete a backup that is pinned, or that was made by hand less than a week ago.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup unpin erp 49dbcc93"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Its id, as `palisade backup list NAME` shows it.
    id: String,
}

pub(crate) fn run(Options { name, id }: &Options) -> CommandResult {
    set_pin(&BackupContext::load()?.find(name)?, Some(id), None)
}
