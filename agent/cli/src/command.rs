//! The common parts of all commands: the list of commands, how a command ends, and how it prints.
//!
//! Exit status 0: the command has done what it was asked, or the answer is yes. 1: it failed, or the answer is no. 2: wrong usage, or a
//! configuration that is not valid.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::ExitCode;

pub(crate) use palisade_client::format_duration;
use palisade_os::file::ReadError;
use palisade_os::program;

/// Lists the commands of a group in the order of their help. `Start(start)` is the command `start` of the file `start.rs`: `Options` are its
/// options, whose comment is its help, and `run` is its work.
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

/// The end of a command's help, for `after_help`. A test parses each example.
macro_rules! examples {
    ($( $line:literal ),+ $(,)?) => {
        concat!("Examples:" $(, "\n  palisade ", $line)+)
    };
}

/// The audit log needs a reason, and an operator in a hurry need not give one.
pub(crate) const NO_REASON: &str = "no reason given";

/// The result of every command.
pub(crate) type CommandResult = Result<ExitCode, CommandError>;

/// Why a command has not done what it was asked.
#[derive(Debug)]
pub(crate) struct CommandError {
    /// The exit status.
    pub(crate) exit_status: u8,
    /// One sentence or more, for standard error.
    pub(crate) message: String,
}

impl CommandError {
    /// The thing asked is not so, or did not work.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self { exit_status: 1, message: message.into() }
    }

    /// Wrong usage, or a configuration that does not check.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self { exit_status: 2, message: message.into() }
    }

    /// The agent answered something that this program does not understand.
    pub(crate) fn invalid_response(error: impl std::fmt::Display) -> Self {
        Self::failed(format!(
            "the agent's answer cannot be read: {error}. If Palisade was upgraded, run `systemctl restart palisade`"
        ))
    }

    /// Adds a way out to the message, if `is_certificate` is true.
    pub(crate) fn with_hint_if(mut self, is_one: bool, way_out: &str) -> Self {
        if is_one {
            self.message = format!("{}. {way_out}", self.message);
        }
        self
    }
}

/// A plain message reports work that has failed, with exit status 1. Wrong usage and an invalid configuration need [`CommandError::usage`].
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

/// The failure of a command that could not use a file, with the answer of the system.
pub(crate) fn io_error(what: impl std::fmt::Display, error: &std::io::Error) -> CommandError {
    CommandError::failed(format!("{what}: {error}"))
}

/// Prints to a reader that may go away (`| head`), which is no error; at once, for a question ends no line.
pub(crate) fn print(text: &str) {
    if cfg!(test) {
        // Only this way a test's output is kept back while the test passes.
        std::print!("{text}");
        return;
    }
    let mut out = std::io::stdout();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

/// Columns of text, each as wide as its widest cell, two spaces apart.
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

/// How long ago something was.
pub(crate) fn format_ago(ms: Option<u64>) -> String {
    ms.map_or_else(|| "never".to_owned(), |ms| format!("{} ago", format_duration(ms)))
}

/// Never over another file: it may be the only copy of another incident.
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
    fn a_table_is_as_wide_as_its_cells() {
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
