//! Checks the journal's chain from its oldest line to its newest. Writes nothing.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::files;
use crate::line::{self, ChainLinks, LineHash};

/// A chain that holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainSummary {
    /// Files read.
    pub file_count: usize,
    /// The number of the oldest line still kept; 0 if there is none.
    pub first_number: u64,
    /// The number of the newest line; 0 if there is none.
    pub last_number: u64,
    /// The hash of the newest line: whoever wrote it down elsewhere can tell whether the end was cut off.
    pub last_hash: LineHash,
    /// Bytes after the last whole line: a line being written, or torn by a crash.
    pub unfinished_bytes: u64,
}

impl ChainSummary {
    /// Of no line at all.
    pub(crate) const EMPTY: Self = Self {
        file_count: 0,
        first_number: 0,
        last_number: 0,
        last_hash: LineHash::NONE,
        unfinished_bytes: 0,
    };
}

/// Where a chain does not hold.
#[derive(Debug)]
pub struct ChainError {
    /// The file.
    pub file: PathBuf,
    /// The line in that file, from 1; 0 for the file as a whole.
    pub line: u64,
    /// The fault.
    pub kind: ChainErrorKind,
}

/// The fault of a line.
#[derive(Debug)]
pub enum ChainErrorKind {
    /// It cannot be read.
    Unreadable(io::Error),
    /// Its bytes do not have the hash it states.
    HashMismatch,
    /// It is no record.
    InvalidRecord(serde_json::Error),
    /// It names another line before it than the one that is there.
    BrokenLink,
    /// Its number does not follow.
    UnexpectedNumber {
        /// The number expected.
        expected: u64,
        /// The number it has.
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

/// Checks every line's hash, number and link, over all files.
pub fn verify(dir: &Path) -> Result<ChainSummary, ChainError> {
    let files = files::list(dir).map_err(|error| broken(dir, 0, ChainErrorKind::Unreadable(error)))?;
    let mut summary = ChainSummary { file_count: files.len(), ..ChainSummary::EMPTY };
    let newest = files.last().map(|(first_n, _)| *first_n);
    for (named_n, path) in &files {
        verify_file(path, *named_n, Some(*named_n) == newest, &mut summary)?;
    }
    Ok(summary)
}

fn verify_file(
    path: &Path,
    named_n: u64,
    newest: bool,
    summary: &mut ChainSummary,
) -> Result<(), ChainError> {
    let opened = File::open(path).map_err(|error| broken(path, 0, ChainErrorKind::Unreadable(error)))?;
    verify_lines(opened, path, named_n, newest, summary)
}

/// The lines of one file, which is called `path` and whose name says that it begins with line `named_n`.
pub(crate) fn verify_lines(
    lines: impl Read,
    path: &Path,
    named_n: u64,
    newest: bool,
    summary: &mut ChainSummary,
) -> Result<(), ChainError> {
    let fail = |line, what| Err(broken(path, line, what));
    let mut lines = files::lines(lines);
    let mut number = 0;
    loop {
        number += 1;
        let line = match lines.next() {
            Ok(Some(line)) => line,
            Ok(None) => return Ok(()),
            Err(error) => return fail(number, ChainErrorKind::Unreadable(error)),
        };
        if !line.is_terminated && newest {
            summary.unfinished_bytes = line.bytes.len() as u64;
            return Ok(());
        }
        let Some(hash) = line::verify_hash(line.bytes) else {
            return fail(number, ChainErrorKind::HashMismatch);
        };
        let links: ChainLinks = match serde_json::from_slice(line.bytes) {
            Ok(links) => links,
            Err(error) => return fail(number, ChainErrorKind::InvalidRecord(error)),
        };
        let oldest = summary.first_number == 0;
        let expected = if number == 1 { named_n } else { summary.last_number + 1 };
        if links.number != expected || !oldest && links.number != summary.last_number + 1 {
            let expected = if oldest { expected } else { summary.last_number + 1 };
            return fail(number, ChainErrorKind::UnexpectedNumber { expected, found: links.number });
        }
        // The oldest line kept may name one that was deleted with its file; only line 1 has none before it.
        if (!oldest || links.number == 1) && links.previous_hash != summary.last_hash.to_string() {
            return fail(number, ChainErrorKind::BrokenLink);
        }
        if oldest {
            summary.first_number = links.number;
        }
        (summary.last_number, summary.last_hash) = (links.number, hash);
    }
}

/// One line by itself: that it carries its own hash, has this number, and names `before` as the hash of the line before it (`None`:
/// whichever that was). Its hash and number.
pub fn verify_line(
    line: &[u8],
    before: Option<LineHash>,
    expected: u64,
) -> Result<(LineHash, u64), ChainErrorKind> {
    let hash = line::verify_hash(line).ok_or(ChainErrorKind::HashMismatch)?;
    let links: ChainLinks = serde_json::from_slice(line).map_err(ChainErrorKind::InvalidRecord)?;
    if links.number != expected {
        return Err(ChainErrorKind::UnexpectedNumber { expected, found: links.number });
    }
    if before.is_some_and(|before| links.previous_hash != before.to_string()) {
        return Err(ChainErrorKind::BrokenLink);
    }
    Ok((hash, links.number))
}

fn broken(file: &Path, line: u64, what: ChainErrorKind) -> ChainError {
    ChainError { file: file.to_owned(), line, kind: what }
}
