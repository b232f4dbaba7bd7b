//! Access to the live PostgreSQL cluster of a workload, as Debian's packages install it.
//!
//! Backups and restores use this module to query the server, to run programs as the user `postgres`, and to
//! prepare a restored data directory for replacing the live one. Restored data is called *staged* while it
//! waits in a temporary folder. A *timeline* is PostgreSQL's number for one branch of the WAL history: each
//! promotion or recovery starts a new one.

mod isolation;
pub(super) mod scratch;
mod tablespaces;
mod wal_requests;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use nix::unistd::User;
use palisade_client::replication::REPLICA_FILE;
use palisade_config::part::Postgres;
use palisade_os::destroy::OwnershipCheck as _;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::PgCluster;
use palisade_postgres::files::{GeneratedFiles, RESTORED_AT_MARKER, RESTORING_MARKER};
use serde::{Deserialize, Serialize};

use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::run::JobRun;
use crate::with_path;

/// The folder in which PostgreSQL creates its sockets.
pub(super) const SOCKET_FOLDER: &str = "/run/postgresql";
/// Limits how much of a file in a data directory is read into memory (SAFE-12).
const FILE_BYTES_MAX: u64 = 16 << 20;
/// PostgreSQL's default for `max_wal_size`.
const DEFAULT_MAX_WAL_SIZE_MIB: u64 = 1024;

/// A PostgreSQL cluster, such as `15/main`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LiveDatabase {
    pub(super) version: u32,
    name: String,
}

impl LiveDatabase {
    pub(super) fn from_part(part: &Postgres) -> Self {
        Self { version: part.version, name: part.name.clone() }
    }

    fn cluster(&self) -> PgCluster {
        PgCluster { version: self.version, name: self.name.clone() }
    }

    pub(super) fn display_name(&self) -> String {
        self.cluster().to_string()
    }

    /// Returns the path of a file in the folder that holds `postgresql.conf`.
    pub(super) fn config_path(&self, name: &str) -> PathBuf {
        self.cluster().config_folder().join(name)
    }

    pub(super) fn remove_generated_file(&self, name: &str) -> Result<(), String> {
        let path = self.config_path(name);
        GeneratedFiles(&self.cluster().config_folder()).remove(&path).map_err(with_path(&path))
    }

    pub(super) fn data_folder(&self) -> Result<PathBuf, String> {
        self.cluster().data_dir()
    }

    /// Returns the disk space that the WAL may need until PostgreSQL next removes old segments. If the
    /// configuration cannot be read, PostgreSQL's default is assumed.
    pub(super) fn wal_reserve_bytes(&self) -> u64 {
        let max_mib =
            self.cluster().read_setting("max_wal_size").ok().and_then(|mib| mib.parse::<u64>().ok());
        (2 * max_mib.unwrap_or(DEFAULT_MAX_WAL_SIZE_MIB)) << 20
    }

    pub(super) fn socket_folder_and_port(&self) -> Result<(PathBuf, String), String> {
        self.cluster().socket().map(|(folder, port)| (folder, port.to_string()))
    }

    /// Builds a command that runs a program of this PostgreSQL version as the user `postgres`.
    pub(super) fn program(&self, name: &str) -> Result<Command, String> {
        as_postgres(self.cluster().program_path(name))
    }

    /// Builds a command that prints the result of `query`, with `|` between the columns.
    fn psql(&self, socket_folder: &Path, port: &str, query: &str) -> Result<Command, String> {
        let mut psql = self.program("psql")?;
        psql.args(palisade_postgres::psql_options(port))
            .args(["--command", query, "--host"])
            .arg(socket_folder);
        Ok(psql)
    }

    /// Runs a query on the live server and returns its output.
    pub(super) fn query(&self, query: &str, run: &JobRun<'_>) -> Result<String, JobError> {
        let (socket_folder, port) = self.socket_folder_and_port()?;
        Ok(run.query(&mut self.psql(&socket_folder, &port, query)?)?.trim().to_owned())
    }

    /// Runs an immediate checkpoint on the live server. There is no time limit, because the server may have
    /// to write all of `shared_buffers`.
    pub(super) fn checkpoint(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let (socket_folder, port) = self.socket_folder_and_port()?;
        let mut psql = self.psql(&socket_folder, &port, "checkpoint")?;
        run.run_program(psql.env("PGOPTIONS", "-c statement_timeout=0"), &mut |_| ())?.check_success()?;
        Ok(())
    }

    /// Returns the timelines for which the live data directory has a history file.
    pub(super) fn timelines(&self) -> Vec<u32> {
        // Errors are ignored, because restoring a separate copy must work even if the live data is damaged. A
        // restore that replaces the live data checks the timelines again.
        self.data_folder().and_then(|data| timelines(&data)).unwrap_or_default()
    }

    /// Returns the other clusters on this host that have the same major version.
    fn same_version_clusters(&self) -> Result<impl Iterator<Item = Self>, String> {
        let others = PgCluster::list()?.into_iter().map(|PgCluster { version, name }| Self { version, name });
        Ok(others.filter(|other| other.version == self.version && other.name != self.name))
    }

    /// Stops the standby on this host, and returns a lock that keeps it from starting until the lock is
    /// dropped.
    pub(super) fn hold_standby_stopped(&self) -> Result<File, String> {
        let folder = self.config_path("");
        let lock = File::open(&folder).map_err(with_path(&folder))?;
        lock.lock().map_err(with_path(&folder))?;
        let data = self.data_folder()?;
        let pg_ctl_succeeds = |arguments: &[&str]| -> Result<bool, String> {
            // No time limit is needed, because `pg_ctl` itself waits for at most a minute.
            let output = program::output(
                self.program("pg_ctl")?.args(arguments).arg("--pgdata").arg(&data),
                TimeLimit::Unlimited,
            )?;
            Ok(output.status.success())
        };

        let is_running = pg_ctl_succeeds(&["status"])?;
        if !is_running {
            return Ok(lock);
        }
        // SAFE-1: a primary is a running workload, and only the agent may stop a workload.
        if !data.join("standby.signal").exists() {
            return Err(format!(
                "PostgreSQL {} is accepting writes on this host. Stop its workload first",
                self.display_name()
            ));
        }
        if !pg_ctl_succeeds(&["stop", "--mode", "fast"])? {
            return Err(format!(
                "the standby of PostgreSQL {} did not stop. See its log in /var/log/postgresql",
                self.display_name()
            ));
        }
        Ok(lock)
    }

    /// Prepares the restored data directory `staged` for replacing the live one.
    pub(super) fn prepare_replacement(&self, staged: &Path, run: &JobRun<'_>) -> Result<(), String> {
        let live = self.data_folder()?;
        // A failover during the restore may have taken the timeline number that the restored data uses.
        if let Some(newest) = conflicting_timeline(staged, &live)? {
            return Err(format!(
                "PostgreSQL started timeline {newest} during the restore, and the archive does not have it yet. Run the command again"
            ));
        }

        // Record the time of the restore in the history file. The file's timestamp in a repository is no
        // substitute, because it changes if the file is copied or archived late. The added marker also makes
        // `palisade keep-copy`, which supervises the server, start it as a standby. The promotion that
        // follows begins a new timeline, which gets archived.
        if let Some(newest) = timelines(staged)?.into_iter().max() {
            let history = staged.join(format!("pg_wal/{newest:08X}.history"));
            let text = read_file(&history).map_err(with_path(&history))?;
            let now = crate::time::format_utc(SystemTime::now());
            write_as_postgres(&history, &format!("{}{RESTORED_AT_MARKER}{now}\n", text.trim_end()))?;
        }

        // SAFE-13: the replica file describes this host's current role in replication. The copy in the backup
        // is outdated, so the live one is carried over.
        let live_replica_file = live.join(REPLICA_FILE);
        if file::exists(&live_replica_file)? {
            let text = fs::read_to_string(&live_replica_file).map_err(with_path(&live_replica_file))?;
            write_as_postgres(&staged.join(REPLICA_FILE), &text)?;
        }

        let restoring_marker = self.config_path(RESTORING_MARKER);
        run.register_leftover(Leftover::PrivatePath(restoring_marker.clone()))?;
        write_as_postgres(&restoring_marker, "")
    }
}

/// Returns the newest timeline of the restored data if the live data has a timeline with the same number.
fn conflicting_timeline(staged: &Path, live: &Path) -> Result<Option<u32>, String> {
    let used = timelines(live)?;
    Ok(timelines(staged)?.into_iter().max().filter(|newest| used.contains(newest)))
}

/// Returns the timelines for which a data directory has a history file.
fn timelines(data: &Path) -> Result<Vec<u32>, String> {
    Ok(file::list_names(&data.join("pg_wal"))?.iter().filter_map(|name| timeline_of(name)).collect())
}

/// Parses the name of a history file, such as `0000000A.history`.
pub(super) fn timeline_of(name: &str) -> Option<u32> {
    let timeline = u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()?;
    if format!("{timeline:08X}.history") == name { Some(timeline) } else { None }
}

/// Quotes `text` so that a shell reads it as one word.
pub(super) fn shell_quote(text: &str) -> String {
    let is_plain = !text.is_empty()
        && text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Reads a file from a folder that belongs to `postgres`. That user could have replaced the file with a
/// symbolic link or a pipe, so this neither follows links nor blocks.
pub(super) fn read_file(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    let file = File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path)?;
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).map(|_| text)
}

fn postgres_user() -> Result<User, String> {
    User::from_name("postgres")
        .ok()
        .flatten()
        .ok_or_else(|| "the user postgres does not exist. Install the package `postgresql`".to_owned())
}

/// Builds a command that runs as the user `postgres`. The environment is cleared, so that messages are in
/// English.
pub(super) fn as_postgres(program: impl AsRef<std::ffi::OsStr>) -> Result<Command, String> {
    let user = postgres_user()?;
    let mut command = Command::new(program);
    command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/").env_clear();
    command
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .env("HOME", user.dir)
        .env("PGUSER", "postgres")
        .env("TZ", "UTC");
    Ok(command)
}

/// Makes `postgres` the owner of a file, folder or symbolic link.
pub(super) fn chown_to_postgres(path: &Path) -> Result<(), String> {
    let user = postgres_user()?;
    lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).map_err(with_path(path))
}

/// Atomically replaces `path` with a file that only `postgres` can read.
pub(super) fn write_as_postgres(path: &Path, text: &str) -> Result<(), String> {
    if read_file(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let user = postgres_user()?;
    let access = FileAccess::Owned { uid: user.uid.as_raw(), gid: user.gid.as_raw(), mode: 0o600 };
    file::replace(path, text.as_bytes(), access, Durability::PowerFailure).map_err(with_path(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_data_needs_a_timeline_that_the_live_data_has_not_used() {
        let data_directory = |wal_files: &[&str]| {
            let data = tempfile::tempdir().unwrap();
            fs::create_dir(data.path().join("pg_wal")).unwrap();
            for name in wal_files {
                fs::write(data.path().join("pg_wal").join(name), "").unwrap();
            }
            data
        };
        let staged = data_directory(&["00000009.history", "0000000A.history", "0000000B0000000000000003"]);
        let conflict_with =
            |live: &[&str]| conflicting_timeline(staged.path(), data_directory(live).path()).unwrap();

        assert_eq!(conflict_with(&[]), None);
        assert_eq!(conflict_with(&["00000009.history"]), None);
        assert_eq!(conflict_with(&["00000009.history", "0000000A.history"]), Some(10));
    }
}
