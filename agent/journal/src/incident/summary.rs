//! The summary of an incident: one short sentence for the result, and the few steps that led to it.
//!
//! `palisade why` prints the summary. The `timeline` of a report is more detailed, and has one step for each
//! record.

use std::fmt;

use palisade_client::sanitize_line;
use palisade_os::time::from_unix_ms;
use serde::Serialize;

use super::TimedRecord;
use super::clocks::wall_ms;

/// The last millisecond that RFC 3339 can express. A copied journal may contain any time.
const MAX_WALL_MS: i64 = 253_402_300_799_999;

/// What happened in an incident, in a few lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct IncidentSummary {
    /// One short sentence, such as `a was fenced, and db moved to b`.
    pub result: String,
    /// The steps that led to the result, oldest first.
    pub steps: Vec<SummaryStep>,
    /// Facts and advice that belong to no particular time.
    pub notes: Vec<String>,
    /// The result without its consequence, such as `a was fenced`. The summary of a workload quotes it.
    #[serde(skip)]
    pub(super) main_clause: String,
}

/// One step of a summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SummaryStep {
    /// When the step happened, in RFC 3339, by the clock of the host that recorded it.
    pub time: String,
    /// What happened.
    pub text: String,
    /// The time on the common clock of all journals. It orders the steps even if a host's clock was wrong.
    #[serde(skip)]
    common_time_ms: i64,
}

impl SummaryStep {
    /// Creates a step that happened when `record` was written.
    pub(super) fn at(record: &TimedRecord, text: impl AsRef<str>) -> Self {
        Self::offset_from(record, 0, text)
    }

    /// Creates a step that has no record of its own, and happened `offset_ms` after `record` was written.
    pub(super) fn offset_from(record: &TimedRecord, offset_ms: i64, text: impl AsRef<str>) -> Self {
        let wall_ms = wall_ms(&record.line.time).saturating_add(offset_ms).clamp(0, MAX_WALL_MS);
        let time = from_unix_ms(wall_ms.unsigned_abs());
        Self {
            time: humantime::format_rfc3339_millis(time).to_string(),
            text: sanitize_line(text.as_ref()),
            common_time_ms: record.time_ms.saturating_add(offset_ms),
        }
    }

    /// Returns the date, such as `2026-11-30`.
    #[must_use]
    pub fn date(&self) -> &str {
        self.time.get(..10).unwrap_or_default()
    }

    /// Returns the time of day, such as `14:03:22`.
    #[must_use]
    pub fn time_of_day(&self) -> &str {
        self.time.get(11..19).unwrap_or_default()
    }
}

impl IncidentSummary {
    pub(super) fn new(result: impl AsRef<str>) -> Self {
        let result = sanitize_line(result.as_ref());
        Self { main_clause: result.clone(), result, steps: Vec::new(), notes: Vec::new() }
    }

    /// Returns the time of the first step, on the common clock of all journals.
    pub(super) fn first_step_ms(&self) -> Option<i64> {
        self.steps.first().map(|step| step.common_time_ms)
    }

    /// Extends the result by what followed from it, such as `db moved to b`.
    pub(super) fn with_consequence(mut self, consequence: &str) -> Self {
        self.result = format!("{}, and {}", self.main_clause, sanitize_line(consequence));
        self
    }

    pub(super) fn with_step(self, record: &TimedRecord, text: impl AsRef<str>) -> Self {
        self.with_steps([SummaryStep::at(record, text)])
    }

    /// Inserts steps by their time. Simultaneous steps keep the order in which they were added.
    pub(super) fn with_steps(mut self, steps: impl IntoIterator<Item = SummaryStep>) -> Self {
        for step in steps {
            // The hosts of a site can have a step in common.
            if !self.steps.contains(&step) {
                self.steps.push(step);
            }
        }
        self.steps.sort_by_key(|step| step.common_time_ms);
        self
    }

    /// Like [`Self::with_steps`], but puts the new steps before existing steps of the same millisecond.
    pub(super) fn with_cause(mut self, steps: impl IntoIterator<Item = SummaryStep>) -> Self {
        let effects = std::mem::take(&mut self.steps);
        self.with_steps(steps).with_steps(effects)
    }

    pub(super) fn with_note(self, note: String) -> Self {
        self.with_notes([note])
    }

    pub(super) fn with_notes(mut self, notes: impl IntoIterator<Item = String>) -> Self {
        for note in notes.into_iter().map(|note| sanitize_line(&note)) {
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }
        self
    }

    /// Adds the steps and notes of `other`, but not its result.
    pub(super) fn with_details_of(self, other: &Self) -> Self {
        self.with_steps(other.steps.iter().cloned()).with_notes(other.notes.iter().cloned())
    }

    /// Returns the whole summary in one line, with semicolons between its parts.
    pub(super) fn to_headline(&self) -> String {
        let mut parts = vec![self.result.clone()];
        parts.extend(self.steps.iter().map(|step| format!("at {}, {}", step.time_of_day(), step.text)));
        parts.extend(self.notes.iter().cloned());
        parts.join("; ")
    }

    /// Returns the lines below the result, each as its margin and its text. The margin of a step holds its
    /// time, and also its date unless all steps are from the same day.
    #[must_use]
    pub fn detail_lines(&self) -> Vec<(String, &str)> {
        let first_date = self.steps.first().map(SummaryStep::date);
        let is_one_day = self.steps.iter().all(|step| Some(step.date()) == first_date);
        let steps = self.steps.iter().map(|step| {
            let margin = if is_one_day {
                format!("  {}  ", step.time_of_day())
            } else {
                format!("  {} {}  ", step.date(), step.time_of_day())
            };
            (margin, step.text.as_str())
        });
        steps.chain(self.notes.iter().map(|note| ("  ".to_owned(), note.as_str()))).collect()
    }
}

/// Writes the result, and then one line for each step and note. There is no newline at the end.
impl fmt::Display for IncidentSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.result)?;
        for (margin, text) in self.detail_lines() {
            write!(f, "\n{margin}{text}")?;
        }
        Ok(())
    }
}
