//! `drbdadm primary`, in a thread of its own: without a connection, DRBD asks the handler first, which waits for the next orders.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::Duration;

use super::resource::DrbdResource;

/// A host that loses its power does not close its connection, so DRBD takes it for the primary for up to 10 s. An attempt makes DRBD notice
/// the loss, and still fails (`drbd_set_role` in Linux).
const ATTEMPTS: u8 = 4;

/// A promotion that is under way.
pub(super) struct DrbdPromotion {
    resource: DrbdResource,
    words: &'static [&'static str],
    attempts_left: u8,
    done: Receiver<Result<(), String>>,
}

impl DrbdPromotion {
    /// `force`: also if DRBD knows that the disk lacks writes.
    pub(super) fn begin(resource: &DrbdResource, force: bool) -> Self {
        let words: &[&str] = if force { &["primary", "--force"] } else { &["primary"] };
        Self::attempt(resource.clone(), words, ATTEMPTS)
    }

    fn attempt(resource: DrbdResource, words: &'static [&'static str], attempts: u8) -> Self {
        let sees_primary =
            resource.state().is_ok_and(|state| state.is_some_and(|state| state.peer_is_primary));
        let (sender, done) = channel();
        let in_thread = resource.clone();
        std::thread::spawn(move || drop(sender.send(in_thread.run_drbdadm(words).map(drop))));
        Self { resource, words, attempts_left: if sees_primary { attempts - 1 } else { 0 }, done }
    }

    /// `None`: it has not ended yet.
    pub(super) fn result(&mut self) -> Option<Result<(), String>> {
        match self.done.try_recv() {
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err("the promotion has crashed".to_owned())),
            Ok(Err(_)) if self.attempts_left > 0 => {
                *self = Self::attempt(self.resource.clone(), self.words, self.attempts_left);
                None
            }
            Ok(result) => Some(result),
        }
    }

    /// Makes no further attempt. Returns whether the running one has ended within this time.
    pub(super) fn stop_and_wait(&mut self, limit: Duration) -> bool {
        self.attempts_left = 0;
        self.done.recv_timeout(limit) != Err(RecvTimeoutError::Timeout)
    }
}
