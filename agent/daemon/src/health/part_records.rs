//! Writes an event to the audit log and to telemetry whenever an alarm about one of this host's parts (a
//! drive, a fan and so on) is raised, changes or is cleared.
//!
//! A measured value that merely drifts, such as the speed of a slow fan, does not count as a change.

use palisade_client::health::{PartAlarm, PartHealth, PartReport, PartTracking};
use palisade_core::record::{Alarm, AlarmCleared, AlarmSubject, Event};
use tokio::sync::mpsc;

use super::SharedHealth;
use super::part_findings::PartFindings;
use crate::api::ApiRequest;

/// Watches the alarms, and sends an event to the agent's run loop for each change. Returns when that loop has
/// ended.
pub(super) async fn run(findings: PartFindings, host: String, requests: mpsc::Sender<ApiRequest>) {
    let mut alarms = findings.alarms();
    let mut recorded = Vec::new();
    loop {
        let current = alarms.borrow_and_update().clone();
        let parts =
            if current.is_empty() { Vec::new() } else { findings.lock().part_reports(SharedHealth::now()) };
        for event in record_changes(&mut recorded, current, &parts, &host) {
            if requests.send(ApiRequest::RecordEvent(Box::new(event))).await.is_err() {
                return;
            }
        }
        if alarms.changed().await.is_err() {
            return;
        }
    }
}

struct RecordedAlarm {
    alarm: PartAlarm,
    /// A key that identifies the problem. Unlike the alarm's message, the key contains no measured values.
    condition: String,
}

impl RecordedAlarm {
    fn has_same_subject(&self, other: &Self) -> bool {
        self.alarm.code == other.alarm.code && self.alarm.part == other.alarm.part
    }
}

/// Returns the events for the differences between `recorded` and `alarms`, and updates `recorded`.
fn record_changes(
    recorded: &mut Vec<RecordedAlarm>,
    alarms: Vec<PartAlarm>,
    parts: &[PartReport],
    host: &str,
) -> Vec<Event> {
    let subject = |alarm: &PartAlarm| AlarmSubject {
        host: Some(host.to_owned()),
        host_part: Some(alarm.part.clone()),
        ..AlarmSubject::default()
    };
    let current: Vec<RecordedAlarm> = alarms
        .into_iter()
        .map(|alarm| RecordedAlarm { condition: condition_key(parts, &alarm.part), alarm })
        .collect();
    let mut events: Vec<Event> = Vec::new();
    for old in recorded.iter().filter(|old| !current.iter().any(|new| new.has_same_subject(old))) {
        let alarm = &old.alarm;
        events.push(
            AlarmCleared { message: alarm.message.clone(), code: Some(alarm.code), subject: subject(alarm) }
                .into(),
        );
    }
    for new in &current {
        if !recorded.iter().any(|old| old.has_same_subject(new) && old.condition == new.condition) {
            let alarm = &new.alarm;
            events.push(
                Alarm { message: alarm.message.clone(), code: Some(alarm.code), subject: subject(alarm) }
                    .into(),
            );
        }
    }
    *recorded = current;
    events
}

/// Combines the active findings about the part `id` into one key. There can be several, because two checks
/// can report on the same file system.
fn condition_key(parts: &[PartReport], id: &str) -> String {
    let mut condition = String::new();
    for PartReport { reading, .. } in
        parts.iter().filter(|report| report.reading.id == id && report.has_active_finding())
    {
        condition += reading.state.name();
        // `finding_key` distinguishes one finding from the next. It is left out for warnings from an event
        // log, because a worn memory module can log new errors constantly, and each would count as a change.
        if reading.tracking != PartTracking::LogEntry || reading.state != PartHealth::Warning {
            condition += &reading.finding_key;
        }
    }
    condition
}

#[cfg(test)]
mod tests {
    use palisade_client::health::{PartGroup, PartReading};
    use palisade_core::record::AlarmCode::{HostFailing, HostPartFaulty};

    use super::*;

    #[test]
    fn alarm_changes_are_recorded_once_and_drifting_values_are_ignored() {
        let mut recorded = Vec::new();
        for (finding, expected) in [
            (Some((HostPartFaulty, "slow", "900 rpm")), "ALARM: 900 rpm"),
            (Some((HostPartFaulty, "slow", "880 rpm")), ""),
            (Some((HostPartFaulty, "stopped", "0 rpm")), "ALARM: 0 rpm"),
            (Some((HostFailing, "hot", "hot")), "alarm over: 0 rpm, ALARM: hot"),
            (None, "alarm over: hot"),
            (None, ""),
        ] {
            let mut alarms = Vec::new();
            let mut parts = Vec::new();
            if let Some((code, key, message)) = finding {
                alarms.push(PartAlarm {
                    code,
                    part: "FAN1".to_owned(),
                    message: message.to_owned(),
                    blocks_placement: false,
                    affects_placement: true,
                });
                parts.push(PartReport {
                    check: "bmc".to_owned(),
                    reading: PartReading::ok(PartGroup::Cooling, "FAN1", "").with_finding(
                        PartHealth::Fault,
                        key,
                        message,
                    ),
                    last_reading_state: PartHealth::Fault,
                    is_confirmed: true,
                    is_accepted: false,
                    has_recovered: false,
                });
            }
            let events = record_changes(&mut recorded, alarms, &parts, "a");
            assert_eq!(events.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "), expected);
        }
    }
}
