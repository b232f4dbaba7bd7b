//! The heartbeats of this host, and the state that it saves before it sends them.

mod speak;

use palisade_proto::{Duration, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::Saved;

/// A changed heartbeat goes at once, but not more often than this.
pub(crate) const MIN_GAP: Duration = Duration::ms(10);

/// One heartbeat in so many tells what need not be told at once: when hosts were fenced, and the sender's MAC addresses.
pub(crate) const NOW_AND_THEN: Seq = 8;

/// When this host spoke and speaks next, and what it has saved.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Speech {
    saved: Saved,
    last_sent: Option<Time>,
    next_send: Time,
    /// Whether it speaks right after the lowest host of its view; not in recordings of the first release, which did not.
    #[serde(default)]
    in_step: bool,
}

impl Speech {
    pub(crate) fn new(saved: Saved, first_send: Time) -> Self {
        Self { saved, last_sent: None, next_send: first_send, in_step: true }
    }

    pub(crate) fn saved(&self) -> &Saved {
        &self.saved
    }

    pub(crate) fn last_sent(&self) -> Option<Time> {
        self.last_sent
    }

    pub(crate) fn next_send(&self) -> Time {
        self.next_send
    }
}
