//! Records of operators' orders, and of the configuration.

use palisade_core::record::{AdminChange, Configuration, Desired, Job, Operator, OrderKind};

use super::super::grouping::{IncidentFinder, OpeningKind, RecordRole};
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Desired {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}

impl IncidentRecord for AdminChange {
    const WEIGHT: u8 = 6;

    /// A host that did not take the order itself knows only from here that another host is drained or in maintenance.
    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let is_kept_out = self.drained.contains(&finder.host)
            || self.maintenance.iter().any(|maintained| maintained.host == finder.host);
        let was_kept_out = std::mem::replace(&mut finder.is_drained_or_in_maintenance, is_kept_out);
        if is_kept_out && !was_kept_out {
            RecordRole::opens_any_incarnation(true, OpeningKind::Transient)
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
    const WEIGHT: u8 = 8;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if !self.subject.includes_host(&finder.host, finder.site.as_deref()) {
            return RecordRole::Unrelated;
        }
        // Every member records the exemption right before the fault of a drill, so the incident begins with that.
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
            return RecordRole::opens_any_incarnation(false, OpeningKind::Warning);
        }
        // An order that lets the host return harms nothing.
        let lets_return =
            [OrderKind::Unfence, OrderKind::Undrain, OrderKind::MaintenanceOff, OrderKind::SiteBack]
                .map(Some)
                .contains(&self.order);
        RecordRole::opens_any_incarnation(!lets_return, OpeningKind::Transient)
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        let Self { ordered_by: by, order_description: asked, outcome, statement, .. } = self;
        let signed = if statement.is_some() { " (with a statement)" } else { "" };
        format!("operator {by} asked: {asked}{signed}: {outcome}")
    }
}

impl IncidentRecord for Job {
    const WEIGHT: u8 = 6;

    fn role(&self, _: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        if self.fault_host.as_ref() == Some(&finder.host) {
            RecordRole::JoinsIncident
        } else {
            RecordRole::Unrelated
        }
    }
}
