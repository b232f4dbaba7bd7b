//! The alarms in a status. JSON has their sentences and their codes in two lists, because the first release had no codes.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::record::{AlarmCode, Subject};

/// The subject of an alarm of the first release.
static CLUSTER: Subject = Subject {
    host: None,
    workload: None,
    device: None,
    probe: None,
    storage: None,
    site: None,
    note: None,
    part: None,
};

/// Which alarm stands. Its words may change, these do not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmStatus {
    /// Which alarm.
    pub code: AlarmCode,
    /// The subject; absent for the whole cluster.
    #[serde(default, skip_serializing_if = "Subject::is_cluster")]
    pub about: Subject,
    /// For how long it has stood; absent if it began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
}

/// One active alarm, with its sentence and its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveAlarm<'a> {
    /// The sentence for people.
    pub what: &'a str,
    /// Which alarm. An agent of the first release reports no codes, so its alarms have [`AlarmCode::Other`].
    pub code: AlarmCode,
    /// The subject.
    pub about: &'a Subject,
    /// For how long it has been active, if that is known.
    pub for_ms: Option<u64>,
}

impl ActiveAlarm<'_> {
    /// Whether the alarm is about this workload.
    #[must_use]
    pub fn is_about_workload(&self, name: &str) -> bool {
        self.about.workload.as_deref() == Some(name)
    }
}

impl Status {
    /// The active alarms.
    pub fn active_alarms(&self) -> impl Iterator<Item = ActiveAlarm<'_>> + Clone {
        self.alarms.iter().enumerate().map(|(index, what)| {
            let coded = self.alarm_codes.get(index);
            ActiveAlarm {
                what,
                code: coded.map_or(AlarmCode::Other, |alarm| alarm.code),
                about: coded.map_or(&CLUSTER, |alarm| &alarm.about),
                for_ms: coded.and_then(|alarm| alarm.for_ms),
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
        self.add_alarm_about(code, Subject { host: Some(self.host.clone()), ..Subject::default() }, what);
    }

    /// Adds an alarm. A lost network explains the others, so it comes first.
    pub fn add_alarm_about(&mut self, code: AlarmCode, about: Subject, what: String) {
        let index = if code == AlarmCode::NetworkLost { 0 } else { self.alarms.len() };
        self.alarms.insert(index, what);
        // The codes of earlier alarms may be missing, and the two lists must stay aligned.
        let uncoded = AlarmStatus { code: AlarmCode::Other, about: Subject::default(), for_ms: None };
        self.alarm_codes.resize(self.alarms.len() - 1, uncoded);
        self.alarm_codes.insert(index, AlarmStatus { code, about, for_ms: None });
    }
}
