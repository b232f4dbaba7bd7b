//! Runs a temporary PostgreSQL server on restored data, next to the live server, to replay WAL or to test a
//! backup.
//!
//! Restored data is not trusted: its WAL can make the server write to any path, and its settings can name any
//! command. The server therefore runs in a sandbox, where it can write only to its data directory, its
//! tablespaces and its socket folder. The server has no network port, replicates from nowhere and runs no
//! background work. It also archives nothing, since that would corrupt the live server's archive.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use palisade_os::program::RunningProgram;
use palisade_os::time::checked_unix_ms;
use palisade_os::wait;
use palisade_postgres::{ControlData, ControlState, messages};

use super::tablespaces::StagedTablespaces;
use super::wal_requests::{WalProvider, WalRequests};
use super::{LiveDatabase, chown_to_postgres, postgres_user, read_file, write_as_postgres};
use crate::backup::restore_test::allow_traversal;
use crate::job::JobError;
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::{leftovers, program, time, with_path};

/// How often the server is polled while it starts or stops.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for the server to exit after SIGQUIT, before killing it. A server that is still starting
/// up can miss that signal.
const QUIT_TIMEOUT: Duration = Duration::from_secs(6);
/// The folder, inside the staging folder, for everything that the server needs apart from its data.
const SERVER_FOLDER: &str = ".palisade-server";
/// Where the socket folder appears inside a sandbox. The path of a Unix socket has to be short.
pub(super) const SOCKET_FOLDER: &str = "/dev/shm/postgresql";
/// The port is only used in the name of the socket.
const PORT: &str = "5432";
/// Only this many bytes at the end of the server's log are read, to bound memory use (SAFE-12).
const LOG_TAIL_BYTES: u64 = 1 << 16;
/// The maximum number of server starts in one replay. The server has to be restarted for each tablespace that
/// the WAL creates.
const STARTS_MAX: usize = 200;
/// These settings are passed as arguments, so that they override those stored by `ALTER SYSTEM`.
const SETTINGS: &[&str] = &[
    "listen_addresses=",
    "port=5432",
    "ssl=off",
    "unix_socket_group=",
    "unix_socket_permissions=0777",
    "external_pid_file=",
    // With an empty `archive_command`, WAL is only marked for archiving. The marked segments are archived
    // later if the restored data replaces the live data.
    "archive_mode=on",
    "archive_command=",
    "archive_library=",
    "archive_cleanup_command=",
    "recovery_end_command=",
    "recovery_min_apply_delay=0",
    "recovery_target_action=promote",
    "recovery_target_inclusive=on",
    "wal_keep_size=1GB",
    // Without hot standby, the server accepts connections only after it has replayed all WAL, and does not
    // need the resource limits of the live server.
    "hot_standby=off",
    "primary_conninfo=",
    "synchronous_standby_names=",
    // A subscription would consume changes that are meant for the live server.
    "max_logical_replication_workers=0",
    "shared_preload_libraries=",
    "autovacuum=off",
    // The live server needs this host's memory.
    "shared_buffers=128MB",
    "huge_pages=off",
    "logging_collector=off",
    "log_destination=stderr",
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "lc_messages=C",
];

/// A restored data directory on which a temporary server can run.
pub(in crate::backup) struct ScratchDatabase<'a> {
    pub(super) database: &'a LiveDatabase,
    pub(super) data: PathBuf,
    /// The [`SERVER_FOLDER`]. Root owns it, so the server cannot plant a symbolic link there.
    folder: PathBuf,
    pub(in crate::backup) tablespaces: StagedTablespaces,
}

/// A running temporary server, which is killed on drop.
pub(in crate::backup) struct ScratchServer<'a> {
    scratch: &'a ScratchDatabase<'a>,
    process: RunningProgram,
}

/// How far a server has replayed the WAL.
pub(in crate::backup) struct WalReplayResult {
    /// False if there was no recovery target, or if the WAL ended before the target.
    pub(in crate::backup) reached_target: bool,
    /// The time of the last replayed commit, in milliseconds since the Unix epoch.
    pub(in crate::backup) last_commit_ms: Option<u64>,
    /// The commit time of the first transaction that was not replayed.
    pub(in crate::backup) first_skipped_commit_time: Option<SystemTime>,
    /// The last replayed WAL position, such as `16/B374D848`.
    pub(in crate::backup) position: String,
    /// The names of the databases that a `DROP DATABASE` has made unusable without committing, separated by
    /// commas.
    pub(in crate::backup) half_dropped_databases: String,
}

impl<'a> ScratchDatabase<'a> {
    /// Prepares a server for the data directory `data`, which is inside `staging_folder`.
    pub(in crate::backup) fn new(
        database: &'a LiveDatabase,
        staging_folder: &Path,
        data: &Path,
    ) -> Result<Self, String> {
        let folder = staging_folder.join(SERVER_FOLDER);
        leftovers::remove(&folder)?;
        for new_folder in [&folder, &folder.join("socket"), &folder.join("archive")] {
            fs::create_dir(new_folder).map_err(with_path(new_folder))?;
        }
        allow_traversal(&folder)?;
        for name in ["socket", "archive"] {
            chown_to_postgres(&folder.join(name))?;
        }
        write_as_postgres(&folder.join("pg_hba.conf"), "local all all trust\n")?;
        Ok(Self { database, data: data.to_owned(), tablespaces: StagedTablespaces::new(&folder), folder })
    }

    /// Starts a server on data that needs no archived WAL, and waits until it accepts connections.
    pub(in crate::backup) fn start(&self, run: &JobRun<'_>) -> Result<ScratchServer<'_>, JobError> {
        self.try_to_start(&[], &mut || run.pause(POLL_INTERVAL), run)?.ok_or_else(|| self.start_error())
    }

    /// Replays the WAL of `timeline`, and leaves the cluster cleanly shut down. `target` is a setting such as
    /// `recovery_target_time=...`. Without a target, all WAL is replayed.
    pub(in crate::backup) fn replay(
        &mut self,
        timeline: &str,
        mut target: Option<&str>,
        provide_wal: &mut WalProvider<'_>,
        run: &JobRun<'_>,
    ) -> Result<WalReplayResult, JobError> {
        // `DROP DATABASE` sets the connection limit to -2 before it deletes anything.
        const QUERY: &str = "select floor(extract(epoch from pg_last_xact_replay_timestamp()) * 1000)::bigint, pg_last_wal_replay_lsn(), \
            (select string_agg(datname, ', ') from pg_database where datconnlimit = -2)";
        // A server reports only the commits that it has replayed itself, so the time of the last commit is
        // remembered across restarts.
        let mut earlier_commit_ms = None;
        for _ in 0..STARTS_MAX {
            let mut requests = WalRequests::open(&self.folder.join("socket"), &self.archived_file())?;
            let mut settings =
                vec![WalRequests::restore_command_setting(), format!("recovery_target_timeline={timeline}")];
            settings.extend(target.map(str::to_owned));
            if let Some(server) = self.try_to_start(
                &settings,
                &mut || requests.answer_next(POLL_INTERVAL, provide_wal, run),
                run,
            )? {
                let answer = server.query(QUERY, run)?;
                server.stop(run)?;
                let (commit_ms, rest) = answer.split_once('|').unwrap_or_default();
                let (position, half_dropped_databases) = rest.split_once('|').unwrap_or_default();
                return Ok(WalReplayResult {
                    reached_target: target.is_some(),
                    last_commit_ms: commit_ms.parse().ok().or(earlier_commit_ms),
                    first_skipped_commit_time: first_skipped_commit_time(&self.log_tail()),
                    position: position.to_owned(),
                    half_dropped_databases: half_dropped_databases.to_owned(),
                });
            }

            // The server has exited. Its log is only used to decide what to try next. The next server resumes
            // from the last checkpoint that was reached.
            let log_tail = self.log_tail();
            earlier_commit_ms = last_commit_ms(&log_tail).or(earlier_commit_ms);
            if target.is_some() && messages::is_recovery_target_unreached(&log_tail) {
                target = None;
                continue;
            }
            if !self.tablespaces.expose_missing_location(&log_tail)? {
                return Err(self.start_error());
            }
        }
        Err(format!("the WAL creates more than {STARTS_MAX} tablespaces. Restore a later backup").into())
    }

    /// Returns a sandbox in which a program can write to `writable_folder` and connect to the server.
    pub(in crate::backup) fn client_sandbox(&self, writable_folder: &Path) -> Sandbox {
        Sandbox::new(writable_folder).with_bind_mount(&self.folder.join("socket"), Path::new(SOCKET_FOLDER))
    }

    /// Returns the variables with which `psql` and other clients find the server from a client sandbox.
    pub(in crate::backup) fn client_environment() -> [(&'static str, &'static OsStr); 3] {
        [("PGHOST", SOCKET_FOLDER), ("PGPORT", PORT), ("PGUSER", "postgres")]
            .map(|(name, value)| (name, value.as_ref()))
    }

    fn sandbox(&self) -> Result<Sandbox, String> {
        let user = postgres_user()?;
        Ok(self.client_sandbox(&self.data).for_user(user.uid.as_raw(), user.gid.as_raw()))
    }

    /// Returns the folder for files from the WAL archive.
    pub(in crate::backup) fn wal_folder(&self) -> PathBuf {
        self.folder.join("archive")
    }

    /// Returns the path through which archived WAL files are handed to the server.
    fn archived_file(&self) -> PathBuf {
        self.wal_folder().join("file")
    }

    /// Builds a command that prints the transaction records in one or two consecutive `segments`, which are
    /// in the [`Self::wal_folder`].
    pub(in crate::backup) fn dump_transactions_command(
        &self,
        segments: &[PathBuf],
    ) -> Result<Command, String> {
        let mut dump = self.database.program("pg_waldump")?;
        self.sandbox()?.wrap_command(dump.arg("--rmgr=Transaction").args(segments))
    }

    /// Starts a server and calls `wait` until the server is ready. Returns `None` if it exits before that.
    fn try_to_start(
        &self,
        settings: &[String],
        wait: &mut dyn FnMut() -> Result<(), JobError>,
        run: &JobRun<'_>,
    ) -> Result<Option<ScratchServer<'_>>, JobError> {
        let [config, hba_file, log] =
            ["postgresql.conf", "pg_hba.conf", "log"].map(|name| self.folder.join(name));
        write_as_postgres(&config, &self.resource_limit_settings(run)?)?;
        let pid_file = self.data.join("postmaster.pid");
        leftovers::remove(&pid_file)?;

        let mut postgres = self.database.program("postgres")?;
        let paths = [
            ("data_directory", self.data.as_path()),
            ("config_file", &config),
            ("hba_file", &hba_file),
            ("ident_file", Path::new("/dev/null")),
            ("unix_socket_directories", Path::new(SOCKET_FOLDER)),
        ];
        postgres
            .arg("-D")
            .arg(&self.data)
            .args(paths.map(|(name, path)| format!("--{name}={}", path.display())));
        let settings = SETTINGS.iter().copied().chain(settings.iter().map(String::as_str));
        postgres
            .args(settings.map(|setting| format!("--{setting}")))
            .env(WalRequests::WAL_FILE_VARIABLE, self.archived_file());

        let mut command = self.tablespaces.add_to_sandbox(self.sandbox()?).wrap_command(&postgres)?;
        let output = File::create(&log).map_err(with_path(&log))?;
        command.stdout(output.try_clone().map_err(with_path(&log))?).stderr(output);
        let mut server =
            ScratchServer { scratch: self, process: program::start(run.tag_with_run_marker(&mut command))? };

        while !read_file(&pid_file)
            .is_ok_and(|text| palisade_postgres::RunningServer::is_ready_in_pid_file(&text))
        {
            if server.has_ended() {
                return Ok(None);
            }
            wait()?;
        }
        Ok(Some(server))
    }

    /// Returns configuration lines that allow as many prepared transactions and locks as the live server did.
    /// The WAL cannot be replayed with fewer.
    pub(in crate::backup) fn resource_limit_settings(&self, run: &JobRun<'_>) -> Result<String, JobError> {
        let control = run.query(self.database.program("pg_controldata")?.arg(&self.data))?;
        let names = [
            ("max_prepared_xacts", "max_prepared_transactions"),
            ("max_locks_per_xact", "max_locks_per_transaction"),
        ];
        let line = |(control_name, setting): (&str, &str)| {
            let value = control
                .lines()
                .find_map(|line| line.strip_prefix(control_name)?.strip_prefix(" setting:"))?;
            Some(format!("{setting} = {}\n", value.trim().parse::<u32>().ok()?))
        };
        Ok(names.into_iter().filter_map(line).collect::<String>() + "max_replication_slots = 100\n")
    }

    fn log_tail(&self) -> String {
        let mut tail = Vec::new();
        if let Ok(mut log) = File::open(self.folder.join("log")) {
            let length = log.metadata().map_or(0, |file| file.len());
            drop(log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES))));
            drop(log.take(LOG_TAIL_BYTES).read_to_end(&mut tail));
        }
        String::from_utf8_lossy(&tail).into_owned()
    }

    fn failure_reason(&self) -> String {
        let log = self.log_tail();
        let fatal = log
            .lines()
            .find_map(|line| Some(line.split_once("FATAL:").or_else(|| line.split_once("PANIC:"))?.1));
        crate::truncate_line(fatal.or_else(|| log.lines().last()).unwrap_or("no message"), 400)
    }

    fn start_error(&self) -> JobError {
        format!("PostgreSQL does not start with the restored data: {}", self.failure_reason()).into()
    }
}

/// Parses a log message such as `recovery stopping before commit of transaction 734, time 2026-12-24
/// 15:30:01.5+00`.
fn first_skipped_commit_time(log_tail: &str) -> Option<SystemTime> {
    let (_, rest) = log_tail.rsplit_once("recovery stopping before ")?;
    time::parse(rest.lines().next()?.split_once(", time ")?.1)
}

/// Finds the time of the last commit in the log of a server that has replayed all WAL.
fn last_commit_ms(log_tail: &str) -> Option<u64> {
    let (_, rest) = log_tail.rsplit_once("last completed transaction was at log time ")?;
    checked_unix_ms(time::parse(rest.lines().next()?)?)
}

impl ScratchServer<'_> {
    pub(in crate::backup) fn query(&self, query: &str, run: &JobRun<'_>) -> Result<String, JobError> {
        let psql = self.scratch.database.psql(Path::new(SOCKET_FOLDER), PORT, query)?;
        Ok(run.query(&mut self.scratch.sandbox()?.wrap_command(&psql)?)?.trim().to_owned())
    }

    /// Shuts the server down cleanly, so that all of its data is on disk.
    fn stop(mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        // SIGINT requests a "fast shutdown".
        self.process.signal(Signal::SIGINT);
        while !self.has_ended() {
            run.pause(POLL_INTERVAL)?;
        }

        let control = run.query(self.scratch.database.program("pg_controldata")?.arg(&self.scratch.data))?;
        let is_shut_down =
            ControlData::parse(&control).is_some_and(|control| control.state == ControlState::StoppedPrimary);
        if !is_shut_down {
            let reason = self.scratch.failure_reason();
            return Err(format!("PostgreSQL failed with the restored data: {reason}").into());
        }
        Ok(())
    }

    fn has_ended(&mut self) -> bool {
        !self.process.is_running()
    }
}

impl Drop for ScratchServer<'_> {
    fn drop(&mut self) {
        if !self.has_ended() {
            // SIGQUIT requests an "immediate shutdown". The sandbox exits with its last process.
            self.process.signal(Signal::SIGQUIT);
            if !wait::until_true(QUIT_TIMEOUT, POLL_INTERVAL, || self.has_ended()) {
                self.process.signal(Signal::SIGKILL);
                wait::until_true(Duration::MAX, POLL_INTERVAL, || self.has_ended());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_commit_is_read_from_the_newest_message_in_any_time_zone() {
        let log_with_commit =
            |time| format!("LOG:  last completed transaction was at log time {time}\nFATAL:  ended\n");
        for (log_tail, expected) in [
            (log_with_commit("1970-01-01 00:00:07.123956+00"), Some(7_123)),
            (log_with_commit("1970-01-01 05:30:07+05:30"), Some(7_000)),
            (
                log_with_commit("1970-01-01 00:00:07+00") + &log_with_commit("1969-12-31 16:00:09.5-08"),
                Some(9_500),
            ),
            (log_with_commit("(timestamp out of range)"), None),
            ("LOG:  redo done at 0/3000100\n".to_owned(), None),
        ] {
            assert_eq!(last_commit_ms(&log_tail), expected, "{log_tail}");
        }
    }
}
