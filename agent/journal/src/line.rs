//! One line of the journal: how it is written, chained and read back.
//!
//! `{"n":1,"time":"...","boot_ms":1,"host":"a","life":"...","event":{...},"prev":"...","hash":"..."}` and a newline, the
//! fields in this order, without spaces. `hash` is the SHA-256 of the line's own bytes without `,"hash":"..."`, so whoever
//! checks the chain hashes what lies on the disk and needs no canonical JSON.

use std::fmt;
use std::io::Write;
use std::time::SystemTime;

use palisade_client::sanitize_line;
use palisade_core::record::Event;
use ring::digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The longest event, serialised. A record larger than this is a bug of ours, not a reason to fill the disk.
pub const MAX_EVENT_BYTES: usize = 64 * 1024;
/// The longest line: the event and what stands around it.
pub(crate) const MAX_LINE_BYTES: usize = MAX_EVENT_BYTES + 1024;

/// The SHA-256 of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LineHash([u8; 32]);

impl LineHash {
    /// The hash that the first line of a chain has in place of its predecessor's.
    pub const NONE: Self = Self([0; 32]);

    /// Of bytes that are no line.
    pub(crate) fn from_content(bytes: &[u8]) -> Self {
        Self::from_parts(&[bytes])
    }

    pub(crate) fn from_parts(bytes: &[&[u8]]) -> Self {
        let mut context = digest::Context::new(&digest::SHA256);
        bytes.iter().for_each(|part| context.update(part));
        let mut hash = [0; 32];
        for (to, from) in hash.iter_mut().zip(context.finish().as_ref()) {
            *to = *from;
        }
        Self(hash)
    }
}

impl fmt::Display for LineHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for LineHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A line as read back, without what chains it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalLine {
    /// Its number in the chain, from 1.
    #[serde(rename = "n")]
    pub number: u64,
    /// The wall clock when it was appended: RFC 3339, UTC, milliseconds. For people; nothing is decided by it.
    pub time: String,
    /// CLOCK_BOOTTIME when it was appended, in milliseconds.
    pub boot_ms: u64,
    /// The host that wrote it.
    pub host: String,
    /// That host's life, in hexadecimal.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The record.
    pub event: Value,
}

impl JournalLine {
    /// The event in words. An event that this program does not know, because a later version wrote it, is shown with its fields.
    pub fn describe(&self) -> String {
        if let Ok(known) = Event::deserialize(&self.event) {
            return sanitize_line(&known.to_string());
        }
        let Value::Object(fields) = &self.event else { return sanitize_line(&self.event.to_string()) };
        let kind = fields.get("kind").and_then(Value::as_str).unwrap_or("something").replace('_', " ");
        let details: Vec<String> = fields
            .iter()
            .filter(|(name, _)| *name != "kind")
            .map(|(name, value)| format!("{} {}", name.replace('_', " "), in_words(value)))
            .collect();
        sanitize_line(&if details.is_empty() { kind } else { format!("{kind}: {}", details.join(", ")) })
    }
}

fn in_words(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(in_words).collect::<Vec<_>>().join(" "),
        // A host or a workload: its name is enough.
        Value::Object(fields) => match fields.get("host").or_else(|| fields.get("name")) {
            Some(name) => in_words(name),
            None => value.to_string(),
        },
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// The number with which a line begins, whatever follows.
pub(crate) fn parse_number(line: &[u8]) -> Option<u64> {
    let rest = line.strip_prefix(b"{\"n\":")?;
    let digits = rest.split(|byte| *byte == b',').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The parts of a line, as a search for bytes finds them. Neither its hash nor its JSON is checked.
pub(crate) struct UnparsedLine<'a> {
    pub(crate) whole: &'a str,
    /// The fields before the event.
    pub(crate) head: &'a str,
    /// The kind of the event.
    pub(crate) kind: &'a str,
    /// The other fields of the event.
    pub(crate) fields: &'a str,
}

impl<'a> UnparsedLine<'a> {
    /// `None`: these bytes are not a line whose event begins with its kind.
    pub(crate) fn split(bytes: &'a [u8]) -> Option<Self> {
        const CHAIN: usize = r#","prev":"","hash":""}"#.len() + 2 * 64;
        let whole = std::str::from_utf8(bytes).ok()?;
        let (head, event) = whole.get(1..whole.len().checked_sub(CHAIN)?)?.split_once('{')?;
        let (kind, fields) = event.strip_prefix(r#""kind":""#)?.split_once('"')?;
        Some(Self { whole, head, kind, fields })
    }

    pub(crate) fn number(&self) -> Option<u64> {
        parse_number(self.whole.as_bytes())
    }

    pub(crate) fn boot_ms(&self) -> Option<u64> {
        self.head.split(',').find_map(|field| field.strip_prefix(r#""boot_ms":"#))?.parse().ok()
    }
}

/// The fields that chain one line to the next.
#[derive(Deserialize)]
pub struct ChainLinks {
    /// The number of the line.
    #[serde(rename = "n")]
    pub number: u64,
    /// The hash of the previous line.
    #[serde(rename = "prev")]
    pub previous_hash: String,
}

/// A record before it has its place in the chain.
pub struct DraftRecord {
    /// See [`JournalLine::time`].
    pub time: SystemTime,
    /// See [`JournalLine::boot_ms`].
    pub boot_ms: u64,
    /// The event as JSON.
    pub event: Vec<u8>,
}

/// Writes `draft` as line `n` after the line `prev` into `out`; returns its hash.
pub fn encode(
    out: &mut Vec<u8>,
    n: u64,
    draft: &DraftRecord,
    host: &str,
    life: &str,
    prev: LineHash,
) -> LineHash {
    let start = out.len();
    let time = humantime::format_rfc3339_millis(draft.time);
    // Host names and lives hold no character that JSON escapes: the configuration and `identity` see to it. A Vec never
    // refuses a write.
    drop(write!(
        out,
        r#"{{"n":{n},"time":"{time}","boot_ms":{},"host":"{host}","life":"{life}","event":"#,
        draft.boot_ms
    ));
    out.extend_from_slice(&draft.event);
    drop(write!(out, r#","prev":"{prev}""#));
    let body = out.get(start..).unwrap_or_default();
    let hash = LineHash::from_parts(&[body, b"}"]);
    drop(writeln!(out, r#","hash":"{hash}"}}"#));
    hash
}

/// The hash that a line states, if its bytes have that hash. `line` is without its newline.
pub fn verify_hash(line: &[u8]) -> Option<LineHash> {
    const TAIL: usize = r#","hash":"""#.len() + 64 + 1;
    let (body, tail) = line.split_at_checked(line.len().checked_sub(TAIL)?)?;
    let hash = LineHash::from_parts(&[body, b"}"]);
    let expected = format!(r#","hash":"{hash}"}}"#);
    (tail == expected.as_bytes()).then_some(hash)
}

#[cfg(test)]
mod tests {
    use palisade_core::record::{self, NamedIncarnation};
    use serde_json::json;

    use super::*;

    fn line(n: u64, event: &str, prev: LineHash) -> (Vec<u8>, LineHash) {
        let draft =
            DraftRecord { time: SystemTime::UNIX_EPOCH, boot_ms: 5, event: event.as_bytes().to_vec() };
        let mut out = Vec::new();
        let hash = encode(&mut out, n, &draft, "a", "0011223344556677", prev);
        (out, hash)
    }

    #[test]
    fn a_line_reads_as_documented_and_carries_its_hash() {
        let (bytes, hash) = line(1, r#"{"kind":"started"}"#, LineHash::NONE);
        let text = String::from_utf8(bytes).unwrap();
        let zeros = "0".repeat(64);
        let body = format!(
            r#"{{"n":1,"time":"1970-01-01T00:00:00.000Z","boot_ms":5,"host":"a","life":"0011223344556677","event":{{"kind":"started"}},"prev":"{zeros}""#
        );
        assert_eq!(text, format!("{body},\"hash\":\"{hash}\"}}\n"));
        assert_eq!(LineHash::from_parts(&[body.as_bytes(), b"}"]), hash);
        assert_eq!(verify_hash(text.trim_end().as_bytes()), Some(hash));
        let read: JournalLine = serde_json::from_str(&text).unwrap();
        assert_eq!((read.number, read.boot_ms, read.event["kind"].as_str()), (1, 5, Some("started")));
    }

    #[test]
    fn any_flipped_bit_is_found() {
        let (bytes, _) = line(7, "1", LineHash::from_parts(&[b"before"]));
        let bytes = bytes.trim_ascii_end();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut bad = bytes.to_vec();
                bad[at] ^= 1 << bit;
                assert_eq!(verify_hash(&bad), None, "bit {bit} of byte {at}");
            }
        }
        for length in 0..bytes.len() {
            assert_eq!(verify_hash(&bytes[..length]), None, "cut at {length}");
        }
    }

    fn sentence(event: Value) -> String {
        let (time, host, life) = Default::default();
        JournalLine { number: 1, time, boot_ms: 5, host, incarnation: life, event }.describe()
    }

    #[test]
    fn every_event_has_words_also_one_of_a_later_version() {
        let because = "not heard for 1021 ms".into();
        let decided = Event::FenceDecided(record::FenceDecided {
            victim: NamedIncarnation { host: "b".to_owned(), life: "00".to_owned() },
            reason_text: because,
            reason: None,
        });
        assert_eq!(sentence(serde_json::to_value(&decided).unwrap()), decided.to_string());
        let later = json!({
            "kind": "lease_moved", "from": { "host": "b", "life": "00" }, "to": ["a", { "id": 1, "name": "db" }], "ms": 7
        });
        assert_eq!(sentence(later), "lease moved: from b, ms 7, to a db");
        assert_eq!(sentence(json!("\u{1b}[2J\n")), "\" [2J \"".replace(" [2J ", "\\u001b[2J\\n"));
        assert_eq!(sentence(json!({ "kind": "said", "text": "\u{1b}[2J" })), "said: text  [2J");
    }
}
