//! The running server, as it describes itself in `postmaster.pid` (`pidfile.h` in PostgreSQL's sources).

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;
use palisade_os::file::ReadError;
use palisade_os::host;

use crate::PgCluster;

/// Where Debian's servers have their sockets.
const SOCKETS: &str = "/var/run/postgresql";

/// A server whose process exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningServer {
    /// The first process, from which the others descend.
    pub pid: Pid,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The port that it has started with.
    pub port: u16,
    /// The folder of its socket.
    pub socket_dir: PathBuf,
    /// Whether it has started, and answers those who may log in.
    pub is_ready: bool,
    /// Whether it was told to shut down.
    pub is_stopping: bool,
}

impl RunningServer {
    /// The server that `postmaster.pid` in this data directory describes. `None` does not prove that no server runs: use
    /// [`PostmasterState::find`](crate::PostmasterState::find) before a start, a stop or a deletion.
    #[must_use]
    pub fn from_data_dir(data: &Path) -> Option<Self> {
        let file = fs::read_to_string(data.join("postmaster.pid")).ok()?;
        let line = |at| file.lines().nth(at).map(str::trim).filter(|line| !line.is_empty());
        let pid = Pid::from_raw(line(0)?.parse().ok()?);
        // The file stays after a crash, and its number may then belong to another program, or to another cluster.
        let is_elsewhere = fs::read_link(format!("/proc/{pid}/cwd"))
            .is_ok_and(|folder| folder != data && data.canonicalize().is_ok_and(|data| data != folder));
        (is_postgres(pid) && !is_elsewhere).then(|| Self {
            pid,
            data_dir: data.to_owned(),
            port: line(3).and_then(|port| port.parse().ok()).unwrap_or_default(),
            socket_dir: line(4).unwrap_or(SOCKETS).into(),
            is_ready: Self::is_ready_in_pid_file(&file),
            is_stopping: line(7) == Some("stopping"),
        })
    }

    /// Whether this text of `postmaster.pid` says that the server answers.
    #[must_use]
    pub fn is_ready_in_pid_file(pid_file: &str) -> bool {
        pid_file.lines().nth(7).map(str::trim) == Some("ready")
    }

    /// Each of [`Self::processes`] with its title, such as `postgres: 15/main: walsender palisade 10.0.0.2(40112) streaming 0/3000148`.
    pub fn process_titles(data: &Path) -> impl Iterator<Item = (Pid, String)> {
        Self::processes(data).filter_map(|pid| {
            let title = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            Some((pid, String::from_utf8_lossy(&title).trim_end_matches(['\0', ' ']).to_owned()))
        })
    }

    /// All processes of PostgreSQL that work in this data directory, also those of a server that was killed.
    pub fn processes(data: &Path) -> impl Iterator<Item = Pid> {
        let data = data.canonicalize().ok();
        all_of_postgres()
            .filter(move |pid| data.is_some() && fs::read_link(format!("/proc/{pid}/cwd")).ok() == data)
    }
}

impl PgCluster {
    /// The running server. It is found even if its configuration has been broken since its start.
    #[must_use]
    pub fn running_server(&self) -> Option<RunningServer> {
        let option = [b"config_file=", self.config_file().as_os_str().as_bytes()].concat();
        let data_of = |pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
            // As `pg_ctlcluster` starts it.
            let data = words.iter().skip_while(|word| **word != b"-D").nth(1)?;
            words.contains(&option.as_slice()).then(|| PathBuf::from(std::ffi::OsStr::from_bytes(data)))
        };
        let started =
            all_of_postgres().filter_map(data_of).find_map(|data| RunningServer::from_data_dir(&data));
        started
            .or_else(|| RunningServer::from_data_dir(Path::new(&self.read_setting("data_directory").ok()?)))
    }

    /// Whether this host has a process of PostgreSQL that may be this cluster's. This needs neither its settings nor its data.
    ///
    /// # Errors
    /// The processes or the clusters cannot be listed.
    pub fn may_be_running(&self) -> Result<bool, ReadError> {
        let others: Vec<Self> = Self::list()?.into_iter().filter(|other| other != self).collect();
        for pid in host::process_ids()? {
            if host::read_process_file(pid, "comm")?.starts_with("postgres")
                && may_be_own(&host::read_process_file(pid, "cmdline")?, &others)
                && !has_server(&host::read_process_file(pid, "status")?)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn all_of_postgres() -> impl Iterator<Item = Pid> {
    // Without /proc, no process can be told from another, so none gets a signal.
    host::process_ids().unwrap_or_default().into_iter().map(Pid::from_raw).filter(|pid| is_postgres(*pid))
}

fn is_postgres(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|program| program.starts_with("postgres"))
}

/// By the status of a process: whether its parent is a server, which says whose both are. Under Palisade, a title names no cluster.
fn has_server(status: &str) -> bool {
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    parent.is_some_and(|parent| is_postgres(Pid::from_raw(parent)))
}

/// By the command line of a process of PostgreSQL. Debian names the cluster in that of a server, and in the titles of its children.
fn may_be_own(line: &str, others: &[PgCluster]) -> bool {
    let is_of = |other: &PgCluster| {
        line.contains(&format!("config_file={}", other.config_file().display()))
            || line.starts_with(&format!("postgres: {other}: "))
    };
    // A process that has ended has no command line, and one with `-C` only prints a setting.
    !line.is_empty() && !line.contains("\0-C\0") && !others.iter().any(is_of)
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
            assert_eq!(may_be_own(line, &["15/main".parse().unwrap()]), expected, "{line}");
        }
    }
}
