//! Loads passwords and keys from files or systemd credentials.
//!
//! A secret must not leak (SAFE-6). Its file must be private to root or to this user, its memory is wiped
//! when it is dropped, and neither `Debug` nor any error shows it.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{O_CLOEXEC, O_NONBLOCK};
use palisade_config::SecretRef;
use palisade_proto::seal::trim_secret;
use zeroize::{Zeroize, Zeroizing};

/// The size limit of a secret. Keys and passwords are far shorter, and certificates are not loaded as
/// secrets.
const MAX_SECRET_BYTES: usize = 4096;
/// The length of a cluster key or a witness key.
pub const KEY_BYTES: usize = 32;
/// The environment variable in which systemd passes the folder of a service's credentials.
const CREDENTIALS_DIR_VARIABLE: &str = "CREDENTIALS_DIRECTORY";

/// A password or similar secret, without the surrounding whitespace from its file.
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// Returns the bytes. The caller must store them in a type that also wipes them.
    pub fn into_bytes(mut self) -> Vec<u8> {
        std::mem::take(&mut *self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)") // SAFE-6: not even its length
    }
}

/// A cluster key or a witness key.
#[derive(Clone)]
pub struct SecretKey(Zeroizing<[u8; KEY_BYTES]>);

impl SecretKey {
    /// The bytes, for key derivation.
    pub fn expose(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)") // SAFE-6
    }
}

/// Why a secret cannot be used. Messages name the file and a remedy, but never show the content.
#[derive(Debug)]
pub enum SecretError {
    /// The file cannot be read.
    Read {
        /// The secret's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The path is a directory, a device or a pipe.
    NotRegular {
        /// The secret's path.
        path: PathBuf,
    },
    /// The file belongs neither to root nor to this process's user.
    Owner {
        /// The secret's path.
        path: PathBuf,
        /// The file's owner.
        uid: u32,
    },
    /// Other users have access to the file.
    Mode {
        /// The secret's path.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file is empty or too long.
    InvalidLength {
        /// The secret's path.
        path: PathBuf,
        /// The length of the secret, counted up to one byte past the limit.
        bytes: usize,
    },
    /// The file is in UTF-16, which some editors use by default.
    Utf16 {
        /// The secret's path.
        path: PathBuf,
    },
    /// The file does not contain a key of 64 hexadecimal digits.
    NoKey {
        /// The secret's path.
        path: PathBuf,
    },
    /// systemd has passed no credentials: it did not start this process, or the unit has no
    /// `LoadCredential=`.
    NoCredentials {
        /// Which credential was wanted.
        name: String,
    },
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, source } => {
                let hint = read_error_hint(source, "Write the secret into this file, or correct the path");
                write!(f, "secret {}: {source}. {hint}", path.display())
            }
            Self::NotRegular { path } => {
                write!(f, "secret {}: not a regular file. Write the secret into a plain file", path.display())
            }
            Self::Owner { path, uid } => {
                let path = path.display();
                write!(f, "secret {path}: the owner, uid {uid}, can change it. Run `chown root {path}`")
            }
            Self::Mode { path, mode } => {
                let path = path.display();
                write!(
                    f,
                    "secret {path}: other users can read or change it (mode {mode:04o}). Run `chmod 0600 {path}`, and replace the secret"
                )
            }
            Self::InvalidLength { path, bytes: 0 } => {
                write!(f, "secret {}: the file is empty. Write the secret into it", path.display())
            }
            Self::InvalidLength { path, .. } => {
                write!(
                    f,
                    "secret {}: the file is larger than {MAX_SECRET_BYTES} bytes. Check that this is the right file",
                    path.display()
                )
            }
            Self::Utf16 { path } => {
                write!(f, "secret {}: the file is in UTF-16. Save it as UTF-8", path.display())
            }
            Self::NoKey { path } => write!(
                f,
                "secret {}: not a key of 64 hexadecimal digits. Create one with `palisade keygen`",
                path.display()
            ),
            Self::NoCredentials { name } => write!(
                f,
                "credential `{name}`: systemd did not pass it. Add LoadCredential={name}:PATH to the unit, then restart it"
            ),
        }
    }
}

impl std::error::Error for SecretError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Read { source, .. } => Some(source),
            Self::NotRegular { .. }
            | Self::Owner { .. }
            | Self::Mode { .. }
            | Self::InvalidLength { .. }
            | Self::Utf16 { .. }
            | Self::NoKey { .. }
            | Self::NoCredentials { .. } => None,
        }
    }
}

/// Advice for a file that cannot be read: to use sudo if that may help, and `default_hint` otherwise.
pub fn read_error_hint(error: &io::Error, default_hint: &'static str) -> &'static str {
    if may_need_root(error) { "Run the same command with sudo" } else { default_hint }
}

fn may_need_root(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && !nix::unistd::geteuid().is_root()
}

impl SecretError {
    /// Whether the secret may be readable for root, although it is not for this user.
    pub fn needs_root(&self) -> bool {
        matches!(self, Self::Read { source, .. } if may_need_root(source))
    }
}

/// Reads the secret that `reference` points to, and strips a byte order mark and surrounding whitespace.
pub fn load(reference: &SecretRef) -> Result<Secret, SecretError> {
    read(&resolve_path(reference)?).map(Secret)
}

/// Reads the key that `reference` points to: 64 hexadecimal digits.
pub fn load_key(reference: &SecretRef) -> Result<SecretKey, SecretError> {
    let path = resolve_path(reference)?;
    let text = read(&path)?;
    parse_key(&text).ok_or(SecretError::NoKey { path })
}

fn resolve_path(reference: &SecretRef) -> Result<PathBuf, SecretError> {
    match reference {
        SecretRef::File(path) => Ok(path.clone()),
        SecretRef::SystemdCredential(name) => std::env::var_os(CREDENTIALS_DIR_VARIABLE)
            .map(|dir| Path::new(&dir).join(name))
            .ok_or_else(|| SecretError::NoCredentials { name: name.clone() }),
    }
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let read_error = |source| SecretError::Read { path: path.to_owned(), source };
    // Without O_NONBLOCK a pipe under this name would hang the agent.
    let open = OpenOptions::new().read(true).custom_flags(O_NONBLOCK | O_CLOEXEC).open(path);
    let file = open.map_err(read_error)?;
    check_permissions(path, &file)?;
    // Allocate once, because a growing buffer would leave unwiped copies.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_SECRET_BYTES + 1));
    file.take(MAX_SECRET_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(read_error)?;
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(SecretError::Utf16 { path: path.to_owned() });
    }
    let text = trim_secret(&bytes);
    if text.is_empty() || bytes.len() > MAX_SECRET_BYTES {
        return Err(SecretError::InvalidLength { path: path.to_owned(), bytes: text.len() });
    }
    Ok(Zeroizing::new(text.to_vec()))
}

/// Checks the type, owner and mode of a secret's file. The open file is checked rather than its path, because
/// the path could be switched to another file between the check and the read.
fn check_permissions(path: &Path, file: &File) -> Result<(), SecretError> {
    let metadata = file.metadata().map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
    if !metadata.is_file() {
        return Err(SecretError::NotRegular { path: path.to_owned() });
    }
    let uid = metadata.uid();
    if uid != 0 && uid != nix::unistd::geteuid().as_raw() {
        return Err(SecretError::Owner { path: path.to_owned(), uid });
    }
    let mode = metadata.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(SecretError::Mode { path: path.to_owned(), mode });
    }
    Ok(())
}

fn parse_key(text: &[u8]) -> Option<SecretKey> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    hex::decode_to_slice(text, key.as_mut_slice()).ok()?;
    Some(SecretKey(key))
}

/// Formats a key as the content of a key file.
pub fn format_key(mut key: [u8; KEY_BYTES]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(2 * KEY_BYTES + 1));
    for byte in key {
        for digit in [byte >> 4, byte & 15] {
            text.extend(char::from_digit(u32::from(digit), 16));
        }
    }
    text.push('\n');
    key.zeroize();
    text
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;

    fn write_secret(dir: &TempDir, text: &[u8], mode: u32) -> PathBuf {
        let path = dir.path().join("secret");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    fn as_other_user(work: impl FnOnce() -> String + Send + 'static) -> String {
        let thread = std::thread::spawn(move || {
            const UNCHANGED: nix::libc::c_long = -1;
            // SAFETY: unlike libc's wrapper, the raw system call affects only this thread, which ends with
            // `work`.
            let changed =
                unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, UNCHANGED, 65_534_i64, UNCHANGED) };
            assert_eq!(changed, 0, "this test needs root");
            work()
        });
        thread.join().unwrap()
    }

    fn load_error(path: &Path) -> String {
        load(&SecretRef::File(path.to_owned()))
            .unwrap_err()
            .to_string()
            .replace(&*path.to_string_lossy(), "PATH")
    }

    #[test]
    fn a_secret_is_trimmed_and_is_never_printed() {
        let dir = TempDir::new().unwrap();
        let saved =
            [&b"hunter2"[..], b"hunter2\n", b"hunter2\r\n", b"\xef\xbb\xbfhunter2 \r\n\r\n", b"\nhunter2"];
        for text in saved {
            let secret = load(&SecretRef::File(write_secret(&dir, text, 0o600))).unwrap();
            // SAFE-6
            assert_eq!(format!("{secret:?}"), "Secret(..)");
            assert_eq!(secret.into_bytes(), b"hunter2");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_file_that_others_can_access_is_refused_with_a_hint() {
        let dir = TempDir::new().unwrap();
        for (mode, shown) in [(0o640, "0640"), (0o604, "0604"), (0o620, "0620"), (0o666, "0666")] {
            assert_eq!(
                load_error(&write_secret(&dir, b"x", mode)),
                format!(
                    "secret PATH: other users can read or change it (mode {shown}). Run `chmod 0600 PATH`, and replace the secret"
                )
            );
        }
        let path = write_secret(&dir, b"x", 0o600);
        std::os::unix::fs::chown(&path, Some(12345), None).expect("this test needs root");
        let expected = "secret PATH: the owner, uid 12345, can change it. Run `chown root PATH`";
        assert_eq!(load_error(&path), expected);
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unusable_file_is_refused_with_a_hint() {
        let dir = TempDir::new().unwrap();
        let path = write_secret(&dir, b"x", 0o600);
        assert_eq!(
            as_other_user(move || load_error(&path)),
            "secret PATH: Permission denied (os error 13). Run the same command with sudo"
        );
        assert_eq!(
            load_error(&dir.path().join("none")),
            "secret PATH: No such file or directory (os error 2). Write the secret into this file, or correct the path"
        );
        assert_eq!(
            load_error(dir.path()),
            "secret PATH: not a regular file. Write the secret into a plain file"
        );
        assert_eq!(
            load_error(&write_secret(&dir, b"\n", 0o600)),
            "secret PATH: the file is empty. Write the secret into it"
        );
        let wide = write_secret(&dir, b"\xff\xfeh\0i\0", 0o600);
        assert_eq!(load_error(&wide), "secret PATH: the file is in UTF-16. Save it as UTF-8");
        let long = write_secret(&dir, &[b'x'; MAX_SECRET_BYTES + 1], 0o600);
        assert_eq!(
            load_error(&long),
            "secret PATH: the file is larger than 4096 bytes. Check that this is the right file"
        );
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRUSR).unwrap();
        assert_eq!(load_error(&pipe), "secret PATH: not a regular file. Write the secret into a plain file");
    }

    #[test]
    fn a_key_is_64_hexadecimal_digits() {
        let dir = TempDir::new().unwrap();
        let text = format_key([0xa5; KEY_BYTES]);
        let good = load_key(&SecretRef::File(write_secret(&dir, text.as_bytes(), 0o600))).unwrap();
        assert_eq!(good.expose(), &[0xa5; KEY_BYTES]);
        assert_eq!(format!("{good:?}"), "Key(..)");
        for bad in ["a5".repeat(31), "a5".repeat(33), "g5".repeat(32), "+5".repeat(32), "é".repeat(32)] {
            let path = write_secret(&dir, bad.as_bytes(), 0o600);
            let message = load_key(&SecretRef::File(path)).unwrap_err().to_string();
            assert!(
                message.ends_with("not a key of 64 hexadecimal digits. Create one with `palisade keygen`"),
                "{message}"
            );
        }
    }

    #[test]
    fn a_credential_without_systemd_is_explained() {
        let message = load(&SecretRef::SystemdCredential("bmc-a".into())).unwrap_err().to_string();
        assert!(message.contains("LoadCredential=bmc-a:PATH"), "{message}");
    }
}
