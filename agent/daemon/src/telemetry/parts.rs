//! Builds the telemetry message that lists the state and the measured value of each *part* of this host
//! (drives, fans, power supplies and so on), and decides when to publish it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::SystemTime;

use palisade_client::health::{FindingTracker, PartGroup, PartHealth, PartReport};
use palisade_os::time::unix_ms;
use palisade_proto::{Duration, Time};
use serde::Serialize;

use super::SCHEMA_VERSION;

/// How often the message is published while no part changes its state. Measured values change with every
/// reading, and a server can have hundreds of parts, so publishing every change would be wasteful.
const VALUES_INTERVAL: Duration = Duration::secs(60);

/// A summary of the last published message, which determines when the next one is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishedParts {
    published_at: Time,
    states_hash: u64,
}

/// A message of `palisade/<cluster>/host/<host>/parts`.
#[derive(Serialize)]
struct PartsMessage<'a> {
    schema: u32,
    time_ms: u64,
    parts: Vec<PartEntry<'a>>,
}

/// One part. The entry is flat, so that a time-series database can store it as one data point.
#[derive(Serialize)]
struct PartEntry<'a> {
    check: &'a str,
    id: &'a str,
    group: PartGroup,
    name: &'a str,
    state: PartHealth,
    severity: u8,
    value: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metric: Option<&'a str>,
    finding: &'a str,
    is_confirmed: bool,
    is_accepted: bool,
}

/// Encodes a new message if a state has changed since `last`, or if [`VALUES_INTERVAL`] has passed. Returns
/// `None` before any part has been checked, so that the broker keeps its retained message.
pub(super) fn encode_if_due(
    tracker: &FindingTracker,
    last: Option<PublishedParts>,
    now: Time,
    wall_time: SystemTime,
) -> Option<(Vec<u8>, PublishedParts)> {
    let reports = tracker.part_reports(now);
    let states_hash = hash_states(&reports);
    let is_current = last.is_some_and(|last| {
        last.states_hash == states_hash && now < last.published_at.after(VALUES_INTERVAL)
    });
    if is_current || reports.is_empty() {
        return None;
    }

    let measurements = tracker.main_measurements();
    let mut parts = Vec::with_capacity(reports.len());
    for PartReport { check, reading, is_confirmed, is_accepted, .. } in &reports {
        let measurement = measurements.get(&(check.as_str(), reading.id.as_str()));
        parts.push(PartEntry {
            check,
            id: &reading.id,
            group: reading.group,
            name: &reading.name,
            state: reading.state,
            severity: reading.state.severity(),
            value: &reading.value,
            number: measurement.map(|measurement| measurement.value),
            metric: measurement.map(|measurement| measurement.metric.as_str()),
            finding: &reading.finding,
            is_confirmed: *is_confirmed,
            is_accepted: *is_accepted,
        });
    }
    let message = PartsMessage { schema: SCHEMA_VERSION, time_ms: unix_ms(wall_time), parts };
    // Serializing strings and numbers cannot fail.
    Some((
        serde_json::to_vec(&message).unwrap_or_default(),
        PublishedParts { published_at: now, states_hash },
    ))
}

fn hash_states(reports: &[PartReport]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for PartReport { reading, is_confirmed, is_accepted, .. } in reports {
        (&reading.id, reading.state.name(), &reading.finding_key, is_confirmed, is_accepted)
            .hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
pub(super) mod tests {
    use palisade_client::health::{CheckResult, MeasureKind, PartReading};
    use palisade_config::{HostCheckSettings, ProbeLevel};

    use super::*;

    /// Returns the findings of a host with a temperature sensor and a power supply.
    pub(in crate::telemetry) fn example_tracker(degrees: f64, has_supply_failed: bool) -> FindingTracker {
        let thermometer = PartReading::ok(PartGroup::Cooling, "CPU Temp", &format!("{degrees} °C"))
            .with_measurement("temperature CPU Temp", degrees, MeasureKind::Plain);
        let mut supply = PartReading::ok(PartGroup::Power, "power supply 2", "present").with_id("PS2");
        if has_supply_failed {
            supply = supply.with_finding(PartHealth::Fault, "failed", "power supply 2 has failed");
        }
        let result = CheckResult {
            check: "bmc".to_owned(),
            level: ProbeLevel::Readiness,
            next_run_in_ms: 30_000,
            is_complete: true,
            parts: vec![thermometer, supply],
            bmc_progress: None,
        };
        let mut tracker = FindingTracker::default();
        for _ in 0..3 {
            tracker.record_result(result.clone(), &HostCheckSettings::default(), Duration::secs(15), Time(0));
        }
        tracker
    }

    #[test]
    fn a_new_state_is_published_at_once_and_a_new_value_after_a_minute() {
        let wall_time = SystemTime::now();
        assert!(encode_if_due(&FindingTracker::default(), None, Time(0), wall_time).is_none());
        let (_, first) = encode_if_due(&example_tracker(41.0, false), None, Time(0), wall_time).unwrap();
        for (degrees, has_supply_failed, now_ms, is_due) in
            [(42.0, false, 10_000, false), (42.0, false, 60_000, true), (41.0, true, 10_000, true)]
        {
            let tracker = example_tracker(degrees, has_supply_failed);
            assert_eq!(
                encode_if_due(&tracker, Some(first), Time(now_ms), wall_time).is_some(),
                is_due,
                "{now_ms}"
            );
        }
    }
}
