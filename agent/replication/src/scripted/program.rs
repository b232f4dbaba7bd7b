//! An administrator's program: how it is run, and how it ends. It writes its errors to the keeper's log, and may leave a server behind.

use std::collections::BTreeMap;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use palisade_os::program::{self, ProcessGroup, ProgramError, ProgramErrorKind, RunningProgram, TimeLimit};

/// More output than this is ignored.
const OUTPUT_MAX: usize = 64 * 1024;
/// The exit status of a program that a signal has ended.
const KILLED: i32 = 128;

/// What a program learns, by the names of its environment variables.
pub(super) type Environment = BTreeMap<&'static str, String>;

/// Runs a program for as long as it may take. Returns its exit status and its output.
pub(super) fn run(
    words: &[String],
    environment: &Environment,
    limit: Duration,
) -> Result<(i32, String), String> {
    let mut output = Vec::new();
    let mut keep = |_, bytes: &[u8]| output.extend(bytes.iter().take(OUTPUT_MAX - output.len()));
    let running = spawn(words, environment, Stdio::piped())?.with_output_max(OUTPUT_MAX);
    let ended = running.wait::<ProgramError>(TimeLimit::After(limit), &mut || Ok(()), &mut keep);
    let status = ended.map_err(|error| match error.kind {
        // Often all programs of a copy are one script, so its arguments tell which one hangs.
        ProgramErrorKind::TimedOut(_) => ProgramError { program: words.join(" "), ..error },
        ProgramErrorKind::NotStarted(_)
        | ProgramErrorKind::TooMuchOutput
        | ProgramErrorKind::ResultUnreadable(_)
        | ProgramErrorKind::Failed { .. } => error,
    })?;
    Ok((code(status), String::from_utf8_lossy(&output).into_owned()))
}

/// Starts a program whose end the caller polls.
pub(super) fn start(words: &[String], environment: &Environment) -> Result<RunningProgram, String> {
    spawn(words, environment, Stdio::null())
}

/// The exit status of such a program, once it has ended.
pub(super) fn poll_exit_status(running: &mut RunningProgram) -> Result<Option<i32>, String> {
    Ok(running.try_wait()?.map(code))
}

fn spawn(words: &[String], environment: &Environment, output: Stdio) -> Result<RunningProgram, String> {
    if words.is_empty() {
        return Err("the command is empty".to_owned());
    }
    let mut command = program::command_from_argv(words);
    Ok(RunningProgram::start(
        command.envs(environment).stdin(Stdio::null()).stdout(output),
        ProcessGroup::Own,
    )?)
}

fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(KILLED)
}
