//! Certificates of several hosts held against one another: what one host alone could rewrite, it cannot rewrite in the others'
//! journals.

use palisade_core::record::{self, Event, NamedIncarnation, ProofBasis};
use palisade_os::time::checked_since_epoch;

use super::VerifiedCertificate;
use crate::incident::{self, ANY_INCARNATION};

/// A life ends once, whatever the clocks of the hosts said then. The proof of a cold start is about any life of a host: such proofs are told
/// apart by their time, which may differ by so much.
const APART_MS: i128 = 60_000;

/// The comparison of two certificates about one life.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each line says what its fields are")]
pub enum CrossCheckResult {
    /// They agree: `reporter` had the word of `prover`, whose certificate holds the proof.
    Agree { reporter: String, prover: String, victim: String, proof: String },
    /// `reporter` had the word of `prover`, whose certificate knows of no such proof.
    Contradict { reporter: String, prover: String, victim: String },
    /// The certificate of `prover` was not given.
    ProverCertificateMissing { reporter: String, prover: String, victim: String },
}

struct Death {
    teller: String,
    victim: NamedIncarnation,
    proof: String,
    /// The member that holds the proof, where that is another: it says so in its heartbeats.
    told_by: Option<String>,
    ms: i128,
}

/// Every death that one of these heard of from another host, held against that host's certificate.
pub fn cross_check(all: &[VerifiedCertificate]) -> Vec<CrossCheckResult> {
    let deaths: Vec<Death> = all.iter().flat_map(deaths).collect();
    let given = |host: &str| all.iter().any(|shown| shown.header.journal_host == host);
    let told = deaths.iter().filter_map(|death| Some((death, death.told_by.clone()?)));
    told.map(|(told, prover)| {
        let (teller, victim) = (told.teller.clone(), told.victim.host.clone());
        let proof = deaths.iter().find(|death| {
            let same_end = told.victim.life != ANY_INCARNATION || (death.ms - told.ms).abs() <= APART_MS;
            death.teller == prover && death.victim == told.victim && same_end
        });
        match proof {
            Some(death) => {
                CrossCheckResult::Agree { reporter: teller, prover, victim, proof: death.proof.clone() }
            }
            None if given(&prover) => CrossCheckResult::Contradict { reporter: teller, prover, victim },
            None => CrossCheckResult::ProverCertificateMissing { reporter: teller, prover, victim },
        }
    })
    .collect()
}

fn deaths(shown: &VerifiedCertificate) -> Vec<Death> {
    let one = |entry: &crate::JournalLine| {
        let Some(Event::Dead(record::Dead { victim, proof_kind: proof, basis, .. })) =
            incident::parse_event(entry)
        else {
            return None;
        };
        let told_by = basis.and_then(|basis| {
            if let ProofBasis::ReportedByPeer { reported_by: by } = basis { Some(by) } else { None }
        });
        let since = checked_since_epoch(humantime::parse_rfc3339(&entry.time).ok()?)?;
        let ms = i128::try_from(since.as_millis()).ok()?;
        Some(Death { teller: entry.host.clone(), victim, proof, told_by, ms })
    };
    shown.records.iter().filter_map(one).collect()
}
