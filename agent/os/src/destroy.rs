//! SAFE-14: the only module that deletes a file, or renames one over another. Both take an [`OwnedPath`], which only the check of an [`OwnershipCheck`] makes.
//!
//! A file that fails the check stays, and the caller gets an error. [`set_aside`] frees its name instead.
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
/// Work that must lie on another file system has this in its name, or lies in a folder that has.
pub const WORK_NAME_MARKER: &str = ".palisade-";
/// The work folder for a new copy of a database, whose name is older than [`WORK_NAME_MARKER`].
pub const NEW_REPLICA_FOLDER: &str = "palisade-new";
/// No file that is known by its content is larger (SAFE-12).
const CONTENT_MAX: u64 = 64 << 10;

/// A check of ownership. `agent/DESTROYING.md` lists all of them.
pub trait OwnershipCheck {
    /// Whether the file or folder at this path is provably Palisade's to destroy.
    fn owns(&self, path: &Path) -> bool;

    /// Checks a path. One at which nothing exists passes, because nothing can be lost there.
    ///
    /// # Errors
    /// The path has something that is not Palisade's. Like those of the system, the error does not name it.
    fn claim(&self, path: &Path) -> io::Result<OwnedPath> {
        match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(OwnedPath { path: path.to_owned(), exists: false })
            }
            Err(error) => Err(error),
            Ok(_) if self.owns(path) => Ok(OwnedPath { path: path.to_owned(), exists: true }),
            Ok(_) => Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "it was left alone, because Palisade has not made it. Move it away",
            )),
        }
    }

    /// Checks a path, and [removes](OwnedPath::remove) its file.
    ///
    /// # Errors
    /// Those of both steps.
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.claim(path)?.remove()
    }

    /// Checks a path, and [removes all](OwnedPath::remove_all) that is there.
    ///
    /// # Errors
    /// Those of both steps.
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
    /// The error of the system, which does not name the file.
    pub fn remove(self) -> io::Result<()> {
        if self.exists { fs::remove_file(&self.path).or_else(unless_missing) } else { Ok(()) }
    }

    /// Removes a file, or a folder with its content. Nothing behind a link is removed.
    ///
    /// # Errors
    /// A file system is mounted in the folder, or the error of the system. Neither names the folder.
    pub fn remove_all(self) -> io::Result<()> {
        if !self.exists || !self.path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            return self.remove();
        }
        let folder = self.path.canonicalize()?;
        if let Some(Mount { mount_point: point, .. }) =
            mounts()?.iter().find(|mount| mount.mount_point.starts_with(&folder))
        {
            let why = format!(
                "it was not removed, because a file system is mounted at {}. Unmount it",
                point.display()
            );
            return Err(io::Error::new(ErrorKind::ResourceBusy, why));
        }
        fs::remove_dir_all(&self.path).or_else(unless_missing)
    }

    /// Gives this path to another file, in one step.
    ///
    /// # Errors
    /// The error of the system, which names neither file.
    pub fn replace_with(self, new: &Path) -> io::Result<()> {
        if self.exists { fs::rename(new, &self.path) } else { rename_no_replace(new, &self.path) }
    }
}

/// Owns what lies in a folder that only Palisade writes, and its work under [`WORK_NAME_MARKER`].
#[derive(Clone, Copy, Debug)]
pub struct PrivateFiles;

impl OwnershipCheck for PrivateFiles {
    fn owns(&self, path: &Path) -> bool {
        // A `..` may lead out of whatever comes before it.
        let names: Vec<_> = path.iter().rev().take_while(|name| *name != "..").collect();
        let is_below = |folder: &&str| path.parent().is_some_and(|parent| parent.starts_with(folder));
        (names.len() == path.iter().count() && PRIVATE_FOLDERS.iter().any(is_below))
            || names
                .iter()
                .any(|name| *name == NEW_REPLICA_FOLDER || name.to_string_lossy().contains(WORK_NAME_MARKER))
    }
}

/// Owns the one file that had this identity when Palisade made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedFile {
    /// The number of the device is left out, because it can change at a reboot.
    inode: u64,
    /// A file system gives the number of a deleted file to the next one. Not all of them know this time.
    born_ns: Option<u64>,
}

impl CreatedFile {
    /// Call this right after the file was made.
    ///
    /// # Errors
    /// The error of the system, which does not name the file.
    pub fn from_path(path: &Path) -> io::Result<Self> {
        let found = path.symlink_metadata()?;
        let born = found.created().ok().and_then(checked_since_epoch);
        Ok(Self { inode: found.ino(), born_ns: born.and_then(|born| born.as_nanos().try_into().ok()) })
    }
}

impl OwnershipCheck for CreatedFile {
    fn owns(&self, path: &Path) -> bool {
        Self::from_path(path).is_ok_and(|present| present == *self)
    }
}

/// Owns a small file whose content this function knows as Palisade's.
#[derive(Clone, Copy, Debug)]
pub struct KnownContent<F: Fn(&[u8]) -> bool>(pub F);

impl<F: Fn(&[u8]) -> bool> OwnershipCheck for KnownContent<F> {
    fn owns(&self, path: &Path) -> bool {
        // SAFE-6: it may be a key, and a growing buffer would leave copies.
        let mut content = Zeroizing::new(Vec::with_capacity(CONTENT_MAX as usize + 1));
        path.metadata().is_ok_and(|found| found.is_file() && found.len() <= CONTENT_MAX)
            && File::open(path).and_then(|file| file.take(CONTENT_MAX).read_to_end(&mut content)).is_ok()
            && (self.0)(&content)
    }
}

/// Owns a file or folder that was just copied to this path, if all of it has arrived there.
#[derive(Clone, Copy, Debug)]
pub struct CopiedFile<'a>(pub &'a Path);

impl OwnershipCheck for CopiedFile<'_> {
    fn owns(&self, path: &Path) -> bool {
        let (Ok(original), Ok(copy)) = (path.symlink_metadata(), self.0.symlink_metadata()) else {
            return false;
        };
        let has_arrived = |entry: Result<fs::DirEntry, ReadError>| {
            entry.is_ok_and(|entry| CopiedFile(&self.0.join(entry.file_name())).owns(&entry.path()))
        };
        (original.dev(), original.ino()) != (copy.dev(), copy.ino())
            && original.file_type() == copy.file_type()
            && match original.is_dir() {
                true => entries(path).all(has_arrived),
                false => original.len() == copy.len(),
            }
    }
}

/// Owns what holds no data: a socket, a pipe, a link or an empty file.
#[derive(Clone, Copy, Debug)]
pub struct DatalessFile;

impl OwnershipCheck for DatalessFile {
    fn owns(&self, path: &Path) -> bool {
        let is_empty = |found: Metadata| {
            let kind = found.file_type();
            kind.is_socket() || kind.is_fifo() || kind.is_symlink() || (kind.is_file() && found.len() == 0)
        };
        path.symlink_metadata().is_ok_and(is_empty)
    }
}

/// Removes a folder only if it is empty.
///
/// # Errors
/// The error of the system, which does not name the folder.
pub fn remove_empty_folder(folder: &Path) -> io::Result<()> {
    fs::remove_dir(folder)
}

/// Renames to a free name. It never replaces a file.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`], or another error of the system. It names neither file.
pub fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    let (old, new) = (CString::new(from.as_os_str().as_bytes())?, CString::new(to.as_os_str().as_bytes())?);
    let here = libc::AT_FDCWD;
    // SAFETY: both names end with a zero. musl has no function for this system call.
    let done = unsafe {
        libc::syscall(libc::SYS_renameat2, here, old.as_ptr(), here, new.as_ptr(), libc::RENAME_NOREPLACE)
    };
    match Errno::result(done) {
        // NFS does not know the flag.
        Err(Errno::EINVAL) if to.symlink_metadata().is_err() => fs::rename(from, to),
        done => Ok(done.map(drop)?),
    }
}

/// The first of NAME, NAME.1, NAME.2 and so on at which nothing exists.
#[must_use]
pub fn unused_path(path: &Path) -> PathBuf {
    let numbered = (1..u32::MAX).map(|number| path.with_added_extension(number.to_string()));
    let mut names = [path.to_owned()].into_iter().chain(numbered);
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_else(|| path.to_owned())
}

/// Frees a name. Returns where its file is now, if there was one: at NAME.previous, with a number if that is taken.
///
/// # Errors
/// The error of the system, which does not name the file.
pub fn set_aside(path: &Path) -> io::Result<Option<PathBuf>> {
    let aside = unused_path(&path.with_added_extension("previous"));
    rename_no_replace(path, &aside)
        .map(|()| Some(aside))
        .or_else(|error| unless_missing(error).map(|()| None))
}

/// For [`crate::file::replace`] and [`crate::staged`], whose callers have named the file as theirs to write.
pub(crate) fn overwrite(new: &Path, path: &Path) -> io::Result<()> {
    fs::rename(new, path)
}

fn unless_missing(error: io::Error) -> io::Result<()> {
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
    fn safe_14_no_owner_destroys_a_file_that_has_taken_the_place_of_ours() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let (file, copy, new) = (at("file"), at("copy"), at("new"));
        [&file, &copy, &new].iter().for_each(|path| fs::write(path, "ours").unwrap());
        let made = CreatedFile::from_path(&file).unwrap();
        let content = KnownContent(|content: &[u8]| content == b"ours");
        assert!(made.owns(&file) && content.owns(&file) && CopiedFile(&copy).owns(&file));
        rename_no_replace(&file, &at("moved")).unwrap();
        fs::write(&file, "foreign").unwrap();
        fs::create_dir(at(".palisade-work")).unwrap();
        let owners: [&dyn OwnershipCheck; 6] =
            [&made, &content, &CopiedFile(&copy), &CopiedFile(&file), &DatalessFile, &PrivateFiles];
        for owner in owners {
            for path in [file.clone(), at(".palisade-work/../file")] {
                assert!(
                    owner.remove(&path).is_err()
                        && owner.remove_all(&path).is_err()
                        && owner.claim(&path).is_err()
                );
            }
            owner.remove(&at("missing")).unwrap();
        }
        // A file that appears after the check.
        let [first, second] = [(); 2].map(|()| PrivateFiles.claim(&at("late")).unwrap());
        fs::write(at("late"), "foreign").unwrap();
        assert!(
            first.remove_all().is_ok()
                && second.replace_with(&new).is_err()
                && rename_no_replace(&new, &file).is_err()
        );
        assert_eq!([file, at("late")].map(|path| fs::read_to_string(path).unwrap()), ["foreign"; 2]);
    }

    #[test]
    fn a_folder_counts_as_copied_only_with_all_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        [&from, &to].iter().for_each(|folder| fs::create_dir_all(folder.join("deep")).unwrap());
        fs::write(from.join("deep/file"), "whole").unwrap();
        for (arrived, is_copied) in [("who", false), ("whole", true)] {
            fs::write(to.join("deep/file"), arrived).unwrap();
            assert_eq!(CopiedFile(&to).remove_all(&from).is_ok(), is_copied);
            assert_eq!(from.exists(), !is_copied);
        }
    }

    #[test]
    fn setting_aside_replaces_nothing() {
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
        let (work, foreign) = (dir.path().join(".palisade-work"), dir.path().join("foreign"));
        let point = work.join("a disk");
        [&point, &foreign].iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
        fs::write(foreign.join("file"), "foreign").unwrap();
        symlink(&foreign, work.join("link")).unwrap();
        assert!(Command::new("mount").arg("--bind").args([&foreign, &point]).status().unwrap().success());
        let refused = PrivateFiles.remove_all(&work);
        assert!(Command::new("umount").arg(&point).status().unwrap().success());
        assert!(refused.is_err_and(|error| error.kind() == ErrorKind::ResourceBusy));
        PrivateFiles.remove_all(&work).unwrap();
        assert!(!work.exists() && foreign.join("file").exists());
    }
}
