//! The status of background activities, such as failover drills and plans (automated runbooks).
//!
//! The service `palisade-jobs` stores the progress of each activity in a *note*, a small versioned document
//! that every member keeps on disk. The agent understands only the note's header, which it includes in the
//! status.

use serde::{Deserialize, Serialize};

use super::{NoteState, Status};
use crate::record::{AlarmCode, AlarmSubject};

/// The header of a note.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NoteHead {
    /// The note's name, such as `drill-7` or `plan-power-down`.
    pub name: String,
    /// Increases with each change.
    pub version: u64,
    /// The host that wrote this version.
    #[serde(rename = "by")]
    pub written_by: String,
    /// When this version was written, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The state of the activity.
    pub state: NoteState,
    /// A one-sentence description of the state.
    pub summary: String,
    /// The host that is responsible for the next step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs_on: Option<String>,
    /// The alarm to raise, if any. `summary` is used as its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alarm: Option<AlarmCode>,
    /// The hosts that a plan has drained and not yet returned to service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "drains")]
    pub drained_hosts: Vec<String>,
}

impl NoteHead {
    /// The name prefix of a note about a drill. The drill's number follows.
    pub const DRILL_PREFIX: &str = "drill-";
    /// The name prefix of the note about a plan's latest run. The plan's name follows.
    pub const PLAN_PREFIX: &str = "plan-";
    /// The name prefix of the note about the directory to which a VM was restored. The id of the VM's state
    /// follows.
    pub const RESTORE_PREFIX: &str = "guest-state-";

    /// Returns the sum of the versions of the notes about restores. It grows with each restore that a host
    /// learns of.
    #[must_use]
    pub fn restore_notes_version<'a>(heads: impl IntoIterator<Item = &'a Self>) -> u64 {
        let restores = heads.into_iter().filter(|head| head.name.starts_with(Self::RESTORE_PREFIX));
        restores.map(|head| head.version).fold(0, u64::saturating_add)
    }

    /// Whether this version supersedes `other`.
    ///
    /// Two hosts that cannot reach each other, or two programs on one host, can write the same version
    /// number. The host name and the time break such ties.
    #[must_use]
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.version, &self.written_by, self.time_ms) > (other.version, &other.written_by, other.time_ms)
    }

    /// Returns the drill's number if the note is about a drill.
    #[must_use]
    pub fn drill_number(&self) -> Option<u32> {
        self.name.strip_prefix(Self::DRILL_PREFIX)?.parse().ok()
    }

    /// Returns the plan's name if the note is about a plan.
    #[must_use]
    pub fn plan_name(&self) -> Option<&str> {
        self.name.strip_prefix(Self::PLAN_PREFIX)
    }

    /// Whether the note is about a drill that has run to completion.
    #[must_use]
    pub fn is_complete_drill(&self) -> bool {
        self.drill_number().is_some() && self.runs_on.is_none() && self.state != NoteState::Aborted
    }
}

impl Status {
    /// Sets the notes of this status, and adds their alarms. The only drills that are included are the latest
    /// one and the latest completed one.
    pub fn add_notes(&mut self, notes: &[NoteHead]) {
        let latest_drill = notes.iter().filter_map(NoteHead::drill_number).max();
        let latest_complete_drill =
            notes.iter().filter(|note| note.is_complete_drill()).filter_map(NoteHead::drill_number).max();
        let is_included = |note: &NoteHead| {
            let drill = note.drill_number();
            drill.is_none() || drill == latest_drill || drill == latest_complete_drill
        };
        self.notes = notes.iter().filter(|note| is_included(note)).cloned().collect();

        for NoteHead { name, summary, alarm, .. } in self.notes.clone() {
            let Some(code) = alarm else { continue };
            let subject = AlarmSubject { plan_or_drill: Some(name), ..AlarmSubject::default() };
            self.add_alarm_about(code, subject, summary);
        }
    }

    /// Returns the latest drill, which may still be running.
    #[must_use]
    pub fn newest_drill(&self) -> Option<&NoteHead> {
        self.notes.iter().filter(|head| head.drill_number().is_some()).max_by_key(|head| head.drill_number())
    }
}
