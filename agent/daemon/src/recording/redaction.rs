//! SAFE-6: a segment for `palisade report`, whose configurations have only what is known to be harmless.

use palisade_config::{Cluster, RedactedConfig};
use palisade_core::EngineInput;

use super::SegmentReader;
use super::format::MAGIC;
use super::frame::{self, ParsedFrame};

/// Each text keeps its length, so only the checks of the frames change. `None`: the segment cannot be read, or a replay would differ.
#[must_use]
pub fn redact_segment(bytes: Vec<u8>) -> Option<Vec<u8>> {
    let mut segment = SegmentReader::parse(bytes.clone()).ok()?;
    let mut written = vec![segment.config().clone()];
    written.extend(
        segment.by_ref().filter_map(|step| {
            if let EngineInput::ConfigReloaded(new) = step.input { Some(new) } else { None }
        }),
    );
    let mut texts = Vec::new();
    for (at, one) in written.iter().enumerate() {
        let blanked = RedactedConfig::parse(one.text())?.blanked_text();
        // The snapshot has the first digest.
        Cluster::parse(&blanked, "")
            .ok()
            .filter(|cluster| at == 0 || cluster.digest() == one.cluster().digest())?;
        texts.push((one.text().as_bytes(), blanked.into_bytes()));
    }
    // A text may begin with an earlier one.
    texts.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    let (mut rest, mut new) = (bytes.get(MAGIC.len()..segment.bytes_read())?, MAGIC.to_vec());
    while let ParsedFrame::Frame(body, length) = frame::parse(rest) {
        let mut body = body.to_vec();
        for (text, blanked) in &texts {
            if let Some(at) = body.windows(text.len()).position(|window| window == *text) {
                body.splice(at..at + text.len(), blanked.iter().copied());
            }
        }
        frame::append(&mut new, &body);
        rest = rest.get(length..)?;
    }
    Some(new)
}
