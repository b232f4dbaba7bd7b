//! Whether clients can write: again and again, a new connection writes something. A server hangs only if that fails while its WAL stands still.
//! If only the keeper's login fails, an old connection writes instead.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant, SystemTime};

use palisade_os::file;

use super::client::{self, PostgresClientError};
use super::lineage::is_wal_segment;
use super::server::LocalServer;
use super::session::LocalSession;
use crate::files::free_bytes;

/// The pause between two writes.
const INTERVAL: Duration = Duration::from_secs(1);
/// A server that works has written within this time.
const STALL: Duration = Duration::from_millis(1500);
/// A refusal that lasts so long raises an alarm.
const REFUSAL_ALARM: Duration = Duration::from_secs(3);
/// PostgreSQL stops at the next 16 MiB of its log that it cannot write.
pub(super) const MIN_FREE_BYTES: u64 = 32 << 20;

/// How a write has ended.
struct Attempt {
    spare: Option<LocalSession>,
    result: Result<(), PostgresClientError>,
    /// The server may be about to crash, although it still commits.
    full_disk: Option<String>,
    /// After a failure: when the WAL was last written, which needs no login.
    wal_written: Option<SystemTime>,
}

/// What the probe knows about the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WriteHealth {
    Healthy,
    /// It has written nothing for a moment. Either it writes again, or it counts as hung.
    Stalled,
    /// It rejects new connections of the keeper, and why.
    RefusesConnections(String),
    /// It has been recovering from a crash, or stopping, for so long.
    NotReady(Duration),
    /// It works, but this disk has been full for as long as a hang may last.
    DiskFull(String),
    /// Why nobody can write.
    Hung(String),
}

pub(super) struct WriteProbe {
    server: LocalServer,
    under_way: Option<Receiver<Attempt>>,
    /// With the time when it was first found full.
    full_disk: Option<(Instant, String)>,
    spare: Option<LocalSession>,
    /// When the last attempt ended.
    last: Instant,
    last_answer: Instant,
    /// The last failure, and since when the attempts have failed in this way.
    failure: Option<(Instant, PostgresClientError)>,
}

impl WriteProbe {
    pub(super) fn new(server: LocalServer) -> Self {
        let now = Instant::now();
        Self {
            server,
            under_way: None,
            full_disk: None,
            spare: None,
            last: now,
            last_answer: now,
            failure: None,
        }
    }

    /// A connection for the time in which the server accepts no new one.
    pub(super) fn take_spare_session(&mut self) -> Option<LocalSession> {
        self.spare.take()
    }

    /// Begins the next write when its time has come. `has_advanced`: the server has flushed more WAL since the last look. A server
    /// hangs if no client could write to it for `limit`.
    pub(super) fn poll(&mut self, has_advanced: bool, limit: Duration) -> WriteHealth {
        let now = Instant::now();
        match self.under_way.as_ref().map(Receiver::try_recv) {
            None if now > self.last + INTERVAL => {
                let (sender, ended) = channel();
                let (server, spare) = (self.server.clone(), self.spare.take());
                std::thread::spawn(move || drop(sender.send(attempt(&server, spare, limit))));
                self.under_way = Some(ended);
            }
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(Err(TryRecvError::Disconnected)) => (self.under_way, self.last) = (None, now),
            Some(Ok(Attempt { spare, result, full_disk, wal_written })) => {
                let written = wal_written.and_then(|at| now.checked_sub(at.elapsed().ok()?));
                self.last_answer = written.map_or(self.last_answer, |at| at.max(self.last_answer));
                (self.under_way, self.spare, self.last) = (None, spare, now);
                let since = self.full_disk.as_ref().map_or(now, |(since, _)| *since);
                self.full_disk = full_disk.map(|disk| (since, disk));
                if !matches!(result, Err(PostgresClientError::Broken(_))) {
                    self.last_answer = now;
                }
                let before = self.failure.take();
                self.failure = result.err().map(|failure| {
                    let same = before.filter(|(_, before)| {
                        std::mem::discriminant(before) == std::mem::discriminant(&failure)
                    });
                    (same.map_or(now, |(since, _)| since), failure)
                });
            }
        }
        if has_advanced {
            self.last_answer = now;
        }
        if now > self.last_answer + limit {
            let why =
                self.failure.clone().map_or_else(|| "no answer".to_owned(), |(_, failure)| failure.into());
            return WriteHealth::Hung(format!(
                "nobody could write to PostgreSQL for {} s: {why}",
                limit.as_secs()
            ));
        }
        if let Some((_, disk)) = self.full_disk.as_ref().filter(|(since, _)| now > *since + limit) {
            return WriteHealth::DiskFull(disk.clone());
        }
        match &self.failure {
            Some((since, PostgresClientError::Broken(why))) if now > *since + limit => {
                WriteHealth::RefusesConnections(why.clone())
            }
            Some((
                since,
                PostgresClientError::Refused(why) | PostgresClientError::TooManyConnections(why),
            )) if now > *since + REFUSAL_ALARM => WriteHealth::RefusesConnections(why.clone()),
            Some((since, PostgresClientError::NotReady(_))) => WriteHealth::NotReady(now - *since),
            Some((
                _,
                PostgresClientError::Refused(_)
                | PostgresClientError::TooManyConnections(_)
                | PostgresClientError::Broken(_),
            ))
            | None => {
                if now > self.last_answer + STALL {
                    WriteHealth::Stalled
                } else {
                    WriteHealth::Healthy
                }
            }
        }
    }
}

fn attempt(server: &LocalServer, mut spare: Option<LocalSession>, limit: Duration) -> Attempt {
    let result = write(server, &mut spare, limit);
    let wal_written = result.is_err().then(|| wal_written(server)).flatten();
    Attempt { spare, result, full_disk: check_free_space(server).err(), wal_written }
}

fn write(
    server: &LocalServer,
    spare: &mut Option<LocalSession>,
    limit: Duration,
) -> Result<(), PostgresClientError> {
    let refusal = match LocalSession::log_in(server, "palisade") {
        Ok(session) => {
            *spare = Some(session);
            Ok(())
        }
        Err(refusal @ (PostgresClientError::Refused(_) | PostgresClientError::TooManyConnections(_))) => {
            Err(refusal)
        }
        // Such as a login that waits for a lock, or for a directory server.
        Err(PostgresClientError::Broken(why))
            if server.running_server().is_some_and(|running| client::accepts_connections(&running)) =>
        {
            Err(PostgresClientError::Refused(why))
        }
        Err(failure @ (PostgresClientError::NotReady(_) | PostgresClientError::Broken(_))) => {
            return Err(failure);
        }
    };
    // A write that hangs keeps this attempt from ending before the verdict.
    let written = spare.as_mut().map_or(Ok(()), |session| session.test_write_within(limit * 3));
    spare.take_if(|_| written.is_err());
    written.and(refusal)
}

fn wal_written(server: &LocalServer) -> Option<SystemTime> {
    // A WAL that cannot be read gives no sign of life.
    let files = file::entries(&server.data_folder.join("pg_wal")).flatten();
    let segments = files.filter(|file| file.file_name().to_str().is_some_and(is_wal_segment));
    segments.filter_map(|file| file.metadata().ok()?.modified().ok()).max()
}

/// The alarm about a server that rejects the keeper.
pub(super) fn describe_refusal(why: &str) -> String {
    format!(
        "Palisade cannot log in to PostgreSQL, which goes on running ({why}). Keep a connection free for superusers, and keep the line \
         `local all postgres peer` in pg_hba.conf"
    )
}

/// An error if the disk of the data, or that of the WAL, is full.
pub(super) fn check_free_space(server: &LocalServer) -> Result<(), String> {
    for folder in [server.data_folder.clone(), server.data_folder.join("pg_wal")] {
        if free_bytes(&folder)? < MIN_FREE_BYTES {
            return Err(format!("the disk of {} is full", folder.display()));
        }
    }
    Ok(())
}
