//! Follows the second phase of a live restore. The guest (VM) already runs from its backup, and a background
//! job copies its disks into place.

use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use palisade_client::jobs::JobFiles;
use palisade_client::live_restore::job_name;
use palisade_jobs::backup::live_restore::LiveRestore;
use palisade_os::wait;

use crate::backups::show_progress;
use crate::command::{CommandError, CommandResult, print};
use crate::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// On a terminal, shows the progress until the copy has finished. Otherwise returns at once.
pub(super) fn follow(backup: &str) -> CommandResult {
    if terminal::size().is_none() {
        print("Its disks are being copied in the background. Run `palisade status` to see the progress\n");
        return Ok(ExitCode::SUCCESS);
    }
    print("Its disks are being copied. If you press Ctrl-C, the copy continues in the background\n");
    let job = job_name(backup);
    let files = JobFiles(&job);
    if let Some(restore) = LiveRestore::read(backup)? {
        let (sender, receiver) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let receiver = receiver;
                show_progress(&files, &receiver);
            });
            // The job first removes the state file of the live restore, and only then writes its result. So
            // keep waiting while that file is gone but the job is still running.
            while restore.is_unfinished() || (files.is_running() && LiveRestore::read(backup) == Ok(None)) {
                wait::pause(POLL_INTERVAL);
            }
            drop(sender);
        });
    }
    let result = files.status().ok().and_then(|status| status.result);
    print(&format!("{}\n", result.as_deref().unwrap_or("the copy has finished")));
    Ok(ExitCode::SUCCESS)
}

/// Applies `--salvage` to a live restore that is already in progress.
pub(super) fn skip_damaged_data(mut restore: LiveRestore, is_confirmed: bool) -> CommandResult {
    print(
        "The unfinished live restore will continue, with zeros in place of any data that is damaged in its backup\n",
    );
    if !is_confirmed && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was changed, because you did not answer yes"));
    }
    restore.skip_damaged_data()?;
    Ok(ExitCode::SUCCESS)
}
