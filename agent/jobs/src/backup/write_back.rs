//! Flushes restored data to disk while the backup tool is still writing.
//!
//! Linux would otherwise keep gigabytes of data in the page cache for half a minute. That data would then
//! have to be written while the workload is stopped, which prolongs the outage.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use nix::unistd::syncfs;

use crate::job::JobError;
use crate::with_path;

/// The pause between two syncs.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs `work` while repeatedly syncing the file system of `folder`. If `work` fails, this returns without
/// waiting for the disk.
pub(super) fn sync_during<T>(
    folder: &Path,
    work: impl FnOnce() -> Result<T, JobError>,
) -> Result<T, JobError> {
    let folder_handle = File::open(folder).map_err(with_path(folder))?;
    let (done_sender, done_receiver) = channel::<()>();
    // The thread also does the final sync, because only a descriptor that was open all along is sure to
    // report every failed write.
    let thread = std::thread::spawn(move || {
        loop {
            match done_receiver.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => syncfs(&folder_handle)?,
                Ok(()) => return syncfs(&folder_handle),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    });
    let output = work()?;
    // Sending fails if the thread has already exited with a write error, which `join` then returns.
    let _ = done_sender.send(());
    let sync_result = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    sync_result.map_err(std::io::Error::from).map_err(with_path(folder))?;
    Ok(output)
}
