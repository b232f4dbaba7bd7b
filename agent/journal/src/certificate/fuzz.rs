//! Fuzzes certificate verification, and the incident reports for journals with arbitrary events.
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

/// Checks these properties:
///
/// - Verifying arbitrary bytes does not panic.
/// - A certificate of arbitrary events is valid, unless it contains an invalid operator signature.
/// - Flipping one bit makes the certificate invalid.
/// - Explaining arbitrary events terminates, and produces a headline.
pub fn fence_certificate(bytes: &[u8]) {
    if let Ok(verified) = verify(bytes, &[]) {
        assert!(!verified.records.is_empty(), "a certificate of nothing");
    }
    let file = crate::fuzz::arbitrary_journal_lines(bytes);
    let lines: Vec<Vec<u8>> =
        file.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(<[u8]>::to_vec).collect();
    let mut newest = None;
    let mut entries = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let previous_hash = newest.map(|(_, hash)| hash);
        let (hash, number) =
            crate::verify_line(line, previous_hash, index as u64 + 1).expect("a chain of ours");
        newest = Some((number, hash));
        entries.push(serde_json::from_slice::<JournalLine>(line).unwrap());
    }
    let newest = newest.expect("the journal has no lines");
    let certificate = create("b", "a", "x", &lines, 1, newest, "2026-11-30T14:03:22Z").unwrap();
    match verify(&certificate, &[]) {
        Ok(verified) => assert_eq!((verified.records.len(), verified.omitted_records()), (lines.len(), 0)),
        Err(error) => assert!(matches!(error.kind, CertificateErrorKind::InvalidSignature(_)), "{error}"),
    }
    let index = certificate.len() * usize::from(bytes.first().copied().unwrap_or(0)) / 256;
    let mut changed = certificate;
    changed[index] ^= 1 << (bytes.last().copied().unwrap_or(0) % 8);
    assert!(verify(&changed, &[]).is_err(), "the check did not notice that byte {index} was changed");
    let records = incident::merge_journals(vec![entries]);
    for host in ["a", "b", ""] {
        let report = incident::report_for_host(&records, host, &ClusterNames::default());
        assert!(!report.headline.is_empty(), "the incident has no headline");
    }
    incident::newest_reports(&records, &ClusterNames::default(), usize::MAX);
    for number in 1..=lines.len() as u64 {
        assert!(
            incident::report_for_record(&records, number, None, &ClusterNames::default()).is_some(),
            "record {number} belongs to no incident"
        );
    }
}
