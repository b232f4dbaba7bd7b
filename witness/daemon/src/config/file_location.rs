//! Where secrets lie, and that nobody else can read them (SAFE-6); and where certificates do.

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

/// Longer than any key or sensible password.
const SECRET_BYTES_MAX: u64 = 4096;
/// Room for a chain of certificates.
const CERTIFICATES_BYTES_MAX: u64 = 64 * 1024;
/// Permissions of others that a secret's file must not grant.
const GROUP_AND_OTHERS: u32 = 0o077;

/// The reader of TOML passes on only the text of an error, so this text identifies the error.
pub(super) const INLINE_SECRET_ERROR: &str =
    "a secret must not be in the configuration. Write { file = PATH } or { credential = NAME }";

/// `{ file = PATH }` or `{ credential = NAME }`.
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
        struct Table;
        impl<'de> Visitor<'de> for Table {
            type Value = Fields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("{ file = PATH } or { credential = NAME }")
            }

            // SAFE-6: serde would repeat the text, which may be the secret itself.
            fn visit_str<E: Error>(self, _: &str) -> Result<Fields, E> {
                Err(E::custom(INLINE_SECRET_ERROR))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fields, A::Error> {
                Fields::deserialize(MapAccessDeserializer::new(map))
            }
        }
        let Fields { file, credential } = deserializer.deserialize_any(Table)?;
        Ok(Self { file, credential })
    }
}

impl RawSecretLocation {
    pub(super) fn into_location(self) -> Result<FileLocation, String> {
        match (self.file, self.credential) {
            (Some(file), None) if Path::new(&file).is_absolute() => Ok(FileLocation::Secret(file.into())),
            // SAFE-6: the text may be the secret itself.
            (Some(_), None) => Err("`file` is not an absolute path".to_owned()),
            (None, Some(name)) if !name.is_empty() && !name.contains('/') && name != ".." => {
                Ok(FileLocation::Credential(name))
            }
            (None, Some(_)) => Err("`credential` is not a valid name of a credential".to_owned()),
            (Some(_), Some(_)) | (None, None) => {
                Err("a secret needs exactly one of `file` and `credential`".to_owned())
            }
        }
    }
}

/// Where something lies that the configuration names.
#[derive(Debug)]
pub(super) enum FileLocation {
    /// A secret in a file.
    Secret(PathBuf),
    /// A secret in systemd's `$CREDENTIALS_DIRECTORY`, which guards it.
    Credential(String),
    /// Certificates, which anybody may read.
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
            Self::Certificates(path) => read_bounded(path, CERTIFICATES_BYTES_MAX),
            Self::Credential(name) => match std::env::var_os("CREDENTIALS_DIRECTORY") {
                Some(directory) => read_bounded(&Path::new(&directory).join(name), SECRET_BYTES_MAX),
                None => {
                    Err(io::Error::other("systemd passed no credentials. Add LoadCredential= to the unit"))
                }
            },
        };
        result.map_err(|error| format!("{self}: {error}"))
    }
}

/// A file that belongs to root or to us and that nobody else may touch.
pub(super) fn read_private(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    // Without O_NONBLOCK a pipe under this name would hang us.
    let file = OpenOptions::new().read(true).custom_flags(O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.mode() & GROUP_AND_OTHERS != 0 {
        let mode = metadata.mode() & 0o7777;
        return Err(io::Error::other(format!(
            "other users can read or change the file. Its mode is {mode:04o}, but must be 0600"
        )));
    }
    // Not the owner of /proc/self, which is root's for a process that leaves no core dump.
    let me = nix::unistd::geteuid().as_raw();
    if metadata.uid() != 0 && metadata.uid() != me {
        return Err(io::Error::other(format!(
            "the file belongs to user {}, but must belong to root",
            metadata.uid()
        )));
    }
    bounded(file, SECRET_BYTES_MAX)
}

/// The whole file, if it is no longer than `max` bytes.
pub(super) fn read_bounded(path: &Path, max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    bounded(File::open(path)?, max)
}

fn bounded(file: File, max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    // Room for all of it at once: a growing vector would leave copies behind.
    let room = file.metadata()?.len().min(max).saturating_add(1);
    let mut bytes = Zeroizing::new(Vec::with_capacity(usize::try_from(room).unwrap_or(0)));
    file.take(max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max {
        return Err(io::Error::other(format!("larger than {max} bytes")));
    }
    Ok(bytes)
}
