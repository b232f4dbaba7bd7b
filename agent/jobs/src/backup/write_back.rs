//! Lets the disk work while a tool restores. Linux would keep gigabytes in memory for half a minute, and write them while the workload is stopped.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use crate::at;
use crate::job::Stopped;

/// The pause between two rounds, in which the tool writes enough for the next one.
const INTERVAL: Duration = Duration::from_millis(500);

/// Does `work`, and meanwhile syncs the file system of `folder` again and again. A failed `work` does not wait for the disk.
pub(super) fn during<T>(folder: &Path, work: impl FnOnce() -> Result<T, Stopped>) -> Result<T, Stopped> {
    let (open, (working, ended)) = (File::open(folder).map_err(at(folder))?, channel::<()>());
    let thread = std::thread::spawn(move || {
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            nix::unistd::syncfs(&open)?;
        }
        Ok(())
    });
    let done = work()?;
    drop(working);
    // Linux reports a failed write only once, so the last sync would not learn of it.
    let synced: std::io::Result<()> = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    synced.map_err(at(folder))?;
    Ok(done)
}
