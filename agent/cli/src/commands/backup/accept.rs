//! `palisade backup accept`: lets the operator acknowledge two signs of data loss.
//!
//! A backup that has shrunk sharply suspends retention, because older backups may hold data that it lacks.
//! Backups that have vanished from a repository cause a warning. Both conditions last until the operator
//! accepts them.

use std::process::ExitCode;

use clap::Args;

use crate::backups::{BackupContext, operator_reason};
use crate::command::{CommandError, CommandResult, print};
use crate::terminal;

/// Acknowledge that a backup has shrunk, or that backups are missing from a repository.
///
/// If a backup loses more than half of its size, or the entire contents of a directory, no old backups are
/// deleted until you run this command. It also clears the warning about backups that should have been kept
/// but are missing.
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
    let backups = BackupContext::load()?.find_for_each_host(name)?;
    let shrunk: Vec<_> =
        backups.iter().filter_map(|backup| Some((backup, backup.pending_shrink()?))).collect();
    let mut vanished: Vec<_> = backups.iter().map(|backup| (backup, backup.describe_vanished())).collect();
    vanished.retain(|(_, losses)| !losses.is_empty());
    if shrunk.is_empty() && vanished.is_empty() {
        print(&format!(
            "backup {name} has not shrunk, and none of its snapshots is missing, so there is nothing to accept\n"
        ));
    }

    for (backup, losses) in vanished {
        print(&format!("You are about to accept this loss: {}.\n", losses.join(". ")));
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("nothing was accepted, because you did not answer yes"));
        }
        backup.accept_vanished(&operator_reason(reason.as_deref()))?;
        print("the loss is accepted. Future backups and repository checks will not warn about it\n");
    }

    for (backup, (cause, size)) in shrunk {
        print(&format!(
            "Old backups are not being deleted, because {cause}.\nIf you accept the new size of {size}, retention will also delete the larger backups.\n"
        ));
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("the size was not accepted, because you did not answer yes"));
        }
        backup.accept_size(&size, &operator_reason(reason.as_deref()))?;
        print("the size is accepted. The next backup will delete the expired ones\n");
    }
    Ok(ExitCode::SUCCESS)
}
