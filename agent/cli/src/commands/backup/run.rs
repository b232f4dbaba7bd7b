//! `palisade backup run`.

use clap::Args;
use palisade_core::config::BackupTask;

use crate::backups::Backups;
use crate::command::{Ended, Failure, print};

/// Make a backup now, and wait for its result. Run this command on the host that runs the workload.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup run shop --init"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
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
    let backup = backups.named(name)?;
    if *init {
        backups.check_here(&backup.job(BackupTask::Save))?;
        let created = backup.create_repositories(*anew).map_err(|why| Failure::failed(why.to_string()))?;
        created.iter().for_each(|place| print(&format!("created the repository {place}\n")));
        if !created.is_empty()
            && backup.settings.repositories.iter().any(|repository| repository.password.is_some())
        {
            print(
                "Keep a copy of the password apart from the hosts: without it, no backup can be restored\n",
            );
        }
        if let Some(command) = backup.command_for_server() {
            print(&format!(
                "To delete old backups, let the server run this command every day:\n  {command}\n"
            ));
        }
    }
    backups.run_now(&backup, BackupTask::Save)
}
