//! Zeros in the content of a file become holes (fallocate(2)).

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

/// So many bytes are read at once.
const READ: u64 = 1 << 20;
/// Zeros are looked for in blocks of this size.
const BLOCK: usize = 4096;
/// A shorter hole would only fragment its file.
const HOLE_MIN: u64 = 64 << 10;

/// Hands on each run of blocks with its offset, and whether it has only zeros. Returns the length of the content.
fn runs(mut content: impl Read, mut take: impl FnMut(u64, &[u8], bool) -> io::Result<()>) -> io::Result<u64> {
    let (mut offset, mut piece) = (0, Vec::new());
    while content.by_ref().take(READ).read_to_end(&mut piece)? > 0 {
        let are_zeros: Vec<bool> = piece.chunks(BLOCK).map(|block| [0; BLOCK].starts_with(block)).collect();
        let mut rest = piece.as_slice();
        for run in are_zeros.chunk_by(|one, next| one == next) {
            let bytes;
            (bytes, rest) = rest.split_at(rest.len().min(run.len() * BLOCK));
            take(offset, bytes, run.contains(&true))?;
            offset += bytes.len() as u64;
        }
        piece.clear();
    }
    Ok(offset)
}

/// Writes a new file without its zeros. restic has checked each piece against its id.
pub(super) fn write_sparse(content: impl Read, path: &Path) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let length = runs(
        content,
        |offset, bytes, are_zeros| if are_zeros { Ok(()) } else { file.write_all_at(bytes, offset) },
    )?;
    file.set_len(length)?;
    // A file server tells only now that it is full.
    file.sync_all()
}

/// Frees the zeros of a file that has no holes yet.
pub(super) fn punch_holes(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).custom_flags(nix::libc::O_NOFOLLOW).open(path)?;
    // Another name of the file has had its turn.
    if file.metadata().map(|found| found.blocks().saturating_mul(512) < found.len())? {
        return Ok(());
    }
    let mut holes = |offset: u64, bytes: &[u8], are_zeros: bool| {
        let place = offset.try_into().ok().zip(bytes.len().try_into().ok());
        if let Some((offset, length)) = place.filter(|_| are_zeros && bytes.len() as u64 >= HOLE_MIN) {
            // A file system without holes keeps the zeros.
            let _ = fallocate(
                &file,
                FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE,
                offset,
                length,
            );
        }
        Ok(())
    };
    runs(&file, &mut holes).map(drop)
}
