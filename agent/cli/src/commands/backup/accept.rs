//! `palisade backup accept`.

use std::process::ExitCode;

use clap::Args;

use crate::backups::{BackupContext, operator_reason};
use crate::command::{CommandError, CommandResult, print};
use crate::terminal;

/// Accept that a backup has become much smaller, so that retention deletes old backups again.
///
/// After a backup has lost more than half of its size, or all content of a directory, nothing is deleted until this command has run.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(Options { name, reason, yes }: &Options) -> CommandResult {
    let all = BackupContext::load()?.find_for_each_host(name)?;
    let shrunk: Vec<_> = all.iter().filter_map(|backup| Some((backup, backup.pending_shrink()?))).collect();
    if shrunk.is_empty() {
        print(&format!("backup {name} has not shrunk, so there is nothing to accept\n"));
    }
    for (backup, (why, size)) in shrunk {
        print(&format!(
            "No old backups are deleted, because {why}.\nThe size to accept is {size}. `keep` then also deletes larger backups.\n"
        ));
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("nothing was accepted, because you did not answer yes"));
        }
        backup.accept_size(&size, &operator_reason(reason.as_deref()))?;
        print("the size is accepted. The next backup deletes the old ones\n");
    }
    Ok(ExitCode::SUCCESS)
}
