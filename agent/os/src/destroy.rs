//! Deletes files and renames over them, after checking that they belong to Palisade.
//!
//! Palisade must never destroy data that it does not own (SAFE-14), so no other module may delete or rename
//! over a file. Both operations need an [`OwnedPath`], which only an [`OwnershipCheck`] can produce. A file
//! that fails the check is left in place, and the caller gets an error. [`set_aside`] can move such a file
//! out of the way.
#![expect(clippy::disallowed_methods, reason = "this is the one place")]

use std::ffi::CString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::file::{ReadError, entries};
use crate::host::{Mount, mounts};
use crate::time::checked_since_epoch;

/// Only Palisade writes below these folders.
const PRIVATE_FOLDERS: [&str; 4] =
    ["/run/palisade", "/var/lib/palisade", "/var/lib/palisade-scratch", "/var/cache/palisade"];
/// Marks Palisade's working files outside its private folders, such as those that must be on a certain file
/// system. The marker is part of the name of the file, or of a folder above it.
pub const WORK_NAME_MARKER: &str = ".palisade-";
/// The working folder for a new database replica. This name predates [`WORK_NAME_MARKER`].
pub const NEW_REPLICA_FOLDER: &str = "palisade-new";
/// The size limit of a file that is recognised by its content, which bounds memory use (SAFE-12).
const MAX_CONTENT_BYTES: u64 = 64 << 10;

/// A way to prove that a path belongs to Palisade. `agent/DESTROYING.md` lists all implementations.
pub trait OwnershipCheck {
    /// Whether the file or folder at this path is provably Palisade's to destroy.
    fn owns(&self, path: &Path) -> bool;

    /// Checks the ownership of `path`. A path that does not exist passes, because nothing can be lost there.
    ///
    /// # Errors
    /// The file is not Palisade's, or cannot be inspected. The error does not include the path.
    fn claim(&self, path: &Path) -> io::Result<OwnedPath> {
        match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(OwnedPath { path: path.to_owned(), exists: false })
            }
            Err(error) => Err(error),
            Ok(_) if self.owns(path) => Ok(OwnedPath { path: path.to_owned(), exists: true }),
            Ok(_) => Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "it was left alone, because Palisade did not create it. Move it elsewhere",
            )),
        }
    }

    /// Checks a path, and [removes](OwnedPath::remove) its file.
    ///
    /// # Errors
    /// The check or the removal fails.
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.claim(path)?.remove()
    }

    /// Checks a path, and [removes it recursively](OwnedPath::remove_all).
    ///
    /// # Errors
    /// The check or the removal fails.
    fn remove_all(&self, path: &Path) -> io::Result<()> {
        self.claim(path)?.remove_all()
    }
}

/// A path that has passed the check of an [`OwnershipCheck`].
#[derive(Debug)]
#[must_use]
pub struct OwnedPath {
    path: PathBuf,
    exists: bool,
}

impl OwnedPath {
    /// Removes a file, but never a folder. It also succeeds if the file is missing.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn remove(self) -> io::Result<()> {
        if self.exists { fs::remove_file(&self.path).or_else(ignore_not_found) } else { Ok(()) }
    }

    /// Removes a file, or a folder with its content. Nothing behind a link is removed.
    ///
    /// # Errors
    /// A file system is mounted inside the folder, or an I/O error occurs. The error does not include the
    /// path.
    pub fn remove_all(self) -> io::Result<()> {
        if !self.exists || !self.path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            return self.remove();
        }
        let folder = self.path.canonicalize()?;
        if let Some(Mount { mount_point, .. }) =
            mounts()?.iter().find(|mount| mount.mount_point.starts_with(&folder))
        {
            let message = format!(
                "it was not removed, because a file system is mounted at {}. Unmount it",
                mount_point.display()
            );
            return Err(io::Error::new(ErrorKind::ResourceBusy, message));
        }
        fs::remove_dir_all(&self.path).or_else(ignore_not_found)
    }

    /// Atomically renames `new` to this path. If the path did not exist when it was checked and a file has
    /// appeared there since, this fails and keeps that file.
    ///
    /// # Errors
    /// An I/O error, without either path.
    pub fn replace_with(self, new: &Path) -> io::Result<()> {
        if self.exists { fs::rename(new, &self.path) } else { rename_no_replace(new, &self.path) }
    }
}

/// Accepts paths inside Palisade's private folders, and working files that have [`WORK_NAME_MARKER`].
#[derive(Clone, Copy, Debug)]
pub struct PrivateFiles;

impl OwnershipCheck for PrivateFiles {
    fn owns(&self, path: &Path) -> bool {
        // A `..` can lead out of whatever precedes it, so only the components after the last one count.
        let trailing_names: Vec<_> = path.iter().rev().take_while(|name| *name != "..").collect();
        let has_parent_component = trailing_names.len() != path.iter().count();

        let is_below = |folder: &&str| path.parent().is_some_and(|parent| parent.starts_with(folder));
        let is_in_private_folder = !has_parent_component && PRIVATE_FOLDERS.iter().any(is_below);
        let is_working_file = trailing_names
            .iter()
            .any(|name| *name == NEW_REPLICA_FOLDER || name.to_string_lossy().contains(WORK_NAME_MARKER));
        is_in_private_folder || is_working_file
    }
}

/// Accepts exactly one file, which is identified by the inode and birth time that Palisade created it with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedFile {
    /// The inode number. The device number is not stored, because it can change at a reboot.
    inode: u64,
    /// The birth time, which distinguishes the file from a later one that reuses its inode number. Not all
    /// file systems record a birth time.
    born_ns: Option<u64>,
}

impl CreatedFile {
    /// Records the identity of a file. Call this right after creating the file.
    ///
    /// # Errors
    /// An I/O error, without the path.
    pub fn from_path(path: &Path) -> io::Result<Self> {
        let metadata = path.symlink_metadata()?;
        let born = metadata.created().ok().and_then(checked_since_epoch);
        Ok(Self { inode: metadata.ino(), born_ns: born.and_then(|born| born.as_nanos().try_into().ok()) })
    }
}

impl OwnershipCheck for CreatedFile {
    fn owns(&self, path: &Path) -> bool {
        Self::from_path(path).is_ok_and(|current| current == *self)
    }
}

/// Accepts a small file if the given function recognises its content as Palisade's.
#[derive(Clone, Copy, Debug)]
pub struct KnownContent<F: Fn(&[u8]) -> bool>(pub F);

impl<F: Fn(&[u8]) -> bool> OwnershipCheck for KnownContent<F> {
    fn owns(&self, path: &Path) -> bool {
        // SAFE-6: the file may hold a key. Allocate once, because a growing buffer would leave unwiped
        // copies.
        let mut content = Zeroizing::new(Vec::with_capacity(MAX_CONTENT_BYTES as usize + 1));
        path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() <= MAX_CONTENT_BYTES)
            && File::open(path)
                .and_then(|file| file.take(MAX_CONTENT_BYTES).read_to_end(&mut content))
                .is_ok()
            && (self.0)(&content)
    }
}

/// Accepts a file or folder that has just been copied to the given path, if the copy is complete. Only file
/// types and sizes are compared.
#[derive(Clone, Copy, Debug)]
pub struct CopiedFile<'a>(pub &'a Path);

impl OwnershipCheck for CopiedFile<'_> {
    fn owns(&self, path: &Path) -> bool {
        let (Ok(original), Ok(copy)) = (path.symlink_metadata(), self.0.symlink_metadata()) else {
            return false;
        };
        let is_copied = |entry: Result<fs::DirEntry, ReadError>| {
            entry.is_ok_and(|entry| CopiedFile(&self.0.join(entry.file_name())).owns(&entry.path()))
        };
        let is_same_file = (original.dev(), original.ino()) == (copy.dev(), copy.ino());
        if is_same_file || original.file_type() != copy.file_type() {
            return false;
        }
        if original.is_dir() { entries(path).all(is_copied) } else { original.len() == copy.len() }
    }
}

/// Accepts files that hold no data: sockets, pipes, symbolic links and empty files.
#[derive(Clone, Copy, Debug)]
pub struct DatalessFile;

impl OwnershipCheck for DatalessFile {
    fn owns(&self, path: &Path) -> bool {
        let is_empty = |metadata: Metadata| {
            let kind = metadata.file_type();
            kind.is_socket() || kind.is_fifo() || kind.is_symlink() || (kind.is_file() && metadata.len() == 0)
        };
        path.symlink_metadata().is_ok_and(is_empty)
    }
}

/// Removes a folder only if it is empty.
///
/// # Errors
/// An I/O error, without the path.
pub fn remove_empty_folder(folder: &Path) -> io::Result<()> {
    fs::remove_dir(folder)
}

/// Renames a file, and fails if `to` already exists.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] or another I/O error, without either path.
pub fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    let old = CString::new(from.as_os_str().as_bytes())?;
    let new = CString::new(to.as_os_str().as_bytes())?;
    let cwd = libc::AT_FDCWD;
    // SAFETY: both paths are NUL-terminated. The raw system call is used because musl has no wrapper for it.
    let status = unsafe {
        libc::syscall(libc::SYS_renameat2, cwd, old.as_ptr(), cwd, new.as_ptr(), libc::RENAME_NOREPLACE)
    };
    match Errno::result(status) {
        // NFS does not support `RENAME_NOREPLACE`.
        Err(Errno::EINVAL) if to.symlink_metadata().is_err() => fs::rename(from, to),
        result => Ok(result.map(drop)?),
    }
}

/// Returns the first of NAME, NAME.1, NAME.2 and so on that does not exist.
#[must_use]
pub fn unused_path(path: &Path) -> PathBuf {
    let numbered = (1..u32::MAX).map(|number| path.with_added_extension(number.to_string()));
    let mut names = [path.to_owned()].into_iter().chain(numbered);
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_else(|| path.to_owned())
}

/// Renames a file to NAME.previous, with a number appended if that exists. Returns the new path, or `None`
/// if there was no file.
///
/// # Errors
/// An I/O error, without the path.
pub fn set_aside(path: &Path) -> io::Result<Option<PathBuf>> {
    let aside = unused_path(&path.with_added_extension("previous"));
    match rename_no_replace(path, &aside) {
        Ok(()) => Ok(Some(aside)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Renames over `path` without an ownership check. This is only for [`crate::file::replace`] and
/// [`crate::staged`], whose callers explicitly ask for that file to be written.
pub(crate) fn overwrite(new: &Path, path: &Path) -> io::Result<()> {
    fs::rename(new, path)
}

fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_name_that_only_resembles_ours_is_not_private() {
        for (path, is_private) in [
            ("/var/lib/palisade/jobs/prove-db.json", true),
            ("/var/lib/palisade-scratch/prove-db", true),
            ("/srv/.palisade-restore-7/etc/passwd", true),
            ("/srv/db/palisade-new/base", true),
            ("/etc/postgresql/15/main/pg_hba.conf.palisade-old", true),
            ("/srv/work/../scratch/.palisade-prove-db", true),
            ("/var/lib/palisade/../postgresql", false),
            ("/var/lib/palisade", false),
            ("/var/lib/palisade.old/journal", false),
            ("/etc/palisade/cluster.key", false),
            ("/srv/palisade-backups/data", false),
            ("/srv/palisade-newest", false),
        ] {
            assert_eq!(PrivateFiles.owns(Path::new(path)), is_private, "{path}");
        }
    }

    #[test]
    fn safe_14_every_ownership_check_rejects_a_foreign_file() {
        let dir = tempfile::tempdir().unwrap();
        let path_to = |name: &str| dir.path().join(name);
        let [file, copy, new] = ["file", "copy", "new"].map(path_to);
        for path in [&file, &copy, &new] {
            fs::write(path, "ours").unwrap();
        }
        let created = CreatedFile::from_path(&file).unwrap();
        let content = KnownContent(|content: &[u8]| content == b"ours");
        assert!(created.owns(&file) && content.owns(&file) && CopiedFile(&copy).owns(&file));
        rename_no_replace(&file, &path_to("moved")).unwrap();
        fs::write(&file, "foreign").unwrap();
        fs::create_dir(path_to(".palisade-work")).unwrap();
        let checks: [&dyn OwnershipCheck; 6] =
            [&created, &content, &CopiedFile(&copy), &CopiedFile(&file), &DatalessFile, &PrivateFiles];
        for check in checks {
            for path in [file.clone(), path_to(".palisade-work/../file")] {
                assert!(
                    check.remove(&path).is_err()
                        && check.remove_all(&path).is_err()
                        && check.claim(&path).is_err()
                );
            }
            check.remove(&path_to("missing")).unwrap();
        }
        // A file that appears after the check.
        let [first, second] = [(); 2].map(|()| PrivateFiles.claim(&path_to("late")).unwrap());
        fs::write(path_to("late"), "foreign").unwrap();
        assert!(
            first.remove_all().is_ok()
                && second.replace_with(&new).is_err()
                && rename_no_replace(&new, &file).is_err()
        );
        assert_eq!([file, path_to("late")].map(|path| fs::read_to_string(path).unwrap()), ["foreign"; 2]);
    }

    #[test]
    fn a_folder_counts_as_copied_only_with_all_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        for folder in [&from, &to] {
            fs::create_dir_all(folder.join("deep")).unwrap();
        }
        fs::write(from.join("deep/file"), "whole").unwrap();
        for (copied_content, is_copied) in [("who", false), ("whole", true)] {
            fs::write(to.join("deep/file"), copied_content).unwrap();
            assert_eq!(CopiedFile(&to).remove_all(&from).is_ok(), is_copied);
            assert_eq!(from.exists(), !is_copied);
        }
    }

    #[test]
    fn set_aside_never_overwrites_an_earlier_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        assert_eq!(set_aside(&path).unwrap(), None);
        let aside =
            ["first", "second"].map(|text| fs::write(&path, text).and_then(|()| set_aside(&path)).unwrap());
        assert_eq!(aside.map(|path| fs::read_to_string(path.unwrap()).unwrap()), ["first", "second"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn safe_14_nothing_behind_a_link_or_a_mount_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let work = dir.path().join(".palisade-work");
        let foreign = dir.path().join("foreign");
        let mount_point = work.join("a disk");
        for folder in [&mount_point, &foreign] {
            fs::create_dir_all(folder).unwrap();
        }
        fs::write(foreign.join("file"), "foreign").unwrap();
        symlink(&foreign, work.join("link")).unwrap();
        assert!(
            Command::new("mount").arg("--bind").args([&foreign, &mount_point]).status().unwrap().success()
        );
        let refused = PrivateFiles.remove_all(&work);
        assert!(Command::new("umount").arg(&mount_point).status().unwrap().success());
        assert!(refused.is_err_and(|error| error.kind() == ErrorKind::ResourceBusy));
        PrivateFiles.remove_all(&work).unwrap();
        assert!(!work.exists() && foreign.join("file").exists());
    }
}
