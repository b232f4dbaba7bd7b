//! Runs external programs with a time limit, and collects their output.
//!
//! [`stdout`] treats a non-zero exit status as an error. The other functions leave the status to the caller.

mod isolation;
mod running;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{fmt, io};

pub use isolation::{ProcessGroupGuard, reset_environment};
pub use running::{OutputStream, ProcessGroup, RunningProgram};

/// The limit on each stream that [`output`] collects, and on each line of [`stream_lines`], so that memory
/// use is bounded (SAFE-12). It is high because some tools print a whole list on one line.
pub const OUTPUT_MAX: usize = 64 << 20;

/// An error message quotes this many lines from each end of the standard error. The cause of a failure may be
/// at either end.
const SHOWN_LINES: usize = 4;
/// Each quoted line is truncated to this length.
const SHOWN_CHARS: usize = 400;
/// SAFE-6: whatever follows one of these markers is redacted, both in arguments and in the standard error,
/// because `drbdadm` echoes a command that has failed.
const SECRET_MARKERS: [&str; 2] = ["secret=", "password="];

/// How long a program may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeLimit {
    /// The program is killed after this time.
    After(Duration),
    /// No limit. Use this if the running time depends on the amount of data, if the program has its own
    /// timeout, or if interrupting it would do harm.
    Unlimited,
}

impl TimeLimit {
    /// For a local query that is answered at once, unless something hangs.
    pub const QUICK_QUERY: Self = Self::After(Duration::from_secs(120));
}

/// A failure to run a program.
#[derive(Debug)]
pub struct ProgramError {
    /// The program, as given in the command.
    pub program: String,
    /// What went wrong.
    pub kind: ProgramErrorKind,
}

/// The ways in which running a program can fail.
#[derive(Debug)]
pub enum ProgramErrorKind {
    /// The program could not be started.
    NotStarted(io::Error),
    /// The program was killed at this time limit.
    TimedOut(Duration),
    /// The standard output is larger than [`OUTPUT_MAX`].
    TooMuchOutput,
    /// The output or the exit status could not be read.
    ResultUnreadable(io::Error),
    /// The program exited with a non-zero status. Only [`stdout`] treats that as an error.
    Failed {
        /// The program with its arguments, without secrets.
        command: String,
        /// The exit status and both output streams.
        output: Box<ProgramOutput>,
    },
}

impl fmt::Display for ProgramError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let program = &self.program;
        match &self.kind {
            ProgramErrorKind::NotStarted(error) | ProgramErrorKind::ResultUnreadable(error) => {
                write!(f, "{program}: {error}")
            }
            ProgramErrorKind::TimedOut(limit) => {
                write!(f, "{program}: no result after {} s", limit.as_secs_f32())
            }
            ProgramErrorKind::TooMuchOutput => {
                write!(f, "{program}: the output is larger than {} MiB", OUTPUT_MAX >> 20)
            }
            ProgramErrorKind::Failed { output, .. } => {
                write!(f, "{program}: {} ({})", output.stderr_summary(), output.status)
            }
        }
    }
}

impl std::error::Error for ProgramError {}

impl From<ProgramError> for String {
    fn from(error: ProgramError) -> Self {
        error.to_string()
    }
}

/// The exit status and output of a finished program.
#[derive(Debug)]
pub struct ProgramOutput {
    /// The program, as given in the command.
    pub program: String,
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output, with invalid UTF-8 replaced.
    pub stdout: String,
    /// The standard error, with invalid UTF-8 replaced.
    pub stderr: String,
}

impl ProgramOutput {
    /// Condenses the standard error into one line, without secrets.
    fn stderr_summary(&self) -> String {
        let name_prefix = format!("{}: ", self.program.rsplit('/').next().unwrap_or_default());
        let lines = self.stderr.lines().map(|line| line.strip_prefix(&name_prefix).unwrap_or(line).trim());
        let mut lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if lines.len() > 2 * SHOWN_LINES {
            lines.splice(SHOWN_LINES..lines.len() - SHOWN_LINES, ["..."]);
        }
        let redact_and_truncate =
            |line: &&str| redact_secret(line).chars().take(SHOWN_CHARS).collect::<String>();
        if lines.is_empty() {
            "no message".to_owned()
        } else {
            lines.iter().map(redact_and_truncate).collect::<Vec<_>>().join(" ")
        }
    }
}

/// Runs a program as [`output`] does, and returns its standard output. Sets `LC_ALL=C` to get English
/// messages, unless `command` already sets or removes that variable.
///
/// # Errors
/// As for [`output`], or the exit status is not 0.
pub fn stdout(command: &mut Command, limit: TimeLimit) -> Result<String, ProgramError> {
    if command.get_envs().all(|(name, _)| name != "LC_ALL") {
        command.env("LC_ALL", "C");
    }
    let finished = output(command, limit)?;
    if finished.status.success() {
        return Ok(finished.stdout);
    }
    Err(ProgramError {
        program: name(command),
        kind: ProgramErrorKind::Failed {
            command: redacted_command_line(command),
            output: Box::new(finished),
        },
    })
}

/// Runs a program without input in [`ProcessGroup::Shared`], and returns what it has printed.
///
/// # Errors
/// The program cannot be started, times out, or prints too much. A non-zero exit status is not an error.
pub fn output(command: &mut Command, limit: TimeLimit) -> Result<ProgramOutput, ProgramError> {
    let program = name(command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut collect = |stream, bytes: &[u8]| {
        let buffer = if stream == OutputStream::Stdout { &mut stdout } else { &mut stderr };
        if buffer.len() <= OUTPUT_MAX {
            buffer.extend_from_slice(bytes);
        }
    };
    let status = RunningProgram::start(command, ProcessGroup::Shared)
        .and_then(|running| running.wait::<ProgramError>(limit, &mut || Ok(()), &mut collect));
    log_result(command, &status);
    let status = status?;
    if stdout.len() > OUTPUT_MAX {
        return Err(ProgramError { program, kind: ProgramErrorKind::TooMuchOutput });
    }
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(ProgramOutput { program, status, stdout, stderr })
}

/// Runs a program, and passes each line that it prints to `on_line`. A line that is longer than
/// [`OUTPUT_MAX`] is passed in pieces.
///
/// # Errors
/// As for [`RunningProgram::wait`].
pub fn stream_lines<E: From<ProgramError>>(
    command: &mut Command,
    input: Stdio,
    group: ProcessGroup,
    limit: TimeLimit,
    check_cancelled: &mut dyn FnMut() -> Result<(), E>,
    on_line: &mut dyn FnMut(OutputStream, &str),
) -> Result<ExitStatus, E> {
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut split_lines = |stream, bytes: &[u8]| {
        let partial_line = if stream == OutputStream::Stdout { &mut stdout } else { &mut stderr };
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            partial_line.extend_from_slice(piece);
            if partial_line.pop_if(|last| *last == b'\n').is_some() || partial_line.len() >= OUTPUT_MAX {
                on_line(stream, &String::from_utf8_lossy(partial_line));
                partial_line.clear();
            }
        }
    };
    let status = RunningProgram::start(command, group)?.wait(limit, check_cancelled, &mut split_lines)?;
    for (stream, last) in [(OutputStream::Stdout, stdout), (OutputStream::Stderr, stderr)] {
        if !last.is_empty() {
            on_line(stream, &String::from_utf8_lossy(&last));
        }
    }
    Ok(status)
}

/// Builds a command from a program and its arguments.
#[must_use]
pub fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    command
}

/// Builds a command from an argument vector, whose first element is the program.
#[must_use]
pub fn command_from_argv(argv: &[String]) -> Command {
    let mut command = Command::new(argv.first().map_or("", String::as_str));
    command.args(argv.iter().skip(1));
    command
}

/// The program of a command, for messages.
#[must_use]
pub fn name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// Finds an executable by searching `PATH` and `/usr/sbin`. An absolute path is only checked.
#[must_use]
pub fn find(program: &str) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| match path.metadata() {
        Ok(file) => file.is_file() && file.mode() & 0o111 != 0,
        // An unprivileged caller cannot look into other users' folders, so assume that a program there
        // exists.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied && program.contains('/'),
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|folder| folder.join(program))
        .find(is_executable)
}

/// With `PALISADE_LOG=debug` or `trace`, logs the result of a command to the standard error.
fn log_result(command: &Command, status: &Result<ExitStatus, ProgramError>) {
    let level = std::env::var("PALISADE_LOG").unwrap_or_default().to_lowercase();
    if ["debug", "trace"].contains(&level.as_str()) {
        let result = status.as_ref().map_or_else(ProgramError::to_string, ExitStatus::to_string);
        // `eprintln!` would panic if the standard error is a closed pipe, which happens in long-lived helper
        // processes.
        drop(writeln!(io::stderr(), "DEBUG `{}`: {result}", redacted_command_line(command)));
    }
}

fn redacted_command_line(command: &Command) -> String {
    let arguments = command.get_args().map(|argument| redact_secret(&argument.to_string_lossy()));
    [name(command)].into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

fn redact_secret(text: &str) -> String {
    let secret_start =
        SECRET_MARKERS.iter().filter_map(|marker| Some(text.find(marker)? + marker.len())).min();
    match secret_start.and_then(|index| text.get(..index)) {
        Some(visible) => format!("{visible}(secret)"),
        None => text.to_owned(),
    }
}
