//! A program that a job runs: nothing that it starts outlives it, and its last errors are kept for the job's record.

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

/// The most lines of an error that are kept.
const ERRORS_MAX: usize = 8;
/// The most letters of such a line.
const ERROR_MAX: usize = 400;
/// The most bytes of an answer (SAFE-12).
const ANSWER_MAX: usize = program::OUTPUT_MAX;

/// How long a program may run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProgramTimeLimit {
    /// As long as its run may.
    SameAsRun,
    /// So long for its work.
    ForWork(Duration),
    /// So long for its answer. Silence has this cause.
    ForAnswer(Duration, JobFailureCause),
}

/// How a program ended.
#[derive(Debug)]
pub(crate) struct JobProgramExit {
    /// Its exit status.
    pub(crate) status: ExitStatus,
    /// The last lines of its standard error.
    pub(crate) stderr_lines: Vec<String>,
    /// A moment before its start.
    pub(crate) started_at: Instant,
    name: String,
}

impl JobProgramExit {
    /// Why the program has failed, in its own words.
    pub(crate) fn check_success(&self) -> Result<(), String> {
        match self.stderr_lines.as_slice() {
            _ if self.status.success() => Ok(()),
            [] => Err(format!("{}: {}", self.name, self.status)),
            errors => Err(format!("{}: {}", self.name, errors.join(" "))),
        }
    }
}

/// Why a program has no exit status.
enum Interrupted {
    Program(ProgramError),
    Run(JobError),
}

impl From<ProgramError> for Interrupted {
    fn from(error: ProgramError) -> Self {
        Self::Program(error)
    }
}

/// Starts a server that the run needs. It dies with this process.
pub(crate) fn start(command: &mut Command) -> Result<RunningProgram, JobFailure> {
    RunningProgram::start(without_terminal(command).stdin(Stdio::null()), ProcessGroup::TiedToCaller)
        .map_err(|error| trouble(&error, ProgramTimeLimit::SameAsRun))
}

/// restic gives the terminal to ssh, and then takes it for its own process group. A command could no longer read its operator's answer.
fn without_terminal(command: &mut Command) -> &mut Command {
    let detach = || {
        if let Ok(terminal) = open(c"/dev/tty", OFlag::O_RDONLY | OFlag::O_NONBLOCK, Mode::empty()) {
            // SAFETY: this request has no argument. It concerns only the calling process, which does not lead its session.
            unsafe { nix::libc::ioctl(terminal.as_raw_fd(), nix::libc::TIOCNOTTY) };
        }
        Ok(())
    };
    // SAFETY: between fork and exec, this makes only system calls.
    unsafe { command.pre_exec(detach) }
}

/// Runs a program until it ends, or until `may_go_on` says that it must not. `line` gets each line that it prints.
pub(crate) fn run(
    command: &mut Command,
    input: Stdio,
    limit: ProgramTimeLimit,
    may_go_on: &mut dyn FnMut() -> Result<(), JobError>,
    line: &mut dyn FnMut(OutputStream, &str),
) -> Result<JobProgramExit, JobError> {
    let (name, begun, mut errors) = (program::name(command), Instant::now(), Vec::<String>::new());
    let mut keep = |stream: OutputStream, text: &str| match stream {
        OutputStream::Stdout => line(stream, text),
        OutputStream::Stderr if text.trim().is_empty() => {}
        OutputStream::Stderr => {
            line(stream, text);
            last_words(text)
                .as_deref()
                .unwrap_or(text)
                .lines()
                .for_each(|text| keep_error(&mut errors, text));
        }
    };
    let time = match limit {
        ProgramTimeLimit::SameAsRun => TimeLimit::Unlimited,
        ProgramTimeLimit::ForWork(time) | ProgramTimeLimit::ForAnswer(time, _) => TimeLimit::After(time),
    };
    let mut may_go_on = || may_go_on().map_err(Interrupted::Run);
    match program::stream_lines(
        without_terminal(command),
        input,
        ProcessGroup::TiedToCaller,
        time,
        &mut may_go_on,
        &mut keep,
    ) {
        Ok(status) => Ok(JobProgramExit { status, stderr_lines: errors, started_at: begun, name }),
        Err(Interrupted::Program(error)) => Err(trouble(&error, limit).into()),
        Err(Interrupted::Run(stopped)) => Err(stopped),
    }
}

/// From version 0.17 on, restic with `--json` prints its last error as one line of JSON, also if that has a stack trace.
fn last_words(line: &str) -> Option<String> {
    let json: serde_json::Value = serde_json::from_str(line).ok()?;
    if json.get("message_type")? != "exit_error" {
        return None;
    }
    Some(json.get("message")?.as_str()?.to_owned())
}

fn keep_error(errors: &mut Vec<String>, line: &str) {
    // In a stack trace of Go, each function is followed by its place. The reason comes before them.
    if line.starts_with('\t') && (line.contains(".go:") || line.contains(".s:")) {
        errors.pop();
    } else if !line.trim().is_empty() {
        errors.push(line.trim().chars().filter(|letter| !letter.is_control()).take(ERROR_MAX).collect());
        errors.drain(..errors.len().saturating_sub(ERRORS_MAX));
    }
}

/// Runs a program without input. Returns how it ended, and its whole standard output.
pub(crate) fn capture_output(
    command: &mut Command,
    limit: ProgramTimeLimit,
    may_go_on: &mut dyn FnMut() -> Result<(), JobError>,
) -> Result<(JobProgramExit, String), JobError> {
    let mut answer = String::new();
    let ended = run(command, Stdio::null(), limit, may_go_on, &mut |stream, line| {
        if stream == OutputStream::Stdout && answer.len() <= ANSWER_MAX {
            answer.extend([line, "\n"]);
        }
    })?;
    if ended.status.success() && answer.len() > ANSWER_MAX {
        return Err(ProgramError { program: ended.name, kind: ProgramErrorKind::TooMuchOutput }
            .to_string()
            .into());
    }
    Ok((ended, answer))
}

fn trouble(error: &ProgramError, limit: ProgramTimeLimit) -> JobFailure {
    let name = &error.program;
    match (&error.kind, limit) {
        (ProgramErrorKind::NotStarted(error), _) => {
            format!("cannot run {name}: {error}. Install it on every host that can run this job").into()
        }
        (ProgramErrorKind::TimedOut(time), ProgramTimeLimit::ForAnswer(_, cause)) => {
            JobFailure::new(cause, format!("{name}: no answer within {} s", time.as_secs()))
        }
        (ProgramErrorKind::TimedOut(time), ProgramTimeLimit::SameAsRun | ProgramTimeLimit::ForWork(_)) => {
            format!("{name} was ended after {}", format_duration(duration_ms(*time))).into()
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

    fn shell(script: &str, limit: ProgramTimeLimit) -> Result<(JobProgramExit, String), JobError> {
        capture_output(Command::new("/bin/sh").args(["-c", script]), limit, &mut || Ok(()))
    }

    #[test]
    fn the_last_errors_are_kept() {
        let (ended, answer) =
            shell("echo one; seq 10 >&2; echo >&2; exit 3", ProgramTimeLimit::SameAsRun).unwrap();
        assert_eq!(answer, "one\n");
        assert_eq!(ended.check_success().unwrap_err(), "/bin/sh: 3 4 5 6 7 8 9 10");
    }

    #[test]
    fn a_stack_trace_is_left_out_also_within_json() {
        let error = format!("id 1 not found{}", "\nrestic.LoadTree\n\trestic/tree.go:115".repeat(20));
        let json = serde_json::json!({ "message_type": "exit_error", "code": 1, "message": error });
        for printed in [json.to_string(), error] {
            let (ended, _) =
                shell(&format!("printf '%s\\n' '{printed}' >&2; exit 1"), ProgramTimeLimit::SameAsRun)
                    .unwrap();
            assert_eq!(ended.stderr_lines, ["id 1 not found"]);
        }
    }

    #[test]
    fn only_the_caller_says_what_silence_means() {
        for (limit, cause, text) in [
            (
                ProgramTimeLimit::ForAnswer(Duration::ZERO, JobFailureCause::Unreachable),
                JobFailureCause::Unreachable,
                "/bin/sh: no answer within 0 s",
            ),
            (
                ProgramTimeLimit::ForWork(Duration::ZERO),
                JobFailureCause::Other,
                "/bin/sh was ended after 0 ms",
            ),
        ] {
            let Err(JobError::Failed(trouble)) = shell("exec sleep 1000", limit) else { panic!("{limit:?}") };
            assert_eq!(trouble, JobFailure::new(cause, text.to_owned()));
        }
    }
}
