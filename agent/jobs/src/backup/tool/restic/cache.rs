//! Where restic keeps what it knows of each repository. Without it, every command would read the whole index. restic 0.14 reports a damaged
//! file of its cache as one of the repository, and never fetches it again.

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

/// Returns whether a command that has `begun` then may have read one. Each file lies at `REPOSITORY/KIND/xx/ID`, and its id is its SHA-256
/// (restic's manual, "Local Cache").
pub(super) fn remove_damaged_files(begun: Instant) -> bool {
    // Two commands that run at a time fail at the same file, and only the first one finds it.
    static REPAIRED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut repaired = lock(&REPAIRED);
    // Files lie among the folders. If a damaged one is missed, the error of restic is reported.
    let inside = |folder: PathBuf| file::list(&folder).unwrap_or_default().into_iter();
    let files = inside(folder()).flat_map(inside).flat_map(inside).flat_map(inside);
    if files.filter(|file| is_damaged(file) && PrivateFiles.remove(file).is_ok()).count() > 0 {
        *repaired = Some(Instant::now());
    }
    repaired.is_some_and(|at| at > begun)
}

fn is_damaged(path: &Path) -> bool {
    let id = path
        .file_name()
        .and_then(|name| name.to_str())
        .filter(|name| name.len() == 2 * Sha256::output_size());
    id.is_some_and(|id| sum_of(path).is_ok_and(|sum| sum != id))
}

fn sum_of(path: &Path) -> io::Result<String> {
    let (mut file, mut sum, mut piece) = (File::open(path)?, Sha256::new(), vec![0; 1 << 16]);
    while let bytes @ 1.. = file.read(&mut piece)? {
        sum.update(piece.get(..bytes).unwrap_or_default());
    }
    Ok(hex::encode(sum.finalize()))
}
