//! Where workloads are, as far as the records at hand tell.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each match looks for a few kinds of records and ignores all others"
)]

use std::collections::BTreeMap;

use palisade_core::record::{Desired, Event, Placed, Started, Workload, WorkloadChangeReason, WorkloadState};

use super::TimedRecord;

/// A host that leaves gives its workloads away before: so long ago they may have been there.
const GIVEN_AWAY_MS: i64 = 60_000;

/// Where each workload was last seen or placed.
#[derive(Clone, Default)]
pub(super) struct WorkloadLocations<'a>(BTreeMap<&'a str, WorkloadPlace<'a>>);

#[derive(Clone, Copy)]
struct WorkloadPlace<'a> {
    on: &'a str,
    since: i64,
    before: Option<&'a str>,
}

impl<'a> WorkloadLocations<'a> {
    pub(crate) fn update(&mut self, at: &'a TimedRecord, event: &'a Event) {
        match event {
            // Other hosts may have taken what ended here, and nobody at hand has written it down.
            Event::Started(Started { resumed: false, .. }) => {
                self.0.retain(|_, place| place.on != at.writer())
            }
            Event::Workload(Workload {
                workload,
                state: WorkloadState::Stopped | WorkloadState::Failed,
                ..
            }) => {
                self.0.retain(|name, place| *name != workload.name || place.on != at.writer());
            }
            Event::Desired(Desired { stopped, .. }) => {
                let nowhere = WorkloadPlace { on: "", since: at.time_ms, before: None };
                self.0.extend(stopped.iter().map(|workload| (workload.name.as_str(), nowhere)));
            }
            Event::Placed(Placed { workload, host: on, .. }) => {
                self.put(&workload.name, &on.host, at.time_ms)
            }
            Event::Workload(Workload { workload, state: WorkloadState::Running, .. }) => {
                self.put(&workload.name, at.writer(), at.time_ms);
            }
            _ => {}
        }
    }

    fn put(&mut self, name: &'a str, on: &'a str, since: i64) {
        let known = self.0.get(name).copied();
        if known.is_none_or(|known| known.on != on) {
            self.0.insert(name, WorkloadPlace { on, since, before: known.map(|known| known.on) });
        }
    }

    pub(super) fn knows_location_of(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Whether a workload may have been on that host at `ms`, or shortly before.
    pub(super) fn may_have_been_on(&self, name: &str, host: &str, ms: i64) -> bool {
        self.0.get(name).is_none_or(|place| {
            place.on == host || (place.before == Some(host) && ms - place.since <= GIVEN_AWAY_MS)
        })
    }
}

/// The workload that a record puts on a host, and since when it runs there; `None`: it is only to run there.
pub(crate) fn placement<'a>(
    at: &'a TimedRecord,
    event: &'a Event,
) -> Option<(&'a str, &'a str, Option<i64>)> {
    match event {
        Event::Placed(Placed { workload, host: on, .. }) => Some((&workload.name, &on.host, None)),
        // It ran there all the time.
        Event::Workload(Workload { reason: Some(WorkloadChangeReason::AlreadyRunning), .. }) => None,
        // Its clients are served once it answers.
        Event::Workload(Workload { workload, reason: Some(WorkloadChangeReason::ChecksPending), .. }) => {
            Some((&workload.name, at.writer(), None))
        }
        Event::Workload(Workload { workload, state: WorkloadState::Running, .. }) => {
            Some((&workload.name, at.writer(), Some(at.time_ms)))
        }
        _ => None,
    }
}

/// The workload that has run on the record's writer, until an operator stopped or moved it there, or it failed.
pub(super) fn independently_stopped_workload(event: &Event) -> Option<&str> {
    let Workload { workload, reason, last_healthy_ago_ms: well_before_ms, .. } = event.as_kind()?;
    let is_ordered =
        matches!(reason, Some(WorkloadChangeReason::Stopped | WorkloadChangeReason::Moved { .. }));
    (is_ordered || well_before_ms.is_some()).then_some(&workload.name)
}
