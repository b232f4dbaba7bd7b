//! One PostgreSQL cluster as Debian installs it, for every program that works with it.
//!
//! PostgreSQL itself is asked for each setting. Its configuration files are never parsed here, because includes, `ALTER SYSTEM` and the
//! command line all have a say.

mod control;
mod data_folders;
pub mod files;
mod log;
mod lsn;
mod postmaster;
mod running_server;

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

pub use control::{ControlData, ControlState, STANDBY_MINIMUMS};
pub use data_folders::{DataFolders, LOST_AND_FOUND, folder_size, has_user_data, is_mount_point};
pub use lsn::Lsn;
use nix::unistd::{User, geteuid};
use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};
pub use postmaster::PostmasterState;
pub use running_server::RunningServer;
use serde::{Deserialize, Serialize};

/// The user who owns the data, and the superuser who logs in without a password.
pub const OWNER_USER: &str = "postgres";
/// The role by which the copies follow each other.
pub const REPLICATION_ROLE: &str = "palisade";
const CONFIGURATIONS: &str = "/etc/postgresql";

/// A cluster such as `15/main`, whether or not it exists on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PgCluster {
    /// The major version.
    pub version: u32,
    /// The name, such as `main`.
    pub name: String,
}

/// Why a setting of a cluster is not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingError {
    /// This host does not have the cluster's configuration.
    NoSuchCluster(PgCluster),
    /// The configuration or PostgreSQL's program has a fault, which says nothing about a server that runs already.
    Unreadable {
        /// The cluster that was asked.
        cluster: PgCluster,
        /// PostgreSQL's own words, or the error of the system.
        reason: String,
    },
}

impl fmt::Display for SettingError {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSuchCluster(cluster @ PgCluster { version, name }) => write!(
                to,
                "PostgreSQL cluster {cluster} does not exist on this host. Create it with `pg_createcluster --start-conf=manual {version} {name}`"
            ),
            Self::Unreadable { cluster, reason: why } => {
                write!(to, "cannot read the settings of PostgreSQL {cluster}: {why}")
            }
        }
    }
}

impl std::error::Error for SettingError {}

impl From<SettingError> for String {
    fn from(error: SettingError) -> Self {
        error.to_string()
    }
}

impl FromStr for PgCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_name = |name: &str| {
            !name.is_empty()
                && !name.starts_with(['-', '.'])
                && name.chars().all(|one| one.is_ascii_alphanumeric() || "._-".contains(one))
        };
        let parts = text.split_once('/').filter(|(_, name)| is_name(name));
        parts.and_then(|(version, name)| Some(Self { version: version.parse().ok()?, name: name.to_owned() })).ok_or_else(|| {
            format!("`{text}` is not a PostgreSQL cluster. Write the version and the name that `pg_lsclusters` prints, such as `15/main`")
        })
    }
}

impl fmt::Display for PgCluster {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}/{}", self.version, self.name)
    }
}

impl PgCluster {
    /// The clusters of this host.
    ///
    /// # Errors
    /// A folder of the configurations cannot be read.
    pub fn list() -> Result<Vec<Self>, ReadError> {
        let mut all = Vec::new();
        for version in
            file::list_names(Path::new(CONFIGURATIONS))?.iter().filter(|name| name.parse::<u32>().is_ok())
        {
            let names = file::list_names(&Path::new(CONFIGURATIONS).join(version))?;
            let clusters = names.iter().filter_map(|name| format!("{version}/{name}").parse::<Self>().ok());
            all.extend(clusters.filter(Self::exists));
        }
        all.sort();
        Ok(all)
    }

    /// Whether this host has the cluster's configuration.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.config_file().exists()
    }

    /// The folder of `postgresql.conf`.
    #[must_use]
    pub fn config_folder(&self) -> PathBuf {
        Path::new(CONFIGURATIONS).join(self.to_string())
    }

    /// `postgresql.conf`.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.config_folder().join("postgresql.conf")
    }

    /// Where Debian puts the data of a new cluster.
    #[must_use]
    pub fn default_data_dir(&self) -> PathBuf {
        Path::new("/var/lib/postgresql").join(self.to_string())
    }

    /// The file of one of this version's programs.
    #[must_use]
    pub fn program_path(&self, name: &str) -> PathBuf {
        format!("/usr/lib/postgresql/{}/bin/{name}", self.version).into()
    }

    /// One of this version's programs, run by [`command_as_owner`].
    ///
    /// # Errors
    /// The user does not exist.
    pub fn command(&self, name: &str) -> Result<Command, String> {
        command_as_owner(self.program_path(name))
    }

    /// The value that the files give a setting now, which a running server may not have read yet. Sizes and times come without their unit.
    ///
    /// # Errors
    /// The cluster does not exist, or PostgreSQL's own words about a fault in its files.
    pub fn read_setting(&self, name: &str) -> Result<String, SettingError> {
        let failed = |why: String| SettingError::Unreadable { cluster: self.clone(), reason: why };
        if !file::exists(&self.config_file()).map_err(|error| failed(error.into()))? {
            return Err(SettingError::NoSuchCluster(self.clone()));
        }
        let mut postgres = self.command("postgres").map_err(failed)?;
        postgres.args(["-C", name, "-c", "log_line_prefix=", "-D"]).arg(self.config_folder());
        Ok(run_for_output(&mut postgres).map_err(failed)?.trim_end_matches('\n').to_owned())
    }

    /// The data directory. A running server keeps its own, whatever has happened to its files since.
    ///
    /// # Errors
    /// As for [`PgCluster::read_setting`].
    pub fn data_dir(&self) -> Result<PathBuf, String> {
        match self.running_server() {
            Some(running) => Ok(running.data_dir),
            None => Ok(self.read_setting("data_directory")?.into()),
        }
    }

    /// The port of the running server, or that of the next start.
    ///
    /// # Errors
    /// As for [`PgCluster::read_setting`].
    pub fn port(&self) -> Result<u16, String> {
        match self.running_server() {
            Some(running) => Ok(running.port),
            None => self
                .read_setting("port")?
                .parse()
                .map_err(|error| format!("the port of PostgreSQL {self}: {error}")),
        }
    }

    /// The folder of the socket and the port, of the running server or of the next start.
    ///
    /// # Errors
    /// As for [`PgCluster::read_setting`].
    pub fn socket(&self) -> Result<(PathBuf, u16), String> {
        if let Some(running) = self.running_server() {
            return Ok((running.socket_dir, running.port));
        }
        let folders = self.read_setting("unix_socket_directories")?;
        Ok((folders.split(',').next().unwrap_or_default().trim().trim_matches('"').into(), self.port()?))
    }

    /// A command that prints the answer of the running server to a query. The columns are separated by `|`.
    ///
    /// # Errors
    /// The server does not run.
    pub fn psql_command(&self, query: &str) -> Result<Command, String> {
        let running =
            self.running_server().ok_or_else(|| format!("PostgreSQL {self} is not running on this host"))?;
        let mut psql = self.command("psql")?;
        psql.args(psql_options(&running.port.to_string()))
            .args(["--command", query, "--host"])
            .arg(running.socket_dir);
        Ok(psql)
    }
}

/// The options by which `psql` asks the database `postgres`, and prints only rows. Their columns are separated by `|`.
#[must_use]
pub fn psql_options(port: &str) -> [&str; 8] {
    ["--no-psqlrc", "--no-password", "--tuples-only", "--no-align", "--dbname", "postgres", "--port", port]
}

/// A program that runs as PostgreSQL's user, and speaks English.
///
/// # Errors
/// The user does not exist.
pub fn command_as_owner(program: impl AsRef<OsStr>) -> Result<Command, String> {
    let mut command = Command::new(program);
    command.current_dir("/").env_remove("LC_ALL").env_remove("LANGUAGE").env("LC_MESSAGES", "C");
    if geteuid().is_root() {
        let user = User::from_name(OWNER_USER)
            .ok()
            .flatten()
            .ok_or("the user postgres does not exist. Install PostgreSQL")?;
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).env("HOME", user.dir);
    }
    Ok(command)
}

/// What a program has printed. The error has the program's own words.
fn run_for_output(command: &mut Command) -> Result<String, String> {
    let ended = program::output(command, TimeLimit::QUICK_QUERY)?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    Err(log::last_error(&ended.stderr).unwrap_or_else(|| ended.stderr.trim().replace('\n', "; ")))
}
