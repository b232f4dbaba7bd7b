//! The versions of stored formats.
//!
//! A document states its version in the field `format` of its outermost JSON object. A document without that
//! field, such as a file of release 0.3.0, a list or plain text, has version 1.
//!
//! A reader rejects a version that is higher than its own. The caller must then neither replace nor delete
//! the document, nor act as if it were absent, because that would lose data of the later release.

use std::path::Path;
use std::{fmt, fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The last runs of a job, its schedule and its progress.
pub const JOB_RECORD: Format = Format(1);
/// The list of things to clean up if a job is interrupted. Version 1 is a JSON array, so it has no `format`
/// field.
pub const JOB_LEFTOVERS: Format = Format(1);
/// A note: a document that the hosts share, such as the state of a drill or a list of backups.
pub const NOTE: Format = Format(1);
/// The JSON of a notification.
pub const NOTIFICATION: Format = Format(1);
/// The record of who owns a pgBackRest stanza.
pub const STANZA_OWNER: Format = Format(1);
/// The files in the backup repository of a virtual machine.
pub const GUEST_REPOSITORY: Format = Format(1);
/// `guest.json` in a restic backup of a virtual machine.
pub const GUEST_ARCHIVE: Format = Format(2);
/// The record of an unfinished live restore.
pub const LIVE_RESTORE: Format = Format(1);
/// The saved state of a virtual machine, and a host's record of where that state is stored.
pub const GUEST_STATE: Format = Format(1);
/// The metadata files next to replicated data.
pub const REPLICA_FILE: Format = Format(1);
/// The marker files next to `postgresql.conf`, which record a replica's history and the progress of a full
/// copy.
pub const REPLICA_MARKERS: Format = Format(1);
/// The record of a major PostgreSQL upgrade.
pub const MAJOR_UPGRADE: Format = Format(1);
/// A line of the journal. Version 1 has no `format` field, because the exact bytes of a line are documented
/// and hashed.
pub const JOURNAL_LINE: Format = Format(1);
/// The telemetry spool. The file `position` holds the version for the whole folder.
pub const SPOOL: Format = Format(1);
/// The list of accepted signed orders. Version 1 has no `format` field, because release 0.3.0 rejects unknown
/// fields.
pub const ACCEPTED_ORDERS: Format = Format(1);
/// The result of `palisade check watchdog`.
pub const WATCHDOG_TEST: Format = Format(1);
/// The hardware faults of a host that operators have acknowledged.
pub const ACCEPTED_FINDINGS: Format = Format(1);
/// The hardware parts of a host, their faults, and the position in the BMC's event log.
pub const HOST_PARTS: Format = Format(1);
/// A host's record of the workloads that it has run and reached.
pub const WORKLOAD_HISTORY: Format = Format(1);
/// A host's record of where each service last ran.
pub const PREVIOUS_HOSTS: Format = Format(1);
/// The agent's record of an address that it has added.
pub const ADDRESS_RECORD: Format = Format(1);

/// The version of a format that this release writes, which is also the highest that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Format(u32);

/// The error for a document that a later release has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerFormatError {
    found: u64,
    known: u32,
}

/// Why a document cannot be used.
#[derive(Debug)]
pub enum DocumentError {
    /// A later release has written the document, which must be left untouched.
    Newer(NewerFormatError),
    /// The document is not valid in this format.
    Damaged(serde_json::Error),
}

/// A value as it is stored, with the field `format` before the value's own fields.
#[derive(Debug, Serialize)]
pub struct Versioned<'a, T> {
    format: Format,
    #[serde(flatten)]
    value: &'a T,
}

#[derive(Deserialize)]
struct VersionField {
    format: u64,
}

impl Format {
    /// Wraps a struct so that it is serialised with this version.
    pub fn versioned<T: Serialize>(self, value: &T) -> Versioned<'_, T> {
        Versioned { format: self, value }
    }

    /// Serialises a struct as JSON, with this version.
    ///
    /// # Errors
    /// Fails if the value cannot be represented in JSON, for example because a path is not UTF-8.
    pub fn encode<T: Serialize>(self, value: &T) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&self.versioned(value))
    }

    /// Parses a document.
    ///
    /// # Errors
    /// Fails if the document has a newer version, or is damaged.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, DocumentError> {
        self.check_version(bytes).map_err(DocumentError::Newer)?;
        serde_json::from_slice(bytes).map_err(DocumentError::Damaged)
    }

    /// Checks only the version of a document.
    ///
    /// # Errors
    /// Fails if the document has a newer version.
    pub fn check_version(self, bytes: &[u8]) -> Result<(), NewerFormatError> {
        // serde would also accept an array, and take its first element for the field `format`.
        if !bytes.trim_ascii_start().starts_with(b"{") {
            return Ok(());
        }
        match serde_json::from_slice(bytes).ok() {
            Some(VersionField { format }) if format > u64::from(self.0) => {
                Err(NewerFormatError { found: format, known: self.0 })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks only the version of a file. An unreadable file passes, because the subsequent read or write
    /// reports that problem.
    ///
    /// # Errors
    /// Fails if the file has a newer version. The error includes the path.
    pub fn check_file_version(self, path: &Path) -> io::Result<()> {
        self.check_version(&fs::read(path).unwrap_or_default())
            .map_err(|newer| DocumentError::Newer(newer).with_path(path))
    }

    /// Reads a file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is damaged, or [has a newer version](is_newer_format). The error
    /// includes the path.
    pub fn read<T: DeserializeOwned>(self, path: &Path) -> io::Result<Option<T>> {
        match fs::read(path) {
            Ok(bytes) => self.decode(&bytes).map(Some).map_err(|error| error.with_path(path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Like [`Self::read`], but treats a damaged or unreadable file as absent, so that the caller recreates
    /// it.
    ///
    /// # Errors
    /// Fails if the file has a newer version.
    pub fn read_if_intact<T: DeserializeOwned>(self, path: &Path) -> io::Result<Option<T>> {
        self.read(path).or_else(|error| if is_newer_format(&error) { Err(error) } else { Ok(None) })
    }
}

/// Whether an error from [`Format::read`] means that a later release has written the file.
#[must_use]
pub fn is_newer_format(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

impl DocumentError {
    /// Converts this error into an I/O error that includes `path`.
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
            "it was written by a later release of Palisade (format {found}, and this release reads up to format {known}). Upgrade Palisade on this host"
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
    fn only_the_top_level_format_field_is_checked() {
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
    fn read_if_intact_fails_only_for_a_newer_format() {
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

    /// Reading and rewriting the golden files must keep every field, and add the version.
    #[test]
    fn documents_of_release_0_3_survive_a_round_trip() {
        fn assert_round_trip<T: Serialize + DeserializeOwned>(format: Format, old: &str) {
            let new = format.encode(&format.decode::<T>(old.as_bytes()).unwrap()).unwrap();
            let mut old: serde_json::Value = serde_json::from_str(old).unwrap();
            let new: serde_json::Value = serde_json::from_slice(&new).unwrap();
            old["format"] = 1.into();
            assert_contains(&new, &old);
        }
        fn assert_contains(new: &serde_json::Value, old: &serde_json::Value) {
            match old.as_object() {
                Some(fields) => {
                    for (name, value) in fields {
                        assert_contains(&new[name], value);
                    }
                }
                None => assert_eq!(new, old),
            }
        }
        assert_round_trip::<JobRecord>(JOB_RECORD, include_str!("golden/job-0.3.0.json"));
        assert_round_trip::<Note<Notices>>(NOTE, include_str!("golden/notices-0.3.0.json"));
        assert_round_trip::<Note<PlanRun>>(NOTE, include_str!("golden/plan-0.3.0.json"));
    }
}
