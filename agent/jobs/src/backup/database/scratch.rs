//! A PostgreSQL server on restored data, beside the live one. It has no port, follows nobody, runs no background work, and archives nothing: a
//! restored server that archives spoils the archive of the live one.

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Database, SOCKETS, give, write_as_postgres};
use crate::job::Stopped;
use crate::leftovers::{self, Leftover};
use crate::run::Run;
use crate::{at, program};

/// How often the server is looked at while it starts or stops.
const LOOK: Duration = Duration::from_millis(20);
/// Only a part of the name of its socket.
const PORT: &str = "5432";
/// As arguments, they win over what `ALTER SYSTEM` has written into the data.
const SETTINGS: [&str; 16] = [
    "listen_addresses=",
    "port=5432",
    "ssl=off",
    // No command: the log is marked for the archive, and is sent only if this data becomes the live data.
    "archive_mode=on",
    "archive_command=",
    "archive_library=",
    "wal_keep_size=1GB",
    // So it answers only when it has read all of its log, and needs none of the limits of the live server.
    "hot_standby=off",
    "primary_conninfo=",
    "synchronous_standby_names=",
    // A subscription would take its rows away from the live server.
    "max_logical_replication_workers=0",
    "shared_preload_libraries=",
    "autovacuum=off",
    "logging_collector=off",
    "log_destination=stderr",
    "lc_messages=C",
];

/// The running server. It is killed when this is dropped.
pub(in crate::backup) struct Scratch<'a> {
    database: &'a Database,
    server: Child,
    /// Its socket, its configuration and its log. The path of a socket must be short.
    folder: PathBuf,
}

impl<'a> Scratch<'a> {
    /// Starts a server, and waits until it has read its log and answers.
    pub(in crate::backup) fn start(
        database: &'a Database,
        data: &Path,
        run: &Run<'_>,
    ) -> Result<Self, Stopped> {
        let folder = Path::new(SOCKETS).join(format!("palisade-{}", run.files.0));
        run.will_remove(Leftover::Path(folder.clone()))?;
        leftovers::remove(&folder)?;
        fs::DirBuilder::new().mode(0o700).create(&folder).map_err(at(&folder))?;
        let log = File::create(folder.join("log")).map_err(at(&folder))?;
        give(&folder)?;
        let [config, logins] = ["postgresql.conf", "pg_hba.conf"].map(|name| folder.join(name));
        write_as_postgres(&config, &limits(database, data, run)?)?;
        write_as_postgres(&logins, "local all all trust\n")?;

        let mut command = database.program("postgres")?;
        command.arg("-D").arg(data).stdout(log.try_clone().map_err(at(&folder))?).stderr(log);
        let files = [
            ("config_file", config.as_path()),
            ("hba_file", &logins),
            ("ident_file", Path::new("/dev/null")),
            ("unix_socket_directories", &folder),
        ];
        command.args(files.map(|(name, path)| format!("--{name}={}", path.display())));
        command.args(SETTINGS.map(|setting| format!("--{setting}")));
        let mut scratch = Self {
            database,
            server: program::spawn(run.marked(&mut command), std::process::Stdio::null())?,
            folder,
        };
        // The last line of this file is the state of the server.
        let is_ready = || {
            fs::read_to_string(data.join("postmaster.pid"))
                .is_ok_and(|text| text.trim_end().ends_with("ready"))
        };
        while !is_ready() {
            if scratch.has_ended() {
                return Err(format!(
                    "PostgreSQL does not start with the restored data: {}",
                    scratch.last_words()
                )
                .into());
            }
            run.pause(LOOK)?;
        }
        Ok(scratch)
    }

    pub(in crate::backup) fn ask(&self, query: &str, run: &Run<'_>) -> Result<String, Stopped> {
        self.database.ask_at(&self.folder, PORT, query, run)
    }

    /// Lets `psql` and other clients in this program find the server.
    pub(in crate::backup) fn variables(&self) -> [(&str, &std::ffi::OsStr); 3] {
        [("PGHOST", self.folder.as_os_str()), ("PGPORT", PORT.as_ref()), ("PGUSER", "postgres".as_ref())]
    }

    /// The folder of its socket.
    pub(in crate::backup) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Stops the server so that all its data is on the disk.
    pub(in crate::backup) fn stop(mut self, run: &Run<'_>) -> Result<(), Stopped> {
        // "Fast shutdown". The loop sees whether it has worked.
        let _ = i32::try_from(self.server.id()).map(|pid| kill(Pid::from_raw(pid), Signal::SIGINT));
        while !self.has_ended() {
            run.pause(LOOK)?;
        }
        match self.server.wait().is_ok_and(|status| status.success()) {
            true => Ok(()),
            false => {
                Err(format!("PostgreSQL has failed with the restored data: {}", self.last_words()).into())
            }
        }
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.server.try_wait(), Ok(None))
    }

    fn last_words(&self) -> String {
        let log = fs::read(self.folder.join("log")).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let fatal = log
            .lines()
            .find_map(|line| Some(line.split_once("FATAL:").or_else(|| line.split_once("PANIC:"))?.1));
        fatal.or_else(|| log.lines().last()).unwrap_or("no message").trim().to_owned()
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        if !self.has_ended() {
            // "Immediate shutdown", at which the server ends its children, each of which has a session of its own.
            program::signal(&self.server, Signal::SIGQUIT);
            drop(self.server.wait());
        }
    }
}

/// The log can only be read with as many prepared transactions and locks as the live server allowed.
fn limits(database: &Database, data: &Path, run: &Run<'_>) -> Result<String, Stopped> {
    let control = run.ask(database.program("pg_controldata")?.arg(data))?;
    let names = [
        ("max_prepared_xacts", "max_prepared_transactions"),
        ("max_locks_per_xact", "max_locks_per_transaction"),
    ];
    let line = |(told, setting): (&str, &str)| {
        let value = control.lines().find_map(|line| line.strip_prefix(told)?.strip_prefix(" setting:"))?;
        Some(format!("{setting} = {}\n", value.trim().parse::<u32>().ok()?))
    };
    Ok(names.into_iter().filter_map(line).collect::<String>() + "max_replication_slots = 100\n")
}
