//! The files of a journal: their names and their lines. The agent's recording and telemetry spool use the same scheme.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use palisade_client::format_versions::{DocumentError, JOURNAL_LINE};

use crate::line::MAX_LINE_BYTES;

/// `journal-000000000001.jsonl`: named after its first line.
pub fn file_name(first_n: u64) -> String {
    format!("journal-{first_n:012}.jsonl")
}

/// The journal's files, oldest first. Every reader and the writer begin here, so none of them uses a journal of a later release.
pub fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let files = list_numbered(dir, "journal-", ".jsonl")?;
    // A new format begins with a new file, and the newest file may still be empty.
    if let Some((path, line)) = files.iter().rev().find_map(|(_, path)| Some((path, first_line(path)?))) {
        JOURNAL_LINE.check_version(&line).map_err(|newer| DocumentError::Newer(newer).with_path(path))?;
    }
    Ok(files)
}

/// `None`: the file is empty, or cannot be read. Its reader reports that.
fn first_line(path: &Path) -> Option<Vec<u8>> {
    let file = File::open(Some(path).filter(|path| path.is_file())?).ok()?;
    let mut line = Vec::new();
    BufReader::new(file.take(MAX_LINE_BYTES as u64)).read_until(b'\n', &mut line).ok()?;
    Some(line).filter(|line| !line.is_empty())
}

/// Opens a listed file. `None`: the agent has deleted the file since, to make room for a new one.
pub(crate) fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// The lines of a file of the journal.
pub fn lines<R: Read>(file: R) -> LineReader<R> {
    LineReader::new(BufReader::with_capacity(64 * 1024, file), MAX_LINE_BYTES)
}

/// The files in `dir` whose names are `before`, a number and `after`, by their numbers.
#[expect(
    clippy::disallowed_methods,
    reason = "this crate does not use palisade_os, and returns each failure"
)]
pub fn list_numbered(dir: &Path, before: &str, after: &str) -> io::Result<Vec<(u64, PathBuf)>> {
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
    pub is_terminated: bool,
    /// Where the next line begins.
    pub end_offset: u64,
}

/// Reads a file line by line, holding no more of it than the longest line: a longer run of bytes without a newline comes in pieces, none
/// of which is a line.
pub struct LineReader<R> {
    reader: BufReader<R>,
    longest: usize,
    buffer: Vec<u8>,
    at: u64,
}

impl<R: Read> LineReader<R> {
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
        Ok(Some(RawLine { bytes, is_terminated: terminated, end_offset: self.at }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_of_a_later_release_is_an_error() {
        let dir = palisade_testing::TempDir::new();
        for (first_n, text, is_known) in
            [(1, "{\"n\":1}\n", true), (2, "{\"n\":2,\"format\":2}\n", false), (3, "", false)]
        {
            fs::write(dir.path().join(file_name(first_n)), text).unwrap();
            assert_eq!(list(dir.path()).is_ok(), is_known, "{text}");
        }
    }
}
