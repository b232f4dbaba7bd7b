//! Tracks one part of a host, such as a fan or a drive, from one reading to the next.
//!
//! A *finding* is something wrong with the part. A single reading can be wrong, so it takes several readings
//! in a row to confirm a finding or to end one. Some findings only show over time, such as a disk that is
//! filling up. An *acceptance* is an operator's acknowledgement of a finding, which silences its alarm.

use std::collections::{BTreeMap, btree_map};

use palisade_config::HostCheckSettings;
use palisade_core::health::{CorrectedMemoryErrors, Hysteresis, ProbeVerdict, Trend};
use palisade_proto::{Duration, Time};

use super::{RETURN_DELAY, covers, installed, is_past_error};
use crate::health::{Measure, MeasureKind, PartGroup, PartHealth, PartReading, PartTracking};

/// The fill level below which a growing disk raises no alarm, because a new disk is often filled on purpose.
const FILL_WARNING_MIN_PERCENT: f64 = 60.0;

/// A part's entry in the map of acceptances, which holds the accepted state and finding key.
type AcceptanceEntry<'a> = btree_map::Entry<'a, String, (PartHealth, String)>;

#[derive(Debug)]
pub(super) struct TrackedPart {
    pub(super) last_reading: PartReading,
    pub(super) hysteresis: Hysteresis,
    pub(super) confirmed_finding: Option<PartReading>,
    /// When the part stopped indicating that the host was about to fail.
    pub(super) recovered_at: Option<Time>,
    /// The highest number of links or paths that the part has had.
    pub(super) max_link_count: usize,
    /// Whether the part is built in, so that its disappearance is a fault.
    pub(super) is_installed: bool,
    /// The number of consecutive readings that were either healthy or worse than the accepted finding.
    pub(super) uncovered_readings: u32,
    fill_trends: BTreeMap<String, Trend>,
    corrected_errors: CorrectedMemoryErrors,
}

impl TrackedPart {
    pub(super) fn new(last_reading: PartReading) -> Self {
        // Start as healthy, so that even a finding in the very first reading has to be confirmed.
        let mut hysteresis = Hysteresis::default();
        hysteresis.observe(ProbeVerdict::Healthy, 1, 1);
        Self {
            last_reading,
            hysteresis,
            confirmed_finding: None,
            recovered_at: None,
            max_link_count: 0,
            is_installed: false,
            uncovered_readings: 0,
            fill_trends: BTreeMap::new(),
            corrected_errors: CorrectedMemoryErrors::default(),
        }
    }

    /// Returns the confirmed finding, or else the unconfirmed one in the last reading.
    pub(super) fn finding(&self) -> Option<&PartReading> {
        match &self.confirmed_finding {
            Some(finding) => Some(finding),
            None if self.last_reading.state.is_finding() => Some(&self.last_reading),
            None => None,
        }
    }

    /// Whether the part must still be tracked when its check no longer lists it.
    pub(super) fn needs_tracking(&self) -> bool {
        self.confirmed_finding.is_some()
            || self.recovered_at.is_some()
            || self.uncovered_readings > 0
            || self.is_installed
    }

    /// Whether the finding is that the part has disappeared.
    pub(super) fn is_missing(&self) -> bool {
        self.finding().is_some_and(|finding| {
            let can_go_missing =
                finding.group == PartGroup::Drives || finding.tracking == PartTracking::Array;
            can_go_missing && finding.finding_key == installed::MISSING_KEY
        })
    }

    /// Whether the last reading shows a change that is not confirmed yet.
    pub(super) fn is_changing(&self) -> bool {
        let last_verdict = verdict_of(self.last_reading.state);
        last_verdict != ProbeVerdict::Unknown && last_verdict != self.hysteresis.verdict()
    }

    /// Processes a new reading. This can confirm or end a finding, and can end the part's acceptance.
    pub(super) fn observe(
        &mut self,
        reading: PartReading,
        acceptance: AcceptanceEntry<'_>,
        settings: &HostCheckSettings,
        now: Time,
    ) {
        self.is_installed |= reading.tracking == PartTracking::Installed;
        self.last_reading = self.add_trend_findings(reading, now);
        if !is_past_error(&self.last_reading)
            && let Some(finding) = self.unaccepted_past_error(&acceptance)
        {
            self.last_reading = finding.clone();
        }
        self.recovered_at.take_if(|time| now >= time.after(RETURN_DELAY));

        let last_verdict = verdict_of(self.last_reading.state);
        if last_verdict == ProbeVerdict::Unknown {
            return;
        }

        let was_failing = self.confirmed_finding.as_ref().is_some_and(|finding| {
            finding.state == PartHealth::HostFailing && !is_covered(&acceptance, finding)
        });
        self.expire_acceptance(acceptance, settings);
        self.update_confirmed_finding(last_verdict, settings);
        if self.hysteresis.verdict() == ProbeVerdict::Failed {
            self.recovered_at = None;
        } else if was_failing {
            self.recovered_at = Some(now);
        }
    }

    /// Returns the confirmed finding if it records a past error, such as a log entry, that nobody has
    /// accepted. Healthy readings do not end such a finding.
    fn unaccepted_past_error(&self, acceptance: &AcceptanceEntry<'_>) -> Option<&PartReading> {
        self.confirmed_finding
            .as_ref()
            .filter(|finding| is_past_error(finding) && !is_covered(acceptance, finding))
    }

    /// Removes the acceptance once enough readings in a row were either healthy or worse than the accepted
    /// one.
    fn expire_acceptance(&mut self, acceptance: AcceptanceEntry<'_>, settings: &HostCheckSettings) {
        let AcceptanceEntry::Occupied(acceptance) = acceptance else { return };
        if covers(acceptance.get(), &self.last_reading) {
            self.uncovered_readings = 0;
        } else {
            self.uncovered_readings += 1;
        }
        if self.uncovered_readings >= settings.recovery_threshold {
            acceptance.remove();
            self.uncovered_readings = 0;
        }
    }

    fn update_confirmed_finding(&mut self, last_verdict: ProbeVerdict, settings: &HostCheckSettings) {
        let readings_to_confirm =
            if is_past_error(&self.last_reading) { 1 } else { settings.failure_threshold };
        self.hysteresis.observe(last_verdict, readings_to_confirm, settings.recovery_threshold);

        let has_degraded_finding =
            self.confirmed_finding.as_ref().is_some_and(|finding| finding.state != PartHealth::HostFailing);
        match self.hysteresis.verdict() {
            ProbeVerdict::Healthy | ProbeVerdict::Unknown => self.confirmed_finding = None,
            verdict if verdict == last_verdict => self.confirmed_finding = Some(self.last_reading.clone()),
            // The recent readings were mixed. They confirm a fault, but not that the host is about to fail.
            ProbeVerdict::Degraded if !has_degraded_finding => {
                let finding = if self.last_reading.state.is_finding() {
                    Some(self.last_reading.clone())
                } else {
                    self.confirmed_finding.take()
                };
                self.confirmed_finding =
                    finding.map(|finding| PartReading { state: PartHealth::Fault, ..finding });
            }
            ProbeVerdict::Degraded | ProbeVerdict::Failed => {}
        }
    }

    /// Adds the findings that only a comparison with earlier readings reveals.
    fn add_trend_findings(&mut self, reading: PartReading, now: Time) -> PartReading {
        let mut reading = self.add_lost_link_finding(reading);
        for measurement in reading.measurements.clone() {
            let Some(warning) = self.observe_measurement(&reading.name, measurement, now) else { continue };
            if !reading.finding_key.contains(warning.key) {
                reading.is_alarm_redundant = false;
                reading = reading.with_finding(PartHealth::Warning, warning.key, &warning.description);
            }
        }
        reading
    }

    fn add_lost_link_finding(&mut self, mut reading: PartReading) -> PartReading {
        let Some(link_count) = reading.link_count else { return reading };
        self.max_link_count = self.max_link_count.max(link_count);
        if link_count == self.max_link_count {
            return reading;
        }

        let description = format!(
            "{} has only {link_count} of the {} links or paths that it had",
            reading.name, self.max_link_count
        );
        reading.has_lost_redundancy |= link_count > 0 && !reading.state.is_finding();
        reading.breaks_network |= link_count == 0 && reading.group == PartGroup::Network;
        reading.with_finding(PartHealth::Fault, &format!("only {link_count}"), &description)
    }

    fn observe_measurement(
        &mut self,
        part_name: &str,
        measurement: Measure,
        now: Time,
    ) -> Option<TrendWarning> {
        match measurement.kind {
            MeasureKind::Plain | MeasureKind::CriticalTemperature(_) => None,
            MeasureKind::FillPercent => {
                let trend = self.fill_trends.entry(measurement.metric).or_default();
                let time_left = trend.observe(now, measurement.value, 100.0)?;
                if measurement.value < FILL_WARNING_MIN_PERCENT {
                    return None;
                }
                let description = format!(
                    "{} will be full in about {}, if it keeps growing",
                    part_name,
                    format_time_left(time_left)
                );
                Some(TrendWarning { key: "filling", description })
            }
            MeasureKind::CorrectedErrors => {
                // The cast saturates.
                let errors = self.corrected_errors.observe(now, measurement.value as u64)?;
                let description = format!(
                    "{part_name} had {errors} corrected errors within a day. Replace the module soon"
                );
                Some(TrendWarning { key: "wearing", description })
            }
        }
    }
}

struct TrendWarning {
    /// See [`PartReading::finding_key`].
    key: &'static str,
    description: String,
}

fn is_covered(acceptance: &AcceptanceEntry<'_>, finding: &PartReading) -> bool {
    match acceptance {
        AcceptanceEntry::Occupied(acceptance) => covers(acceptance.get(), finding),
        AcceptanceEntry::Vacant(_) => false,
    }
}

/// Maps the state of a part to the scale that [`Hysteresis`] uses.
pub(super) fn verdict_of(state: PartHealth) -> ProbeVerdict {
    match state {
        PartHealth::Ok => ProbeVerdict::Healthy,
        PartHealth::Warning | PartHealth::Fault => ProbeVerdict::Degraded,
        PartHealth::HostFailing => ProbeVerdict::Failed,
        PartHealth::NotChecked => ProbeVerdict::Unknown,
    }
}

fn format_time_left(time_left: Duration) -> String {
    match time_left.0.div_ceil(60_000) {
        minutes @ ..90 => format!("{minutes} min"),
        minutes @ ..2160 => format!("{} hours", (minutes + 30) / 60),
        _ => "two days".to_owned(),
    }
}
