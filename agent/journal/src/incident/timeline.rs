//! Builds the timeline of an incident: one short sentence for each record.
//!
//! Each step has an importance, so that a small screen can drop the least important steps first.

use std::collections::BTreeSet;

use palisade_client::sanitize_line;
use palisade_core::record::{Event, NamedWorkload};
use palisade_core::with_record;
use serde::Serialize;

use super::facts::IncidentFacts;
use super::records::IncidentRecord as _;
use super::{TimedRecord, wording};

/// Quorum changes within this time are shown as one step. A host recounts its votes whenever the set of
/// reachable hosts changes, which causes a burst of records.
const QUORUM_BURST_MS: i64 = 100;
/// The most workloads that a small screen shows: the first few to move, and the last to run again.
const HIGHLIGHTED_WORKLOADS_MAX: usize = 4;
/// Steps with this importance are the last to be dropped.
pub(super) const MAX_IMPORTANCE: u8 = 10;

/// One line of the timeline.
#[derive(Clone, Debug, Serialize)]
pub struct TimelineStep {
    /// Milliseconds since the incident began, which is when the host was last reachable if that is known.
    #[serde(rename = "at_ms")]
    pub since_start_ms: i64,
    /// Milliseconds since the previous step.
    #[serde(rename = "after_ms")]
    pub since_previous_ms: i64,
    /// The host that wrote the record.
    #[serde(rename = "by")]
    pub recorded_by: String,
    /// The record's number in that host's journal, or `None` for a step that is derived from another record.
    #[serde(rename = "n")]
    pub record_number: Option<u64>,
    /// What happened.
    pub text: String,
    /// How many times in a row this step occurred.
    #[serde(rename = "times")]
    pub repeat_count: usize,
    /// From 0 to 10. A small screen drops the lowest steps first.
    #[serde(rename = "weight")]
    pub importance: u8,
}

pub(crate) fn build_timeline(facts: &IncidentFacts<'_>) -> Vec<TimelineStep> {
    let start_ms = facts.last_reached_ms().unwrap_or(facts.began_ms());
    let mut steps: Vec<TimelineStep> = Vec::new();
    let mut previous_ms = None;
    for (time_ms, mut step) in timed_steps(facts) {
        // Collapse repetitions, such as a device being read again and again.
        if let Some(last) = steps.last_mut()
            && last.recorded_by == step.recorded_by
            && last.text == step.text
        {
            last.repeat_count += 1;
            continue;
        }
        step.since_start_ms = time_ms - start_ms;
        step.since_previous_ms = previous_ms.map_or(0, |previous_ms| time_ms - previous_ms);
        previous_ms = Some(time_ms);
        steps.push(step);
    }
    steps
}

/// Returns all steps with their absolute times, oldest first.
fn timed_steps(facts: &IncidentFacts<'_>) -> Vec<(i64, TimelineStep)> {
    let mut steps = Vec::new();
    for record in facts.prior_problems() {
        let text = wording::prior_problem(&describe_record(record, facts.host));
        steps.push((record.time_ms, new_step(record.writer(), Some(record.line.number), text, 6)));
    }
    if let Some(reached_ms) = facts.last_reached_ms()
        && let Some(loss) = facts.contact_loss()
    {
        let text = wording::last_contact(facts.host, loss.record.writer());
        steps.push((reached_ms, new_step(loss.record.writer(), None, text, 8)));
    }

    let context = ImportanceContext::new(facts);
    for (index, record) in facts.records.iter().enumerate() {
        if !is_superseded_quorum(facts, index, record) {
            let text = describe_record(record, facts.host);
            let importance = context.importance_of(record);
            steps.push((
                record.time_ms,
                new_step(record.writer(), Some(record.line.number), text, importance),
            ));
        }
    }
    steps.sort_by_key(|(time_ms, _)| *time_ms);
    steps
}

/// Describes a record as a step in an incident of `host`.
fn describe_record(record: &TimedRecord, host: &str) -> String {
    match &record.event {
        Some(event) => with_record!(event, typed => typed.describe_step(record.writer(), host)),
        None => record.line.describe(),
    }
}

fn new_step(writer: &str, record_number: Option<u64>, text: String, importance: u8) -> TimelineStep {
    TimelineStep {
        since_start_ms: 0,
        since_previous_ms: 0,
        recorded_by: writer.to_owned(),
        record_number,
        text: sanitize_line(&text),
        repeat_count: 1,
        importance,
    }
}

/// Whether `record` is a quorum state that its writer replaced at once with another.
fn is_superseded_quorum(facts: &IncidentFacts<'_>, index: usize, record: &TimedRecord) -> bool {
    if !matches!(record.event, Some(Event::Quorum { .. })) {
        return false;
    }
    let mut burst = facts
        .records
        .iter()
        .skip(index + 1)
        .take_while(|later| later.time_ms - record.time_ms <= QUORUM_BURST_MS);
    burst.any(|later| later.writer() == record.writer() && matches!(later.event, Some(Event::Quorum { .. })))
}

/// The facts on which the importance of a record depends.
pub(super) struct ImportanceContext<'a> {
    pub(super) facts: &'a IncidentFacts<'a>,
    /// The host that decided on the fence.
    decider: Option<&'a str>,
    /// The records on which the summary is based.
    key_records: Vec<&'a TimedRecord>,
    /// The workloads that even a small screen shows.
    highlighted_workloads: BTreeSet<&'a str>,
    /// When the host was lost, or else when the incident began.
    pub(super) start_ms: i64,
}

impl<'a> ImportanceContext<'a> {
    fn new(facts: &'a IncidentFacts<'a>) -> Self {
        let loss = facts.contact_loss().map(|loss| loss.record);
        let decision = facts.fence_decision().map(|decision| decision.timed);
        let death = facts.death_proof().map(|death| death.timed);
        let isolation = facts.isolation_proof().map(|isolation| isolation.timed);
        let start_ms = loss.map_or(facts.began_ms(), |loss| loss.time_ms);

        let moved = facts.moved_workloads(start_ms);
        let first_moved = moved.iter().take(HIGHLIGHTED_WORKLOADS_MAX - 1);
        let last_running = moved.iter().max_by_key(|moved| moved.running_since_ms);
        Self {
            facts,
            decider: decision.map(TimedRecord::writer),
            key_records: [loss, decision, death, isolation].into_iter().flatten().collect(),
            highlighted_workloads: first_moved.chain(last_running).map(|moved| moved.workload).collect(),
            start_ms,
        }
    }

    fn importance_of(&self, record: &TimedRecord) -> u8 {
        if self.key_records.iter().any(|key| std::ptr::eq(*key, record)) {
            return MAX_IMPORTANCE;
        }
        match &record.event {
            Some(event) => with_record!(event, typed => typed.importance(record, self)),
            None => 2,
        }
    }

    /// Whether the host that decided to fence the incident's host wrote the record.
    pub(crate) fn is_by_fence_decider(&self, record: &TimedRecord) -> bool {
        self.decider == Some(record.writer())
    }

    /// Whether even a small screen shows the steps of this workload.
    pub(super) fn is_shown_on_small_screen(&self, workload: &NamedWorkload) -> bool {
        self.facts.workload == Some(&workload.name)
            || self.highlighted_workloads.contains(workload.name.as_str())
    }
}
