//! Tracks which blocks of a guest's disks contain something other than zeros.
//!
//! The total size of these blocks is reported as the size of a backup. Unlike the size of the backup's files,
//! it is comparable between full and incremental backups, between image formats, and on file systems that
//! compress.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::with_path;

/// The default cluster size of qcow2.
const BLOCK_BYTES: usize = 64 << 10;
static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
/// The file in a chain's folder that holds the block map of its newest backup.
pub(super) const BLOCK_MAP_FILE: &str = "palisade-blocks";

/// One bit for each block, which is set if the block has data. Keyed by the device name of the disk, such as
/// `vda`.
pub(super) struct BlockMap(BTreeMap<String, Vec<u8>>);

/// The part of some data that falls into one block.
pub(super) struct BlockPart<'a> {
    pub(super) offset: u64,
    pub(super) data: &'a [u8],
}

impl BlockPart<'_> {
    pub(super) fn is_zero(&self) -> bool {
        ZERO_BLOCK.starts_with(self.data)
    }
}

/// Splits `data`, which starts at `offset` on its disk, at the block boundaries.
pub(super) fn split_at_blocks(mut offset: u64, data: &[u8]) -> impl Iterator<Item = BlockPart<'_>> {
    let bytes_to_boundary = BLOCK_BYTES - (offset % BLOCK_BYTES as u64) as usize;
    let (first, rest) = data.split_at(bytes_to_boundary.min(data.len()));
    [first].into_iter().chain(rest.chunks(BLOCK_BYTES)).map(move |data| {
        let part = BlockPart { offset, data };
        offset += data.len() as u64;
        part
    })
}

impl BlockMap {
    /// Returns the map of empty disks with these sizes.
    pub(super) fn new(sizes: &BTreeMap<String, u64>) -> Self {
        let empty_bitmap = |size: &u64| vec![0; size.div_ceil(8 * BLOCK_BYTES as u64) as usize];
        Self(sizes.iter().map(|(target, size)| (target.clone(), empty_bitmap(size))).collect())
    }

    pub(super) fn load(folder: &Path) -> Option<Self> {
        let encoded: BTreeMap<String, String> =
            serde_json::from_slice(&fs::read(folder.join(BLOCK_MAP_FILE)).ok()?).ok()?;
        let decode = |(target, text)| Some((target, BASE64_STANDARD.decode(text).ok()?));
        encoded.into_iter().map(decode).collect::<Option<_>>().map(Self)
    }

    pub(super) fn store(&self, folder: &Path) -> Result<(), String> {
        let encoded: BTreeMap<_, _> =
            self.0.iter().map(|(target, bits)| (target, BASE64_STANDARD.encode(bits))).collect();
        let path = folder.join(BLOCK_MAP_FILE);
        fs::write(&path, serde_json::json!(encoded).to_string()).map_err(with_path(&path))
    }

    pub(super) fn record_write(&mut self, target: &str, offset: u64, data: &[u8]) {
        let Some(bits) = self.0.get_mut(target) else { return };
        for part in split_at_blocks(offset, data) {
            let block = (part.offset / BLOCK_BYTES as u64) as usize;
            let Some(byte) = bits.get_mut(block / 8) else { continue };
            let mask = 1 << (block % 8);
            if !part.is_zero() {
                *byte |= mask;
            } else if part.data.len() == BLOCK_BYTES {
                // Zeros in just a part of a block say nothing about the rest of it.
                *byte &= !mask;
            }
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.0.values().flatten().map(|byte| u64::from(byte.count_ones())).sum::<u64>() * BLOCK_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_counted_once_until_it_is_completely_zeroed() {
        let mut blocks = BlockMap::new(&[("vda".to_owned(), 1 << 20)].into());
        for (offset, length, byte, expected) in [
            (0, 3 * BLOCK_BYTES, 1, 3),
            (BLOCK_BYTES, BLOCK_BYTES, 2, 3),
            (512, 2 * BLOCK_BYTES, 0, 2),
            (5 * BLOCK_BYTES - 1, 2, 1, 4),
        ] {
            blocks.record_write("vda", offset as u64, &vec![byte; length]);
            assert_eq!(blocks.used_bytes(), expected * BLOCK_BYTES as u64);
        }
    }
}
