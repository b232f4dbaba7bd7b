//! Decides from the ARP or neighbour discovery packets for one IP address whether two machines hold it at the
//! same time. This module does no I/O.
//!
//! The decision depends on the order of the packets rather than their timestamps, because a busy lab may read
//! a packet long after it was sent.

use std::fmt;

use crate::lab::workload::WorkloadRun;

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EthernetAddress(pub [u8; 6]);

impl fmt::Display for EthernetAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A packet in which a machine claims to hold the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressAnnouncement {
    pub(super) sender: EthernetAddress,
    /// True for a reply to the lab's query, false for an unsolicited broadcast.
    pub(super) is_reply: bool,
    /// When the lab read the packet, by [`crate::lab::clock_ms`].
    pub(super) at_ms: u64,
}

/// The most changes of holder that are stored. A scenario moves a workload only a few times.
const MAX_HOLDER_CHANGES: usize = 256;
/// How long after gaining its address a workload may write its first log line on a busy machine.
const MAX_FIRST_LINE_DELAY_MS: u64 = 1000;

/// The packets received between one query and the next.
type Round = Vec<AddressAnnouncement>;

/// Tracks which machines hold one address.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressHolders {
    current_round: Round,
    previous_round: Round,
    /// The first reply of each successive holder.
    changes: Vec<AddressAnnouncement>,
    /// The first two machines that held the address at the same time.
    conflict: Option<(AddressAnnouncement, AddressAnnouncement)>,
}

impl AddressHolders {
    /// Starts a new round. Call this whenever a query is sent.
    pub(super) fn handle_query(&mut self) {
        // There is a conflict if one machine announced the address in the previous round, while another
        // machine replied both in that round and in the current one.
        let announced = self.previous_round.iter().filter(|announcement| !announcement.is_reply);
        let conflict = announced.flat_map(|announced| {
            let others =
                self.previous_round.iter().filter(|other| other.is_reply && other.sender != announced.sender);
            let still_replies = |other: &&AddressAnnouncement| {
                self.current_round
                    .iter()
                    .any(|announcement| announcement.is_reply && announcement.sender == other.sender)
            };
            others.filter(still_replies).map(|other| (*other, *announced))
        });
        self.conflict = self.conflict.or(conflict.into_iter().next());
        self.previous_round = std::mem::take(&mut self.current_round);
    }

    /// Records that a machine claims the address.
    pub(super) fn handle_announcement(&mut self, announcement: AddressAnnouncement) {
        if announcement.is_reply {
            // There is a conflict if two machines reply to the same query.
            let other =
                self.current_round.iter().find(|other| other.is_reply && other.sender != announcement.sender);
            self.conflict = self.conflict.or(other.map(|other| (*other, announcement)));
            // After a conflict, the two machines' alternating replies would only fill the list.
            let is_new_holder = self.conflict.is_none()
                && self.changes.last().is_none_or(|last| last.sender != announcement.sender);
            if is_new_holder && self.changes.len() < MAX_HOLDER_CHANGES {
                self.changes.push(announcement);
            }
        }
        self.current_round.push(announcement);
    }

    /// Returns the first reply of each successive holder.
    #[must_use]
    pub(super) fn holder_changes(&self) -> &[AddressAnnouncement] {
        &self.changes
    }

    /// Returns the first two machines that held the address at the same time.
    #[must_use]
    pub(super) fn simultaneous_holders(&self) -> Option<(AddressAnnouncement, AddressAnnouncement)> {
        self.conflict
    }

    /// Finds a host that lost the address to another host, and later replied again without having started the
    /// workload again. Returns the other host's reply and that later reply.
    ///
    /// `host_with_mac` returns the name of a host, or `None` for any other machine. `runs` lists the
    /// workload's runs on all hosts.
    #[must_use]
    pub(super) fn stale_holder<'a>(
        &self,
        host_with_mac: impl Fn(EthernetAddress) -> Option<&'a str>,
        runs: &[WorkloadRun],
    ) -> Option<(AddressAnnouncement, AddressAnnouncement)> {
        let handovers = self.changes.iter().zip(self.changes.iter().skip(1)).enumerate();
        handovers
            .filter(|(index, (_, later_reply))| {
                self.changes.iter().take(*index).any(|announcement| announcement.sender == later_reply.sender)
            })
            .map(|(_, (successor, later_reply))| (*successor, *later_reply))
            .find(|(successor, later_reply)| {
                let (Some(_), Some(name)) =
                    (host_with_mac(successor.sender), host_with_mac(later_reply.sender))
                else {
                    return false;
                };
                let start_times = runs.iter().filter(|run| run.host == name).map(|run| run.first_line_at_ms);
                let last_start = start_times
                    .filter(|first_ms| *first_ms <= later_reply.at_ms + MAX_FIRST_LINE_DELAY_MS)
                    .max();
                last_start.is_none_or(|first_ms| first_ms < successor.at_ms)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 1]);
    const B: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 2]);

    /// Feeds in one string per query. A lower-case letter is a reply from that machine, and an upper-case
    /// letter is an unsolicited announcement.
    fn holders_after(rounds: &[&str]) -> AddressHolders {
        let (mut holders, mut at_ms) = (AddressHolders::default(), 0);
        for round in rounds {
            holders.handle_query();
            for letter in round.chars() {
                at_ms += 100;
                let from = if letter.eq_ignore_ascii_case(&'a') { A } else { B };
                holders.handle_announcement(AddressAnnouncement {
                    sender: from,
                    is_reply: letter.is_lowercase(),
                    at_ms,
                });
            }
        }
        holders.handle_query();
        holders.handle_query();
        holders
    }

    fn conflicting_machines(holders: &AddressHolders) -> Option<(EthernetAddress, EthernetAddress)> {
        holders.simultaneous_holders().map(|(one, other)| (one.sender, other.sender))
    }

    #[test]
    fn an_address_that_moves_has_one_holder_at_a_time() {
        for rounds in [
            &["a", "a", "", "B", "b", "b"][..],
            // The lab read the whole handover late, within one round.
            &["aBB", "b"],
            &["a", "aAB", "b", "b", "", "A", "a"],
            &["", "", ""],
        ] {
            assert_eq!(conflicting_machines(&holders_after(rounds)), None, "{rounds:?}");
        }
    }

    #[test]
    fn simultaneous_holders_are_detected() {
        for (rounds, expected) in [
            (&["a", "ab"][..], (A, B)),
            (&["b", "", "ba", "a"], (B, A)),
            // One machine only announces the address, while the other replies both before and afterwards.
            (&["a", "aB", "a"], (A, B)),
            (&["b", "bA", "b", "b"], (B, A)),
        ] {
            assert_eq!(conflicting_machines(&holders_after(rounds)), Some(expected), "{rounds:?}");
        }
    }

    #[test]
    fn regaining_the_address_requires_a_new_workload_start() {
        let host = |mac: EthernetAddress| Some(if mac == A { "a" } else { "b" });
        let run = |host: &str, first_ms: u64| WorkloadRun {
            host: host.into(),
            boot_id: "boot".into(),
            pid: 7,
            first_line_at_ms: first_ms,
            last_line_at_ms: first_ms + 50,
        };
        // The replies arrive at 100 ms, 200 ms and 300 ms.
        let holders = holders_after(&["a", "b", "a"]);
        assert_eq!(holders.simultaneous_holders(), None);
        let find_stale_holder = |runs: &[WorkloadRun]| {
            holders.stale_holder(host, runs).map(|(other, stale_reply)| (other.sender, stale_reply.at_ms))
        };
        assert_eq!(find_stale_holder(&[run("a", 50), run("b", 150)]), Some((B, 300)));
        assert_eq!(find_stale_holder(&[run("a", 50), run("b", 150), run("a", 250)]), None);
        assert_eq!(
            find_stale_holder(&[run("a", 50), run("b", 150), run("a", 5000)]),
            Some((B, 300)),
            "started too late"
        );
        // Machine B is not a host here, as if someone had added the address to it by hand.
        let only_a_is_host = |mac: EthernetAddress| (mac == A).then_some("a");
        assert_eq!(holders.stale_holder(only_a_is_host, &[run("a", 50)]), None);
    }
}
