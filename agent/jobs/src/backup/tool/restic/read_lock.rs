//! A shared lock of restic for a restore, a proof or a check, so that no host prunes what they read. These consist of several commands, and
//! restic has no command that only locks. So one that prints a few bytes gets a full pipe, and keeps its lock fresh while it waits.
//!
//! The reading does not wait for the lock: a restore must also work from a repository that is read-only, or has the lock of a dead host.

use std::io::{self, Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use palisade_os::program::{ProgramError, TimeLimit};

use super::{LeftoverLock, ResticFailure};
use crate::program;

/// How often the command is looked at, and started again after another program's exclusive lock or an outage.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The command is interrupted if it needs longer to remove its lock.
const END_TIMEOUT: Duration = Duration::from_secs(3);

/// The lock ends when this is dropped.
pub(in crate::backup) struct ReadLock {
    thread: Option<(Sender<()>, JoinHandle<()>)>,
    was_refused: Arc<AtomicBool>,
}

impl ReadLock {
    /// `command` takes a shared lock, and then prints something.
    pub(super) fn acquire(mut command: Command, left: LeftoverLock) -> Self {
        let ((wanted, released), was_refused) = (channel(), Arc::<AtomicBool>::default());
        let of_thread = Arc::clone(&was_refused);
        let thread = std::thread::spawn(move || {
            while let Some(failure @ (ResticFailure::Locked | ResticFailure::Unreachable)) =
                hold(&mut command, &left, &released)
            {
                of_thread.fetch_or(failure == ResticFailure::Locked, Relaxed);
                if released.recv_timeout(POLL_INTERVAL * 4) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        Self { thread: Some((wanted, thread)), was_refused }
    }

    /// Whether another program has had an exclusive lock, as a prune does.
    pub(in crate::backup) fn was_refused(&self) -> bool {
        self.was_refused.load(Relaxed)
    }
}

impl Drop for ReadLock {
    fn drop(&mut self) {
        if let Some((wanted, thread)) = self.thread.take() {
            drop(wanted);
            drop(thread.join());
        }
    }
}

/// Runs the command until the lock is `released`. Returns why it has failed.
fn hold(command: &mut Command, left: &LeftoverLock, released: &Receiver<()>) -> Option<ResticFailure> {
    let (mut reader, mut writer) = io::pipe().ok()?;
    let mut filling = vec![0; fcntl(&writer, FcntlArg::F_GETPIPE_SZ).ok()?.try_into().ok()?];
    writer.write_all(&filling).ok()?;
    let note = left.record();
    // The intent is on the disk.
    let mut restic = program::start(command.stdout(writer).stderr(Stdio::piped())).ok()?;
    while released.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) && restic.is_running() {}
    reader.read_exact(&mut filling).ok()?;
    let (limit, mut errors) = (TimeLimit::After(restic.started_at().elapsed() + END_TIMEOUT), Vec::new());
    let status = restic
        .wait::<ProgramError>(limit, &mut || Ok(()), &mut |_, bytes| errors.extend_from_slice(bytes))
        .ok()?;
    let errors: Vec<String> = String::from_utf8_lossy(&errors).lines().map(str::to_owned).collect();
    note.clear_if_unlocked(status.code(), &errors);
    (!status.success()).then(|| ResticFailure::classify(status.code(), &errors))
}
