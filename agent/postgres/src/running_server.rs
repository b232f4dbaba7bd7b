//! Finds a running server and its processes, using `/proc` and `postmaster.pid`.
//!
//! The format of `postmaster.pid` is defined by `pidfile.h` in PostgreSQL's sources.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;
use palisade_os::file::ReadError;
use palisade_os::host;

use crate::PgCluster;

/// Debian's default folder for the server's Unix socket.
const DEFAULT_SOCKET_DIR: &str = "/var/run/postgresql";

// The lines of `postmaster.pid`, counted from 0.
const PID_LINE: usize = 0;
const PORT_LINE: usize = 3;
const SOCKET_DIR_LINE: usize = 4;
const STATUS_LINE: usize = 7;

/// A server whose process exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningServer {
    /// The postmaster, which is the parent of all other server processes.
    pub pid: Pid,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The port on which the server was started.
    pub port: u16,
    /// The folder of the server's Unix socket.
    pub socket_dir: PathBuf,
    /// Whether the server has finished starting, and accepts connections.
    pub is_ready: bool,
    /// Whether the server is shutting down.
    pub is_stopping: bool,
}

impl RunningServer {
    /// The server that `postmaster.pid` in this data directory describes. `None` does not prove that no
    /// server runs: use [`PostmasterState::find`](crate::PostmasterState::find) before a start, a stop or a
    /// deletion.
    #[must_use]
    pub fn from_data_dir(data: &Path) -> Option<Self> {
        let pid_file = fs::read_to_string(data.join("postmaster.pid")).ok()?;
        let line = |index| pid_file.lines().nth(index).map(str::trim).filter(|line| !line.is_empty());
        let pid = Pid::from_raw(line(PID_LINE)?.parse().ok()?);

        // The file survives a crash, and its PID may then be reused by another program or another cluster.
        let uses_other_data_dir = fs::read_link(format!("/proc/{pid}/cwd"))
            .is_ok_and(|cwd| cwd != data && data.canonicalize().is_ok_and(|real_path| real_path != cwd));
        if !is_postgres(pid) || uses_other_data_dir {
            return None;
        }

        Some(Self {
            pid,
            data_dir: data.to_owned(),
            port: line(PORT_LINE).and_then(|port| port.parse().ok()).unwrap_or_default(),
            socket_dir: line(SOCKET_DIR_LINE).unwrap_or(DEFAULT_SOCKET_DIR).into(),
            is_ready: Self::is_ready_in_pid_file(&pid_file),
            is_stopping: line(STATUS_LINE) == Some("stopping"),
        })
    }

    /// Whether the contents of a `postmaster.pid` show that the server accepts connections.
    #[must_use]
    pub fn is_ready_in_pid_file(pid_file: &str) -> bool {
        pid_file.lines().nth(STATUS_LINE).map(str::trim) == Some("ready")
    }

    /// Returns each of [`Self::processes`] with its title, such as `postgres: 15/main: walsender palisade
    /// 10.0.0.2(40112) streaming 0/3000148`.
    pub fn process_titles(data: &Path) -> impl Iterator<Item = (Pid, String)> {
        Self::processes(data).filter_map(|pid| {
            let title = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            Some((pid, String::from_utf8_lossy(&title).trim_end_matches(['\0', ' ']).to_owned()))
        })
    }

    /// Returns all PostgreSQL processes that work in `data`, including the orphans of a killed server.
    pub fn processes(data: &Path) -> impl Iterator<Item = Pid> {
        let data = data.canonicalize().ok();
        postgres_pids()
            .filter(move |pid| data.is_some() && fs::read_link(format!("/proc/{pid}/cwd")).ok() == data)
    }
}

impl PgCluster {
    /// Finds the running server, even if its configuration has become invalid since it started.
    #[must_use]
    pub fn running_server(&self) -> Option<RunningServer> {
        let config_option = [b"config_file=", self.config_file().as_os_str().as_bytes()].concat();
        // `pg_ctlcluster` passes both the configuration file and the data directory on the command line.
        let data_dir_argument = |pid| {
            let cmdline = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let arguments: Vec<&[u8]> = cmdline.split(|byte| *byte == 0).collect();
            if !arguments.contains(&config_option.as_slice()) {
                return None;
            }
            let data = arguments.iter().skip_while(|argument| **argument != b"-D").nth(1)?;
            Some(PathBuf::from(std::ffi::OsStr::from_bytes(data)))
        };
        postgres_pids()
            .filter_map(data_dir_argument)
            .find_map(|data| RunningServer::from_data_dir(&data))
            .or_else(|| RunningServer::from_data_dir(Path::new(&self.read_setting("data_directory").ok()?)))
    }

    /// Whether any PostgreSQL process on this host may belong to this cluster. This works even if the
    /// cluster's settings and data cannot be read.
    ///
    /// # Errors
    /// The processes or the clusters cannot be listed.
    pub fn may_be_running(&self) -> Result<bool, ReadError> {
        let others: Vec<Self> = Self::list()?.into_iter().filter(|other| other != self).collect();
        for pid in host::process_ids()? {
            if host::read_process_file(pid, "comm")?.starts_with("postgres")
                && may_belong_to_this_cluster(&host::read_process_file(pid, "cmdline")?, &others)
                && !has_postgres_parent(&host::read_process_file(pid, "status")?)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn postgres_pids() -> impl Iterator<Item = Pid> {
    // If /proc cannot be read, no process can be identified, so the list is empty and none is signalled.
    host::process_ids().unwrap_or_default().into_iter().map(Pid::from_raw).filter(|pid| is_postgres(*pid))
}

fn is_postgres(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|program| program.starts_with("postgres"))
}

/// Whether the parent of a process is also a PostgreSQL process. `status` is the content of
/// `/proc/PID/status`. Callers skip such children and check the parent instead, because under Palisade the
/// title of a child does not contain the cluster's name.
fn has_postgres_parent(status: &str) -> bool {
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    parent.is_some_and(|parent| is_postgres(Pid::from_raw(parent)))
}

/// Whether the PostgreSQL process with this command line may belong to a cluster that is not among `others`.
/// Debian puts the cluster's name in the command line of a server and in the titles of its children.
fn may_belong_to_this_cluster(cmdline: &str, others: &[PgCluster]) -> bool {
    let mentions_cluster = |other: &PgCluster| {
        cmdline.contains(&format!("config_file={}", other.config_file().display()))
            || cmdline.starts_with(&format!("postgres: {other}: "))
    };
    // A process that has ended has no command line, and one with `-C` only prints a setting.
    !cmdline.is_empty() && !cmdline.contains("\0-C\0") && !others.iter().any(mentions_cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_may_be_ours_unless_it_names_another_cluster() {
        for (line, expected) in [
            ("postgres\0-D\0/srv/db\0", true),
            ("postgres: 15/main2: checkpointer ", true),
            ("postgres: 15/main: checkpointer ", false),
            ("postgres\0-c\0config_file=/etc/postgresql/15/main/postgresql.conf\0", false),
            ("postgres\0-C\0port\0", false),
            ("", false),
        ] {
            assert_eq!(may_belong_to_this_cluster(line, &["15/main".parse().unwrap()]), expected, "{line}");
        }
    }
}
