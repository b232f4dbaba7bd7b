//! The notes of `palisade-jobs` on this host's disk, one file each.
//!
//! Decides: whether a version replaces the one that is there. Never: what a note means, or when it is passed on to another host. Every call
//! waits for the disk.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use palisade_client::format_versions::{DocumentError, NOTE};
use palisade_client::notes::{Note, NoteHead, NoteWriteOutcome};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::watch;

use crate::files::with_path;

/// The most drills that are kept, the newest: those of eight years with one a week.
const DRILLS_MAX: usize = 416;
/// The most other notes (SAFE-12). There is one for each plan that has run, and one for each backup, also of each of 256 guests.
const OTHERS_MAX: usize = 1024;

pub(crate) struct NoteStore {
    dir: PathBuf,
    /// The head of each note, once the folder has been read.
    heads: watch::Sender<Vec<NoteHead>>,
    is_read: bool,
}

impl NoteStore {
    pub(crate) fn new(dir: &Path, heads: watch::Sender<Vec<NoteHead>>) -> Self {
        Self { dir: dir.to_owned(), heads, is_read: false }
    }

    /// A damaged note counts as missing, so that the next version of another host replaces it. A note of a later release has no head
    /// here, and can be neither read nor replaced.
    pub(crate) fn heads(&mut self) -> io::Result<Vec<NoteHead>> {
        if !self.is_read {
            let files = file::list(&self.dir)?;
            let mut heads = Vec::new();
            for path in files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "json")) {
                match NOTE.decode::<Note<IgnoredAny>>(&fs::read(&path).map_err(with_path(&path))?) {
                    Ok(note) if self.file(&note.head.name) == path => heads.push(note.head),
                    Err(DocumentError::Newer(newer)) => tracing::warn!("{}: {newer}", path.display()),
                    Ok(_) | Err(DocumentError::Damaged(_)) => {
                        tracing::warn!("{} is damaged, and is ignored", path.display())
                    }
                }
            }
            self.publish(heads);
            self.is_read = true;
        }
        Ok(self.heads.borrow().clone())
    }

    /// The note as JSON.
    pub(crate) fn read(&mut self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let path = self.file(name);
        if self.heads()?.iter().all(|head| head.name != name) {
            return NOTE.check_file_version(&path).map(|()| None);
        }
        fs::read(&path).map(Some).map_err(with_path(&path))
    }

    /// Stores a newer version, and syncs it. `is_exclusive`: another host's version with the same number stays.
    pub(crate) fn store(&mut self, note: &Note<Value>, is_exclusive: bool) -> io::Result<NoteWriteOutcome> {
        let (mut heads, new) = (self.heads()?, &note.head);
        let (path, old) = (self.file(&new.name), heads.iter().find(|old| old.name == new.name));
        let stored = NoteWriteOutcome::decide(new, old, is_exclusive);
        if stored != NoteWriteOutcome::Stored {
            return Ok(stored);
        }
        if old.is_none() {
            NOTE.check_file_version(&path)?;
            if new.drill_number().is_none()
                && heads.iter().filter(|head| head.drill_number().is_none()).count() >= OTHERS_MAX
            {
                let what = format!(
                    "there are more than {OTHERS_MAX} notes. Delete those of removed plans and backups on every host"
                );
                return Err(with_path(&self.dir)(io::Error::other(what)));
            }
        }
        self.write(&path, &NOTE.encode(note)?).map_err(with_path(&path))?;
        heads.retain(|old| old.name != new.name);
        heads.push(new.clone());
        let oldest = heads.iter().filter_map(NoteHead::drill_number).min();
        if heads.iter().filter_map(NoteHead::drill_number).count() > DRILLS_MAX {
            // A file that stays is found again at the next start, and removed with a later drill.
            heads
                .extract_if(.., |head| head.drill_number() == oldest)
                .for_each(|head| drop(PrivateFiles.remove(&self.file(&head.name))));
        }
        self.publish(heads);
        Ok(NoteWriteOutcome::Stored)
    }

    fn publish(&self, mut heads: Vec<NoteHead>) {
        heads.sort_by(|one, other| one.name.cmp(&other.name));
        self.heads.send_replace(heads);
    }

    fn write(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        file::replace(path, content, FileAccess::Private, Durability::PowerFailure)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.json"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    fn note(name: &str, version: u64, by: &str) -> Note<Value> {
        let head =
            NoteHead { name: name.to_owned(), version, written_by: by.to_owned(), ..NoteHead::default() };
        Note { head, content: Value::from(by) }
    }

    #[test]
    fn only_a_newer_version_is_taken_and_it_outlasts_the_process() {
        let dir = TempDir::new();
        let open = || NoteStore::new(&dir.path().join("notes"), watch::Sender::default());
        let mut notes = open();
        for (version, by, is_exclusive, expected) in [
            (2, "b", true, NoteWriteOutcome::Stored),
            (2, "b", false, NoteWriteOutcome::AlreadyStored),
            // Two writers have read version 1.
            (2, "b", true, NoteWriteOutcome::Outdated),
            (2, "c", true, NoteWriteOutcome::Outdated),
            (1, "c", false, NoteWriteOutcome::Outdated),
            // Hosts that were apart agree on one of their versions.
            (2, "a", false, NoteWriteOutcome::Outdated),
            (2, "c", false, NoteWriteOutcome::Stored),
        ] {
            assert_eq!(
                notes.store(&note("plan-x", version, by), is_exclusive).unwrap(),
                expected,
                "{version} {by}"
            );
        }
        let read = open().read("plan-x").unwrap().unwrap();
        assert_eq!(serde_json::from_slice::<Note<Value>>(&read).unwrap(), note("plan-x", 2, "c"));

        fs::write(dir.path().join("notes/plan-x.json"), "{").unwrap();
        assert_eq!(open().read("plan-x").unwrap(), None);
        assert_eq!(open().store(&note("plan-x", 1, "a"), false).unwrap(), NoteWriteOutcome::Stored);

        let (path, newer) = (dir.path().join("notes/plan-x.json"), r#"{"format":2}"#);
        fs::write(&path, newer).unwrap();
        assert!(open().read("plan-x").is_err() && open().store(&note("plan-x", 9, "a"), false).is_err());
        assert_eq!(fs::read_to_string(path).unwrap(), newer);
    }
}
