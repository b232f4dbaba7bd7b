//! The recording's files: names, the next one, the bound on all of them.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use palisade_journal::files;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::{RecordingOptions, SEGMENTS_MAX};

/// The segments in `dir`, oldest first.
///
/// # Errors
/// The directory cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    files::list_numbered(dir, "", ".seg")
}

/// Makes the next segment, and removes the oldest ones so that it has room within the limits.
pub(super) fn create_next(options: &RecordingOptions) -> io::Result<(PathBuf, File)> {
    let dir = &options.dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    let mut kept = Vec::new();
    for (number, path) in list(dir)? {
        let bytes = fs::metadata(&path)?.len();
        kept.push((number, path, bytes));
    }
    let last = kept.last().map_or(0, |(number, ..)| *number);
    let mut total: u64 = kept.iter().map(|(.., bytes)| *bytes).sum();
    let mut count = kept.len();
    for (_, path, bytes) in &kept {
        // SAFE-12: the bound on all segments together.
        if total.saturating_add(options.max_segment_bytes) <= options.max_total_bytes && count < SEGMENTS_MAX
        {
            break;
        }
        PrivateFiles.remove(path)?;
        total -= bytes;
        count -= 1;
    }
    let path = dir.join(format!("{:08}.seg", last + 1));
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    Ok((path, file))
}
