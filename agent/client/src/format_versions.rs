//! The versions of stored formats.
//!
//! A document names its version in the field `format` of its outermost JSON object. Anything else is version 1, such as a file of release
//! 0.3.0, a list or plain text. A reader rejects a higher version than its own. The caller must then neither replace nor delete the document,
//! nor act as if it were absent.

use std::path::Path;
use std::{fmt, fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The last runs of a job, its schedule and its progress.
pub const JOB_RECORD: Format = Format(1);
/// What a run has to remove, with the record of a swap. Version 1 is a list, so it has no number.
pub const JOB_LEFTOVERS: Format = Format(1);
/// A note with its content: a run of a plan, a drill, their schedule, the notifications, the ledger of a backup.
pub const NOTE: Format = Format(1);
/// The JSON of a notification.
pub const NOTIFICATION: Format = Format(1);
/// The owner of a stanza of pgBackRest.
pub const STANZA_OWNER: Format = Format(1);
/// The files in the repository of a virtual machine.
pub const GUEST_REPOSITORY: Format = Format(1);
/// `guest.json` in the backup of a virtual machine that restic stores.
pub const GUEST_ARCHIVE: Format = Format(2);
/// The record of an unfinished live restore.
pub const LIVE_RESTORE: Format = Format(1);
/// The saved state of a virtual machine, and a host's note of its place.
pub const GUEST_STATE: Format = Format(1);
/// The files beside copied data.
pub const REPLICA_FILE: Format = Format(1);
/// The files beside `postgresql.conf`: what a copy has shared, and the marks of a full copy.
pub const REPLICA_MARKERS: Format = Format(1);
/// The record of a major upgrade.
pub const MAJOR_UPGRADE: Format = Format(1);
/// A line of the journal. Version 1 has no number, because the exact bytes of a line are documented and hashed.
pub const JOURNAL_LINE: Format = Format(1);
/// The telemetry spool. Its file `position` has the number for the whole folder.
pub const SPOOL: Format = Format(1);
/// The list of accepted signed orders. Version 1 has no number, because release 0.3.0 rejects unknown fields.
pub const ACCEPTED_ORDERS: Format = Format(1);
/// The result of `palisade check watchdog`.
pub const WATCHDOG_TEST: Format = Format(1);
/// The findings about a host's parts that operators have accepted.
pub const ACCEPTED_FINDINGS: Format = Format(1);
/// The parts of a host, their findings, and the position in the BMC's event log.
pub const HOST_PARTS: Format = Format(1);
/// A host's record of the workloads that it has run and reached.
pub const WORKLOAD_HISTORY: Format = Format(1);
/// The agent's record of an address that it has added.
pub const ADDRESS_RECORD: Format = Format(1);

/// The version of a format that this release writes, which is also the highest that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Format(u32);

/// A later release has written the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerFormatError {
    found: u64,
    known: u32,
}

/// Why a document cannot be used.
#[derive(Debug)]
pub enum DocumentError {
    /// It must stay as it is.
    Newer(NewerFormatError),
    /// It is not a document of this format.
    Damaged(serde_json::Error),
}

/// A value as it is stored: with `format` before its own fields.
#[derive(Debug, Serialize)]
pub struct Numbered<'a, T> {
    format: Format,
    #[serde(flatten)]
    value: &'a T,
}

#[derive(Deserialize)]
struct Version {
    format: u64,
}

impl Format {
    /// Adds the version to a struct.
    pub fn versioned<T: Serialize>(self, value: &T) -> Numbered<'_, T> {
        Numbered { format: self, value }
    }

    /// The JSON of a struct, with the version.
    ///
    /// # Errors
    /// The value has no JSON, for example because a path is not UTF-8.
    pub fn encode<T: Serialize>(self, value: &T) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&self.versioned(value))
    }

    /// Reads a document.
    ///
    /// # Errors
    /// It is newer, or damaged.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, DocumentError> {
        self.check_version(bytes).map_err(DocumentError::Newer)?;
        serde_json::from_slice(bytes).map_err(DocumentError::Damaged)
    }

    /// Checks only the version of a document.
    ///
    /// # Errors
    /// It is newer.
    pub fn check_version(self, bytes: &[u8]) -> Result<(), NewerFormatError> {
        // serde would also take the first item of a list for the field.
        let object = Some(bytes).filter(|bytes| bytes.trim_ascii_start().starts_with(b"{"));
        match object.and_then(|object| serde_json::from_slice(object).ok()) {
            Some(Version { format }) if format > u64::from(self.0) => {
                Err(NewerFormatError { found: format, known: self.0 })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks only the version of a file. A file that cannot be read passes, because its reader or writer reports that.
    ///
    /// # Errors
    /// It is newer. The error names the file.
    pub fn check_file_version(self, path: &Path) -> io::Result<()> {
        self.check_version(&fs::read(path).unwrap_or_default())
            .map_err(|newer| DocumentError::Newer(newer).with_path(path))
    }

    /// Reads a file. `None`: it does not exist.
    ///
    /// # Errors
    /// It cannot be read, is damaged, or [is newer](is_newer_format). The error names the file.
    pub fn read<T: DeserializeOwned>(self, path: &Path) -> io::Result<Option<T>> {
        match fs::read(path) {
            Ok(bytes) => self.decode(&bytes).map(Some).map_err(|why| why.with_path(path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Reads a file that is written anew if it is damaged.
    ///
    /// # Errors
    /// It is newer.
    pub fn read_if_intact<T: DeserializeOwned>(self, path: &Path) -> io::Result<Option<T>> {
        self.read(path).or_else(|error| if is_newer_format(&error) { Err(error) } else { Ok(None) })
    }
}

/// Whether the error of [`Format::read`] is about a file of a later release.
#[must_use]
pub fn is_newer_format(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

impl DocumentError {
    /// The error with the name of its file.
    #[must_use]
    pub fn with_path(self, path: &Path) -> io::Error {
        let kind = match self {
            Self::Newer(_) => io::ErrorKind::Unsupported,
            Self::Damaged(_) => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, format!("{}: {self}", path.display()))
    }
}

impl fmt::Display for NewerFormatError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, known } = self;
        write!(
            f,
            "a later release of Palisade has written it (format {found}, and this release reads up to format {known}). Upgrade Palisade on this host"
        )
    }
}

impl fmt::Display for DocumentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newer(newer) => newer.fmt(f),
            Self::Damaged(error) => error.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::JobRecord;
    use crate::notes::Note;
    use crate::notices::Notices;
    use crate::plans::PlanRun;

    #[test]
    fn only_a_higher_number_in_the_outermost_object_is_newer() {
        for (text, is_newer) in [
            (r#"{"format":2,"renamed":[]}"#, true),
            (" {\n\"a\": 1, \"format\": 18446744073709551615 }\n", true),
            (r#"{"format":1}"#, false),
            (r#"{"inner":{"format":2}}"#, false),
            (r#"{"format":"qcow2"}"#, false),
            ("[2]", false),
            ("/var/lib/postgresql/15/main.before", false),
            ("{", false),
            ("", false),
        ] {
            assert_eq!(JOB_RECORD.check_version(text.as_bytes()).is_err(), is_newer, "{text}");
        }
    }

    #[test]
    fn a_newer_file_is_neither_absent_nor_damaged() {
        let path = std::env::temp_dir().join(format!("palisade-format-{}", std::process::id()));
        let read = || JOB_RECORD.read_if_intact::<JobRecord>(&path);
        assert_eq!(read().unwrap(), None);
        fs::write(&path, "{").unwrap();
        assert_eq!(read().unwrap(), None);
        fs::write(&path, r#"{"format":2}"#).unwrap();
        let error = read().unwrap_err().to_string();
        assert!(error.starts_with(path.to_str().unwrap()) && error.contains("format 2"), "{error}");
        palisade_testing::remove_file(path).unwrap();
    }

    /// Golden: nothing of such a document is lost, and only the number is added.
    #[test]
    fn the_documents_of_release_0_3_open_whole() {
        fn whole<T: Serialize + DeserializeOwned>(format: Format, old: &str) {
            let new = format.encode(&format.decode::<T>(old.as_bytes()).unwrap()).unwrap();
            let (mut old, new): (serde_json::Value, serde_json::Value) =
                (serde_json::from_str(old).unwrap(), serde_json::from_slice(&new).unwrap());
            old["format"] = 1.into();
            has(&new, &old);
        }
        fn has(new: &serde_json::Value, old: &serde_json::Value) {
            match old.as_object() {
                Some(fields) => fields.iter().for_each(|(name, value)| has(&new[name], value)),
                None => assert_eq!(new, old),
            }
        }
        whole::<JobRecord>(JOB_RECORD, include_str!("golden/job-0.3.0.json"));
        whole::<Note<Notices>>(NOTE, include_str!("golden/notices-0.3.0.json"));
        whole::<Note<PlanRun>>(NOTE, include_str!("golden/plan-0.3.0.json"));
    }
}
