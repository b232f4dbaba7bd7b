//! Collects facts about a host's PostgreSQL cluster and installation.
//!
//! `palisade replica setup` compares the facts of all hosts, to check that they are compatible and that no
//! valuable data would be overwritten. The *origin* is the host whose database is copied to the others.

use std::path::PathBuf;

use palisade_os::file::exists;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::{PgCluster, SettingError, has_user_data};
use serde::{Deserialize, Serialize};

use crate::replica_file::ReplicaFile;

/// The state of a PostgreSQL cluster on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseFacts {
    /// The server's version, such as `15.13`, or `None` if it is not installed.
    pub version: Option<String>,
    /// The version of the C library, which determines how text is sorted.
    pub libc: String,
    /// The locales of this host, as `locale -a` lists them.
    pub locales: Vec<String>,
    /// The data directory. `None` if the cluster does not exist, or if `config_error` is set.
    #[serde(rename = "data")]
    pub data_folder: Option<PathBuf>,
    /// The port that the server will use at its next start.
    pub port: Option<u16>,
    /// Why PostgreSQL cannot read the cluster's configuration.
    #[serde(rename = "fault")]
    pub config_error: Option<String>,
    /// PostgreSQL's system identifier, which is the same for all replicas of a database.
    #[serde(rename = "system")]
    pub system_identifier: Option<String>,
    /// Whether the cluster contains any database, table or index that a user has created.
    #[serde(rename = "is_used")]
    pub has_user_data: bool,
    /// Whether the server is running.
    #[serde(rename = "runs")]
    pub is_running: bool,
    /// Whether the data directory is set up as a standby.
    pub is_standby: bool,
    /// Whether Palisade has finished copying this replica. `None` if the data has no replica file.
    pub is_finished_replica: Option<bool>,
}

impl DatabaseFacts {
    /// Collects the facts on this host.
    pub fn read(cluster: &PgCluster) -> Result<Self, String> {
        let run = |name: &str, argument: &str| {
            program::stdout(&mut program::command(name, &[argument]), TimeLimit::QUICK_QUERY)
        };
        let postgres = cluster.program_path("postgres");
        let version_line =
            if postgres.exists() { Some(run(&postgres.display().to_string(), "--version")?) } else { None };

        let (data_dir, config_error) = match cluster.read_setting("data_directory") {
            Ok(path) => (Some(PathBuf::from(path)), None),
            Err(SettingError::NoSuchCluster(_)) => (None, None),
            Err(error @ SettingError::Unreadable { .. }) => (None, Some(error.into())),
        };
        let replica_file = data_dir.as_deref().map(ReplicaFile::find).transpose()?.flatten();

        Ok(Self {
            is_standby: data_dir
                .as_ref()
                .map_or(Ok(false), |data_dir| exists(&data_dir.join("standby.signal")))?,
            is_finished_replica: replica_file.map(|file| file.has_complete_files),
            version: version_line.and_then(|line| Some(line.split_whitespace().nth(2)?.to_owned())),
            libc: run("getconf", "GNU_LIBC_VERSION")?.trim().to_owned(),
            locales: run("locale", "-a")?.lines().map(str::to_owned).collect(),
            port: cluster.read_setting("port").ok().and_then(|port| port.parse().ok()),
            config_error,
            system_identifier: data_dir
                .as_ref()
                .and_then(|data_dir| cluster.read_control_data(data_dir).ok())
                .map(|control| control.system_id),
            has_user_data: data_dir.as_deref().map_or(Ok(false), has_user_data)?,
            is_running: cluster.is_running()?,
            data_folder: data_dir,
        })
    }

    /// Whether this is a leftover replica of the database on `origin`. SAFE-13: such a replica may have
    /// acknowledged writes that `origin` lacks, so it must not be overwritten without asking.
    pub fn is_earlier_replica_of(&self, origin: &Self) -> bool {
        // A running standby that an administrator has set up has no writes of its own.
        let is_streaming = self.is_running && self.is_standby && origin.is_running && !origin.is_standby;
        self.is_finished_replica.unwrap_or(
            self.has_user_data && self.system_identifier == origin.system_identifier && !is_streaming,
        )
    }
}

/// Whether `locale` is among the `installed` ones. `locale -a` lists `de_DE.UTF-8` as `de_DE.utf8`, so case
/// and hyphens are ignored.
pub fn has_locale(installed: &[String], locale: &str) -> bool {
    let normalise = |locale: &str| locale.to_lowercase().replace('-', "");
    ["C", "POSIX"].contains(&locale) || installed.iter().any(|other| normalise(other) == normalise(locale))
}
