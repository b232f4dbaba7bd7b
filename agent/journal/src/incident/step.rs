//! The time line: the records of an incident as short sentences, each with what it weighs, so that a small screen shows the ones
//! that say most.

use std::collections::BTreeSet;

use palisade_client::sanitize_line;
use palisade_core::record::{Event, NamedWorkload};
use palisade_core::with_record;
use serde::Serialize;

use super::facts::Facts;
use super::records::InStory as _;
use super::{Moment, words};

/// Changes of the quorum so close together are one: each change of the view asks for every vote anew.
const BURST_MS: i64 = 100;
/// The most workloads that a small screen names: the first ones and the last.
const RUNS: usize = 4;
/// Nothing is left out before this.
pub(super) const KEY: u8 = 10;

/// One line of the time line.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// Since the incident began, in ms: since its host was last reachable, where that is known.
    pub at_ms: i64,
    /// Since the line before, in ms.
    pub after_ms: i64,
    /// The host whose journal says so.
    pub by: String,
    /// The record's number there; `None` for a line that is reckoned from another record.
    pub n: Option<u64>,
    /// The sentence.
    pub text: String,
    /// How often in a row.
    pub times: usize,
    /// From 0 to 10: what a screen leaves out first to last.
    pub weight: u8,
}

/// The time line of an incident.
pub(crate) fn steps(facts: &Facts<'_>) -> Vec<Step> {
    let mut lines: Vec<(i64, Step)> = Vec::new();
    for moment in facts.stood() {
        let text = words::stood_before(&sentence(moment, facts.host));
        lines.push((moment.ms, new(moment.writer(), Some(moment.entry.n), text, 6)));
    }
    if let (Some(reached), Some(loss)) = (facts.last_reached_ms(), facts.loss()) {
        let text = words::last_reached(facts.host, loss.at.writer());
        lines.push((reached, new(loss.at.writer(), None, text, 8)));
    }
    let weights = Weights::of(facts);
    for (at, moment) in facts.moments.iter().enumerate() {
        if !is_passing(facts, at, moment) {
            let text = sentence(moment, facts.host);
            lines.push((moment.ms, new(moment.writer(), Some(moment.entry.n), text, weights.weigh(moment))));
        }
    }
    lines.sort_by_key(|(ms, _)| *ms);
    let zero = facts.last_reached_ms().unwrap_or(facts.began_ms());
    let mut steps: Vec<Step> = Vec::new();
    let mut last_ms = None;
    for (ms, mut step) in lines {
        // A reading that is repeated is one line.
        if let Some(last) = steps.last_mut().filter(|last| last.by == step.by && last.text == step.text) {
            last.times += 1;
            continue;
        }
        step.at_ms = ms - zero;
        step.after_ms = last_ms.map_or(0, |last| ms - last);
        last_ms = Some(ms);
        steps.push(step);
    }
    steps
}

/// The record as a step of an incident of `host`.
fn sentence(moment: &Moment, host: &str) -> String {
    match &moment.event {
        Some(event) => with_record!(event, record => record.step(moment.writer(), host)),
        None => moment.entry.sentence(),
    }
}

fn new(by: &str, n: Option<u64>, text: String, weight: u8) -> Step {
    Step { at_ms: 0, after_ms: 0, by: by.to_owned(), n, text: sanitize_line(&text), times: 1, weight }
}

/// A state of the quorum that another one follows at once.
fn is_passing(facts: &Facts<'_>, at: usize, moment: &Moment) -> bool {
    if !matches!(moment.event, Some(Event::Quorum { .. })) {
        return false;
    }
    let later = facts.moments.iter().skip(at + 1).take_while(|later| later.ms - moment.ms <= BURST_MS);
    later
        .into_iter()
        .any(|later| later.writer() == moment.writer() && matches!(later.event, Some(Event::Quorum { .. })))
}

/// The facts on which the weight of a record depends.
pub(super) struct Weights<'a> {
    pub(super) facts: &'a Facts<'a>,
    /// The host that decided to fence it.
    decider: Option<&'a str>,
    /// The records that the first line rests on.
    key: Vec<&'a Moment>,
    /// The workloads that a small screen names.
    runs: BTreeSet<&'a str>,
    /// The beginning of the incident. Earlier records do not belong to it.
    pub(super) from: i64,
}

impl<'a> Weights<'a> {
    fn of(facts: &'a Facts<'a>) -> Self {
        let decision = facts.decision();
        let loss = facts.loss().map(|loss| loss.at);
        let proofs = facts
            .death()
            .map(|dead| dead.at)
            .into_iter()
            .chain(facts.isolation().map(|isolated| isolated.at));
        let from = loss.map_or(facts.began_ms(), |loss| loss.ms);
        let moved = facts.moved(from);
        let first = moved.iter().take(RUNS - 1);
        let last = moved.iter().max_by_key(|moved| moved.runs);
        Self {
            facts,
            decider: decision.map(|decision| decision.at.writer()),
            key: loss.into_iter().chain(decision.map(|decision| decision.at)).chain(proofs).collect(),
            runs: first.chain(last).map(|moved| moved.workload).collect(),
            from,
        }
    }

    fn weigh(&self, moment: &Moment) -> u8 {
        if self.key.iter().any(|key| std::ptr::eq(*key, moment)) {
            return KEY;
        }
        match &moment.event {
            Some(event) => with_record!(event, record => record.weight(moment, self)),
            None => 2,
        }
    }

    /// Whether the host that decided to fence the incident's host wrote the record.
    pub(crate) fn is_by_decider(&self, moment: &Moment) -> bool {
        self.decider == Some(moment.writer())
    }

    /// Whether a small screen names the workload.
    pub(super) fn is_named(&self, workload: &NamedWorkload) -> bool {
        self.facts.workload == Some(&workload.name) || self.runs.contains(workload.name.as_str())
    }
}
