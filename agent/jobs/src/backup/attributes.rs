//! Reads and applies the owner, mode, times and extended attributes of a file or directory.
//!
//! A restore uses this for directories that it has to create or leave in place, and that therefore do not get
//! their attributes from the backup tool. A symbolic link at the end of a path is never followed. See
//! inode(7) and xattr(7).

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
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The prefixes of the extended attributes that are part of the data. The kernel or a file server assigns the
/// other attributes to every file by itself.
const DATA_XATTR_PREFIXES: [&str; 2] = ["user.", "system.posix_acl_"];
const PERMISSION_BITS: u32 = 0o7777;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileAttributes {
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The permissions, including the setuid, setgid and sticky bits.
    pub(super) mode: u32,
    /// The access time. Like `modified_ns`, this is in nanoseconds since the Unix epoch.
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
        let metadata = file.metadata()?;
        let total_ns = |seconds: i64, nanos: i64| seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        Ok(Self {
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.mode() & PERMISSION_BITS,
            accessed_ns: total_ns(metadata.atime(), metadata.atime_nsec()),
            modified_ns: total_ns(metadata.mtime(), metadata.mtime_nsec()),
            xattrs: read_xattrs(file)?,
        })
    }

    /// Gives `path` these attributes. The owner, mode and extended attributes are set only if they differ,
    /// because a file server may deny root any change.
    pub(super) fn apply_to(&self, path: &Path) -> Result<(), String> {
        open(path).and_then(|file| self.apply_to_file(&file)).map_err(with_path(path))
    }

    fn apply_to_file(&self, file: &File) -> io::Result<()> {
        // The owner is set first, because changing it clears the setuid bit and the capabilities.
        let metadata = file.metadata()?;
        if metadata.uid() != self.uid || metadata.gid() != self.gid {
            fchown(file, Some(self.uid), Some(self.gid))?;
        }

        let current_xattrs = read_xattrs(file)?;
        for name in current_xattrs.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            if DATA_XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                remove_xattr(file, name)?;
            }
        }
        for (name, value) in &self.xattrs {
            if current_xattrs.get(name) != Some(value) {
                set_xattr(file, name, value).or_else(ignore_missing_xattr)?;
            }
        }

        if file.metadata()?.mode() & PERMISSION_BITS != self.mode {
            file.set_permissions(Permissions::from_mode(self.mode))?;
        }

        let times = FileTimes::new()
            .set_accessed(from_unix_ns(self.accessed_ns))
            .set_modified(from_unix_ns(self.modified_ns));
        let is_directory = file.metadata()?.is_dir();
        match file.set_times(times) {
            Err(error) if is_directory && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            result => result,
        }
    }
}

/// Removes the ACLs that a new directory has inherited from its parent, so that files created in the
/// directory do not inherit them too.
pub(super) fn remove_default_acl(folder: &Path) -> Result<(), String> {
    let names = ["system.posix_acl_default", "system.posix_acl_access"];
    open(folder)
        .and_then(|file| names.iter().try_for_each(|name| remove_xattr(&file, name)))
        .map_err(with_path(folder))
}

/// Tests whether the file system of `folder` stores extended attributes. The test leaves an attribute behind,
/// so the folder must belong to Palisade.
pub(super) fn supports_xattrs(folder: &Path) -> bool {
    let result = open(folder).and_then(|file| set_xattr(&file, "user.palisade", b"1"));
    result.err().and_then(|error| error.raw_os_error()) != Some(libc::EOPNOTSUPP)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

fn read_xattrs(file: &File) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut xattrs = BTreeMap::new();
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    // SAFETY: the kernel writes at most `names.len()` bytes.
    let length = unsafe { libc::flistxattr(file.as_raw_fd(), names.as_mut_ptr().cast(), names.len()) };
    match Errno::result(length) {
        Ok(length) => names.truncate(length.unsigned_abs()),
        Err(error) => return ignore_missing_xattr(error.into()).map(|()| xattrs),
    }

    let mut value = vec![0_u8; XATTR_BYTES_MAX];
    for name in names.split(|byte| *byte == 0).filter_map(|name| std::str::from_utf8(name).ok()) {
        let c_name = CString::new(name)?;
        // SAFETY: `c_name` is NUL-terminated, and the kernel writes at most `value.len()` bytes.
        let length = unsafe {
            libc::fgetxattr(file.as_raw_fd(), c_name.as_ptr(), value.as_mut_ptr().cast(), value.len())
        };
        // A file server may list an attribute and then refuse to return its value.
        if let Some(value) = usize::try_from(length).ok().and_then(|length| value.get(..length)) {
            xattrs.insert(name.to_owned(), value.to_vec());
        }
    }
    Ok(xattrs)
}

fn set_xattr(file: &File, name: &str, value: &[u8]) -> io::Result<()> {
    let c_name = CString::new(name)?;
    // SAFETY: `c_name` is NUL-terminated, and the kernel reads `value.len()` bytes.
    let result =
        unsafe { libc::fsetxattr(file.as_raw_fd(), c_name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    Ok(Errno::result(result).map(drop)?)
}

fn remove_xattr(file: &File, name: &str) -> io::Result<()> {
    let c_name = CString::new(name)?;
    // SAFETY: `c_name` is NUL-terminated.
    let result = unsafe { libc::fremovexattr(file.as_raw_fd(), c_name.as_ptr()) };
    Errno::result(result).map(drop).map_err(io::Error::from).or_else(ignore_missing_xattr)
}

/// Ignores the errors for an absent attribute, and for a file system without extended attributes.
fn ignore_missing_xattr(error: io::Error) -> io::Result<()> {
    if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENODATA)) { Ok(()) } else { Err(error) }
}
