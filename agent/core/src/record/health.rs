//! Records of the health of this host, and of alarms.

use serde::{Deserialize, Serialize};

use super::{AlarmCode, AlarmSubject, Record};
use crate::health::ProbeVerdict;
use palisade_config::ProbeLevel;

/// The verdict of a probe on this host changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The probe's name.
    pub probe: String,
    /// The probe's level.
    pub level: ProbeLevel,
    /// The new verdict.
    pub verdict: ProbeVerdict,
    /// The reason, unless the verdict is healthy.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Probe {
    fn sentence(&self) -> String {
        let Self { probe, level, verdict, reason: why } = self;
        let level = level.name();
        match verdict {
            ProbeVerdict::Healthy => format!("{level} {probe} is healthy again"),
            ProbeVerdict::Unknown | ProbeVerdict::Degraded | ProbeVerdict::Failed => {
                format!("{level} {probe} is {verdict}: {why}")
            }
        }
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// An alarm was raised: a person should look at something. It is recorded once, when it begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The alarm's sentence.
    #[serde(rename = "what")]
    pub message: String,
    /// The alarm's code. `None` in records of the first release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// The subject of the alarm.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for Alarm {
    fn sentence(&self) -> String {
        format!("ALARM: {}", self.message)
    }
}

/// The cause of an alarm is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmCleared {
    /// The alarm's sentence.
    #[serde(rename = "what")]
    pub message: String,
    /// The alarm's code. `None` in records of the first release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// The subject of the alarm.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for AlarmCleared {
    fn sentence(&self) -> String {
        format!("alarm over: {}", self.message)
    }
}
