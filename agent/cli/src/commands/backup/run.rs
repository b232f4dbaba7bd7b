//! `palisade backup run`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::all_of;
use palisade_core::config::BackupTask;

use crate::backups::{Backups, create_repositories};
use crate::command::{Ended, Failure, print};

/// Make a backup now, and wait for its result. Run this command on the host that runs the workload.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup run shop --init"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or that of a guest. The name of the backup of all guests saves those that run on this host.
    name: String,
    /// Create the repository first, if it does not exist.
    #[arg(long)]
    init: bool,
    /// With --init: also create a repository that has had backups, because it is lost for good.
    #[arg(long, requires = "init")]
    anew: bool,
}

pub(crate) fn run(Options { name, init, anew }: &Options) -> Ended {
    let backups = Backups::of_this_host()?;
    if let Some(table) = backups.table_of_guests().filter(|table| table.settings.name == *name) {
        if *init {
            create_repositories(&table, *anew)?;
        }
        return save_guests(&backups, *anew);
    }
    let backup = backups.named(name)?;
    if *init {
        backups.check_here(&backup.job(BackupTask::Save))?;
        create_repositories(&backup, *anew)?;
    }
    backups.run_now(&backup, BackupTask::Save)
}

/// Saves the guests of this host in turn, also after a failure.
fn save_guests(backups: &Backups, anew: bool) -> Ended {
    let mut failed = Vec::new();
    for backup in backups.cluster.backups.iter().filter(|backup| backup.is_of_guests()) {
        let (name, backup) = (&backup.name, backups.here(backup));
        let save = || {
            if anew {
                create_repositories(&backup, anew)?;
            }
            if let Err(elsewhere) = backups.check_here(&backup.job(BackupTask::Save)) {
                print(&format!("{name} is left out: {}\n", elsewhere.message));
                return Ok(ExitCode::SUCCESS);
            }
            print(&format!("saving {name}\n"));
            backups.run_now(&backup, BackupTask::Save)
        };
        if let Err(failure) = save() {
            eprintln!("warning: {}", failure.message);
            failed.push(name);
        }
    }
    match failed.as_slice() {
        [] => Ok(ExitCode::SUCCESS),
        failed => Err(Failure::failed(format!("the backup of {} has failed", all_of(failed)))),
    }
}
