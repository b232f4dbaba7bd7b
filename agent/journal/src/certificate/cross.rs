//! Certificates of several hosts held against one another: what one host alone could rewrite, it cannot rewrite in the others'
//! journals.

use palisade_core::record::{self, Event, NamedIncarnation, ProofBasis};
use palisade_os::time::checked_since_epoch;

use super::Shown;
use crate::incident::{self, ANY_LIFE};

/// A life ends once, whatever the clocks of the hosts said then. The proof of a cold start is about any life of a host: such proofs are told
/// apart by their time, which may differ by so much.
const APART_MS: i128 = 60_000;

/// The comparison of two certificates about one life.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each line says what its fields are")]
pub enum Finding {
    /// They agree: `teller` had the word of `prover`, whose certificate holds the proof.
    Agree { teller: String, prover: String, victim: String, proof: String },
    /// `teller` had the word of `prover`, whose certificate knows of no such proof.
    Contradict { teller: String, prover: String, victim: String },
    /// The certificate of `prover` was not given.
    Unheard { teller: String, prover: String, victim: String },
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
pub fn check(all: &[Shown]) -> Vec<Finding> {
    let deaths: Vec<Death> = all.iter().flat_map(deaths).collect();
    let given = |host: &str| all.iter().any(|shown| shown.head.journal_of == host);
    let told = deaths.iter().filter_map(|death| Some((death, death.told_by.clone()?)));
    told.map(|(told, prover)| {
        let (teller, victim) = (told.teller.clone(), told.victim.host.clone());
        let proof = deaths.iter().find(|death| {
            let same_end = told.victim.life != ANY_LIFE || (death.ms - told.ms).abs() <= APART_MS;
            death.teller == prover && death.victim == told.victim && same_end
        });
        match proof {
            Some(death) => Finding::Agree { teller, prover, victim, proof: death.proof.clone() },
            None if given(&prover) => Finding::Contradict { teller, prover, victim },
            None => Finding::Unheard { teller, prover, victim },
        }
    })
    .collect()
}

fn deaths(shown: &Shown) -> Vec<Death> {
    let one = |entry: &crate::Line| {
        let Some(Event::Dead(record::Dead { victim, proof_kind: proof, basis, .. })) = incident::event(entry)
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
    shown.entries.iter().filter_map(one).collect()
}
