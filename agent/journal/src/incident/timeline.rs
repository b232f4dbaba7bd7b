//! The time line: the records of an incident as short sentences, each with what it weighs, so that a small screen shows the ones
//! that say most.

use std::collections::BTreeSet;

use palisade_client::sanitize_line;
use palisade_core::record::{Event, NamedWorkload};
use palisade_core::with_record;
use serde::Serialize;

use super::facts::IncidentFacts;
use super::records::IncidentRecord as _;
use super::{TimedRecord, wording};

/// Changes of the quorum so close together are one: each change of the view asks for every vote anew.
const BURST_MS: i64 = 100;
/// The most workloads that a small screen names: the first ones and the last.
const RUNS: usize = 4;
/// Nothing is left out before this.
pub(super) const MAX_IMPORTANCE: u8 = 10;

/// One line of the time line.
#[derive(Clone, Debug, Serialize)]
pub struct TimelineStep {
    /// Since the incident began, in ms: since its host was last reachable, where that is known.
    #[serde(rename = "at_ms")]
    pub since_start_ms: i64,
    /// Since the line before, in ms.
    #[serde(rename = "after_ms")]
    pub since_previous_ms: i64,
    /// The host whose journal says so.
    #[serde(rename = "by")]
    pub recorded_by: String,
    /// The record's number there; `None` for a line that is reckoned from another record.
    #[serde(rename = "n")]
    pub record_number: Option<u64>,
    /// The sentence.
    pub text: String,
    /// How often in a row.
    #[serde(rename = "times")]
    pub repeat_count: usize,
    /// From 0 to 10: what a screen leaves out first to last.
    #[serde(rename = "weight")]
    pub importance: u8,
}

/// The time line of an incident.
pub(crate) fn build_timeline(facts: &IncidentFacts<'_>) -> Vec<TimelineStep> {
    let mut lines: Vec<(i64, TimelineStep)> = Vec::new();
    for moment in facts.prior_problems() {
        let text = wording::prior_problem(&sentence(moment, facts.host));
        lines.push((moment.time_ms, new(moment.writer(), Some(moment.line.number), text, 6)));
    }
    if let (Some(reached), Some(loss)) = (facts.last_reached_ms(), facts.contact_loss()) {
        let text = wording::last_contact(facts.host, loss.record.writer());
        lines.push((reached, new(loss.record.writer(), None, text, 8)));
    }
    let weights = ImportanceContext::of(facts);
    for (at, moment) in facts.records.iter().enumerate() {
        if !is_passing(facts, at, moment) {
            let text = sentence(moment, facts.host);
            lines.push((
                moment.time_ms,
                new(moment.writer(), Some(moment.line.number), text, weights.weigh(moment)),
            ));
        }
    }
    lines.sort_by_key(|(ms, _)| *ms);
    let zero = facts.last_reached_ms().unwrap_or(facts.began_ms());
    let mut steps: Vec<TimelineStep> = Vec::new();
    let mut last_ms = None;
    for (ms, mut step) in lines {
        // A reading that is repeated is one line.
        if let Some(last) =
            steps.last_mut().filter(|last| last.recorded_by == step.recorded_by && last.text == step.text)
        {
            last.repeat_count += 1;
            continue;
        }
        step.since_start_ms = ms - zero;
        step.since_previous_ms = last_ms.map_or(0, |last| ms - last);
        last_ms = Some(ms);
        steps.push(step);
    }
    steps
}

/// The record as a step of an incident of `host`.
fn sentence(moment: &TimedRecord, host: &str) -> String {
    match &moment.event {
        Some(event) => with_record!(event, record => record.describe_step(moment.writer(), host)),
        None => moment.line.describe(),
    }
}

fn new(by: &str, n: Option<u64>, text: String, weight: u8) -> TimelineStep {
    TimelineStep {
        since_start_ms: 0,
        since_previous_ms: 0,
        recorded_by: by.to_owned(),
        record_number: n,
        text: sanitize_line(&text),
        repeat_count: 1,
        importance: weight,
    }
}

/// A state of the quorum that another one follows at once.
fn is_passing(facts: &IncidentFacts<'_>, at: usize, moment: &TimedRecord) -> bool {
    if !matches!(moment.event, Some(Event::Quorum { .. })) {
        return false;
    }
    let later =
        facts.records.iter().skip(at + 1).take_while(|later| later.time_ms - moment.time_ms <= BURST_MS);
    later
        .into_iter()
        .any(|later| later.writer() == moment.writer() && matches!(later.event, Some(Event::Quorum { .. })))
}

/// The facts on which the weight of a record depends.
pub(super) struct ImportanceContext<'a> {
    pub(super) facts: &'a IncidentFacts<'a>,
    /// The host that decided to fence it.
    decider: Option<&'a str>,
    /// The records that the first line rests on.
    key: Vec<&'a TimedRecord>,
    /// The workloads that a small screen names.
    runs: BTreeSet<&'a str>,
    /// The beginning of the incident. Earlier records do not belong to it.
    pub(super) start_ms: i64,
}

impl<'a> ImportanceContext<'a> {
    fn of(facts: &'a IncidentFacts<'a>) -> Self {
        let decision = facts.fence_decision();
        let loss = facts.contact_loss().map(|loss| loss.record);
        let proofs = facts
            .death_proof()
            .map(|dead| dead.timed)
            .into_iter()
            .chain(facts.isolation_proof().map(|isolated| isolated.timed));
        let from = loss.map_or(facts.began_ms(), |loss| loss.time_ms);
        let moved = facts.moved_workloads(from);
        let first = moved.iter().take(RUNS - 1);
        let last = moved.iter().max_by_key(|moved| moved.running_since_ms);
        Self {
            facts,
            decider: decision.map(|decision| decision.timed.writer()),
            key: loss.into_iter().chain(decision.map(|decision| decision.timed)).chain(proofs).collect(),
            runs: first.chain(last).map(|moved| moved.workload).collect(),
            start_ms: from,
        }
    }

    fn weigh(&self, moment: &TimedRecord) -> u8 {
        if self.key.iter().any(|key| std::ptr::eq(*key, moment)) {
            return MAX_IMPORTANCE;
        }
        match &moment.event {
            Some(event) => with_record!(event, record => record.weight(moment, self)),
            None => 2,
        }
    }

    /// Whether the host that decided to fence the incident's host wrote the record.
    pub(crate) fn is_by_fence_decider(&self, moment: &TimedRecord) -> bool {
        self.decider == Some(moment.writer())
    }

    /// Whether a small screen names the workload.
    pub(super) fn is_shown_on_small_screen(&self, workload: &NamedWorkload) -> bool {
        self.facts.workload == Some(&workload.name) || self.runs.contains(workload.name.as_str())
    }
}
