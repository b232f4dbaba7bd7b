//! A PostgreSQL server on restored data, beside the live one. Its log can order it to write to any path, and its settings can name any command.
//! So it runs in a sandbox, in which it can write only to its data, its tablespaces and the folder of its socket. It has no port, follows
//! nobody, runs no background work, and archives nothing: a restored server that archives spoils the archive of the live one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use palisade_os::program::RunningProgram;
use palisade_os::time::checked_unix_ms;
use palisade_os::wait;
use palisade_postgres::{ControlData, ControlState};

use super::tablespaces::StagedTablespaces;
use super::wal_requests::{WalProvider, WalRequests};
use super::{LiveDatabase, chown_to_postgres, postgres_user, read_file, write_as_postgres};
use crate::backup::restore_test::allow_traversal;
use crate::job::JobError;
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::{leftovers, program, time, with_path};

/// How often the server is looked at while it starts or stops.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A server that has not ended by then has missed the signal, because it was still starting.
const QUITS: Duration = Duration::from_secs(6);
/// The folder in the stage with everything that the server needs beside its data.
const FOLDER: &str = ".palisade-server";
/// Where a sandbox shows the folder of the socket, whose path must be short.
pub(super) const SOCKET_FOLDER: &str = "/dev/shm/postgresql";
/// Only a part of the name of its socket.
const PORT: &str = "5432";
/// So many of the last bytes of its messages are read (SAFE-12).
const MESSAGES_MAX: u64 = 1 << 16;
/// The server starts again for each tablespace that the log creates.
const STARTS_MAX: usize = 200;
/// As arguments, they win over what `ALTER SYSTEM` has written into the data.
const SETTINGS: &[&str] = &[
    "listen_addresses=",
    "port=5432",
    "ssl=off",
    "unix_socket_group=",
    "unix_socket_permissions=0777",
    "external_pid_file=",
    // No command: the log is marked for the archive, and is sent only if this data becomes the live data.
    "archive_mode=on",
    "archive_command=",
    "archive_library=",
    "archive_cleanup_command=",
    "recovery_end_command=",
    "recovery_min_apply_delay=0",
    "recovery_target_action=promote",
    "recovery_target_inclusive=on",
    "wal_keep_size=1GB",
    // So it answers only when it has read all of its log, and needs none of the limits of the live server.
    "hot_standby=off",
    "primary_conninfo=",
    "synchronous_standby_names=",
    // A subscription would take its rows away from the live server.
    "max_logical_replication_workers=0",
    "shared_preload_libraries=",
    "autovacuum=off",
    // The live server has the memory of this host.
    "shared_buffers=128MB",
    "huge_pages=off",
    "logging_collector=off",
    "log_destination=stderr",
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "lc_messages=C",
];

/// Restored data, on which a server can run.
pub(in crate::backup) struct ScratchDatabase<'a> {
    pub(super) database: &'a LiveDatabase,
    pub(super) data: PathBuf,
    /// It belongs to root, so the server can put no link there.
    folder: PathBuf,
    pub(in crate::backup) tablespaces: StagedTablespaces,
}

/// The running server. It is killed when this is dropped.
pub(in crate::backup) struct Server<'a> {
    copy: &'a ScratchDatabase<'a>,
    process: RunningProgram,
}

/// How far a server has read the log.
pub(in crate::backup) struct WalReplayResult {
    /// False: it had no target, or the log has ended before.
    pub(in crate::backup) reached_target: bool,
    /// In ms since 1970.
    pub(in crate::backup) last_commit_ms: Option<u64>,
    /// The date of the first transaction that it has left out.
    pub(in crate::backup) first_skipped_commit_time: Option<SystemTime>,
    /// Such as `16/B374D848`.
    pub(in crate::backup) position: String,
}

impl<'a> ScratchDatabase<'a> {
    /// For the `data` below a `stage`.
    pub(in crate::backup) fn new(
        database: &'a LiveDatabase,
        stage: &Path,
        data: &Path,
    ) -> Result<Self, String> {
        let folder = stage.join(FOLDER);
        leftovers::remove(&folder)?;
        for made in [&folder, &folder.join("socket"), &folder.join("archive")] {
            fs::create_dir(made).map_err(with_path(made))?;
        }
        allow_traversal(&folder)?;
        ["socket", "archive"].into_iter().try_for_each(|name| chown_to_postgres(&folder.join(name)))?;
        write_as_postgres(&folder.join("pg_hba.conf"), "local all all trust\n")?;
        Ok(Self { database, data: data.to_owned(), tablespaces: StagedTablespaces::new(&folder), folder })
    }

    /// Starts a server on data that needs no archive, and waits until it answers.
    pub(in crate::backup) fn start(&self, run: &JobRun<'_>) -> Result<Server<'_>, JobError> {
        self.try_to_start(&[], &mut || run.pause(POLL_INTERVAL), run)?.ok_or_else(|| self.does_not_start())
    }

    /// Reads the log of a timeline up to a `target`, which is a setting, or else to its end. Leaves a stopped cluster.
    pub(in crate::backup) fn replay(
        &mut self,
        timeline: &str,
        mut target: Option<&str>,
        give: &mut WalProvider<'_>,
        run: &JobRun<'_>,
    ) -> Result<WalReplayResult, JobError> {
        const QUERY: &str = "select floor(extract(epoch from pg_last_xact_replay_timestamp()) * 1000)::bigint, pg_last_wal_replay_lsn()";
        // A server knows only the commits that it has replayed itself.
        let mut earlier_commit_ms = None;
        for _ in 0..STARTS_MAX {
            let mut requests = WalRequests::open(&self.folder.join("socket"), &self.archived_file())?;
            let mut settings =
                vec![WalRequests::restore_command_setting(), format!("recovery_target_timeline={timeline}")];
            settings.extend(target.map(str::to_owned));
            if let Some(server) =
                self.try_to_start(&settings, &mut || requests.answer_next(POLL_INTERVAL, give, run), run)?
            {
                let answer = server.query(QUERY, run)?;
                server.stop(run)?;
                let (ms, position) = answer.split_once('|').unwrap_or_default();
                return Ok(WalReplayResult {
                    reached_target: target.is_some(),
                    last_commit_ms: ms.parse().ok().or(earlier_commit_ms),
                    first_skipped_commit_time: stopped_before(&self.messages()),
                    position: position.to_owned(),
                });
            }
            // The words only say what to try next. The next server goes on from the last checkpoint that this one has read.
            let messages = self.messages();
            earlier_commit_ms = last_commit_ms(&messages).or(earlier_commit_ms);
            if messages.contains("recovery ended before configured recovery target")
                && target.take().is_some()
            {
                continue;
            }
            if !self.tablespaces.expose_missing_location(&messages)? {
                return Err(self.does_not_start());
            }
        }
        Err(format!("the WAL creates more than {STARTS_MAX} tablespaces. Restore a later backup").into())
    }

    /// A sandbox in which a program can write to this folder, and reach the server.
    pub(in crate::backup) fn client_sandbox(&self, own: &Path) -> Sandbox {
        Sandbox::new(own).with_bind_mount(&self.folder.join("socket"), Path::new(SOCKET_FOLDER))
    }

    /// By these, `psql` and other clients in such a sandbox find the server.
    pub(in crate::backup) fn client_environment() -> [(&'static str, &'static OsStr); 3] {
        [("PGHOST", SOCKET_FOLDER), ("PGPORT", PORT), ("PGUSER", "postgres")]
            .map(|(name, value)| (name, value.as_ref()))
    }

    fn sandbox(&self) -> Result<Sandbox, String> {
        let user = postgres_user()?;
        Ok(self.client_sandbox(&self.data).for_user(user.uid.as_raw(), user.gid.as_raw()))
    }

    /// The server can read this file, and can change neither it nor its folder.
    fn archived_file(&self) -> PathBuf {
        self.folder.join("archive/file")
    }

    /// `None`: the server has ended before it was ready.
    fn try_to_start(
        &self,
        settings: &[String],
        wait: &mut dyn FnMut() -> Result<(), JobError>,
        run: &JobRun<'_>,
    ) -> Result<Option<Server<'_>>, JobError> {
        let [config, logins, log] =
            ["postgresql.conf", "pg_hba.conf", "log"].map(|name| self.folder.join(name));
        write_as_postgres(&config, &self.resource_limit_settings(run)?)?;
        let state = self.data.join("postmaster.pid");
        leftovers::remove(&state)?;
        let mut postgres = self.database.program("postgres")?;
        let paths = [
            ("data_directory", self.data.as_path()),
            ("config_file", &config),
            ("hba_file", &logins),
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
            Server { copy: self, process: program::start(run.tag_with_run_marker(&mut command))? };
        while !read_file(&state)
            .is_ok_and(|text| palisade_postgres::RunningServer::is_ready_in_pid_file(&text))
        {
            if server.has_ended() {
                return Ok(None);
            }
            wait()?;
        }
        Ok(Some(server))
    }

    /// The log can only be read with as many prepared transactions and locks as the live server allowed.
    pub(in crate::backup) fn resource_limit_settings(&self, run: &JobRun<'_>) -> Result<String, JobError> {
        let control = run.query(self.database.program("pg_controldata")?.arg(&self.data))?;
        let names = [
            ("max_prepared_xacts", "max_prepared_transactions"),
            ("max_locks_per_xact", "max_locks_per_transaction"),
        ];
        let line = |(told, setting): (&str, &str)| {
            let value =
                control.lines().find_map(|line| line.strip_prefix(told)?.strip_prefix(" setting:"))?;
            Some(format!("{setting} = {}\n", value.trim().parse::<u32>().ok()?))
        };
        Ok(names.into_iter().filter_map(line).collect::<String>() + "max_replication_slots = 100\n")
    }

    fn messages(&self) -> String {
        let mut end = Vec::new();
        if let Ok(mut log) = File::open(self.folder.join("log")) {
            let length = log.metadata().map_or(0, |file| file.len());
            drop(log.seek(SeekFrom::Start(length.saturating_sub(MESSAGES_MAX))));
            drop(log.take(MESSAGES_MAX).read_to_end(&mut end));
        }
        String::from_utf8_lossy(&end).into_owned()
    }

    fn last_words(&self) -> String {
        let log = self.messages();
        let fatal = log
            .lines()
            .find_map(|line| Some(line.split_once("FATAL:").or_else(|| line.split_once("PANIC:"))?.1));
        crate::truncate_line(fatal.or_else(|| log.lines().last()).unwrap_or("no message"), 400)
    }

    fn does_not_start(&self) -> JobError {
        format!("PostgreSQL does not start with the restored data: {}", self.last_words()).into()
    }
}

/// Reads `recovery stopping before commit of transaction 734, time 2026-12-24 15:30:01.5+00`.
fn stopped_before(messages: &str) -> Option<SystemTime> {
    let (_, rest) = messages.rsplit_once("recovery stopping before ")?;
    time::parse(rest.lines().next()?.split_once(", time ")?.1)
}

/// The date of the last commit, by the messages of a server that has read the log to its end.
fn last_commit_ms(messages: &str) -> Option<u64> {
    let (_, rest) = messages.rsplit_once("last completed transaction was at log time ")?;
    checked_unix_ms(time::parse(rest.lines().next()?)?)
}

impl Server<'_> {
    pub(in crate::backup) fn query(&self, query: &str, run: &JobRun<'_>) -> Result<String, JobError> {
        let psql = self.copy.database.psql(Path::new(SOCKET_FOLDER), PORT, query)?;
        Ok(run.query(&mut self.copy.sandbox()?.wrap_command(&psql)?)?.trim().to_owned())
    }

    /// Stops the server so that all its data is on the disk.
    fn stop(mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        // "Fast shutdown".
        self.process.signal(Signal::SIGINT);
        while !self.has_ended() {
            run.pause(POLL_INTERVAL)?;
        }
        let control = run.query(self.copy.database.program("pg_controldata")?.arg(&self.copy.data))?;
        match ControlData::parse(&control)
            .is_some_and(|control| control.state == ControlState::StoppedPrimary)
        {
            true => Ok(()),
            false => {
                Err(format!("PostgreSQL has failed with the restored data: {}", self.copy.last_words())
                    .into())
            }
        }
    }

    fn has_ended(&mut self) -> bool {
        !self.process.is_running()
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        if !self.has_ended() {
            // "Immediate shutdown". The sandbox ends when all its processes have ended.
            self.process.signal(Signal::SIGQUIT);
            if !wait::until_true(QUITS, POLL_INTERVAL, || self.has_ended()) {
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
        let said = |time| format!("LOG:  last completed transaction was at log time {time}\nFATAL:  ended\n");
        for (messages, expected) in [
            (said("1970-01-01 00:00:07.123956+00"), Some(7_123)),
            (said("1970-01-01 05:30:07+05:30"), Some(7_000)),
            (said("1970-01-01 00:00:07+00") + &said("1969-12-31 16:00:09.5-08"), Some(9_500)),
            (said("(timestamp out of range)"), None),
            ("LOG:  redo done at 0/3000100\n".to_owned(), None),
        ] {
            assert_eq!(last_commit_ms(&messages), expected, "{messages}");
        }
    }
}
