//! `palisade backup adopt`: marks existing backups, or a replaced repository, as belonging to this cluster.
//!
//! The retention policy only deletes backups that belong to this cluster. Adopting a backup can therefore
//! lead to its deletion, so the command first shows what it has found and asks for confirmation.

use std::process::ExitCode;

use clap::Args;
use palisade_client::time;
use palisade_jobs::backup::BackupAdoption;

use crate::backups::{BackupContext, operator_reason};
use crate::command::{CommandError, CommandResult, print};
use crate::terminal;

/// Claim existing backups, or a replaced repository, for this cluster.
///
/// Palisade only deletes backups that are tagged with this cluster. Backups made by version 0.3, or before
/// the cluster was rebuilt on other machines, are kept until you adopt them. The command lists what it finds,
/// and asks for confirmation.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Adopt only the backup with this ID, even if it was made without Palisade. May be repeated.
    #[arg(long, value_name = "ID")]
    snapshot: Vec<String>,
    /// Adopt the backups that were made under this cluster name. Use this after renaming the cluster.
    #[arg(long, value_name = "NAME", conflicts_with = "snapshot")]
    cluster: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(Options { name, snapshot, cluster, reason, yes }: &Options) -> CommandResult {
    let backups = BackupContext::load()?.find_for_each_host(name)?;
    let mut adoptions = Vec::new();
    let mut errors = Vec::new();
    for backup in &backups {
        for adoption in BackupAdoption::for_each_repository(backup, snapshot, cluster.as_deref()) {
            match adoption {
                Ok(adoption) if adoption.is_new_repository || !adoption.snapshots.is_empty() => {
                    adoptions.push(adoption);
                }
                Ok(_) => {}
                Err(error) => errors.push(error.to_string()),
            }
        }
    }

    for adoption in &adoptions {
        print(&describe_adoption(adoption));
    }
    if !adoptions.is_empty() {
        print("Continue only if no other cluster made these backups or still uses them.\n");
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("nothing was adopted, because you did not answer yes"));
        }
    } else if errors.is_empty() {
        print(&format!(
            "there is nothing to adopt. To see who owns each backup, run `palisade backup list {name}`\n"
        ));
    }

    for adoption in &adoptions {
        match adoption.apply(&operator_reason(reason.as_deref())) {
            Ok(()) => print(&format!("{}: adopted\n", adoption.repository_location())),
            Err(error) => errors.push(format!("{}: {error}", adoption.repository_location())),
        }
    }
    if errors.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(CommandError::failed(errors.join(". "))) }
}

fn describe_adoption(adoption: &BackupAdoption<'_>) -> String {
    let BackupAdoption { is_new_repository, snapshots, outdated_count, .. } = adoption;
    let mut text = format!("{}:\n", adoption.repository_location());
    if *is_new_repository {
        text += "  This is a different repository from the one that was here before. Backups will be written to it too.\n";
    }
    if let (Some(first), Some(last)) = (snapshots.first(), snapshots.last()) {
        text += &format!(
            "  Backups to adopt: {}, from {} to {}\n  Backups that will expire after the next backup: at least {outdated_count}\n",
            snapshots.len(),
            time::format_utc(first.time),
            time::format_utc(last.time)
        );
    }
    text
}
