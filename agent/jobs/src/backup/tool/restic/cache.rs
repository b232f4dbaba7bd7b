//! Locates and repairs restic's local cache.
//!
//! Without the cache, every command would download the repository's whole index. If a cached file is damaged,
//! restic 0.14 blames the repository and never fetches the file again, so Palisade deletes such files itself.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file;
use palisade_os::sync::lock;
use sha2::{Digest as _, Sha256};

pub(super) fn folder() -> PathBuf {
    std::env::var_os("RESTIC_CACHE_DIR").unwrap_or_else(|| "/var/cache/palisade/restic".into()).into()
}

/// Deletes the damaged files in the cache. Returns whether any were deleted since `command_started_at`, in
/// which case they may have caused that command to fail.
pub(super) fn remove_damaged_files(command_started_at: Instant) -> bool {
    // Parallel commands fail on the same file, but only the first caller finds it. The other callers learn of
    // the repair from `LAST_REPAIR`.
    static LAST_REPAIR: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last_repair = lock(&LAST_REPAIR);

    // Cached files are at `REPOSITORY/KIND/xx/ID` ("Local Cache" in restic's manual). Listing errors are
    // ignored, because the upper levels contain plain files too. If a damaged file is missed, restic's error
    // is reported.
    let children = |folder: PathBuf| file::list(&folder).unwrap_or_default().into_iter();
    let mut has_removed = false;
    for path in children(folder()).flat_map(children).flat_map(children).flat_map(children) {
        if is_damaged(&path) && PrivateFiles.remove(&path).is_ok() {
            has_removed = true;
        }
    }

    if has_removed {
        *last_repair = Some(Instant::now());
    }
    last_repair.is_some_and(|repaired_at| repaired_at > command_started_at)
}

/// Whether a cached file's content no longer matches its name, which is the SHA-256 of the content.
fn is_damaged(path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let is_hash = name.len() == 2 * Sha256::output_size();
    is_hash && sha256_of_file(path).is_ok_and(|hash| hash != name)
}

fn sha256_of_file(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 * 1024];
    while let length @ 1.. = file.read(&mut buffer)? {
        hasher.update(buffer.get(..length).unwrap_or_default());
    }
    Ok(hex::encode(hasher.finalize()))
}
