//! `palisade backup run`: makes a backup now, and waits for the result.
//!
//! One `[[backup]]` table can cover all virtual machines (guests). Given the name of that table, the command
//! backs up each guest that runs on this host.

use std::process::ExitCode;

use clap::Args;
use palisade_client::join_with_and;
use palisade_config::{Backup, BackupTask};
use palisade_jobs::backup::LocalBackup;

use crate::backups::{BackupContext, create_repositories, set_pin, warn_of_older_releases};
use crate::command::{CommandError, CommandResult, print};

/// Run a backup now, and wait for it to finish.
///
/// Run this command on the host that runs the workload. A stopped VM can be backed up on any host that could
/// start it. The backup is kept for at least a week, regardless of retention.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup run shop --init", "backup run erp --pin 'before the upgrade'"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or the name of a VM. If you name the backup that covers all
    /// VMs, those that run on this host are backed up.
    name: String,
    /// Create the repository first, if it does not exist.
    #[arg(long)]
    init: bool,
    /// With --init: recreate a repository that used to hold backups. Use this only if it is permanently lost.
    #[arg(long, requires = "init")]
    anew: bool,
    /// Keep the backup until it is unpinned, with this note.
    #[arg(long, value_name = "NOTE")]
    pin: Option<String>,
    /// Apply normal retention to this backup, as if it were scheduled. Use this in scripts that run often.
    #[arg(long, conflicts_with = "pin")]
    routine: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let context = BackupContext::load()?;
    if let Some(all_guests) = context.guest_backup().filter(|backup| backup.settings.name == options.name) {
        if options.init {
            create_repositories(&all_guests, options.anew)?;
        }
        return save_all_guests(&context, options);
    }

    let backup = context.find(&options.name)?;
    if options.init {
        context.check_can_save(&backup)?;
        create_repositories(&backup, options.anew)?;
    }
    save_and_pin(&context, &backup, options)
}

/// Makes one backup, and pins it if `--pin` was given.
fn save_and_pin(context: &BackupContext, backup: &LocalBackup, options: &Options) -> CommandResult {
    let result = context.save_now(backup, options.routine);
    if let Some(note) = &options.pin {
        if let Err(error) = result {
            return Err(CommandError::failed(format!("nothing was pinned: {}", error.message)));
        }
        return set_pin(backup, None, Some(note));
    }
    if result.is_ok() && !options.routine {
        warn_of_older_releases(backup);
    }
    result
}

/// Backs up the guests of this host one after the other. A failure does not stop the remaining backups.
fn save_all_guests(context: &BackupContext, options: &Options) -> CommandResult {
    let mut failed_guests = Vec::new();
    for backup in context.cluster.backups.iter().filter(|backup| backup.is_guest_backup()) {
        if let Err(error) = save_guest_if_local(context, backup, options) {
            eprintln!("warning: {}", error.message);
            failed_guests.push(&backup.name);
        }
    }
    if !failed_guests.is_empty() {
        return Err(CommandError::failed(format!("the backup of {} failed", join_with_and(&failed_guests))));
    }
    Ok(ExitCode::SUCCESS)
}

fn save_guest_if_local(context: &BackupContext, settings: &Backup, options: &Options) -> CommandResult {
    let name = &settings.name;
    let backup = context.local_backup(settings);
    if options.anew {
        create_repositories(&backup, true)?;
    }
    if let Err(reason) = context.check_runs_locally(&backup.job(BackupTask::Save)) {
        print(&format!("{name} was skipped: {}\n", reason.message));
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("backing up {name}\n"));
    save_and_pin(context, &backup, options)
}
