//! Fuzzes the reading and verification of journal files that are damaged, torn or filled with arbitrary
//! bytes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::path::Path;
use std::time::SystemTime;

use palisade_proto::fuzz::{FuzzInput, assert_printable};
use serde_json::Value;

use crate::line::{DraftRecord, LineHash, encode, verify_hash};
use crate::read::parse_line;
use crate::verify::{ChainError, ChainSummary, verify_lines};

pub use crate::certificate::fuzz::fence_certificate;

/// The most lines in a generated journal.
const LINES_MAX: usize = 12;

/// Generates a valid journal. Each event is taken from the input, as JSON if it parses and otherwise as a
/// string.
pub fn arbitrary_journal(bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut previous_hash = LineHash::NONE;
    for number in 1..=1 + bytes.read_below(LINES_MAX) as u64 {
        let part = bytes.read_chunk();
        let event = match serde_json::from_slice::<Value>(part) {
            Ok(event) => event,
            Err(_) => Value::from(String::from_utf8_lossy(part)),
        };
        let bytes = serde_json::to_vec(&event).unwrap();
        let draft = DraftRecord { time: SystemTime::UNIX_EPOCH, boot_ms: number, event: bytes };
        let start = out.len();
        previous_hash = encode(&mut out, number, &draft, "a", "0011223344556677", previous_hash);
        let line = parse_line(out[start..].strip_suffix(b"\n").expect("a line ends"))
            .expect("cannot read the line that was just written");
        assert_eq!((line.number, line.boot_ms, line.host.as_str()), (number, number, "a"));
        // Parsing may round a fraction. Real events contain none, and the hash is unaffected because it
        // covers the stored bytes.
        assert!(
            line.event == event || has_fraction(&event),
            "the event that was read differs from the one that was written"
        );
    }
    out
}

/// Generates a valid journal, for fuzz targets that test code which consumes journals.
pub(crate) fn arbitrary_journal_lines(bytes: &[u8]) -> Vec<u8> {
    arbitrary_journal(&mut FuzzInput::new(bytes))
}

/// Returns a valid journal with two lines.
pub fn sample_journal() -> Vec<u8> {
    arbitrary_journal(&mut FuzzInput::new(b"\x01\x12\x00{\"kind\":\"founded\"}\x02\x00{}"))
}

fn has_fraction(event: &Value) -> bool {
    match event {
        Value::Number(number) => number.is_f64(),
        Value::Array(items) => items.iter().any(has_fraction),
        Value::Object(fields) => fields.values().any(has_fraction),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

/// Checks the chain of a journal that has only this file.
pub fn verify_file(file: &[u8]) -> Result<ChainSummary, ChainError> {
    let mut summary = ChainSummary::EMPTY;
    verify_lines(file, Path::new("journal-000000000001.jsonl"), 1, true, &mut summary).map(|()| summary)
}

/// Checks that lines read back as they were written, that a modified line fails its hash check, and that
/// verification accepts nothing beyond the first change in a file.
///
/// # Panics
/// If any of these checks fails.
pub fn journal_line(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        return check_single_line(bytes.rest());
    }
    let intact = arbitrary_journal(&mut bytes);
    let summary = verify_file(&intact).expect("the check rejects an unchanged journal");
    assert_eq!((summary.first_number, summary.unfinished_bytes), (1, 0));
    let mut damaged = intact.clone();
    for _ in 0..1 + bytes.read_below(4) {
        damage(&mut damaged, &mut bytes);
    }
    match verify_file(&damaged) {
        Ok(summary) => {
            let verified_bytes = damaged.len() - usize::try_from(summary.unfinished_bytes).unwrap();
            assert!(intact.starts_with(&damaged[..verified_bytes]), "the check accepts a changed journal");
            assert!(verified_bytes == 0 || damaged[verified_bytes - 1] == b'\n');
        }
        Err(error) => assert_printable(&error),
    }
}

/// Treats the input as one line. If its hash is valid, changing any byte must make it invalid.
fn check_single_line(bytes: &[u8]) {
    let hash = verify_hash(bytes);
    assert!(hash.is_some() || parse_line(bytes).is_none(), "a line without a valid hash was read");
    if hash.is_some() {
        for offset in 0..bytes.len() {
            let mut other = bytes.to_vec();
            other[offset] ^= 1;
            assert!(verify_hash(&other).is_none(), "the hash does not cover byte {offset}");
        }
    }
}

/// Applies one change of the kind that a bad disk, a crash or manual editing would cause.
pub fn damage(file: &mut Vec<u8>, bytes: &mut FuzzInput<'_>) {
    if file.is_empty() {
        return;
    }
    let offset = usize::from(bytes.read_u16()) % file.len();
    match bytes.read_u8() % 6 {
        0 => file[offset] ^= bytes.read_u8().max(1),
        1 => file.truncate(offset),
        2 => drop(file.splice(offset..offset, bytes.read_chunk().iter().copied())),
        3 => drop(file.drain(offset..(offset + 1 + usize::from(bytes.read_u8())).min(file.len()))),
        4 => {
            let part = file[offset..].to_vec();
            file.extend(part);
        }
        _ => file[offset..].fill(bytes.read_u8()),
    }
}
