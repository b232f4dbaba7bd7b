//! Runs a program and waits for it. Each call names its time limit. [`stdout`] needs the exit status 0, and the other functions leave
//! its meaning to the caller.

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

/// The most bytes that [`output`] keeps of each stream, and the most bytes of a line (SAFE-12). Some tools write a whole list in one line.
pub const OUTPUT_MAX: usize = 64 << 20;

/// The message about a failed program has so many of its first lines of errors, and as many of its last ones. Either may have the cause.
const SHOWN_LINES: usize = 4;
/// So many characters of each line are shown.
const SHOWN_CHARS: usize = 400;
/// SAFE-6: nothing that follows one of these in an argument, or in a line of errors, is shown. `drbdadm` repeats a command that has failed.
const BEFORE_SECRET: [&str; 2] = ["secret=", "password="];

/// How long a program may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeLimit {
    /// The program is ended after this time.
    After(Duration),
    /// The work grows with the data, has a limit of its own, or would be harmed by an interruption.
    Unlimited,
}

impl TimeLimit {
    /// For a question that a program of this host answers at once, unless something hangs.
    pub const QUICK_QUERY: Self = Self::After(Duration::from_secs(120));
}

/// Why a program has no result.
#[derive(Debug)]
pub struct ProgramError {
    /// The program, as the command names it.
    pub program: String,
    /// What has happened.
    pub kind: ProgramErrorKind,
}

/// What has happened to a program without a result.
#[derive(Debug)]
pub enum ProgramErrorKind {
    /// It could not be started.
    NotStarted(io::Error),
    /// It was ended at this time limit.
    TimedOut(Duration),
    /// Its standard output is larger than [`OUTPUT_MAX`].
    TooMuchOutput,
    /// Its output or its exit status could not be read.
    ResultUnreadable(io::Error),
    /// It has ended with a status other than 0. Only [`stdout`] takes that for an error.
    Failed {
        /// The program with its arguments, without secrets.
        command: String,
        /// Its exit status, and both of its outputs.
        output: Box<ProgramOutput>,
    },
}

impl fmt::Display for ProgramError {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let program = &self.program;
        match &self.kind {
            ProgramErrorKind::NotStarted(error) | ProgramErrorKind::ResultUnreadable(error) => {
                write!(to, "{program}: {error}")
            }
            ProgramErrorKind::TimedOut(limit) => {
                write!(to, "{program}: no result after {} s", limit.as_secs_f32())
            }
            ProgramErrorKind::TooMuchOutput => {
                write!(to, "{program}: the answer is larger than {} MiB", OUTPUT_MAX >> 20)
            }
            ProgramErrorKind::Failed { output, .. } => {
                write!(to, "{program}: {} ({})", output.errors(), output.status)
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

/// How a program has ended, and what it has printed.
#[derive(Debug)]
pub struct ProgramOutput {
    /// The program, as the command names it.
    pub program: String,
    /// Its exit status.
    pub status: ExitStatus,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl ProgramOutput {
    /// The standard error in one line.
    fn errors(&self) -> String {
        let own_name = format!("{}: ", self.program.rsplit('/').next().unwrap_or_default());
        let lines = self.stderr.lines().map(|line| line.strip_prefix(&own_name).unwrap_or(line).trim());
        let mut lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if lines.len() > 2 * SHOWN_LINES {
            lines.splice(SHOWN_LINES..lines.len() - SHOWN_LINES, ["..."]);
        }
        let short = |line: &&str| without_secret(line).chars().take(SHOWN_CHARS).collect::<String>();
        if lines.is_empty() {
            "no message".to_owned()
        } else {
            lines.iter().map(short).collect::<Vec<_>>().join(" ")
        }
    }
}

/// Runs a program as [`output`] does, and returns its standard output. It has to end with status 0. It speaks English: `LC_ALL` is `C`,
/// unless the command sets or removes that variable.
///
/// # Errors
/// The program has no result, or has ended with another status.
pub fn stdout(command: &mut Command, limit: TimeLimit) -> Result<String, ProgramError> {
    if command.get_envs().all(|(name, _)| name != "LC_ALL") {
        command.env("LC_ALL", "C");
    }
    let ended = output(command, limit)?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    Err(ProgramError {
        program: name(command),
        kind: ProgramErrorKind::Failed { command: shown(command), output: Box::new(ended) },
    })
}

/// Runs a program without input in [`ProcessGroup::Shared`], and returns what it has printed.
///
/// # Errors
/// The program has no result. An exit status other than 0 is a result.
pub fn output(command: &mut Command, limit: TimeLimit) -> Result<ProgramOutput, ProgramError> {
    let program = name(command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let mut keep = |stream, bytes: &[u8]| {
        let kept = if stream == OutputStream::Stdout { &mut stdout } else { &mut stderr };
        if kept.len() <= OUTPUT_MAX {
            kept.extend_from_slice(bytes);
        }
    };
    let status = RunningProgram::start(command, ProcessGroup::Shared)
        .and_then(|running| running.wait::<ProgramError>(limit, &mut || Ok(()), &mut keep));
    log(command, &status);
    let status = status?;
    if stdout.len() > OUTPUT_MAX {
        return Err(ProgramError { program, kind: ProgramErrorKind::TooMuchOutput });
    }
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(ProgramOutput { program, status, stdout, stderr })
}

/// Runs a program, and hands on each line that it prints. A line that is longer than [`OUTPUT_MAX`] comes in pieces.
///
/// # Errors
/// As for [`RunningProgram::wait`].
pub fn stream_lines<E: From<ProgramError>>(
    command: &mut Command,
    input: Stdio,
    group: ProcessGroup,
    limit: TimeLimit,
    may_go_on: &mut dyn FnMut() -> Result<(), E>,
    line: &mut dyn FnMut(OutputStream, &str),
) -> Result<ExitStatus, E> {
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let mut split = |stream, bytes: &[u8]| {
        let begun = if stream == OutputStream::Stdout { &mut stdout } else { &mut stderr };
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            begun.extend_from_slice(piece);
            if begun.pop_if(|last| *last == b'\n').is_some() || begun.len() >= OUTPUT_MAX {
                line(stream, &String::from_utf8_lossy(begun));
                begun.clear();
            }
        }
    };
    let status = RunningProgram::start(command, group)?.wait(limit, may_go_on, &mut split)?;
    for (stream, last) in [(OutputStream::Stdout, stdout), (OutputStream::Stderr, stderr)] {
        if !last.is_empty() {
            line(stream, &String::from_utf8_lossy(&last));
        }
    }
    Ok(status)
}

/// A program with these arguments.
#[must_use]
pub fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    command
}

/// A program with its arguments, as the configuration has it.
#[must_use]
pub fn command_from_argv(words: &[String]) -> Command {
    let mut command = Command::new(words.first().map_or("", String::as_str));
    command.args(words.iter().skip(1));
    command
}

/// The program of a command, for messages.
#[must_use]
pub fn name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// The file of a program, which is looked for in PATH and in /usr/sbin unless it has a slash.
#[must_use]
pub fn find(program: &str) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| match path.metadata() {
        Ok(file) => file.is_file() && file.mode() & 0o111 != 0,
        // The scheduler may not enter the folders of other users.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied && program.contains('/'),
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|folder| folder.join(program))
        .find(is_program)
}

/// With `PALISADE_LOG=debug`, says on the standard error how a command has ended.
fn log(command: &Command, status: &Result<ExitStatus, ProgramError>) {
    let level = std::env::var("PALISADE_LOG").unwrap_or_default().to_lowercase();
    if ["debug", "trace"].contains(&level.as_str()) {
        let ended = status.as_ref().map_or_else(ProgramError::to_string, ExitStatus::to_string);
        // A keeper outlives the reader of its errors.
        drop(writeln!(io::stderr(), "DEBUG `{}`: {ended}", shown(command)));
    }
}

fn shown(command: &Command) -> String {
    let arguments = command.get_args().map(|argument| without_secret(&argument.to_string_lossy()));
    [name(command)].into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

fn without_secret(text: &str) -> String {
    let end = BEFORE_SECRET.iter().filter_map(|mark| Some(text.find(mark)? + mark.len())).min();
    end.and_then(|end| text.get(..end)).map_or_else(|| text.to_owned(), |start| format!("{start}(secret)"))
}
