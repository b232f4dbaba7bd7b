//! From single readings to findings that last: what is confirmed, what is accepted, and which check is due.

mod acceptance;
mod installed;
mod remembered;

use std::collections::BTreeMap;

use palisade_config::{FailurePolicy, HostCheckSettings, ProbeLevel};
use palisade_core::health::{
    CorrectedMemoryErrors, Hysteresis, ProbeFinding, ProbeReport, ProbeVerdict, Trend,
};
use palisade_core::record::AlarmCode;
use palisade_proto::{Duration, Time};
use serde::{Deserialize, Serialize};

use super::{
    BMC_CHECK, CheckResult, MeasureKind, PartGroup, PartHealth, PartReading, PartReport, PartTracking,
};
use acceptance::covers;
pub use remembered::RememberedParts;

/// The most parts of one check, and the most acceptances (SAFE-12). A large board has some two hundred sensors.
const PARTS_MAX: usize = 400;
/// The most checks (SAFE-12).
const CHECKS_MAX: usize = 32;
/// One cause, such as a cable to a SAN, can show at a hundred parts. A check raises so many alarms at most.
const ALARMS_MAX: usize = 8;
/// A host that has cooled down because its workloads have left would heat up again. So they stay away for this time.
const RETURN_DELAY: Duration = Duration::secs(24 * 3600);
/// Below this percentage, growth is no reason for an alarm: a new disk is often being filled.
const FILLING_FROM: f64 = 60.0;
/// A result counts as missing after three intervals and this time.
const LATE: Duration = Duration::secs(120);

/// The state of all parts of one host. [`RememberedParts`] and [`AcceptedFindings`] outlive a reboot.
#[derive(Debug, Default)]
pub struct FindingTracker {
    checks: BTreeMap<String, Check>,
    accepted: AcceptedFindings,
    bmc_memory: String,
    has_read_event_log: bool,
}

/// The findings that operators have accepted, by the check and the id of their part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedFindings {
    findings: BTreeMap<String, (PartHealth, String)>,
}

/// An alarm about a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartAlarm {
    /// Its code.
    pub code: AlarmCode,
    /// The id of the part.
    pub part: String,
    /// Its sentences.
    pub message: String,
    /// Whether the host is about to fail, or was lately.
    pub blocks_placement: bool,
    /// Whether the cluster prefers other hosts because of this alarm.
    pub affects_placement: bool,
}

#[derive(Debug)]
struct Check {
    level: ProbeLevel,
    read: Time,
    every: Duration,
    /// `None`: at once.
    due: Option<Time>,
    /// `false`: the parts are only remembered from an earlier agent.
    has_run: bool,
    parts: Vec<Part>,
}

#[derive(Debug)]
struct Part {
    last: PartReading,
    course: Hysteresis,
    confirmed: Option<PartReading>,
    /// When it stopped showing that the host was about to fail.
    recovered: Option<Time>,
    /// The most members that it has had.
    members: usize,
    /// Whether its disappearance is a fault.
    is_installed: bool,
    /// The readings in a row that its acceptance does not cover.
    differing: u32,
    trends: BTreeMap<String, Trend>,
    errors: CorrectedMemoryErrors,
}

impl FindingTracker {
    /// The checks that need not run before `until`.
    #[must_use]
    pub fn checks_not_due(&self, until: Time) -> Vec<String> {
        self.checks
            .iter()
            .filter(|(_, check)| check.due.is_some_and(|due| due > until))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether a known check has to run before `until`, or none is known.
    #[must_use]
    pub fn is_due(&self, until: Time) -> bool {
        self.checks.is_empty() || self.checks_not_due(until).len() < self.checks.len()
    }

    /// Makes each check due, such as after a new password for the BMC.
    pub fn make_all_due(&mut self) {
        self.checks.values_mut().for_each(|check| check.due = None);
    }

    /// Takes the result of a check that began at `now`. A change is read again after `soon`.
    pub fn record_result(
        &mut self,
        result: CheckResult,
        settings: &HostCheckSettings,
        soon: Duration,
        now: Time,
    ) {
        let CheckResult {
            check: name,
            level,
            next_run_in_ms: every_ms,
            is_complete,
            parts: mut items,
            bmc_progress,
        } = result;
        if let Some(progress) = bmc_progress {
            self.bmc_memory = progress.memory;
            self.has_read_event_log |= !progress.is_log_pending;
        }
        if self.checks.len() >= CHECKS_MAX && !self.checks.contains_key(&name) {
            return;
        }
        let mut before = self.checks.remove(&name).map(|check| check.parts).unwrap_or_default();
        let mut parts: Vec<Part> = Vec::new();
        items.truncate(PARTS_MAX);
        installed::match_with_known(&mut items, &mut before);
        for mut item in items {
            let twins = parts.iter().filter(|part| part.last.id.split('#').next() == Some(&item.id)).count();
            if twins > 0 {
                item.id = format!("{}#{}", item.id, twins + 1);
            }
            let known = before.iter().position(|part| part.last.id == item.id).map(|at| before.remove(at));
            let mut part = known.unwrap_or_else(|| Part::new(item.clone()));
            part.see(item, self.accepted.findings.entry(key(&name, &part.last.id)), settings, now);
            parts.push(part);
        }
        // A reading that has failed says nothing about the number of links.
        let is_kept = |part: &Part| part.is_open() || (!is_complete && part.members > 0);
        before.retain(is_kept);
        // Some parts are listed only while they have a fault. Their acceptance must end too, also after a reboot.
        for id in self.accepted.findings.keys().filter_map(|known| known.strip_prefix(&key(&name, ""))) {
            if is_complete && !parts.iter().chain(&before).any(|part| part.last.id == id) {
                before.push(Part::new(PartReading {
                    id: id.to_owned(),
                    ..PartReading::ok(PartGroup::Board, id, "")
                }));
            }
        }
        // A finding ends only by a reading.
        for mut part in before.into_iter().take(PARTS_MAX) {
            let is_accepted = part.confirmed.as_ref().is_some_and(|finding| self.is_accepted(&name, finding));
            let gone = installed::reading_of_absent(&part, is_complete, is_accepted);
            part.see(gone, self.accepted.findings.entry(key(&name, &part.last.id)), settings, now);
            parts.extend(Some(part).filter(is_kept));
        }
        let every = Duration(every_ms);
        let pause = if is_complete && parts.iter().any(Part::is_changing) { every.min(soon) } else { every };
        self.checks.insert(
            name,
            Check { level, read: now, every, due: Some(now.after(pause)), has_run: true, parts },
        );
    }

    /// What the check of the BMC has asked to get back.
    #[must_use]
    pub fn bmc_memory(&self) -> &str {
        &self.bmc_memory
    }

    /// Whether the BMC's event log has been read to its end since the agent started, or there is no log to read.
    #[must_use]
    pub fn has_read_event_log(&self) -> bool {
        self.has_read_event_log
    }

    /// Accepts the findings at the parts with this id or name, and returns them.
    ///
    /// # Errors
    /// No such part has a finding. The text names those that have one.
    pub fn accept(&mut self, id: &str, now: Time) -> Result<Vec<PartReading>, String> {
        let found: Vec<PartReport> =
            self.all_rows(now).filter(|row| row.reading.state.is_finding()).collect();
        let is_named = |row: &&PartReport| {
            row.reading.id.eq_ignore_ascii_case(id) || row.reading.name.eq_ignore_ascii_case(id)
        };
        let exact: Vec<&PartReport> = found.iter().filter(|row| row.reading.id == id).collect();
        let mut meant = if exact.is_empty() { found.iter().filter(is_named).collect() } else { exact };
        if meant.is_empty() {
            let open: Vec<&str> =
                found.iter().filter(|row| !row.is_accepted).map(|row| row.reading.id.as_str()).collect();
            let others = if open.is_empty() {
                "No part has one".to_owned()
            } else {
                format!("Write one of: {}", open.join(", "))
            };
            return Err(format!("{} has no finding. {others}", super::sanitize_device_text(id)));
        }
        // A second cord that is missing also shows as a lost redundancy.
        let follows = |row: &&PartReport| {
            row.check == BMC_CHECK
                && row.reading.is_alarm_redundant
                && found.iter().filter(|cause| explains(cause, row)).all(|cause| meant.contains(&cause))
        };
        let consequences: Vec<&PartReport> = found.iter().filter(follows).collect();
        meant.extend(consequences);
        if self.accepted.findings.len() >= PARTS_MAX {
            self.accepted
                .findings
                .retain(|known, _| found.iter().any(|row| key(&row.check, &row.reading.id) == *known));
        }
        for PartReport { check, reading: item, .. } in &meant {
            let Some(Check { parts, .. }) = self.checks.get_mut(check) else { continue };
            // A part that was taken out on purpose is forgotten.
            parts.retain(|part| part.last.id != item.id || !part.is_missing());
            for part in parts.iter_mut().filter(|part| part.last.id == item.id) {
                (part.recovered, part.differing) = (None, 0);
                if let Some(finding) = part.finding() {
                    self.accepted
                        .findings
                        .insert(key(check, &item.id), (finding.state, finding.finding_key.clone()));
                }
            }
        }
        Ok(meant.into_iter().map(|row| row.reading.clone()).collect())
    }

    /// What has to outlive a reboot.
    #[must_use]
    pub fn accepted(&self) -> &AcceptedFindings {
        &self.accepted
    }

    /// Takes what was stored.
    pub fn restore_accepted(&mut self, accepted: AcceptedFindings) {
        self.accepted = accepted;
    }

    /// Every part. An accepted entry of the event log is over, and is left out.
    #[must_use]
    pub fn part_reports(&self, now: Time) -> Vec<PartReport> {
        self.all_rows(now)
            .filter(|row| !(row.is_accepted && row.reading.tracking == PartTracking::LogEntry))
            .collect()
    }

    fn all_rows(&self, now: Time) -> impl Iterator<Item = PartReport> {
        self.checks.iter().flat_map(move |(name, check)| self.rows_of(name, check, now))
    }

    fn is_accepted(&self, check: &str, reading: &PartReading) -> bool {
        self.accepted.findings.get(&key(check, &reading.id)).is_some_and(|accepted| covers(accepted, reading))
    }

    fn rows_of(&self, name: &str, check: &Check, now: Time) -> Vec<PartReport> {
        let is_late = now.since(check.read).0 > check.every.0.saturating_mul(3).saturating_add(LATE.0);
        let row = |part: &Part| {
            let mut item =
                PartReading { measurements: Vec::new(), ..part.finding().unwrap_or(&part.last).clone() };
            let is_accepted = self.is_accepted(name, &item);
            let recovered = part.recovered.filter(|at| now < at.after(RETURN_DELAY));
            if let Some(at) = recovered {
                if part.confirmed.is_none() {
                    item =
                        PartReading { id: item.id, ..PartReading::ok(item.group, &item.name, &item.value) };
                }
                let hours = at.after(RETURN_DELAY).since(now).0.div_ceil(3_600_000);
                let what =
                    format!("{} was critical, so workloads are kept away for another {hours} h", item.name);
                item = PartReading { is_alarm_redundant: false, ..item }.with_finding(
                    PartHealth::Warning,
                    "",
                    &what,
                );
            } else if is_late && item.state == PartHealth::Ok {
                item = item.not_checked(&format!("the check `{name}` has not ended in time"));
            }
            PartReport {
                check: name.to_owned(),
                last_reading_state: part.last.state,
                is_confirmed: part.confirmed.is_some() || recovered.is_some() || !item.state.is_finding(),
                is_accepted: is_accepted && recovered.is_none(),
                has_recovered: recovered.is_some(),
                reading: item,
            }
        };
        let mut rows: Vec<PartReport> = check.parts.iter().map(row).collect();
        // A fault that is accepted has no alarm that could tell of a redundancy which is lost later.
        let causes: Vec<PartReport> =
            rows.iter().filter(|row| row.reading.state.is_finding()).cloned().collect();
        for row in rows.iter_mut().filter(|row| row.check == BMC_CHECK && row.reading.is_alarm_redundant) {
            row.reading.is_alarm_redundant = causes.iter().any(|cause| explains(cause, row));
        }
        rows
    }

    /// The alarms of `host`, the worst first. `drains`: its workloads leave by themselves.
    #[must_use]
    pub fn alarms(&self, host: &str, drains: bool, now: Time) -> Vec<PartAlarm> {
        let mut all = Vec::new();
        for (name, check) in &self.checks {
            let mut rows: Vec<PartReport> = self.rows_of(name, check, now);
            rows.retain(|row| row.has_active_finding() && !row.reading.is_alarm_redundant);
            rows.sort_by_key(|row| {
                std::cmp::Reverse((
                    row.blocks_placement(),
                    row.affects_placement(),
                    row.reading.state.severity(),
                ))
            });
            let more = rows.len().saturating_sub(ALARMS_MAX);
            all.extend(rows.iter().take(ALARMS_MAX).map(|row| alarm(row, host, drains)));
            if let Some(last) = all.last_mut().filter(|_| more > 0) {
                last.message += &format!(". `palisade health {host}` shows {more} more of this kind");
            }
        }
        all.sort_by_key(|alarm| alarm.code != AlarmCode::HostFailing);
        all
    }

    /// Each check that has found a part, as monitoring lists probes.
    #[must_use]
    pub fn probe_reports(&self, now: Time) -> Vec<(ProbeLevel, ProbeReport)> {
        let report = |(name, check): (&String, &Check)| {
            let rows = self.rows_of(name, check, now);
            let found = grade(&rows, |item| item.state != PartHealth::Warning);
            let report = ProbeReport {
                name: name.clone(),
                kind: name.clone(),
                verdict: found.verdict,
                reason: found.reason,
                policy: FailurePolicy::Report,
                sample_age_ms: Some(now.since(check.read).0),
            };
            (check.level, report)
        };
        self.checks.iter().filter(|(_, check)| !check.parts.is_empty()).map(report).collect()
    }

    /// The first number in the last reading of each part that has one, by the part's check and id.
    #[must_use]
    pub fn main_measurements(&self) -> BTreeMap<(&str, &str), &super::Measure> {
        let mut all = BTreeMap::new();
        for (name, check) in &self.checks {
            for part in &check.parts {
                if let Some(measurement) = part.last.measurements.first() {
                    all.insert((name.as_str(), part.last.id.as_str()), measurement);
                }
            }
        }
        all
    }

    /// The grade for a probe of kind `bmc`. `None`: the BMC has not been read yet.
    #[must_use]
    pub fn bmc_finding(&self, now: Time) -> Option<ProbeFinding> {
        let rows = self.rows_of(BMC_CHECK, self.checks.get(BMC_CHECK).filter(|check| check.has_run)?, now);
        Some(grade(&rows, |item| item.fails_bmc_probe))
    }
}

fn key(check: &str, id: &str) -> String {
    format!("{check} {id}")
}

/// Whether the alarm about `cause` stands for a sensor that tells of several parts together.
fn explains(cause: &PartReport, summary: &PartReport) -> bool {
    (&cause.check, cause.reading.group) == (&summary.check, summary.reading.group)
        && cause.reading.state.severity() >= PartHealth::Fault.severity()
        && !cause.reading.is_alarm_redundant
        && !cause.is_accepted
}

fn grade(rows: &[PartReport], fails: fn(&PartReading) -> bool) -> ProbeFinding {
    let standing =
        || rows.iter().filter(|row| row.has_active_finding()).map(|row| &row.reading).take(ALARMS_MAX);
    let words =
        |fail: bool| standing().filter(|item| fails(item) == fail).map(|item| item.finding.clone()).collect();
    let found = ProbeFinding::worst(words(true), words(false));
    match rows.iter().find(|row| row.reading.state == PartHealth::NotChecked) {
        Some(row) if found.verdict == ProbeVerdict::Healthy => {
            ProbeFinding::unknown(format!("not checked: {}", row.reading.finding))
        }
        Some(_) | None => found,
    }
}

fn alarm(row: &PartReport, host: &str, drains: bool) -> PartAlarm {
    let PartReading { id, finding, state, .. } = &row.reading;
    let accept = format!("`palisade health accept {host} {id}`");
    let (code, mut advice) = match state {
        PartHealth::HostFailing if drains => (
            AlarmCode::HostFailing,
            format!(
                "Host {host} is about to fail. Its workloads move to healthier hosts. `palisade health {host}` shows any that have to stay"
            ),
        ),
        PartHealth::HostFailing => (
            AlarmCode::HostFailing,
            format!(
                "Host {host} is about to fail. To move its workloads away, run `palisade host drain {host}`"
            ),
        ),
        PartHealth::Warning | PartHealth::Fault if row.has_recovered => {
            (AlarmCode::HostPartFaulty, format!("After the repair, run {accept}"))
        }
        PartHealth::Warning | PartHealth::Fault if row.reading.has_lost_redundancy => (
            AlarmCode::HostPartFaulty,
            format!("Host {host} has lost redundancy, but keeps running. If this is intended, run {accept}"),
        ),
        PartHealth::Ok | PartHealth::NotChecked | PartHealth::Warning | PartHealth::Fault => {
            (AlarmCode::HostPartFaulty, format!("If this is intended, run {accept}"))
        }
    };
    if code == AlarmCode::HostFailing && is_past_error(&row.reading) {
        advice += &format!(". After the repair, run {accept}");
    }
    PartAlarm {
        code,
        part: id.clone(),
        message: format!("{finding}. {advice}"),
        blocks_placement: row.has_recovered || code == AlarmCode::HostFailing,
        affects_placement: row.affects_placement(),
    }
}

fn grade_of(state: PartHealth) -> ProbeVerdict {
    match state {
        PartHealth::Ok => ProbeVerdict::Healthy,
        PartHealth::Warning | PartHealth::Fault => ProbeVerdict::Degraded,
        PartHealth::HostFailing => ProbeVerdict::Failed,
        PartHealth::NotChecked => ProbeVerdict::Unknown,
    }
}

/// Whether the finding tells of an error that has happened. Further readings can neither confirm nor refute that.
fn is_past_error(reading: &PartReading) -> bool {
    matches!(reading.tracking, PartTracking::ErrorCounter | PartTracking::LogEntry)
}

type AcceptedEntry<'a> = std::collections::btree_map::Entry<'a, String, (PartHealth, String)>;

impl Part {
    fn new(last: PartReading) -> Self {
        let mut course = Hysteresis::default();
        // So the first finding needs its row of readings too.
        course.observe(ProbeVerdict::Healthy, 1, 1);
        Self {
            last,
            course,
            confirmed: None,
            recovered: None,
            members: 0,
            is_installed: false,
            differing: 0,
            trends: BTreeMap::new(),
            errors: CorrectedMemoryErrors::default(),
        }
    }

    fn finding(&self) -> Option<&PartReading> {
        self.confirmed.as_ref().or(Some(&self.last).filter(|last| last.state.is_finding()))
    }

    fn is_open(&self) -> bool {
        self.confirmed.is_some() || self.recovered.is_some() || self.differing > 0 || self.is_installed
    }

    fn is_missing(&self) -> bool {
        self.finding().is_some_and(|finding| {
            let can_go_missing =
                finding.group == PartGroup::Drives || finding.tracking == PartTracking::Array;
            can_go_missing && finding.finding_key == installed::MISSING
        })
    }

    /// The confirmed finding, if only an acceptance can end it and there is none.
    fn lasting_finding(&self, accepted: &AcceptedEntry<'_>) -> Option<&PartReading> {
        let finding = self.confirmed.as_ref().filter(|finding| is_past_error(finding))?;
        match accepted {
            AcceptedEntry::Occupied(accepted) if covers(accepted.get(), finding) => None,
            AcceptedEntry::Occupied(_) | AcceptedEntry::Vacant(_) => Some(finding),
        }
    }

    fn is_changing(&self) -> bool {
        ![ProbeVerdict::Unknown, self.course.verdict()].contains(&grade_of(self.last.state))
    }

    fn see(
        &mut self,
        item: PartReading,
        accepted: AcceptedEntry<'_>,
        settings: &HostCheckSettings,
        now: Time,
    ) {
        self.is_installed |= item.tracking == PartTracking::Installed;
        self.last = self.with_trends(item, now);
        if !is_past_error(&self.last)
            && let Some(finding) = self.lasting_finding(&accepted)
        {
            self.last = finding.clone();
        }
        self.recovered.take_if(|at| now >= at.after(RETURN_DELAY));
        let grade = grade_of(self.last.state);
        if grade == ProbeVerdict::Unknown {
            return;
        }
        let mut was_failing =
            self.confirmed.as_ref().filter(|item| item.state == PartHealth::HostFailing).cloned();
        if let AcceptedEntry::Occupied(accepted) = accepted {
            was_failing.take_if(|failing| covers(accepted.get(), failing));
            self.differing = if covers(accepted.get(), &self.last) { 0 } else { self.differing + 1 };
            if self.differing >= settings.recovery_threshold {
                accepted.remove();
                self.differing = 0;
            }
        }
        let readings_to_confirm = if is_past_error(&self.last) { 1 } else { settings.failure_threshold };
        self.course.observe(grade, readings_to_confirm, settings.recovery_threshold);
        match self.course.verdict() {
            ProbeVerdict::Healthy | ProbeVerdict::Unknown => self.confirmed = None,
            verdict if verdict == grade => self.confirmed = Some(self.last.clone()),
            // The readings of the row were mixed, so only the milder state is sure.
            ProbeVerdict::Degraded
                if self.confirmed.as_ref().is_none_or(|item| item.state == PartHealth::HostFailing) =>
            {
                let item = if self.last.state.is_finding() {
                    Some(self.last.clone())
                } else {
                    self.confirmed.take()
                };
                self.confirmed = item.map(|item| PartReading { state: PartHealth::Fault, ..item });
            }
            ProbeVerdict::Degraded | ProbeVerdict::Failed => {}
        }
        if self.course.verdict() == ProbeVerdict::Failed {
            self.recovered = None;
        } else if was_failing.is_some() {
            self.recovered = Some(now);
        }
    }

    /// Adds what only the course of its numbers shows.
    fn with_trends(&mut self, mut item: PartReading, now: Time) -> PartReading {
        if let Some(members) = item.link_count {
            self.members = self.members.max(members);
            if members < self.members {
                let what = format!(
                    "{} has only {members} of the {} links or paths that it had",
                    item.name, self.members
                );
                item.has_lost_redundancy |= members > 0 && !item.state.is_finding();
                item = item.with_finding(PartHealth::Fault, &format!("only {members}"), &what);
                item.breaks_network |= members == 0 && item.group == PartGroup::Network;
            }
        }
        for measure in item.measurements.clone() {
            let (condition, what) = match measure.kind {
                MeasureKind::Plain | MeasureKind::CriticalTemperature(_) => continue,
                MeasureKind::FillPercent => {
                    let left =
                        self.trends.entry(measure.metric).or_default().observe(now, measure.value, 100.0);
                    let Some(left) = left.filter(|_| measure.value >= FILLING_FROM) else { continue };
                    (
                        "filling",
                        format!(
                            "{} will be full in about {}, if it keeps growing",
                            item.name,
                            in_words(left)
                        ),
                    )
                }
                MeasureKind::CorrectedErrors => {
                    // The cast saturates.
                    let Some(errors) = self.errors.observe(now, measure.value as u64) else { continue };
                    (
                        "wearing",
                        format!(
                            "{} had {errors} corrected errors within a day. Replace the module soon",
                            item.name
                        ),
                    )
                }
            };
            if !item.finding_key.contains(condition) {
                item = PartReading { is_alarm_redundant: false, ..item }.with_finding(
                    PartHealth::Warning,
                    condition,
                    &what,
                );
            }
        }
        item
    }
}

fn in_words(left: Duration) -> String {
    match left.0.div_ceil(60_000) {
        minutes @ ..90 => format!("{minutes} min"),
        minutes @ ..2160 => format!("{} hours", (minutes + 30) / 60),
        _ => "two days".to_owned(),
    }
}

#[cfg(test)]
mod reboot_tests;
#[cfg(test)]
mod tests;
