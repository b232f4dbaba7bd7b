//! The commands that only the agent runs. They run often or stay in memory, so they bypass the parser of all other commands.
//!
//! A keeper that stays in memory continues in the program `palisade-jobs`, whose pages are in memory on every host anyway. Running from the
//! much larger command line would cost each host several megabytes more.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use crate::keepers;

/// Returns `None` if the arguments are those of another command.
pub(crate) fn run(arguments: &[OsString]) -> Option<Result<ExitCode, String>> {
    let arguments: Vec<&str> = arguments.iter().map(|argument| argument.to_str()).collect::<Option<_>>()?;
    match arguments[..] {
        ["read-health"] => return Some(palisade_health::run().map(|()| ExitCode::SUCCESS)),
        ["keep-guests"] | ["keep-copy", "supervise" | "keep", _, _, _] => {
            continue_in_jobs_program(&arguments)
        }
        _ => {}
    }
    keepers::run(&arguments)
}

/// Returns only if `palisade-jobs` cannot be executed. The keeper then runs in this program, because failovers depend on it.
fn continue_in_jobs_program(arguments: &[&str]) {
    let Ok(command_line) = std::env::current_exe() else { return };
    // The process keeps its arguments, by which administrators and the package's scripts find it.
    drop(
        Command::new(command_line.with_file_name("palisade-jobs")).arg0(&command_line).args(arguments).exec(),
    );
}
