//! Certificates as somebody hands them over: anything. And what `why` makes of a journal with anything in it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use crate::JournalLine;
use crate::certificate::{CertificateErrorKind, create, verify};
use crate::incident::{self, ClusterNames};

/// Whatever comes is judged without a panic. A certificate of any events holds, but for an operator's signature that does not; with one
/// bit of it changed, it does not hold. Every story about any events ends, and has a first line.
pub fn fence_certificate(bytes: &[u8]) {
    if let Ok(shown) = verify(bytes, &[]) {
        assert!(!shown.records.is_empty(), "a certificate of nothing");
    }
    let file = crate::fuzz::arbitrary_journal_lines(bytes);
    let lines: Vec<Vec<u8>> =
        file.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(<[u8]>::to_vec).collect();
    let (mut newest, mut entries) = (None, Vec::new());
    for (at, line) in lines.iter().enumerate() {
        let before = newest.map(|(_, hash)| hash);
        let (hash, n) = crate::verify_line(line, before, at as u64 + 1).expect("a chain of ours");
        newest = Some((n, hash));
        entries.push(serde_json::from_slice::<JournalLine>(line).unwrap());
    }
    let newest = newest.expect("the journal has no lines");
    let made = create("b", "a", "x", &lines, 1, newest, "2026-11-30T14:03:22Z").unwrap();
    match verify(&made, &[]) {
        Ok(shown) => assert_eq!((shown.records.len(), shown.omitted_records()), (lines.len(), 0)),
        Err(flaw) => assert!(matches!(flaw.kind, CertificateErrorKind::InvalidSignature(_)), "{flaw}"),
    }
    let at = made.len() * usize::from(bytes.first().copied().unwrap_or(0)) / 256;
    let mut changed = made;
    changed[at] ^= 1 << (bytes.last().copied().unwrap_or(0) % 8);
    assert!(verify(&changed, &[]).is_err(), "the check did not notice that byte {at} was changed");
    let moments = incident::merge_journals(vec![entries]);
    for host in ["a", "b", ""] {
        let account = incident::report_for_host(&moments, host, &ClusterNames::default());
        assert!(!account.headline.is_empty(), "the incident has no headline");
    }
    incident::newest_reports(&moments, &ClusterNames::default(), usize::MAX);
    for n in 1..=lines.len() as u64 {
        assert!(
            incident::report_for_record(&moments, n, None, &ClusterNames::default()).is_some(),
            "record {n} belongs to no incident"
        );
    }
}
