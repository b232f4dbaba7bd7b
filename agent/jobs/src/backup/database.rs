//! The live PostgreSQL cluster of a workload, as Debian installs it.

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

/// The folder of PostgreSQL's sockets.
pub(super) const SOCKET_FOLDER: &str = "/run/postgresql";
/// The most bytes that are read of a small file in a data directory (SAFE-12).
const FILE_MAX: u64 = 16 << 20;

/// A cluster such as `15/main`.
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

    /// A file beside `postgresql.conf`.
    pub(super) fn config_path(&self, name: &str) -> PathBuf {
        self.cluster().config_folder().join(name)
    }

    pub(super) fn remove_generated_file(&self, name: &str) -> Result<(), String> {
        let path = self.config_path(name);
        GeneratedFiles(&self.cluster().config_folder()).remove(&path).map_err(with_path(&path))
    }

    /// Its data directory.
    pub(super) fn data_folder(&self) -> Result<PathBuf, String> {
        self.cluster().data_dir()
    }

    /// The room that the WAL may need until PostgreSQL next removes some of it. Files with an error count as the default.
    pub(super) fn wal_reserve_bytes(&self) -> u64 {
        let max_mib =
            self.cluster().read_setting("max_wal_size").ok().and_then(|mib| mib.parse::<u64>().ok());
        (2 * max_mib.unwrap_or(1024)) << 20
    }

    /// The folder of its socket, and its port.
    pub(super) fn socket_folder_and_port(&self) -> Result<(PathBuf, String), String> {
        self.cluster().socket().map(|(folder, port)| (folder, port.to_string()))
    }

    /// One of the programs of this version, run as PostgreSQL's user.
    pub(super) fn program(&self, name: &str) -> Result<Command, String> {
        as_postgres(self.cluster().program_path(name))
    }

    /// Prints the answer of a server to a query. Its columns are separated by `|`.
    fn psql(&self, sockets: &Path, port: &str, query: &str) -> Result<Command, String> {
        let mut psql = self.program("psql")?;
        psql.args(palisade_postgres::psql_options(port)).args(["--command", query, "--host"]).arg(sockets);
        Ok(psql)
    }

    /// The answer of the live server to a query.
    pub(super) fn query(&self, query: &str, run: &JobRun<'_>) -> Result<String, JobError> {
        let (sockets, port) = self.socket_folder_and_port()?;
        Ok(run.query(&mut self.psql(&sockets, &port, query)?)?.trim().to_owned())
    }

    /// Has the live server make a checkpoint at full speed. That may write all of `shared_buffers`, so it has no time limit.
    pub(super) fn checkpoint(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        let (sockets, port) = self.socket_folder_and_port()?;
        let mut psql = self.psql(&sockets, &port, "checkpoint")?;
        run.run_program(psql.env("PGOPTIONS", "-c statement_timeout=0"), &mut |_| ())?.check_success()?;
        Ok(())
    }

    /// The timelines of which the live data has the history.
    pub(super) fn timelines(&self) -> Vec<u32> {
        // A restore beside the live data must work when that is damaged. One that replaces it checks again.
        self.data_folder().and_then(|data| timelines(&data)).unwrap_or_default()
    }

    /// The other clusters on this host that have the same version.
    fn same_version_clusters(&self) -> Result<impl Iterator<Item = Self>, String> {
        let others = PgCluster::list()?.into_iter().map(|PgCluster { version, name }| Self { version, name });
        Ok(others.filter(|other| other.version == self.version && other.name != self.name))
    }

    /// Stops the standby on this host. It does not start again until the file is closed.
    pub(super) fn hold_standby_stopped(&self) -> Result<File, String> {
        let folder = self.config_path("");
        let held = File::open(&folder).map_err(with_path(&folder))?;
        held.lock().map_err(with_path(&folder))?;
        let data = self.data_folder()?;
        let control = |words: &[&str]| -> Result<bool, String> {
            // `pg_ctl` waits for at most a minute.
            let ended = program::output(
                self.program("pg_ctl")?.args(words).arg("--pgdata").arg(&data),
                TimeLimit::Unlimited,
            )?;
            Ok(ended.status.success())
        };
        if !control(&["status"])? {
            return Ok(held);
        }
        // SAFE-1: only the agent stops a workload.
        if !data.join("standby.signal").exists() {
            return Err(format!(
                "PostgreSQL {} accepts writes on this host. Stop its workload first",
                self.display_name()
            ));
        }
        match control(&["stop", "--mode", "fast"])? {
            true => Ok(held),
            false => Err(format!(
                "the standby of PostgreSQL {} does not stop. See its log in /var/log/postgresql",
                self.display_name()
            )),
        }
    }

    /// Prepares restored data for the place of the live data.
    pub(super) fn prepare_replacement(&self, staged: &Path, run: &JobRun<'_>) -> Result<(), String> {
        let live = self.data_folder()?;
        // A takeover during the restore has used the number that the restored data has for its timeline.
        if let Some(newest) = used_timeline(staged, &live)? {
            return Err(format!(
                "PostgreSQL has begun timeline {newest} during the restore, and the archive does not have it yet. Run the command again"
            ));
        }
        // The time of the files in a repository changes when they are copied or sent late, so the history says it. By that line, the keeper
        // also starts the data as a standby, so that its promotion begins a timeline that is archived.
        if let Some(newest) = timelines(staged)?.into_iter().max() {
            let history = staged.join(format!("pg_wal/{newest:08X}.history"));
            let text = read_file(&history).map_err(with_path(&history))?;
            let now = crate::time::format_utc(SystemTime::now());
            write_as_postgres(&history, &format!("{}{RESTORED_AT_MARKER}{now}\n", text.trim_end()))?;
        }
        // SAFE-13: the file describes this host's part in the replication, so the one in the backup is outdated.
        let (from, to) = (live.join(REPLICA_FILE), staged.join(REPLICA_FILE));
        if file::exists(&from)? {
            write_as_postgres(&to, &fs::read_to_string(&from).map_err(with_path(&from))?)?;
        }
        let restoring = self.config_path(RESTORING_MARKER);
        run.register_leftover(Leftover::PrivatePath(restoring.clone()))?;
        write_as_postgres(&restoring, "")
    }
}

/// The newest timeline of the restored data, if the live data has one with the same number.
fn used_timeline(staged: &Path, live: &Path) -> Result<Option<u32>, String> {
    let used = timelines(live)?;
    Ok(timelines(staged)?.into_iter().max().filter(|newest| used.contains(newest)))
}

/// The timelines of which a data directory has the history.
fn timelines(data: &Path) -> Result<Vec<u32>, String> {
    Ok(file::list_names(&data.join("pg_wal"))?.iter().filter_map(|name| timeline_of(name)).collect())
}

/// Of a file such as `0000000A.history`.
pub(super) fn timeline_of(name: &str) -> Option<u32> {
    let timeline = u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()?;
    (format!("{timeline:08X}.history") == name).then_some(timeline)
}

/// A text as one word for a shell.
pub(super) fn shell_quote(text: &str) -> String {
    let is_plain =
        !text.is_empty() && text.chars().all(|one| one.is_ascii_alphanumeric() || "/._-".contains(one));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A file in a folder of PostgreSQL's user, who could have put a link or a pipe there.
pub(super) fn read_file(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    let file = File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path)?;
    file.take(FILE_MAX).read_to_string(&mut text).map(|_| text)
}

fn postgres_user() -> Result<User, String> {
    User::from_name("postgres")
        .ok()
        .flatten()
        .ok_or_else(|| "the user postgres does not exist. Install the package `postgresql`".to_owned())
}

/// A program that runs as PostgreSQL's user, and speaks English.
pub(super) fn as_postgres(program: impl AsRef<std::ffi::OsStr>) -> Result<Command, String> {
    let (user, mut command) = (postgres_user()?, Command::new(program));
    command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/").env_clear();
    command
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .env("HOME", user.dir)
        .env("PGUSER", "postgres")
        .env("TZ", "UTC");
    Ok(command)
}

/// Gives a file, a folder or a link to PostgreSQL's user.
pub(super) fn chown_to_postgres(path: &Path) -> Result<(), String> {
    let user = postgres_user()?;
    lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).map_err(with_path(path))
}

/// Replaces a file that only PostgreSQL's user can read.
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
        let data = |names: &[&str]| {
            let data = tempfile::tempdir().unwrap();
            fs::create_dir(data.path().join("pg_wal")).unwrap();
            names.iter().for_each(|name| fs::write(data.path().join("pg_wal").join(name), "").unwrap());
            data
        };
        let staged = data(&["00000009.history", "0000000A.history", "0000000B0000000000000003"]);
        let used = |live: &[&str]| used_timeline(staged.path(), data(live).path()).unwrap();
        assert_eq!(used(&[]), None);
        assert_eq!(used(&["00000009.history"]), None);
        assert_eq!(used(&["00000009.history", "0000000A.history"]), Some(10));
    }
}
