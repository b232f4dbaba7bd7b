//! Holds a shared restic lock, so that no host prunes data during a restore, a restore test or a
//! verification.
//!
//! These operations consist of several commands, and restic has no command that only takes a lock. So we
//! start one that prints a few bytes, and give it a full pipe as its output. It blocks on the write, and
//! keeps renewing its lock until we drain the pipe.
//!
//! The caller does not wait for the lock, because a restore must also work if the repository is read-only or
//! still has the lock of a dead host.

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

/// How often we check that the command is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before another attempt, if the repository was locked exclusively or unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The command is interrupted if it takes longer than this to remove its lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// The lock is released when this is dropped.
pub(in crate::backup) struct ReadLock {
    /// The thread that holds the lock. Dropping the sender tells it to finish.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
    was_refused: Arc<AtomicBool>,
}

impl ReadLock {
    /// `command` must take a shared lock, and then print something.
    pub(super) fn acquire(mut command: Command, leftover: LeftoverLock) -> Self {
        let (release_sender, release_receiver) = channel();
        let was_refused = Arc::<AtomicBool>::default();
        let was_refused_in_thread = Arc::clone(&was_refused);
        let thread = std::thread::spawn(move || {
            while let Some(failure @ (ResticFailure::Locked | ResticFailure::Unreachable)) =
                hold_lock(&mut command, &leftover, &release_receiver)
            {
                was_refused_in_thread.fetch_or(failure == ResticFailure::Locked, Relaxed);
                if wait_for_release(&release_receiver, RETRY_DELAY) {
                    return;
                }
            }
        });
        Self { thread: Some((release_sender, thread)), was_refused }
    }

    /// Whether another program held an exclusive lock at some point, for example to prune.
    pub(in crate::backup) fn was_refused(&self) -> bool {
        self.was_refused.load(Relaxed)
    }
}

impl Drop for ReadLock {
    fn drop(&mut self) {
        if let Some((release_sender, thread)) = self.thread.take() {
            drop(release_sender);
            drop(thread.join());
        }
    }
}

/// Waits for at most `timeout`. Returns whether the [`ReadLock`] was dropped.
fn wait_for_release(release_receiver: &Receiver<()>, timeout: Duration) -> bool {
    release_receiver.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout)
}

/// Runs the command until the lock is released or restic exits. Returns restic's failure, if it reported one.
fn hold_lock(
    command: &mut Command,
    leftover: &LeftoverLock,
    release_receiver: &Receiver<()>,
) -> Option<ResticFailure> {
    let (mut reader, mut writer) = io::pipe().ok()?;
    let pipe_capacity = fcntl(&writer, FcntlArg::F_GETPIPE_SZ).ok()?.try_into().ok()?;
    let mut filler = vec![0; pipe_capacity];
    writer.write_all(&filler).ok()?;

    let note = leftover.record();
    let mut restic = program::start(command.stdout(writer).stderr(Stdio::piped())).ok()?;
    while !wait_for_release(release_receiver, POLL_INTERVAL) && restic.is_running() {}

    // Draining the pipe lets restic finish its write, unlock and exit.
    reader.read_exact(&mut filler).ok()?;
    let limit = TimeLimit::After(restic.started_at().elapsed() + UNLOCK_TIMEOUT);
    let mut stderr = Vec::new();
    let status = restic
        .wait::<ProgramError>(limit, &mut || Ok(()), &mut |_, bytes| stderr.extend_from_slice(bytes))
        .ok()?;

    let errors: Vec<String> = String::from_utf8_lossy(&stderr).lines().map(str::to_owned).collect();
    note.clear_if_unlocked(status.code(), &errors);
    if status.success() { None } else { Some(ResticFailure::classify(status.code(), &errors)) }
}
