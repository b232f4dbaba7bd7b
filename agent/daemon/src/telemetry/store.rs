//! The files of the spool, which is the disk queue of telemetry events.
//!
//! Events are stored in files called *segments*, one per line, as `CHECKSUM NUMBER JSON`. A segment is named
//! after the event number at which it starts. The file `position` records the oldest event that the MQTT
//! broker has not acknowledged. [`super::spool_index`] decides what is written and deleted.
//!
//! Nothing is synced to disk. The data survives a crash of the agent, but a power failure may lose the last
//! few seconds. The journal (the audit log) has the same events and is synced, so a second sync for each
//! event is not worth its cost. An incomplete last line is removed when the spool is opened. A damaged line
//! is skipped, and reported to the broker as a *gap*.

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
use super::spool_index::{EventGap, Segment, SpoolPosition, extend_gap};
use crate::files::with_path;

/// The length of a line's checksum, which is a prefix of the hexadecimal SHA-256 of the rest of the line.
const CHECKSUM_DIGITS: usize = 8;
/// The maximum number of decimal digits in a `u64`.
const MAX_NUMBER_DIGITS: usize = 20;
/// The maximum length of a line: the checksum, the number, the event and two spaces.
const MAX_LINE_BYTES: usize = CHECKSUM_DIGITS + MAX_NUMBER_DIGITS + messages::MAX_MESSAGE_BYTES + 2;
/// The size of the read buffer, which is enough for most events.
const READ_BUFFER_BYTES: usize = 8 * 1024;
const POSITION_FILE: &str = "position";

/// The contents of the spool at the time when it was opened.
pub(super) struct SpoolContents {
    /// The segments, oldest first.
    pub(super) segments: Vec<Segment>,
    /// The number that follows the last event, or 0 if there are no segments.
    pub(super) next_number: u64,
    pub(super) position: Option<SpoolPosition>,
    /// The number of bytes that were removed after the last valid line.
    pub(super) torn_bytes: u64,
}

/// The result of looking for an event in a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SpoolRead {
    /// An event was found, after skipping `damaged_lines` lines directly before it.
    Event { number: u64, payload: Vec<u8>, damaged_lines: u64 },
    /// The end of the segment was reached, after skipping `damaged_lines` lines.
    End { damaged_lines: u64 },
}

/// The disk operations of the spool. Tests replace them to inject faults.
pub(super) trait SpoolStorage: Send + 'static {
    fn open(&mut self) -> io::Result<SpoolContents>;
    fn create_segment(&mut self, segment: u64) -> io::Result<()>;
    fn write(&mut self, segment: u64, offset: u64, line: &[u8]) -> io::Result<()>;
    fn remove_segment(&mut self, segment: u64) -> io::Result<()>;
    /// Reads the first event in `segment` whose number is at least `min_number`.
    fn read(&mut self, segment: u64, min_number: u64) -> io::Result<SpoolRead>;
    fn save_position(&mut self, position: &SpoolPosition) -> io::Result<()>;
}

/// Returns the gap that results from dropping the events of `segment` with numbers in `start..end`.
pub(super) fn segment_gap(
    store: &mut impl SpoolStorage,
    segment: u64,
    start: u64,
    end: u64,
) -> Option<EventGap> {
    let mut gap: Option<EventGap> = None;
    let mut next_number = start;
    while next_number < end {
        match store.read(segment, next_number) {
            Ok(SpoolRead::Event { number, payload, .. }) if number < end => {
                extend_gap(&mut gap, messages::gap_if_dropped(number, &payload));
                next_number = number + 1;
            }
            Ok(SpoolRead::Event { .. } | SpoolRead::End { .. }) => break,
            Err(error) => {
                tracing::warn!(%error, "old events for central monitoring are being deleted to make room for new ones. They cannot be read, so the gap event may not have their ids");
                extend_gap(&mut gap, EventGap::without_ids(end.saturating_sub(1), end - next_number));
                break;
            }
        }
    }
    gap
}

pub(super) fn encode_line(number: u64, payload: &[u8]) -> Vec<u8> {
    let number = number.to_string();
    let mut line = format!("{} {number} ", checksum(number.as_bytes(), payload)).into_bytes();
    line.extend_from_slice(payload);
    line.push(b'\n');
    line
}

fn checksum(number: &[u8], payload: &[u8]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(number);
    context.update(b" ");
    context.update(payload);
    let mut digits = hex::encode(context.finish());
    digits.truncate(CHECKSUM_DIGITS);
    digits
}

/// Parses a line without its newline into the event's number and payload. Returns `None` if the line is
/// damaged.
fn parse_line(line: &[u8]) -> Option<(u64, &[u8])> {
    let (stored_checksum, rest) = line.split_at_checked(CHECKSUM_DIGITS)?;
    let rest = rest.strip_prefix(b" ")?;
    let space = rest.iter().position(|byte| *byte == b' ')?;
    let (number, payload) = rest.split_at_checked(space)?;
    let payload = payload.strip_prefix(b" ")?;
    if checksum(number, payload).as_bytes() != stored_checksum {
        return None;
    }
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, payload))
}

/// Stores the spool in a directory.
pub(super) struct SpoolDisk {
    dir: PathBuf,
    /// The newest segment, which is open for writing.
    write_target: Option<(u64, File)>,
    /// Where the last read ended, so that consecutive reads do not have to scan the segment again.
    read_cursor: Option<ReadCursor>,
}

struct ReadCursor {
    segment: u64,
    file: File,
    /// The number that follows the last event that was read.
    next_number: u64,
    /// The offset at which the next line starts.
    offset: u64,
}

impl SpoolDisk {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), write_target: None, read_cursor: None }
    }

    fn segment_path(&self, segment: u64) -> PathBuf {
        self.dir.join(format!("{segment:020}.spool"))
    }
}

impl SpoolStorage for SpoolDisk {
    fn open(&mut self) -> io::Result<SpoolContents> {
        self.write_target = None;
        self.read_cursor = None;
        // Only root may read the events of this host.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).map_err(with_path(&self.dir))?;
        let position = SPOOL.read_if_intact(&self.dir.join(POSITION_FILE))?;

        let mut segments = Vec::new();
        let mut next_number = 0;
        let mut torn_bytes = 0;
        let segment_files = list_numbered(&self.dir, "", ".spool").map_err(with_path(&self.dir))?;
        let newest = segment_files.last().map(|(segment, _)| *segment);
        for (segment, path) in segment_files {
            let file = OpenOptions::new().read(true).write(true).open(&path).map_err(with_path(&path))?;
            let mut bytes = file.metadata().map_err(with_path(&path))?.len();
            if Some(segment) == newest {
                let (last_number, valid_bytes) = find_last_valid_line(&file).map_err(with_path(&path))?;
                if bytes > valid_bytes {
                    torn_bytes = bytes - valid_bytes;
                    file.set_len(valid_bytes).map_err(with_path(&path))?;
                    bytes = valid_bytes;
                }
                next_number = last_number.map_or(segment, |number| number + 1);
                self.write_target = Some((segment, file));
            }
            segments.push(Segment { start: segment, bytes });
        }
        Ok(SpoolContents { segments, next_number, position, torn_bytes })
    }

    fn create_segment(&mut self, segment: u64) -> io::Result<()> {
        let path = self.segment_path(segment);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&path).map_err(with_path(&path))?;
        self.write_target = Some((segment, file));
        Ok(())
    }

    fn write(&mut self, segment: u64, offset: u64, line: &[u8]) -> io::Result<()> {
        let path = self.segment_path(segment);
        let write_target = self.write_target.as_ref().filter(|(number, _)| *number == segment);
        let not_open = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "events cannot be written, because the agent has not opened this file",
            )
        };
        let (_, file) = write_target.ok_or_else(not_open).map_err(with_path(&path))?;
        // The caller retries at the same offset, which overwrites the remains of a failed write.
        file.write_all_at(line, offset).map_err(with_path(&path))
    }

    fn remove_segment(&mut self, segment: u64) -> io::Result<()> {
        self.write_target.take_if(|(number, _)| *number == segment);
        self.read_cursor.take_if(|cursor| cursor.segment == segment);
        let path = self.segment_path(segment);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    fn read(&mut self, segment: u64, min_number: u64) -> io::Result<SpoolRead> {
        let path = self.segment_path(segment);
        let cursor = self
            .read_cursor
            .take()
            .filter(|cursor| cursor.segment == segment && cursor.next_number == min_number);
        let (file, offset) = match cursor {
            Some(cursor) => (cursor.file, cursor.offset),
            None => (File::open(&path).map_err(with_path(&path))?, 0),
        };

        let mut damaged_lines = 0;
        let mut lines = line_reader(&file, offset).map_err(with_path(&path))?;
        while let Some(line) = lines.next().map_err(with_path(&path))? {
            let event = if line.is_terminated { parse_line(line.bytes) } else { None };
            match event {
                Some((number, _)) if number < min_number => damaged_lines = 0,
                Some((number, payload)) => {
                    let payload = payload.to_vec();
                    let offset = offset + line.end_offset;
                    self.read_cursor = Some(ReadCursor { segment, file, next_number: number + 1, offset });
                    return Ok(SpoolRead::Event { number, payload, damaged_lines });
                }
                None if line.is_terminated || line.bytes.len() > MAX_LINE_BYTES => damaged_lines += 1,
                // The last line is incomplete.
                None => break,
            }
        }
        Ok(SpoolRead::End { damaged_lines })
    }

    fn save_position(&mut self, position: &SpoolPosition) -> io::Result<()> {
        let path = self.dir.join(POSITION_FILE);
        file::replace(&path, &SPOOL.encode(position)?, FileAccess::Private, Durability::ProcessCrash)
            .map_err(with_path(&path))
    }
}

/// Returns the event number in the last valid line, if there is one, and the offset at which that line ends.
fn find_last_valid_line(file: &File) -> io::Result<(Option<u64>, u64)> {
    let mut last_number = None;
    let mut valid_bytes = 0;
    let mut lines = line_reader(file, 0)?;
    while let Some(line) = lines.next()? {
        if line.is_terminated
            && let Some((number, _)) = parse_line(line.bytes)
        {
            last_number = Some(number);
            valid_bytes = line.end_offset;
        }
    }
    Ok((last_number, valid_bytes))
}

/// Returns a reader for the lines from `offset` onwards. A reader must not be kept between events, because
/// the bytes that it has buffered beyond the last valid line may be overwritten.
fn line_reader(mut file: &File, offset: u64) -> io::Result<LineReader<&File>> {
    file.seek(SeekFrom::Start(offset))?;
    Ok(LineReader::new(BufReader::with_capacity(READ_BUFFER_BYTES, file), MAX_LINE_BYTES))
}
