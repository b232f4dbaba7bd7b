//! Owner, mode, times and extended attributes of a file or directory (inode(7), xattr(7)). A symbolic link is never followed.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{File, FileTimes, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use palisade_os::time::from_unix_ns;
use serde::{Deserialize, Serialize};

use crate::with_path;

/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const EXTENDED_MAX: usize = 64 << 10;
/// Extended attributes that belong to the data. The kernel or a file server gives the others to each file.
const OF_THE_DATA: [&str; 2] = ["user.", "system.posix_acl_"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileAttributes {
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The permissions, with the bits setuid, setgid and sticky.
    pub(super) mode: u32,
    /// Since 1970.
    pub(super) accessed_ns: i64,
    pub(super) modified_ns: i64,
    #[serde(rename = "extended")]
    pub(super) xattrs: BTreeMap<String, Vec<u8>>,
}

impl FileAttributes {
    pub(super) fn from_path(path: &Path) -> Result<Self, String> {
        open(path).and_then(|file| Self::read(&file)).map_err(with_path(path))
    }

    fn read(file: &File) -> io::Result<Self> {
        let found = file.metadata()?;
        let ns = |seconds: i64, ns: i64| seconds.saturating_mul(1_000_000_000).saturating_add(ns);
        Ok(Self {
            uid: found.uid(),
            gid: found.gid(),
            mode: found.mode() & 0o7777,
            accessed_ns: ns(found.atime(), found.atime_nsec()),
            modified_ns: ns(found.mtime(), found.mtime_nsec()),
            xattrs: extended(file)?,
        })
    }

    /// Changes only what differs, because a file server may let root change nothing.
    pub(super) fn apply_to(&self, path: &Path) -> Result<(), String> {
        let give = || {
            let file = open(path)?;
            // This comes first, because it clears setuid and the capabilities.
            if file.metadata().map(|found| (found.uid(), found.gid()))? != (self.uid, self.gid) {
                fchown(&file, Some(self.uid), Some(self.gid))?;
            }
            let present = extended(&file)?;
            for name in present.keys().filter(|name| !self.xattrs.contains_key(*name)) {
                if OF_THE_DATA.iter().any(|kind| name.starts_with(kind)) {
                    remove(&file, name)?;
                }
            }
            for (name, value) in self.xattrs.iter().filter(|(name, value)| present.get(*name) != Some(value))
            {
                set(&file, name, value).or_else(unless_unsupported)?;
            }
            if file.metadata()?.mode() & 0o7777 != self.mode {
                file.set_permissions(Permissions::from_mode(self.mode))?;
            }
            let times = FileTimes::new().set_accessed(from_unix_ns(self.accessed_ns));
            let is_directory = file.metadata()?.is_dir();
            file.set_times(times.set_modified(from_unix_ns(self.modified_ns))).or_else(|error| {
                if is_directory && error.kind() == io::ErrorKind::PermissionDenied {
                    Ok(())
                } else {
                    Err(error)
                }
            })
        };
        give().map_err(with_path(path))
    }
}

/// Keeps a new directory from passing the default ACL of its parent on to the files in it.
pub(super) fn remove_default_acl(folder: &Path) -> Result<(), String> {
    let names = ["system.posix_acl_default", "system.posix_acl_access"];
    open(folder)
        .and_then(|open| names.iter().try_for_each(|name| remove(&open, name)))
        .map_err(with_path(folder))
}

/// Whether the file system of one of our own directories stores extended attributes.
pub(super) fn supports_xattrs(folder: &Path) -> bool {
    let stored = open(folder).and_then(|open| set(&open, "user.palisade", b"1"));
    stored.err().and_then(|error| error.raw_os_error()) != Some(libc::EOPNOTSUPP)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

fn extended(file: &File) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let (mut names, mut value, mut all) =
        (vec![0_u8; EXTENDED_MAX], vec![0_u8; EXTENDED_MAX], BTreeMap::new());
    // SAFETY: the kernel writes at most `names.len()` bytes.
    let length = unsafe { libc::flistxattr(file.as_raw_fd(), names.as_mut_ptr().cast(), names.len()) };
    match Errno::result(length) {
        Ok(length) => names.truncate(length.unsigned_abs()),
        Err(error) => return unless_unsupported(error.into()).map(|()| all),
    }
    for name in names.split(|byte| *byte == 0).filter_map(|name| std::str::from_utf8(name).ok()) {
        let key = CString::new(name)?;
        // SAFETY: `key` ends with a zero, and the kernel writes at most `value.len()` bytes.
        let length = unsafe {
            libc::fgetxattr(file.as_raw_fd(), key.as_ptr(), value.as_mut_ptr().cast(), value.len())
        };
        // A file server may list an attribute that it does not hand out.
        if let Some(value) = usize::try_from(length).ok().and_then(|length| value.get(..length)) {
            all.insert(name.to_owned(), value.to_vec());
        }
    }
    Ok(all)
}

fn set(file: &File, name: &str, value: &[u8]) -> io::Result<()> {
    let key = CString::new(name)?;
    // SAFETY: `key` ends with a zero, and the kernel reads `value.len()` bytes.
    let done =
        unsafe { libc::fsetxattr(file.as_raw_fd(), key.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    Ok(Errno::result(done).map(drop)?)
}

fn remove(file: &File, name: &str) -> io::Result<()> {
    let key = CString::new(name)?;
    // SAFETY: `key` ends with a zero.
    let done = unsafe { libc::fremovexattr(file.as_raw_fd(), key.as_ptr()) };
    Errno::result(done).map(drop).map_err(io::Error::from).or_else(unless_unsupported)
}

fn unless_unsupported(error: io::Error) -> io::Result<()> {
    if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENODATA)) { Ok(()) } else { Err(error) }
}
