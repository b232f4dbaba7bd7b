//! Whether clients can write: again and again, a new connection writes something. A server can hang while its process exists, and while its
//! old connections still work.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use super::server::Server;
use super::session::Session;
use crate::files::free_bytes;

/// The pause between two writes.
const EVERY: Duration = Duration::from_secs(1);
/// A server that nobody could write to for so long hangs.
const HANGS: Duration = Duration::from_secs(10);
/// PostgreSQL stops at the next 16 MiB of its log that it cannot write.
pub(super) const ROOM: u64 = 32 << 20;

pub(super) struct Probe {
    server: Server,
    under_way: Option<Receiver<Result<(), String>>>,
    /// When the last one ended.
    last: Instant,
    last_success: Instant,
    why: String,
}

impl Probe {
    pub(super) fn new(server: Server) -> Self {
        let now = Instant::now();
        Self { server, under_way: None, last: now, last_success: now, why: "no answer".to_owned() }
    }

    /// Begins the next write when its time has come. An error says why the server counts as hanging.
    pub(super) fn look(&mut self) -> Result<(), String> {
        let now = Instant::now();
        match self.under_way.as_ref().map(Receiver::try_recv) {
            None if now > self.last + EVERY => {
                let (sender, ended) = channel();
                let server = self.server.clone();
                std::thread::spawn(move || drop(sender.send(write(&server))));
                self.under_way = Some(ended);
            }
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(ended) => {
                self.under_way = None;
                self.last = now;
                match ended.map_err(|error| error.to_string()).flatten() {
                    Ok(()) => self.last_success = now,
                    Err(why) => self.why = why,
                }
            }
        }
        if now < self.last_success + HANGS {
            return Ok(());
        }
        Err(format!("nobody could write to PostgreSQL for {} s: {}", HANGS.as_secs(), self.why))
    }
}

fn write(server: &Server) -> Result<(), String> {
    has_room(server)?;
    Session::open(server, "palisade")?.write()
}

/// An error if the disk of the data is full.
pub(super) fn has_room(server: &Server) -> Result<(), String> {
    if free_bytes(&server.data)? < ROOM {
        return Err(format!("the disk of {} is full", server.data.display()));
    }
    Ok(())
}
