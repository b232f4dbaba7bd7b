//! A fence certificate: the records of an incident as they lie in the journal of one host, byte for byte, with the chain from each
//! to the next up to the journal's newest record, for somebody who has nothing else. Lines of JSON: a head, the records, a seal.
//!
//! Decides whether a certificate holds, and what it shows. Never: that it is true. A chain of hashes shows that nothing was
//! changed since; whoever is root on the host that wrote it can write another chain from its beginning. What that cannot change is
//! what other hosts wrote (see [`cross_check`]) and what operators signed.

pub mod cross_check;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod signatures;
#[cfg(test)]
mod tests;

use std::fmt;

use palisade_config::Operator;
use serde::{Deserialize, Serialize};

use crate::{ChainErrorKind, JournalLine, LineHash};

pub use signatures::{OperatorAction, verify_operator_actions};

/// The most bytes of a certificate: more than any incident writes, and little enough to hold in memory.
pub const BYTES_MAX: usize = 64 << 20;
const KIND: &str = "palisade fence certificate";
const VERSION: u32 = 1;

/// The first line. None of it is taken for granted: what can be found out from the records is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateHeader {
    /// That it is a fence certificate.
    pub kind: String,
    /// The version of this format.
    pub version: u32,
    /// About which host.
    #[serde(rename = "about")]
    pub subject_host: String,
    /// Whose journal the records are from.
    #[serde(rename = "journal_of")]
    pub journal_host: String,
    /// The first line of `palisade why`, when it was made.
    pub headline: String,
    /// The number of the first record.
    #[serde(rename = "first")]
    pub first_record_number: u64,
    /// The number and hash of the newest record of the journal when it was made; all up to it are here, unless there were too many.
    #[serde(rename = "newest")]
    pub newest_record_number: u64,
    /// See `newest_record_number`.
    pub newest_hash: String,
    /// When it was made: the wall clock of that host.
    #[serde(rename = "made")]
    pub created_at: String,
}

/// The last line: over all bytes before it, against a file that was cut short or damaged. Anybody can compute it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Seal {
    sha256: String,
}

/// The content of a valid certificate.
#[derive(Debug)]
pub struct VerifiedCertificate {
    /// Its first line.
    pub header: CertificateHeader,
    /// The records, oldest first.
    pub records: Vec<JournalLine>,
    /// Hash of the last record here.
    pub last_hash: LineHash,
    /// Operators' statements, and whose signature is under each.
    pub operator_actions: Vec<OperatorAction>,
}

impl VerifiedCertificate {
    /// How many records of the journal, as it was then, are not here.
    pub fn omitted_records(&self) -> u64 {
        self.header.newest_record_number.saturating_sub(self.records.last().map_or(0, |entry| entry.number))
    }
}

/// Where a certificate does not hold.
#[derive(Debug, PartialEq, Eq)]
pub struct CertificateError {
    /// The line, from 1.
    pub line: u64,
    pub(crate) kind: CertificateErrorKind,
}

/// The fault of the line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CertificateErrorKind {
    /// It is no certificate, or of a later version.
    NoCertificate(String),
    /// The last line is no seal.
    CutShort,
    /// The seal is another file's.
    Seal,
    /// Its bytes are not those that were hashed.
    Altered,
    /// It is no record.
    NoRecord(String),
    /// It does not follow the record before.
    UnexpectedNumber { expected: u64, found: u64 },
    /// It follows another record than the one before.
    BrokenChain,
    /// It is from another host's journal.
    WrongHost(String),
    /// The newest record is not the one that the head names.
    WrongNewestRecord,
    /// An operator's signature does not hold.
    InvalidSignature(String),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: ", self.line)?;
        match &self.kind {
            CertificateErrorKind::NoCertificate(why) => write!(f, "not a valid fence certificate: {why}"),
            CertificateErrorKind::CutShort => f.write_str("the seal at the end is missing: the file is incomplete, or something was added to it"),
            CertificateErrorKind::Seal => f.write_str("the seal does not match: the first line, the last line or a line end was changed"),
            CertificateErrorKind::Altered => f.write_str("the record does not match its hash: it was changed after it was written"),
            CertificateErrorKind::NoRecord(why) => write!(f, "not a valid record: {why}"),
            CertificateErrorKind::UnexpectedNumber { expected, found } => write!(
                f,
                "found record {found} instead of {expected}: records were removed or reordered"
            ),
            CertificateErrorKind::BrokenChain => f.write_str(
                "the record does not follow the previous one: that one was changed, or a record was added or removed",
            ),
            CertificateErrorKind::WrongHost(host) => write!(f, "the record is from another audit log, that of `{host}`"),
            CertificateErrorKind::WrongNewestRecord => f.write_str(
                "the hash of the audit log's newest record differs from the hash in the certificate's first line, so records of the audit log were replaced",
            ),
            CertificateErrorKind::InvalidSignature(why) => write!(f, "the operator's signature is not valid: {why}"),
        }
    }
}

impl std::error::Error for CertificateError {}

/// Makes a certificate of these lines, as they lie in the journal of `journal_of`; `newest` is its newest record.
pub fn create(
    about: &str,
    journal_of: &str,
    headline: &str,
    lines: &[Vec<u8>],
    first: u64,
    newest: (u64, LineHash),
    made: &str,
) -> Result<Vec<u8>, serde_json::Error> {
    let head = CertificateHeader {
        kind: KIND.to_owned(),
        version: VERSION,
        subject_host: about.to_owned(),
        journal_host: journal_of.to_owned(),
        headline: headline.to_owned(),
        first_record_number: first,
        newest_record_number: newest.0,
        newest_hash: newest.1.to_string(),
        created_at: made.to_owned(),
    };
    let mut out = serde_json::to_vec(&head)?;
    out.push(b'\n');
    for line in lines {
        out.extend_from_slice(line);
        out.push(b'\n');
    }
    let seal = Seal { sha256: LineHash::from_content(&out).to_string() };
    out.extend(serde_json::to_vec(&seal)?);
    out.push(b'\n');
    Ok(out)
}

/// Whether the bytes begin as a certificate does, rather than as a journal's file.
pub fn is_certificate(bytes: &[u8]) -> bool {
    bytes.starts_with(format!("{{\"kind\":\"{KIND}\"").as_bytes())
}

/// The bytes as they were written, without what mail programs and editors do to a text: a byte-order mark, other line ends, a last one lost
/// or put in. A record has none of these inside, so that nothing of its content can change by it.
pub fn normalize(bytes: &[u8]) -> Vec<u8> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes).trim_ascii_end();
    let lines = bytes.split(|byte| *byte == b'\n');
    lines.flat_map(|line| [line.strip_suffix(b"\r").unwrap_or(line), b"\n"]).flatten().copied().collect()
}

/// Holds a certificate against itself, and its signatures against the operators' keys.
///
/// # Errors
/// The first line that does not hold.
pub fn verify(bytes: &[u8], operators: &[Operator]) -> Result<VerifiedCertificate, CertificateError> {
    let lines: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
    let count = lines.len() as u64;
    let flaw = |line, what| Err(CertificateError { line, kind: what });
    let ((first, rest), seal) = match lines.split_first().zip(lines.last()) {
        Some(((first, rest), seal)) => ((first, rest), seal),
        None => return flaw(1, CertificateErrorKind::NoCertificate("the file is empty".to_owned())),
    };
    let head: CertificateHeader = match serde_json::from_slice::<CertificateHeader>(first) {
        Ok(head) if head.kind == KIND && head.version == VERSION => head,
        Ok(head) => {
            return flaw(
                1,
                CertificateErrorKind::NoCertificate(format!(
                    "unknown version {} of `{}`",
                    head.version, head.kind
                )),
            );
        }
        Err(error) => return flaw(1, CertificateErrorKind::NoCertificate(error.to_string())),
    };
    let records = rest.split_last().map(|(_, records)| records).unwrap_or_default();
    let (entries, last_hash) = check_records(&head, records)?;
    // After the records: a line that was altered is named, and not only that some byte was.
    let sealed = bytes.get(..bytes.len() - seal.len()).unwrap_or_default();
    match serde_json::from_slice::<Seal>(seal) {
        Ok(_) if rest.is_empty() || !seal.ends_with(b"\n") => {
            return flaw(count, CertificateErrorKind::CutShort);
        }
        // Letter by letter: a seal has one spelling.
        Ok(found)
            if found.sha256 != LineHash::from_content(sealed).to_string() || seal.len() != SEAL_BYTES =>
        {
            return flaw(count, CertificateErrorKind::Seal);
        }
        Ok(_) => {}
        Err(_) => return flaw(count, CertificateErrorKind::CutShort),
    }
    let words = verify_operator_actions(&entries, operators).map_err(|(at, why)| CertificateError {
        line: at as u64 + 2,
        kind: CertificateErrorKind::InvalidSignature(why),
    })?;
    Ok(VerifiedCertificate { header: head, records: entries, last_hash, operator_actions: words })
}

/// `{"sha256":"..."}` and its newline.
const SEAL_BYTES: usize = 11 + 64 + 3;

fn check_records(
    head: &CertificateHeader,
    records: &[&[u8]],
) -> Result<(Vec<JournalLine>, LineHash), CertificateError> {
    let mut entries = Vec::with_capacity(records.len());
    let mut before = None;
    for (at, record) in records.iter().enumerate() {
        let flaw = |what| CertificateError { line: at as u64 + 2, kind: what };
        let line = record.strip_suffix(b"\n").ok_or(flaw(CertificateErrorKind::CutShort))?;
        let expected = head.first_record_number.saturating_add(at as u64);
        let (hash, links) = crate::verify_line(line, before, expected).map_err(|broken| {
            flaw(match broken {
                ChainErrorKind::HashMismatch => CertificateErrorKind::Altered,
                ChainErrorKind::BrokenLink => CertificateErrorKind::BrokenChain,
                ChainErrorKind::UnexpectedNumber { expected, found } => {
                    CertificateErrorKind::UnexpectedNumber { expected, found }
                }
                ChainErrorKind::InvalidRecord(error) => CertificateErrorKind::NoRecord(error.to_string()),
                ChainErrorKind::Unreadable(error) => CertificateErrorKind::NoRecord(error.to_string()),
            })
        })?;
        let read: JournalLine = serde_json::from_slice(line)
            .map_err(|error| flaw(CertificateErrorKind::NoRecord(error.to_string())))?;
        if read.host != head.journal_host {
            return Err(flaw(CertificateErrorKind::WrongHost(read.host)));
        }
        if links == head.newest_record_number && hash.to_string() != head.newest_hash {
            return Err(flaw(CertificateErrorKind::WrongNewestRecord));
        }
        before = Some(hash);
        entries.push(read);
    }
    let last = before.ok_or(CertificateError {
        line: 2,
        kind: CertificateErrorKind::NoCertificate("the file has no records".to_owned()),
    })?;
    Ok((entries, last))
}
