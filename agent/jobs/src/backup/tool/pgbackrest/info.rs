//! The answer of `pgbackrest info --output=json`, which ends with status 0 also after an error.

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

/// The annotations that name the maker of a backup.
pub(super) const CLUSTER_ANNOTATION: &str = "palisade-cluster";
pub(super) const MACHINE_ANNOTATION: &str = "palisade-machine";

#[derive(Deserialize)]
pub(super) struct StanzaInfo {
    status: Status,
    #[serde(default)]
    repo: Vec<InfoRepository>,
    /// The oldest first.
    #[serde(default)]
    pub(super) backup: Vec<BackupInfo>,
    /// The databases that the stanza has had, the present one last. `stanza-upgrade` begins another one.
    #[serde(default)]
    pub(super) db: Vec<System>,
    /// The log of each of these.
    #[serde(default)]
    pub(super) archive: Vec<Archive>,
}

#[derive(Deserialize)]
pub(super) struct Archive {
    pub(super) database: Reference,
    /// The newest segment.
    pub(super) max: Option<String>,
}

#[derive(Deserialize)]
struct InfoRepository {
    status: Status,
}

#[derive(Deserialize)]
struct Status {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
pub(super) struct System {
    pub(super) id: u32,
    pub(super) version: String,
    #[serde(rename = "system-id")]
    pub(super) identifier: u64,
}

#[derive(Deserialize)]
pub(super) struct BackupInfo {
    /// `20261224-153000F`, or `20261224-153000F_20261225-153000I` for one that builds on it.
    pub(super) label: String,
    pub(super) timestamp: Span<u64>,
    /// The segments of the log that it needs.
    pub(super) archive: Span<Option<String>>,
    #[serde(default)]
    lsn: Span<Option<String>>,
    pub(super) info: Sizes,
    pub(super) database: Reference,
    /// Pages with a wrong checksum were saved.
    pub(super) error: Option<bool>,
    annotation: Option<BTreeMap<String, String>>,
    /// Only with `--set`.
    pub(super) tablespace: Option<Vec<Tablespace>>,
    /// Only with `--set`.
    pub(super) link: Option<Vec<Link>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Span<T> {
    pub(super) start: T,
    pub(super) stop: T,
}

#[derive(Deserialize)]
pub(super) struct Sizes {
    pub(super) size: u64,
    pub(super) delta: u64,
}

/// To a [`System`].
#[derive(Deserialize)]
pub(super) struct Reference {
    pub(super) id: u32,
}

#[derive(Deserialize)]
pub(super) struct Tablespace {
    pub(super) oid: u32,
    pub(super) destination: PathBuf,
}

#[derive(Deserialize)]
pub(super) struct Link {
    pub(super) name: String,
    pub(super) destination: String,
}

impl PgBackRest<'_> {
    pub(super) fn info(&self, run: &JobRun<'_>) -> Result<StanzaInfo, JobError> {
        self.info_if_exists(&[], run)?.ok_or_else(|| self.missing_message().into())
    }

    pub(super) fn missing_message(&self) -> String {
        let (name, place) = (&self.backup.settings.name, &self.repository.location);
        format!(
            "the repository {place} does not exist on this host. Mount it: all hosts need the same directory. Only if it has never existed, run `palisade backup run {name} --init`"
        )
    }

    pub(super) fn info_if_exists(
        &self,
        options: &[&str],
        run: &JobRun<'_>,
    ) -> Result<Option<StanzaInfo>, JobError> {
        const EMPTY: u32 = 2;
        const MISSING: [u32; 2] = [1, 3];
        let answer = self.query(self.command(&["info", "--output=json"])?.args(options), run)?;
        let all: Vec<StanzaInfo> = serde_json::from_str(&answer)
            .map_err(|error| format!("the answer of `pgbackrest info` cannot be read: {error}"))?;
        let info = all.into_iter().next().ok_or_else(|| "`pgbackrest info` has listed nothing".to_owned())?;
        let Status { code, message } =
            info.repo.first().map_or(&info.status, |repository| &repository.status);
        match *code {
            0 | EMPTY => Ok(Some(info)),
            code if MISSING.contains(&code) => Ok(None),
            _ => {
                self.check_permissions(run)?;
                let failure = PgBackRestFailure::from_info_message(message);
                let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
                let place = &self.repository.location;
                let why = format!("pgbackrest: {message}. Check the repository {place} and its password");
                Err(self.job_failure(failure, why).into())
            }
        }
    }
}

impl StanzaInfo {
    pub(super) fn find_backup(&self, label: &str) -> Option<&BackupInfo> {
        self.backup.iter().find(|one| one.label == label)
    }

    /// The database that the stanza has now.
    pub(super) fn current_database_id(&self) -> u32 {
        self.db.last().map_or(1, |system| system.id)
    }
}

impl BackupInfo {
    pub(super) fn to_snapshot(&self, data: &Path, repository: &Repository) -> Option<BackupSnapshot> {
        let time = checked_from_unix_seconds(self.timestamp.stop)?;
        Some(BackupSnapshot {
            complete: self.error != Some(true),
            bytes: Some(self.info.size),
            chain: Some(self.full_label().to_owned()),
            origin: self.origin(),
            stored_marks: Some(SnapshotMarks::from_lookup(|name| {
                self.annotation.iter().any(|all| all.get(name).is_some_and(|value| value == "true"))
            })),
            ..BackupSnapshot::new(self.label.clone(), time, vec![data.to_owned()], repository)
        })
    }

    /// The label of the full backup that it needs, or is.
    pub(super) fn full_label(&self) -> &str {
        self.label.split('_').next().unwrap_or_default()
    }

    pub(super) fn origin(&self) -> Option<BackupOrigin> {
        let noted = |name: &str| self.annotation.as_ref()?.get(name).cloned();
        Some(BackupOrigin { cluster: noted(CLUSTER_ANNOTATION)?, machine_id: noted(MACHINE_ANNOTATION)? })
    }

    /// Where its log begins. `None`: it was made by hand, of a stopped server.
    pub(super) fn wal_start(&self) -> Option<WalPoint> {
        WalPoint::parse(self.archive.start.as_deref()?, self.lsn.start.as_deref()?)
    }

    /// From where on its data is consistent.
    pub(super) fn wal_end(&self) -> Option<WalPoint> {
        WalPoint::parse(self.archive.stop.as_deref()?, self.lsn.stop.as_deref()?)
    }
}
