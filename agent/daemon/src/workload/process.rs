//! Runs external programs on behalf of workloads.
//!
//! A program gets a clean environment and its own session. It inherits neither the agent's open files nor its
//! scheduling privileges. Its run time and the size of its captured output are limited. Processes that it
//! leaves behind keep running when the agent exits, because they may be the workload itself.

use std::borrow::Cow;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::libc;
use palisade_os::program::{ProcessGroupGuard, reset_environment};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

/// The default limit on a program's captured output. The rest is discarded.
const OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// The limit for output that is needed in full. It is ten times the size of the longest metadata of a
/// resource agent.
const FULL_OUTPUT_BYTES_MAX: usize = 512 * 1024;
/// How long a program may take to exit after SIGKILL before it counts as unkillable.
const REAP_TIMEOUT: Duration = Duration::from_millis(200);

/// A variable of a program's environment: its name and value.
pub(crate) type EnvVar = (Cow<'static, str>, String);

/// Describes one run of a program.
pub(crate) struct ProgramSpec<'a> {
    /// Program and arguments.
    pub(crate) argv: &'a [String],
    /// The environment variables to set in addition to PATH and LANG.
    pub(crate) environment: &'a [EnvVar],
    /// `cgroup.procs` of the cgroup for the program. With `None`, the program runs in the agent's cgroup.
    pub(crate) cgroup: Option<File>,
    /// Where the program's output goes.
    pub(crate) output: OutputTarget<'a>,
    /// The time after which the program is killed.
    pub(crate) timeout: Duration,
}

/// Where a program's output goes.
pub(crate) enum OutputTarget<'a> {
    /// Capture the first [`OUTPUT_BYTES_MAX`] of both streams. Use this only for programs that leave no
    /// process behind.
    CaptureBeginning,
    /// Capture up to [`FULL_OUTPUT_BYTES_MAX`] of both streams, for a list that is needed in full.
    CaptureAll,
    /// Capture up to [`FULL_OUTPUT_BYTES_MAX`] of standard output, and discard standard error.
    CaptureStdoutOnly,
    /// Write both streams to a file. Programs that start a workload need this, because with a pipe the
    /// workload would get SIGPIPE when the agent exits.
    File(&'a Path),
}

/// How a program ended.
#[derive(Debug)]
pub(crate) struct ProgramExit {
    pub(crate) status: ExitStatus,
    /// The captured output.
    pub(crate) output: String,
}

impl ProgramExit {
    /// Describes the exit for messages, such as `exit status 3` or `killed by signal 9`.
    pub(crate) fn describe(&self) -> String {
        match (self.status.code(), self.status.signal()) {
            (Some(code), _) => format!("exit status {code}"),
            (None, Some(signal)) => format!("killed by signal {signal}"),
            (None, None) => "ended without a status".to_owned(),
        }
    }
}

/// A program could not be run to completion.
#[derive(Debug)]
pub(crate) enum RunError {
    /// The program could not be started.
    Spawn {
        /// The path of the program.
        program: String,
        /// The error from the operating system.
        source: io::Error,
    },
    /// The program exceeded its time limit and was killed.
    TimedOut {
        /// The path of the program.
        program: String,
        /// The time limit.
        limit: Duration,
        /// The process, if it has survived SIGKILL. The program must not run again until this process is
        /// gone.
        unkillable_child: Option<Box<Child>>,
    },
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Spawn { program, source } => write!(f, "{program}: {source}"),
            Self::TimedOut { program, limit, unkillable_child: None } => {
                write!(f, "{program}: ran longer than {} ms and was killed", limit.as_millis())
            }
            Self::TimedOut { program, limit, unkillable_child: Some(_) } => {
                write!(f, "{program}: ran longer than {} ms, and cannot be killed", limit.as_millis())
            }
        }
    }
}

/// Runs a program until it exits. Dropping the future kills the program.
pub(crate) async fn run(program: ProgramSpec<'_>) -> Result<ProgramExit, RunError> {
    let path = program.argv.first().cloned().unwrap_or_default();
    let timeout = program.timeout;
    let (mut child, mut sink) = spawn(&program, Stdio::null(), OnDrop::Kill)
        .map_err(|source| RunError::Spawn { program: path.clone(), source })?;
    drop(program);
    // setsid made the child the leader of its group. The guard is declared after the child, so that it is
    // dropped before the child is reaped.
    let mut kill_guard = ProcessGroupGuard::new(child.id());
    let result = tokio::time::timeout(timeout, sink.read_until(child.wait())).await;
    // Processes that remain after the program has ended by itself may be the workload, so only an unfinished
    // program is killed.
    kill_guard.disarm();
    match result {
        Ok(Ok(status)) => {
            let output = sink.text();
            tracing::debug!(program = path, %status, output, "a workload's program ended");
            Ok(ProgramExit { status, output })
        }
        Ok(Err(source)) => Err(RunError::Spawn { program: path, source }),
        Err(_) => {
            tracing::debug!(
                program = path,
                output = sink.text(),
                "a workload's program timed out. Killing it"
            );
            ProcessGroupGuard::new(child.id()).kill();
            let has_exited = tokio::time::timeout(REAP_TIMEOUT, child.wait()).await.is_ok();
            Err(RunError::TimedOut {
                program: path,
                limit: timeout,
                unkillable_child: if has_exited { None } else { Some(Box::new(child)) },
            })
        }
    }
}

/// A process that is never killed, neither after a time limit nor when the agent stops waiting for it. This
/// is for clients that have sent a request to a service. The service would carry out the request even without
/// its client, and the agent could then not tell when it has finished.
pub(super) struct RunToCompletionProcess {
    path: String,
    child: Child,
    sink: OutputSink,
}

impl RunToCompletionProcess {
    /// Starts the program with `input` as its standard input.
    pub(super) fn spawn(argv: &[String], input: File) -> io::Result<Self> {
        let path = argv.first().cloned().unwrap_or_default();
        let program = ProgramSpec {
            argv,
            environment: &[],
            cgroup: None,
            output: OutputTarget::CaptureBeginning,
            timeout: Duration::MAX,
        };
        let (child, sink) = spawn(&program, input.into(), OnDrop::KeepRunning)?;
        Ok(Self { path, child, sink })
    }

    /// Waits for the program to exit. This is cancel safe, and may be called again.
    pub(super) async fn wait(&mut self) -> Result<ProgramExit, RunError> {
        let status = self.sink.read_until(self.child.wait()).await;
        let status = status.map_err(|source| RunError::Spawn { program: self.path.clone(), source })?;
        Ok(ProgramExit { status, output: self.sink.text() })
    }

    /// The process id while the program runs.
    pub(super) fn running_pid(&mut self) -> Option<u32> {
        match self.child.try_wait() {
            Ok(None) => self.child.id(),
            Ok(Some(_)) | Err(_) => None,
        }
    }
}

/// Starts a Palisade subcommand with `stream` as its standard input and output. The process is killed when
/// its handle is dropped.
pub(crate) fn spawn_companion(
    program: &str,
    command: &str,
    stream: std::os::fd::OwnedFd,
) -> io::Result<Child> {
    let mut companion = Command::new(program);
    reset_environment(companion.arg(command).as_std_mut());
    companion.stdin(stream.try_clone()?).stdout(stream).kill_on_drop(true);
    // SAFETY: the closure makes only async-signal-safe system calls, and neither allocates nor locks.
    unsafe { companion.pre_exec(|| detach_from_agent(None)) };
    companion.spawn()
}

/// What happens to a child process when its handle is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDrop {
    Kill,
    KeepRunning,
}

fn spawn(program: &ProgramSpec<'_>, input: Stdio, on_drop: OnDrop) -> io::Result<(Child, OutputSink)> {
    let ProgramSpec { argv, environment, cgroup, output, timeout: _ } = program;
    let mut command = Command::new(argv.first().map_or("", String::as_str));
    reset_environment(command.args(argv.iter().skip(1)).as_std_mut());
    command
        .envs(environment.iter().map(|(name, value)| (&**name, value)))
        .stdin(input)
        .kill_on_drop(on_drop == OnDrop::Kill);
    let sink = OutputSink::open(output, &mut command)?;
    let cgroup_fd = cgroup.as_ref().map(AsRawFd::as_raw_fd);
    // SAFETY: the closure makes only async-signal-safe system calls (setsid, open, write and close), and
    // neither allocates nor locks. `cgroup` keeps its descriptor open until after the spawn.
    unsafe { command.pre_exec(move || detach_from_agent(cgroup_fd)) };
    // Returning drops `command`, which closes this process's copy of the pipe's write end.
    Ok((command.spawn()?, sink))
}

/// Runs in the child between fork and exec. Moves it into a new session and into the workload's cgroup, and
/// removes the agent's protection from the out-of-memory killer. SCHED_RESET_ON_FORK has already removed the
/// agent's real-time priority.
fn detach_from_agent(cgroup_procs: Option<i32>) -> io::Result<()> {
    nix::unistd::setsid()?;
    if let Some(fd) = cgroup_procs {
        // SAFETY: the call reads one byte of a static string. An invalid descriptor only causes an error.
        if unsafe { libc::write(fd, c"0".as_ptr().cast(), 1) } != 1 {
            return Err(io::Error::last_os_error());
        }
    }
    // SAFETY: all pointers refer to static strings, and the descriptor is closed exactly once. Errors are
    // ignored, because failing to reset the OOM score should not prevent the start.
    unsafe {
        let fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        if fd >= 0 {
            libc::write(fd, c"0".as_ptr().cast(), 1);
            libc::close(fd);
        }
    }
    Ok(())
}

/// The agent's end of a program's output.
pub(super) enum OutputSink {
    Pipe { pipe: pipe::Receiver, bytes: Vec<u8>, max_bytes: usize },
    File(File),
}

impl OutputSink {
    /// Creates a sink that captures the beginning of the output. Also returns the pipe end for the program to
    /// write to.
    pub(super) fn pipe() -> io::Result<(Self, io::PipeWriter)> {
        Self::pipe_with_limit(OUTPUT_BYTES_MAX)
    }

    fn pipe_with_limit(max_bytes: usize) -> io::Result<(Self, io::PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let pipe = pipe::Receiver::from_owned_fd(reader.into())?;
        Ok((Self::Pipe { pipe, bytes: Vec::new(), max_bytes }, writer))
    }

    fn open(output: &OutputTarget<'_>, command: &mut Command) -> io::Result<Self> {
        match output {
            OutputTarget::CaptureBeginning => {
                let (sink, writer) = Self::pipe()?;
                command.stdout(writer.try_clone()?).stderr(writer);
                Ok(sink)
            }
            OutputTarget::CaptureAll => {
                let (sink, writer) = Self::pipe_with_limit(FULL_OUTPUT_BYTES_MAX)?;
                command.stdout(writer.try_clone()?).stderr(writer);
                Ok(sink)
            }
            OutputTarget::CaptureStdoutOnly => {
                let (sink, writer) = Self::pipe_with_limit(FULL_OUTPUT_BYTES_MAX)?;
                command.stdout(writer).stderr(Stdio::null());
                Ok(sink)
            }
            OutputTarget::File(path) => {
                let mut options = OpenOptions::new();
                let file = options.create(true).append(true).read(true).mode(0o600).open(path)?;
                file.set_len(0)?;
                command.stdout(file.try_clone()?).stderr(file.try_clone()?);
                Ok(Self::File(file))
            }
        }
    }

    /// Captures output until `done` completes. This does not wait for the end of the pipe, which processes
    /// that outlive the program may keep open.
    pub(super) async fn read_until<T>(&mut self, done: impl Future<Output = T>) -> T {
        match self {
            Self::File(_) => done.await,
            Self::Pipe { pipe, bytes, max_bytes } => {
                tokio::pin!(done);
                loop {
                    tokio::select! {
                        biased;
                        output = &mut done => {
                            let _ = drain(pipe, bytes, *max_bytes);
                            return output;
                        }
                        ready = pipe.readable() => {
                            if ready.is_err() || drain(pipe, bytes, *max_bytes).is_break() {
                                return done.await;
                            }
                        }
                    }
                }
            }
        }
    }

    pub(super) fn text(&mut self) -> String {
        let bytes = match self {
            Self::Pipe { bytes, .. } => std::mem::take(bytes),
            Self::File(file) => {
                let mut bytes = Vec::new();
                let read = file
                    .seek(SeekFrom::Start(0))
                    .and_then(|_| file.take(OUTPUT_BYTES_MAX as u64).read_to_end(&mut bytes));
                if let Err(error) = read {
                    tracing::debug!(%error, "cannot read the output of a workload's program");
                }
                bytes
            }
        };
        String::from_utf8_lossy(&bytes).trim().to_owned()
    }
}

/// Reads what is currently in the pipe, and keeps it up to a total of `max_bytes`. Returns `Break` if the
/// pipe is closed or fails.
fn drain(pipe: &pipe::Receiver, bytes: &mut Vec<u8>, max_bytes: usize) -> ControlFlow<()> {
    // One call reads at most the 64 KiB that a pipe holds, so that a program with endless output cannot
    // starve other tasks.
    const CHUNK_BYTES: usize = 4096;
    const CHUNKS_MAX: usize = 16;

    let mut chunk = [0; CHUNK_BYTES];
    for _ in 0..CHUNKS_MAX {
        match pipe.try_read(&mut chunk) {
            Ok(0) => return ControlFlow::Break(()),
            Ok(count) => {
                let room = max_bytes.saturating_sub(bytes.len());
                bytes.extend(chunk.iter().take(count.min(room)));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return ControlFlow::Continue(()),
            Err(_) => return ControlFlow::Break(()),
        }
    }
    ControlFlow::Continue(())
}
