//! Decides whether this host has heard enough from its peers to rule out a restore that it has missed.
//!
//! A restore needs a quorum, so this host can have missed one only while it was off or had no quorum itself.
//! After that, it needs an answer from each reachable peer, or from a majority of all hosts, which has a host
//! in common with every quorum.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use palisade_client::Status;

/// How long silent peers keep guests from starting. A peer whose port is closed never answers, and must not
/// cause a permanent outage. [`super::missed_restores`] covers a peer that does know of a restore.
const MAX_SILENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct PeerAnswers {
    /// The incarnation of this host that has had a quorum since the answers were given.
    quorate_incarnation: Option<String>,
    answered: BTreeSet<String>,
    /// The reachable peers whose answers are still needed.
    awaited: Vec<String>,
    awaited_since: Option<Instant>,
}

impl PeerAnswers {
    pub(super) fn record_answer(&mut self, peer: &str) {
        self.answered.insert(peer.to_owned());
    }

    /// Works out which answers are still needed. Earlier answers are forgotten if this host may have been
    /// away since.
    pub(super) fn update(&mut self, status: &Status, now: Instant) {
        let quorate_incarnation = if status.quorate { Some(status.incarnation.clone()) } else { None };
        if self.quorate_incarnation != quorate_incarnation {
            *self = Self { quorate_incarnation, ..Self::default() };
        }

        let is_informed = |host: &String| *host == status.host || self.answered.contains(host);
        let informed_count = status.hosts.iter().filter(|host| is_informed(&host.name)).count();
        self.awaited = if status.quorate && informed_count * 2 <= status.hosts.len() {
            status.view.iter().filter(|host| !is_informed(host)).cloned().collect()
        } else {
            Vec::new()
        };
        self.awaited_since = if self.awaited.is_empty() { None } else { self.awaited_since.or(Some(now)) };
    }

    /// Whether starts are held back until a peer answers.
    pub(super) fn is_awaiting_peers(&self, now: Instant) -> bool {
        self.awaited_since.is_some_and(|since| now.saturating_duration_since(since) < MAX_SILENCE)
    }

    /// Fails if a guest must not start yet.
    pub(super) fn check_sufficient(&self, now: Instant) -> Result<(), String> {
        if self.quorate_incarnation.is_none() {
            return Err(
                "this host has not yet asked the others whether the VM was restored to another directory"
                    .to_owned(),
            );
        }
        if self.is_awaiting_peers(now) {
            return Err(format!(
                "no answer from {} on whether the VM was restored to another directory while this host was away. Check that the agents reach each other over TCP. The start is retried, and goes ahead without an answer after {} s",
                self.awaited.join(", "),
                MAX_SILENCE.as_secs()
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::status::HostStatus;

    use super::*;

    /// Returns the status of host `a`. Each letter of `hosts` and `view` is a host.
    fn status(hosts: &str, view: &str) -> Status {
        Status {
            host: "a".to_owned(),
            quorate: true,
            hosts: hosts
                .chars()
                .map(|name| HostStatus { name: name.into(), ..HostStatus::default() })
                .collect(),
            view: view.chars().map(String::from).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn a_start_needs_all_reachable_peers_or_a_majority() {
        let now = Instant::now();
        for (hosts, view, answered, may_start) in [
            ("ab", "a", "", true),
            ("ab", "ab", "", false),
            ("ab", "ab", "b", true),
            ("abc", "abc", "", false),
            ("abc", "abc", "b", true),
            ("abc", "ac", "b", true),
            ("abcd", "abcd", "b", false),
            ("abcd", "ab", "b", true),
        ] {
            let mut answers = PeerAnswers::default();
            answers.update(&status(hosts, view), now);
            for peer in answered.chars() {
                answers.record_answer(&peer.to_string());
            }
            answers.update(&status(hosts, view), now);

            assert_eq!(answers.check_sufficient(now).is_ok(), may_start, "{hosts} {view} {answered}");
            assert_eq!(answers.check_sufficient(now + MAX_SILENCE), Ok(()));
        }
    }

    #[test]
    fn answers_last_until_this_host_loses_its_quorum() {
        let now = Instant::now();
        let mut answers = PeerAnswers::default();
        answers.update(&status("ab", "ab"), now);
        answers.record_answer("b");
        answers.update(&status("ab", "a"), now);
        answers.update(&status("ab", "ab"), now);
        assert_eq!(answers.check_sufficient(now), Ok(()));

        answers.update(&Status { quorate: false, ..status("ab", "a") }, now);
        assert!(answers.check_sufficient(now).is_err());
        answers.update(&status("ab", "ab"), now);
        assert!(answers.check_sufficient(now).is_err());
    }
}
