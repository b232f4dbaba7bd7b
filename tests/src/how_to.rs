//! Tests the manual's how-to pages: runs the commands in one section and compares their output with what the
//! page shows. `tests/README.md` describes the format that a page must have.
//!
//! With `PALISADE_WRITE_EXAMPLES` set, output that differs is written into the page instead.

mod output;
mod page;

use std::path::Path;
use std::time::Duration;

use self::page::Instruction;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::{self, CommandOutput};
use crate::lab::wait;

/// Runs a command in a pseudo-terminal, so that the command prints what a user would see.
const TERMINAL_SCRIPT: &str = include_str!("how_to/terminal.sh");
/// A `palisade` command with one of these words changes nothing, so it can be retried until the cluster
/// reaches the state that the page shows.
const READ_ONLY_WORDS: [&str; 4] = ["status", "list", "check", "--dry-run"];
/// How long a read-only command is retried.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Fairly long, because each retry has to start a new terminal.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the commands in the section `heading` of `page`. `run_on_host` takes a host name and one shell
/// command line.
///
/// # Errors
/// The section has no commands, or a command fails or prints something other than what the page shows.
pub fn follow(
    page: &str,
    heading: &str,
    mut run_on_host: impl FnMut(&str, &str) -> Result<CommandOutput>,
) -> Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../agent/manual/how-to/{page}.md"));
    let should_update_page = std::env::var_os("PALISADE_WRITE_EXAMPLES").is_some();
    let mut text = shell::read(&path)?;
    let instructions = page::parse_section(&text, heading);
    if instructions.is_empty() {
        return Err(LabError::new(format!("{page}.md has no commands below the heading \"{heading}\"")));
    }
    // Each command runs in a new shell, so the section's earlier `cd` and `export` commands are prepended to
    // it.
    let mut shell_setup = String::new();
    let mut updated_outputs = Vec::new();
    for Instruction { host, command, output_range } in instructions {
        let expected = text.get(output_range.clone()).context("an output")?;
        let line = format!(
            "bash -c {} terminal {}",
            shell_quote(TERMINAL_SCRIPT),
            shell_quote(&format!("{shell_setup}{command}"))
        );
        let may_retry = command.starts_with("palisade ")
            && command.split(' ').any(|word| READ_ONLY_WORDS.contains(&word));
        let deadline = wait::deadline(SETTLE_TIME);
        let (exit_code, screen) = loop {
            let CommandOutput { exit_code, text } = run_on_host(&host, &line)?;
            let screen = output::render_screen(&text);
            let is_as_expected =
                exit_code == Some(0) && (expected.is_empty() || output::matches_page(&screen, expected));
            if is_as_expected || !may_retry || std::time::Instant::now() >= deadline {
                break (exit_code, screen);
            }
            wait::pause(RETRY_INTERVAL);
        };
        print!("{host}# {command}\n{screen}");
        if exit_code != Some(0) {
            return Err(LabError::new(format!("{host}# {command}: exit {exit_code:?}:\n{screen}")));
        }
        if !output::matches_page(&screen, expected) {
            if !should_update_page {
                return Err(LabError::new(format!("{host}# {command}\n{screen}The page shows:\n{expected}")));
            }
            updated_outputs.push((output_range, screen));
        }
        if command.starts_with("cd ") || command.starts_with("export ") {
            shell_setup += &format!("{command}\n");
        }
    }
    if updated_outputs.is_empty() {
        return Ok(());
    }
    updated_outputs
        .into_iter()
        .rev()
        .for_each(|(output_range, screen)| text.replace_range(output_range, &screen));
    shell::write(&path, &text, 0o644)
}

/// Quotes `text` as a single shell word. The result has no line breaks, because a virtual machine's console
/// accepts only one line per command.
fn shell_quote(text: &str) -> String {
    format!("\"$(printf %b '{}')\"", text.replace('\\', r"\\").replace('\n', r"\n").replace('\'', r"'\''"))
}
