//! Lists the files of a journal, and reads them line by line in bounded memory.
//!
//! Each file is named after the number of its first record. The agent names its other log files in the same
//! way.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use palisade_client::format_versions::{DocumentError, JOURNAL_LINE};

use crate::line::MAX_LINE_BYTES;

/// Returns the name of the file that begins with this record, such as `journal-000000000001.jsonl`.
pub fn file_name(first_number: u64) -> String {
    format!("journal-{first_number:012}.jsonl")
}

/// Lists the journal's files, oldest first, each with the number of its first record.
///
/// Fails if a later release wrote the journal. The check is here because the writer and all readers call this
/// function first.
pub fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let files = list_numbered(dir, "journal-", ".jsonl")?;
    // A new format begins with a new file, and the newest file may still be empty.
    if let Some((path, line)) = files.iter().rev().find_map(|(_, path)| Some((path, first_line(path)?))) {
        JOURNAL_LINE.check_version(&line).map_err(|newer| DocumentError::Newer(newer).with_path(path))?;
    }
    Ok(files)
}

/// Returns `None` if the file is empty or unreadable. A read error is reported later, when the file is
/// scanned.
fn first_line(path: &Path) -> Option<Vec<u8>> {
    if !path.is_file() {
        return None;
    }
    let file = File::open(path).ok()?;
    let mut line = Vec::new();
    BufReader::new(file.take(MAX_LINE_BYTES as u64)).read_until(b'\n', &mut line).ok()?;
    if line.is_empty() { None } else { Some(line) }
}

/// Opens a file from [`list`]. Returns `None` if the agent has deleted it in the meantime, to make room for a
/// new one.
pub(crate) fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Returns a reader for the lines of a journal file.
pub fn lines<R: Read>(file: R) -> LineReader<R> {
    LineReader::new(BufReader::with_capacity(64 * 1024, file), MAX_LINE_BYTES)
}

/// Lists the files in `dir` whose names consist of `prefix`, a number and `suffix`, sorted by that number.
#[expect(
    clippy::disallowed_methods,
    reason = "this crate does not use palisade_os, and returns each failure"
)]
pub fn list_numbered(dir: &Path, prefix: &str, suffix: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(prefix)?.strip_suffix(suffix));
        if let Some(number) = number.and_then(|digits| digits.parse().ok()) {
            files.push((number, entry.path()));
        }
    }
    files.sort();
    Ok(files)
}

/// One line of a file.
pub struct RawLine<'a> {
    /// The content of the line, without the newline.
    pub bytes: &'a [u8],
    /// Whether the line ended with a newline.
    pub is_terminated: bool,
    /// The offset at which the next line begins.
    pub end_offset: u64,
}

/// Reads a file line by line, and never holds more than one line of the maximum length. A longer line is
/// returned in several pieces.
pub struct LineReader<R> {
    reader: BufReader<R>,
    max_line_bytes: usize,
    buffer: Vec<u8>,
    offset: u64,
}

impl<R: Read> LineReader<R> {
    /// Creates a reader for lines of up to `max_line_bytes`.
    pub fn new(reader: BufReader<R>, max_line_bytes: usize) -> Self {
        Self { reader, max_line_bytes, buffer: Vec::new(), offset: 0 }
    }

    /// Returns the next line, or `None` at the end of the file.
    #[allow(clippy::should_implement_trait, reason = "an iterator cannot lend its buffer")]
    pub fn next(&mut self) -> io::Result<Option<RawLine<'_>>> {
        self.buffer.clear();
        let limit = (self.max_line_bytes + 1) as u64;
        let bytes_read = (&mut self.reader).take(limit).read_until(b'\n', &mut self.buffer)?;
        if bytes_read == 0 {
            return Ok(None);
        }
        self.offset += bytes_read as u64;
        let is_terminated = self.buffer.last() == Some(&b'\n');
        let bytes = self.buffer.strip_suffix(b"\n").unwrap_or(&self.buffer);
        Ok(Some(RawLine { bytes, is_terminated, end_offset: self.offset }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_of_a_later_release_is_an_error() {
        let dir = palisade_testing::TempDir::new();
        for (first_number, text, is_known) in
            [(1, "{\"n\":1}\n", true), (2, "{\"n\":2,\"format\":2}\n", false), (3, "", false)]
        {
            fs::write(dir.path().join(file_name(first_number)), text).unwrap();
            assert_eq!(list(dir.path()).is_ok(), is_known, "{text}");
        }
    }
}
