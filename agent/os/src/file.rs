//! Reads files and folders, and replaces a file in one step: a reader finds the old content or the new one, never a part.
//!
//! The content is written to a new file in the same folder, which then takes the name. No symbolic link is followed at either name, so
//! root may write into the folder of another user. To keep a link, pass the path of its target.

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

/// The beginning of the name of a new file. The rest is different for each call, because several processes may replace a file at once.
const TEMPORARY: &str = ".palisade-new-";
/// So many names are tried. A name is taken only if a process with the same id was killed, or runs on another host that shares the folder.
const NAMES_MAX: usize = 16;
/// A new file of this age was left by a process that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// So many entries of a folder are searched for such files.
const ENTRIES_MAX: usize = 1000;

/// What the new content must survive once [`replace`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The end of this process. The call does not wait for the disk, so a power failure may leave an empty file.
    ProcessCrash,
    /// A power failure too. The call waits until the file and its name are on the disk.
    PowerFailure,
}

/// The owner and the mode of the new file. Those of the previous file are not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileAccess {
    /// Only this process's user may read and write it.
    Private,
    /// The umask decides. This also works on a share that permits no change of a mode.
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

/// Gives a file this content. The folder must exist.
///
/// # Errors
/// The error of the system, which does not name the file. The file has its old content, unless only the last wait for the disk has failed.
pub fn replace(path: &Path, content: &[u8], access: FileAccess, survives: Durability) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (temporary, file) = create_in(folder, access)?;
    let replaced = fill(file, content, access, survives).and_then(|()| overwrite(&temporary, path));
    // A part of the content would take room on a disk that may be full.
    replaced.inspect_err(|_| drop(PrivateFiles.remove(&temporary)))?;
    match survives {
        Durability::ProcessCrash => Ok(()),
        Durability::PowerFailure => {
            remove_abandoned(folder);
            sync_folder(folder)
        }
    }
}

/// Puts the name of a file before an error about it.
pub fn with_path<E: Display>(path: &Path) -> impl Fn(E) -> String + use<E> {
    let path = path.display().to_string();
    move |error| format!("{path}: {error}")
}

/// Waits until the names in a folder are on the disk.
///
/// # Errors
/// The error of the system, which does not name the folder.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_DIRECTORY).open(folder)?.sync_all()
}

/// Whether a file with this name is the unfinished work of [`replace`]. A program that lists a folder skips such a file.
#[must_use]
pub fn is_temporary(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let numbers = name.strip_prefix(TEMPORARY).and_then(|rest| rest.split_once('-'));
    numbers.is_some_and(|(process, call)| is_number(process) && is_number(call))
}

fn create_in(folder: &Path, access: FileAccess) -> io::Result<(PathBuf, File)> {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    // SAFE-6: no other user can open the file before it has its owner and its mode.
    let mode = if access == FileAccess::Umask { 0o666 } else { 0o600 };
    for _ in 0..NAMES_MAX {
        let call = CALLS.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("{TEMPORARY}{}-{call}", std::process::id()));
        match OpenOptions::new().write(true).create_new(true).mode(mode).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            opened => return opened.map(|file| (path, file)),
        }
    }
    let why = format!("no name is free for a temporary file. Remove the files {TEMPORARY}* in its folder");
    Err(io::Error::new(io::ErrorKind::AlreadyExists, why))
}

fn fill(mut file: File, content: &[u8], access: FileAccess, survives: Durability) -> io::Result<()> {
    file.write_all(content)?;
    match access {
        FileAccess::Private | FileAccess::Umask => {}
        FileAccess::Mode(mode) => file.set_permissions(Permissions::from_mode(mode))?,
        FileAccess::Owned { uid, gid, mode } => {
            // The mode comes first, because a process without CAP_FOWNER cannot change the mode of another user's file.
            fchown(&file, None, Some(gid))?;
            file.set_permissions(Permissions::from_mode(mode))?;
            fchown(&file, Some(uid), None)?;
        }
    }
    match survives {
        Durability::ProcessCrash => Ok(()),
        Durability::PowerFailure => file.sync_all(),
    }
}

fn remove_abandoned(folder: &Path) {
    let is_abandoned = |entry: &fs::DirEntry| {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        entry.file_name().to_str().is_some_and(is_temporary) && age().is_some_and(|age| age > ABANDONED_AFTER)
    };
    for entry in entries(folder).take(ENTRIES_MAX).flatten().filter(is_abandoned) {
        // After a failure, here or in the listing, the next call tries again.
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
        let (path, target) = (folder.path().join("file"), folder.path().join("target"));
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
        let at = |name: &str| folder.path().join(name);
        fs::create_dir(at("folder")).unwrap();
        assert!(replace(&at("folder"), b"new", FileAccess::Private, Durability::ProcessCrash).is_err());
        for old in [".palisade-new-0-1", ".palisade-new-notes"] {
            File::create(at(old)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        File::create(at(".palisade-new-0-2")).unwrap();
        replace(&at("file"), b"new", FileAccess::Private, Durability::PowerFailure).unwrap();
        assert_eq!(
            list_names(folder.path()).unwrap(),
            [".palisade-new-0-2", ".palisade-new-notes", "file", "folder"]
        );
    }
}
