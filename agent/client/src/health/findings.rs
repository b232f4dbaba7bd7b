//! Turns the readings of a host's parts (power supplies, drives and so on) into findings and alarms.
//!
//! A *finding* is something wrong with a part. A single reading can be wrong, so a finding is *confirmed*
//! only after several readings in a row, and likewise ends only after several healthy ones. An operator can
//! *accept* a finding, which silences its alarm until the finding gets worse or ends. The tracker also
//! decides when each check is due again.

mod acceptance;
mod installed;
mod part;
mod remembered;
mod reports;

use std::collections::BTreeMap;

use palisade_config::{HostCheckSettings, ProbeLevel};
use palisade_core::record::AlarmCode;
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::{BMC_CHECK, CheckResult, PartGroup, PartHealth, PartReading, PartReport, PartTracking};
use acceptance::covers;
use part::TrackedPart;
pub use remembered::RememberedParts;

/// The maximum number of parts per check, and of acceptances. A large board has about two hundred sensors.
/// Everything held in memory must be bounded (SAFE-12).
const PARTS_MAX: usize = 400;
/// The maximum number of checks that are tracked (SAFE-12).
const CHECKS_MAX: usize = 32;
/// The maximum number of alarms per check. One cause, such as a broken SAN cable, can affect a hundred parts.
const ALARMS_MAX: usize = 8;
/// How long workloads stay away from a host that no longer seems about to fail. The host may have cooled down
/// only because its workloads left, and would heat up again if they returned.
const RETURN_DELAY: Duration = Duration::secs(24 * 3600);

/// Tracks the state of all parts of one host. [`RememberedParts`] and [`AcceptedFindings`] survive a reboot.
#[derive(Debug, Default)]
pub struct FindingTracker {
    checks: BTreeMap<String, TrackedCheck>,
    accepted: AcceptedFindings,
    /// The opaque state that the BMC check needs for its next run.
    bmc_memory: String,
    has_read_event_log: bool,
}

/// The findings that operators have accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedFindings {
    /// The accepted state and [`PartReading::finding_key`] of each part, keyed by [`acceptance_key`].
    findings: BTreeMap<String, (PartHealth, String)>,
}

/// An alarm about a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartAlarm {
    /// The alarm's code.
    pub code: AlarmCode,
    /// The id of the part.
    pub part: String,
    /// The finding, followed by advice for the operator.
    pub message: String,
    /// Whether the host is about to fail, or recently was.
    pub blocks_placement: bool,
    /// Whether the cluster prefers other hosts because of this alarm.
    pub affects_placement: bool,
}

#[derive(Debug)]
struct TrackedCheck {
    level: ProbeLevel,
    last_run_at: Time,
    interval: Duration,
    /// `None` means that the check is due immediately.
    due_at: Option<Time>,
    /// Whether the check has run since the agent started. If not, `parts` was restored from disk.
    has_run: bool,
    parts: Vec<TrackedPart>,
}

impl FindingTracker {
    /// Returns the names of the checks that need not run before `until`.
    #[must_use]
    pub fn checks_not_due(&self, until: Time) -> Vec<String> {
        self.checks
            .iter()
            .filter(|(_, check)| check.due_at.is_some_and(|due_at| due_at > until))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether any check has to run before `until`. This is also true if no check has run yet.
    #[must_use]
    pub fn is_due(&self, until: Time) -> bool {
        self.checks.is_empty() || self.checks_not_due(until).len() < self.checks.len()
    }

    /// Makes every check due, for example because the BMC's password has changed.
    pub fn make_all_due(&mut self) {
        for check in self.checks.values_mut() {
            check.due_at = None;
        }
    }

    /// Records the result of a check that began at `now`.
    ///
    /// While a change awaits confirmation, the check is due again after at most `recheck_interval`.
    pub fn record_result(
        &mut self,
        result: CheckResult,
        settings: &HostCheckSettings,
        recheck_interval: Duration,
        now: Time,
    ) {
        let CheckResult {
            check: check_name,
            level,
            next_run_in_ms,
            is_complete,
            parts: mut readings,
            bmc_progress,
        } = result;
        if let Some(progress) = bmc_progress {
            self.bmc_memory = progress.memory;
            self.has_read_event_log |= !progress.is_log_pending;
        }
        if self.checks.len() >= CHECKS_MAX && !self.checks.contains_key(&check_name) {
            return;
        }
        let mut previous_parts = self.checks.remove(&check_name).map(|check| check.parts).unwrap_or_default();
        readings.truncate(PARTS_MAX);
        installed::match_with_known(&mut readings, &mut previous_parts);

        let mut parts = Vec::new();
        for mut reading in readings {
            make_id_unique(&mut reading, &parts);
            let mut part = match previous_parts.iter().position(|part| part.last_reading.id == reading.id) {
                Some(index) => previous_parts.remove(index),
                None => TrackedPart::new(reading.clone()),
            };
            let acceptance = self.accepted.findings.entry(acceptance_key(&check_name, &part.last_reading.id));
            part.observe(reading, acceptance, settings, now);
            parts.push(part);
        }

        // The parts left in `previous_parts` are missing from this result. If the result is incomplete, they
        // may still exist. A part with links, such as a network bond, is then kept, so that a later drop in
        // its number of links is noticed.
        let must_keep =
            |part: &TrackedPart| part.needs_tracking() || (!is_complete && part.max_link_count > 0);
        let mut absent_parts: Vec<TrackedPart> = previous_parts.into_iter().filter(must_keep).collect();
        if is_complete {
            self.add_unlisted_accepted_parts(&check_name, &parts, &mut absent_parts);
        }
        // Only readings can end a finding, so each absent part gets a substitute reading.
        for mut part in absent_parts.into_iter().take(PARTS_MAX) {
            let is_accepted =
                part.confirmed_finding.as_ref().is_some_and(|finding| self.is_accepted(&check_name, finding));
            let reading = installed::reading_of_absent(&part, is_complete, is_accepted);
            let acceptance = self.accepted.findings.entry(acceptance_key(&check_name, &part.last_reading.id));
            part.observe(reading, acceptance, settings, now);
            if must_keep(&part) {
                parts.push(part);
            }
        }

        let interval = Duration(next_run_in_ms);
        let awaits_confirmation = is_complete && parts.iter().any(TrackedPart::is_changing);
        let delay = if awaits_confirmation { interval.min(recheck_interval) } else { interval };
        let due_at = Some(now.after(delay));
        self.checks.insert(
            check_name,
            TrackedCheck { level, last_run_at: now, interval, due_at, has_run: true, parts },
        );
    }

    /// Adds a placeholder to `absent_parts` for each part that has an acceptance, but is not tracked.
    ///
    /// Checks list some parts only while they have a fault. Without a placeholder that receives healthy
    /// readings, the acceptance of such a part would never end after a reboot.
    fn add_unlisted_accepted_parts(
        &self,
        check_name: &str,
        listed_parts: &[TrackedPart],
        absent_parts: &mut Vec<TrackedPart>,
    ) {
        let key_prefix = acceptance_key(check_name, "");
        for id in self.accepted.findings.keys().filter_map(|key| key.strip_prefix(&key_prefix)) {
            let is_tracked =
                listed_parts.iter().chain(absent_parts.iter()).any(|part| part.last_reading.id == id);
            if !is_tracked {
                let reading = PartReading { id: id.to_owned(), ..PartReading::ok(PartGroup::Board, id, "") };
                absent_parts.push(TrackedPart::new(reading));
            }
        }
    }

    /// Returns the opaque state that the BMC check needs for its next run.
    #[must_use]
    pub fn bmc_memory(&self) -> &str {
        &self.bmc_memory
    }

    /// Whether the BMC's event log has been read to its end since the agent started, or there is no log to
    /// read.
    #[must_use]
    pub fn has_read_event_log(&self) -> bool {
        self.has_read_event_log
    }

    /// Accepts the findings of the parts with this id or name, and returns those findings.
    ///
    /// # Errors
    /// Fails if no such part has a finding. The message lists the parts that have one.
    pub fn accept(&mut self, id: &str, now: Time) -> Result<Vec<PartReading>, String> {
        let findings: Vec<PartReport> =
            self.all_reports(now).filter(|report| report.reading.state.is_finding()).collect();
        let mut selected = select_findings(&findings, id)?;

        // Some sensors summarise several parts, such as the one for power redundancy. Accept such a sensor's
        // finding too if all the faults that cause it are being accepted.
        let is_consequence = |summary: &&PartReport| {
            summary.check == BMC_CHECK
                && summary.reading.is_alarm_redundant
                && findings
                    .iter()
                    .filter(|cause| explains_summary(cause, summary))
                    .all(|cause| selected.contains(&cause))
        };
        let consequences: Vec<&PartReport> = findings.iter().filter(is_consequence).collect();
        selected.extend(consequences);

        // Make room by dropping the acceptances of parts that have no finding now.
        if self.accepted.findings.len() >= PARTS_MAX {
            self.accepted.findings.retain(|key, _| {
                findings.iter().any(|report| acceptance_key(&report.check, &report.reading.id) == *key)
            });
        }
        for report in &selected {
            self.accept_part(&report.check, &report.reading.id);
        }
        Ok(selected.into_iter().map(|report| report.reading.clone()).collect())
    }

    fn accept_part(&mut self, check_name: &str, id: &str) {
        let Some(check) = self.checks.get_mut(check_name) else { return };
        // Accepting a missing part means that it was removed on purpose, so it is forgotten.
        check.parts.retain(|part| part.last_reading.id != id || !part.is_missing());
        for part in check.parts.iter_mut().filter(|part| part.last_reading.id == id) {
            part.recovered_at = None;
            part.uncovered_readings = 0;
            if let Some(finding) = part.finding() {
                self.accepted
                    .findings
                    .insert(acceptance_key(check_name, id), (finding.state, finding.finding_key.clone()));
            }
        }
    }

    /// Returns the acceptances, which the caller stores so that they survive a reboot.
    #[must_use]
    pub fn accepted(&self) -> &AcceptedFindings {
        &self.accepted
    }

    /// Restores the acceptances that were stored earlier.
    pub fn restore_accepted(&mut self, accepted: AcceptedFindings) {
        self.accepted = accepted;
    }

    fn is_accepted(&self, check_name: &str, reading: &PartReading) -> bool {
        let acceptance = self.accepted.findings.get(&acceptance_key(check_name, &reading.id));
        acceptance.is_some_and(|acceptance| covers(acceptance, reading))
    }

    /// Returns the first measurement in the last reading of each part, by check name and part id.
    #[must_use]
    pub fn main_measurements(&self) -> BTreeMap<(&str, &str), &super::Measure> {
        let mut measurements = BTreeMap::new();
        for (name, check) in &self.checks {
            for part in &check.parts {
                if let Some(measurement) = part.last_reading.measurements.first() {
                    measurements.insert((name.as_str(), part.last_reading.id.as_str()), measurement);
                }
            }
        }
        measurements
    }
}

/// Returns the key of a part in [`AcceptedFindings`].
fn acceptance_key(check_name: &str, id: &str) -> String {
    format!("{check_name} {id}")
}

/// Appends a suffix such as `#2` to the reading's id if one of `parts` already has that id.
fn make_id_unique(reading: &mut PartReading, parts: &[TrackedPart]) {
    let duplicate_count =
        parts.iter().filter(|part| part.last_reading.id.split('#').next() == Some(&reading.id)).count();
    if duplicate_count > 0 {
        reading.id = format!("{}#{}", reading.id, duplicate_count + 1);
    }
}

/// Selects the findings whose id is exactly `id`. Failing that, selects those whose id or name matches it in
/// any letter case.
fn select_findings<'a>(findings: &'a [PartReport], id: &str) -> Result<Vec<&'a PartReport>, String> {
    let mut selected: Vec<&PartReport> = findings.iter().filter(|report| report.reading.id == id).collect();
    if selected.is_empty() {
        selected.extend(findings.iter().filter(|report| {
            report.reading.id.eq_ignore_ascii_case(id) || report.reading.name.eq_ignore_ascii_case(id)
        }));
    }
    if !selected.is_empty() {
        return Ok(selected);
    }

    let unaccepted_ids: Vec<&str> = findings
        .iter()
        .filter(|report| !report.is_accepted)
        .map(|report| report.reading.id.as_str())
        .collect();
    let hint = if unaccepted_ids.is_empty() {
        "No part has one".to_owned()
    } else {
        format!("Write one of: {}", unaccepted_ids.join(", "))
    };
    Err(format!("{} has no finding. {hint}", super::sanitize_device_text(id)))
}

/// Whether the alarm about `cause` explains the finding of `summary`, a sensor that covers several parts.
fn explains_summary(cause: &PartReport, summary: &PartReport) -> bool {
    cause.check == summary.check
        && cause.reading.group == summary.reading.group
        && cause.reading.state.severity() >= PartHealth::Fault.severity()
        && !cause.reading.is_alarm_redundant
        && !cause.is_accepted
}

/// Whether the finding is about an error in the past, which further readings can neither confirm nor refute.
fn is_past_error(reading: &PartReading) -> bool {
    matches!(reading.tracking, PartTracking::ErrorCounter | PartTracking::LogEntry)
}

#[cfg(test)]
mod reboot_tests;
#[cfg(test)]
mod tests;
