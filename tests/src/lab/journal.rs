//! Reads the agents' journals directly from the hosts' directories, which works even while a host is off.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// One line of a host's journal.
#[derive(Clone, Debug)]
pub struct ObservedJournalLine {
    /// The host that wrote the line.
    pub host: String,
    /// The line's position in that host's journal.
    pub sequence_number: u64,
    /// The time in milliseconds of `CLOCK_BOOTTIME`, which all hosts of a lab share.
    pub boot_ms: u64,
    /// The event's `kind` field.
    pub kind: String,
    /// The whole event.
    pub event: Value,
}

impl ObservedJournalLine {
    /// Returns the event as one line of JSON.
    #[must_use]
    pub fn text(&self) -> String {
        self.event.to_string()
    }
}

/// Reads a host's journal, oldest line first. Incomplete and invalid lines are skipped.
#[must_use]
pub fn read(host: &str, dir: &Path) -> Vec<ObservedJournalLine> {
    let mut lines: Vec<ObservedJournalLine> =
        journal_files(dir).iter().flat_map(|path| read_file(host, path)).collect();
    lines.sort_by_key(|line| line.sequence_number);
    lines
}

fn journal_files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "jsonl"))
        .collect()
}

fn read_file(host: &str, path: &Path) -> Vec<ObservedJournalLine> {
    // A preallocated file ends in zeros.
    let text = String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let lines = text.lines().map(|line| line.trim_matches('\0')).filter(|line| !line.is_empty());
    lines.filter_map(|line| parse_line(host, line)).collect()
}

fn parse_line(host: &str, line: &str) -> Option<ObservedJournalLine> {
    let value: Value = serde_json::from_str(line).ok()?;
    let event = value.get("event")?.clone();
    Some(ObservedJournalLine {
        host: host.into(),
        sequence_number: value.get("n")?.as_u64()?,
        boot_ms: value.get("boot_ms")?.as_u64()?,
        kind: event.get("kind")?.as_str()?.into(),
        event,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preallocated_zeros_and_incomplete_lines_are_skipped() {
        let dir = std::env::temp_dir().join(format!("palisade-journal-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let line = r#"{"n":3,"time":"t","boot_ms":12,"host":"a","event":{"kind":"view","view":["a"]},"prev":"","hash":""}"#;
        fs::write(dir.join("journal-0.jsonl"), format!("{line}\n{{\"n\":4,\"bo\0\0\0\0")).unwrap();
        let lines = read("a", &dir);
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(lines.len(), 1);
        assert_eq!((lines[0].sequence_number, lines[0].kind.as_str()), (3, "view"));
    }
}
