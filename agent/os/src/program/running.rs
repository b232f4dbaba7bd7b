//! Supervises a running program: reads its output, enforces its time limit, and kills it together with the
//! processes that it has started.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use super::{ProgramError, ProgramErrorKind, TimeLimit};

/// How often the caller is asked whether to cancel the program.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The bounds of the interval at which a program is checked for exit once its pipes are closed, when `poll`
/// has nothing left to wait on. Within these bounds, the interval is a quarter of the time since the last
/// output.
const EXIT_POLL_MIN: Duration = Duration::from_millis(1);
const EXIT_POLL_MAX: Duration = Duration::from_millis(50);
/// The time for a program to remove its locks after SIGINT.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The default capacity of a pipe.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// How many more reads are made after the program has exited. This is enough to empty the largest pipe, so
/// any further output comes from the program's children.
const MAX_READS_AFTER_EXIT: usize = 64;

/// The process group of a program, which decides what is killed together with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessGroup {
    /// The caller's group: a signal to that group, such as Ctrl-C, reaches the program too. A time limit
    /// kills only the program itself.
    Shared,
    /// A new group, which is killed as a whole at the time limit. After a normal exit, a daemon that the
    /// program has started keeps running.
    Own,
    /// A new group, which is killed when the program exits. The program dies with the calling thread. At the
    /// time limit, the group first gets SIGINT, because restic 0.14 and virtnbdbackup clean up only on that
    /// signal.
    TiedToCaller,
}

/// One of the two outputs of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputStream {
    /// The standard output.
    Stdout,
    /// The standard error.
    Stderr,
}

/// A started program. Dropping this value does not stop it.
#[derive(Debug)]
#[must_use]
pub struct RunningProgram {
    child: Child,
    program: String,
    group: ProcessGroup,
    started_at: Instant,
    /// The pipes that are still open.
    pipes: Vec<(OutputStream, File)>,
    /// The pipes are closed once more than this many bytes have been read.
    output_max: usize,
}

impl RunningProgram {
    /// Starts a program, with the standard streams that `command` specifies.
    ///
    /// # Errors
    /// [`ProgramErrorKind::NotStarted`].
    pub fn start(command: &mut Command, group: ProcessGroup) -> Result<Self, ProgramError> {
        if group != ProcessGroup::Shared {
            command.process_group(0);
        }
        if group == ProcessGroup::TiedToCaller {
            // SAFETY: `prctl` is a single system call, which may be made between `fork` and `exec`.
            unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
        }
        let program = super::name(command);
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => return Err(ProgramError { program, kind: ProgramErrorKind::NotStarted(error) }),
        };
        let stdout = child.stdout.take().map(|pipe| (OutputStream::Stdout, OwnedFd::from(pipe).into()));
        let stderr = child.stderr.take().map(|pipe| (OutputStream::Stderr, OwnedFd::from(pipe).into()));
        Ok(Self {
            child,
            program,
            group,
            started_at: Instant::now(),
            pipes: stdout.into_iter().chain(stderr).collect(),
            output_max: usize::MAX,
        })
    }

    /// Closes the pipes after about `output_max` bytes, so that a program with endless output gets SIGPIPE.
    pub fn with_output_max(self, output_max: usize) -> Self {
        Self { output_max, ..self }
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// When the program was started.
    #[must_use]
    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Returns the exit status if the program has exited, without blocking.
    ///
    /// # Errors
    /// [`ProgramErrorKind::ResultUnreadable`].
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>, ProgramError> {
        self.child.try_wait().map_err(|error| self.error(ProgramErrorKind::ResultUnreadable(error)))
    }

    /// Whether the program is known to be still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal to the program's group, or only to the program if it shares the caller's group.
    pub fn signal(&mut self, signal: Signal) {
        let Ok(id) = i32::try_from(self.child.id()).map(Pid::from_raw) else { return };
        // An error only means that no process is left to receive the signal.
        let _ = match self.group {
            ProcessGroup::Own | ProcessGroup::TiedToCaller => killpg(id, signal),
            ProcessGroup::Shared => {
                // Once the program has been reaped, its ID may belong to another process.
                if self.is_running() { kill(id, signal) } else { Ok(()) }
            }
        };
    }

    /// Kills the program, and waits for it to exit.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        // The program itself may have left its group.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Waits for the program to exit, and passes what it prints to `output`. `check_cancelled` is called
    /// twice a second, and cancels the program by returning an error.
    ///
    /// # Errors
    /// The time limit has passed, `check_cancelled` has failed, or the result cannot be read.
    /// A program that was still running is killed first.
    pub fn wait<E: From<ProgramError>>(
        mut self,
        limit: TimeLimit,
        check_cancelled: &mut dyn FnMut() -> Result<(), E>,
        output: &mut dyn FnMut(OutputStream, &[u8]),
    ) -> Result<ExitStatus, E> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let status = self
            .read_until_exit(limit, check_cancelled, &mut buffer, output)
            .inspect_err(|_| self.terminate(&mut buffer))?;
        if self.group == ProcessGroup::TiedToCaller {
            self.signal(Signal::SIGKILL);
        }
        for _ in 0..MAX_READS_AFTER_EXIT {
            if !self.read(Duration::ZERO, &mut buffer, output)? {
                break;
            }
        }
        if self.group != ProcessGroup::TiedToCaller {
            // Keep draining the pipes, or a daemon that the program has started would die of SIGPIPE.
            for (_, mut pipe) in self.pipes {
                drop(std::thread::Builder::new().spawn(move || io::copy(&mut pipe, &mut io::sink())));
            }
        }
        Ok(status)
    }

    fn read_until_exit<E: From<ProgramError>>(
        &mut self,
        limit: TimeLimit,
        check_cancelled: &mut dyn FnMut() -> Result<(), E>,
        buffer: &mut [u8],
        output: &mut dyn FnMut(OutputStream, &[u8]),
    ) -> Result<ExitStatus, E> {
        let mut last_cancel_check = Instant::now();
        let mut last_output = Instant::now();
        let mut exited_at: Option<Instant> = None;
        let mut bytes_read: usize = 0;
        loop {
            let mut timeout = POLL_INTERVAL.saturating_sub(last_cancel_check.elapsed());
            if let Some(status) = self.try_wait()? {
                // A child such as `tee` may still pass on the last lines, or may hold the pipes open for
                // ever.
                if self.pipes.is_empty()
                    || exited_at.get_or_insert_with(Instant::now).elapsed() >= POLL_INTERVAL
                {
                    return Ok(status);
                }
            } else if let TimeLimit::After(limit) = limit {
                let remaining = limit.checked_sub(self.started_at.elapsed());
                timeout =
                    timeout.min(remaining.ok_or_else(|| self.error(ProgramErrorKind::TimedOut(limit)))?);
            }
            if self.pipes.is_empty() {
                timeout = timeout.min((last_output.elapsed() / 4).min(EXIT_POLL_MAX));
            }
            let mut count_and_forward = |stream, bytes: &[u8]| {
                bytes_read = bytes_read.saturating_add(bytes.len());
                output(stream, bytes);
            };
            if self.read(timeout.max(EXIT_POLL_MIN), buffer, &mut count_and_forward)? {
                last_output = Instant::now();
            }
            if bytes_read > self.output_max {
                self.pipes.clear();
            }
            if last_cancel_check.elapsed() >= POLL_INTERVAL {
                check_cancelled()?;
                last_cancel_check = Instant::now();
            }
        }
    }

    /// Waits for output or for a pipe to close, and reads once from each pipe that is ready. Returns `false`
    /// on a timeout.
    fn read(
        &mut self,
        timeout: Duration,
        buffer: &mut [u8],
        output: &mut dyn FnMut(OutputStream, &[u8]),
    ) -> Result<bool, ProgramError> {
        let mut polled: Vec<_> =
            self.pipes.iter().map(|(_, pipe)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)).collect();
        match poll(&mut polled, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) {
            Ok(0) => return Ok(false),
            Ok(_) => {}
            Err(Errno::EINTR) => return Ok(true),
            Err(error) => return Err(self.error(ProgramErrorKind::ResultUnreadable(error.into()))),
        }
        let ready: Vec<bool> = polled.iter().map(|pipe| pipe.any() != Some(false)).collect();
        let mut ready = ready.into_iter();
        self.pipes.retain_mut(|(stream, pipe)| {
            if ready.next() != Some(true) {
                return true;
            }
            match pipe.read(buffer) {
                Ok(0) => false,
                Ok(length) => {
                    output(*stream, buffer.get(..length).unwrap_or_default());
                    true
                }
                Err(error) => error.kind() == io::ErrorKind::Interrupted,
            }
        });
        Ok(true)
    }

    /// Kills the program. A group that is tied to the caller first gets time to clean up.
    fn terminate(&mut self, buffer: &mut [u8]) {
        if self.group == ProcessGroup::TiedToCaller {
            self.signal(Signal::SIGINT);
            let interrupted_at = Instant::now();
            // The pipes close when all programs of the group have ended.
            while (!self.pipes.is_empty() || self.is_running())
                && interrupted_at.elapsed() < CLEAN_UP_TIMEOUT
                && self.read(EXIT_POLL_MAX, buffer, &mut |_, _| {}).is_ok()
            {}
        }
        self.kill();
    }

    fn error(&self, kind: ProgramErrorKind) -> ProgramError {
        ProgramError { program: self.program.clone(), kind }
    }
}
