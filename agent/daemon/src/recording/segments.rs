//! Lists and creates the files of a recording, called segments, and deletes old ones to stay within the
//! limits.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use palisade_journal::files;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::{MAX_SEGMENTS, RecordingOptions};

/// Returns the number and the path of each segment in `dir`, oldest first.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    files::list_numbered(dir, "", ".seg")
}

/// Creates the next segment, after deleting as many of the oldest ones as the limits require.
pub(super) fn create_next(options: &RecordingOptions) -> io::Result<(PathBuf, File)> {
    let dir = &options.dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    let mut existing = Vec::new();
    for (number, path) in list(dir)? {
        let bytes = fs::metadata(&path)?.len();
        existing.push((number, path, bytes));
    }
    let last_number = existing.last().map_or(0, |(number, ..)| *number);
    let mut total_bytes: u64 = existing.iter().map(|(.., bytes)| *bytes).sum();
    let mut count = existing.len();
    for (_, path, bytes) in &existing {
        // SAFE-12: the total size and the number of segments are limited.
        if total_bytes.saturating_add(options.max_segment_bytes) <= options.max_total_bytes
            && count < MAX_SEGMENTS
        {
            break;
        }
        PrivateFiles.remove(path)?;
        total_bytes -= bytes;
        count -= 1;
    }
    let path = dir.join(format!("{:08}.seg", last_number + 1));
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    Ok((path, file))
}
