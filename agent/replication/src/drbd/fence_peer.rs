//! DRBD has lost the other host. All writes wait until the handler `fence-peer` has ended, which asks the program that keeps the copy.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use palisade_os::sync::{self, lock};

use crate::{agent_link, pause};

/// Emptied at each boot, and only root can open it.
pub(super) const SOCKET_FOLDER: &str = "/run/palisade";
/// How long the handler waits. After that, the program that keeps the copy lets DRBD go on without the handler.
const PATIENCE: Duration = Duration::from_secs(3600);
/// Between two attempts to reach the program that keeps the copy.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// DRBD may go on without the other host ("stonith" in `drbd.conf`).
pub(super) const GO_ON: u8 = 7;
/// DRBD must not go on. Any other status would also let it go on, or mean something else.
pub(super) const REFUSED: u8 = 1;

/// Waits until DRBD may go on without the other host of this resource. Returns the exit status of the handler.
pub(super) fn wait_for_answer(resource: &str) -> u8 {
    let end = Instant::now() + PATIENCE;
    while Instant::now() < end {
        let mut answer = [0];
        let asked =
            UnixStream::connect(socket(resource)).and_then(|mut stream| stream.read_exact(&mut answer));
        match (asked, answer) {
            (Ok(()), [GO_ON]) => return GO_ON,
            (Ok(()), _) => return REFUSED,
            // The program starts again.
            (Err(_), _) => pause(RETRY_DELAY),
        }
    }
    REFUSED
}

fn socket(resource: &str) -> PathBuf {
    PathBuf::from(SOCKET_FOLDER).join(format!("fence-peer-{resource}.sock"))
}

/// What the handlers are told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FencePeerAnswer {
    /// The engine has not left the other host out yet.
    #[default]
    Wait,
    Proceed,
    /// This host is not the primary, and must not become it.
    Refuse,
}

#[derive(Debug, Default)]
struct Handlers {
    answer: FencePeerAnswer,
    /// Handlers that have come before this time are of no use any more.
    outdated: Option<Instant>,
    waiting: usize,
    is_closed: bool,
}

/// The handlers that wait now.
#[derive(Clone, Debug, Default)]
pub(super) struct FencePeerHandlers(Arc<(Mutex<Handlers>, Condvar)>);

impl FencePeerHandlers {
    fn handlers(&self) -> MutexGuard<'_, Handlers> {
        lock(&self.0.0)
    }

    /// Whether a handler waits for an answer.
    pub(super) fn is_waiting(&self) -> bool {
        self.handlers().waiting > 0
    }

    pub(super) fn answer(&self, answer: FencePeerAnswer) {
        self.handlers().answer = answer;
        self.0.1.notify_all();
    }

    /// The other host was connected at this time, so DRBD ignores the handlers that have come before.
    pub(super) fn record_connected(&self, at: Instant) {
        self.handlers().outdated = Some(at);
        self.0.1.notify_all();
    }

    /// Refuses the handlers that still wait, and takes no further ones.
    pub(super) fn close(&self, resource: &str) {
        self.handlers().is_closed = true;
        self.answer(FencePeerAnswer::Refuse);
        agent_link::unbind(&socket(resource));
    }

    /// Answers the handlers of this resource until [`FencePeerHandlers::close`].
    pub(super) fn listen(&self, resource: &str) -> Result<(), String> {
        let listener = agent_link::bind(&socket(resource))?;
        let peer = self.clone();
        std::thread::spawn(move || {
            // DRBD starts one handler each time that it loses the other host.
            for mut stream in listener.incoming().flatten().take_while(|_| !peer.handlers().is_closed) {
                let peer = peer.clone();
                std::thread::spawn(move || {
                    let status = peer.wait();
                    // A handler that was killed needs no answer.
                    drop(stream.write_all(&[status]));
                });
            }
        });
        Ok(())
    }

    fn wait(&self) -> u8 {
        let came = Instant::now();
        let mut handlers = self.handlers();
        handlers.waiting += 1;
        let status = loop {
            if handlers.outdated.is_some_and(|outdated| came < outdated) {
                break REFUSED;
            }
            match handlers.answer {
                FencePeerAnswer::Wait => {
                    handlers = sync::wait(&self.0.1, handlers);
                }
                FencePeerAnswer::Proceed => break GO_ON,
                FencePeerAnswer::Refuse => break REFUSED,
            }
        };
        handlers.waiting -= 1;
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drbd_goes_on_only_when_the_other_host_is_left_out() {
        let answered = |peer: &FencePeerHandlers| {
            let (sender, receiver) = std::sync::mpsc::channel();
            let waiting = peer.clone();
            std::thread::spawn(move || sender.send(waiting.wait()));
            receiver
        };
        let peer = FencePeerHandlers::default();
        let first = answered(&peer);
        while !peer.is_waiting() {
            std::thread::yield_now();
        }
        assert!(first.try_recv().is_err());
        peer.answer(FencePeerAnswer::Proceed);
        assert_eq!(first.recv(), Ok(GO_ON));
        peer.answer(FencePeerAnswer::Refuse);
        assert_eq!(answered(&peer).recv(), Ok(REFUSED));

        // The connection came back, and was lost again.
        peer.answer(FencePeerAnswer::Wait);
        let [old, new] = [1, 2].map(|count| {
            let receiver = answered(&peer);
            while peer.handlers().waiting < count {
                std::thread::yield_now();
            }
            receiver
        });
        peer.record_connected(Instant::now());
        assert_eq!([old.recv(), new.recv()], [Ok(REFUSED), Ok(REFUSED)]);
        assert!(!peer.is_waiting());
    }
}
