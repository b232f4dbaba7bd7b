//! Makes files sparse, either by skipping zeros while writing or by punching holes afterwards (see
//! fallocate(2)).

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

const READ_CHUNK_BYTES: u64 = 1 << 20;
/// The granularity at which zeros are detected.
const BLOCK_BYTES: usize = 4096;
/// The minimum size of a punched hole. A shorter hole would only fragment the file.
const MIN_HOLE_BYTES: usize = 64 << 10;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// Consecutive blocks that either are all zeros, or all contain data.
struct Extent<'a> {
    offset: u64,
    bytes: &'a [u8],
    is_zero: bool,
}

/// Splits `content` into extents, and calls `on_extent` for each. Returns the length of the content.
fn for_each_extent(
    mut content: impl Read,
    mut on_extent: impl FnMut(Extent<'_>) -> io::Result<()>,
) -> io::Result<u64> {
    let mut offset = 0;
    let mut chunk = Vec::new();
    while content.by_ref().take(READ_CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        let zero_flags: Vec<bool> =
            chunk.chunks(BLOCK_BYTES).map(|block| [0; BLOCK_BYTES].starts_with(block)).collect();
        let mut rest = chunk.as_slice();
        for equal_flags in zero_flags.chunk_by(|left, right| left == right) {
            let (bytes, after) = rest.split_at(rest.len().min(equal_flags.len() * BLOCK_BYTES));
            on_extent(Extent { offset, bytes, is_zero: equal_flags.contains(&true) })?;
            offset += bytes.len() as u64;
            rest = after;
        }
        chunk.clear();
    }
    Ok(offset)
}

/// Writes `content` to a new file, leaving holes in place of zeros.
pub(super) fn write_sparse(content: impl Read, path: &Path) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let length = for_each_extent(content, |extent| {
        if extent.is_zero { Ok(()) } else { file.write_all_at(extent.bytes, extent.offset) }
    })?;
    file.set_len(length)?;
    // A network file system may not report that it is full until the file is synced.
    file.sync_all()
}

/// Deallocates the zeros in a file, unless the file already has holes.
pub(super) fn punch_holes(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).custom_flags(nix::libc::O_NOFOLLOW).open(path)?;
    // The file may already have been processed through another hard link.
    let metadata = file.metadata()?;
    if metadata.blocks().saturating_mul(STAT_BLOCK_BYTES) < metadata.len() {
        return Ok(());
    }

    for_each_extent(&file, |extent| {
        if extent.is_zero
            && extent.bytes.len() >= MIN_HOLE_BYTES
            && let Ok(offset) = extent.offset.try_into()
            && let Ok(length) = extent.bytes.len().try_into()
        {
            // If the file system does not support holes, the zeros simply stay.
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            let _ = fallocate(&file, flags, offset, length);
        }
        Ok(())
    })?;
    Ok(())
}
