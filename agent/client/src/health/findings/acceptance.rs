//! Decides whether an operator's acceptance of a finding (something wrong with a part of a host) also covers
//! a later finding. That is the case if the problem is unchanged or has improved.
//!
//! The key of a finding consists of words and numbers, such as `disk /srv 19` or `eth0 and eth1`. A finding
//! has improved if it has no new word, and no number is worse than before.

use crate::health::{PartGroup, PartHealth, PartReading, PartTracking};

/// Whether `reading` is a finding that is no worse than the accepted one.
pub(super) fn covers((state, key): &(PartHealth, String), reading: &PartReading) -> bool {
    if !reading.state.is_finding() || reading.state.severity() > state.severity() {
        return false;
    }
    if reading.finding_key == *key {
        return true;
    }
    // An error counter or a log entry records a past error, so a different key means that a new error has
    // occurred.
    if matches!(reading.tracking, PartTracking::ErrorCounter | PartTracking::LogEntry) {
        return false;
    }
    // A sensor uses different words for each degree of the same problem, so a milder state is an improvement.
    // On a drive or a file system, the milder state may be an unrelated fault.
    let has_unrelated_faults = matches!(reading.group, PartGroup::Drives | PartGroup::Storage);
    if reading.state.severity() < state.severity() && !has_unrelated_faults {
        return true;
    }
    has_no_new_word(key, reading) && has_no_worse_number(key, reading)
}

fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split([' ', ',']).filter(|word| !word.is_empty())
}

fn has_no_new_word(accepted_key: &str, reading: &PartReading) -> bool {
    // An empty key would pass the word test trivially. Treat it as a different problem instead.
    !reading.finding_key.is_empty()
        && words(&reading.finding_key)
            .all(|word| word.parse::<u64>().is_ok() || words(accepted_key).any(|known| known == word))
}

fn has_no_worse_number(accepted_key: &str, reading: &PartReading) -> bool {
    let is_no_worse = |current: u64, accepted: u64| {
        if reading.link_count.is_some() {
            // The number counts the links or paths that are left.
            current >= accepted
        } else if reading.group == PartGroup::Drives && reading.state == PartHealth::Fault {
            // The number is a set of flags.
            current & !accepted == 0
        } else {
            current <= accepted
        }
    };
    let accepted = labelled_numbers(accepted_key);
    labelled_numbers(&reading.finding_key).iter().all(|(label, number)| {
        accepted.iter().any(|(accepted_label, accepted_number)| {
            label.is_empty() == accepted_label.is_empty()
                && label.iter().all(|word| accepted_label.contains(word))
                && is_no_worse(*number, *accepted_number)
        })
    })
}

/// Returns each number in `key`, together with the words that precede it.
fn labelled_numbers(key: &str) -> Vec<(Vec<&str>, u64)> {
    let mut numbers = Vec::new();
    let mut label = Vec::new();
    for word in words(key) {
        match word.parse() {
            Ok(number) => numbers.push((std::mem::take(&mut label), number)),
            Err(_) => label.push(word),
        }
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;
    use PartGroup::{Cooling, Drives, Network, Power, Storage};
    use PartHealth::{Fault, HostFailing, Warning};

    #[test]
    fn an_acceptance_covers_a_changed_finding_only_if_it_has_improved() {
        for (group, accepted, current, is_covered) in [
            (Storage, (Warning, "disk /srv 19"), (Warning, "disk /srv 18"), true),
            (Storage, (Fault, "disk /srv 19"), (Warning, "disk /srv 19"), true),
            (Storage, (Warning, "disk /srv 18 filling"), (Warning, "disk /srv 18"), true),
            (Storage, (Warning, "disk /srv 19 inodes /srv 18"), (Warning, "inodes /srv 18"), true),
            (Storage, (Warning, "disk /srv 19 inodes /srv 18"), (Warning, "inodes /srv 19"), false),
            (Storage, (Warning, "disk /srv 18"), (Warning, "disk /srv 19"), false),
            (Storage, (Warning, "disk /srv 19"), (Fault, "disk /srv 19"), false),
            (Storage, (Warning, "disk /srv 19"), (Warning, "disk /srv 18 filling"), false),
            (Storage, (Fault, "hangs"), (Warning, "disk /srv 18"), false),
            (Storage, (Fault, "2"), (Fault, "1"), true),
            (Storage, (Fault, "2"), (Fault, ""), false),
            (Drives, (Warning, "8"), (Warning, "3"), true),
            (Drives, (Fault, "6"), (Fault, "4"), true),
            (Drives, (Fault, "4"), (Fault, "1"), false),
            (Network, (Fault, "eth0, eth1 and eth2"), (Fault, "eth0 and eth2"), true),
            (Network, (Fault, "eth0"), (Fault, "eth1"), false),
            (Cooling, (HostFailing, "is critically hot"), (Warning, "is too warm"), true),
            (Power, (Fault, "has no input power"), (Fault, "has failed"), false),
            (Power, (Fault, ""), (PartHealth::Ok, ""), false),
        ] {
            let reading = PartReading::ok(group, "part", "").with_finding(current.0, current.1, "bad");
            assert_eq!(
                covers(&(accepted.0, accepted.1.to_owned()), &reading),
                is_covered,
                "{accepted:?} {current:?}"
            );
        }
    }

    #[test]
    fn more_paths_are_an_improvement() {
        for (key, is_covered) in [("3", true), ("1", false)] {
            let reading = PartReading { link_count: Some(4), ..PartReading::ok(Storage, "mpatha", "") };
            assert_eq!(
                covers(&(Fault, "2".to_owned()), &reading.with_finding(Fault, key, "bad")),
                is_covered
            );
        }
    }
}
