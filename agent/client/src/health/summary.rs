//! The parts of a host by their groups, as `palisade health` and the web UI show them.

use palisade_core::config::ClusterProbe;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::{Group, Row, State};

/// One group of parts.
#[derive(Debug, PartialEq, Eq)]
pub struct Summary {
    /// Which one.
    pub group: Group,
    /// The worst state that stands. A group that has a part which could not be read is never `ok`.
    pub state: State,
    /// That state in words.
    pub title: &'static str,
    /// The findings, and what was not checked.
    pub notes: Vec<String>,
    /// Each sound part with its value.
    pub values: Vec<String>,
}

/// Each group, also those of which nothing is known.
#[must_use]
pub fn of(rows: &[Row]) -> Vec<Summary> {
    Group::ALL
        .into_iter()
        .map(|group| of_group(group, rows.iter().filter(|row| row.item.group == group).collect()))
        .collect()
}

fn of_group(group: Group, mut rows: Vec<&Row>) -> Summary {
    rows.sort_by_key(|row| (!row.stands(), std::cmp::Reverse(row.item.state.severity())));
    let (sound, others): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(|row| row.item.state == State::Ok);
    let has = |state| rows.iter().any(|row| row.item.state == state);
    let (state, title) = match rows.first() {
        Some(worst) if worst.stands() => (worst.item.state, worst.item.state.name()),
        _ if others.iter().any(|row| !row.is_confirmed && !row.is_accepted) => {
            (State::NotChecked, "unconfirmed")
        }
        _ if others.iter().any(|row| row.is_accepted) => (State::Ok, "accepted"),
        _ if sound.is_empty() => (State::NotChecked, State::NotChecked.name()),
        _ if has(State::NotChecked) => (State::NotChecked, "partly checked"),
        _ => (State::Ok, State::Ok.name()),
    };
    let note = |row: &&Row| match &row.item.finding {
        finding if row.is_accepted => format!("accepted: {finding}"),
        finding if !row.is_confirmed => format!("not confirmed yet: {finding}"),
        finding if row.item.state == State::NotChecked && title != State::NotChecked.name() => {
            format!("not checked: {finding}")
        }
        finding if row.stands() && !row.item.has_no_alarm => format!("{finding} [{}]", row.item.id),
        finding => finding.clone(),
    };
    let mut notes: Vec<String> = others.iter().map(note).collect();
    notes.dedup();
    if rows.is_empty() {
        notes.push("this host reports nothing about it".to_owned());
    }
    let values = sound.iter().map(|row| format!("{}: {}", row.item.name, row.item.value)).collect();
    Summary { group, state, title, notes, values }
}

/// Whether a probe is worth a line beside the parts. Those that each host has by itself are only if they do not pass.
#[must_use]
pub fn shows(probe: &ProbeReport) -> bool {
    let is_built_in = ["capacity", "clock", "job"].contains(&probe.kind.as_str())
        || ClusterProbe::ALL.iter().any(|asked| asked.label() == probe.kind);
    !is_built_in || probe.verdict != ProbeVerdict::Healthy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Item;

    #[test]
    fn a_group_is_ok_only_if_all_of_it_was_read() {
        let row = |letter| {
            let item = Item::ok(Group::Power, "PS1", "present");
            let item = match letter {
                'o' => item,
                '?' => item.not_checked("why"),
                _ => item.with(State::Fault, "", "bad"),
            };
            Row {
                check: String::new(),
                last: item.state,
                item,
                is_confirmed: letter != 'u',
                is_accepted: letter == 'a',
                has_recovered: false,
            }
        };
        for (rows, title) in [
            ("", "not checked"),
            ("?", "not checked"),
            ("o?", "partly checked"),
            ("oo", "ok"),
            ("ou", "unconfirmed"),
            ("oa", "accepted"),
            ("oa?f", "fault"),
        ] {
            assert_eq!(of(&rows.chars().map(row).collect::<Vec<_>>())[0].title, title, "{rows}");
        }
    }
}
