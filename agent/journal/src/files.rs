//! The files of a journal: their names and their lines. The agent's recording and telemetry spool use the same scheme.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use crate::line::MAX_LINE_BYTES;

/// `journal-000000000001.jsonl`: named after its first line.
pub fn name(first_n: u64) -> String {
    format!("journal-{first_n:012}.jsonl")
}

/// The journal's files, oldest first.
pub fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    numbered(dir, "journal-", ".jsonl")
}

/// Opens a listed file. `None`: the agent has deleted the file since, to make room for a new one.
pub(crate) fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// The lines of a file of the journal.
pub fn lines<R: Read>(file: R) -> Lines<R> {
    Lines::new(BufReader::with_capacity(64 * 1024, file), MAX_LINE_BYTES)
}

/// The files in `dir` whose names are `before`, a number and `after`, by their numbers.
pub fn numbered(dir: &Path, before: &str, after: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(before)?.strip_suffix(after));
        if let Some(number) = number.and_then(|digits| digits.parse().ok()) {
            files.push((number, entry.path()));
        }
    }
    files.sort();
    Ok(files)
}

/// One line of a file.
pub struct RawLine<'a> {
    /// Without its newline.
    pub bytes: &'a [u8],
    /// Whether it ended with a newline.
    pub terminated: bool,
    /// Where the next line begins.
    pub end_at: u64,
}

/// Reads a file line by line, holding no more of it than the longest line: a longer run of bytes without a newline comes in pieces, none
/// of which is a line.
pub struct Lines<R> {
    reader: BufReader<R>,
    longest: usize,
    buffer: Vec<u8>,
    at: u64,
}

impl<R: Read> Lines<R> {
    /// `longest` is the length of the longest line, in bytes.
    pub fn new(reader: BufReader<R>, longest: usize) -> Self {
        Self { reader, longest, buffer: Vec::new(), at: 0 }
    }

    /// The next line, or `None` at the end of the file.
    #[allow(clippy::should_implement_trait, reason = "an iterator cannot lend its buffer")]
    pub fn next(&mut self) -> io::Result<Option<RawLine<'_>>> {
        self.buffer.clear();
        let limit = (self.longest + 1) as u64;
        let read = (&mut self.reader).take(limit).read_until(b'\n', &mut self.buffer)?;
        if read == 0 {
            return Ok(None);
        }
        self.at += read as u64;
        let terminated = self.buffer.last() == Some(&b'\n');
        let bytes = self.buffer.strip_suffix(b"\n").unwrap_or(&self.buffer);
        Ok(Some(RawLine { bytes, terminated, end_at: self.at }))
    }
}
