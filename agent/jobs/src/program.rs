//! Runs external programs for a job.
//!
//! No process that a program starts outlives it, and the last lines of its standard error are kept for the
//! job's record.

use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use palisade_client::format_duration;
use palisade_client::jobs::JobFailureCause;
use palisade_os::program::{
    self, OutputStream, ProcessGroup, ProgramError, ProgramErrorKind, RunningProgram, TimeLimit,
};
pub(crate) use palisade_os::program::{command_from_argv, find};
use palisade_os::time::duration_ms;

use crate::failure::JobFailure;
use crate::job::JobError;

const MAX_STDERR_LINES: usize = 8;
const MAX_STDERR_LINE_CHARS: usize = 400;
/// SAFE-12: captured output is bounded.
const MAX_OUTPUT_BYTES: usize = program::OUTPUT_MAX;

/// How long a program may run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProgramTimeLimit {
    /// Only the time limit of the whole run applies.
    SameAsRun,
    /// The program has this long to do its work.
    ForWork(Duration),
    /// The program has this long to answer a query. A timeout is reported with the given cause.
    ForAnswer(Duration, JobFailureCause),
}

/// How a program ended.
#[derive(Debug)]
pub(crate) struct JobProgramExit {
    pub(crate) status: ExitStatus,
    /// The last lines of its standard error.
    pub(crate) stderr_lines: Vec<String>,
    /// A time just before the program started.
    pub(crate) started_at: Instant,
    name: String,
}

impl JobProgramExit {
    /// Fails with the program's own error output if it did not exit successfully.
    pub(crate) fn check_success(&self) -> Result<(), String> {
        if self.status.success() {
            Ok(())
        } else if self.stderr_lines.is_empty() {
            Err(format!("{}: {}", self.name, self.status))
        } else {
            Err(format!("{}: {}", self.name, self.stderr_lines.join(" ")))
        }
    }
}

/// Why a program has no exit status.
enum Interruption {
    Program(ProgramError),
    Run(JobError),
}

impl From<ProgramError> for Interruption {
    fn from(error: ProgramError) -> Self {
        Self::Program(error)
    }
}

/// Starts a server that the run needs. The server is killed when this process exits.
pub(crate) fn start(command: &mut Command) -> Result<RunningProgram, JobFailure> {
    RunningProgram::start(without_terminal(command).stdin(Stdio::null()), ProcessGroup::TiedToCaller)
        .map_err(|error| to_job_failure(&error, ProgramTimeLimit::SameAsRun))
}

/// Detaches the program from the controlling terminal. Otherwise restic hands the terminal to ssh and then
/// takes it for its own process group, after which our CLI could no longer read the operator's input.
fn without_terminal(command: &mut Command) -> &mut Command {
    let detach = || {
        if let Ok(terminal) = open(c"/dev/tty", OFlag::O_RDONLY | OFlag::O_NONBLOCK, Mode::empty()) {
            // SAFETY: this request has no argument, and affects only the calling process, which is not a
            // session leader.
            unsafe { nix::libc::ioctl(terminal.as_raw_fd(), nix::libc::TIOCNOTTY) };
        }
        Ok(())
    };
    // SAFETY: between fork and exec, this makes only system calls.
    unsafe { command.pre_exec(detach) }
}

/// Runs a program until it exits or `check_cancelled` fails. `on_line` receives each line that it prints,
/// except blank lines on standard error.
pub(crate) fn run(
    command: &mut Command,
    input: Stdio,
    limit: ProgramTimeLimit,
    check_cancelled: &mut dyn FnMut() -> Result<(), JobError>,
    on_line: &mut dyn FnMut(OutputStream, &str),
) -> Result<JobProgramExit, JobError> {
    let name = program::name(command);
    let started_at = Instant::now();
    let mut stderr_lines = Vec::new();
    let mut handle_line = |stream: OutputStream, text: &str| match stream {
        OutputStream::Stdout => on_line(stream, text),
        OutputStream::Stderr if text.trim().is_empty() => {}
        OutputStream::Stderr => {
            on_line(stream, text);
            for line in parse_restic_exit_error(text).as_deref().unwrap_or(text).lines() {
                keep_stderr_line(&mut stderr_lines, line);
            }
        }
    };

    let timeout = match limit {
        ProgramTimeLimit::SameAsRun => TimeLimit::Unlimited,
        ProgramTimeLimit::ForWork(timeout) | ProgramTimeLimit::ForAnswer(timeout, _) => {
            TimeLimit::After(timeout)
        }
    };
    let mut check_cancelled = || check_cancelled().map_err(Interruption::Run);
    let result = program::stream_lines(
        without_terminal(command),
        input,
        ProcessGroup::TiedToCaller,
        timeout,
        &mut check_cancelled,
        &mut handle_line,
    );
    match result {
        Ok(status) => Ok(JobProgramExit { status, stderr_lines, started_at, name }),
        Err(Interruption::Program(error)) => Err(to_job_failure(&error, limit).into()),
        Err(Interruption::Run(error)) => Err(error),
    }
}

/// Extracts the message from restic's fatal error. Since version 0.17, restic with `--json` prints that error
/// as one line of JSON, including any stack trace.
fn parse_restic_exit_error(line: &str) -> Option<String> {
    let json: serde_json::Value = serde_json::from_str(line).ok()?;
    if json.get("message_type")? != "exit_error" {
        return None;
    }
    Some(json.get("message")?.as_str()?.to_owned())
}

fn keep_stderr_line(stderr_lines: &mut Vec<String>, line: &str) {
    // In a Go stack trace, each function name is followed by a line with its source location. Drop both, so
    // that the trace does not push out the error message before it.
    if line.starts_with('\t') && (line.contains(".go:") || line.contains(".s:")) {
        stderr_lines.pop();
    } else if !line.trim().is_empty() {
        stderr_lines.push(
            line.trim()
                .chars()
                .filter(|character| !character.is_control())
                .take(MAX_STDERR_LINE_CHARS)
                .collect(),
        );
        stderr_lines.drain(..stderr_lines.len().saturating_sub(MAX_STDERR_LINES));
    }
}

/// Runs a program without input, and returns its exit and its whole standard output.
pub(crate) fn capture_output(
    command: &mut Command,
    limit: ProgramTimeLimit,
    check_cancelled: &mut dyn FnMut() -> Result<(), JobError>,
) -> Result<(JobProgramExit, String), JobError> {
    let mut stdout = String::new();
    let exit = run(command, Stdio::null(), limit, check_cancelled, &mut |stream, line| {
        if stream == OutputStream::Stdout && stdout.len() <= MAX_OUTPUT_BYTES {
            stdout.extend([line, "\n"]);
        }
    })?;
    if exit.status.success() && stdout.len() > MAX_OUTPUT_BYTES {
        return Err(ProgramError { program: exit.name, kind: ProgramErrorKind::TooMuchOutput }
            .to_string()
            .into());
    }
    Ok((exit, stdout))
}

fn to_job_failure(error: &ProgramError, limit: ProgramTimeLimit) -> JobFailure {
    let name = &error.program;
    match (&error.kind, limit) {
        (ProgramErrorKind::NotStarted(error), _) => {
            format!("cannot run {name}: {error}. Install it on every host that can run this job").into()
        }
        (ProgramErrorKind::TimedOut(timeout), ProgramTimeLimit::ForAnswer(_, cause)) => {
            JobFailure::new(cause, format!("{name}: no answer within {} s", timeout.as_secs()))
        }
        (ProgramErrorKind::TimedOut(timeout), ProgramTimeLimit::SameAsRun | ProgramTimeLimit::ForWork(_)) => {
            format!("{name} was terminated after {}", format_duration(duration_ms(*timeout))).into()
        }
        (
            ProgramErrorKind::TooMuchOutput
            | ProgramErrorKind::ResultUnreadable(_)
            | ProgramErrorKind::Failed { .. },
            _,
        ) => error.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_shell(script: &str, limit: ProgramTimeLimit) -> Result<(JobProgramExit, String), JobError> {
        capture_output(Command::new("/bin/sh").args(["-c", script]), limit, &mut || Ok(()))
    }

    #[test]
    fn last_lines_of_stderr_are_kept() {
        let (exit, stdout) =
            run_shell("echo one; seq 10 >&2; echo >&2; exit 3", ProgramTimeLimit::SameAsRun).unwrap();
        assert_eq!(stdout, "one\n");
        assert_eq!(exit.check_success().unwrap_err(), "/bin/sh: 3 4 5 6 7 8 9 10");
    }

    #[test]
    fn stack_trace_is_dropped_from_plain_and_json_errors() {
        let error = format!("id 1 not found{}", "\nrestic.LoadTree\n\trestic/tree.go:115".repeat(20));
        let json = serde_json::json!({ "message_type": "exit_error", "code": 1, "message": error });
        for printed in [json.to_string(), error] {
            let (exit, _) =
                run_shell(&format!("printf '%s\\n' '{printed}' >&2; exit 1"), ProgramTimeLimit::SameAsRun)
                    .unwrap();
            assert_eq!(exit.stderr_lines, ["id 1 not found"]);
        }
    }

    #[test]
    fn cause_of_a_timeout_is_chosen_by_the_caller() {
        for (limit, cause, text) in [
            (
                ProgramTimeLimit::ForAnswer(Duration::ZERO, JobFailureCause::Unreachable),
                JobFailureCause::Unreachable,
                "/bin/sh: no answer within 0 s",
            ),
            (
                ProgramTimeLimit::ForWork(Duration::ZERO),
                JobFailureCause::Other,
                "/bin/sh was terminated after 0 ms",
            ),
        ] {
            let Err(JobError::Failed(failure)) = run_shell("exec sleep 1000", limit) else {
                panic!("{limit:?}")
            };
            assert_eq!(failure, JobFailure::new(cause, text.to_owned()));
        }
    }
}
