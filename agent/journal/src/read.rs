//! Finds records in the journal, for `why` and for a starting agent. Writes nothing.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::files::{self, lines};
use crate::incident::selection::JournalExcerpt;
use crate::line::{self, JournalLine, LineHash, UnparsedLine};

/// The end of a journal that [`read_tail`] reads: about 500 records.
const TAIL_BYTES: u64 = 256 * 1024;

/// Shows every whole record, oldest first, until `f` breaks. Lines that are none (damaged, being written) are passed over:
/// [`crate::verify()`] speaks about those.
pub fn scan(dir: &Path, mut f: impl FnMut(JournalLine) -> ControlFlow<()>) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        if let Some(file) = files::open(&path)?
            && scan_open(file, &mut f)?.is_break()
        {
            break;
        }
    }
    Ok(())
}

/// The records at the end of the journal, from the number `from` on, oldest first. It is quick however large the journal is.
pub fn read_tail(dir: &Path, from: u64) -> io::Result<Vec<JournalLine>> {
    let (mut found, mut left) = (Vec::new(), TAIL_BYTES);
    for (first, path) in files::list(dir)?.iter().rev() {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        // The rest of a line that is cut here is not a whole record.
        file.seek(SeekFrom::Start(length.saturating_sub(left)))?;
        let (mut lines, mut own) = (lines(file), Vec::new());
        while let Some(raw) = lines.next()? {
            own.extend(
                line::parse_number(raw.bytes).filter(|n| *n >= from).and_then(|_| parse_line(raw.bytes)),
            );
        }
        found.splice(0..0, own);
        left = left.saturating_sub(length);
        if left == 0 || *first <= from {
            break;
        }
    }
    Ok(found)
}

/// The last `count` records before the number `before`, or the newest ones. Damaged lines count, but are left out. No other line is parsed.
pub fn read_page(dir: &Path, before: Option<u64>, count: usize) -> io::Result<JournalExcerpt> {
    let files = files::list(dir)?;
    let before = before.unwrap_or(u64::MAX);
    let (mut entries, mut left) = (Vec::new(), count);
    for (_, path) in files.iter().rev().filter(|(first, _)| *first < before) {
        if left == 0 {
            break;
        }
        let Some(mut file) = files::open(path)? else { continue };
        let (bytes, found) = last_lines(&file, before, left)?;
        if found == 0 {
            continue;
        }
        file.seek(SeekFrom::Start(bytes.start))?;
        let (mut lines, mut own) = (lines(file.take(bytes.end - bytes.start)), Vec::new());
        while let Some(raw) = lines.next()? {
            own.extend(parse_line(raw.bytes).filter(|line| line.number < before));
        }
        entries.splice(0..0, own);
        left -= found;
    }
    let older =
        entries.first().zip(files.first()).map(|(line, (oldest, _))| line.number.saturating_sub(*oldest));
    Ok(JournalExcerpt { entries, omitted_count: older.unwrap_or(0) })
}

/// Where the last `count` lines of a file with a number below `before` lie, and how many they are.
fn last_lines(file: &File, before: u64, count: usize) -> io::Result<(Range<u64>, usize)> {
    let (mut lines, mut starts, mut at, mut end) = (lines(file), VecDeque::new(), 0, 0);
    while let Some(raw) = lines.next()? {
        match line::parse_number(raw.bytes) {
            Some(n) if n < before && (raw.is_terminated || line::verify_hash(raw.bytes).is_some()) => {
                if starts.len() == count {
                    starts.pop_front();
                }
                starts.push_back(at);
                end = raw.end_offset;
            }
            // A damaged line may have any number.
            Some(n) if n >= before && line::verify_hash(raw.bytes).is_some() => break,
            Some(_) | None => {}
        }
        at = raw.end_offset;
    }
    Ok((starts.front().copied().unwrap_or(0)..end, starts.len()))
}

/// Shows the whole records of one kind, oldest first. No other line is parsed.
pub fn scan_kind(dir: &Path, kind: &str, mut f: impl FnMut(JournalLine)) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        let Some(file) = files::open(&path)? else { continue };
        let mut lines = lines(file);
        while let Some(raw) = lines.next()? {
            if UnparsedLine::split(raw.bytes).is_some_and(|line| line.kind == kind)
                && let Some(line) = parse_line(raw.bytes)
            {
                f(line);
            }
        }
    }
    Ok(())
}

/// Shows the whole records from the number `from` on, until `f` breaks: the bytes of each as they lie on the disk without the newline, its
/// hash, and its number.
pub fn scan_raw(
    dir: &Path,
    from: u64,
    mut f: impl FnMut(&[u8], LineHash, u64) -> ControlFlow<()>,
) -> io::Result<()> {
    let files = files::list(dir)?;
    let older = files.partition_point(|(first, _)| *first <= from).saturating_sub(1);
    for (_, path) in files.iter().skip(older) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = lines(file);
        while let Some(raw) = lines.next()? {
            if let Some(n) = line::parse_number(raw.bytes).filter(|n| *n >= from)
                && let Some(hash) = line::verify_hash(raw.bytes)
                && f(raw.bytes, hash, n).is_break()
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Shows every whole record of one file of a journal, and returns whether `f` broke.
pub fn scan_file(
    path: &Path,
    mut f: impl FnMut(JournalLine) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    scan_open(File::open(path)?, &mut f)
}

fn scan_open(file: File, f: &mut impl FnMut(JournalLine) -> ControlFlow<()>) -> io::Result<ControlFlow<()>> {
    let mut lines = lines(file);
    while let Some(raw) = lines.next()? {
        if let Some(line) = parse_line(raw.bytes)
            && f(line).is_break()
        {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// The newest record that `wanted` accepts. `needle` is text that such a line must contain: lines without it are not parsed,
/// so a starting agent reads 256 MiB in well under a second.
pub fn last_matching(
    dir: &Path,
    needle: &str,
    mut wanted: impl FnMut(&JournalLine) -> bool,
) -> io::Result<Option<JournalLine>> {
    let files = match files::list(dir) {
        Ok(files) => files,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    for (_, path) in files.iter().rev() {
        let mut lines = lines(File::open(path)?);
        let mut last = None;
        while let Some(raw) = lines.next()? {
            if contains(raw.bytes, needle.as_bytes())
                && let Some(line) = parse_line(raw.bytes)
                && wanted(&line)
            {
                last = Some(line);
            }
        }
        if last.is_some() {
            return Ok(last);
        }
    }
    Ok(None)
}

pub(crate) fn parse_line(bytes: &[u8]) -> Option<JournalLine> {
    line::verify_hash(bytes)?;
    serde_json::from_slice(bytes).ok()
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    needle.is_empty() || bytes.windows(needle.len()).any(|window| window == needle)
}
