//! Which blocks of a disk hold something other than zeros. Their number is the size of a backup. Unlike the size of its files, this size means
//! the same for a full backup and an increment, for each image format, and on a file system that compresses.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::with_path;

/// The usual cluster of qcow2.
const BLOCK: usize = 64 << 10;
static ZEROS: [u8; BLOCK] = [0; BLOCK];
/// In a chain: the blocks of its newest backup.
pub(super) const BLOCK_MAP_FILE: &str = "palisade-blocks";

/// A bit for each block, by the target of the disk.
pub(super) struct BlockMap(BTreeMap<String, Vec<u8>>);

/// Divides data at the borders of the blocks. Each part has its offset, and whether it has only zeros.
pub(super) fn split_at_blocks(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, &[u8], bool)> {
    let (first, rest) = data.split_at((BLOCK - (offset % BLOCK as u64) as usize).min(data.len()));
    [first].into_iter().chain(rest.chunks(BLOCK)).scan(offset, |next, part| {
        let offset = std::mem::replace(next, *next + part.len() as u64);
        Some((offset, part, ZEROS.starts_with(part)))
    })
}

impl BlockMap {
    /// Empty disks of these sizes.
    pub(super) fn new(sizes: &BTreeMap<String, u64>) -> Self {
        let empty = |size: &u64| vec![0; size.div_ceil(8 * BLOCK as u64) as usize];
        Self(sizes.iter().map(|(target, size)| (target.clone(), empty(size))).collect())
    }

    pub(super) fn load(folder: &Path) -> Option<Self> {
        let texts: BTreeMap<String, String> =
            serde_json::from_slice(&fs::read(folder.join(BLOCK_MAP_FILE)).ok()?).ok()?;
        let decoded = |(target, text)| Some((target, BASE64_STANDARD.decode(text).ok()?));
        texts.into_iter().map(decoded).collect::<Option<_>>().map(Self)
    }

    pub(super) fn store(&self, folder: &Path) -> Result<(), String> {
        let texts: BTreeMap<_, _> =
            self.0.iter().map(|(target, bits)| (target, BASE64_STANDARD.encode(bits))).collect();
        let path = folder.join(BLOCK_MAP_FILE);
        fs::write(&path, serde_json::json!(texts).to_string()).map_err(with_path(&path))
    }

    pub(super) fn record_write(&mut self, target: &str, offset: u64, data: &[u8]) {
        let Some(bits) = self.0.get_mut(target) else { return };
        for (offset, part, is_zero) in split_at_blocks(offset, data) {
            let block = (offset / BLOCK as u64) as usize;
            match bits.get_mut(block / 8) {
                Some(byte) if !is_zero => *byte |= 1 << (block % 8),
                Some(byte) if part.len() == BLOCK => *byte &= !(1 << (block % 8)),
                Some(_) | None => {}
            }
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.0.values().flatten().map(|byte| u64::from(byte.count_ones())).sum::<u64>() * BLOCK as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_counts_once_and_until_all_of_it_is_zero() {
        let mut blocks = BlockMap::new(&[("vda".to_owned(), 1 << 20)].into());
        for (offset, length, byte, expected) in
            [(0, 3 * BLOCK, 1, 3), (BLOCK, BLOCK, 2, 3), (512, 2 * BLOCK, 0, 2), (5 * BLOCK - 1, 2, 1, 4)]
        {
            blocks.record_write("vda", offset as u64, &vec![byte; length]);
            assert_eq!(blocks.used_bytes(), expected * BLOCK as u64);
        }
    }
}
