//! Reads information about this host from the kernel: its boot ID, its processes and its mounts.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use nix::libc::{EACCES, ENOENT, EPERM, ESRCH};
use nix::sys::statfs::statfs;

use crate::file::{self, ReadError};

/// The file that holds the kernel's random ID for the current boot.
pub const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// The mounts that this process sees.
pub const MOUNTINFO_PATH: &str = "/proc/self/mountinfo";
/// File systems that several hosts can mount at the same time (`f_type` of `statfs`, from linux/magic.h and
/// the kernel's sources): 9p, AFS, Ceph, CIFS, SMB2, FUSE (such as GlusterFS), GFS2, Lustre, NFS and OCFS2.
const SHARED_FS_MAGICS: [u32; 10] = [
    0x0102_1997,
    0x5346_414f,
    0x00c3_6400,
    0xff53_4d42,
    0xfe53_4d42,
    0x6573_5546,
    0x0116_1970,
    0x0bd0_0bd3,
    0x6969,
    0x7461_636f,
];

/// A mounted file system, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The kernel's mount ID.
    pub id: u64,
    /// The device number, such as `8:1`. All mounts of one file system share it.
    pub device: String,
    /// The folder within the file system that is the root of this mount.
    pub root: PathBuf,
    /// Where the file system is mounted.
    pub mount_point: PathBuf,
    /// Such as `ext4` or `autofs`.
    pub fs_type: String,
    /// What was mounted, such as `/dev/sda1` or a dataset of ZFS.
    pub source: PathBuf,
    /// Whether this mount was made read-only.
    pub is_read_only: bool,
    /// Whether the file system itself is read-only, at all its mounts. The kernel also sets this after an
    /// error.
    pub is_fs_read_only: bool,
}

/// Returns an ID that changes with each boot.
///
/// # Errors
/// /proc cannot be read.
pub fn boot_id() -> Result<String, ReadError> {
    let path = Path::new(BOOT_ID_PATH);
    Ok(fs::read_to_string(path).map_err(ReadError::with_path(path))?.trim().to_owned())
}

/// The ids of all processes. Each may have ended by the time that the caller looks at it.
///
/// # Errors
/// /proc cannot be read.
pub fn process_ids() -> Result<Vec<i32>, ReadError> {
    let mut pids = Vec::new();
    for entry in file::entries(Path::new("/proc")) {
        pids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    }
    Ok(pids)
}

/// Reads a file in /proc/PID, such as `cmdline`. The result is empty if the process has ended, or is hidden
/// from this user.
///
/// # Errors
/// Any other failure, such as a lack of memory or of file descriptors.
pub fn read_process_file(pid: i32, name: &str) -> Result<String, ReadError> {
    let path = PathBuf::from(format!("/proc/{pid}/{name}"));
    match fs::read(&path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESRCH | EACCES | EPERM)) => {
            Ok(String::new())
        }
        Err(error) => Err(ReadError { path, error }),
    }
}

/// Whether a path is on a kind of file system that several hosts can mount at the same time.
///
/// # Errors
/// The path is missing, or `statfs` fails.
pub fn is_on_shared_fs(path: &Path) -> Result<bool, ReadError> {
    let stats = statfs(path).map_err(|errno| ReadError::with_path(path)(errno.into()))?;
    #[allow(clippy::unnecessary_cast, reason = "it is 32 bits wide, whatever type the C library gives it")]
    Ok(SHARED_FS_MAGICS.contains(&(stats.filesystem_type().0 as u32)))
}

/// Lists the mounts that this process sees. A later mount covers an earlier one at the same path.
///
/// # Errors
/// /proc cannot be read.
pub fn mounts() -> Result<Vec<Mount>, ReadError> {
    let path = Path::new(MOUNTINFO_PATH);
    Ok(parse_mounts(&fs::read(path).map_err(ReadError::with_path(path))?))
}

/// The mount points of /etc/fstab (fstab(5)).
///
/// # Errors
/// The file exists, and cannot be read.
pub fn fstab_mount_points() -> Result<Vec<PathBuf>, ReadError> {
    let fstab = file::read_if_exists(Path::new("/etc/fstab"))?.unwrap_or_default();
    Ok(fstab.split(|byte| *byte == b'\n').filter_map(parse_fstab_mount_point).collect())
}

fn parse_fstab_mount_point(line: &[u8]) -> Option<PathBuf> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let is_comment = fields.next()?.starts_with(b"#");
    let mount_point = fields.next()?;
    if is_comment || !mount_point.starts_with(b"/") {
        return None;
    }
    Some(unescape_path(mount_point))
}

/// Reads the text of [`MOUNTINFO_PATH`] (proc_pid_mountinfo(5)), with lines such as
/// `36 35 98:0 /part /mnt/a\040b rw,noatime master:1 - ext4 /dev/root rw`
#[must_use]
pub fn parse_mounts(text: &[u8]) -> Vec<Mount> {
    text.split(|byte| *byte == b'\n').filter_map(parse_mount).collect()
}

fn parse_mount(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let device = String::from_utf8_lossy(fields.nth(1)?).into_owned();
    let root = unescape_path(fields.next()?);
    let mount_point = unescape_path(fields.next()?);
    let is_read_only = has_read_only_option(fields.next()?);

    // A variable number of optional fields follows, ended by a hyphen.
    let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
    let fs_type = String::from_utf8_lossy(fields.next()?).into_owned();
    let source = fields.next().map(unescape_path).unwrap_or_default();
    let is_fs_read_only = fields.next().is_some_and(has_read_only_option);
    Some(Mount { id, device, root, mount_point, fs_type, source, is_read_only, is_fs_read_only })
}

/// Whether these mount options mean read-only. Since Linux 6.15, ext4 shows `emergency_ro` instead of `ro` if
/// an error has made it read-only.
fn has_read_only_option(options: &[u8]) -> bool {
    options.split(|byte| *byte == b',').any(|option| option == b"ro" || option == b"emergency_ro")
}

/// Decodes the octal escapes, such as `\040`, that stand for spaces, tabs, newlines and backslashes.
fn unescape_path(field: &[u8]) -> PathBuf {
    let mut pieces = field.split(|byte| *byte == b'\\');
    let mut path = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        let byte =
            piece.get(..3).and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        path.push(byte.unwrap_or(b'\\'));
        path.extend(piece.iter().skip(if byte.is_some() { 3 } else { 0 }));
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped_and_invalid_lines_are_skipped() {
        let mounts = parse_mounts(
            b"36 35 98:0 /part /mnt/a\\040b\\134c rw master:1 shared:2 - ext4 /dev/root ro,errors=remount-ro\nnonsense\n",
        );
        assert_eq!(
            mounts,
            [Mount {
                id: 36,
                device: "98:0".to_owned(),
                root: "/part".into(),
                mount_point: "/mnt/a b\\c".into(),
                fs_type: "ext4".to_owned(),
                source: "/dev/root".into(),
                is_read_only: false,
                is_fs_read_only: true
            }]
        );
    }

    #[test]
    fn a_process_that_has_ended_is_not_an_error() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        assert!(process_ids().unwrap().contains(&pid));
        assert!(read_process_file(pid, "status").unwrap().contains("State:"));
        child.wait().unwrap();
        assert_eq!(read_process_file(pid, "status").unwrap(), "");
        // A folder cannot be read as a file.
        assert!(read_process_file(std::process::id().cast_signed(), "task").is_err());
    }

    #[test]
    fn boot_id_and_the_proc_mount_are_readable() {
        assert_eq!(boot_id().unwrap().len(), 36);
        assert!(mounts().unwrap().iter().any(|mount| mount.fs_type == "proc"));
        assert!(!is_on_shared_fs(Path::new("/proc")).unwrap());
        assert!(is_on_shared_fs(Path::new("/proc/missing")).is_err());
    }
}
