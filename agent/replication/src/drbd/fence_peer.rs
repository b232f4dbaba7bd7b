//! DRBD's `fence-peer` handler, and the server that answers it.
//!
//! When DRBD loses its peer, it freezes all I/O and runs the handler, whose exit status says whether DRBD may
//! continue alone. The handler is a separate process. It connects to the *keeper* (the process that manages
//! the resource) and waits for one byte, which becomes its exit status. The keeper holds back its answer
//! until the cluster has agreed to continue without the peer's replica.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use palisade_os::sync::{self, lock};

use crate::{agent_link, pause};

/// This folder is emptied at each boot, and only root can open it.
pub(super) const SOCKET_FOLDER: &str = "/run/palisade";
/// How long the handler keeps trying to reach the keeper. If it gives up, the keeper later resumes I/O
/// itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay between two attempts to reach the keeper.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Tells DRBD that the peer has been fenced, so that it may continue alone (see "stonith" in `drbd.conf`).
pub(super) const EXIT_PROCEED: u8 = 7;
/// Tells DRBD to keep I/O frozen. The other exit statuses either let it continue or have special meanings.
pub(super) const EXIT_REFUSED: u8 = 1;

/// Runs the handler: waits for the keeper's answer, and returns the exit status for DRBD.
pub(super) fn wait_for_answer(resource: &str) -> u8 {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while Instant::now() < deadline {
        let mut answer = [0];
        let result =
            UnixStream::connect(socket_path(resource)).and_then(|mut stream| stream.read_exact(&mut answer));
        match (result, answer) {
            (Ok(()), [EXIT_PROCEED]) => return EXIT_PROCEED,
            (Ok(()), _) => return EXIT_REFUSED,
            // The keeper may be restarting.
            (Err(_), _) => pause(RETRY_DELAY),
        }
    }
    EXIT_REFUSED
}

fn socket_path(resource: &str) -> PathBuf {
    PathBuf::from(SOCKET_FOLDER).join(format!("fence-peer-{resource}.sock"))
}

/// The keeper's answer to the handlers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FencePeerAnswer {
    /// The cluster has not yet agreed to continue without the peer.
    #[default]
    Wait,
    /// DRBD may continue without the peer.
    Proceed,
    /// This host is not the primary, and must not become it.
    Refuse,
}

#[derive(Debug, Default)]
struct HandlerState {
    answer: FencePeerAnswer,
    /// When the peer was last seen connected. A handler that arrived earlier is obsolete.
    peer_connected_at: Option<Instant>,
    waiting_count: usize,
    is_closed: bool,
}

/// The keeper's side of the handlers of one resource. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct FencePeerHandlers(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    state: Mutex<HandlerState>,
    changed: Condvar,
}

impl FencePeerHandlers {
    fn state(&self) -> MutexGuard<'_, HandlerState> {
        lock(&self.0.state)
    }

    /// Whether a handler waits for an answer.
    pub(super) fn is_waiting(&self) -> bool {
        self.state().waiting_count > 0
    }

    /// Sets the answer for the handlers that are waiting, and for all later ones.
    pub(super) fn answer(&self, answer: FencePeerAnswer) {
        self.state().answer = answer;
        self.0.changed.notify_all();
    }

    /// Records that the peer was connected at this time. Handlers that arrived earlier are released, because
    /// DRBD ignores their result.
    pub(super) fn record_connected(&self, at: Instant) {
        self.state().peer_connected_at = Some(at);
        self.0.changed.notify_all();
    }

    /// Refuses the handlers that are still waiting, and stops accepting new ones.
    pub(super) fn close(&self, resource: &str) {
        self.state().is_closed = true;
        self.answer(FencePeerAnswer::Refuse);
        agent_link::unbind(&socket_path(resource));
    }

    /// Answers the handlers of this resource until [`FencePeerHandlers::close`].
    pub(super) fn listen(&self, resource: &str) -> Result<(), String> {
        let listener = agent_link::bind(&socket_path(resource))?;
        let handlers = self.clone();
        std::thread::spawn(move || {
            // DRBD starts one handler each time it loses the peer.
            for mut stream in listener.incoming().flatten().take_while(|_| !handlers.state().is_closed) {
                let handlers = handlers.clone();
                std::thread::spawn(move || {
                    let status = handlers.wait();
                    // A handler that was killed needs no answer.
                    drop(stream.write_all(&[status]));
                });
            }
        });
        Ok(())
    }

    /// Blocks until there is an answer for a handler that has just arrived, and returns its exit status.
    fn wait(&self) -> u8 {
        let arrived_at = Instant::now();
        let mut state = self.state();
        state.waiting_count += 1;
        let status = loop {
            if state.peer_connected_at.is_some_and(|connected_at| arrived_at < connected_at) {
                break EXIT_REFUSED;
            }
            match state.answer {
                FencePeerAnswer::Wait => {
                    state = sync::wait(&self.0.changed, state);
                }
                FencePeerAnswer::Proceed => break EXIT_PROCEED,
                FencePeerAnswer::Refuse => break EXIT_REFUSED,
            }
        };
        state.waiting_count -= 1;
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handlers_wait_for_an_answer_or_for_the_peer_to_reconnect() {
        let start_handler = |handlers: &FencePeerHandlers| {
            let (sender, receiver) = std::sync::mpsc::channel();
            let thread_handlers = handlers.clone();
            std::thread::spawn(move || sender.send(thread_handlers.wait()));
            receiver
        };
        let handlers = FencePeerHandlers::default();
        let first = start_handler(&handlers);
        while !handlers.is_waiting() {
            std::thread::yield_now();
        }
        assert!(first.try_recv().is_err());
        handlers.answer(FencePeerAnswer::Proceed);
        assert_eq!(first.recv(), Ok(EXIT_PROCEED));
        handlers.answer(FencePeerAnswer::Refuse);
        assert_eq!(start_handler(&handlers).recv(), Ok(EXIT_REFUSED));

        // Handlers that are still waiting when the peer reconnects are refused.
        handlers.answer(FencePeerAnswer::Wait);
        let [old, new] = [1, 2].map(|count| {
            let receiver = start_handler(&handlers);
            while handlers.state().waiting_count < count {
                std::thread::yield_now();
            }
            receiver
        });
        handlers.record_connected(Instant::now());
        assert_eq!([old.recv(), new.recv()], [Ok(EXIT_REFUSED), Ok(EXIT_REFUSED)]);
        assert!(!handlers.is_waiting());
    }
}
