//! Remembers when a voter last voted for a group of hosts that excluded a given host.
//!
//! A host can be fenced only by a group that has a quorum without it. So a host that was cut off for a while
//! can ask the voters whether they have voted for such a group. If enough of them have not, no order to power
//! it off can be pending. Votes from before the start of the process are unknown, so the start counts as a
//! vote that excluded every host.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use crate::{HostId, Incarnation, Time};

/// A summary of one voter's votes, each for a view (a group of connected hosts) of up to `VIEW` hosts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VoteHistory<const VIEW: usize> {
    /// The hosts in the view of the latest vote, each with the time of the last vote that excluded it.
    #[serde(rename = "named")]
    included_hosts: Vec<(HostId, Time), VIEW>,
    /// The time of the latest vote, or the start of the process.
    #[serde(rename = "last")]
    last_vote_at: Time,
}

impl<const VIEW: usize> VoteHistory<VIEW> {
    /// Creates the empty history of a process that started at `started`.
    #[must_use]
    pub const fn new(started: Time) -> Self {
        Self { included_hosts: Vec::new(), last_vote_at: started }
    }

    /// Records a vote for `view`.
    pub fn record(&mut self, view: &[Incarnation], now: Time) {
        self.included_hosts =
            view.iter().take(VIEW).map(|member| (member.host, self.last_excluded_at(member.host))).collect();
        self.last_vote_at = now;
    }

    /// Returns the latest time at which a vote may have excluded `host`.
    #[must_use]
    pub fn last_excluded_at(&self, host: HostId) -> Time {
        match self.included_hosts.iter().find(|(included, _)| *included == host) {
            Some((_, excluded_at)) => *excluded_at,
            None => self.last_vote_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_exclusion_is_the_start_or_the_latest_vote_without_the_host() {
        let [a, b, c] = [0, 1, 2].map(|id| Incarnation::new(HostId::new(id).unwrap(), [id; 8]));
        let mut votes = VoteHistory::<4>::new(Time(5));
        for (view, now, expected) in [
            (&[a, b][..], 10, [5, 5, 10]),
            (&[a], 20, [5, 20, 20]),
            (&[a, b, c], 30, [5, 20, 20]),
            (&[b, c], 40, [40, 20, 20]),
        ] {
            votes.record(view, Time(now));
            assert_eq!([a, b, c].map(|member| votes.last_excluded_at(member.host).0), expected, "at {now}");
        }
    }
}
