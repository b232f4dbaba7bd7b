//! The format of a journal line, and the hash chain that links the lines.
//!
//! A line has these fields, in this order and without spaces, and ends with a newline:
//!
//! ```text
//! {"n":1,"time":"...","boot_ms":1,"host":"a","life":"...","event":{...},"prev":"...","hash":"..."}
//! ```
//!
//! `prev` is the hash of the previous line. `hash` is the SHA-256 of the line's own bytes without
//! `,"hash":"..."`. A verifier can therefore hash the stored bytes, and needs no canonical form of JSON.

use std::fmt;
use std::io::Write;
use std::time::SystemTime;

use palisade_client::sanitize_line;
use palisade_core::record::Event;
use ring::digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The maximum size of a serialised event. A larger event would be a bug, and must not fill the disk.
pub const MAX_EVENT_BYTES: usize = 64 * 1024;
/// The maximum size of a line: the event and the fields around it.
pub(crate) const MAX_LINE_BYTES: usize = MAX_EVENT_BYTES + 1024;

/// The SHA-256 of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LineHash([u8; 32]);

impl LineHash {
    /// The value of `prev` in the first line of a journal.
    pub const NONE: Self = Self([0; 32]);

    /// Hashes arbitrary bytes, such as the content of a certificate.
    pub(crate) fn from_content(bytes: &[u8]) -> Self {
        Self::from_parts(&[bytes])
    }

    pub(crate) fn from_parts(parts: &[&[u8]]) -> Self {
        let mut context = digest::Context::new(&digest::SHA256);
        for part in parts {
            context.update(part);
        }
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

/// A parsed line of the journal, without its hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalLine {
    /// The position in the chain, starting at 1.
    #[serde(rename = "n")]
    pub number: u64,
    /// The wall-clock time at which the line was appended, in RFC 3339 with milliseconds, UTC. The agent
    /// bases no decision on it.
    pub time: String,
    /// The value of `CLOCK_BOOTTIME` when the line was appended, in milliseconds.
    pub boot_ms: u64,
    /// The host that wrote the line.
    pub host: String,
    /// The incarnation of that host, in hexadecimal. An incarnation lasts until the host reboots or leaves
    /// the cluster.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The event, as JSON.
    pub event: Value,
}

impl JournalLine {
    /// Describes the event in a sentence. An unknown event, written by a later release, is shown as a list of
    /// its fields.
    pub fn describe(&self) -> String {
        if let Ok(known) = Event::deserialize(&self.event) {
            return sanitize_line(&known.to_string());
        }
        let Value::Object(fields) = &self.event else { return sanitize_line(&self.event.to_string()) };
        let kind = fields.get("kind").and_then(Value::as_str).unwrap_or("something").replace('_', " ");
        let details: Vec<String> = fields
            .iter()
            .filter(|(name, _)| *name != "kind")
            .map(|(name, value)| format!("{} {}", name.replace('_', " "), describe_value(value)))
            .collect();
        sanitize_line(&if details.is_empty() { kind } else { format!("{kind}: {}", details.join(", ")) })
    }
}

fn describe_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(describe_value).collect::<Vec<_>>().join(" "),
        // For a host or a workload, the name is enough.
        Value::Object(fields) => match fields.get("host").or_else(|| fields.get("name")) {
            Some(name) => describe_value(name),
            None => value.to_string(),
        },
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// Returns the record number at the start of a line, without checking the rest.
pub(crate) fn parse_number(line: &[u8]) -> Option<u64> {
    let rest = line.strip_prefix(b"{\"n\":")?;
    let digits = rest.split(|byte| *byte == b',').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// A line that has been split by a fast text search. Neither its hash nor its JSON has been checked.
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
    /// Returns `None` unless `bytes` look like a line whose event has `kind` as its first field.
    pub(crate) fn split(bytes: &'a [u8]) -> Option<Self> {
        const CHAIN_FIELDS_BYTES: usize = r#","prev":"","hash":""}"#.len() + 2 * 64;
        let whole = std::str::from_utf8(bytes).ok()?;
        let (head, event) = whole.get(1..whole.len().checked_sub(CHAIN_FIELDS_BYTES)?)?.split_once('{')?;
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

/// A record that has no number and no hashes yet.
pub struct DraftRecord {
    /// See [`JournalLine::time`].
    pub time: SystemTime,
    /// See [`JournalLine::boot_ms`].
    pub boot_ms: u64,
    /// The event as JSON.
    pub event: Vec<u8>,
}

/// Appends `draft` to `out` as a complete line, and returns the line's hash.
pub fn encode(
    out: &mut Vec<u8>,
    number: u64,
    draft: &DraftRecord,
    host: &str,
    incarnation: &str,
    previous_hash: LineHash,
) -> LineHash {
    let start = out.len();
    let time = humantime::format_rfc3339_millis(draft.time);
    // The host name and the incarnation need no escaping, because their characters are restricted. Writing to
    // a `Vec` cannot fail.
    drop(write!(
        out,
        r#"{{"n":{number},"time":"{time}","boot_ms":{},"host":"{host}","life":"{incarnation}","event":"#,
        draft.boot_ms
    ));
    out.extend_from_slice(&draft.event);
    drop(write!(out, r#","prev":"{previous_hash}""#));
    let body = out.get(start..).unwrap_or_default();
    let hash = LineHash::from_parts(&[body, b"}"]);
    drop(writeln!(out, r#","hash":"{hash}"}}"#));
    hash
}

/// Returns the line's hash if it matches the `hash` field. `line` must not include the newline.
pub fn verify_hash(line: &[u8]) -> Option<LineHash> {
    const HASH_FIELD_BYTES: usize = r#","hash":"""#.len() + 64 + 1;
    let (body, tail) = line.split_at_checked(line.len().checked_sub(HASH_FIELD_BYTES)?)?;
    let hash = LineHash::from_parts(&[body, b"}"]);
    let expected = format!(r#","hash":"{hash}"}}"#);
    if tail == expected.as_bytes() { Some(hash) } else { None }
}

#[cfg(test)]
mod tests {
    use palisade_core::record::{self, NamedIncarnation};
    use serde_json::json;

    use super::*;

    fn encode_line(number: u64, event: &str, previous_hash: LineHash) -> (Vec<u8>, LineHash) {
        let draft =
            DraftRecord { time: SystemTime::UNIX_EPOCH, boot_ms: 5, event: event.as_bytes().to_vec() };
        let mut out = Vec::new();
        let hash = encode(&mut out, number, &draft, "a", "0011223344556677", previous_hash);
        (out, hash)
    }

    #[test]
    fn a_line_has_the_documented_format_and_a_valid_hash() {
        let (bytes, hash) = encode_line(1, r#"{"kind":"started"}"#, LineHash::NONE);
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
    fn any_flipped_bit_or_truncation_is_detected() {
        let (bytes, _) = encode_line(7, "1", LineHash::from_parts(&[b"before"]));
        let bytes = bytes.trim_ascii_end();
        for index in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.to_vec();
                corrupted[index] ^= 1 << bit;
                assert_eq!(verify_hash(&corrupted), None, "bit {bit} of byte {index}");
            }
        }
        for length in 0..bytes.len() {
            assert_eq!(verify_hash(&bytes[..length]), None, "cut at {length}");
        }
    }

    fn describe_event(event: Value) -> String {
        let (time, host, incarnation) = Default::default();
        JournalLine { number: 1, time, boot_ms: 5, host, incarnation, event }.describe()
    }

    #[test]
    fn known_and_unknown_events_are_described() {
        let reason_text = "not heard for 1021 ms".into();
        let decided = Event::FenceDecided(record::FenceDecided {
            victim: NamedIncarnation { host: "b".to_owned(), life: "00".to_owned() },
            reason_text,
            reason: None,
        });
        assert_eq!(describe_event(serde_json::to_value(&decided).unwrap()), decided.to_string());
        let future_event = json!({
            "kind": "lease_moved", "from": { "host": "b", "life": "00" }, "to": ["a", { "id": 1, "name": "db" }], "ms": 7
        });
        assert_eq!(describe_event(future_event), "lease moved: from b, ms 7, to a db");
        assert_eq!(describe_event(json!("\u{1b}[2J\n")), "\" [2J \"".replace(" [2J ", "\\u001b[2J\\n"));
        assert_eq!(describe_event(json!({ "kind": "said", "text": "\u{1b}[2J" })), "said: text  [2J");
    }
}
