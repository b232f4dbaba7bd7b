//! Shows the restores that are under way, and lets the other hosts see the one of this command.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::net::UnixStream;

use nix::unistd::geteuid;
use palisade_client::jobs::JobFiles;
use palisade_client::notes::{JOBS_SOCKET, JobsRequest};
use palisade_client::running_restores::{self, RunningRestore};
use palisade_client::{Status, sanitize_line};

use crate::backups::format_progress_bar;

/// Shows a restore on all hosts until this value is dropped, or the process is killed.
#[must_use]
pub(crate) struct RestoreAnnouncement {
    lock: Option<File>,
}

impl RestoreAnnouncement {
    pub(crate) fn begin(backup: &str) -> Self {
        // A restore goes on even if it cannot be shown.
        let lock = JobFiles(&running_restores::lock_name(backup)).try_begin_run().ok().flatten();
        wake_scheduler();
        Self { lock }
    }
}

impl Drop for RestoreAnnouncement {
    fn drop(&mut self) {
        drop(self.lock.take());
        wake_scheduler();
    }
}

/// A scheduler that misses this request notices the change at its next poll.
fn wake_scheduler() {
    if let Ok(mut socket) = UnixStream::connect(JOBS_SOCKET)
        && let Ok(request) = serde_json::to_vec(&JobsRequest::NoteChanged)
    {
        drop(socket.write_all(&request));
    }
}

/// The restores of all hosts. This host's own command is read from its files, which need neither an agent nor a scheduler.
pub(crate) fn read_all(status: Option<&Status>, local_host: &str) -> Vec<RunningRestore> {
    let mut restores = status.map(running_restores::in_cluster).unwrap_or_default();
    if !geteuid().is_root() {
        return restores;
    }
    // After a failed reading, the note still has the state of a few seconds ago.
    let Ok(command) = running_restores::read_local_command() else { return restores };
    restores.retain(|restore| restore.is_live || restore.host != local_host);
    if let Some((backup, progress)) = command {
        let host = local_host.to_owned();
        restores.push(RunningRestore { backup, host, progress, ..RunningRestore::default() });
    }
    restores
}

/// Such as `restore of backup shop on a: restoring [####----------------] 20 % of 1.2 GiB`.
pub(crate) fn describe(restore: &RunningRestore) -> String {
    let trouble = restore.trouble.as_ref().map(|trouble| format!(" {}", trouble.predicate()));
    let bar = format_progress_bar(&restore.progress);
    sanitize_line(&format!("{}{}: {bar}", restore.title(), trouble.unwrap_or_default()))
}

/// A line for each restore.
pub(crate) fn describe_all(restores: &[RunningRestore]) -> String {
    restores.iter().map(|restore| describe(restore) + "\n").collect()
}
