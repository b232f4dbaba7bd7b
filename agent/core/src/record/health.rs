//! Audit log records about this host's health probes and alarms.

use serde::{Deserialize, Serialize};

use super::{AlarmCode, AlarmSubject, Record};
use crate::health::ProbeVerdict;
use palisade_config::ProbeLevel;

/// The verdict of a health probe on this host has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The probe's name in the configuration.
    pub probe: String,
    /// The aspect of health that the probe measures, such as liveness or capacity.
    pub level: ProbeLevel,
    /// The new verdict.
    pub verdict: ProbeVerdict,
    /// Why the probe is not healthy. Empty if it is healthy.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Probe {
    fn sentence(&self) -> String {
        let Self { probe, level, verdict, reason } = self;
        let level = level.name();
        match verdict {
            ProbeVerdict::Healthy => format!("{level} {probe} is healthy again"),
            ProbeVerdict::Unknown | ProbeVerdict::Degraded | ProbeVerdict::Failed => {
                format!("{level} {probe} is {verdict}: {reason}")
            }
        }
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// A problem needs an operator's attention. Each alarm is recorded once, when it is raised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// The message for the operator.
    #[serde(rename = "what")]
    pub message: String,
    /// The machine-readable code. `None` in records from the first release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// The host, workload or other object that the alarm is about.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for Alarm {
    fn sentence(&self) -> String {
        format!("ALARM: {}", self.message)
    }
}

/// The problem that caused an [`Alarm`] has been resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmCleared {
    /// The message of the alarm.
    #[serde(rename = "what")]
    pub message: String,
    /// The machine-readable code. `None` in records from the first release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// The host, workload or other object that the alarm was about.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for AlarmCleared {
    fn sentence(&self) -> String {
        format!("alarm over: {}", self.message)
    }
}
