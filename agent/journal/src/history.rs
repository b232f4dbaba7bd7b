//! Reads a whole journal part by part, without its routine records. Each part takes the agent little time and memory (SAFE-12).

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::line::{self, JournalLine, UnparsedLine};
use crate::{files, read};

/// A part ends after so many bytes of records, or after so many bytes were passed over.
const KEPT_MAX: usize = 256 << 10;
const PASSED_MAX: usize = 8 << 20;

/// A part of a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryChunk {
    /// The records that are not routine, oldest first.
    pub entries: Vec<JournalLine>,
    /// The number with which the next part begins.
    #[serde(rename = "next")]
    pub next_record_number: u64,
    /// Whether the journal has no more records at present.
    pub is_last: bool,
}

/// Most records of a full journal are routine. A record of a job that names a host belongs to a drill.
fn is_routine(kind: &str, names_host: impl FnOnce() -> bool) -> bool {
    matches!(kind, "probe" | "copies" | "witness" | "claimed") || (kind == "job" && !names_host())
}

/// Whether [`read()`] returns this record.
#[must_use]
pub fn is_in_history(line: &JournalLine) -> bool {
    let text = |field| line.event.get(field).and_then(Value::as_str);
    !is_routine(text("kind").unwrap_or_default(), || text("host").is_some())
}

/// The part that begins with the record `from`, or with the oldest one.
///
/// # Errors
/// The journal cannot be read.
pub fn read(dir: &Path, from: u64) -> io::Result<HistoryChunk> {
    let (files, mut part, mut kept, mut passed) =
        (files::list(dir)?, HistoryChunk { next_record_number: from, ..HistoryChunk::default() }, 0, 0);
    let older = files.partition_point(|(first, _)| *first <= from).saturating_sub(1);
    for (_, path) in files.iter().skip(older) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = files::lines(file);
        while let Some(raw) = lines.next()? {
            let Some(n) =
                line::parse_number(raw.bytes).filter(|n| *n >= part.next_record_number && raw.is_terminated)
            else {
                continue;
            };
            passed += raw.bytes.len();
            let is_wanted =
                |line: UnparsedLine<'_>| !is_routine(line.kind, || line.fields.contains(r#""host":""#));
            let is_full = kept >= KEPT_MAX || passed >= PASSED_MAX;
            // A damaged line may have any number.
            if (is_full || n > part.next_record_number) && line::verify_hash(raw.bytes).is_none() {
                continue;
            }
            if is_full {
                return Ok(HistoryChunk { next_record_number: n, ..part });
            }
            if UnparsedLine::split(raw.bytes).is_none_or(is_wanted) {
                kept += raw.bytes.len();
                part.entries.extend(read::parse_line(raw.bytes));
            }
            part.next_record_number = n.saturating_add(1);
        }
    }
    Ok(HistoryChunk { is_last: true, ..part })
}
