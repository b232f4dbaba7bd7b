//! The alarms in a status. JSON has their sentences and their codes in two lists, because the first release had no codes.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::record::{AlarmCode, AlarmSubject};

/// The subject of an alarm of the first release.
static CLUSTER: AlarmSubject = AlarmSubject {
    host: None,
    workload: None,
    device: None,
    probe: None,
    storage: None,
    site: None,
    plan_or_drill: None,
    host_part: None,
};

/// Which alarm stands. Its words may change, these do not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmStatus {
    /// Which alarm.
    pub code: AlarmCode,
    /// The subject; absent for the whole cluster.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
    /// For how long it has stood; absent if it began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "for_ms")]
    pub active_for_ms: Option<u64>,
}

/// One active alarm, with its sentence and its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveAlarm<'a> {
    /// The sentence for people.
    pub message: &'a str,
    /// Which alarm. An agent of the first release reports no codes, so its alarms have [`AlarmCode::Other`].
    pub code: AlarmCode,
    /// The subject.
    pub subject: &'a AlarmSubject,
    /// For how long it has been active, if that is known.
    pub active_for_ms: Option<u64>,
}

impl ActiveAlarm<'_> {
    /// Whether the alarm is about this workload.
    #[must_use]
    pub fn is_about_workload(&self, name: &str) -> bool {
        self.subject.workload.as_deref() == Some(name)
    }
}

impl Status {
    /// The active alarms.
    pub fn active_alarms(&self) -> impl Iterator<Item = ActiveAlarm<'_>> + Clone {
        self.alarms.iter().enumerate().map(|(index, what)| {
            let coded = self.alarm_codes.get(index);
            ActiveAlarm {
                message: what,
                code: coded.map_or(AlarmCode::Other, |alarm| alarm.code),
                subject: coded.map_or(&CLUSTER, |alarm| &alarm.subject),
                active_for_ms: coded.and_then(|alarm| alarm.active_for_ms),
            }
        })
    }

    /// The first active alarm with this code.
    #[must_use]
    pub fn alarm(&self, code: AlarmCode) -> Option<ActiveAlarm<'_>> {
        self.active_alarms().find(|alarm| alarm.code == code)
    }

    /// Adds an alarm about this host.
    pub fn add_alarm(&mut self, code: AlarmCode, what: String) {
        self.add_alarm_about(
            code,
            AlarmSubject { host: Some(self.host.clone()), ..AlarmSubject::default() },
            what,
        );
    }

    /// Adds an alarm. A lost network explains the others, so it comes first.
    pub fn add_alarm_about(&mut self, code: AlarmCode, about: AlarmSubject, what: String) {
        let index = if code == AlarmCode::NetworkLost { 0 } else { self.alarms.len() };
        self.alarms.insert(index, what);
        // The codes of earlier alarms may be missing, and the two lists must stay aligned.
        let uncoded =
            AlarmStatus { code: AlarmCode::Other, subject: AlarmSubject::default(), active_for_ms: None };
        self.alarm_codes.resize(self.alarms.len() - 1, uncoded);
        self.alarm_codes.insert(index, AlarmStatus { code, subject: about, active_for_ms: None });
    }
}
