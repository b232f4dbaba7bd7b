//! Test helpers that modify a segment (one file of a recording for `palisade replay`) while keeping its
//! checksums valid.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "only tests call it")]

use super::format::{MAGIC, SegmentEntry, SegmentHead};
use super::frame::{self, ParsedFrame};

/// Returns a copy of the segment `bytes` with a corrupted digest, so that a replay diverges from the
/// recording. The digest is changed in the first step (recorded input) that produced any events.
pub fn with_wrong_digest(bytes: &[u8]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    let mut rest = &bytes[MAGIC.len()..];
    let mut has_changed_step = false;
    while let ParsedFrame::Frame(body, length) = frame::parse(rest) {
        let is_head = out.len() == MAGIC.len();
        let body = if !is_head
            && !has_changed_step
            && let Ok(SegmentEntry::Step { since_previous_ms, input, digest: Some(mut digest), events }) =
                postcard::from_bytes(body)
            && !events.is_empty()
        {
            has_changed_step = true;
            digest[0] ^= 1;
            let entry = SegmentEntry::Step { since_previous_ms, input, digest: Some(digest), events };
            postcard::to_vec(&entry).unwrap()
        } else {
            body.to_vec()
        };
        assert!(frame::append(&mut out, &body));
        rest = &rest[length..];
    }
    assert!(has_changed_step && rest.is_empty());
    out
}

/// Returns a copy of the segment `bytes` whose head claims that it was recorded by the given `version` of the
/// program.
pub fn with_program_version(bytes: &[u8], version: &str) -> Vec<u8> {
    let frames = &bytes[MAGIC.len()..];
    let ParsedFrame::Frame(body, length) = frame::parse(frames) else { panic!("the segment has no head") };
    let head = SegmentHead { program_version: version.to_owned(), ..postcard::from_bytes(body).unwrap() };
    let mut out = MAGIC.to_vec();
    assert!(frame::append(&mut out, &postcard::to_vec(&head).unwrap()));
    out.extend_from_slice(&frames[length..]);
    out
}
