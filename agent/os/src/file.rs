//! Reads files and folders, and replaces files atomically, so that a reader never sees partial content.
//!
//! The content is written to a temporary file in the same folder, which is then renamed. Symbolic links are
//! not followed at either name, so root can safely write into another user's folder. To keep a link, pass the
//! path of its target.

mod read;

use std::fmt::Display;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub use read::{
    ReadError, entries, exists, link_target, list, list_names, read_if_exists, read_text_or_empty,
};

use crate::destroy::{OwnershipCheck as _, PrivateFiles, overwrite};

/// The prefix of temporary files. A process ID and a counter follow, so that concurrent writers do not clash.
const TEMPORARY_PREFIX: &str = ".palisade-new-";
/// How many temporary names are tried. A name is only taken if a process with the same ID was killed, or
/// runs on another host that shares the folder.
const MAX_NAME_ATTEMPTS: usize = 16;
/// A temporary file of this age is assumed to have been left by a killed process.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// How many entries of a folder are searched for abandoned temporary files.
const MAX_SCANNED_ENTRIES: usize = 1000;

/// What the new content must survive once [`replace`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// A crash of this process. The call does not wait for the disk, so a power failure may leave an empty
    /// file.
    ProcessCrash,
    /// A power failure too. The call waits until the file and its name are on the disk.
    PowerFailure,
}

/// The owner and the mode of the new file. Those of the previous file are not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileAccess {
    /// Only this process's user may read and write it.
    Private,
    /// The umask decides. This also works on a share that does not permit `chmod`.
    Umask,
    /// This mode, whatever the umask is.
    Mode(u32),
    /// This owner and this mode.
    Owned {
        /// The user.
        uid: u32,
        /// The group.
        gid: u32,
        /// The permission bits.
        mode: u32,
    },
}

/// Atomically creates or replaces a file. Its folder must exist.
///
/// # Errors
/// An I/O error, without the path. The file keeps its old content, unless only the final sync has failed.
pub fn replace(path: &Path, content: &[u8], access: FileAccess, durability: Durability) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (temporary, file) = create_temporary(folder, access)?;
    let replaced =
        write_content(file, content, access, durability).and_then(|()| overwrite(&temporary, path));
    // Remove a partly written file, because the disk may be full.
    replaced.inspect_err(|_| drop(PrivateFiles.remove(&temporary)))?;
    match durability {
        Durability::ProcessCrash => Ok(()),
        Durability::PowerFailure => {
            remove_abandoned(folder);
            sync_folder(folder)
        }
    }
}

/// Returns a function for `map_err` that prefixes an error with `path`.
pub fn with_path<E: Display>(path: &Path) -> impl Fn(E) -> String + use<E> {
    let path = path.display().to_string();
    move |error| format!("{path}: {error}")
}

/// Syncs a folder, so that the creations, renames and deletions in it survive a power failure.
///
/// # Errors
/// An I/O error, without the path.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_DIRECTORY).open(folder)?.sync_all()
}

/// Whether `name` is that of a temporary file of [`replace`]. Code that lists a folder should skip such
/// files.
#[must_use]
pub fn is_temporary(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let numbers = name.strip_prefix(TEMPORARY_PREFIX).and_then(|rest| rest.split_once('-'));
    numbers.is_some_and(|(process, call)| is_number(process) && is_number(call))
}

fn create_temporary(folder: &Path, access: FileAccess) -> io::Result<(PathBuf, File)> {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    // SAFE-6: no other user can open the file before it has its owner and its mode.
    let mode = if access == FileAccess::Umask { 0o666 } else { 0o600 };
    for _ in 0..MAX_NAME_ATTEMPTS {
        let call = CALLS.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("{TEMPORARY_PREFIX}{}-{call}", std::process::id()));
        match OpenOptions::new().write(true).create_new(true).mode(mode).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            opened => return opened.map(|file| (path, file)),
        }
    }
    let message = format!(
        "cannot find an unused name for a temporary file. Remove the files {TEMPORARY_PREFIX}* in its folder"
    );
    Err(io::Error::new(io::ErrorKind::AlreadyExists, message))
}

fn write_content(
    mut file: File,
    content: &[u8],
    access: FileAccess,
    durability: Durability,
) -> io::Result<()> {
    file.write_all(content)?;
    match access {
        FileAccess::Private | FileAccess::Umask => {}
        FileAccess::Mode(mode) => file.set_permissions(Permissions::from_mode(mode))?,
        FileAccess::Owned { uid, gid, mode } => {
            // Set the mode before the owner, because a process without CAP_FOWNER cannot change the mode of
            // another user's file.
            fchown(&file, None, Some(gid))?;
            file.set_permissions(Permissions::from_mode(mode))?;
            fchown(&file, Some(uid), None)?;
        }
    }
    match durability {
        Durability::ProcessCrash => Ok(()),
        Durability::PowerFailure => file.sync_all(),
    }
}

fn remove_abandoned(folder: &Path) {
    let is_abandoned = |entry: &fs::DirEntry| {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        entry.file_name().to_str().is_some_and(is_temporary) && age().is_some_and(|age| age > ABANDONED_AFTER)
    };
    for entry in entries(folder).take(MAX_SCANNED_ENTRIES).flatten().filter(is_abandoned) {
        // Errors are ignored, here and in the listing, because the next call tries again.
        drop(PrivateFiles.remove(&entry.path()));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};
    use std::time::SystemTime;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_file_gets_its_owner_and_mode_and_a_link_is_not_followed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let target = folder.path().join("target");
        fs::write(&target, "kept").unwrap();
        symlink(&target, &path).unwrap();
        for (access, expected) in [
            (FileAccess::Private, (0, 0, 0o600)),
            (FileAccess::Mode(0o666), (0, 0, 0o666)),
            (FileAccess::Owned { uid: 12, gid: 34, mode: 0o440 }, (12, 34, 0o440)),
            (FileAccess::Umask, (0, 0, fs::metadata(&target).unwrap().mode() & 0o777)),
        ] {
            replace(&path, b"new", access, Durability::PowerFailure).expect("this test needs root");
            let file = fs::symlink_metadata(&path).unwrap();
            assert_eq!((file.uid(), file.gid(), file.mode() & 0o777), expected, "{access:?}");
        }
        assert_eq!([path, target].map(|path| fs::read_to_string(path).unwrap()), ["new", "kept"]);
    }

    #[test]
    fn several_writers_at_once_leave_only_whole_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("file");
        std::thread::scope(|scope| {
            for letter in b'a'..=b'd' {
                scope.spawn(move || {
                    for _ in 0..100 {
                        replace(path, &[letter; 9000], FileAccess::Private, Durability::ProcessCrash)
                            .unwrap();
                        let read = fs::read(path).unwrap();
                        assert!(read.len() == 9000 && read.iter().all(|byte| *byte == read[0]));
                    }
                });
            }
        });
        assert_eq!(list_names(folder.path()).unwrap(), ["file"]);
    }

    #[test]
    fn no_temporary_file_stays_after_an_error_or_a_kill() {
        let folder = tempfile::tempdir().unwrap();
        let path_to = |name: &str| folder.path().join(name);
        fs::create_dir(path_to("folder")).unwrap();
        assert!(replace(&path_to("folder"), b"new", FileAccess::Private, Durability::ProcessCrash).is_err());
        for old in [".palisade-new-0-1", ".palisade-new-notes"] {
            File::create(path_to(old)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        File::create(path_to(".palisade-new-0-2")).unwrap();
        replace(&path_to("file"), b"new", FileAccess::Private, Durability::PowerFailure).unwrap();
        assert_eq!(
            list_names(folder.path()).unwrap(),
            [".palisade-new-0-2", ".palisade-new-notes", "file", "folder"]
        );
    }
}
