//! Runs the programs that an administrator has configured for a scripted replica.
//!
//! Each program runs in its own process group, and inherits our standard error, so that its messages appear
//! in our log. A program may start a server that keeps running after the program has exited.

use std::collections::BTreeMap;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use palisade_os::program::{self, ProcessGroup, ProgramError, ProgramErrorKind, RunningProgram, TimeLimit};

/// Output beyond this many bytes is ignored.
const OUTPUT_MAX: usize = 64 * 1024;
/// The exit status that is reported for a program that was killed by a signal.
const EXIT_KILLED: i32 = 128;

/// The environment variables that are passed to a program.
pub(super) type Environment = BTreeMap<&'static str, String>;

/// Runs a program to completion, or until `timeout`. Returns its exit status and its standard output.
pub(super) fn run(
    argv: &[String],
    environment: &Environment,
    timeout: Duration,
) -> Result<(i32, String), String> {
    let mut output = Vec::new();
    let mut collect_output = |_, bytes: &[u8]| output.extend(bytes.iter().take(OUTPUT_MAX - output.len()));
    let running = spawn(argv, environment, Stdio::piped())?.with_output_max(OUTPUT_MAX);
    let result = running.wait::<ProgramError>(TimeLimit::After(timeout), &mut || Ok(()), &mut collect_output);
    let status = result.map_err(|error| match error.kind {
        // The configured programs are often the same script, so only the arguments show which one has hung.
        ProgramErrorKind::TimedOut(_) => ProgramError { program: argv.join(" "), ..error },
        ProgramErrorKind::NotStarted(_)
        | ProgramErrorKind::TooMuchOutput
        | ProgramErrorKind::ResultUnreadable(_)
        | ProgramErrorKind::Failed { .. } => error,
    })?;
    Ok((exit_code(status), String::from_utf8_lossy(&output).into_owned()))
}

/// Starts a program without waiting for it. Use [`poll_exit_status`] to get its result.
pub(super) fn start(argv: &[String], environment: &Environment) -> Result<RunningProgram, String> {
    spawn(argv, environment, Stdio::null())
}

/// Returns the program's exit status, or `None` while it is running.
pub(super) fn poll_exit_status(running: &mut RunningProgram) -> Result<Option<i32>, String> {
    Ok(running.try_wait()?.map(exit_code))
}

fn spawn(argv: &[String], environment: &Environment, output: Stdio) -> Result<RunningProgram, String> {
    if argv.is_empty() {
        return Err("the command is empty".to_owned());
    }
    let mut command = program::command_from_argv(argv);
    Ok(RunningProgram::start(
        command.envs(environment).stdin(Stdio::null()).stdout(output),
        ProcessGroup::Own,
    )?)
}

fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(EXIT_KILLED)
}
