//! Makes this command's restore visible to all hosts, and lists the restores that are running in the cluster.
//!
//! The command holds a lock file during the restore. The local job scheduler notices the lock, and publishes
//! the restore's progress to the other hosts.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::net::UnixStream;

use nix::unistd::geteuid;
use palisade_client::jobs::JobFiles;
use palisade_client::notes::{JOBS_SOCKET, JobsRequest};
use palisade_client::running_restores::{self, RunningRestore};
use palisade_client::{Status, sanitize_line};

use crate::backups::format_progress_bar;

/// Keeps a restore visible on all hosts until this value is dropped or the process dies.
#[must_use]
pub(crate) struct RestoreAnnouncement {
    lock: Option<File>,
}

impl RestoreAnnouncement {
    pub(crate) fn begin(backup: &str) -> Self {
        // Errors are ignored, because a restore must not fail just because it cannot be displayed.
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

/// Asks the scheduler to publish the change now. If that fails, it notices the change at its next poll.
fn wake_scheduler() {
    if let Ok(mut socket) = UnixStream::connect(JOBS_SOCKET)
        && let Ok(request) = serde_json::to_vec(&JobsRequest::NoteChanged)
    {
        drop(socket.write_all(&request));
    }
}

/// Returns the restores on all hosts. For root, a local restore is read from its own files, which works
/// without an agent or a scheduler.
pub(crate) fn read_all(status: Option<&Status>, local_host: &str) -> Vec<RunningRestore> {
    let mut restores = status.map(running_restores::in_cluster).unwrap_or_default();
    if !geteuid().is_root() {
        return restores;
    }
    // If the files cannot be read, keep the published state, which is only a few seconds old.
    let Ok(command) = running_restores::read_local_command() else { return restores };
    restores.retain(|restore| restore.is_live || restore.host != local_host);
    if let Some((backup, progress)) = command {
        let host = local_host.to_owned();
        restores.push(RunningRestore { backup, host, progress, ..RunningRestore::default() });
    }
    restores
}

/// Describes a restore, like `restore of backup shop on a: restoring [####----------------] 20 % of 1.2 GiB`.
pub(crate) fn describe(restore: &RunningRestore) -> String {
    let trouble = restore.trouble.as_ref().map(|trouble| format!(" {}", trouble.predicate()));
    let bar = format_progress_bar(&restore.progress);
    sanitize_line(&format!("{}{}: {bar}", restore.title(), trouble.unwrap_or_default()))
}

/// Describes each restore on a line of its own.
pub(crate) fn describe_all(restores: &[RunningRestore]) -> String {
    restores.iter().map(|restore| describe(restore) + "\n").collect()
}
