//! Decides which pieces of a disk restic is shown, and with which times. It reads no clock and no file.
//!
//! Each piece is a file, such as `vda/00001/00000300`. A piece keeps its time until the guest writes to it, so restic takes it over from the
//! last snapshot by its own rule. Whatever restic does read is the present data. A piece that QEMU knows to have only zeros is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A write costs the next backup at least so many bytes. A smaller size would cost it more files.
pub(crate) const PIECE_BYTES: u64 = 4 << 20;
/// restic stores a directory anew if one of its files has changed.
const PIECES_PER_FOLDER: u64 = 256;

/// The pieces of a disk in one backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskPieces {
    /// The size of the disk.
    pub(super) bytes: u64,
    /// By their numbers.
    #[serde(rename = "each")]
    pub(super) by_number: BTreeMap<u64, Piece>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Piece {
    pub(super) time_s: u64,
    /// Its bytes without blocks of zeros. `None`: restic has yet to read it.
    #[serde(rename = "filled")]
    pub(super) non_zero_bytes: Option<u64>,
}

pub(super) fn piece_path(target: &str, number: u64) -> String {
    format!("{target}/{:05}/{number:08}", number / PIECES_PER_FOLDER)
}

/// The bytes that a piece has of a disk of this size.
pub(crate) fn piece_range(number: u64, disk_bytes: u64) -> Range<u64> {
    let begin = number.saturating_mul(PIECE_BYTES).min(disk_bytes);
    begin..begin.saturating_add(PIECE_BYTES).min(disk_bytes)
}

/// The numbers of the pieces that have any of these bytes.
pub(super) fn overlapping_pieces(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES)
}

/// What is known of a disk from its last backup.
pub(super) struct PreviousPieces {
    pub(super) pieces: DiskPieces,
    pub(super) changed_numbers: BTreeSet<u64>,
}

impl DiskPieces {
    /// `now_s` is later than every earlier time. The last piece is always there, so that the files tell the size of the disk.
    pub(super) fn plan(
        bytes: u64,
        with_data: BTreeSet<u64>,
        earlier: Option<&PreviousPieces>,
        now_s: u64,
    ) -> Self {
        let piece = |number| {
            let unchanged = earlier.filter(|earlier| !earlier.changed_numbers.contains(&number));
            let same = unchanged.and_then(|earlier| earlier.pieces.by_number.get(&number));
            (number, same.copied().unwrap_or(Piece { time_s: now_s, non_zero_bytes: None }))
        };
        Self {
            bytes,
            by_number: with_data
                .into_iter()
                .chain(overlapping_pieces(0..bytes).next_back())
                .map(piece)
                .collect(),
        }
    }

    /// Their numbers, with neighbours joined.
    pub(super) fn number_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for number in self.by_number.keys() {
            let start = ranges.pop_if(|last| last.end == *number).map_or(*number, |last| last.start);
            ranges.push(start..number + 1);
        }
        ranges
    }

    /// The bytes of the disk without blocks of zeros. `None`: restic has not read a changed piece.
    pub(super) fn non_zero_bytes(&self) -> Option<u64> {
        self.by_number.values().map(|piece| piece.non_zero_bytes).sum()
    }

    /// Whether a piece has other data than before, although the bitmap has not marked it. `differs` is restic's word on its content.
    pub(super) fn has_untracked_change(
        &self,
        earlier: &PreviousPieces,
        differs: impl Fn(u64) -> bool,
    ) -> bool {
        let filled =
            |of: &Self, number| of.by_number.get(&number).and_then(|piece| piece.non_zero_bytes).unwrap_or(0);
        let mut unmarked =
            overlapping_pieces(0..self.bytes).filter(|number| !earlier.changed_numbers.contains(number));
        unmarked.any(|number| filled(self, number) != filled(&earlier.pieces, number) || differs(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 5 * PIECE_BYTES + 512;

    fn earlier(changed: &[u64]) -> PreviousPieces {
        let each = [0, 1, 2, 5].map(|number| (number, Piece { time_s: 7, non_zero_bytes: Some(512) })).into();
        PreviousPieces {
            pieces: DiskPieces { bytes: BYTES, by_number: each },
            changed_numbers: changed.iter().copied().collect(),
        }
    }

    #[test]
    fn only_a_piece_that_was_saved_and_not_written_since_keeps_its_time() {
        let times = |earlier: Option<&PreviousPieces>| {
            let pieces = DiskPieces::plan(BYTES, [0, 1, 3].into(), earlier, 9);
            assert_eq!((pieces.number_ranges(), pieces.non_zero_bytes()), (vec![0..2, 3..4, 5..6], None));
            pieces.by_number.values().map(|piece| piece.time_s).collect::<Vec<_>>()
        };
        assert_eq!(times(None), [9; 4]);
        assert_eq!(times(Some(&earlier(&[1, 2]))), [7, 9, 9, 7]);
        assert_eq!(overlapping_pieces(PIECE_BYTES - 1..2 * PIECE_BYTES), 0..2);
        assert_eq!(piece_range(5, BYTES), 5 * PIECE_BYTES..BYTES);
        assert_eq!(piece_path("vda", 300), "vda/00001/00000300");
    }

    #[test]
    fn a_change_without_a_mark_contradicts_the_bitmap() {
        for (with_data, marked, differing, expected) in [
            (&[0, 1, 2][..], &[][..], None, false),
            (&[0, 1], &[1, 2], Some(1), false),
            (&[0, 1, 2], &[2], Some(1), true),
            (&[0, 1], &[], None, true),
        ] {
            let earlier = earlier(marked);
            let pieces = DiskPieces::plan(BYTES, with_data.iter().copied().collect(), Some(&earlier), 9);
            assert_eq!(
                pieces.has_untracked_change(&earlier, |number| Some(number) == differing),
                expected,
                "{with_data:?} {marked:?}"
            );
        }
    }
}
