//! What all commands share: the macros that declare them, their error type, and helpers for their output.
//!
//! A command exits with 0 if it succeeded or the answer is yes, with 1 if it failed or the answer is no, and
//! with 2 for wrong usage or an invalid configuration.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub(crate) use palisade_client::format_duration;
use palisade_os::file::ReadError;
use palisade_os::program;

/// Declares a group of subcommands, in the order in which the help lists them.
///
/// The entry `Start(start)` declares the module `start` and the subcommand `start`. The module must define a
/// struct `Options`, whose doc comment becomes the help text, and a function `run`.
macro_rules! commands {
    ($( $name:ident($file:ident), )+) => {
        $( pub(crate) mod $file; )+

        #[derive(Debug, clap::Subcommand)]
        pub(super) enum Command {
            $( $name($file::Options), )+
        }

        impl Command {
            pub(super) fn run(&self) -> $crate::command::CommandResult {
                match self {
                    $( Self::$name(options) => $file::run(options), )+
                }
            }
        }
    };
}

/// Builds the section "Examples" of a command's help, for clap's `after_help`. A test checks that each
/// example parses.
macro_rules! examples {
    ($( $line:literal ),+ $(,)?) => {
        concat!("Examples:" $(, "\n  palisade ", $line)+)
    };
}

/// The reason that is written to the audit log if the operator gives none.
pub(crate) const NO_REASON: &str = "no reason given";

pub(crate) type CommandResult = Result<ExitCode, CommandError>;

/// The failure of a command.
#[derive(Debug)]
pub(crate) struct CommandError {
    pub(crate) exit_status: u8,
    /// The text to print on standard error.
    pub(crate) message: String,
}

impl CommandError {
    /// The command failed, or the answer to its question is no.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self { exit_status: 1, message: message.into() }
    }

    /// The command was used incorrectly, or the configuration is invalid.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self { exit_status: 2, message: message.into() }
    }

    /// The agent answered something that this program does not understand.
    pub(crate) fn invalid_response(error: impl std::fmt::Display) -> Self {
        Self::failed(format!(
            "the agent's answer cannot be read: {error}. If Palisade was upgraded, run `systemctl restart palisade`"
        ))
    }

    /// Appends `hint` to the message as a further sentence, if `condition` is true.
    pub(crate) fn with_hint_if(mut self, condition: bool, hint: &str) -> Self {
        if condition {
            self.message = format!("{}. {hint}", self.message);
        }
        self
    }
}

/// A plain message becomes a failure with exit status 1. Use [`CommandError::usage`] for exit status 2.
impl From<String> for CommandError {
    fn from(message: String) -> Self {
        Self::failed(message)
    }
}

impl From<ReadError> for CommandError {
    fn from(error: ReadError) -> Self {
        Self::failed(error)
    }
}

impl From<program::ProgramError> for CommandError {
    fn from(error: program::ProgramError) -> Self {
        Self::failed(error)
    }
}

/// Returns a failure with the message `context: error`.
pub(crate) fn io_error(context: impl std::fmt::Display, error: &std::io::Error) -> CommandError {
    CommandError::failed(format!("{context}: {error}"))
}

/// Writes `text` to standard output, and flushes it so that a prompt without a newline appears. Errors are
/// ignored, because the reader may have closed the pipe (`| head`).
pub(crate) fn print(text: &str) {
    if cfg!(test) {
        // The test harness captures only the output of the print macros.
        std::print!("{text}");
        return;
    }
    let mut stdout = std::io::stdout();
    drop(stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()));
}

/// Tells the operator what a command is waiting for, so that it does not appear to hang.
pub(crate) struct WaitNotice {
    quiet_since: Instant,
    last_message: String,
}

impl WaitNotice {
    /// How long a wait has to last before it is reported, and the shortest time between two reports.
    const DELAY: Duration = Duration::from_secs(10);

    pub(crate) fn start() -> Self {
        Self { quiet_since: Instant::now(), last_message: String::new() }
    }

    /// Prints `state`, the reason for the wait, on standard error if a report is due.
    pub(crate) fn update(&mut self, state: &str) {
        if self.is_due(state, Instant::now()) {
            eprintln!("Waiting: {state}");
        }
    }

    fn is_due(&mut self, state: &str, now: Instant) -> bool {
        if now.duration_since(self.quiet_since) < Self::DELAY || state == self.last_message {
            return false;
        }
        self.quiet_since = now;
        state.clone_into(&mut self.last_message);
        true
    }
}

/// Formats rows as left-aligned columns that are two spaces apart.
pub(crate) fn format_table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats an age in milliseconds, such as "7 ms ago". `None` becomes "never".
pub(crate) fn format_ago(ms: Option<u64>) -> String {
    ms.map_or_else(|| "never".to_owned(), |ms| format!("{} ago", format_duration(ms)))
}

/// Creates a file that only its owner can read. Fails if the file exists, because it may be the only copy of
/// an earlier export.
pub(crate) fn write_new_file(path: &Path, bytes: &[u8]) -> Result<(), CommandError> {
    let mut options = OpenOptions::new();
    let opened = options.write(true).create_new(true).mode(0o600).open(path);
    opened.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all())).map_err(|error| {
        let exists = error.kind() == std::io::ErrorKind::AlreadyExists;
        CommandError::failed(format!("{}: {error}", path.display()))
            .with_hint_if(exists, "Choose another file name")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_reported_after_a_delay_and_then_only_if_it_changes() {
        let mut notice = WaitNotice::start();
        let start = notice.quiet_since;
        for (seconds, state, is_due) in
            [(9, "a", false), (10, "a", true), (15, "b", false), (25, "a", false), (26, "b", true)]
        {
            assert_eq!(notice.is_due(state, start + Duration::from_secs(seconds)), is_due, "{seconds}");
        }
    }

    #[test]
    fn tables_and_durations_are_formatted() {
        let row = |cells: [&str; 2]| cells.map(str::to_owned).to_vec();
        assert_eq!(
            format_table(&[row(["HOST", "STATE"]), row(["hypervisor-1", "dead"])]),
            "HOST          STATE\nhypervisor-1  dead\n"
        );
        assert_eq!(
            [format_duration(7), format_duration(1_250), format_duration(90_000), format_duration(8_000_000)],
            ["7 ms", "1.2 s", "1 min", "2 h"]
        );
    }
}
