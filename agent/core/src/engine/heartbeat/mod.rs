//! Sends this host's heartbeats, and saves the state that they announce.
//!
//! A heartbeat is the periodic message in which a host tells all peers its state, requests their votes, and
//! gives its own. Peers rely on what it says, so the host first saves whatever it must not forget in a
//! restart of its agent. This module holds the state of the sender, and `sending` holds its logic.

mod sending;

use palisade_proto::{Duration, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::persisted::PersistedState;

/// The minimum time between two heartbeats, which limits the rate at which changes are sent ahead of the
/// regular interval.
pub(crate) const MIN_HEARTBEAT_INTERVAL: Duration = Duration::ms(10);

/// The period, in sequence numbers, at which heartbeats include the fields that are not urgent: the ages of
/// past fences, and the sender's MAC addresses.
pub(crate) const OCCASIONAL_FIELDS_PERIOD: Seq = 8;

/// The schedule of this host's heartbeats, and a copy of the state that it has last saved.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HeartbeatSender {
    saved_state: PersistedState,
    last_sent_at: Option<Time>,
    next_send_at: Time,
    /// Whether heartbeats are sent right after those of the connected member with the lowest id. This is
    /// false only in a snapshot from an older release, so that its recorded inputs replay with the original
    /// timing.
    #[serde(default)]
    aligns_with_lowest_host: bool,
}

impl HeartbeatSender {
    pub(crate) fn new(saved_state: PersistedState, first_send_at: Time) -> Self {
        Self { saved_state, last_sent_at: None, next_send_at: first_send_at, aligns_with_lowest_host: true }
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
