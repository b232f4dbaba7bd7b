//! Finds and inspects PostgreSQL clusters that use Debian's layout, and runs their programs.
//!
//! Settings are always read by asking PostgreSQL. This crate never parses configuration files, because a
//! value also depends on includes, `ALTER SYSTEM` and the command line.

mod control;
mod data_folders;
pub mod files;
mod log;
mod lsn;
pub mod messages;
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

/// The system user that owns the data. The database superuser of this name logs in without a password.
pub const OWNER_USER: &str = "postgres";
/// The database role that standbys use to connect to the primary.
pub const REPLICATION_ROLE: &str = "palisade";
const CONFIG_ROOT: &str = "/etc/postgresql";

/// A cluster such as `15/main`, whether or not it exists on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PgCluster {
    /// The major version.
    pub version: u32,
    /// The name, such as `main`.
    pub name: String,
}

/// Why a cluster's setting cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingError {
    /// This host does not have the cluster's configuration.
    NoSuchCluster(PgCluster),
    /// The configuration is invalid, or `postgres` cannot be run. A server may still be running.
    Unreadable {
        /// The cluster whose setting was requested.
        cluster: PgCluster,
        /// The error message from PostgreSQL or the operating system.
        reason: String,
    },
}

impl fmt::Display for SettingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSuchCluster(cluster @ PgCluster { version, name }) => write!(
                f,
                "PostgreSQL cluster {cluster} does not exist on this host. Create it with `pg_createcluster --start-conf=manual {version} {name}`"
            ),
            Self::Unreadable { cluster, reason } => {
                write!(f, "cannot read the settings of PostgreSQL {cluster}: {reason}")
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
        if let Some((version, name)) = text.split_once('/')
            && is_valid_cluster_name(name)
            && let Ok(version) = version.parse()
        {
            return Ok(Self { version, name: name.to_owned() });
        }
        Err(format!(
            "`{text}` is not a PostgreSQL cluster. Write the version and the name that `pg_lsclusters` prints, such as `15/main`"
        ))
    }
}

fn is_valid_cluster_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(['-', '.'])
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

impl fmt::Display for PgCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.version, self.name)
    }
}

impl PgCluster {
    /// Lists the clusters on this host, sorted by version and name.
    ///
    /// # Errors
    /// A folder below `/etc/postgresql` cannot be read.
    pub fn list() -> Result<Vec<Self>, ReadError> {
        let mut all = Vec::new();
        for version in
            file::list_names(Path::new(CONFIG_ROOT))?.iter().filter(|name| name.parse::<u32>().is_ok())
        {
            let names = file::list_names(&Path::new(CONFIG_ROOT).join(version))?;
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
        Path::new(CONFIG_ROOT).join(self.to_string())
    }

    /// The path of `postgresql.conf`.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.config_folder().join("postgresql.conf")
    }

    /// Where Debian puts the data of a new cluster.
    #[must_use]
    pub fn default_data_dir(&self) -> PathBuf {
        Path::new("/var/lib/postgresql").join(self.to_string())
    }

    /// The path of one of this version's programs, such as `pg_ctl`.
    #[must_use]
    pub fn program_path(&self, name: &str) -> PathBuf {
        format!("/usr/lib/postgresql/{}/bin/{name}", self.version).into()
    }

    /// Builds a command for one of this version's programs, as [`command_as_owner`] does.
    ///
    /// # Errors
    /// The user `postgres` does not exist.
    pub fn command(&self, name: &str) -> Result<Command, String> {
        command_as_owner(self.program_path(name))
    }

    /// Reads a setting from the current configuration files, which a running server may not have loaded yet.
    /// Sizes and times are returned without their unit.
    ///
    /// # Errors
    /// The cluster does not exist, or its configuration cannot be read or is invalid.
    pub fn read_setting(&self, name: &str) -> Result<String, SettingError> {
        let unreadable = |reason: String| SettingError::Unreadable { cluster: self.clone(), reason };
        if !file::exists(&self.config_file()).map_err(|error| unreadable(error.into()))? {
            return Err(SettingError::NoSuchCluster(self.clone()));
        }
        let mut postgres = self.command("postgres").map_err(unreadable)?;
        postgres.args(["-C", name, "-c", "log_line_prefix=", "-D"]).arg(self.config_folder());
        Ok(run_for_output(&mut postgres).map_err(unreadable)?.trim_end_matches('\n').to_owned())
    }

    /// The data directory of the running server, or the configured one if no server is running.
    ///
    /// # Errors
    /// As for [`PgCluster::read_setting`].
    pub fn data_dir(&self) -> Result<PathBuf, String> {
        match self.running_server() {
            Some(running) => Ok(running.data_dir),
            None => Ok(self.read_setting("data_directory")?.into()),
        }
    }

    /// The port of the running server, or the configured one if no server is running.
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

    /// The socket folder and port of the running server, or the configured ones if no server is running.
    ///
    /// # Errors
    /// As for [`PgCluster::read_setting`].
    pub fn socket(&self) -> Result<(PathBuf, u16), String> {
        if let Some(running) = self.running_server() {
            return Ok((running.socket_dir, running.port));
        }
        let folders = self.read_setting("unix_socket_directories")?;
        let first_folder = folders.split(',').next().unwrap_or_default().trim().trim_matches('"');
        Ok((first_folder.into(), self.port()?))
    }

    /// Builds a `psql` command that runs `query` on the running server, with [`psql_options`].
    ///
    /// # Errors
    /// The server is not running, or the user `postgres` does not exist.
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

/// Options that make `psql` connect to the database `postgres` and print only rows, with `|` between columns.
#[must_use]
pub fn psql_options(port: &str) -> [&str; 8] {
    ["--no-psqlrc", "--no-password", "--tuples-only", "--no-align", "--dbname", "postgres", "--port", port]
}

/// Builds a command that prints its messages in English. If the caller is root, it runs as [`OWNER_USER`].
///
/// # Errors
/// The user `postgres` does not exist.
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

/// Runs a PostgreSQL program, and returns its standard output, or its error message if it fails.
fn run_for_output(command: &mut Command) -> Result<String, String> {
    let output = program::output(command, TimeLimit::QUICK_QUERY)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(log::last_error(&output.stderr).unwrap_or_else(|| output.stderr.trim().replace('\n', "; ")))
}
