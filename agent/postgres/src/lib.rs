//! One PostgreSQL cluster as Debian installs it, for every program that works with it.
//!
//! PostgreSQL itself is asked for each setting. Its configuration files are never parsed here, because includes, `ALTER SYSTEM` and the
//! command line all have a say.

mod control;
pub mod files;
mod log;
mod lsn;
mod places;
mod postmaster;
mod running;

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

pub use control::{Control, STANDBY_MINIMUMS, State};
pub use lsn::Lsn;
use nix::unistd::{User, geteuid};
use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};
pub use places::{LOST_AND_FOUND, Places, bytes_in, is_mount_point, is_used};
pub use postmaster::Postmaster;
pub use running::Running;
use serde::{Deserialize, Serialize};

/// The user who owns the data, and the superuser who logs in without a password.
pub const OWNER: &str = "postgres";
/// The role by which the copies follow each other.
pub const COPY_ROLE: &str = "palisade";
const CONFIGURATIONS: &str = "/etc/postgresql";

/// A cluster such as `15/main`, whether or not it exists on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cluster {
    /// The major version.
    pub version: u32,
    /// The name, such as `main`.
    pub name: String,
}

/// Why a setting of a cluster is not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// This host does not have the cluster's configuration.
    NoSuchCluster(Cluster),
    /// The configuration or PostgreSQL's program has a fault, which says nothing about a server that runs already.
    Settings {
        /// The cluster that was asked.
        cluster: Cluster,
        /// PostgreSQL's own words, or the error of the system.
        why: String,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSuchCluster(cluster @ Cluster { version, name }) => write!(
                to,
                "PostgreSQL cluster {cluster} does not exist on this host. Create it with `pg_createcluster --start-conf=manual {version} {name}`"
            ),
            Self::Settings { cluster, why } => {
                write!(to, "cannot read the settings of PostgreSQL {cluster}: {why}")
            }
        }
    }
}

impl std::error::Error for Error {}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}

impl FromStr for Cluster {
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

impl fmt::Display for Cluster {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}/{}", self.version, self.name)
    }
}

impl Cluster {
    /// The clusters of this host.
    ///
    /// # Errors
    /// A folder of the configurations cannot be read.
    pub fn all() -> Result<Vec<Self>, ReadError> {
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
    pub fn usual_data(&self) -> PathBuf {
        Path::new("/var/lib/postgresql").join(self.to_string())
    }

    /// The file of one of this version's programs.
    #[must_use]
    pub fn program_file(&self, name: &str) -> PathBuf {
        format!("/usr/lib/postgresql/{}/bin/{name}", self.version).into()
    }

    /// One of this version's programs, run by [`as_owner`].
    ///
    /// # Errors
    /// The user does not exist.
    pub fn program(&self, name: &str) -> Result<Command, String> {
        as_owner(self.program_file(name))
    }

    /// The value that the files give a setting now, which a running server may not have read yet. Sizes and times come without their unit.
    ///
    /// # Errors
    /// The cluster does not exist, or PostgreSQL's own words about a fault in its files.
    pub fn setting(&self, name: &str) -> Result<String, Error> {
        let failed = |why: String| Error::Settings { cluster: self.clone(), why };
        if !file::exists(&self.config_file()).map_err(|error| failed(error.into()))? {
            return Err(Error::NoSuchCluster(self.clone()));
        }
        let mut postgres = self.program("postgres").map_err(failed)?;
        postgres.args(["-C", name, "-c", "log_line_prefix=", "-D"]).arg(self.config_folder());
        Ok(output(&mut postgres).map_err(failed)?.trim_end_matches('\n').to_owned())
    }

    /// The data directory. A running server keeps its own, whatever has happened to its files since.
    ///
    /// # Errors
    /// As for [`Cluster::setting`].
    pub fn data(&self) -> Result<PathBuf, String> {
        match self.running() {
            Some(running) => Ok(running.data),
            None => Ok(self.setting("data_directory")?.into()),
        }
    }

    /// The port of the running server, or that of the next start.
    ///
    /// # Errors
    /// As for [`Cluster::setting`].
    pub fn port(&self) -> Result<u16, String> {
        match self.running() {
            Some(running) => Ok(running.port),
            None => self
                .setting("port")?
                .parse()
                .map_err(|error| format!("the port of PostgreSQL {self}: {error}")),
        }
    }

    /// The folder of the socket and the port, of the running server or of the next start.
    ///
    /// # Errors
    /// As for [`Cluster::setting`].
    pub fn socket(&self) -> Result<(PathBuf, u16), String> {
        if let Some(running) = self.running() {
            return Ok((running.sockets, running.port));
        }
        let folders = self.setting("unix_socket_directories")?;
        Ok((folders.split(',').next().unwrap_or_default().trim().trim_matches('"').into(), self.port()?))
    }

    /// A command that prints the answer of the running server to a query. The columns are separated by `|`.
    ///
    /// # Errors
    /// The server does not run.
    pub fn psql(&self, query: &str) -> Result<Command, String> {
        let running =
            self.running().ok_or_else(|| format!("PostgreSQL {self} is not running on this host"))?;
        let mut psql = self.program("psql")?;
        psql.args(psql_options(&running.port.to_string()))
            .args(["--command", query, "--host"])
            .arg(running.sockets);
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
pub fn as_owner(program: impl AsRef<OsStr>) -> Result<Command, String> {
    let mut command = Command::new(program);
    command.current_dir("/").env_remove("LC_ALL").env_remove("LANGUAGE").env("LC_MESSAGES", "C");
    if geteuid().is_root() {
        let user = User::from_name(OWNER)
            .ok()
            .flatten()
            .ok_or("the user postgres does not exist. Install PostgreSQL")?;
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).env("HOME", user.dir);
    }
    Ok(command)
}

/// What a program has printed. The error has the program's own words.
fn output(command: &mut Command) -> Result<String, String> {
    let ended = program::output(command, TimeLimit::QUICK_QUERY)?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    Err(log::last_error(&ended.stderr).unwrap_or_else(|| ended.stderr.trim().replace('\n', "; ")))
}
