//! `palisade backup pin`: protects a backup from being deleted by the retention policy.

use clap::Args;

use crate::backups::{BackupContext, set_pin};
use crate::command::CommandResult;

/// Keep a backup until it is unpinned, whatever `keep` says.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup pin erp --note 'before the upgrade'", "backup pin erp 49dbcc93"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Its id, as `palisade backup list NAME` shows it. By default, the newest backup in each repository.
    id: Option<String>,
    /// Why it is kept. The list of backups shows this.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

pub(crate) fn run(Options { name, id, note }: &Options) -> CommandResult {
    set_pin(&BackupContext::load()?.find(name)?, id.as_deref(), Some(note.as_deref().unwrap_or_default()))
}
