//! The spool on the disk: segments of lines, each `CHECK NUMBER JSON`, and the place up to which the broker has acknowledged. It
//! does what the ledger says and decides nothing.
//!
//! **Nothing here is synced.** What a process wrote outlives its end; a loss of power may cost the last seconds, which the
//! journal has, and which is a smaller evil than a second sync a record. A line that a crash tore is cut off, one that was damaged
//! is passed over and told as a gap.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use palisade_client::format_versions::SPOOL;
use palisade_journal::files::{LineReader, list_numbered};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use ring::digest;

use super::messages;
use super::spool_index::{EventGap, SpoolPosition, extend_gap};
use crate::files::with_path;

/// Digits of the check before each line: of the SHA-256 over what follows it.
const CHECK_DIGITS: usize = 8;
/// The longest line: the check, the number, the event, and two spaces.
const LINE_BYTES_MAX: usize = CHECK_DIGITS + 20 + messages::EVENT_BYTES_MAX + 2;
/// The size of one read: most events fit, and a longer one takes several reads.
const READ_BYTES: usize = 8 * 1024;
const POSITION: &str = "position";

/// The content of the spool when it was opened.
pub(super) struct SpoolContents {
    /// First number and bytes of each segment, oldest first.
    pub(super) segments: Vec<(u64, u64)>,
    /// The number after the last event.
    pub(super) next_number: u64,
    pub(super) position: Option<SpoolPosition>,
    /// Bytes of a torn end that were cut off.
    pub(super) torn_bytes: u64,
}

/// The content at the place where the next event was expected.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SpoolRead {
    /// An event, and whether lines before it were damaged.
    Event { number: u64, payload: Vec<u8>, damaged_lines: u64 },
    /// The segment holds none, but for damaged lines.
    End { damaged_lines: u64 },
}

/// The disk operations of the spool. Tests replace them to inject faults.
pub(super) trait SpoolStorage: Send + 'static {
    fn open(&mut self) -> io::Result<SpoolContents>;
    fn create_segment(&mut self, segment: u64) -> io::Result<()>;
    fn write(&mut self, segment: u64, at: u64, line: &[u8]) -> io::Result<()>;
    fn remove_segment(&mut self, segment: u64) -> io::Result<()>;
    fn read(&mut self, segment: u64, from: u64) -> io::Result<SpoolRead>;
    fn save_position(&mut self, position: &SpoolPosition) -> io::Result<()>;
}

/// The gap that a lost segment leaves, from this number on.
pub(super) fn segment_gap(
    store: &mut impl SpoolStorage,
    segment: u64,
    from: u64,
    end: u64,
) -> Option<EventGap> {
    let mut gap: Option<EventGap> = None;
    let mut at = from;
    while at < end {
        match store.read(segment, at) {
            Ok(SpoolRead::Event { number, payload, .. }) if number < end => {
                extend_gap(&mut gap, messages::gap_if_dropped(number, &payload));
                at = number + 1;
            }
            Ok(SpoolRead::Event { .. } | SpoolRead::End { .. }) => break,
            Err(error) => {
                tracing::warn!(%error, "old events for central monitoring are deleted to make room for new events. The old events cannot be read, so the report of the deleted events may lack their ids");
                extend_gap(
                    &mut gap,
                    EventGap {
                        last_number: end.saturating_sub(1),
                        lost_count: end - at,
                        first_id: None,
                        last_id: None,
                    },
                );
                break;
            }
        }
    }
    gap
}

/// One event as a line.
pub(super) fn encode_line(number: u64, payload: &[u8]) -> Vec<u8> {
    let number = number.to_string();
    let mut line = format!("{} {number} ", check(number.as_bytes(), payload)).into_bytes();
    line.extend_from_slice(payload);
    line.push(b'\n');
    line
}

fn check(number: &[u8], payload: &[u8]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    [number, b" ", payload].iter().for_each(|part| context.update(part));
    let mut digits = hex::encode(context.finish());
    digits.truncate(CHECK_DIGITS);
    digits
}

/// The number and the event of a line without its newline, if it is whole.
fn parse(line: &[u8]) -> Option<(u64, &[u8])> {
    let (stated, rest) = line.split_at_checked(CHECK_DIGITS)?;
    let rest = rest.strip_prefix(b" ")?;
    let space = rest.iter().position(|byte| *byte == b' ')?;
    let (number, payload) = rest.split_at_checked(space)?;
    let payload = payload.strip_prefix(b" ")?;
    if check(number, payload).as_bytes() != stated {
        return None;
    }
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, payload))
}

/// The disk itself.
pub(super) struct SpoolDisk {
    dir: PathBuf,
    written: Option<(u64, File)>,
    /// The segment that is read, and where the event after the last one read begins.
    reading: Option<(u64, File, u64, u64)>,
}

impl SpoolDisk {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), written: None, reading: None }
    }

    fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("{segment:020}.spool"))
    }
}

impl SpoolStorage for SpoolDisk {
    fn open(&mut self) -> io::Result<SpoolContents> {
        (self.written, self.reading) = (None, None);
        // Only root may read the events of this host.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).map_err(with_path(&self.dir))?;
        let position = SPOOL.read_if_intact(&self.dir.join(POSITION))?;
        let (mut segments, mut end, mut torn) = (Vec::new(), 0, 0);
        let found = list_numbered(&self.dir, "", ".spool").map_err(with_path(&self.dir))?;
        let newest = found.last().map(|(segment, _)| *segment);
        for (segment, path) in found {
            let file = OpenOptions::new().read(true).write(true).open(&path).map_err(with_path(&path))?;
            let mut bytes = file.metadata().map_err(with_path(&path))?.len();
            if Some(segment) == newest {
                let (last, whole) = end_of(&file).map_err(with_path(&path))?;
                if bytes > whole {
                    torn = bytes - whole;
                    file.set_len(whole).map_err(with_path(&path))?;
                    bytes = whole;
                }
                end = last.map_or(segment, |last| last + 1);
                self.written = Some((segment, file));
            }
            segments.push((segment, bytes));
        }
        Ok(SpoolContents { segments, next_number: end, position, torn_bytes: torn })
    }

    fn create_segment(&mut self, segment: u64) -> io::Result<()> {
        let path = self.path(segment);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&path).map_err(with_path(&path))?;
        self.written = Some((segment, file));
        Ok(())
    }

    fn write(&mut self, segment: u64, offset: u64, line: &[u8]) -> io::Result<()> {
        let path = self.path(segment);
        let written = self.written.as_ref().filter(|(number, _)| *number == segment);
        let gone = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "events cannot be written, because the agent has not opened this file",
            )
        };
        let (_, file) = written.ok_or_else(gone).map_err(with_path(&path))?;
        // Always at the same place until it succeeds: what a failed write left is written over.
        file.write_all_at(line, offset).map_err(with_path(&path))
    }

    fn remove_segment(&mut self, segment: u64) -> io::Result<()> {
        self.written.take_if(|(number, _)| *number == segment);
        self.reading.take_if(|(number, ..)| *number == segment);
        let path = self.path(segment);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    fn read(&mut self, segment: u64, from: u64) -> io::Result<SpoolRead> {
        let path = self.path(segment);
        let continued =
            self.reading.take().filter(|(number, _, next, _)| (*number, *next) == (segment, from));
        let (file, offset) = match continued {
            Some((_, file, _, offset)) => (file, offset),
            None => (File::open(&path).map_err(with_path(&path))?, 0),
        };
        let mut damaged = 0;
        let mut lines = lines(&file, offset).map_err(with_path(&path))?;
        while let Some(line) = lines.next().map_err(with_path(&path))? {
            match parse(line.bytes).filter(|_| line.is_terminated) {
                Some((number, _)) if number < from => damaged = 0,
                Some((number, payload)) => {
                    let (payload, end_at) = (payload.to_vec(), offset + line.end_offset);
                    self.reading = Some((segment, file, number + 1, end_at));
                    return Ok(SpoolRead::Event { number, payload, damaged_lines: damaged });
                }
                None if line.is_terminated || line.bytes.len() > LINE_BYTES_MAX => damaged += 1,
                // Torn, or being written.
                None => break,
            }
        }
        Ok(SpoolRead::End { damaged_lines: damaged })
    }

    fn save_position(&mut self, position: &SpoolPosition) -> io::Result<()> {
        let path = self.dir.join(POSITION);
        file::replace(&path, &SPOOL.encode(position)?, FileAccess::Private, Durability::ProcessCrash)
            .map_err(with_path(&path))
    }
}

/// The number of the last whole line, and where it ends.
fn end_of(file: &File) -> io::Result<(Option<u64>, u64)> {
    let (mut last, mut whole) = (None, 0);
    let mut lines = lines(file, 0)?;
    while let Some(line) = lines.next()? {
        if line.is_terminated
            && let Some((number, _)) = parse(line.bytes)
        {
            (last, whole) = (Some(number), line.end_offset);
        }
    }
    Ok((last, whole))
}

/// The lines from there on. Read anew for each event: what lies behind the last whole line may be written over.
fn lines(mut file: &File, offset: u64) -> io::Result<LineReader<&File>> {
    file.seek(SeekFrom::Start(offset))?;
    Ok(LineReader::new(BufReader::with_capacity(READ_BYTES, file), LINE_BYTES_MAX))
}
