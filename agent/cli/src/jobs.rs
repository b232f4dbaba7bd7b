//! The entry point of `palisade-jobs`, which runs background jobs such as backups. The long-running helpers
//! in [`keepers`] use this binary too.

mod keepers;

use std::io::Write as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match keepers::run(&arguments) {
        None => palisade_jobs::main(),
        Some(Ok(exit_code)) => exit_code,
        Some(Err(error)) => {
            // Standard error may be closed, if the agent that started the keeper has ended.
            drop(writeln!(std::io::stderr(), "palisade: {error}"));
            ExitCode::FAILURE
        }
    }
}
