//! Finds records in the journal, for `why` and for a starting agent. Writes nothing.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use crate::files::{self, lines};
use crate::line::{self, Line, LineHash};

/// The end of a journal that [`tail`] reads: about 500 records.
const TAIL_BYTES: u64 = 256 * 1024;

/// Shows every whole record, oldest first, until `f` breaks. Lines that are none (damaged, being written) are passed over:
/// [`crate::verify()`] speaks about those.
pub fn scan(dir: &Path, mut f: impl FnMut(Line) -> ControlFlow<()>) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        if scan_file(&path, &mut f)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// The records at the end of the journal, from the number `from` on, oldest first. It is quick however large the journal is.
pub fn tail(dir: &Path, from: u64) -> io::Result<Vec<Line>> {
    let (mut found, mut left) = (Vec::new(), TAIL_BYTES);
    for (first, path) in files::list(dir)?.iter().rev() {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        // The rest of a line that is cut here is not a whole record.
        file.seek(SeekFrom::Start(length.saturating_sub(left)))?;
        let (mut lines, mut own) = (lines(file), Vec::new());
        while let Some(raw) = lines.next()? {
            own.extend(line::number(raw.bytes).filter(|n| *n >= from).and_then(|_| parse(raw.bytes)));
        }
        found.splice(0..0, own);
        left = left.saturating_sub(length);
        if left == 0 || *first <= from {
            break;
        }
    }
    Ok(found)
}

/// The numbers of the oldest and the newest record, if there are any.
pub fn numbers(dir: &Path) -> io::Result<Option<RangeInclusive<u64>>> {
    let files = files::list(dir)?;
    let Some((oldest, _)) = files.first() else { return Ok(None) };
    for (_, path) in files.iter().rev() {
        let mut lines = lines(File::open(path)?);
        let mut newest = None;
        while let Some(raw) = lines.next()? {
            if line::check(raw.bytes).is_some() {
                newest = line::number(raw.bytes).or(newest);
            }
        }
        if let Some(newest) = newest {
            return Ok(Some(*oldest..=newest));
        }
    }
    Ok(None)
}

/// Shows the whole records with these numbers, oldest first. The others are passed over unread, however many there are.
pub fn scan_numbers(dir: &Path, numbers: &RangeInclusive<u64>, mut f: impl FnMut(Line)) -> io::Result<()> {
    let files = files::list(dir)?;
    for (at, (first, path)) in files.iter().enumerate() {
        let next = files.get(at + 1).map_or(u64::MAX, |(next, _)| *next);
        if next <= *numbers.start() || first > numbers.end() {
            continue;
        }
        let mut lines = lines(File::open(path)?);
        while let Some(raw) = lines.next()? {
            if line::number(raw.bytes).is_some_and(|n| numbers.contains(&n))
                && let Some(line) = parse(raw.bytes)
            {
                f(line);
            }
        }
    }
    Ok(())
}

/// The same with each record's bytes as they lie on the disk, without the newline, and its hash.
pub fn scan_raw(dir: &Path, mut f: impl FnMut(&[u8], LineHash, Line) -> ControlFlow<()>) -> io::Result<()> {
    for (_, path) in files::list(dir)? {
        let mut lines = lines(File::open(&path)?);
        while let Some(raw) = lines.next()? {
            if let Some(hash) = line::check(raw.bytes)
                && let Ok(line) = serde_json::from_slice(raw.bytes)
                && f(raw.bytes, hash, line).is_break()
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The same for one file of a journal; whether `f` broke.
pub fn scan_file(path: &Path, mut f: impl FnMut(Line) -> ControlFlow<()>) -> io::Result<ControlFlow<()>> {
    let mut lines = lines(File::open(path)?);
    while let Some(raw) = lines.next()? {
        if let Some(line) = parse(raw.bytes)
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
    mut wanted: impl FnMut(&Line) -> bool,
) -> io::Result<Option<Line>> {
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
                && let Some(line) = parse(raw.bytes)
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

pub(crate) fn parse(bytes: &[u8]) -> Option<Line> {
    line::check(bytes)?;
    serde_json::from_slice(bytes).ok()
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    needle.is_empty() || bytes.windows(needle.len()).any(|window| window == needle)
}
