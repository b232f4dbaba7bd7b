//! `palisade backup pin`: protects a backup from being deleted by the retention policy.

use clap::Args;

use crate::backups::{BackupContext, set_pin};
use crate::command::CommandResult;

/// Keep a backup until it is unpinned, regardless of retention.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup pin erp --note 'before the upgrade'", "backup pin erp 49dbcc93"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// The snapshot ID, as shown by `palisade backup list NAME`. Defaults to the newest backup in each
    /// repository.
    id: Option<String>,
    /// Why the backup is kept. `palisade backup list NAME` shows this note.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

pub(crate) fn run(Options { name, id, note }: &Options) -> CommandResult {
    set_pin(&BackupContext::load()?.find(name)?, id.as_deref(), Some(note.as_deref().unwrap_or_default()))
}
