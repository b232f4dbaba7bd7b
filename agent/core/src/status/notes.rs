//! The heads of notes. A note is a small document of `palisade-jobs` that every member keeps on its disk, such as the progress of a plan.

use serde::{Deserialize, Serialize};

use super::{NoteState, Status};
use crate::record::{AlarmCode, AlarmSubject};

/// All that the agent knows of a note.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NoteHead {
    /// Such as `drill-7` or `plan-power-down`.
    pub name: String,
    /// Rises with each change.
    pub version: u64,
    /// The host that made this version.
    #[serde(rename = "by")]
    pub written_by: String,
    /// When, in ms since 1970.
    pub time_ms: u64,
    /// The state in one word.
    pub state: NoteState,
    /// The state in a sentence.
    pub summary: String,
    /// The host that has to do the work now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs_on: Option<String>,
    /// The alarm that the summary is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alarm: Option<AlarmCode>,
    /// The hosts that a plan has drained, and not undrained.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "drains")]
    pub drained_hosts: Vec<String>,
}

impl NoteHead {
    /// The name of the note of a drill is this, followed by its number.
    pub const DRILL_PREFIX: &str = "drill-";
    /// The name of the note of a plan's last run is this, followed by the plan's name.
    pub const PLAN_PREFIX: &str = "plan-";

    /// Whether this version replaces the other one. Hosts that could not reach each other may have made versions with one number, and so
    /// may two programs of one host.
    #[must_use]
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.version, &self.written_by, self.time_ms) > (other.version, &other.written_by, other.time_ms)
    }

    /// The number of the drill that the note is about.
    #[must_use]
    pub fn drill_number(&self) -> Option<u32> {
        self.name.strip_prefix(Self::DRILL_PREFIX)?.parse().ok()
    }

    /// The name of the plan that the note is about.
    #[must_use]
    pub fn plan_name(&self) -> Option<&str> {
        self.name.strip_prefix(Self::PLAN_PREFIX)
    }

    /// Whether it is about a drill that was carried out to its end.
    #[must_use]
    pub fn is_complete_drill(&self) -> bool {
        self.drill_number().is_some() && self.runs_on.is_none() && self.state != NoteState::Aborted
    }
}

impl Status {
    /// Adds the heads of the notes with their alarms. Of the drills, these are the newest one and the newest complete one.
    pub fn add_notes(&mut self, all: &[NoteHead]) {
        let newest = all.iter().filter_map(NoteHead::drill_number).max();
        let complete =
            all.iter().filter(|head| head.is_complete_drill()).filter_map(NoteHead::drill_number).max();
        self.notes = all
            .iter()
            .filter(|head| [None, newest, complete].contains(&head.drill_number()))
            .cloned()
            .collect();
        for NoteHead { name, summary, alarm, .. } in self.notes.clone() {
            let Some(code) = alarm else { continue };
            self.add_alarm_about(
                code,
                AlarmSubject { plan_or_drill: Some(name), ..AlarmSubject::default() },
                summary,
            );
        }
    }

    /// The newest drill, which may be running.
    #[must_use]
    pub fn newest_drill(&self) -> Option<&NoteHead> {
        self.notes.iter().filter(|head| head.drill_number().is_some()).max_by_key(|head| head.drill_number())
    }
}
