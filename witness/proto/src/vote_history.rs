//! For whom a voter has voted (PROTOCOL, "Power").
//!
//! Decides: since when no vote has left a host out. Never: knows a vote from before its process.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use crate::{HostId, Incarnation, Time};

/// The votes that one voter has given to other hosts, for views of up to `VIEW` hosts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VoteHistory<const VIEW: usize> {
    /// The hosts of the last vote, each with the time of the last vote that left it out.
    named: Vec<(HostId, Time), VIEW>,
    /// The time of the last vote, or the start of the process.
    last: Time,
}

impl<const VIEW: usize> VoteHistory<VIEW> {
    /// Of a process that started at `started`.
    #[must_use]
    pub const fn new(started: Time) -> Self {
        Self { named: Vec::new(), last: started }
    }

    /// The voter has voted for this view.
    pub fn record(&mut self, view: &[Incarnation], now: Time) {
        self.named = view.iter().take(VIEW).map(|who| (who.host, self.last_excluded_at(who.host))).collect();
        self.last = now;
    }

    /// The latest time at which a vote may have left this host out.
    #[must_use]
    pub fn last_excluded_at(&self, host: HostId) -> Time {
        self.named.iter().find(|(named, _)| *named == host).map_or(self.last, |(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_left_out_by_the_last_vote_without_it_or_by_the_start() {
        let [a, b, c] = [0, 1, 2].map(|id| Incarnation::new(HostId::new(id).unwrap(), [id; 8]));
        let mut votes = VoteHistory::<4>::new(Time(5));
        for (view, at, expected) in [
            (&[a, b][..], 10, [5, 5, 10]),
            (&[a], 20, [5, 20, 20]),
            (&[a, b, c], 30, [5, 20, 20]),
            (&[b, c], 40, [40, 20, 20]),
        ] {
            votes.record(view, Time(at));
            assert_eq!([a, b, c].map(|who| votes.last_excluded_at(who.host).0), expected, "at {at}");
        }
    }
}
