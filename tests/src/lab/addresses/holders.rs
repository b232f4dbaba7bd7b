//! Judges by what the machines of a network say about one address whether two of them have it at the same time. Pure.
//!
//! The order of the words decides, not their times: on a busy machine the lab may hear late what was said in time.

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

/// A machine says that it has the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressAnnouncement {
    /// The machine.
    pub(super) sender: EthernetAddress,
    /// Whether it answers a question. Otherwise, it tells the whole network unasked.
    pub(super) is_reply: bool,
    /// When it was heard, by [`crate::lab::clock_ms`].
    pub(super) at_ms: u64,
}

/// Changes that are remembered. A scenario moves a workload a few times.
const CHANGES_MAX: usize = 256;
/// A workload may write its first line so long after its address is there, on a busy machine.
const FIRST_LINE_MS: u64 = 1000;

/// What was said from one question to the next.
type Round = Vec<AddressAnnouncement>;

/// All that was said about one address.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressHolders {
    round: Round,
    before: Round,
    /// The first answer of each machine that answered after another one.
    changes: Vec<AddressAnnouncement>,
    /// The first two machines that had it at the same time.
    both: Option<(AddressAnnouncement, AddressAnnouncement)>,
}

impl AddressHolders {
    /// The network is asked, and answers from now on.
    pub(super) fn handle_query(&mut self) {
        // Another machine answered before this one told, and still answered afterwards.
        let told = self.before.iter().filter(|word| !word.is_reply);
        let both = told.flat_map(|told| {
            let others = self.before.iter().filter(|other| other.is_reply && other.sender != told.sender);
            let still = |other: &&AddressAnnouncement| {
                self.round.iter().any(|word| word.is_reply && word.sender == other.sender)
            };
            others.filter(still).map(|other| (*other, *told))
        });
        self.both = self.both.or(both.into_iter().next());
        self.before = std::mem::take(&mut self.round);
    }

    /// A machine says that it has the address.
    pub(super) fn handle_announcement(&mut self, word: AddressAnnouncement) {
        if word.is_reply {
            // Two answers to one question.
            let other = self.round.iter().find(|other| other.is_reply && other.sender != word.sender);
            self.both = self.both.or(other.map(|other| (*other, word)));
            // What two machines say in turn tells nothing more.
            let is_new =
                self.both.is_none() && self.changes.last().is_none_or(|last| last.sender != word.sender);
            if is_new && self.changes.len() < CHANGES_MAX {
                self.changes.push(word);
            }
        }
        self.round.push(word);
    }

    /// The first answer of each machine that answered after another one.
    #[must_use]
    pub(super) fn holder_changes(&self) -> &[AddressAnnouncement] {
        &self.changes
    }

    /// Two machines that had the address at the same time.
    #[must_use]
    pub(super) fn simultaneous_holders(&self) -> Option<(AddressAnnouncement, AddressAnnouncement)> {
        self.both
    }

    /// A machine that answered, and answered again after another one had taken over, although the workload was not started there anew.
    /// `host` names the machines that may run the workload; `runs` are its runs on all of them.
    #[must_use]
    pub(super) fn stale_holder<'a>(
        &self,
        host: impl Fn(EthernetAddress) -> Option<&'a str>,
        runs: &[WorkloadRun],
    ) -> Option<(AddressAnnouncement, AddressAnnouncement)> {
        let taken_over = self.changes.iter().zip(self.changes.iter().skip(1)).enumerate();
        taken_over
            .filter(|(at, (_, again))| self.changes.iter().take(*at).any(|word| word.sender == again.sender))
            .map(|(_, (other, again))| (*other, *again))
            .find(|(other, again)| {
                let (Some(_), Some(name)) = (host(other.sender), host(again.sender)) else { return false };
                let begun = runs.iter().filter(|run| run.host == name).map(|run| run.first_line_at_ms);
                let last = begun.filter(|first_ms| *first_ms <= again.at_ms + FIRST_LINE_MS).max();
                last.is_none_or(|first_ms| first_ms < other.at_ms)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 1]);
    const B: EthernetAddress = EthernetAddress([2, 0, 0, 0, 0, 2]);

    /// Each round is what follows a question: small letters answer it, capital letters tell everybody.
    fn heard(rounds: &[&str]) -> AddressHolders {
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

    fn pair(holders: &AddressHolders) -> Option<(EthernetAddress, EthernetAddress)> {
        holders.simultaneous_holders().map(|(one, other)| (one.sender, other.sender))
    }

    #[test]
    fn an_address_that_moves_has_one_holder_at_a_time() {
        for rounds in [
            &["a", "a", "", "B", "b", "b"][..],
            // All of it was heard late, after one question.
            &["aBB", "b"],
            &["a", "aAB", "b", "b", "", "A", "a"],
            &["", "", ""],
        ] {
            assert_eq!(pair(&heard(rounds)), None, "{rounds:?}");
        }
    }

    #[test]
    fn two_machines_that_have_it_at_once_are_found() {
        for (rounds, expected) in [
            (&["a", "ab"][..], (A, B)),
            (&["b", "", "ba", "a"], (B, A)),
            // One only tells, and the other one has it before and afterwards.
            (&["a", "aB", "a"], (A, B)),
            (&["b", "bA", "b", "b"], (B, A)),
        ] {
            assert_eq!(pair(&heard(rounds)), Some(expected), "{rounds:?}");
        }
    }

    #[test]
    fn a_machine_has_it_again_only_with_a_new_start() {
        let host = |mac: EthernetAddress| Some(if mac == A { "a" } else { "b" });
        let run = |host: &str, first_ms: u64| WorkloadRun {
            host: host.into(),
            boot_id: "boot".into(),
            pid: 7,
            first_line_at_ms: first_ms,
            last_line_at_ms: first_ms + 50,
        };
        // Heard at 100 ms, 200 ms and 300 ms.
        let holders = heard(&["a", "b", "a"]);
        assert_eq!(holders.simultaneous_holders(), None);
        let returned = |runs: &[WorkloadRun]| {
            holders.stale_holder(host, runs).map(|(other, again)| (other.sender, again.at_ms))
        };
        assert_eq!(returned(&[run("a", 50), run("b", 150)]), Some((B, 300)));
        assert_eq!(returned(&[run("a", 50), run("b", 150), run("a", 250)]), None);
        assert_eq!(
            returned(&[run("a", 50), run("b", 150), run("a", 5000)]),
            Some((B, 300)),
            "started too late"
        );
        // The workload never ran on the machine that had it meanwhile: somebody added the address there by hand.
        let stranger = |mac: EthernetAddress| (mac == A).then_some("a");
        assert_eq!(holders.stale_holder(stranger, &[run("a", 50)]), None);
    }
}
