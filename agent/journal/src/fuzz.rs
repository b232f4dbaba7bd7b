//! The journal's files as they come back from a disk: damaged, torn, or with anything in them.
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

/// Lines of one journal.
const LINES_MAX: usize = 12;

/// A journal of some lines whose events the bytes tell: arbitrary JSON, or a string.
pub fn arbitrary_journal(bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let (mut out, mut prev) = (Vec::new(), LineHash::NONE);
    for n in 1..=1 + bytes.read_below(LINES_MAX) as u64 {
        let part = bytes.read_chunk();
        let event = match serde_json::from_slice::<Value>(part) {
            Ok(event) => event,
            Err(_) => Value::from(String::from_utf8_lossy(part)),
        };
        let bytes = serde_json::to_vec(&event).unwrap();
        let draft = DraftRecord { time: SystemTime::UNIX_EPOCH, boot_ms: n, event: bytes };
        let start = out.len();
        prev = encode(&mut out, n, &draft, "a", "0011223344556677", prev);
        let line = parse_line(out[start..].strip_suffix(b"\n").expect("a line ends"))
            .expect("cannot read the line that was just written");
        assert_eq!((line.number, line.boot_ms, line.host.as_str()), (n, n, "a"));
        // Fractions are rounded when read (no event of ours has one); the hash is over the bytes and does not mind.
        assert!(
            line.event == event || has_fraction(&event),
            "the event that was read differs from the one that was written"
        );
    }
    out
}

/// The lines of a journal, for other targets that fuzz what is made of one.
pub(crate) fn arbitrary_journal_lines(bytes: &[u8]) -> Vec<u8> {
    arbitrary_journal(&mut FuzzInput::new(bytes))
}

/// A sound journal of two lines.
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

/// A line reads back as it was written; a line of other bytes does not carry its hash; a changed file is never called good past
/// its first change.
///
/// # Panics
/// If not.
pub fn journal_line(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        return line(bytes.rest());
    }
    let sound = arbitrary_journal(&mut bytes);
    let summary = verify_file(&sound).expect("the check rejects an unchanged journal");
    assert_eq!((summary.first_number, summary.unfinished_bytes), (1, 0));
    let mut damaged = sound.clone();
    for _ in 0..1 + bytes.read_below(4) {
        damage(&mut damaged, &mut bytes);
    }
    match verify_file(&damaged) {
        Ok(summary) => {
            let good = damaged.len() - usize::try_from(summary.unfinished_bytes).unwrap();
            assert!(sound.starts_with(&damaged[..good]), "the check accepts a changed journal");
            assert!(good == 0 || damaged[good - 1] == b'\n');
        }
        Err(error) => assert_printable(&error),
    }
}

/// Any bytes as one line: what carries its own hash loses it with any change.
fn line(bytes: &[u8]) {
    let stated = verify_hash(bytes);
    assert!(stated.is_some() || parse_line(bytes).is_none(), "a line without a valid hash was read");
    if stated.is_some() {
        for at in 0..bytes.len() {
            let mut other = bytes.to_vec();
            other[at] ^= 1;
            assert!(verify_hash(&other).is_none(), "the hash does not cover byte {at}");
        }
    }
}

/// One change, as a disk, a crash or a hand makes it.
pub fn damage(file: &mut Vec<u8>, bytes: &mut FuzzInput<'_>) {
    if file.is_empty() {
        return;
    }
    let at = usize::from(bytes.read_u16()) % file.len();
    match bytes.read_u8() % 6 {
        0 => file[at] ^= bytes.read_u8().max(1),
        1 => file.truncate(at),
        2 => drop(file.splice(at..at, bytes.read_chunk().iter().copied())),
        3 => drop(file.drain(at..(at + 1 + usize::from(bytes.read_u8())).min(file.len()))),
        4 => {
            let part = file[at..].to_vec();
            file.extend(part);
        }
        _ => file[at..].fill(bytes.read_u8()),
    }
}
