//! Runs `pgbackrest info --output=json`, which describes a *stanza* (the backups and archived WAL of one
//! database), and parses the output.
//!
//! The command exits with status 0 even after an error, so the status in its output has to be checked.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palisade_config::Repository;
use palisade_os::time::checked_from_unix_seconds;
use serde::Deserialize;

use super::PgBackRest;
use super::failure::PgBackRestFailure;
use super::timelines::WalPoint;
use crate::backup::snapshot_marks::SnapshotMarks;
use crate::backup::{BackupOrigin, BackupSnapshot};
use crate::job::JobError;
use crate::run::JobRun;

/// Status codes in the output.
const STATUS_OK: u32 = 0;
const STATUS_MISSING_STANZA_PATH: u32 = 1;
const STATUS_NO_BACKUPS: u32 = 2;
const STATUS_MISSING_STANZA_DATA: u32 = 3;

/// The annotations that record the origin of a backup.
pub(super) const CLUSTER_ANNOTATION: &str = "palisade-cluster";
pub(super) const MACHINE_ANNOTATION: &str = "palisade-machine";

#[derive(Deserialize)]
pub(super) struct StanzaInfo {
    status: InfoStatus,
    #[serde(default)]
    repo: Vec<RepositoryInfo>,
    /// The backups, oldest first.
    #[serde(default)]
    pub(super) backup: Vec<BackupInfo>,
    /// All databases that the stanza has had, with the current one last. `stanza-upgrade` adds an entry.
    #[serde(default)]
    pub(super) db: Vec<DatabaseInfo>,
    /// The WAL archive of each database.
    #[serde(default)]
    pub(super) archive: Vec<ArchiveInfo>,
}

#[derive(Deserialize)]
pub(super) struct ArchiveInfo {
    pub(super) database: DatabaseReference,
    /// The name of the newest segment.
    pub(super) max: Option<String>,
}

#[derive(Deserialize)]
struct RepositoryInfo {
    status: InfoStatus,
}

#[derive(Deserialize)]
struct InfoStatus {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
pub(super) struct DatabaseInfo {
    /// The database's number within the stanza.
    pub(super) id: u32,
    pub(super) version: String,
    /// The system identifier that `initdb` has generated.
    #[serde(rename = "system-id")]
    pub(super) identifier: u64,
}

#[derive(Deserialize)]
pub(super) struct BackupInfo {
    /// For example, `20261224-153000F` for a full backup, and `20261224-153000F_20261225-153000I` for an
    /// incremental one.
    pub(super) label: String,
    pub(super) timestamp: Span<u64>,
    /// The first and the last WAL segment that the backup needs.
    pub(super) archive: Span<Option<String>>,
    #[serde(default)]
    lsn: Span<Option<String>>,
    pub(super) info: BackupSizes,
    pub(super) database: DatabaseReference,
    /// Whether pages with a wrong checksum were saved.
    error: Option<bool>,
    annotation: Option<BTreeMap<String, String>>,
    /// Only reported with the option `--set`.
    pub(super) tablespace: Option<Vec<SavedTablespace>>,
    /// Only reported with the option `--set`.
    pub(super) link: Option<Vec<SavedLink>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Span<T> {
    pub(super) start: T,
    pub(super) stop: T,
}

#[derive(Deserialize)]
pub(super) struct BackupSizes {
    pub(super) size: u64,
    /// The amount of data that this backup has copied.
    pub(super) delta: u64,
}

/// Refers to a [`DatabaseInfo`].
#[derive(Deserialize)]
pub(super) struct DatabaseReference {
    pub(super) id: u32,
}

#[derive(Deserialize)]
pub(super) struct SavedTablespace {
    pub(super) oid: u32,
    pub(super) destination: PathBuf,
}

#[derive(Deserialize)]
pub(super) struct SavedLink {
    pub(super) name: String,
    pub(super) destination: String,
}

impl PgBackRest<'_> {
    pub(super) fn info(&self, run: &JobRun<'_>) -> Result<StanzaInfo, JobError> {
        self.info_if_exists(&[], run)?.ok_or_else(|| self.missing_message().into())
    }

    pub(super) fn missing_message(&self) -> String {
        let name = &self.backup.settings.name;
        let location = &self.repository.location;
        format!(
            "the repository {location} does not exist on this host. Mount it: all hosts need the same directory. Only if it has never existed, run `palisade backup run {name} --init`"
        )
    }

    /// Runs `pgbackrest info` with additional `options`. Returns `None` if the stanza does not exist.
    pub(super) fn info_if_exists(
        &self,
        options: &[&str],
        run: &JobRun<'_>,
    ) -> Result<Option<StanzaInfo>, JobError> {
        let output = self.query(self.command(&["info", "--output=json"])?.args(options), run)?;
        let stanzas: Vec<StanzaInfo> = serde_json::from_str(&output)
            .map_err(|error| format!("the output of `pgbackrest info` cannot be read: {error}"))?;
        let info = stanzas.into_iter().next().ok_or_else(|| "`pgbackrest info` listed nothing".to_owned())?;

        let InfoStatus { code, message } =
            info.repo.first().map_or(&info.status, |repository| &repository.status);
        match *code {
            STATUS_OK | STATUS_NO_BACKUPS => Ok(Some(info)),
            STATUS_MISSING_STANZA_PATH | STATUS_MISSING_STANZA_DATA => Ok(None),
            _ => {
                self.check_permissions(run)?;
                let failure = PgBackRestFailure::from_info_message(message);
                let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
                let location = &self.repository.location;
                let description =
                    format!("pgbackrest: {message}. Check the repository {location} and its password");
                Err(self.job_failure(failure, description).into())
            }
        }
    }
}

impl StanzaInfo {
    pub(super) fn find_backup(&self, label: &str) -> Option<&BackupInfo> {
        self.backup.iter().find(|backup| backup.label == label)
    }

    pub(super) fn current_database_id(&self) -> u32 {
        self.db.last().map_or(1, |database| database.id)
    }
}

impl BackupInfo {
    pub(super) fn to_snapshot(&self, data_folder: &Path, repository: &Repository) -> Option<BackupSnapshot> {
        let time = checked_from_unix_seconds(self.timestamp.stop)?;
        Some(BackupSnapshot {
            complete: !self.has_corrupt_pages(),
            bytes: Some(self.info.size),
            chain: Some(self.full_label().to_owned()),
            origin: self.origin(),
            stored_marks: Some(SnapshotMarks::from_lookup(|name| {
                self.annotation_value(name).is_some_and(|value| value == "true")
            })),
            ..BackupSnapshot::new(self.label.clone(), time, vec![data_folder.to_owned()], repository)
        })
    }

    pub(super) fn has_corrupt_pages(&self) -> bool {
        self.error == Some(true)
    }

    pub(super) fn is_full(&self) -> bool {
        self.label == self.full_label()
    }

    /// Returns the label of the full backup that this backup is, or builds on.
    pub(super) fn full_label(&self) -> &str {
        self.label.split('_').next().unwrap_or_default()
    }

    pub(super) fn origin(&self) -> Option<BackupOrigin> {
        Some(BackupOrigin {
            cluster: self.annotation_value(CLUSTER_ANNOTATION)?.clone(),
            machine_id: self.annotation_value(MACHINE_ANNOTATION)?.clone(),
        })
    }

    fn annotation_value(&self, name: &str) -> Option<&String> {
        self.annotation.as_ref()?.get(name)
    }

    /// Returns where the backup's WAL starts, or `None` for a manual backup of a stopped server.
    pub(super) fn wal_start(&self) -> Option<WalPoint> {
        WalPoint::parse(self.archive.start.as_deref()?, self.lsn.start.as_deref()?)
    }

    /// Returns the point in the WAL at which the restored data becomes consistent.
    pub(super) fn wal_end(&self) -> Option<WalPoint> {
        WalPoint::parse(self.archive.stop.as_deref()?, self.lsn.stop.as_deref()?)
    }
}
