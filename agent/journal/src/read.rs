//! Finds records in a journal, for `palisade why` and for an agent that is starting.
//!
//! A journal can be large, so most functions here select lines by comparing bytes, and parse only those that
//! they return. Lines that are damaged or still being written are skipped. [`crate::verify()`] is the
//! function that reports them.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::files::{self, lines};
use crate::incident::selection::JournalExcerpt;
use crate::line::{self, JournalLine, LineHash, UnparsedLine};

/// How much of the journal's end [`read_tail`] reads. This is about 500 records.
const TAIL_BYTES: u64 = 256 * 1024;

/// Calls `visit` for every intact record, oldest first, until `visit` returns `Break`.
pub fn scan(dir: &Path, mut visit: impl FnMut(JournalLine) -> ControlFlow<()>) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        if let Some(file) = files::open(&path)?
            && scan_open_file(file, &mut visit)?.is_break()
        {
            break;
        }
    }
    Ok(())
}

/// Returns the records from number `from` on, oldest first. Only the end of the journal is searched, so this
/// is fast for a journal of any size.
pub fn read_tail(dir: &Path, from: u64) -> io::Result<Vec<JournalLine>> {
    let mut records = Vec::new();
    let mut bytes_left = TAIL_BYTES;
    for (first_number, path) in files::list(dir)?.iter().rev() {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        // This may land in the middle of a line, whose remainder is then skipped like a damaged line.
        file.seek(SeekFrom::Start(length.saturating_sub(bytes_left)))?;

        let mut lines = lines(file);
        let mut file_records = Vec::new();
        while let Some(raw) = lines.next()? {
            if line::parse_number(raw.bytes).is_some_and(|number| number >= from) {
                file_records.extend(parse_line(raw.bytes));
            }
        }
        records.splice(0..0, file_records);

        bytes_left = bytes_left.saturating_sub(length);
        if bytes_left == 0 || *first_number <= from {
            break;
        }
    }
    Ok(records)
}

/// Returns the last `count` records before number `before`, or the newest ones if `before` is `None`. A
/// damaged line counts towards `count`, but is not returned.
pub fn read_page(dir: &Path, before: Option<u64>, count: usize) -> io::Result<JournalExcerpt> {
    let files = files::list(dir)?;
    let before = before.unwrap_or(u64::MAX);
    let mut entries = Vec::new();
    let mut remaining = count;
    for (_, path) in files.iter().rev().filter(|(first_number, _)| *first_number < before) {
        if remaining == 0 {
            break;
        }
        let Some(mut file) = files::open(path)? else { continue };
        let (byte_range, line_count) = find_last_lines(&file, before, remaining)?;
        if line_count == 0 {
            continue;
        }

        file.seek(SeekFrom::Start(byte_range.start))?;
        let mut lines = lines(file.take(byte_range.end - byte_range.start));
        let mut file_entries = Vec::new();
        while let Some(raw) = lines.next()? {
            file_entries.extend(parse_line(raw.bytes).filter(|line| line.number < before));
        }
        entries.splice(0..0, file_entries);
        remaining -= line_count;
    }

    let omitted_count = match (entries.first(), files.first()) {
        (Some(first_entry), Some((oldest_number, _))) => first_entry.number.saturating_sub(*oldest_number),
        _ => 0,
    };
    Ok(JournalExcerpt { entries, omitted_count })
}

/// Finds the last `count` lines of `file` whose number is below `before`. Returns their byte range, and how
/// many there are.
fn find_last_lines(file: &File, before: u64, count: usize) -> io::Result<(Range<u64>, usize)> {
    let mut lines = lines(file);
    let mut line_starts = VecDeque::new();
    let mut offset = 0;
    let mut end = 0;
    while let Some(raw) = lines.next()? {
        match line::parse_number(raw.bytes) {
            Some(number)
                if number < before && (raw.is_terminated || line::verify_hash(raw.bytes).is_some()) =>
            {
                if line_starts.len() == count {
                    line_starts.pop_front();
                }
                line_starts.push_back(offset);
                end = raw.end_offset;
            }
            // Only an intact line ends the search, because a damaged one may have any number.
            Some(number) if number >= before && line::verify_hash(raw.bytes).is_some() => break,
            Some(_) | None => {}
        }
        offset = raw.end_offset;
    }
    Ok((line_starts.front().copied().unwrap_or(0)..end, line_starts.len()))
}

/// Calls `visit` for every intact record of one kind, oldest first.
pub fn scan_kind(dir: &Path, kind: &str, mut visit: impl FnMut(JournalLine)) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        let Some(file) = files::open(&path)? else { continue };
        let mut lines = lines(file);
        while let Some(raw) = lines.next()? {
            if UnparsedLine::split(raw.bytes).is_some_and(|line| line.kind == kind)
                && let Some(line) = parse_line(raw.bytes)
            {
                visit(line);
            }
        }
    }
    Ok(())
}

/// Calls `visit` for every intact record from number `from` on, until `visit` returns `Break`. The arguments
/// are the line exactly as it is stored (without the newline), its hash and its number.
pub fn scan_raw(
    dir: &Path,
    from: u64,
    mut visit: impl FnMut(&[u8], LineHash, u64) -> ControlFlow<()>,
) -> io::Result<()> {
    let files = files::list(dir)?;
    let older_file_count = files.partition_point(|(first_number, _)| *first_number <= from).saturating_sub(1);
    for (_, path) in files.iter().skip(older_file_count) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = lines(file);
        while let Some(raw) = lines.next()? {
            if let Some(number) = line::parse_number(raw.bytes).filter(|number| *number >= from)
                && let Some(hash) = line::verify_hash(raw.bytes)
                && visit(raw.bytes, hash, number).is_break()
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Calls `visit` for every intact record of one journal file, and returns whether `visit` stopped the scan.
pub fn scan_file(
    path: &Path,
    mut visit: impl FnMut(JournalLine) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    scan_open_file(File::open(path)?, &mut visit)
}

fn scan_open_file(
    file: File,
    visit: &mut impl FnMut(JournalLine) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let mut lines = lines(file);
    while let Some(raw) = lines.next()? {
        if let Some(line) = parse_line(raw.bytes)
            && visit(line).is_break()
        {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Returns the newest record that `is_wanted` accepts. Only lines that contain `needle` are parsed, which
/// lets a starting agent search 256 MiB in well under a second.
pub fn last_matching(
    dir: &Path,
    needle: &str,
    mut is_wanted: impl FnMut(&JournalLine) -> bool,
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
                && is_wanted(&line)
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

/// Returns `None` if the line does not match its hash, or is not a valid record.
pub(crate) fn parse_line(bytes: &[u8]) -> Option<JournalLine> {
    line::verify_hash(bytes)?;
    serde_json::from_slice(bytes).ok()
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    needle.is_empty() || bytes.windows(needle.len()).any(|window| window == needle)
}
