//! Compares the certificates of several hosts.
//!
//! A host could rewrite its own journal, but not those of other hosts. When one host records that a peer has
//! proven a host dead, the peer's certificate must contain that proof.

use palisade_core::record::{self, Event, NamedIncarnation, ProofBasis};
use palisade_os::time::checked_since_epoch;

use super::VerifiedCertificate;
use crate::JournalLine;
use crate::incident::{self, ANY_INCARNATION};

/// The largest time difference between two matching proofs that name no incarnation (one boot of a host), as
/// happens when the whole cluster starts. For all other proofs the time is ignored, because an incarnation
/// can end only once.
const MAX_PROOF_TIME_DIFFERENCE_MS: i128 = 60_000;

/// The result of checking one reported proof. `reporter` has recorded that `prover` proved `victim` dead.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each line says what its fields are")]
pub enum CrossCheckResult {
    /// The certificate of `prover` contains the proof.
    Agree { reporter: String, prover: String, victim: String, proof: String },
    /// The certificate of `prover` contains no such proof.
    Contradict { reporter: String, prover: String, victim: String },
    /// The certificate of `prover` was not given.
    ProverCertificateMissing { reporter: String, prover: String, victim: String },
}

/// A record which says that a host is proven dead.
struct DeathRecord {
    writer: String,
    victim: NamedIncarnation,
    proof_kind: String,
    /// The peer that holds the proof, if the writer only learned of it from that peer's heartbeats.
    prover: Option<String>,
    time_ms: i128,
}

impl DeathRecord {
    /// Returns `None` for any other kind of record, and for a record with an invalid time.
    fn parse(entry: &JournalLine) -> Option<Self> {
        let Some(Event::Dead(record::Dead { victim, proof_kind, basis, .. })) = incident::parse_event(entry)
        else {
            return None;
        };
        let prover = if let Some(ProofBasis::ReportedByPeer { reported_by }) = basis {
            Some(reported_by)
        } else {
            None
        };
        let since_epoch = checked_since_epoch(humantime::parse_rfc3339(&entry.time).ok()?)?;
        let time_ms = i128::try_from(since_epoch.as_millis()).ok()?;
        Some(Self { writer: entry.host.clone(), victim, proof_kind, prover, time_ms })
    }

    fn is_same_death_as(&self, other: &Self) -> bool {
        self.victim == other.victim
            && (self.victim.life != ANY_INCARNATION
                || (self.time_ms - other.time_ms).abs() <= MAX_PROOF_TIME_DIFFERENCE_MS)
    }
}

/// Checks each death that a host learned of from a peer against that peer's certificate.
pub fn cross_check(certificates: &[VerifiedCertificate]) -> Vec<CrossCheckResult> {
    let records = certificates.iter().flat_map(|certificate| &certificate.records);
    let deaths: Vec<DeathRecord> = records.filter_map(DeathRecord::parse).collect();
    let has_certificate =
        |host: &str| certificates.iter().any(|certificate| certificate.header.journal_host == host);

    let mut results = Vec::new();
    for report in &deaths {
        let Some(prover) = report.prover.clone() else { continue };
        let reporter = report.writer.clone();
        let victim = report.victim.host.clone();
        let proof = deaths.iter().find(|death| death.writer == prover && death.is_same_death_as(report));
        results.push(match proof {
            Some(proof) => {
                CrossCheckResult::Agree { reporter, prover, victim, proof: proof.proof_kind.clone() }
            }
            None if has_certificate(&prover) => CrossCheckResult::Contradict { reporter, prover, victim },
            None => CrossCheckResult::ProverCertificateMissing { reporter, prover, victim },
        });
    }
    results
}
