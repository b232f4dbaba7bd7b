//! The mounted file systems, by /proc/self/mountinfo (proc_pid_mountinfo(5)), and those that /etc/fstab wants mounted.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::at;

pub(crate) const MOUNTINFO: &str = "/proc/self/mountinfo";

/// A mounted file system, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The kernel's number for it.
    pub(crate) id: u64,
    /// Such as `8:1`. It is the same for all mounts of a file system.
    pub(crate) device: String,
    /// The part of the file system that it shows.
    pub(crate) root: PathBuf,
    /// Where it is mounted.
    pub(crate) point: PathBuf,
    /// Such as `ext4` or `autofs`.
    pub(crate) kind: String,
}

/// All mounts that this process sees, a later one above an earlier one.
pub(crate) fn all() -> Result<Vec<Mount>, String> {
    Ok(parse(&fs::read(MOUNTINFO).map_err(at(Path::new(MOUNTINFO)))?))
}

/// A file system that /etc/fstab wants at or above this path, and that is not mounted.
pub(crate) fn unmounted_above(path: &Path) -> Option<PathBuf> {
    let mounted = all().ok()?;
    let is_mounted = |point: &PathBuf| {
        let point = point.canonicalize().unwrap_or_else(|_| point.clone());
        point.parent().is_none() || mounted.iter().any(|mount| mount.point == point)
    };
    wanted().into_iter().find(|point| path.starts_with(point) && !is_mounted(point))
}

/// The mount points of /etc/fstab (fstab(5)).
pub(crate) fn wanted() -> Vec<PathBuf> {
    let point = |line: &[u8]| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        fields.next().filter(|source| !source.starts_with(b"#"))?;
        fields.next().filter(|point| point.starts_with(b"/")).map(unescaped)
    };
    fs::read("/etc/fstab").unwrap_or_default().split(|byte| *byte == b'\n').filter_map(point).collect()
}

/// `36 35 98:0 /part /mnt/a\040b rw,noatime master:1 - ext4 /dev/root rw`
pub(crate) fn parse(text: &[u8]) -> Vec<Mount> {
    let mount = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let device = String::from_utf8_lossy(fields.nth(1)?).into_owned();
        let (root, point) = (unescaped(fields.next()?), unescaped(fields.next()?));
        let kind = String::from_utf8_lossy(fields.skip_while(|field| *field != b"-").nth(1)?).into_owned();
        Some(Mount { id, device, root, point, kind })
    };
    text.split(|byte| *byte == b'\n').filter_map(mount).collect()
}

/// A space, a tab, a newline and a backslash are written as three octal digits.
fn unescaped(field: &[u8]) -> PathBuf {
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
    fn a_mount_point_may_have_any_name() {
        let mounts = parse(
            b"36 35 98:0 /part /mnt/a\\040b\\134c rw master:1 shared:2 - ext4 /dev/root rw\nnonsense\n",
        );
        assert_eq!(
            mounts,
            [Mount {
                id: 36,
                device: "98:0".to_owned(),
                root: "/part".into(),
                point: "/mnt/a b\\c".into(),
                kind: "ext4".to_owned()
            }]
        );
    }
}
