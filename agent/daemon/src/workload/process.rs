//! Runs a program for a workload. The program gets a clean environment, no open file of the agent except its output, and none of the
//! agent's scheduling privileges. Its time and the size of its output are limited. A workload that the program starts does not end with the
//! agent.

use std::borrow::Cow;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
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

/// The agent keeps this much of a program's output, and drops the rest.
const OUTPUT_BYTES: usize = 16 * 1024;
/// The agent keeps this much of a document. This is ten times the longest metadata of a resource agent.
const DOCUMENT_BYTES: usize = 512 * 1024;
/// How long a SIGKILLed program may take to be gone before it counts as hanging.
const REAP: Duration = Duration::from_millis(200);

/// A variable of a program's environment: its name and value.
pub(crate) type EnvVar = (Cow<'static, str>, String);

/// One run of a program.
pub(crate) struct ProgramSpec<'a> {
    /// Program and arguments.
    pub(crate) argv: &'a [String],
    /// The environment beside PATH and LANG.
    pub(crate) environment: &'a [EnvVar],
    /// `cgroup.procs` of the cgroup for the program. With `None`, the program runs in the agent's cgroup.
    pub(crate) cgroup: Option<File>,
    /// Where its output goes.
    pub(crate) output: OutputTarget<'a>,
    /// It is killed after this.
    pub(crate) timeout: Duration,
}

/// Where a program's output goes.
pub(crate) enum OutputTarget<'a> {
    /// To the agent, which keeps the first part. For programs that leave no process behind.
    CaptureBeginning,
    /// To the agent, for a long list, which is needed as a whole.
    CaptureAll,
    /// To the agent, for a document, without the standard error.
    CaptureStdoutOnly,
    /// To a file. For programs that start a workload, because SIGPIPE would end the workload if its output ended with the agent.
    File(&'a Path),
}

/// How a program ended.
#[derive(Debug)]
pub(crate) struct ProgramExit {
    pub(crate) status: ExitStatus,
    /// The beginning of its output (both streams).
    pub(crate) output: String,
}

impl ProgramExit {
    /// `exit status 3`, `killed by signal 9`.
    pub(crate) fn describe(&self) -> String {
        match (self.status.code(), self.status.signal()) {
            (Some(code), _) => format!("exit status {code}"),
            (None, Some(signal)) => format!("killed by signal {signal}"),
            (None, None) => "ended without a status".to_owned(),
        }
    }
}

/// A program did not end by itself.
#[derive(Debug)]
pub(crate) enum RunError {
    /// It could not be started.
    Spawn {
        /// Its path.
        program: String,
        /// The kernel's answer.
        source: io::Error,
    },
    /// It was killed after its time.
    TimedOut {
        /// Its path.
        program: String,
        /// Its time.
        limit: Duration,
        /// The process, if even SIGKILL has not ended it. It must be gone before the program may run again.
        unkillable_child: Option<Child>,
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

/// Runs a program to its end. Dropping the future kills it.
pub(crate) async fn run(program: ProgramSpec<'_>) -> Result<ProgramExit, RunError> {
    let path = program.argv.first().cloned().unwrap_or_default();
    let timeout = program.timeout;
    let (mut child, mut sink) = spawn(&program, Stdio::null(), true)
        .map_err(|source| RunError::Spawn { program: path.clone(), source })?;
    drop(program);
    // setsid made the child the leader of its group. The guard is declared after the child, so that it is
    // dropped before the child is reaped.
    let mut cut_short = ProcessGroupGuard::new(child.id());
    let waited = tokio::time::timeout(timeout, sink.read_until(child.wait())).await;
    // Processes that remain after the program has ended by itself may be the workload, so only an unfinished program is killed.
    cut_short.disarm();
    match waited {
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
                "a workload's program timed out and is killed"
            );
            ProcessGroupGuard::new(child.id()).kill();
            let gone = tokio::time::timeout(REAP, child.wait()).await.is_ok();
            Err(RunError::TimedOut {
                program: path,
                limit: timeout,
                unkillable_child: (!gone).then_some(child),
            })
        }
    }
}

/// A program that is never killed, neither after a time limit nor when the agent no longer waits for it. It has asked a service to do
/// something. The service would go on without the program, and the agent would not learn when it is done.
pub(super) struct RunToCompletionProcess {
    path: String,
    child: Child,
    sink: OutputSink,
}

impl RunToCompletionProcess {
    /// Starts it, with `input` to read.
    pub(super) fn spawn(argv: &[String], input: File) -> io::Result<Self> {
        let path = argv.first().cloned().unwrap_or_default();
        let program = ProgramSpec {
            argv,
            environment: &[],
            cgroup: None,
            output: OutputTarget::CaptureBeginning,
            timeout: Duration::MAX,
        };
        let (child, sink) = spawn(&program, input.into(), false)?;
        Ok(Self { path, child, sink })
    }

    /// Waits for the end of the program. The future may be dropped, and this may then be called again.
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

/// Starts a command of Palisade that has `stream` as its standard input and output. It ends when its handle is dropped.
pub(crate) fn spawn_companion(
    program: &str,
    command: &str,
    stream: std::os::fd::OwnedFd,
) -> io::Result<Child> {
    let mut companion = Command::new(program);
    reset_environment(companion.arg(command).as_std_mut());
    companion.stdin(stream.try_clone()?).stdout(stream).kill_on_drop(true);
    // SAFETY: as in `spawn`.
    unsafe { companion.pre_exec(|| leave_the_agent(None)) };
    companion.spawn()
}

fn spawn(program: &ProgramSpec<'_>, input: Stdio, kill_on_drop: bool) -> io::Result<(Child, OutputSink)> {
    let ProgramSpec { argv, environment, cgroup, output, timeout: _ } = program;
    let mut command = Command::new(argv.first().map_or("", String::as_str));
    reset_environment(command.args(argv.iter().skip(1)).as_std_mut());
    command
        .envs(environment.iter().map(|(name, value)| (&**name, value)))
        .stdin(input)
        .kill_on_drop(kill_on_drop);
    let sink = OutputSink::open(output, &mut command)?;
    let cgroup_fd = cgroup.as_ref().map(AsRawFd::as_raw_fd);
    // SAFETY: between fork and exec the closure makes four system calls (setsid, write, open, write), all async-signal-safe; it
    // neither allocates nor locks. `cgroup` outlives the spawn.
    unsafe { command.pre_exec(move || leave_the_agent(cgroup_fd)) };
    // The write end of the pipe lives on in `command`, which ends here.
    Ok((command.spawn()?, sink))
}

/// In the child: a session of its own, the workload's cgroup, and an ordinary place before the out-of-memory killer. (The
/// real-time priority is left behind by SCHED_RESET_ON_FORK.)
fn leave_the_agent(cgroup_procs: Option<i32>) -> io::Result<()> {
    nix::unistd::setsid()?;
    if let Some(fd) = cgroup_procs {
        // SAFETY: writes one byte from a static; a closed descriptor is an error and no more.
        if unsafe { libc::write(fd, c"0".as_ptr().cast(), 1) } != 1 {
            return Err(io::Error::last_os_error());
        }
    }
    // SAFETY: open, write and close with static arguments. A failure leaves the inherited value, which is no reason not to
    // start.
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
    Kept { pipe: pipe::Receiver, bytes: Vec<u8>, most: usize },
    File(File),
}

impl OutputSink {
    /// One that keeps the first part, and where the program writes to.
    pub(super) fn pipe() -> io::Result<(Self, io::PipeWriter)> {
        Self::pipe_of(OUTPUT_BYTES)
    }

    fn pipe_of(most: usize) -> io::Result<(Self, io::PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let pipe = pipe::Receiver::from_owned_fd(reader.into())?;
        Ok((Self::Kept { pipe, bytes: Vec::new(), most }, writer))
    }

    fn open(output: &OutputTarget<'_>, command: &mut Command) -> io::Result<Self> {
        match output {
            OutputTarget::CaptureBeginning => {
                let (sink, writer) = Self::pipe()?;
                command.stdout(writer.try_clone()?).stderr(writer);
                Ok(sink)
            }
            OutputTarget::CaptureAll => {
                let (sink, writer) = Self::pipe_of(DOCUMENT_BYTES)?;
                command.stdout(writer.try_clone()?).stderr(writer);
                Ok(sink)
            }
            OutputTarget::CaptureStdoutOnly => {
                let (sink, writer) = Self::pipe_of(DOCUMENT_BYTES)?;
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

    /// Reads output until `end` completes. It does not wait for processes that outlive the program.
    pub(super) async fn read_until<T>(&mut self, end: impl Future<Output = T>) -> T {
        match self {
            Self::File(_) => end.await,
            Self::Kept { pipe, bytes, most } => {
                tokio::pin!(end);
                loop {
                    tokio::select! {
                        biased;
                        ended = &mut end => {
                            let _ = drain(pipe, bytes, *most);
                            return ended;
                        }
                        ready = pipe.readable() => {
                            if ready.is_err() || drain(pipe, bytes, *most).is_break() {
                                return end.await;
                            }
                        }
                    }
                }
            }
        }
    }

    pub(super) fn text(&mut self) -> String {
        let bytes = match self {
            Self::Kept { bytes, .. } => std::mem::take(bytes),
            Self::File(file) => {
                let mut bytes = Vec::new();
                let read = file
                    .seek(SeekFrom::Start(0))
                    .and_then(|_| file.take(OUTPUT_BYTES as u64).read_to_end(&mut bytes));
                if let Err(error) = read {
                    tracing::debug!(%error, "cannot read the output of a workload's program");
                }
                bytes
            }
        };
        String::from_utf8_lossy(&bytes).trim().to_owned()
    }
}

/// Takes what is in the pipe now (at most a pipe's fill a call); breaks at its end.
fn drain(pipe: &pipe::Receiver, bytes: &mut Vec<u8>, most: usize) -> std::ops::ControlFlow<()> {
    let mut chunk = [0; 4096];
    for _ in 0..16 {
        match pipe.try_read(&mut chunk) {
            Ok(0) => return std::ops::ControlFlow::Break(()),
            Ok(count) => {
                let room = most.saturating_sub(bytes.len());
                bytes.extend(chunk.iter().take(count.min(room)));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return std::ops::ControlFlow::Continue(());
            }
            Err(_) => return std::ops::ControlFlow::Break(()),
        }
    }
    std::ops::ControlFlow::Continue(())
}
