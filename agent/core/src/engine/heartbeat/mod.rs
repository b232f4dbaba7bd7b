//! The heartbeats of this host, and the state that it saves before it sends them.

mod sending;

use palisade_proto::{Duration, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::PersistedState;

/// A changed heartbeat goes at once, but not more often than this.
pub(crate) const MIN_HEARTBEAT_INTERVAL: Duration = Duration::ms(10);

/// One heartbeat in so many tells what need not be told at once: when hosts were fenced, and the sender's MAC addresses.
pub(crate) const OCCASIONAL_FIELDS_PERIOD: Seq = 8;

/// When this host spoke and speaks next, and what it has saved.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HeartbeatSender {
    saved_state: PersistedState,
    last_sent_at: Option<Time>,
    next_send_at: Time,
    /// Whether it speaks right after the lowest host of its view; not in recordings of the first release, which did not.
    #[serde(default)]
    aligns_with_lowest_host: bool,
}

impl HeartbeatSender {
    pub(crate) fn new(saved: PersistedState, first_send: Time) -> Self {
        Self {
            saved_state: saved,
            last_sent_at: None,
            next_send_at: first_send,
            aligns_with_lowest_host: true,
        }
    }

    pub(crate) fn saved_state(&self) -> &PersistedState {
        &self.saved_state
    }

    pub(crate) fn last_sent_at(&self) -> Option<Time> {
        self.last_sent_at
    }

    pub(crate) fn next_send_at(&self) -> Time {
        self.next_send_at
    }
}
