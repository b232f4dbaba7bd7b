//! Reads a whole journal in chunks, leaving out routine records such as probe results.
//!
//! Each chunk is limited in size, so that serving it costs the agent little time and memory (SAFE-12).

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::line::{self, JournalLine, UnparsedLine};
use crate::{files, read};

/// A chunk ends once it contains this many bytes of records.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// A chunk also ends once this many bytes have been read for it.
const SCANNED_BYTES_MAX: usize = 8 << 20;

/// One chunk of a journal's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryChunk {
    /// The records that are not routine, oldest first.
    pub entries: Vec<JournalLine>,
    /// The record number at which the next chunk begins.
    #[serde(rename = "next")]
    pub next_record_number: u64,
    /// Whether the journal has no more records at present.
    pub is_last: bool,
}

/// Whether a record of this kind is routine, as most records are. A job record that names a host is not
/// routine, because it belongs to a failover drill on that host.
fn is_routine(kind: &str, names_host: impl FnOnce() -> bool) -> bool {
    matches!(kind, "probe" | "copies" | "witness" | "claimed") || (kind == "job" && !names_host())
}

/// Whether [`read()`] returns this record.
#[must_use]
pub fn is_in_history(line: &JournalLine) -> bool {
    let string_field = |field| line.event.get(field).and_then(Value::as_str);
    !is_routine(string_field("kind").unwrap_or_default(), || string_field("host").is_some())
}

/// Reads the chunk that begins at record `from`, or at the oldest remaining record if `from` has been
/// deleted.
///
/// # Errors
/// The journal cannot be read.
pub fn read(dir: &Path, from: u64) -> io::Result<HistoryChunk> {
    let files = files::list(dir)?;
    let mut chunk = HistoryChunk { next_record_number: from, ..HistoryChunk::default() };
    let mut kept_bytes = 0;
    let mut scanned_bytes = 0;
    let older_file_count = files.partition_point(|(first_number, _)| *first_number <= from).saturating_sub(1);
    for (_, path) in files.iter().skip(older_file_count) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = files::lines(file);
        while let Some(raw) = lines.next()? {
            let Some(number) = line::parse_number(raw.bytes) else { continue };
            if number < chunk.next_record_number || !raw.is_terminated {
                continue;
            }
            scanned_bytes += raw.bytes.len();
            let is_wanted =
                |line: UnparsedLine<'_>| !is_routine(line.kind, || line.fields.contains(r#""host":""#));
            let is_full = kept_bytes >= KEPT_BYTES_MAX || scanned_bytes >= SCANNED_BYTES_MAX;
            // A damaged line may have any number, so verify it before the position jumps to that number.
            if (is_full || number > chunk.next_record_number) && line::verify_hash(raw.bytes).is_none() {
                continue;
            }
            if is_full {
                return Ok(HistoryChunk { next_record_number: number, ..chunk });
            }
            if UnparsedLine::split(raw.bytes).is_none_or(is_wanted) {
                kept_bytes += raw.bytes.len();
                chunk.entries.extend(read::parse_line(raw.bytes));
            }
            chunk.next_record_number = number.saturating_add(1);
        }
    }
    Ok(HistoryChunk { is_last: true, ..chunk })
}
