//! Lets the disk work while a tool restores. Linux would keep gigabytes in memory for half a minute, and
//! write them while the workload is stopped.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use nix::unistd::syncfs;

use crate::job::JobError;
use crate::with_path;

/// The pause between two rounds, in which the tool writes enough for the next one.
const INTERVAL: Duration = Duration::from_millis(500);

/// Does `work`, and meanwhile syncs the file system of `folder` again and again. A failed `work` does not
/// wait for the disk.
pub(super) fn sync_during<T>(
    folder: &Path,
    work: impl FnOnce() -> Result<T, JobError>,
) -> Result<T, JobError> {
    let (open, (working, ended)) = (File::open(folder).map_err(with_path(folder))?, channel::<()>());
    // Only a descriptor that was open all the time is sure to learn of each failed write, so it also makes
    // the last round.
    let thread = std::thread::spawn(move || {
        loop {
            match ended.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => syncfs(&open)?,
                Ok(()) => return syncfs(&open),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    });
    let done = work()?;
    // The thread has ended if a write has failed.
    let _ = working.send(());
    let synced = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    synced.map_err(std::io::Error::from).map_err(with_path(folder))?;
    Ok(done)
}
