//! What a host knows about its PostgreSQL cluster, and about the programs for it.

use std::path::PathBuf;

use palisade_os::file::exists;
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::{PgCluster, SettingError, has_user_data};
use serde::{Deserialize, Serialize};

use crate::replica_file::ReplicaFile;

/// One host's cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseFacts {
    /// The version of the server, such as `15.13`. `None`: it is not installed.
    pub version: Option<String>,
    /// The C library, which sorts texts.
    pub libc: String,
    /// The locales of this host, as `locale -a` lists them.
    pub locales: Vec<String>,
    /// The data directory. `None`: there is no such cluster, or `config_error` says why it is not known.
    #[serde(rename = "data")]
    pub data_folder: Option<PathBuf>,
    /// The port of the next start.
    pub port: Option<u16>,
    /// Why PostgreSQL cannot read the cluster's configuration.
    #[serde(rename = "fault")]
    pub config_error: Option<String>,
    /// Which data it is: all copies of a database have the same number.
    #[serde(rename = "system")]
    pub system_identifier: Option<String>,
    /// Whether a user has put anything into it.
    #[serde(rename = "is_used")]
    pub has_user_data: bool,
    /// Whether its server runs.
    #[serde(rename = "runs")]
    pub is_running: bool,
    /// Whether its data is that of a standby.
    pub is_standby: bool,
    /// Whether Palisade has finished making this replica. `None`: the data has no file of Palisade.
    pub is_finished_replica: Option<bool>,
}

impl DatabaseFacts {
    /// Asks PostgreSQL and the C library.
    pub fn read(cluster: &PgCluster) -> Result<Self, String> {
        let ask = |name: &str, argument: &str| {
            program::stdout(&mut program::command(name, &[argument]), TimeLimit::QUICK_QUERY)
        };
        let postgres = cluster.program_path("postgres");
        let version =
            postgres.exists().then(|| ask(&postgres.display().to_string(), "--version")).transpose()?;
        let data = cluster.read_setting("data_directory").map(PathBuf::from);
        let fault = data
            .clone()
            .err()
            .filter(|error| !matches!(error, SettingError::NoSuchCluster(_)))
            .map(String::from);
        let data = data.ok();
        let copy_file = data.as_deref().map(ReplicaFile::find).transpose()?.flatten();
        Ok(Self {
            is_standby: data.as_ref().map_or(Ok(false), |data| exists(&data.join("standby.signal")))?,
            is_finished_replica: copy_file.map(|file| file.has_complete_files),
            version: version.and_then(|version| Some(version.split_whitespace().nth(2)?.to_owned())),
            libc: ask("getconf", "GNU_LIBC_VERSION")?.trim().to_owned(),
            locales: ask("locale", "-a")?.lines().map(str::to_owned).collect(),
            port: cluster.read_setting("port").ok().and_then(|port| port.parse().ok()),
            config_error: fault,
            system_identifier: data
                .as_ref()
                .and_then(|data| cluster.read_control_data(data).ok())
                .map(|control| control.system_id),
            has_user_data: data.as_deref().map_or(Ok(false), has_user_data)?,
            is_running: cluster.is_running()?,
            data_folder: data,
        })
    }

    /// SAFE-13: whether this is an earlier replica of the database on `origin`, which may have writes that `origin` lacks.
    pub fn is_earlier_replica_of(&self, origin: &Self) -> bool {
        // A running standby that an administrator has set up has no writes of its own.
        let is_streaming = self.is_running && self.is_standby && origin.is_running && !origin.is_standby;
        self.is_finished_replica.unwrap_or(
            self.has_user_data && self.system_identifier == origin.system_identifier && !is_streaming,
        )
    }
}

/// Whether a locale is among those that `locale -a` lists, where `de_DE.UTF-8` is `de_DE.utf8`.
pub fn has_locale(installed: &[String], locale: &str) -> bool {
    let plain = |locale: &str| locale.to_lowercase().replace('-', "");
    ["C", "POSIX"].contains(&locale) || installed.iter().any(|other| plain(other) == plain(locale))
}
