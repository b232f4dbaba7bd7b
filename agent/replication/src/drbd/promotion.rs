//! Runs `drbdadm primary` on a separate thread.
//!
//! Without a connection to the peer, DRBD calls its `fence-peer` handler before it promotes the resource. The
//! handler's answer depends on orders that the agent has yet to send, so the thread that receives those
//! orders must not block.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::Duration;

use super::resource::DrbdResource;

/// A host that loses power does not close its connection, so DRBD considers it the primary for up to 10 s. An
/// attempt to promote makes DRBD notice the loss, but still fails (see `drbd_set_role` in Linux). Attempts
/// are therefore repeated while the peer appears to be the primary.
const MAX_ATTEMPTS: u8 = 4;

/// A promotion that is under way.
pub(super) struct DrbdPromotion {
    resource: DrbdResource,
    arguments: &'static [&'static str],
    attempts_left: u8,
    outcome: Receiver<Result<(), String>>,
}

impl DrbdPromotion {
    /// Starts the promotion. With `force`, DRBD promotes the disk even if it is outdated.
    pub(super) fn begin(resource: &DrbdResource, force: bool) -> Self {
        let arguments: &[&str] = if force { &["primary", "--force"] } else { &["primary"] };
        Self::attempt(resource.clone(), arguments, MAX_ATTEMPTS)
    }

    fn attempt(resource: DrbdResource, arguments: &'static [&'static str], attempts: u8) -> Self {
        let peer_appears_primary =
            resource.state().is_ok_and(|state| state.is_some_and(|state| state.peer_is_primary));
        let (sender, outcome) = channel();
        let thread_resource = resource.clone();
        std::thread::spawn(move || drop(sender.send(thread_resource.run_drbdadm(arguments).map(drop))));
        Self {
            resource,
            arguments,
            attempts_left: if peer_appears_primary { attempts - 1 } else { 0 },
            outcome,
        }
    }

    /// Returns the result, or `None` while the promotion is still running. Retries a failed attempt if
    /// allowed.
    pub(super) fn result(&mut self) -> Option<Result<(), String>> {
        match self.outcome.try_recv() {
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err("the promotion has crashed".to_owned())),
            Ok(Err(_)) if self.attempts_left > 0 => {
                *self = Self::attempt(self.resource.clone(), self.arguments, self.attempts_left);
                None
            }
            Ok(result) => Some(result),
        }
    }

    /// Prevents further attempts. Returns whether the current one finished within `timeout`.
    pub(super) fn stop_and_wait(&mut self, timeout: Duration) -> bool {
        self.attempts_left = 0;
        self.outcome.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout)
    }
}
