//! Stores *notes* on this host's disk, one file for each.
//!
//! A note is a small, versioned JSON document that the service `palisade-jobs` replicates to all hosts, such
//! as the report of a *drill* (a rehearsed failure). The *head* of a note consists of its name, its version
//! and a summary. This store only decides whether a version replaces the stored one, and does not interpret
//! the content. All operations block on the disk.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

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

/// The maximum number of drill reports, which is enough for eight years of weekly drills. Beyond that, the
/// oldest reports are deleted.
const MAX_DRILL_REPORTS: usize = 416;
/// SAFE-12: the maximum number of all other notes. There is one note for each runbook that has run, and one
/// for each backup job. Each of up to 256 VMs can have its own backup job.
const MAX_OTHER_NOTES: usize = 1024;

pub(crate) struct NoteStore {
    dir: PathBuf,
    /// The heads of all notes, sorted by name. This is empty until the directory has been read.
    heads: watch::Sender<Vec<NoteHead>>,
    is_loaded: bool,
}

impl NoteStore {
    pub(crate) fn new(dir: &Path, heads: watch::Sender<Vec<NoteHead>>) -> Self {
        Self { dir: dir.to_owned(), heads, is_loaded: false }
    }

    /// Returns the heads of all notes. The first call reads them from the disk.
    ///
    /// A damaged note is treated as missing, so that a copy from another host can replace it. A note in the
    /// format of a later release is not listed, and can be neither read nor replaced.
    pub(crate) fn heads(&mut self) -> io::Result<Vec<NoteHead>> {
        if !self.is_loaded {
            let files = file::list(&self.dir)?;
            let mut heads = Vec::new();
            for path in
                files.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "json"))
            {
                match NOTE.decode::<Note<IgnoredAny>>(&fs::read(&path).map_err(with_path(&path))?) {
                    Ok(note) if self.note_path(&note.head.name) == path => heads.push(note.head),
                    Err(DocumentError::Newer(newer)) => tracing::warn!("{}: {newer}", path.display()),
                    Ok(_) | Err(DocumentError::Damaged(_)) => {
                        tracing::warn!("{} is damaged, and is ignored", path.display())
                    }
                }
            }
            self.publish(heads);
            self.is_loaded = true;
        }
        Ok(self.heads.borrow().clone())
    }

    /// Returns the named note as JSON, or `None` if there is none.
    pub(crate) fn read(&mut self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let path = self.note_path(name);
        if self.heads()?.iter().all(|head| head.name != name) {
            return NOTE.check_file_version(&path).map(|()| None);
        }
        fs::read(&path).map(Some).map_err(with_path(&path))
    }

    /// Stores `note` durably if it is newer than the stored version. If both have the same version number,
    /// the name of the writing host breaks the tie, unless `requires_higher_version` is set.
    pub(crate) fn store(
        &mut self,
        note: &Note<Value>,
        requires_higher_version: bool,
    ) -> io::Result<NoteWriteOutcome> {
        let mut heads = self.heads()?;
        let new = &note.head;
        let path = self.note_path(&new.name);
        let old = heads.iter().find(|old| old.name == new.name);
        let outcome = NoteWriteOutcome::decide(new, old, requires_higher_version);
        if outcome != NoteWriteOutcome::Stored {
            return Ok(outcome);
        }
        if old.is_none() {
            NOTE.check_file_version(&path)?;
            if new.drill_number().is_none()
                && heads.iter().filter(|head| head.drill_number().is_none()).count() >= MAX_OTHER_NOTES
            {
                let message = format!(
                    "there are more than {MAX_OTHER_NOTES} notes. Delete those of removed plans and backups on every host"
                );
                return Err(with_path(&self.dir)(io::Error::other(message)));
            }
        }
        self.write(&path, &NOTE.encode(note)?).map_err(with_path(&path))?;
        heads.retain(|old| old.name != new.name);
        heads.push(new.clone());
        let oldest_drill = heads.iter().filter_map(NoteHead::drill_number).min();
        if heads.iter().filter_map(NoteHead::drill_number).count() > MAX_DRILL_REPORTS {
            for head in heads.extract_if(.., |head| head.drill_number() == oldest_drill) {
                // If this fails, the file is found again at the next start, and removed after a later drill.
                drop(PrivateFiles.remove(&self.note_path(&head.name)));
            }
        }
        self.publish(heads);
        Ok(NoteWriteOutcome::Stored)
    }

    fn publish(&self, mut heads: Vec<NoteHead>) {
        heads.sort_by(|left, right| left.name.cmp(&right.name));
        self.heads.send_replace(heads);
    }

    fn write(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        file::replace(path, content, FileAccess::Private, Durability::PowerFailure)
    }

    fn note_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.json"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    fn note(name: &str, version: u64, writer: &str) -> Note<Value> {
        let head =
            NoteHead { name: name.to_owned(), version, written_by: writer.to_owned(), ..NoteHead::default() };
        Note { head, content: Value::from(writer) }
    }

    #[test]
    fn only_a_newer_version_is_stored_and_it_survives_a_restart() {
        let dir = TempDir::new();
        let open = || NoteStore::new(&dir.path().join("notes"), watch::Sender::default());
        let mut notes = open();
        for (version, writer, requires_higher_version, expected) in [
            (2, "b", true, NoteWriteOutcome::Stored),
            (2, "b", false, NoteWriteOutcome::AlreadyStored),
            // Two writers have both read version 1, and only the first may store version 2.
            (2, "b", true, NoteWriteOutcome::Outdated),
            (2, "c", true, NoteWriteOutcome::Outdated),
            (1, "c", false, NoteWriteOutcome::Outdated),
            // If two hosts wrote the same version during a network partition, the greater host name wins.
            (2, "a", false, NoteWriteOutcome::Outdated),
            (2, "c", false, NoteWriteOutcome::Stored),
        ] {
            assert_eq!(
                notes.store(&note("plan-x", version, writer), requires_higher_version).unwrap(),
                expected,
                "{version} {writer}"
            );
        }
        let read = open().read("plan-x").unwrap().unwrap();
        assert_eq!(serde_json::from_slice::<Note<Value>>(&read).unwrap(), note("plan-x", 2, "c"));

        fs::write(dir.path().join("notes/plan-x.json"), "{").unwrap();
        assert_eq!(open().read("plan-x").unwrap(), None);
        assert_eq!(open().store(&note("plan-x", 1, "a"), false).unwrap(), NoteWriteOutcome::Stored);

        let path = dir.path().join("notes/plan-x.json");
        let newer = r#"{"format":2}"#;
        fs::write(&path, newer).unwrap();
        assert!(open().read("plan-x").is_err() && open().store(&note("plan-x", 9, "a"), false).is_err());
        assert_eq!(fs::read_to_string(path).unwrap(), newer);
    }
}
