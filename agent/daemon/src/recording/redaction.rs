//! Removes possible secrets from a segment (one file of a recording) before `palisade report` includes it in
//! a support bundle.
//!
//! SAFE-6: a segment contains the full text of each configuration that was in effect. Every value in these
//! texts that is not known to be harmless is blanked out.
//!
//! Tags such as SAFE-6 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_config::{Cluster, RedactedConfig};
use palisade_core::EngineInput;

use super::SegmentReader;
use super::format::MAGIC;
use super::frame::{self, ParsedFrame};

/// Returns the segment with its configurations redacted, or `None` if the segment cannot be read, or if the
/// redaction would change the result of a replay.
///
/// Blanking preserves the length of each text, so the serialised data around it stays valid, and only the
/// checksums of the frames change.
#[must_use]
pub fn redact_segment(bytes: Vec<u8>) -> Option<Vec<u8>> {
    let mut segment = SegmentReader::parse(bytes.clone()).ok()?;
    let mut configs = vec![segment.config().clone()];
    for step in segment.by_ref() {
        if let EngineInput::ConfigReloaded(config) = step.input {
            configs.push(config);
        }
    }

    let mut replacements = Vec::new();
    for (index, config) in configs.iter().enumerate() {
        let blanked = RedactedConfig::parse(config.text())?.blanked_text();
        let blanked_cluster = Cluster::parse(&blanked, "").ok()?;
        // A replay computes the digest (hash) of each reloaded configuration from its text. If blanking
        // changed that digest, the replay would differ from the recording. The first configuration is not
        // affected, because its digest is stored in the segment.
        let is_reloaded = index > 0;
        if is_reloaded && blanked_cluster.digest() != config.cluster().digest() {
            return None;
        }
        replacements.push((config.text().as_bytes(), blanked.into_bytes()));
    }
    // Longer texts are replaced first, because one text may be a prefix of another.
    replacements.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));

    let mut rest = bytes.get(MAGIC.len()..segment.bytes_read())?;
    let mut redacted = MAGIC.to_vec();
    while let ParsedFrame::Frame(body, length) = frame::parse(rest) {
        let mut body = body.to_vec();
        for (text, blanked) in &replacements {
            if let Some(start) = body.windows(text.len()).position(|window| window == *text) {
                body.splice(start..start + text.len(), blanked.iter().copied());
            }
        }
        frame::append(&mut redacted, &body);
        rest = rest.get(length..)?;
    }
    Some(redacted)
}
