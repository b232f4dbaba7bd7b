//! Records of operators' orders, and of the configuration.

use palisade_core::record::{AdminChange, Configuration, Desired, Job, Operator, OrderKind};

use super::super::grouping::{IncidentFinder, OpeningKind, RecordRole, Severity};
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Desired {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}

impl IncidentRecord for AdminChange {
    const IMPORTANCE: u8 = 6;

    /// On hosts that did not receive the order, this record is the only evidence of a drain or maintenance.
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let is_excluded = self.drained.contains(&finder.host)
            || self.maintenance.iter().any(|entry| entry.host == finder.host);
        let was_excluded = std::mem::replace(&mut finder.is_drained_or_in_maintenance, is_excluded);
        if is_excluded && !was_excluded {
            RecordRole::opens_any_incarnation(Severity::Serious, OpeningKind::Transient)
        } else {
            RecordRole::JoinsIncident
        }
    }
}

impl IncidentRecord for Configuration {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::Unrelated
    }
}

impl IncidentRecord for Operator {
    const IMPORTANCE: u8 = 8;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if !self.subject.includes_host(&finder.host, finder.site.as_deref()) {
            return RecordRole::Unrelated;
        }
        // Every member records the order for a failover drill just before the fault is injected. Ignore that
        // order, so that the incident begins with the fault itself.
        if matches!(
            self.order,
            Some(
                OrderKind::DrillHost
                    | OrderKind::DrillLink
                    | OrderKind::DrillSite
                    | OrderKind::DrillSiteCut
                    | OrderKind::EndExempt
            )
        ) {
            return RecordRole::Unrelated;
        }
        if self.refusal.is_some() {
            return RecordRole::opens_any_incarnation(Severity::Minor, OpeningKind::Warning);
        }
        let lets_host_return =
            [OrderKind::Unfence, OrderKind::Undrain, OrderKind::MaintenanceOff, OrderKind::SiteBack]
                .map(Some)
                .contains(&self.order);
        let severity = if lets_host_return { Severity::Minor } else { Severity::Serious };
        RecordRole::opens_any_incarnation(severity, OpeningKind::Transient)
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let Self { ordered_by, order_description, outcome, statement, .. } = self;
        let statement_note = if statement.is_some() { " (with a statement)" } else { "" };
        format!("operator {ordered_by} asked: {order_description}{statement_note}: {outcome}")
    }
}

impl IncidentRecord for Job {
    const IMPORTANCE: u8 = 6;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if self.fault_host.as_ref() == Some(&finder.host) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }
}
