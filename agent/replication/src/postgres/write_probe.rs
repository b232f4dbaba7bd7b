//! Checks whether clients can write to the primary, by repeatedly opening a new connection and committing a
//! write.
//!
//! The server counts as hung only if that fails and its WAL does not advance either. If only Palisade's login
//! fails, the write is made through a *spare* session that is left from an earlier attempt.

use std::mem::discriminant;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant, SystemTime};

use palisade_os::file;

use super::client::{self, PostgresClientError};
use super::lineage::is_wal_segment;
use super::server::LocalServer;
use super::session::LocalSession;
use crate::files::free_bytes;

/// The pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A working server completes a write within this time.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Logins that are refused for this long raise an alarm.
const REFUSAL_ALARM_DELAY: Duration = Duration::from_secs(3);
/// A disk with less free space counts as full, because PostgreSQL shuts down as soon as it cannot create the
/// next 16 MiB WAL segment.
pub(super) const MIN_FREE_BYTES: u64 = 32 << 20;

/// The outcome of one attempt to write.
struct Attempt {
    spare: Option<LocalSession>,
    result: Result<(), PostgresClientError>,
    /// A description of the disk that is full, if any. The server may then be about to crash, even though it
    /// still commits.
    full_disk: Option<String>,
    /// After a failure, the time of the last write to the WAL, which can be read without a login.
    wal_modified_at: Option<SystemTime>,
}

/// What the probe knows about the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WriteHealth {
    Healthy,
    /// The server has not written for a moment. It will either recover or become `Hung`.
    Stalled,
    /// The server rejects Palisade's new connections, with this error.
    RefusesConnections(String),
    /// The server has been recovering from a crash, or stopping, for this long.
    NotReady(Duration),
    /// The server works, but the described disk has been full for longer than the hang timeout.
    DiskFull(String),
    /// No client can write, for the given reason.
    Hung(String),
}

pub(super) struct WriteProbe {
    server: LocalServer,
    running_attempt: Option<Receiver<Attempt>>,
    /// When a disk was first found full, and its description.
    full_disk: Option<(Instant, String)>,
    spare: Option<LocalSession>,
    /// When the last attempt ended.
    last_attempt_at: Instant,
    /// When the server last showed any sign of life.
    last_alive_at: Instant,
    /// The last failure, and when the attempts began to fail in this way.
    failure: Option<(Instant, PostgresClientError)>,
}

impl WriteProbe {
    pub(super) fn new(server: LocalServer) -> Self {
        let now = Instant::now();
        Self {
            server,
            running_attempt: None,
            full_disk: None,
            spare: None,
            last_attempt_at: now,
            last_alive_at: now,
            failure: None,
        }
    }

    /// Hands over the spare session, for use while the server accepts no new connections.
    pub(super) fn take_spare_session(&mut self) -> Option<LocalSession> {
        self.spare.take()
    }

    /// Starts the next write when it is due, and returns the server's health.
    ///
    /// `has_wal_advanced` means that the server has flushed more WAL since the last call. The server counts
    /// as hung if no client could write for `hang_timeout`.
    pub(super) fn poll(&mut self, has_wal_advanced: bool, hang_timeout: Duration) -> WriteHealth {
        let now = Instant::now();
        match self.running_attempt.as_ref().map(Receiver::try_recv) {
            None if now > self.last_attempt_at + WRITE_INTERVAL => {
                let (sender, receiver) = channel();
                let server = self.server.clone();
                let spare = self.spare.take();
                std::thread::spawn(move || drop(sender.send(run_attempt(&server, spare, hang_timeout))));
                self.running_attempt = Some(receiver);
            }
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(Err(TryRecvError::Disconnected)) => {
                self.running_attempt = None;
                self.last_attempt_at = now;
            }
            Some(Ok(attempt)) => self.record_attempt(attempt, now),
        }
        if has_wal_advanced {
            self.last_alive_at = now;
        }
        self.health(hang_timeout, now)
    }

    fn record_attempt(&mut self, attempt: Attempt, now: Instant) {
        let Attempt { spare, result, full_disk, wal_modified_at } = attempt;
        self.running_attempt = None;
        self.spare = spare;
        self.last_attempt_at = now;

        if let Some(written_at) = wal_modified_at.and_then(|time| now.checked_sub(time.elapsed().ok()?)) {
            self.last_alive_at = self.last_alive_at.max(written_at);
        }
        if !matches!(result, Err(PostgresClientError::Broken(_))) {
            self.last_alive_at = now;
        }

        let full_since = self.full_disk.as_ref().map_or(now, |(since, _)| *since);
        self.full_disk = full_disk.map(|disk| (full_since, disk));

        self.failure = match (self.failure.take(), result) {
            (_, Ok(())) => None,
            (Some((since, previous)), Err(error)) if discriminant(&previous) == discriminant(&error) => {
                Some((since, error))
            }
            (_, Err(error)) => Some((now, error)),
        };
    }

    fn health(&self, hang_timeout: Duration, now: Instant) -> WriteHealth {
        if now > self.last_alive_at + hang_timeout {
            let error =
                self.failure.clone().map_or_else(|| "no answer".to_owned(), |(_, failure)| failure.into());
            return WriteHealth::Hung(format!(
                "PostgreSQL has not accepted writes for {} s: {error}",
                hang_timeout.as_secs()
            ));
        }
        if let Some((_, disk)) = self.full_disk.as_ref().filter(|(since, _)| now > *since + hang_timeout) {
            return WriteHealth::DiskFull(disk.clone());
        }
        match &self.failure {
            Some((since, PostgresClientError::Broken(error))) if now > *since + hang_timeout => {
                WriteHealth::RefusesConnections(error.clone())
            }
            Some((
                since,
                PostgresClientError::Refused(error) | PostgresClientError::TooManyConnections(error),
            )) if now > *since + REFUSAL_ALARM_DELAY => WriteHealth::RefusesConnections(error.clone()),
            Some((since, PostgresClientError::NotReady(_))) => WriteHealth::NotReady(now - *since),
            Some((
                _,
                PostgresClientError::Refused(_)
                | PostgresClientError::TooManyConnections(_)
                | PostgresClientError::Broken(_),
            ))
            | None => {
                if now > self.last_alive_at + STALL_TIMEOUT {
                    WriteHealth::Stalled
                } else {
                    WriteHealth::Healthy
                }
            }
        }
    }
}

fn run_attempt(server: &LocalServer, mut spare: Option<LocalSession>, hang_timeout: Duration) -> Attempt {
    let result = write(server, &mut spare, hang_timeout);
    let wal_modified_at = if result.is_err() { last_wal_write(server) } else { None };
    Attempt { spare, result, full_disk: check_free_space(server).err(), wal_modified_at }
}

/// Logs in and commits a write. The new session becomes the spare. If the login is refused, the previous
/// spare is used for the write.
fn write(
    server: &LocalServer,
    spare: &mut Option<LocalSession>,
    hang_timeout: Duration,
) -> Result<(), PostgresClientError> {
    let login_result = match LocalSession::log_in(server, "palisade") {
        Ok(session) => {
            *spare = Some(session);
            Ok(())
        }
        Err(refusal @ (PostgresClientError::Refused(_) | PostgresClientError::TooManyConnections(_))) => {
            Err(refusal)
        }
        // The server is alive, but the login is blocked, for example by a lock or by a directory server.
        Err(PostgresClientError::Broken(error))
            if server.running_server().is_some_and(|running| client::accepts_connections(&running)) =>
        {
            Err(PostgresClientError::Refused(error))
        }
        Err(failure @ (PostgresClientError::NotReady(_) | PostgresClientError::Broken(_))) => {
            return Err(failure);
        }
    };

    // The timeout is longer than `hang_timeout`, so that a hung write is still pending when the server is
    // declared hung.
    let written = spare.as_mut().map_or(Ok(()), |session| session.test_write_within(hang_timeout * 3));
    if written.is_err() {
        *spare = None;
    }
    written.and(login_result)
}

fn last_wal_write(server: &LocalServer) -> Option<SystemTime> {
    // Unreadable files are skipped, since they give no sign of life.
    let files = file::entries(&server.data_folder.join("pg_wal")).flatten();
    let segments = files.filter(|file| file.file_name().to_str().is_some_and(is_wal_segment));
    segments.filter_map(|file| file.metadata().ok()?.modified().ok()).max()
}

/// Returns the alarm about a server that rejects Palisade's login.
pub(super) fn describe_refusal(error: &str) -> String {
    format!(
        "PostgreSQL is still running, but Palisade cannot log in to it: {error}. Keep a connection free for superusers, and keep the line \
         `local all postgres peer` in pg_hba.conf"
    )
}

/// Fails if the disk that holds the data or the WAL is full.
pub(super) fn check_free_space(server: &LocalServer) -> Result<(), String> {
    for folder in [server.data_folder.clone(), server.data_folder.join("pg_wal")] {
        if free_bytes(&folder)? < MIN_FREE_BYTES {
            return Err(format!("the disk of {} is full", folder.display()));
        }
    }
    Ok(())
}
