//! Summarises the health of a host's parts by group, for `palisade health` and the web UI.
//!
//! A *finding* is something wrong with a part. A finding is *active* if several readings have confirmed it,
//! and no operator has accepted it.

use palisade_config::ClusterProbe;
use palisade_core::health::{ProbeReport, ProbeVerdict};

use super::{PartGroup, PartHealth, PartReport};
use crate::join_with_and;
use crate::status::{HostPartsStatus, Status, UncheckedParts};

/// The health of one group of parts.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupSummary {
    /// The group.
    pub group: PartGroup,
    /// The state of the worst active finding. Without one, this is `Ok` or `NotChecked`.
    pub state: PartHealth,
    /// The state as it is displayed, such as `fault` or `partly checked`.
    pub state_label: &'static str,
    /// The findings, and the reasons why parts were not checked.
    pub notes: Vec<String>,
    /// The name and value of each healthy part.
    pub healthy_part_values: Vec<String>,
}

/// Summarises every group, including those for which there is no report.
#[must_use]
pub fn summarize(reports: &[PartReport]) -> Vec<GroupSummary> {
    PartGroup::ALL
        .into_iter()
        .map(|group| {
            summarize_group(group, reports.iter().filter(|report| report.reading.group == group).collect())
        })
        .collect()
}

fn summarize_group(group: PartGroup, mut reports: Vec<&PartReport>) -> GroupSummary {
    reports.sort_by_key(|report| {
        (!report.has_active_finding(), std::cmp::Reverse(report.reading.state.severity()))
    });
    let (healthy, others): (Vec<&PartReport>, Vec<&PartReport>) =
        reports.iter().partition(|report| report.reading.state == PartHealth::Ok);
    let (state, state_label) = if let Some(worst) = reports.first()
        && worst.has_active_finding()
    {
        (worst.reading.state, worst.reading.state.name())
    } else if others.iter().any(|report| !report.is_confirmed && !report.is_accepted) {
        (PartHealth::NotChecked, "unconfirmed")
    } else if others.iter().any(|report| report.is_accepted) {
        (PartHealth::Ok, "accepted")
    } else if healthy.is_empty() {
        (PartHealth::NotChecked, PartHealth::NotChecked.name())
    } else if others.iter().any(|report| report.reading.state == PartHealth::NotChecked) {
        (PartHealth::NotChecked, "partly checked")
    } else {
        (PartHealth::Ok, PartHealth::Ok.name())
    };

    let mut notes: Vec<String> = others.iter().map(|report| part_note(report, state_label)).collect();
    notes.dedup();
    if reports.is_empty() {
        notes.push("this host reports nothing about it".to_owned());
    }
    let healthy_part_values =
        healthy.iter().map(|report| format!("{}: {}", report.reading.name, report.reading.value)).collect();
    GroupSummary { group, state, state_label, notes, healthy_part_values }
}

/// Describes a part that is not healthy, without repeating what `group_label` already says.
fn part_note(report: &PartReport, group_label: &str) -> String {
    let finding = &report.reading.finding;
    if report.is_accepted {
        format!("accepted: {finding}")
    } else if !report.is_confirmed {
        format!("not confirmed yet: {finding}")
    } else if report.reading.state == PartHealth::NotChecked && group_label != PartHealth::NotChecked.name() {
        format!("not checked: {finding}")
    } else if report.has_active_finding() && !report.reading.is_alarm_redundant {
        format!("{finding} [{}]", report.reading.id)
    } else {
        finding.clone()
    }
}

/// Builds the section of a host's status that lists the parts that are not checked, and those that have lost
/// redundancy.
#[must_use]
pub fn parts_status(reports: &[PartReport]) -> HostPartsStatus {
    let mut status = HostPartsStatus::default();
    for PartReport { check, reading, .. } in
        reports.iter().filter(|report| report.reading.state == PartHealth::NotChecked)
    {
        let group = reading.group.name().to_owned();
        let Some(entry) = status.not_checked.iter_mut().find(|entry| entry.check == *check) else {
            status.not_checked.push(UncheckedParts {
                check: check.clone(),
                groups: vec![group],
                reason: reading.finding.clone(),
                more: 0,
            });
            continue;
        };
        if !entry.groups.contains(&group) {
            entry.groups.push(group);
        }
        if entry.reason != reading.finding {
            entry.more += 1;
        }
    }
    for report in reports {
        if report.has_active_finding()
            && report.reading.has_lost_redundancy
            && !report.reading.is_alarm_redundant
        {
            status.lost_redundancy.push(report.reading.id.clone());
        }
    }
    status
}

/// Returns a note for each kind of part that these hosts do not check. Hosts with the same reason share a
/// note.
#[must_use]
pub fn unchecked_notes<'a>(statuses: impl IntoIterator<Item = &'a Status>) -> Vec<String> {
    let mut statuses: Vec<&Status> = statuses.into_iter().collect();
    statuses.sort_by_key(|status| &status.host);
    let mut hosts_per_note: Vec<(&UncheckedParts, Vec<&str>)> = Vec::new();
    for status in statuses {
        for parts in &status.host_parts.not_checked {
            match hosts_per_note.iter_mut().find(|(known, _)| *known == parts) {
                Some((_, hosts)) => hosts.push(&status.host),
                None => hosts_per_note.push((parts, vec![&status.host])),
            }
        }
    }
    let mut notes = Vec::new();
    for (parts, hosts) in hosts_per_note {
        let mut note = format!(
            "Some parts of {} are not checked ({}): {}",
            join_with_and(&hosts),
            parts.groups.join(", "),
            parts.reason
        );
        if parts.more > 0 {
            let host = if let [only] = hosts[..] { only } else { "HOST" };
            note += &format!(". Run `palisade health {host}` to see {} more", parts.more);
        }
        notes.push(note);
    }
    notes
}

/// Whether to list a probe next to the parts. The built-in probes are listed only if they are not healthy.
#[must_use]
pub fn should_show_probe(probe: &ProbeReport) -> bool {
    let is_built_in = ["capacity", "clock", "job"].contains(&probe.kind.as_str())
        || ClusterProbe::ALL.iter().any(|cluster_probe| cluster_probe.label() == probe.kind);
    !is_built_in || probe.verdict != ProbeVerdict::Healthy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::PartReading;

    #[test]
    fn a_group_is_ok_only_if_all_its_parts_were_checked() {
        let report = |letter| {
            let reading = PartReading::ok(PartGroup::Power, "PS1", "present");
            let reading = match letter {
                'o' => reading,
                '?' => reading.not_checked("why"),
                _ => reading.with_finding(PartHealth::Fault, "", "bad"),
            };
            PartReport {
                check: String::new(),
                last_reading_state: reading.state,
                reading,
                is_confirmed: letter != 'u',
                is_accepted: letter == 'a',
                has_recovered: false,
            }
        };
        for (reports, label) in [
            ("", "not checked"),
            ("?", "not checked"),
            ("o?", "partly checked"),
            ("oo", "ok"),
            ("ou", "unconfirmed"),
            ("oa", "accepted"),
            ("oa?f", "fault"),
        ] {
            assert_eq!(
                summarize(&reports.chars().map(report).collect::<Vec<_>>())[0].state_label,
                label,
                "{reports}"
            );
        }
    }

    #[test]
    fn hosts_that_lack_the_same_check_share_a_note() {
        let status = |host: &str, unchecked: &[(&str, PartGroup, &str)]| {
            let report = |(check, group, reason): &(&str, PartGroup, &str)| PartReport {
                check: (*check).to_owned(),
                reading: PartReading::ok(*group, "x", "").not_checked(reason),
                last_reading_state: PartHealth::NotChecked,
                is_confirmed: true,
                is_accepted: false,
                has_recovered: false,
            };
            let reports: Vec<PartReport> = unchecked.iter().map(report).collect();
            Status { host: host.to_owned(), host_parts: parts_status(&reports), ..Status::default() }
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
                "Some parts of c are not checked (drives): sda sleeps. Run `palisade health c` to see 1 more"
            ]
        );
    }
}
