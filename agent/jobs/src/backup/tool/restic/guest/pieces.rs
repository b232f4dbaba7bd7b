//! Divides a disk into pieces, so that restic reads only the parts that have changed. This module does no
//! I/O.
//!
//! Each *piece* is presented to restic as a file, such as `vda/00001/00000300`. A piece keeps its
//! modification time until the guest writes to it, so restic considers it unchanged and reuses it from the
//! previous snapshot. If restic does read a piece, it always gets the current data. Pieces that QEMU knows to
//! be all zeros are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The size of a piece. Any write makes the next backup read a whole piece. Smaller pieces would mean more
/// files for restic to track.
pub(crate) const PIECE_BYTES: u64 = 4 << 20;
/// restic stores a directory again whenever one of its files changes, so directories are kept small.
const PIECES_PER_FOLDER: u64 = 256;

/// The pieces of a disk in one backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskPieces {
    /// The size of the disk.
    pub(super) bytes: u64,
    #[serde(rename = "each")]
    pub(super) by_number: BTreeMap<u64, Piece>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Piece {
    /// The modification time that restic sees, as a Unix timestamp.
    pub(super) time_s: u64,
    /// The size of the piece, not counting blocks of zeros. `None` until restic has read the piece.
    #[serde(rename = "filled")]
    pub(super) non_zero_bytes: Option<u64>,
}

pub(super) fn piece_path(target: &str, number: u64) -> String {
    format!("{target}/{:05}/{number:08}", number / PIECES_PER_FOLDER)
}

/// Returns the byte range that a piece covers on a disk of `disk_bytes`.
pub(crate) fn piece_range(number: u64, disk_bytes: u64) -> Range<u64> {
    let start = number.saturating_mul(PIECE_BYTES).min(disk_bytes);
    start..start.saturating_add(PIECE_BYTES).min(disk_bytes)
}

/// Returns the numbers of the pieces that overlap a byte range.
pub(super) fn overlapping_pieces(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES)
}

/// The pieces of a disk in the previous backup, and which of them QEMU's dirty bitmap reports as changed
/// since.
pub(super) struct PreviousPieces {
    pub(super) pieces: DiskPieces,
    pub(super) changed_numbers: BTreeSet<u64>,
}

impl PreviousPieces {
    /// Returns the piece if it was saved before and has not changed since.
    fn unchanged_piece(&self, number: u64) -> Option<Piece> {
        if self.changed_numbers.contains(&number) {
            return None;
        }
        self.pieces.by_number.get(&number).copied()
    }
}

impl DiskPieces {
    /// Chooses the pieces for a new backup. `now_s` must be later than the time of every previous piece.
    pub(super) fn plan(
        bytes: u64,
        numbers_with_data: BTreeSet<u64>,
        previous: Option<&PreviousPieces>,
        now_s: u64,
    ) -> Self {
        // The last piece is always included, so that the size of the disk can be derived from the files.
        let last_number = overlapping_pieces(0..bytes).next_back();
        let mut by_number = BTreeMap::new();
        for number in numbers_with_data.into_iter().chain(last_number) {
            let unchanged = previous.and_then(|previous| previous.unchanged_piece(number));
            by_number.insert(number, unchanged.unwrap_or(Piece { time_s: now_s, non_zero_bytes: None }));
        }
        Self { bytes, by_number }
    }

    /// Returns the numbers of the pieces, with consecutive numbers merged into ranges.
    pub(super) fn number_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for &number in self.by_number.keys() {
            match ranges.last_mut() {
                Some(last) if last.end == number => last.end = number + 1,
                Some(_) | None => ranges.push(number..number + 1),
            }
        }
        ranges
    }

    /// Returns the size of the disk without its blocks of zeros, or `None` if restic has not read every
    /// changed piece.
    pub(super) fn non_zero_bytes(&self) -> Option<u64> {
        self.by_number.values().map(|piece| piece.non_zero_bytes).sum()
    }

    /// Whether a piece has changed although the dirty bitmap does not say so. `has_different_content` tells
    /// whether restic found the piece with a given number to be modified.
    pub(super) fn has_untracked_change(
        &self,
        previous: &PreviousPieces,
        has_different_content: impl Fn(u64) -> bool,
    ) -> bool {
        overlapping_pieces(0..self.bytes).filter(|number| !previous.changed_numbers.contains(number)).any(
            |number| {
                self.non_zero_bytes_in(number) != previous.pieces.non_zero_bytes_in(number)
                    || has_different_content(number)
            },
        )
    }

    fn non_zero_bytes_in(&self, number: u64) -> u64 {
        self.by_number.get(&number).and_then(|piece| piece.non_zero_bytes).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK_BYTES: u64 = 5 * PIECE_BYTES + 512;

    fn previous_backup(changed: &[u64]) -> PreviousPieces {
        let by_number =
            [0, 1, 2, 5].map(|number| (number, Piece { time_s: 7, non_zero_bytes: Some(512) })).into();
        PreviousPieces {
            pieces: DiskPieces { bytes: DISK_BYTES, by_number },
            changed_numbers: changed.iter().copied().collect(),
        }
    }

    #[test]
    fn only_previously_saved_and_unchanged_pieces_keep_their_time() {
        let times = |previous: Option<&PreviousPieces>| {
            let pieces = DiskPieces::plan(DISK_BYTES, [0, 1, 3].into(), previous, 9);
            assert_eq!((pieces.number_ranges(), pieces.non_zero_bytes()), (vec![0..2, 3..4, 5..6], None));
            pieces.by_number.values().map(|piece| piece.time_s).collect::<Vec<_>>()
        };
        assert_eq!(times(None), [9; 4]);
        assert_eq!(times(Some(&previous_backup(&[1, 2]))), [7, 9, 9, 7]);
        assert_eq!(overlapping_pieces(PIECE_BYTES - 1..2 * PIECE_BYTES), 0..2);
        assert_eq!(piece_range(5, DISK_BYTES), 5 * PIECE_BYTES..DISK_BYTES);
        assert_eq!(piece_path("vda", 300), "vda/00001/00000300");
    }

    #[test]
    fn a_change_that_the_bitmap_missed_is_detected() {
        for (numbers_with_data, marked, differing, expected) in [
            (&[0, 1, 2][..], &[][..], None, false),
            (&[0, 1], &[1, 2], Some(1), false),
            (&[0, 1, 2], &[2], Some(1), true),
            (&[0, 1], &[], None, true),
        ] {
            let previous = previous_backup(marked);
            let pieces =
                DiskPieces::plan(DISK_BYTES, numbers_with_data.iter().copied().collect(), Some(&previous), 9);
            assert_eq!(
                pieces.has_untracked_change(&previous, |number| Some(number) == differing),
                expected,
                "{numbers_with_data:?} {marked:?}"
            );
        }
    }
}
