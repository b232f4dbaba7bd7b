//! Reads the secrets and certificates that the configuration refers to.
//!
//! SAFE-6: a secret comes from a file that only its owner can access, or from a systemd credential. No error
//! message quotes a value that could be a secret, and buffers are wiped when dropped.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::libc::O_NONBLOCK;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use zeroize::Zeroizing;

/// The size limit for a private file, which is enough for any key or password.
const MAX_SECRET_BYTES: u64 = 4096;
/// The size limit for a file of certificates, which is enough for a chain.
const MAX_CERTIFICATE_BYTES: u64 = 64 * 1024;
/// The mode bits that must be clear on a private file.
const GROUP_AND_OTHER_PERMISSIONS: u32 = 0o077;

/// The error for a secret that is written directly into the configuration. The TOML parser passes on only an
/// error's text, so callers recognise this error by comparing with it.
pub(super) const INLINE_SECRET_ERROR: &str =
    "a secret must not be in the configuration. Write { file = PATH } or { credential = NAME }";

/// The location of a secret as it is written: `{ file = PATH }` or `{ credential = NAME }`.
pub(super) struct RawSecretLocation {
    pub(super) file: Option<String>,
    pub(super) credential: Option<String>,
}

impl<'de> Deserialize<'de> for RawSecretLocation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Fields {
            file: Option<String>,
            credential: Option<String>,
        }
        struct TableVisitor;
        impl<'de> Visitor<'de> for TableVisitor {
            type Value = Fields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("{ file = PATH } or { credential = NAME }")
            }

            // SAFE-6: serde's default error would quote the string, which may be the secret itself.
            fn visit_str<E: Error>(self, _: &str) -> Result<Fields, E> {
                Err(E::custom(INLINE_SECRET_ERROR))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fields, A::Error> {
                Fields::deserialize(MapAccessDeserializer::new(map))
            }
        }
        let Fields { file, credential } = deserializer.deserialize_any(TableVisitor)?;
        Ok(Self { file, credential })
    }
}

impl RawSecretLocation {
    pub(super) fn into_location(self) -> Result<FileLocation, String> {
        match (self.file, self.credential) {
            (Some(file), None) if Path::new(&file).is_absolute() => Ok(FileLocation::Secret(file.into())),
            // SAFE-6: the value is not quoted, because it may be the secret itself.
            (Some(_), None) => Err("`file` is not an absolute path".to_owned()),
            (None, Some(name)) if !name.is_empty() && !name.contains('/') && name != ".." => {
                Ok(FileLocation::Credential(name))
            }
            (None, Some(_)) => Err("`credential` is not a valid credential name".to_owned()),
            (Some(_), Some(_)) | (None, None) => {
                Err("a secret needs exactly one of `file` and `credential`".to_owned())
            }
        }
    }
}

/// A validated reference to a file.
#[derive(Debug)]
pub(super) enum FileLocation {
    /// A secret in a private file.
    Secret(PathBuf),
    /// A secret in `$CREDENTIALS_DIRECTORY`, whose permissions systemd manages.
    Credential(String),
    /// A file of certificates, which may be world-readable.
    Certificates(PathBuf),
}

impl fmt::Display for FileLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(path) | Self::Certificates(path) => write!(f, "{}", path.display()),
            Self::Credential(name) => write!(f, "credential {name}"),
        }
    }
}

impl FileLocation {
    pub(super) fn read(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let result = match self {
            Self::Secret(path) => read_private(path),
            Self::Certificates(path) => read_bounded(path, MAX_CERTIFICATE_BYTES),
            Self::Credential(name) => match std::env::var_os("CREDENTIALS_DIRECTORY") {
                Some(directory) => read_bounded(&Path::new(&directory).join(name), MAX_SECRET_BYTES),
                None => {
                    Err(io::Error::other("systemd passed no credentials. Add LoadCredential= to the unit"))
                }
            },
        };
        result.map_err(|error| format!("{self}: {error}"))
    }
}

/// Reads a regular file that belongs to root or to this process's user, and that no other user can access.
pub(super) fn read_private(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    // Without O_NONBLOCK, opening a named pipe would block forever.
    let file = OpenOptions::new().read(true).custom_flags(O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.mode() & GROUP_AND_OTHER_PERMISSIONS != 0 {
        let mode = metadata.mode() & 0o7777;
        return Err(io::Error::other(format!(
            "other users can read or change the file. Its mode is {mode:04o}, but must be 0600"
        )));
    }
    // Do not derive the uid from the owner of /proc/self. This process has disabled core dumps, so that
    // directory belongs to root.
    let own_uid = nix::unistd::geteuid().as_raw();
    if metadata.uid() != 0 && metadata.uid() != own_uid {
        return Err(io::Error::other(format!(
            "the file belongs to user {}, but must belong to root",
            metadata.uid()
        )));
    }
    read_open_file(file, MAX_SECRET_BYTES)
}

/// Reads a whole file, and fails if it is longer than `max_bytes`.
pub(super) fn read_bounded(path: &Path, max_bytes: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    read_open_file(File::open(path)?, max_bytes)
}

fn read_open_file(file: File, max_bytes: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate the full size at once, because a growing vector would leave unwiped copies behind.
    let capacity = file.metadata()?.len().min(max_bytes).saturating_add(1);
    let mut bytes = Zeroizing::new(Vec::with_capacity(usize::try_from(capacity).unwrap_or(0)));
    file.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::other(format!("larger than {max_bytes} bytes")));
    }
    Ok(bytes)
}
