//! Records of the health of a host, and of alarms.

use palisade_core::health::ProbeVerdict;
use palisade_core::record::{Alarm, AlarmCleared, AlarmSubject, Probe};

use super::super::grouping::{IncidentFinder, OpeningKind, RecordRole, Severity};
use super::super::timeline::ImportanceContext;
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Probe {
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if !finder.is_own_record(record) {
            return RecordRole::Unrelated;
        }
        match self.verdict {
            ProbeVerdict::Failed => RecordRole::opens_transient(&record.line.incarnation),
            ProbeVerdict::Healthy if finder.hosts_without_contact.is_empty() => RecordRole::ClosesIncident,
            ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Unknown => {
                RecordRole::JoinsIncident
            }
        }
    }

    fn importance(&self, _: &TimedRecord, _: &ImportanceContext<'_>) -> u8 {
        match self.verdict {
            ProbeVerdict::Failed => 8,
            ProbeVerdict::Healthy | ProbeVerdict::Degraded => 4,
            ProbeVerdict::Unknown => 2,
        }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let Self { probe, verdict, reason, .. } = self;
        match verdict {
            ProbeVerdict::Healthy => format!("probe {probe} is healthy again"),
            ProbeVerdict::Failed => format!("probe {probe} has failed: {reason}"),
            ProbeVerdict::Degraded | ProbeVerdict::Unknown => format!("probe {probe} is {verdict}: {reason}"),
        }
    }
}

/// Returns the role of an alarm record. An alarm about the whole cluster, such as an exhausted limit on
/// fences, belongs to every incident that is in progress.
fn role_of_alarm(
    subject: &AlarmSubject,
    finder: &IncidentFinder,
    role_if_about_host: RecordRole,
) -> RecordRole {
    match finder.is_about_host(subject) {
        Some(true) => role_if_about_host,
        None if finder.has_open_incident() || !subject.is_whole_cluster() => RecordRole::JoinsIncident,
        Some(false) | None => RecordRole::Unrelated,
    }
}

impl IncidentRecord for Alarm {
    const IMPORTANCE: u8 = 6;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_alarm(
            &self.subject,
            finder,
            RecordRole::opens_any_incarnation(Severity::Minor, OpeningKind::Warning),
        )
    }
}

impl IncidentRecord for AlarmCleared {
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        role_of_alarm(&self.subject, finder, RecordRole::JoinsIncident)
    }
}
