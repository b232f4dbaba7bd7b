//! The parts of a host by their groups, as `palisade health` and the web UI show them.

use palisade_config::ClusterProbe;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::{PartGroup, PartHealth, PartReport};
use crate::join_with_and;
use crate::status::{HostPartsStatus, Status, UncheckedParts};

/// One group of parts.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupSummary {
    /// Which one.
    pub group: PartGroup,
    /// The worst state that stands. A group that has a part which could not be read is never `ok`.
    pub state: PartHealth,
    /// That state in words.
    pub state_label: &'static str,
    /// The findings, and what was not checked.
    pub notes: Vec<String>,
    /// Each sound part with its value.
    pub healthy_part_values: Vec<String>,
}

/// Each group, also those of which nothing is known.
#[must_use]
pub fn summarize(rows: &[PartReport]) -> Vec<GroupSummary> {
    PartGroup::ALL
        .into_iter()
        .map(|group| of_group(group, rows.iter().filter(|row| row.reading.group == group).collect()))
        .collect()
}

fn of_group(group: PartGroup, mut rows: Vec<&PartReport>) -> GroupSummary {
    rows.sort_by_key(|row| (!row.has_active_finding(), std::cmp::Reverse(row.reading.state.severity())));
    let (sound, others): (Vec<&PartReport>, Vec<&PartReport>) =
        rows.iter().partition(|row| row.reading.state == PartHealth::Ok);
    let has = |state| rows.iter().any(|row| row.reading.state == state);
    let (state, title) = match rows.first() {
        Some(worst) if worst.has_active_finding() => (worst.reading.state, worst.reading.state.name()),
        _ if others.iter().any(|row| !row.is_confirmed && !row.is_accepted) => {
            (PartHealth::NotChecked, "unconfirmed")
        }
        _ if others.iter().any(|row| row.is_accepted) => (PartHealth::Ok, "accepted"),
        _ if sound.is_empty() => (PartHealth::NotChecked, PartHealth::NotChecked.name()),
        _ if has(PartHealth::NotChecked) => (PartHealth::NotChecked, "partly checked"),
        _ => (PartHealth::Ok, PartHealth::Ok.name()),
    };
    let note = |row: &&PartReport| match &row.reading.finding {
        finding if row.is_accepted => format!("accepted: {finding}"),
        finding if !row.is_confirmed => format!("not confirmed yet: {finding}"),
        finding if row.reading.state == PartHealth::NotChecked && title != PartHealth::NotChecked.name() => {
            format!("not checked: {finding}")
        }
        finding if row.has_active_finding() && !row.reading.is_alarm_redundant => {
            format!("{finding} [{}]", row.reading.id)
        }
        finding => finding.clone(),
    };
    let mut notes: Vec<String> = others.iter().map(note).collect();
    notes.dedup();
    if rows.is_empty() {
        notes.push("this host reports nothing about it".to_owned());
    }
    let values = sound.iter().map(|row| format!("{}: {}", row.reading.name, row.reading.value)).collect();
    GroupSummary { group, state, state_label: title, notes, healthy_part_values: values }
}

/// What the status of a host tells about these parts.
#[must_use]
pub fn parts_status(rows: &[PartReport]) -> HostPartsStatus {
    let mut status = HostPartsStatus::default();
    for PartReport { check, reading, .. } in
        rows.iter().filter(|row| row.reading.state == PartHealth::NotChecked)
    {
        let group = reading.group.name().to_owned();
        let Some(known) = status.not_checked.iter_mut().find(|known| known.check == *check) else {
            status.not_checked.push(UncheckedParts {
                check: check.clone(),
                groups: vec![group],
                reason: reading.finding.clone(),
                more: 0,
            });
            continue;
        };
        if !known.groups.contains(&group) {
            known.groups.push(group);
        }
        if known.reason != reading.finding {
            known.more += 1;
        }
    }
    for row in rows {
        if row.has_active_finding() && row.reading.has_lost_redundancy && !row.reading.is_alarm_redundant {
            status.lost_redundancy.push(row.reading.id.clone());
        }
    }
    status
}

/// The notes about the parts that these hosts do not check. Hosts with the same reason share a note.
#[must_use]
pub fn unchecked_notes<'a>(statuses: impl IntoIterator<Item = &'a Status>) -> Vec<String> {
    let mut statuses: Vec<&Status> = statuses.into_iter().collect();
    statuses.sort_by_key(|status| &status.host);
    let mut hosts_by_parts: Vec<(&UncheckedParts, Vec<&str>)> = Vec::new();
    for status in statuses {
        for parts in &status.host_parts.not_checked {
            match hosts_by_parts.iter_mut().find(|(known, _)| *known == parts) {
                Some((_, hosts)) => hosts.push(&status.host),
                None => hosts_by_parts.push((parts, vec![&status.host])),
            }
        }
    }
    let mut notes = Vec::new();
    for (parts, hosts) in hosts_by_parts {
        let mut note = format!(
            "Some parts of {} are not checked ({}): {}",
            join_with_and(&hosts),
            parts.groups.join(", "),
            parts.reason
        );
        if parts.more > 0 {
            let host = if let [only] = hosts[..] { only } else { "HOST" };
            note += &format!(". `palisade health {host}` shows {} more", parts.more);
        }
        notes.push(note);
    }
    notes
}

/// Whether a probe is worth a line beside the parts. Those that each host has by itself are only if they do not pass.
#[must_use]
pub fn should_show_probe(probe: &ProbeReport) -> bool {
    let is_built_in = ["capacity", "clock", "job"].contains(&probe.kind.as_str())
        || ClusterProbe::ALL.iter().any(|asked| asked.label() == probe.kind);
    !is_built_in || probe.verdict != ProbeVerdict::Healthy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::PartReading;

    #[test]
    fn a_group_is_ok_only_if_all_of_it_was_read() {
        let row = |letter| {
            let item = PartReading::ok(PartGroup::Power, "PS1", "present");
            let item = match letter {
                'o' => item,
                '?' => item.not_checked("why"),
                _ => item.with_finding(PartHealth::Fault, "", "bad"),
            };
            PartReport {
                check: String::new(),
                last_reading_state: item.state,
                reading: item,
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
            assert_eq!(summarize(&rows.chars().map(row).collect::<Vec<_>>())[0].state_label, title, "{rows}");
        }
    }

    #[test]
    fn hosts_that_lack_the_same_check_share_a_note() {
        let status = |host: &str, unread: &[(&str, PartGroup, &str)]| {
            let row = |(check, group, why): &(&str, PartGroup, &str)| PartReport {
                check: (*check).to_owned(),
                reading: PartReading::ok(*group, "x", "").not_checked(why),
                last_reading_state: PartHealth::NotChecked,
                is_confirmed: true,
                is_accepted: false,
                has_recovered: false,
            };
            let rows: Vec<PartReport> = unread.iter().map(row).collect();
            Status { host: host.to_owned(), host_parts: parts_status(&rows), ..Status::default() }
        };
        let no_bmc = [("bmc", PartGroup::Power, "no BMC"), ("bmc", PartGroup::Cooling, "no BMC")];
        let asleep = [("smart", PartGroup::Drives, "sda sleeps"), ("smart", PartGroup::Drives, "sdb sleeps")];
        assert_eq!(
            unchecked_notes(&[
                status("b", &no_bmc),
                status("a", &no_bmc),
                status("c", &asleep),
                status("d", &[])
            ]),
            [
                "Some parts of a and b are not checked (power, cooling): no BMC",
                "Some parts of c are not checked (drives): sda sleeps. `palisade health c` shows 1 more"
            ]
        );
    }
}
