//! Presents the tracked state of a host's parts as reports, alarms and probe results.
//!
//! A *finding* is something wrong with a part. A finding raises an alarm once several readings have confirmed
//! it, unless an operator has accepted it.

use std::cmp::Reverse;

use palisade_config::{FailurePolicy, ProbeLevel};
use palisade_core::health::{ProbeFinding, ProbeReport, ProbeVerdict};
use palisade_core::record::AlarmCode;
use palisade_proto::{Duration, Time};

use super::{
    ALARMS_MAX, FindingTracker, PartAlarm, RETURN_DELAY, TrackedCheck, TrackedPart, explains_summary,
    is_past_error,
};
use crate::health::{BMC_CHECK, PartHealth, PartReading, PartReport, PartTracking};

/// A check is overdue after three intervals plus this time.
const OVERDUE_MARGIN: Duration = Duration::secs(120);

impl FindingTracker {
    /// Returns a report on every part. Entries of the BMC's event log are omitted once an operator has
    /// accepted them.
    #[must_use]
    pub fn part_reports(&self, now: Time) -> Vec<PartReport> {
        self.all_reports(now)
            .filter(|report| !(report.is_accepted && report.reading.tracking == PartTracking::LogEntry))
            .collect()
    }

    pub(super) fn all_reports(&self, now: Time) -> impl Iterator<Item = PartReport> {
        self.checks.iter().flat_map(move |(name, check)| self.reports_of_check(name, check, now))
    }

    fn reports_of_check(&self, check_name: &str, check: &TrackedCheck, now: Time) -> Vec<PartReport> {
        let mut reports: Vec<PartReport> =
            check.parts.iter().map(|part| self.report_of_part(check_name, check, part, now)).collect();

        // Some sensors summarise several parts, such as the one for power redundancy. Such a sensor needs no
        // alarm while one of those parts has an alarm for the same fault. An accepted fault has no alarm, so
        // in that case the sensor must raise its own.
        let causes: Vec<PartReport> =
            reports.iter().filter(|report| report.reading.state.is_finding()).cloned().collect();
        for report in &mut reports {
            if report.check == BMC_CHECK && report.reading.is_alarm_redundant {
                report.reading.is_alarm_redundant =
                    causes.iter().any(|cause| explains_summary(cause, report));
            }
        }
        reports
    }

    fn report_of_part(
        &self,
        check_name: &str,
        check: &TrackedCheck,
        part: &TrackedPart,
        now: Time,
    ) -> PartReport {
        let mut reading =
            PartReading { measurements: Vec::new(), ..part.finding().unwrap_or(&part.last_reading).clone() };
        let is_accepted = self.is_accepted(check_name, &reading);
        let is_confirmed = part.confirmed_finding.is_some();

        let blocked_until =
            part.recovered_at.map(|time| time.after(RETURN_DELAY)).filter(|until| now < *until);
        if let Some(blocked_until) = blocked_until {
            if !is_confirmed {
                // The report on a recovered part is always marked as confirmed. Drop the unconfirmed finding,
                // which would otherwise be presented as confirmed too.
                reading = PartReading {
                    id: reading.id,
                    ..PartReading::ok(reading.group, &reading.name, &reading.value)
                };
            }
            let hours = blocked_until.since(now).0.div_ceil(3_600_000);
            let warning =
                format!("{} was critical, so workloads are kept away for another {hours} h", reading.name);
            reading.is_alarm_redundant = false;
            reading = reading.with_finding(PartHealth::Warning, "", &warning);
        } else if is_overdue(check, now) && reading.state == PartHealth::Ok {
            reading = reading.not_checked(&format!("the check `{check_name}` timed out"));
        }

        let has_recovered = blocked_until.is_some();
        PartReport {
            check: check_name.to_owned(),
            last_reading_state: part.last_reading.state,
            is_confirmed: is_confirmed || has_recovered || !reading.state.is_finding(),
            is_accepted: is_accepted && !has_recovered,
            has_recovered,
            reading,
        }
    }

    /// Returns the alarms of `host`, worst first.
    ///
    /// `drains_automatically` says whether the cluster moves the workloads off a failing host by itself.
    #[must_use]
    pub fn alarms(&self, host: &str, drains_automatically: bool, now: Time) -> Vec<PartAlarm> {
        let mut alarms = Vec::new();
        for (name, check) in &self.checks {
            let mut reports = self.reports_of_check(name, check, now);
            reports.retain(|report| report.has_active_finding() && !report.reading.is_alarm_redundant);
            reports.sort_by_key(|report| {
                Reverse((
                    report.blocks_placement(),
                    report.affects_placement(),
                    report.reading.state.severity(),
                ))
            });
            alarms.extend(
                reports.iter().take(ALARMS_MAX).map(|report| part_alarm(report, host, drains_automatically)),
            );

            let omitted_count = reports.len().saturating_sub(ALARMS_MAX);
            if omitted_count > 0
                && let Some(last_alarm) = alarms.last_mut()
            {
                last_alarm.message +=
                    &format!(". Run `palisade health {host}` to see {omitted_count} more of this kind");
            }
        }
        alarms.sort_by_key(|alarm| alarm.code != AlarmCode::HostFailing);
        alarms
    }

    /// Presents each check that has found any parts as a probe, so that monitoring can list it.
    #[must_use]
    pub fn probe_reports(&self, now: Time) -> Vec<(ProbeLevel, ProbeReport)> {
        let mut probes = Vec::new();
        for (name, check) in self.checks.iter().filter(|(_, check)| !check.parts.is_empty()) {
            let reports = self.reports_of_check(name, check, now);
            let finding = probe_finding(&reports, |reading| reading.state != PartHealth::Warning);
            let probe = ProbeReport {
                name: name.clone(),
                kind: name.clone(),
                verdict: finding.verdict,
                reason: finding.reason,
                policy: FailurePolicy::Report,
                sample_age_ms: Some(now.since(check.last_run_at).0),
            };
            probes.push((check.level, probe));
        }
        probes
    }

    /// Returns the result for a probe of kind `bmc`, or `None` if the BMC has not been read yet.
    #[must_use]
    pub fn bmc_finding(&self, now: Time) -> Option<ProbeFinding> {
        let check = self.checks.get(BMC_CHECK).filter(|check| check.has_run)?;
        let reports = self.reports_of_check(BMC_CHECK, check, now);
        Some(probe_finding(&reports, |reading| reading.fails_bmc_probe))
    }
}

fn is_overdue(check: &TrackedCheck, now: Time) -> bool {
    let max_age_ms = check.interval.0.saturating_mul(3).saturating_add(OVERDUE_MARGIN.0);
    now.since(check.last_run_at).0 > max_age_ms
}

/// Combines `reports` into one probe result. A finding for which `is_failure` is false only degrades the
/// probe.
fn probe_finding(reports: &[PartReport], is_failure: fn(&PartReading) -> bool) -> ProbeFinding {
    let mut failures = Vec::new();
    let mut warnings = Vec::new();
    for report in reports.iter().filter(|report| report.has_active_finding()).take(ALARMS_MAX) {
        if is_failure(&report.reading) {
            failures.push(report.reading.finding.clone());
        } else {
            warnings.push(report.reading.finding.clone());
        }
    }

    let finding = ProbeFinding::worst(failures, warnings);
    if finding.verdict == ProbeVerdict::Healthy
        && let Some(unchecked) = reports.iter().find(|report| report.reading.state == PartHealth::NotChecked)
    {
        return ProbeFinding::unknown(format!("not checked: {}", unchecked.reading.finding));
    }
    finding
}

fn part_alarm(report: &PartReport, host: &str, drains_automatically: bool) -> PartAlarm {
    let PartReading { id, finding, state, .. } = &report.reading;
    let is_host_failing = *state == PartHealth::HostFailing;
    let advice = advice(report, host, drains_automatically);
    PartAlarm {
        code: if is_host_failing { AlarmCode::HostFailing } else { AlarmCode::HostPartFaulty },
        part: id.clone(),
        message: format!("{finding}. {advice}"),
        blocks_placement: report.has_recovered || is_host_failing,
        affects_placement: report.affects_placement(),
    }
}

fn advice(report: &PartReport, host: &str, drains_automatically: bool) -> String {
    let PartReading { id, state, .. } = &report.reading;
    let accept_command = format!("`palisade health accept {host} {id}`");
    let mut advice = match state {
        PartHealth::HostFailing if drains_automatically => format!(
            "Host {host} is about to fail. Its workloads move to healthier hosts. Run `palisade health {host}` to see whether any have to stay"
        ),
        PartHealth::HostFailing => format!(
            "Host {host} is about to fail. To move its workloads away, run `palisade host drain {host}`"
        ),
        PartHealth::Warning | PartHealth::Fault if report.has_recovered => {
            format!("After the repair, run {accept_command}")
        }
        PartHealth::Warning | PartHealth::Fault if report.reading.has_lost_redundancy => format!(
            "Host {host} has lost redundancy, but keeps running. If this is intended, run {accept_command}"
        ),
        PartHealth::Ok | PartHealth::NotChecked | PartHealth::Warning | PartHealth::Fault => {
            format!("If this is intended, run {accept_command}")
        }
    };
    if *state == PartHealth::HostFailing && is_past_error(&report.reading) {
        advice += &format!(". After the repair, run {accept_command}");
    }
    advice
}
