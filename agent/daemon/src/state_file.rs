//! A checksummed file in `/run` that lets the agent's state survive a restart of the process, but not a
//! reboot.
//!
//! The file consists of a magic line, the boot ID, a SHA-256 checksum and the content, which this module does
//! not interpret.
//!
//! An unreadable file is never treated as a missing one. The state records promises to other hosts, such as
//! votes. An agent that cannot read it might break those promises, so it has to reboot the host instead of
//! starting afresh.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use ring::digest;

use crate::identity::BootId;

/// The first line of the file. The number changes whenever the layout does.
const MAGIC: &[u8] = b"palisade standing 1\n";
/// The size limit for the content. This is far more than the state for 32 hosts and 256 workloads needs.
const MAX_CONTENT_BYTES: usize = 256 * 1024;
const BOOT_ID_BYTES: usize = 36;
const DIGEST_BYTES: usize = 32;

/// The file that holds this boot's state.
pub(crate) struct StateFile {
    path: PathBuf,
    boot_id: BootId,
}

/// The error for a file that exists but cannot be used. The host may already have joined the cluster during
/// this boot, so the agent must not treat this as a first start.
#[derive(Debug)]
pub(crate) enum LoadError {
    /// Reading the file has failed.
    Read { path: PathBuf, source: io::Error },
    /// The file is damaged, or has an unknown format.
    Corrupt { path: PathBuf, problem: &'static str },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, source } => write!(f, "{}: {source}", path.display()),
            Self::Corrupt { path, problem } => write!(f, "{}: {problem}", path.display()),
        }
    }
}

impl std::error::Error for LoadError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Read { source, .. } => Some(source),
            Self::Corrupt { .. } => None,
        }
    }
}

impl StateFile {
    /// Creates a handle for the file at `path`, whose directory must exist.
    pub(crate) fn new(path: &Path, boot_id: &BootId) -> Self {
        Self { path: path.to_owned(), boot_id: boot_id.clone() }
    }

    /// Replaces the content atomically. The file is not synced, because it does not have to survive a reboot.
    pub(crate) fn save(&self, content: &[u8]) -> io::Result<()> {
        if content.len() > MAX_CONTENT_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("the agent's state is too large: {} bytes", content.len()),
            ));
        }
        file::replace(&self.path, &self.encode(content), FileAccess::Private, Durability::ProcessCrash)
    }

    /// Deletes the file, so that the next load finds no state.
    pub(crate) fn remove(&self) -> io::Result<()> {
        PrivateFiles.remove(&self.path)
    }

    /// Adds the header to `content`.
    fn encode(&self, content: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(MAGIC.len() + BOOT_ID_BYTES + DIGEST_BYTES + content.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(self.boot_id.as_str().as_bytes());
        bytes.extend_from_slice(checksum(self.boot_id.as_str().as_bytes(), content).as_ref());
        bytes.extend_from_slice(content);
        bytes
    }

    /// Returns the content that was last saved during this boot, if any. A file from an earlier boot is
    /// ignored, in case `/run` is not a tmpfs.
    pub(crate) fn load(&self) -> Result<Option<Vec<u8>>, LoadError> {
        let read_error = |source| LoadError::Read { path: self.path.clone(), source };
        let file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(read_error(error)),
        };
        let header_bytes = MAGIC.len() + BOOT_ID_BYTES + DIGEST_BYTES;
        let mut bytes = Vec::new();
        file.take((header_bytes + MAX_CONTENT_BYTES + 1) as u64)
            .read_to_end(&mut bytes)
            .map_err(read_error)?;
        self.decode(&bytes)
    }

    /// Verifies the header, and returns the content if it belongs to this boot.
    fn decode(&self, bytes: &[u8]) -> Result<Option<Vec<u8>>, LoadError> {
        let corrupt = |problem| LoadError::Corrupt { path: self.path.clone(), problem };
        let rest = bytes
            .strip_prefix(MAGIC)
            .ok_or_else(|| corrupt("this version of the agent cannot read the format of this file"))?;
        let (boot_id, rest) =
            rest.split_at_checked(BOOT_ID_BYTES).ok_or_else(|| corrupt("the file is incomplete"))?;
        let (stored_checksum, content) =
            rest.split_at_checked(DIGEST_BYTES).ok_or_else(|| corrupt("the file is incomplete"))?;
        if checksum(boot_id, content).as_ref() != stored_checksum {
            return Err(corrupt("the checksum does not match the content"));
        }
        if boot_id != self.boot_id.as_str().as_bytes() {
            return Ok(None);
        }
        Ok(Some(content.to_vec()))
    }
}

/// Returns the checksum of the boot ID and the content. If the ID were not covered, a file with a damaged ID
/// would seem to be from an earlier boot, and would be ignored instead of reported as corrupt.
fn checksum(boot_id: &[u8], content: &[u8]) -> digest::Digest {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(boot_id);
    context.update(content);
    context.finish()
}

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    fn state_file(dir: &TempDir) -> StateFile {
        StateFile::new(&dir.path().join("standing"), &crate::identity::boot_id().unwrap())
    }

    #[test]
    fn the_most_recently_saved_content_is_loaded() {
        let dir = TempDir::new();
        let file = state_file(&dir);
        assert!(file.load().unwrap().is_none());
        for content in [&b""[..], b"one", &[7; MAX_CONTENT_BYTES], b"two"] {
            file.save(content).unwrap();
            assert_eq!(file.load().unwrap().unwrap(), content);
        }
        assert!(file.save(&vec![0; MAX_CONTENT_BYTES + 1]).is_err());
        assert_eq!(file.load().unwrap().unwrap(), b"two");
        let mode =
            std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file.path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_damaged_or_truncated_file_is_an_error_rather_than_missing() {
        let dir = TempDir::new();
        let file = state_file(&dir);
        file.save(b"life 3, admitted").unwrap();
        let bytes = std::fs::read(&file.path).unwrap();
        let boot_id = MAGIC.len()..MAGIC.len() + BOOT_ID_BYTES;
        for offset in 0..bytes.len() {
            std::fs::write(&file.path, &bytes[..offset]).unwrap();
            assert!(matches!(file.load(), Err(LoadError::Corrupt { .. })), "truncated at {offset}");
            let mut damaged = bytes.clone();
            damaged[offset] ^= 0x20;
            std::fs::write(&file.path, &damaged).unwrap();
            let loaded = file.load();
            assert!(
                matches!(loaded, Err(LoadError::Corrupt { .. })),
                "flipped at {offset} (boot id at {boot_id:?})"
            );
        }
        palisade_testing::remove_file(&file.path).unwrap();
        std::fs::create_dir(&file.path).unwrap();
        assert!(matches!(file.load(), Err(LoadError::Read { .. })));
    }

    #[test]
    fn an_interrupted_save_leaves_the_old_content() {
        let dir = TempDir::new();
        let file = state_file(&dir);
        file.save(b"old").unwrap();
        std::fs::write(file.path.with_file_name(".palisade-new-0-0"), b"palisade stand").unwrap();
        assert_eq!(file.load().unwrap().unwrap(), b"old");
        file.save(b"new").unwrap();
        assert_eq!(file.load().unwrap().unwrap(), b"new");
    }

    #[test]
    fn the_state_of_an_earlier_boot_is_ignored() {
        let dir = TempDir::new();
        let file = state_file(&dir);
        file.save(b"of another boot").unwrap();
        let next_boot = StateFile { boot_id: crate::identity::BootId::for_test('x'), ..state_file(&dir) };
        assert!(next_boot.load().unwrap().is_none());
    }
}
