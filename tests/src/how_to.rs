//! Follows a section of a how-to page as its reader does, and compares what the commands print. `tests/README.md` has the rules for a page.

mod output;
mod page;

use std::path::Path;
use std::time::Duration;

use self::page::Instruction;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell::{self, CommandOutput};
use crate::lab::wait;

const TERMINAL: &str = include_str!("how_to/terminal.sh");
/// A reader repeats a command with one of these words until the cluster has got there.
const ONLY_READS: [&str; 4] = ["status", "list", "check", "--dry-run"];
const STATE_EXPECTED: Duration = Duration::from_secs(10);
/// Each repetition starts a terminal.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Carries out the section below this heading. `call` runs one line of shell on a host.
///
/// # Errors
/// The page has no such section, or a command has failed or has printed something else.
pub fn follow(
    page: &str,
    heading: &str,
    mut call: impl FnMut(&str, &str) -> Result<CommandOutput>,
) -> Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../agent/manual/how-to/{page}.md"));
    let writes = std::env::var_os("PALISADE_WRITE_EXAMPLES").is_some();
    let mut text = shell::read(&path)?;
    let instructions = page::parse_section(&text, heading);
    if instructions.is_empty() {
        return Err(LabError::new(format!("{page}.md has no commands below the heading \"{heading}\"")));
    }
    // Each command has a shell of its own, which repeats the section's `cd` and `export`.
    let mut session = String::new();
    let mut renewed = Vec::new();
    for Instruction { host, command, output_range: place } in instructions {
        let shown = text.get(place.clone()).context("an output")?;
        let line = format!("bash -c {} terminal {}", word(TERMINAL), word(&format!("{session}{command}")));
        let repeats =
            command.starts_with("palisade ") && command.split(' ').any(|word| ONLY_READS.contains(&word));
        let deadline = wait::deadline(STATE_EXPECTED);
        let (code, screen) = loop {
            let CommandOutput { exit_code: code, text } = call(&host, &line)?;
            let screen = output::render_screen(&text);
            let is_there = code == Some(0) && (shown.is_empty() || output::matches_page(&screen, shown));
            if is_there || !repeats || std::time::Instant::now() >= deadline {
                break (code, screen);
            }
            wait::pause(REPEAT_INTERVAL);
        };
        print!("{host}# {command}\n{screen}");
        if code != Some(0) {
            return Err(LabError::new(format!("{host}# {command}: exit {code:?}:\n{screen}")));
        }
        if !output::matches_page(&screen, shown) {
            if !writes {
                return Err(LabError::new(format!("{host}# {command}\n{screen}The page shows:\n{shown}")));
            }
            renewed.push((place, screen));
        }
        if command.starts_with("cd ") || command.starts_with("export ") {
            session += &format!("{command}\n");
        }
    }
    if renewed.is_empty() {
        return Ok(());
    }
    renewed.into_iter().rev().for_each(|(place, screen)| text.replace_range(place, &screen));
    shell::write(&path, &text, 0o644)
}

/// Any text as one word of the shell, in one line, since a guest takes no more.
fn word(text: &str) -> String {
    format!("\"$(printf %b '{}')\"", text.replace('\\', r"\\").replace('\n', r"\n").replace('\'', r"'\''"))
}
