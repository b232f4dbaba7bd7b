//! A program that runs: how its output is read, and how it is ended together with the programs that it has started.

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

/// The caller is asked this often whether the program may go on.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A program without an open pipe wakes no reader when it ends. It is polled after a part of the time since its last output, within these
/// limits.
const EXIT_POLL_MIN: Duration = Duration::from_millis(1);
const EXIT_POLL_MAX: Duration = Duration::from_millis(50);
/// The time for a program to remove its locks after SIGINT.
const CLEAN_UP: Duration = Duration::from_secs(5);
/// The bytes that are read at once, which is the usual size of a pipe.
const CHUNK: usize = 64 << 10;
/// So many reads empty the largest pipe. Further output after the end of a program is that of its children.
const LAST_READS_MAX: usize = 64;

/// The process group of a program, which decides what ends together with the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessGroup {
    /// The caller's group: a signal to that group, such as Ctrl-C, reaches the program too. A time limit kills only the program itself.
    Shared,
    /// A group of its own, which a time limit kills as a whole. A server that the program leaves behind goes on.
    Own,
    /// A group of its own, of which nothing outlives the program. The program dies with the calling thread. At a time limit the group
    /// first gets SIGINT, because restic 0.14 and virtnbdbackup clean up only at that signal.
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

/// A program that was started. It goes on if this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct RunningProgram {
    child: Child,
    program: String,
    group: ProcessGroup,
    begun: Instant,
    /// The pipes that are still open.
    pipes: Vec<(OutputStream, File)>,
    /// The pipes are closed after so many bytes.
    output_max: usize,
}

impl RunningProgram {
    /// Starts a program with the input and the outputs that the command names.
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
            begun: Instant::now(),
            pipes: stdout.into_iter().chain(stderr).collect(),
            output_max: usize::MAX,
        })
    }

    /// Closes its pipes after about so many bytes, so that a program with an endless output gets SIGPIPE.
    pub fn with_output_max(self, output_max: usize) -> Self {
        Self { output_max, ..self }
    }

    /// Its process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The moment of its start.
    #[must_use]
    pub fn started_at(&self) -> Instant {
        self.begun
    }

    /// Its exit status, once it has ended.
    ///
    /// # Errors
    /// [`ProgramErrorKind::ResultUnreadable`].
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>, ProgramError> {
        self.child.try_wait().map_err(|error| self.error(ProgramErrorKind::ResultUnreadable(error)))
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal to its own group, or else to the program.
    pub fn signal(&mut self, signal: Signal) {
        let Ok(id) = i32::try_from(self.child.id()).map(Pid::from_raw) else { return };
        // It is no error that nothing is left to get the signal.
        let _ = match self.group {
            ProcessGroup::Own | ProcessGroup::TiedToCaller => killpg(id, signal),
            // After its end, its id may belong to another process.
            ProcessGroup::Shared => match self.is_running() {
                true => kill(id, signal),
                false => Ok(()),
            },
        };
    }

    /// Kills it, and waits until the kernel has ended it.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        // The program itself may have left its group.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Waits for its end, and hands on what it writes to its pipes. `may_go_on` is called twice a second.
    ///
    /// # Errors
    /// The time limit has passed, or `may_go_on` has returned this error. The program has been ended.
    pub fn wait<E: From<ProgramError>>(
        mut self,
        limit: TimeLimit,
        may_go_on: &mut dyn FnMut() -> Result<(), E>,
        output: &mut dyn FnMut(OutputStream, &[u8]),
    ) -> Result<ExitStatus, E> {
        let mut buffer = vec![0; CHUNK];
        let status =
            self.follow(limit, may_go_on, &mut buffer, output).inspect_err(|_| self.end(&mut buffer))?;
        if self.group == ProcessGroup::TiedToCaller {
            self.signal(Signal::SIGKILL);
        }
        for _ in 0..LAST_READS_MAX {
            if !self.read(Duration::ZERO, &mut buffer, output)? {
                break;
            }
        }
        if self.group != ProcessGroup::TiedToCaller {
            // A server that the program has left behind would die of SIGPIPE at its next output.
            for (_, mut pipe) in self.pipes {
                drop(std::thread::Builder::new().spawn(move || io::copy(&mut pipe, &mut io::sink())));
            }
        }
        Ok(status)
    }

    fn follow<E: From<ProgramError>>(
        &mut self,
        limit: TimeLimit,
        may_go_on: &mut dyn FnMut() -> Result<(), E>,
        buffer: &mut [u8],
        output: &mut dyn FnMut(OutputStream, &[u8]),
    ) -> Result<ExitStatus, E> {
        let (mut asked, mut last_output) = (Instant::now(), Instant::now());
        let (mut exited, mut bytes_read): (Option<Instant>, usize) = (None, 0);
        loop {
            let mut timeout = POLL_INTERVAL.saturating_sub(asked.elapsed());
            if let Some(status) = self.try_wait()? {
                // A child such as `tee` may still pass on the last lines, or may hold the pipes open for ever.
                if self.pipes.is_empty() || exited.get_or_insert_with(Instant::now).elapsed() >= POLL_INTERVAL
                {
                    return Ok(status);
                }
            } else if let TimeLimit::After(limit) = limit {
                let left = limit.checked_sub(self.begun.elapsed());
                timeout = timeout.min(left.ok_or_else(|| self.error(ProgramErrorKind::TimedOut(limit)))?);
            }
            if self.pipes.is_empty() {
                timeout = timeout.min((last_output.elapsed() / 4).min(EXIT_POLL_MAX));
            }
            let mut counted = |stream, bytes: &[u8]| {
                bytes_read = bytes_read.saturating_add(bytes.len());
                output(stream, bytes);
            };
            if self.read(timeout.max(EXIT_POLL_MIN), buffer, &mut counted)? {
                last_output = Instant::now();
            }
            if bytes_read > self.output_max {
                self.pipes.clear();
            }
            if asked.elapsed() >= POLL_INTERVAL {
                may_go_on()?;
                asked = Instant::now();
            }
        }
    }

    /// Waits for output or for the end of a pipe. Returns whether one of them has come.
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

    fn end(&mut self, buffer: &mut [u8]) {
        if self.group == ProcessGroup::TiedToCaller {
            self.signal(Signal::SIGINT);
            let interrupted = Instant::now();
            // The pipes close when all programs of the group have ended.
            while (!self.pipes.is_empty() || self.is_running())
                && interrupted.elapsed() < CLEAN_UP
                && self.read(EXIT_POLL_MAX, buffer, &mut |_, _| {}).is_ok()
            {}
        }
        self.kill();
    }

    fn error(&self, kind: ProgramErrorKind) -> ProgramError {
        ProgramError { program: self.program.clone(), kind }
    }
}
