//! `palisade backup run`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::join_with_and;
use palisade_config::BackupTask;
use palisade_jobs::backup::LocalBackup;

use crate::backups::{BackupContext, create_repositories, set_pin, warn_of_older_releases};
use crate::command::{CommandError, CommandResult, print};

/// Make a backup now, and wait for its result. Run this command on the host that runs the workload.
///
/// The backup stays for at least a week, whatever `keep` says. A stopped virtual machine is saved on any host that could start it.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup run shop --init", "backup run erp --pin 'before the upgrade'"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or that of a guest. The name of the backup of all guests saves those that run on this host.
    name: String,
    /// Create the repository first, if it does not exist.
    #[arg(long)]
    init: bool,
    /// With --init: also create a repository that has had backups, because it is lost for good.
    #[arg(long, requires = "init")]
    anew: bool,
    /// Keep the backup until it is unpinned, with this note.
    #[arg(long, value_name = "NOTE")]
    pin: Option<String>,
    /// Let `keep` treat the backup like a scheduled one, as for a script that runs often.
    #[arg(long, conflicts_with = "pin")]
    routine: bool,
}

pub(crate) fn run(options @ Options { name, init, anew, .. }: &Options) -> CommandResult {
    let backups = BackupContext::load()?;
    if let Some(table) = backups.guest_backup().filter(|table| table.settings.name == *name) {
        if *init {
            create_repositories(&table, *anew)?;
        }
        return save_guests(&backups, options);
    }
    let backup = backups.find(name)?;
    if *init {
        backups.check_can_save(&backup)?;
        create_repositories(&backup, *anew)?;
    }
    save_one(&backups, &backup, options)
}

fn save_one(backups: &BackupContext, backup: &LocalBackup, options: &Options) -> CommandResult {
    match (backups.save_now(backup, options.routine), &options.pin) {
        (Ok(_), Some(note)) => set_pin(backup, None, Some(note)),
        (Err(failure), Some(_)) => {
            Err(CommandError::failed(format!("nothing was pinned: {}", failure.message)))
        }
        (Ok(saved), None) if !options.routine => {
            warn_of_older_releases(backup);
            Ok(saved)
        }
        (ended, None) => ended,
    }
}

/// Saves the guests of this host in turn, also after a failure.
fn save_guests(backups: &BackupContext, options: &Options) -> CommandResult {
    let mut failed = Vec::new();
    for backup in backups.cluster.backups.iter().filter(|backup| backup.is_guest_backup()) {
        let (name, backup) = (&backup.name, backups.local_backup(backup));
        let save = || {
            if options.anew {
                create_repositories(&backup, true)?;
            }
            if let Err(elsewhere) = backups.check_runs_locally(&backup.job(BackupTask::Save)) {
                print(&format!("{name} is left out: {}\n", elsewhere.message));
                return Ok(ExitCode::SUCCESS);
            }
            print(&format!("saving {name}\n"));
            save_one(backups, &backup, options)
        };
        if let Err(failure) = save() {
            eprintln!("warning: {}", failure.message);
            failed.push(name);
        }
    }
    match failed.as_slice() {
        [] => Ok(ExitCode::SUCCESS),
        failed => Err(CommandError::failed(format!("the backup of {} has failed", join_with_and(failed)))),
    }
}
