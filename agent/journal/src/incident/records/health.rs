//! Records of the health of a host, and of alarms.

use palisade_core::health::ProbeVerdict;
use palisade_core::record::{Alarm, AlarmCleared, AlarmSubject, Probe};

use super::super::extent::{Finder, Kind, Role};
use super::super::step::Weights;
use super::{InStory, Moment};

impl InStory for Probe {
    fn role(&self, at: &Moment, finder: &mut Finder) -> Role {
        if !finder.is_own(at) {
            return Role::Unrelated;
        }
        match self.verdict {
            ProbeVerdict::Failed => Role::passes(&at.entry.life),
            ProbeVerdict::Healthy if finder.lost_by.is_empty() => Role::Settles,
            ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Unknown => Role::Joins,
        }
    }

    fn weight(&self, _: &Moment, _: &Weights<'_>) -> u8 {
        match self.verdict {
            ProbeVerdict::Failed => 8,
            ProbeVerdict::Healthy | ProbeVerdict::Degraded => 4,
            ProbeVerdict::Unknown => 2,
        }
    }

    fn step(&self, _: &str, _: &str) -> String {
        let Self { probe, verdict, reason: why, .. } = self;
        match verdict {
            ProbeVerdict::Healthy => format!("probe {probe} is healthy again"),
            ProbeVerdict::Failed => format!("probe {probe} has failed: {why}"),
            ProbeVerdict::Degraded | ProbeVerdict::Unknown => format!("probe {probe} is {verdict}: {why}"),
        }
    }
}

/// An alarm about the whole cluster, such as a spent fence budget, belongs to every incident that goes on.
fn role_of_alarm(about: &AlarmSubject, finder: &Finder, if_about_host: Role) -> Role {
    match finder.is_about_host(about) {
        Some(true) => if_about_host,
        None if finder.goes_on() || !about.is_whole_cluster() => Role::Joins,
        Some(false) | None => Role::Unrelated,
    }
}

impl InStory for Alarm {
    const WEIGHT: u8 = 6;

    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        role_of_alarm(&self.subject, finder, Role::of_any_life(false, Kind::Warns))
    }
}

impl InStory for AlarmCleared {
    fn role(&self, _: &Moment, finder: &mut Finder) -> Role {
        role_of_alarm(&self.subject, finder, Role::Joins)
    }
}
