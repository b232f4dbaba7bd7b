//! Decides whether a server runs in a data directory: yes, no, or unknown.
//!
//! A server keeps running if its `postmaster.pid` is deleted, damaged or unreadable. The file can therefore
//! prove that a server runs, but only the process table can prove that none does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nix::libc::ESRCH;
use nix::unistd::Pid;
use palisade_os::file::{self, ReadError};
use palisade_os::host;

use crate::{PgCluster, RunningServer};

/// Whether the postmaster (the server's main process) is running in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostmasterState {
    /// No server runs. A server that was killed may have left `postmaster.pid` and some child processes
    /// behind.
    Absent,
    /// A server runs, and `postmaster.pid` describes it.
    Running(RunningServer),
    /// A server runs, but `postmaster.pid` does not describe it. Its port and its state are unknown.
    WithoutPidFile(Pid),
}

impl PostmasterState {
    /// Looks for the server of this data directory.
    ///
    /// # Errors
    /// The process table cannot be read, so it is unknown whether a server runs.
    pub fn find(data: &Path) -> Result<Self, ReadError> {
        if let Some(running) = RunningServer::from_data_dir(data) {
            return Ok(Self::Running(running));
        }
        for process in ServerProcess::all()? {
            if process.uses_data_dir(data)? {
                // The server may have started since the file was read.
                return Ok(RunningServer::from_data_dir(data)
                    .map_or(Self::WithoutPidFile(process.pid), Self::Running));
            }
        }
        Ok(Self::Absent)
    }

    /// The process ID, if a server runs.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        match self {
            Self::Absent => None,
            Self::Running(running) => Some(running.pid),
            Self::WithoutPidFile(pid) => Some(*pid),
        }
    }
}

impl PgCluster {
    /// Whether a server of this cluster runs, with or without its `postmaster.pid`.
    ///
    /// # Errors
    /// The process table cannot be read.
    pub fn is_running(&self) -> Result<bool, ReadError> {
        Ok(self.running_server().is_some() || self.running_data_dir()?.is_some())
    }

    /// The data directory of a running server that was started with this cluster's configuration. No file of
    /// the cluster is read.
    ///
    /// # Errors
    /// The process table cannot be read.
    pub fn running_data_dir(&self) -> Result<Option<PathBuf>, ReadError> {
        let option = format!("config_file={}", self.config_file().display());
        let server = ServerProcess::all()?.into_iter().find(|process| process.arguments.contains(&option));
        Ok(server.and_then(|process| process.data_argument().map(Path::to_owned)))
    }
}

/// A PostgreSQL process with PostgreSQL children. This excludes `postgres -C`, `postgres --single` and the
/// orphans of a killed server.
struct ServerProcess {
    pid: Pid,
    arguments: Vec<String>,
}

impl ServerProcess {
    fn all() -> Result<Vec<Self>, ReadError> {
        let mut parents = BTreeMap::new();
        for pid in host::process_ids()? {
            if !host::read_process_file(pid, "comm")?.starts_with("postgres") {
                continue;
            }
            let status = host::read_process_file(pid, "status")?;
            let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
            // Skip servers in containers, where the same paths may refer to other data. Such a process has
            // several IDs, one for each PID namespace.
            let is_in_container = field("NSpid:").is_some_and(|ids| ids.split_whitespace().count() > 1);
            if !is_in_container && let Some(Ok(parent)) = field("PPid:").map(|id| id.trim().parse::<i32>()) {
                parents.insert(pid, parent);
            }
        }
        let mut servers = Vec::new();
        for pid in parents.keys().filter(|pid| parents.values().any(|parent| parent == *pid)) {
            let arguments =
                host::read_process_file(*pid, "cmdline")?.split('\0').map(str::to_owned).collect();
            servers.push(Self { pid: Pid::from_raw(*pid), arguments });
        }
        Ok(servers)
    }

    fn data_argument(&self) -> Option<&Path> {
        self.arguments.iter().skip_while(|argument| *argument != "-D").nth(1).map(Path::new)
    }

    fn uses_data_dir(&self, data: &Path) -> Result<bool, ReadError> {
        // Debian and Palisade always pass the data directory with `-D`. Comparing that argument finds the
        // server even if the directory has been moved or cannot be read.
        if self.data_argument() == Some(data) {
            return Ok(true);
        }
        let directory = match file::link_target(Path::new(&format!("/proc/{}/cwd", self.pid))) {
            Err(failure) if failure.error.raw_os_error() == Some(ESRCH) => None,
            // A process that cannot be inspected belongs to another user, who cannot run a server in this
            // directory.
            result => result.or_else(ReadError::default_if_denied)?,
        };
        let real_path = data.canonicalize().unwrap_or_else(|_| data.to_owned());
        Ok(directory == Some(real_path))
    }
}
