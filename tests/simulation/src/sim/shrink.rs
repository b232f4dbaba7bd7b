//! Shrinks a failing history, by removing faults for as long as the same invariant still fails. The shorter
//! history is much easier to debug.

use std::collections::BTreeSet;

use super::{HistorySpec, SimReport, run_with_faults};

/// Shrinking stops after about this many runs.
const MAX_TRIES: usize = 2000;

/// Returns the indexes of the smallest set of faults that was found to violate the same invariant, and the
/// report of that history. Returns `None` if the history does not fail.
#[must_use]
pub fn shrink(history: HistorySpec) -> Option<(BTreeSet<usize>, SimReport)> {
    let original = run_with_faults(history, |_| true, false);
    let invariant = failed_invariant(&original)?;
    let mut kept: BTreeSet<usize> = (0..original.fault_count).collect();
    let mut tries = 0;
    let mut chunk_size = kept.len().div_ceil(2).max(1);
    // Try to remove ever smaller chunks, until no single fault can be removed.
    loop {
        let mut has_shrunk = false;
        let indexes: Vec<usize> = kept.iter().copied().collect();
        for chunk in indexes.chunks(chunk_size) {
            let fewer: BTreeSet<usize> =
                kept.iter().copied().filter(|index| !chunk.contains(index)).collect();
            tries += 1;
            if still_fails(history, &fewer, &invariant) {
                (kept, has_shrunk) = (fewer, true);
            }
        }
        if tries > MAX_TRIES || (chunk_size == 1 && !has_shrunk) {
            break;
        }
        chunk_size = if has_shrunk { chunk_size.min(kept.len().max(1)) } else { chunk_size.div_ceil(2) };
    }
    let report = run_with_faults(history, |index| kept.contains(&index), true);
    Some((kept, report))
}

fn still_fails(history: HistorySpec, kept: &BTreeSet<usize>, invariant: &str) -> bool {
    self::failed_invariant(&run_with_faults(history, |index| kept.contains(&index), false)).as_deref()
        == Some(invariant)
}

/// Returns the tag of the violated invariant, such as `I2` or `SAFE-8`.
#[must_use]
pub fn failed_invariant(report: &SimReport) -> Option<String> {
    let failure = report.failure.as_ref()?;
    Some(failure.split(':').next().unwrap_or_default().to_owned())
}
