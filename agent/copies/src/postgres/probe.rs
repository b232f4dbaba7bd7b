//! Whether clients can write: again and again, a new connection writes something. A server can hang while its process exists, and while its
//! old connections still work. A server that refuses the connection has answered, so an old connection writes instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use super::server::Server;
use super::session::{Failure, Session};
use crate::files::free_bytes;

/// The pause between two writes.
const INTERVAL: Duration = Duration::from_secs(1);
/// A server that nobody could write to for so long hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// A refusal that lasts so long raises an alarm.
const REFUSAL_ALARM: Duration = Duration::from_secs(3);
/// PostgreSQL stops at the next 16 MiB of its log that it cannot write.
pub(super) const ROOM: u64 = 32 << 20;

/// The connection that is left of an attempt, and how the attempt has ended.
type Attempt = (Option<Session>, Result<(), Failure>);

/// What the probe knows about the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Works,
    /// It rejects new connections of the keeper, and why.
    Refuses(String),
    /// It has been recovering from a crash, or stopping, for so long.
    NotReady(Duration),
    /// Why nobody can write.
    Hangs(String),
}

pub(super) struct Probe {
    server: Server,
    under_way: Option<Receiver<Attempt>>,
    /// The attempt under way is logged in, and waits for its commit.
    is_writing: Arc<AtomicBool>,
    spare: Option<Session>,
    /// When the last attempt ended.
    last: Instant,
    last_answer: Instant,
    /// The last failure, and since when the attempts have failed in this way.
    failure: Option<(Instant, Failure)>,
}

impl Probe {
    pub(super) fn new(server: Server) -> Self {
        let now = Instant::now();
        Self {
            server,
            under_way: None,
            is_writing: Arc::default(),
            spare: None,
            last: now,
            last_answer: now,
            failure: None,
        }
    }

    /// A connection for the time in which the server accepts no new one.
    pub(super) fn take_spare(&mut self) -> Option<Session> {
        self.spare.take()
    }

    /// Begins the next write when its time has come. `has_advanced`: the server has flushed more WAL since the last look.
    pub(super) fn look(&mut self, has_advanced: bool) -> Health {
        let now = Instant::now();
        match self.under_way.as_ref().map(Receiver::try_recv) {
            None if now > self.last + INTERVAL => {
                let (sender, ended) = channel();
                let (server, spare, is_writing) =
                    (self.server.clone(), self.spare.take(), self.is_writing.clone());
                std::thread::spawn(move || drop(sender.send(attempt(&server, spare, &is_writing))));
                self.under_way = Some(ended);
            }
            // A disk that is only slow.
            Some(Err(TryRecvError::Empty)) if has_advanced && self.is_writing.load(Ordering::Relaxed) => {
                self.last_answer = now
            }
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(ended) => {
                let (spare, result) =
                    ended.unwrap_or_else(|error| (None, Err(Failure::Broken(error.to_string()))));
                (self.under_way, self.spare, self.last) = (None, spare, now);
                if !matches!(result, Err(Failure::Broken(_))) {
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
        if now > self.last_answer + HANG_TIMEOUT {
            let why =
                self.failure.clone().map_or_else(|| "no answer".to_owned(), |(_, failure)| failure.into());
            return Health::Hangs(format!(
                "nobody could write to PostgreSQL for {} s: {why}",
                HANG_TIMEOUT.as_secs()
            ));
        }
        match &self.failure {
            Some((since, Failure::Refused(why))) if now > *since + REFUSAL_ALARM => {
                Health::Refuses(why.clone())
            }
            Some((since, Failure::NotReady(_))) => Health::NotReady(now - *since),
            Some((_, Failure::Refused(_) | Failure::Broken(_))) | None => Health::Works,
        }
    }
}

fn attempt(server: &Server, mut spare: Option<Session>, is_writing: &AtomicBool) -> Attempt {
    if let Err(why) = has_room(server) {
        return (spare, Err(Failure::Broken(why)));
    }
    let refusal = match Session::log_in(server, "palisade") {
        Ok(session) => {
            spare = Some(session);
            Ok(())
        }
        Err(refusal @ Failure::Refused(_)) => Err(refusal),
        Err(failure @ (Failure::NotReady(_) | Failure::Broken(_))) => return (spare, Err(failure)),
    };
    is_writing.store(true, Ordering::Relaxed);
    let written = spare.as_mut().map_or(Ok(()), Session::write);
    is_writing.store(false, Ordering::Relaxed);
    (spare.filter(|_| written.is_ok()), written.and(refusal))
}

/// The alarm about a server that rejects the keeper.
pub(super) fn refusal_in_words(why: &str) -> String {
    format!(
        "Palisade cannot log in to PostgreSQL, which goes on running ({why}). Keep a connection free for superusers, and keep the line \
         `local all postgres peer` in pg_hba.conf"
    )
}

/// An error if the disk of the data, or that of the WAL, is full.
pub(super) fn has_room(server: &Server) -> Result<(), String> {
    for folder in [server.data.clone(), server.data.join("pg_wal")] {
        if free_bytes(&folder)? < ROOM {
            return Err(format!("the disk of {} is full", folder.display()));
        }
    }
    Ok(())
}
