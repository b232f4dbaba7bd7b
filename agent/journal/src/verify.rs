//! Verifies the hash chain of a journal, from its oldest line to its newest.
//!
//! The chain reveals any line that was changed, removed or reordered. The oldest files may be missing,
//! because the agent deletes them to bound the journal's size.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::files;
use crate::line::{self, ChainLinks, LineHash};

/// A summary of an intact chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainSummary {
    /// The number of files that were read.
    pub file_count: usize,
    /// The number of the oldest remaining line, or 0 if the journal is empty.
    pub first_number: u64,
    /// The number of the newest line, or 0 if the journal is empty.
    pub last_number: u64,
    /// The hash of the newest line. A copy that is kept elsewhere reveals whether the journal is later
    /// truncated.
    pub last_hash: LineHash,
    /// The number of bytes after the last complete line. They belong to a line that is being written, or that
    /// a crash has torn.
    pub unfinished_bytes: u64,
}

impl ChainSummary {
    /// The summary of a journal without lines.
    pub(crate) const EMPTY: Self = Self {
        file_count: 0,
        first_number: 0,
        last_number: 0,
        last_hash: LineHash::NONE,
        unfinished_bytes: 0,
    };
}

/// Where and why a chain is broken.
#[derive(Debug)]
pub struct ChainError {
    /// The file that contains the error.
    pub file: PathBuf,
    /// The line in that file, starting at 1, or 0 if the error concerns the whole file.
    pub line: u64,
    /// What is wrong.
    pub kind: ChainErrorKind,
}

/// What is wrong with a line.
#[derive(Debug)]
pub enum ChainErrorKind {
    /// The file or directory cannot be read.
    Unreadable(io::Error),
    /// The line does not match its own hash.
    HashMismatch,
    /// The line is not a valid record.
    InvalidRecord(serde_json::Error),
    /// The field `prev` is not the hash of the preceding line.
    BrokenLink,
    /// The line's number is out of sequence.
    UnexpectedNumber {
        /// The number expected.
        expected: u64,
        /// The number in the line.
        found: u64,
    },
}

impl fmt::Display for ChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: ", self.file.display(), self.line)?;
        match &self.kind {
            ChainErrorKind::Unreadable(error) => write!(f, "{error}"),
            ChainErrorKind::HashMismatch => f.write_str("the line does not match its hash"),
            ChainErrorKind::InvalidRecord(error) => write!(f, "not a record: {error}"),
            ChainErrorKind::BrokenLink => f.write_str("`prev` is not the hash of the previous line"),
            ChainErrorKind::UnexpectedNumber { expected, found } => {
                write!(f, "found record {found} instead of {expected}: records were removed or reordered")
            }
        }
    }
}

impl std::error::Error for ChainError {}

/// Checks the hash, number and link of every line in the journal.
pub fn verify(dir: &Path) -> Result<ChainSummary, ChainError> {
    let files = files::list(dir).map_err(|error| chain_error(dir, 0, ChainErrorKind::Unreadable(error)))?;
    let mut summary = ChainSummary { file_count: files.len(), ..ChainSummary::EMPTY };
    let newest_file_number = files.last().map(|(first_number, _)| *first_number);
    for (number_in_name, path) in &files {
        verify_file(path, *number_in_name, Some(*number_in_name) == newest_file_number, &mut summary)?;
    }
    Ok(summary)
}

fn verify_file(
    path: &Path,
    number_in_name: u64,
    is_newest_file: bool,
    summary: &mut ChainSummary,
) -> Result<(), ChainError> {
    let opened = File::open(path).map_err(|error| chain_error(path, 0, ChainErrorKind::Unreadable(error)))?;
    verify_lines(opened, path, number_in_name, is_newest_file, summary)
}

/// Verifies the content of one file, and updates `summary`. The file's name says that it begins with record
/// `number_in_name`. `path` is used only in errors.
pub(crate) fn verify_lines(
    lines: impl Read,
    path: &Path,
    number_in_name: u64,
    is_newest_file: bool,
    summary: &mut ChainSummary,
) -> Result<(), ChainError> {
    let fail = |line, kind| Err(chain_error(path, line, kind));
    let mut lines = files::lines(lines);
    let mut line_number = 0;
    loop {
        line_number += 1;
        let line = match lines.next() {
            Ok(Some(line)) => line,
            Ok(None) => return Ok(()),
            Err(error) => return fail(line_number, ChainErrorKind::Unreadable(error)),
        };
        if !line.is_terminated && is_newest_file {
            summary.unfinished_bytes = line.bytes.len() as u64;
            return Ok(());
        }
        let Some(hash) = line::verify_hash(line.bytes) else {
            return fail(line_number, ChainErrorKind::HashMismatch);
        };
        let links: ChainLinks = match serde_json::from_slice(line.bytes) {
            Ok(links) => links,
            Err(error) => return fail(line_number, ChainErrorKind::InvalidRecord(error)),
        };
        let is_oldest_line = summary.first_number == 0;
        // The first line of a file must both match the file's name and continue the previous file.
        let expected = if line_number == 1 { number_in_name } else { summary.last_number + 1 };
        if links.number != expected || (!is_oldest_line && links.number != summary.last_number + 1) {
            let expected = if is_oldest_line { expected } else { summary.last_number + 1 };
            return fail(line_number, ChainErrorKind::UnexpectedNumber { expected, found: links.number });
        }
        // The predecessor of the oldest line may have been deleted, so that link cannot be checked. Record 1
        // has no predecessor, and must link to `LineHash::NONE`.
        if (!is_oldest_line || links.number == 1) && links.previous_hash != summary.last_hash.to_string() {
            return fail(line_number, ChainErrorKind::BrokenLink);
        }
        if is_oldest_line {
            summary.first_number = links.number;
        }
        summary.last_number = links.number;
        summary.last_hash = hash;
    }
}

/// Checks that a single line matches its own hash, has the `expected` number, and links to `previous_hash` if
/// that is given. Returns the line's hash and number.
pub fn verify_line(
    line: &[u8],
    previous_hash: Option<LineHash>,
    expected: u64,
) -> Result<(LineHash, u64), ChainErrorKind> {
    let hash = line::verify_hash(line).ok_or(ChainErrorKind::HashMismatch)?;
    let links: ChainLinks = serde_json::from_slice(line).map_err(ChainErrorKind::InvalidRecord)?;
    if links.number != expected {
        return Err(ChainErrorKind::UnexpectedNumber { expected, found: links.number });
    }
    if previous_hash.is_some_and(|previous_hash| links.previous_hash != previous_hash.to_string()) {
        return Err(ChainErrorKind::BrokenLink);
    }
    Ok((hash, links.number))
}

fn chain_error(file: &Path, line: u64, kind: ChainErrorKind) -> ChainError {
    ChainError { file: file.to_owned(), line, kind }
}
