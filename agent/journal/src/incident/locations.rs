//! Tracks which host runs each workload, as far as the given journals show.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each match looks for a few kinds of records and ignores all others"
)]

use std::collections::BTreeMap;

use palisade_core::record::{Desired, Event, Placed, Started, Workload, WorkloadChangeReason, WorkloadState};

use super::TimedRecord;
use super::typed_record::MovedWorkload;

/// For how long after a move a workload still counts as having been on its previous host. A host evacuates
/// its workloads shortly before it leaves the cluster.
const EVACUATION_WINDOW_MS: i64 = 60_000;

/// Where each workload was last seen or placed.
#[derive(Clone, Default)]
pub(super) struct WorkloadLocations<'a>(BTreeMap<&'a str, WorkloadLocation<'a>>);

#[derive(Clone, Copy)]
struct WorkloadLocation<'a> {
    /// Empty if an operator has stopped the workload.
    host: &'a str,
    since_ms: i64,
    previous_host: Option<&'a str>,
}

impl<'a> WorkloadLocations<'a> {
    pub(crate) fn update(&mut self, record: &'a TimedRecord, event: &'a Event) {
        match event {
            // After a reboot, the locations of the host's former workloads are unknown. Other hosts may have
            // taken them over without a record in the given journals.
            Event::Started(Started { resumed: false, .. }) => {
                self.0.retain(|_, location| location.host != record.writer())
            }
            Event::Workload(Workload {
                workload,
                state: WorkloadState::Stopped | WorkloadState::Failed,
                ..
            }) => {
                self.0.retain(|name, location| *name != workload.name || location.host != record.writer());
            }
            Event::Desired(Desired { stopped, .. }) => {
                let nowhere = WorkloadLocation { host: "", since_ms: record.time_ms, previous_host: None };
                self.0.extend(stopped.iter().map(|workload| (workload.name.as_str(), nowhere)));
            }
            Event::Placed(Placed { workload, host, .. }) => {
                self.set_host(&workload.name, &host.host, record.time_ms)
            }
            Event::Workload(Workload { workload, state: WorkloadState::Running, .. }) => {
                self.set_host(&workload.name, record.writer(), record.time_ms);
            }
            _ => {}
        }
    }

    fn set_host(&mut self, name: &'a str, host: &'a str, since_ms: i64) {
        let known = self.0.get(name).copied();
        if known.is_none_or(|known| known.host != host) {
            self.0.insert(
                name,
                WorkloadLocation { host, since_ms, previous_host: known.map(|known| known.host) },
            );
        }
    }

    pub(super) fn knows_location_of(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Whether a workload may have been on `host` at `time_ms`, or shortly before. This is true if its
    /// location is unknown.
    pub(super) fn may_have_been_on(&self, name: &str, host: &str, time_ms: i64) -> bool {
        self.0.get(name).is_none_or(|location| {
            location.host == host
                || (location.previous_host == Some(host)
                    && time_ms - location.since_ms <= EVACUATION_WINDOW_MS)
        })
    }
}

/// If the record assigns a workload to a host, or shows it starting to run there, returns that move.
pub(super) fn placement<'a>(record: &'a TimedRecord, event: &'a Event) -> Option<MovedWorkload<'a>> {
    let (workload, host, running_since_ms) = match event {
        Event::Placed(Placed { workload, host, .. }) => (workload, host.host.as_str(), None),
        // A restarted agent has found the workload, which never moved.
        Event::Workload(Workload { reason: Some(WorkloadChangeReason::AlreadyRunning), .. }) => return None,
        // The workload counts as running only once it passes its checks.
        Event::Workload(Workload { workload, reason: Some(WorkloadChangeReason::ChecksPending), .. }) => {
            (workload, record.writer(), None)
        }
        Event::Workload(Workload { workload, state: WorkloadState::Running, .. }) => {
            (workload, record.writer(), Some(record.time_ms))
        }
        _ => return None,
    };
    Some(MovedWorkload { workload: &workload.name, host, record, running_since_ms })
}

/// Returns the workload if `event` shows that it ran on the recording host until it failed there, or until an
/// operator stopped or moved it.
pub(super) fn independently_stopped_workload(event: &Event) -> Option<&str> {
    let Workload { workload, reason, last_healthy_ago_ms, .. } = event.as_kind()?;
    let is_ordered =
        matches!(reason, Some(WorkloadChangeReason::Stopped | WorkloadChangeReason::Moved { .. }));
    if is_ordered || last_healthy_ago_ms.is_some() { Some(&workload.name) } else { None }
}
