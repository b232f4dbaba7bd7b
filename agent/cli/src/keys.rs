//! Creates and removes the files of cluster keys, witness keys and other generated secrets.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use palisade_os::destroy::{self, CreatedFile, KnownContent, OwnershipCheck as _};
use palisade_os::secret::{self, KEY_BYTES};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

use crate::command::CommandError;

/// Writes a new random key to `path`. Fails if the file exists.
pub(crate) fn create_key_file(path: &Path) -> io::Result<()> {
    write(path, generate_key()?.as_bytes())
}

/// Generates a random key in the text format of a key file.
pub(crate) fn generate_key() -> io::Result<Zeroizing<String>> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    SystemRandom::new()
        .fill(key.as_mut())
        .map_err(|_| io::Error::other("cannot get random bytes from the kernel"))?;
    Ok(secret::format_key(*key))
}

/// Moves an existing file at `path` out of the way, and tells the operator its new name.
pub(crate) fn rename_existing_file(path: &Path) -> Result<(), CommandError> {
    if let Some(new_path) =
        destroy::set_aside(path).map_err(|error| crate::command::io_error(path.display(), &error))?
    {
        eprintln!("note: {} already existed, and was kept as {}", path.display(), new_path.display());
    }
    Ok(())
}

/// Creates a file that only its owner can read, and syncs it and its directory to disk. Fails if the file
/// exists.
pub(crate) fn write(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let created = CreatedFile::from_path(path)?;
    let written = file.write_all(text).and_then(|()| file.sync_all());
    if let Err(error) = written {
        // Remove the incomplete file, which is useless and would block a retry.
        drop(created.remove(path));
        return Err(error);
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Deletes a key file if its content has the given SHA-256 digest. Returns whether the file was deleted.
pub(crate) fn remove_key(path: &Path, sha256: &[u8]) -> Result<bool, String> {
    let Ok(key) = KnownContent(|key: &[u8]| digest(&SHA256, key).as_ref() == sha256).claim(path) else {
        return Ok(false);
    };
    key.remove().map(|()| true).map_err(palisade_os::file::with_path(path))
}
