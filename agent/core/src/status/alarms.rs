//! The alarms in a [`Status`].
//!
//! The first release reported only the alarms' messages. To stay compatible, the JSON keeps the messages and
//! the codes in two parallel lists. The methods here hide that from callers, and keep the lists aligned.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::record::{AlarmCode, AlarmSubject};

/// The subject to use for an alarm from the first release, which reported no subjects.
static WHOLE_CLUSTER: AlarmSubject = AlarmSubject {
    host: None,
    workload: None,
    device: None,
    probe: None,
    storage: None,
    site: None,
    plan_or_drill: None,
    host_part: None,
};

/// The machine-readable part of an active alarm, which is stable across releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmStatus {
    /// The kind of alarm.
    pub code: AlarmCode,
    /// What the alarm is about. Omitted from the JSON if the alarm is about the whole cluster.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
    /// How long the alarm has been active. Absent if it began before this host joined the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "for_ms")]
    pub active_for_ms: Option<u64>,
}

/// An active alarm with both its message and its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveAlarm<'a> {
    /// The message for the operator.
    pub message: &'a str,
    /// The kind of alarm. This is [`AlarmCode::Other`] for an agent of the first release, which reports no
    /// codes.
    pub code: AlarmCode,
    /// What the alarm is about.
    pub subject: &'a AlarmSubject,
    /// How long the alarm has been active, if that is known.
    pub active_for_ms: Option<u64>,
}

impl ActiveAlarm<'_> {
    /// Whether the alarm is about the workload `name`.
    #[must_use]
    pub fn is_about_workload(&self, name: &str) -> bool {
        self.subject.workload.as_deref() == Some(name)
    }
}

impl Status {
    /// Returns the active alarms.
    pub fn active_alarms(&self) -> impl Iterator<Item = ActiveAlarm<'_>> + Clone {
        self.alarms.iter().enumerate().map(|(index, message)| {
            let details = self.alarm_codes.get(index);
            ActiveAlarm {
                message,
                code: details.map_or(AlarmCode::Other, |alarm| alarm.code),
                subject: details.map_or(&WHOLE_CLUSTER, |alarm| &alarm.subject),
                active_for_ms: details.and_then(|alarm| alarm.active_for_ms),
            }
        })
    }

    /// Returns the first active alarm with the given code.
    #[must_use]
    pub fn alarm(&self, code: AlarmCode) -> Option<ActiveAlarm<'_>> {
        self.active_alarms().find(|alarm| alarm.code == code)
    }

    /// Adds an alarm about this host.
    pub fn add_alarm(&mut self, code: AlarmCode, message: String) {
        self.add_alarm_about(
            code,
            AlarmSubject { host: Some(self.host.clone()), ..AlarmSubject::default() },
            message,
        );
    }

    /// Adds an alarm about `subject`. An alarm about a lost network is listed first, because it is the likely
    /// cause of the others.
    pub fn add_alarm_about(&mut self, code: AlarmCode, subject: AlarmSubject, message: String) {
        let index = if code == AlarmCode::NetworkLost { 0 } else { self.alarms.len() };
        self.alarms.insert(index, message);
        // The codes of earlier alarms may be missing, and the two lists must stay aligned.
        let placeholder =
            AlarmStatus { code: AlarmCode::Other, subject: AlarmSubject::default(), active_for_ms: None };
        self.alarm_codes.resize(self.alarms.len() - 1, placeholder);
        self.alarm_codes.insert(index, AlarmStatus { code, subject, active_for_ms: None });
    }
}
