//! Fence certificates: self-contained evidence of an incident, for a reader who has no access to the cluster.
//!
//! A certificate consists of JSON lines: a header, the records, and a seal. The records are copied byte for
//! byte from one host's journal, from the start of the incident to the newest record, so their hash chain can
//! be verified.
//!
//! A valid certificate is not necessarily true. Root on the host that wrote the journal can rewrite the whole
//! chain. Root cannot change what other hosts have written (see [`cross_check`]) or what operators have
//! signed.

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

/// The maximum size of a certificate. This is more than any incident needs, and small enough to hold in
/// memory.
pub const BYTES_MAX: usize = 64 << 20;
const KIND: &str = "palisade fence certificate";
const VERSION: u32 = 1;

/// The first line of a certificate. Verification compares its fields with the records wherever that is
/// possible.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateHeader {
    /// Identifies the file as a fence certificate.
    pub kind: String,
    /// The version of this format.
    pub version: u32,
    /// The host that the incident happened to.
    #[serde(rename = "about")]
    pub subject_host: String,
    /// The host from whose journal the records were copied.
    #[serde(rename = "journal_of")]
    pub journal_host: String,
    /// The summary of the incident in one line. It is not compared with the records, so its wording may change.
    pub headline: String,
    /// The number of the first record.
    #[serde(rename = "first")]
    pub first_record_number: u64,
    /// The number of the journal's newest record when the certificate was created. All records up to it are
    /// included, unless there were too many.
    #[serde(rename = "newest")]
    pub newest_record_number: u64,
    /// The hash of that record.
    pub newest_hash: String,
    /// When the certificate was created, by the wall clock of the host that created it.
    #[serde(rename = "made")]
    pub created_at: String,
}

/// The last line: a hash of all preceding bytes. The seal detects truncation and damage but not forgery,
/// because anybody can compute it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Seal {
    sha256: String,
}

/// The content of a valid certificate.
#[derive(Debug)]
pub struct VerifiedCertificate {
    /// The first line.
    pub header: CertificateHeader,
    /// The records, oldest first.
    pub records: Vec<JournalLine>,
    /// The hash of the last record in the certificate.
    pub last_hash: LineHash,
    /// The statements and signed commands of operators in the records.
    pub operator_actions: Vec<OperatorAction>,
}

impl VerifiedCertificate {
    /// The number of records at the end of the journal that the certificate does not include.
    pub fn omitted_records(&self) -> u64 {
        self.header.newest_record_number.saturating_sub(self.records.last().map_or(0, |entry| entry.number))
    }
}

/// Where and why a certificate is invalid.
#[derive(Debug, PartialEq, Eq)]
pub struct CertificateError {
    /// The line number, starting at 1.
    pub line: u64,
    pub(crate) kind: CertificateErrorKind,
}

/// What is wrong with a line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CertificateErrorKind {
    /// The file is not a certificate, or has a later version.
    InvalidCertificate(String),
    /// The last line is not a complete seal.
    Truncated,
    /// The seal does not match the content.
    SealMismatch,
    /// The record does not match its own hash.
    Altered,
    /// The line is not a valid record.
    InvalidRecord(String),
    /// The record's number is out of sequence.
    UnexpectedNumber { expected: u64, found: u64 },
    /// The record does not link to the preceding one.
    BrokenChain,
    /// The record was written by the given host, and not by the host in the header.
    WrongHost(String),
    /// The newest record does not have the hash that the header gives.
    WrongNewestRecord,
    /// An operator's signature is invalid.
    InvalidSignature(String),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: ", self.line)?;
        match &self.kind {
            CertificateErrorKind::InvalidCertificate(reason) => write!(f, "not a valid fence certificate: {reason}"),
            CertificateErrorKind::Truncated => f.write_str("the seal at the end is missing: the file is incomplete, or something was added to it"),
            CertificateErrorKind::SealMismatch => f.write_str("the seal does not match: the first line, the last line or a line end was changed"),
            CertificateErrorKind::Altered => f.write_str("the record does not match its hash: it was changed after it was written"),
            CertificateErrorKind::InvalidRecord(reason) => write!(f, "not a valid record: {reason}"),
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
            CertificateErrorKind::InvalidSignature(reason) => write!(f, "the operator's signature is not valid: {reason}"),
        }
    }
}

impl std::error::Error for CertificateError {}

/// Creates a certificate from the raw `lines` of `journal_host`'s journal. `newest` is the number and hash of
/// that journal's newest record.
pub fn create(
    subject_host: &str,
    journal_host: &str,
    headline: &str,
    lines: &[Vec<u8>],
    first_record_number: u64,
    newest: (u64, LineHash),
    created_at: &str,
) -> Result<Vec<u8>, serde_json::Error> {
    let header = CertificateHeader {
        kind: KIND.to_owned(),
        version: VERSION,
        subject_host: subject_host.to_owned(),
        journal_host: journal_host.to_owned(),
        headline: headline.to_owned(),
        first_record_number,
        newest_record_number: newest.0,
        newest_hash: newest.1.to_string(),
        created_at: created_at.to_owned(),
    };
    let mut out = serde_json::to_vec(&header)?;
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

/// Whether `bytes` begin like a certificate, as opposed to a journal file.
pub fn is_certificate(bytes: &[u8]) -> bool {
    bytes.starts_with(format!("{{\"kind\":\"{KIND}\"").as_bytes())
}

/// Undoes the changes that mail programs and editors make to text: a byte-order mark, CRLF line ends, and a
/// missing or extra final newline. This cannot alter a record, because records contain none of these.
pub fn normalize(bytes: &[u8]) -> Vec<u8> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes).trim_ascii_end();
    let lines = bytes.split(|byte| *byte == b'\n');
    lines.flat_map(|line| [line.strip_suffix(b"\r").unwrap_or(line), b"\n"]).flatten().copied().collect()
}

/// Verifies the chain and the seal of a certificate, and checks its signatures against the keys of
/// `operators`.
///
/// # Errors
/// The error names the first invalid line.
pub fn verify(bytes: &[u8], operators: &[Operator]) -> Result<VerifiedCertificate, CertificateError> {
    let lines: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
    let invalid_header =
        |reason| CertificateError { line: 1, kind: CertificateErrorKind::InvalidCertificate(reason) };
    let Some((header_line, rest)) = lines.split_first() else {
        return Err(invalid_header("the file is empty".to_owned()));
    };
    let header = parse_header(header_line).map_err(invalid_header)?;
    let (seal_line, record_lines) =
        rest.split_last().map(|(seal, records)| (*seal, records)).unwrap_or_default();

    // The records are checked before the seal, so that the error names the line that was altered.
    let (records, last_hash) = verify_records(&header, record_lines)?;
    let content = bytes.get(..bytes.len() - seal_line.len()).unwrap_or_default();
    verify_seal(content, seal_line).map_err(|kind| CertificateError { line: lines.len() as u64, kind })?;

    let operator_actions = verify_operator_actions(&records, operators).map_err(|(index, reason)| {
        CertificateError { line: index as u64 + 2, kind: CertificateErrorKind::InvalidSignature(reason) }
    })?;
    Ok(VerifiedCertificate { header, records, last_hash, operator_actions })
}

fn parse_header(line: &[u8]) -> Result<CertificateHeader, String> {
    let header: CertificateHeader = serde_json::from_slice(line).map_err(|error| error.to_string())?;
    if header.kind != KIND || header.version != VERSION {
        return Err(format!("unknown version {} of `{}`", header.version, header.kind));
    }
    Ok(header)
}

fn verify_seal(content: &[u8], seal_line: &[u8]) -> Result<(), CertificateErrorKind> {
    let seal: Seal = serde_json::from_slice(seal_line).map_err(|_| CertificateErrorKind::Truncated)?;
    if !seal_line.ends_with(b"\n") {
        return Err(CertificateErrorKind::Truncated);
    }
    // The length check rejects other JSON spellings of the same seal, so that every changed byte is detected.
    if seal.sha256 != LineHash::from_content(content).to_string() || seal_line.len() != SEAL_BYTES {
        return Err(CertificateErrorKind::SealMismatch);
    }
    Ok(())
}

/// The length of `{"sha256":"..."}` and its newline.
const SEAL_BYTES: usize = 11 + 64 + 3;

/// Verifies the chain of records. Returns the parsed records and the hash of the last one.
fn verify_records(
    header: &CertificateHeader,
    records: &[&[u8]],
) -> Result<(Vec<JournalLine>, LineHash), CertificateError> {
    let mut entries = Vec::with_capacity(records.len());
    let mut previous_hash = None;
    for (index, record) in records.iter().enumerate() {
        let error_here = |kind| CertificateError { line: index as u64 + 2, kind };
        let line = record.strip_suffix(b"\n").ok_or(error_here(CertificateErrorKind::Truncated))?;
        let expected = header.first_record_number.saturating_add(index as u64);
        let (hash, number) = crate::verify_line(line, previous_hash, expected).map_err(|chain_error| {
            error_here(match chain_error {
                ChainErrorKind::HashMismatch => CertificateErrorKind::Altered,
                ChainErrorKind::BrokenLink => CertificateErrorKind::BrokenChain,
                ChainErrorKind::UnexpectedNumber { expected, found } => {
                    CertificateErrorKind::UnexpectedNumber { expected, found }
                }
                ChainErrorKind::InvalidRecord(error) => {
                    CertificateErrorKind::InvalidRecord(error.to_string())
                }
                ChainErrorKind::Unreadable(error) => CertificateErrorKind::InvalidRecord(error.to_string()),
            })
        })?;
        let entry: JournalLine = serde_json::from_slice(line)
            .map_err(|error| error_here(CertificateErrorKind::InvalidRecord(error.to_string())))?;
        if entry.host != header.journal_host {
            return Err(error_here(CertificateErrorKind::WrongHost(entry.host)));
        }
        if number == header.newest_record_number && hash.to_string() != header.newest_hash {
            return Err(error_here(CertificateErrorKind::WrongNewestRecord));
        }
        previous_hash = Some(hash);
        entries.push(entry);
    }
    let last_hash = previous_hash.ok_or(CertificateError {
        line: 2,
        kind: CertificateErrorKind::InvalidCertificate("the file has no records".to_owned()),
    })?;
    Ok((entries, last_hash))
}
