//! Secrets by reference: read from a file of root's or a systemd credential, wiped when dropped, never printed (SAFE-6).

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{O_CLOEXEC, O_NONBLOCK};
use palisade_config::SecretRef;
use palisade_proto::seal::trim_secret;
use zeroize::{Zeroize, Zeroizing};

/// The longest secret: keys and passwords are far shorter, certificates are no secrets of ours.
const SECRET_MAX: usize = 4096;
/// A cluster key or a witness key.
pub const KEY_BYTES: usize = 32;
/// Where systemd puts the credentials of a service.
const CREDENTIALS: &str = "CREDENTIALS_DIRECTORY";

/// A password or the like: bytes without the line's end.
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// The bytes, handed over to a type that wipes them as well.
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

/// Why a secret cannot be used. The message names the file and the way out, never the content.
#[derive(Debug)]
pub enum SecretError {
    /// The file cannot be read.
    Read {
        /// Which one.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// It is a directory, a device or a pipe.
    NotRegular {
        /// Which one.
        path: PathBuf,
    },
    /// It belongs to somebody who is neither root nor us.
    Owner {
        /// Which one.
        path: PathBuf,
        /// Whose it is.
        uid: u32,
    },
    /// Others can read or write it.
    Mode {
        /// Which one.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// It is empty or too long to be one.
    InvalidLength {
        /// Which one.
        path: PathBuf,
        /// How many bytes it has, at most one more than allowed.
        bytes: usize,
    },
    /// It is UTF-16, as some editors save texts.
    Utf16 {
        /// Which one.
        path: PathBuf,
    },
    /// It is not a key of 64 hexadecimal digits.
    NoKey {
        /// Which one.
        path: PathBuf,
    },
    /// There is no place for systemd credentials: not started by systemd, or no `LoadCredential=`.
    NoCredentials {
        /// Which credential was wanted.
        name: String,
    },
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, source } => {
                let way_out = read_error_hint(source, "Write the secret into this file, or correct the path");
                write!(f, "secret {}: {source}. {way_out}", path.display())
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
                    "secret {}: the file is larger than {SECRET_MAX} bytes. Check that this is the right file",
                    path.display()
                )
            }
            Self::Utf16 { path } => {
                write!(f, "secret {}: the file is in UTF-16. Save it as UTF-8", path.display())
            }
            Self::NoKey { path } => write!(
                f,
                "secret {}: not a key of 64 hexadecimal digits. Make one with `palisade keygen`",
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

/// The way out for a file that cannot be read: `otherwise`, unless only root may read it.
pub fn read_error_hint(error: &io::Error, otherwise: &'static str) -> &'static str {
    if is_for_root(error) { "Run the same command with sudo" } else { otherwise }
}

fn is_for_root(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && !nix::unistd::geteuid().is_root()
}

impl SecretError {
    /// Whether root could read it.
    pub fn needs_root(&self) -> bool {
        matches!(self, Self::Read { source, .. } if is_for_root(source))
    }
}

/// Reads the secret that `reference` names, without what an editor has put around it.
pub fn load(reference: &SecretRef) -> Result<Secret, SecretError> {
    read(&path_of(reference)?).map(Secret)
}

/// Reads the key that `reference` names: 64 hexadecimal digits.
pub fn load_key(reference: &SecretRef) -> Result<SecretKey, SecretError> {
    let path = path_of(reference)?;
    let text = read(&path)?;
    key(&text).ok_or(SecretError::NoKey { path })
}

fn path_of(reference: &SecretRef) -> Result<PathBuf, SecretError> {
    match reference {
        SecretRef::File(path) => Ok(path.clone()),
        SecretRef::SystemdCredential(name) => std::env::var_os(CREDENTIALS)
            .map(|dir| Path::new(&dir).join(name))
            .ok_or_else(|| SecretError::NoCredentials { name: name.clone() }),
    }
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let failed = |source| SecretError::Read { path: path.to_owned(), source };
    // Without O_NONBLOCK a pipe under this name would hang the agent.
    let open = OpenOptions::new().read(true).custom_flags(O_NONBLOCK | O_CLOEXEC).open(path);
    let file = open.map_err(failed)?;
    allowed(path, &file)?;
    // Never grows: a reallocation would leave a copy behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_MAX + 1));
    file.take(SECRET_MAX as u64 + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(SecretError::Utf16 { path: path.to_owned() });
    }
    let text = trim_secret(&bytes);
    if text.is_empty() || bytes.len() > SECRET_MAX {
        return Err(SecretError::InvalidLength { path: path.to_owned(), bytes: text.len() });
    }
    Ok(Zeroizing::new(text.to_vec()))
}

/// Looks at the open file, not at the name: the name may mean another file a moment later.
fn allowed(path: &Path, file: &File) -> Result<(), SecretError> {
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

fn key(text: &[u8]) -> Option<SecretKey> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    hex::decode_to_slice(text, key.as_mut_slice()).ok()?;
    Some(SecretKey(key))
}

/// The text of a key file.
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

    fn file(dir: &TempDir, text: &[u8], mode: u32) -> PathBuf {
        let path = dir.path().join("secret");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    fn as_other_user(work: impl FnOnce() -> String + Send + 'static) -> String {
        let thread = std::thread::spawn(move || {
            const KEPT: nix::libc::c_long = -1;
            // SAFETY: the system call itself, and not libc's function, changes this thread alone, which ends with `work`.
            let changed = unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, KEPT, 65_534_i64, KEPT) };
            assert_eq!(changed, 0, "this test needs root");
            work()
        });
        thread.join().unwrap()
    }

    fn said(path: &Path) -> String {
        load(&SecretRef::File(path.to_owned()))
            .unwrap_err()
            .to_string()
            .replace(&*path.to_string_lossy(), "PATH")
    }

    #[test]
    fn a_secret_is_what_was_typed_and_is_never_printed() {
        let dir = TempDir::new().unwrap();
        let saved =
            [&b"hunter2"[..], b"hunter2\n", b"hunter2\r\n", b"\xef\xbb\xbfhunter2 \r\n\r\n", b"\nhunter2"];
        for text in saved {
            let secret = load(&SecretRef::File(file(&dir, text, 0o600))).unwrap();
            // SAFE-6
            assert_eq!(format!("{secret:?}"), "Secret(..)");
            assert_eq!(secret.into_bytes(), b"hunter2");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_file_that_others_can_reach_is_refused_with_the_way_out() {
        let dir = TempDir::new().unwrap();
        for (mode, shown) in [(0o640, "0640"), (0o604, "0604"), (0o620, "0620"), (0o666, "0666")] {
            assert_eq!(
                said(&file(&dir, b"x", mode)),
                format!(
                    "secret PATH: other users can read or change it (mode {shown}). Run `chmod 0600 PATH`, and replace the secret"
                )
            );
        }
        let path = file(&dir, b"x", 0o600);
        std::os::unix::fs::chown(&path, Some(12345), None).expect("this test needs root");
        let expected = "secret PATH: the owner, uid 12345, can change it. Run `chown root PATH`";
        assert_eq!(said(&path), expected);
    }

    #[test]
    #[ignore = "needs root"]
    fn what_is_no_secret_is_refused_with_the_way_out() {
        let dir = TempDir::new().unwrap();
        let path = file(&dir, b"x", 0o600);
        assert_eq!(
            as_other_user(move || said(&path)),
            "secret PATH: Permission denied (os error 13). Run the same command with sudo"
        );
        assert_eq!(
            said(&dir.path().join("none")),
            "secret PATH: No such file or directory (os error 2). Write the secret into this file, or correct the path"
        );
        assert_eq!(said(dir.path()), "secret PATH: not a regular file. Write the secret into a plain file");
        assert_eq!(
            said(&file(&dir, b"\n", 0o600)),
            "secret PATH: the file is empty. Write the secret into it"
        );
        let wide = file(&dir, b"\xff\xfeh\0i\0", 0o600);
        assert_eq!(said(&wide), "secret PATH: the file is in UTF-16. Save it as UTF-8");
        let long = file(&dir, &[b'x'; SECRET_MAX + 1], 0o600);
        assert_eq!(
            said(&long),
            "secret PATH: the file is larger than 4096 bytes. Check that this is the right file"
        );
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRUSR).unwrap();
        assert_eq!(said(&pipe), "secret PATH: not a regular file. Write the secret into a plain file");
    }

    #[test]
    fn a_key_is_64_hexadecimal_digits() {
        let dir = TempDir::new().unwrap();
        let text = format_key([0xa5; KEY_BYTES]);
        let good = load_key(&SecretRef::File(file(&dir, text.as_bytes(), 0o600))).unwrap();
        assert_eq!(good.expose(), &[0xa5; KEY_BYTES]);
        assert_eq!(format!("{good:?}"), "Key(..)");
        for bad in ["a5".repeat(31), "a5".repeat(33), "g5".repeat(32), "+5".repeat(32), "é".repeat(32)] {
            let path = file(&dir, bad.as_bytes(), 0o600);
            let said = load_key(&SecretRef::File(path)).unwrap_err().to_string();
            assert!(
                said.ends_with("not a key of 64 hexadecimal digits. Make one with `palisade keygen`"),
                "{said}"
            );
        }
    }

    #[test]
    fn a_credential_without_systemd_is_explained() {
        let said = load(&SecretRef::SystemdCredential("bmc-a".into())).unwrap_err().to_string();
        assert!(said.contains("LoadCredential=bmc-a:PATH"), "{said}");
    }
}
