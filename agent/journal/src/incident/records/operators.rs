//! Records of operators' orders, and of the configuration.

use palisade_core::record::{AdminChange, Configuration, Desired, Job, Operator, OrderKind};

use super::super::extent::{Finder, Kind, Role};
use super::{InStory, Moment};

impl InStory for Desired {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Joins
    }
}

impl InStory for AdminChange {
    const WEIGHT: u8 = 6;

    /// A host that did not take the order itself knows only from here that another host is drained or in maintenance.
    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        let is_kept_out = self.drained.contains(&finder.host)
            || self.maintenance.iter().any(|maintained| maintained.host == finder.host);
        let was_kept_out = std::mem::replace(&mut finder.is_kept_out, is_kept_out);
        if is_kept_out && !was_kept_out { Role::of_any_life(true, Kind::Passes) } else { Role::Joins }
    }
}

impl InStory for Configuration {
    fn role(&self, _: &Moment, _: &mut Finder) -> Role {
        Role::Unrelated
    }
}

impl InStory for Operator {
    const WEIGHT: u8 = 8;

    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        if !self.subject.includes_host(&finder.host, finder.site.as_deref()) {
            return Role::Unrelated;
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
            return Role::Unrelated;
        }
        if self.refusal.is_some() {
            return Role::of_any_life(false, Kind::Warns);
        }
        // An order that lets the host return harms nothing.
        let lets_return =
            [OrderKind::Unfence, OrderKind::Undrain, OrderKind::MaintenanceOff, OrderKind::SiteBack]
                .map(Some)
                .contains(&self.order);
        Role::of_any_life(!lets_return, Kind::Passes)
    }

    fn step(&self, _: &str, _: &str) -> String {
        let Self { ordered_by: by, order_description: asked, outcome, statement, .. } = self;
        let signed = if statement.is_some() { " (with a statement)" } else { "" };
        format!("operator {by} asked: {asked}{signed}: {outcome}")
    }
}

impl InStory for Job {
    const WEIGHT: u8 = 6;

    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        if self.fault_host.as_ref() == Some(&finder.host) { Role::Joins } else { Role::Unrelated }
    }
}
