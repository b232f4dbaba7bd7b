//! A changed recording, for tests.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "only tests call it")]

use super::format::{MAGIC, SegmentEntry, SegmentHead};
use super::frame::{self, ParsedFrame};

/// `bytes` with another digest for the first step that decided something, as if it had been recorded so.
pub fn with_wrong_digest(bytes: &[u8]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    let mut rest = &bytes[MAGIC.len()..];
    let mut done = false;
    while let ParsedFrame::Frame(body, length) = frame::parse(rest) {
        let mark = postcard::from_bytes(body).ok().filter(|_| out.len() > MAGIC.len());
        let body = match mark {
            Some(SegmentEntry::Step {
                since_previous_ms: after_ms,
                input,
                digest: Some(mut digest),
                events,
            }) if !done && !events.is_empty() => {
                done = true;
                digest[0] ^= 1;
                let mark =
                    SegmentEntry::Step { since_previous_ms: after_ms, input, digest: Some(digest), events };
                postcard::to_allocvec(&mark).unwrap()
            }
            _ => body.to_vec(),
        };
        assert!(frame::append(&mut out, &body));
        rest = &rest[length..];
    }
    assert!(done && rest.is_empty());
    out
}

/// `bytes` as if this version of the program had recorded them.
pub fn with_program_version(bytes: &[u8], program: &str) -> Vec<u8> {
    let frames = &bytes[MAGIC.len()..];
    let ParsedFrame::Frame(body, length) = frame::parse(frames) else { panic!("the segment has no head") };
    let head = SegmentHead { program_version: program.to_owned(), ..postcard::from_bytes(body).unwrap() };
    let mut out = MAGIC.to_vec();
    assert!(frame::append(&mut out, &postcard::to_allocvec(&head).unwrap()));
    out.extend_from_slice(&frames[length..]);
    out
}
