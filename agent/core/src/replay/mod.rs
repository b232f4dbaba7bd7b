//! Recorded inputs, fed to the engine again: whether they lead to the same decisions, and what other settings would have
//! made of them.
//!
//! Decides what counts as the same. Never: reads a recording; the shell takes its steps out of the file.

mod what_if;

use palisade_proto::Time;
use sha2::{Digest as _, Sha256};

use crate::action::EngineAction;
use crate::record::Event;
use crate::{Engine, EngineInput};

pub use what_if::{ComparedDecision, WhatIfResult, replay_what_if};

/// Eight bytes that differ when the actions that followed from an input differ.
pub type ActionDigest = [u8; 8];

/// One input of a recording, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedStep {
    /// When it was taken, on the engine's clock.
    pub time: Time,
    /// The recorded input.
    pub input: EngineInput,
    /// The recorded result.
    pub outcome: StepOutcome,
    /// An earlier release recorded it, whose actions serialise otherwise: what is compared are its records, where each order of a fence
    /// and each start of a workload stands.
    pub compares_records_only: bool,
}

impl RecordedStep {
    /// The decisions that the recording has for this input.
    pub fn recorded_decisions(&self) -> impl Iterator<Item = TimedDecision> {
        self.outcome.events.iter().map(|event| TimedDecision { time: self.time, event: event.clone() })
    }
}

/// The result of one input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepOutcome {
    /// Of every action in its order; `None`: there was none.
    pub digest: Option<ActionDigest>,
    /// The records among them.
    pub events: Vec<Event>,
}

impl StepOutcome {
    /// Of the input that `engine` took last, while none of its actions has been polled.
    #[must_use]
    pub fn from_engine(engine: &Engine) -> Self {
        let mut events = Vec::new();
        let (mut hash, mut bytes, mut some) = (Sha256::new(), Vec::new(), false);
        for action in engine.pending_actions() {
            some = true;
            bytes.clear();
            bytes = match postcard::to_extend(action, bytes) {
                Ok(bytes) => bytes,
                // An action is plain data and always serialises; were one not to, it would at least be counted.
                Err(_) => vec![u8::MAX],
            };
            hash.update(&bytes);
            if let EngineAction::Record { event, .. } = action {
                events.push(Event::clone(event));
            }
        }
        let digest = some.then(|| {
            let mut digest = ActionDigest::default();
            digest.iter_mut().zip(hash.finalize()).for_each(|(byte, hashed)| *byte = hashed);
            digest
        });
        Self { digest, events }
    }

    /// Whether it is what was recorded.
    fn matches_recorded(&self, step: &RecordedStep) -> bool {
        if step.compares_records_only {
            self.decisions().eq(step.outcome.decisions())
        } else {
            *self == step.outcome
        }
    }

    /// The decisions in the records, without alarms: a later release has other words, and more alarms.
    fn decisions(&self) -> impl Iterator<Item = Event> {
        let is_alarm = |event: &&Event| matches!(event, Event::Alarm { .. } | Event::AlarmCleared { .. });
        self.events.iter().filter(move |event| !is_alarm(event)).map(Event::without_wording)
    }
}

/// Where a recording and the engine part.
#[derive(Clone, Debug)]
pub struct ReplayDivergence {
    /// When the input was taken, on the engine's clock.
    pub time: Time,
    /// Which input of the recording, from 1.
    pub input_number: u64,
    /// The input.
    pub input: EngineInput,
    /// The recorded decisions.
    pub recorded_events: Vec<Event>,
    /// The decisions of this engine.
    pub replayed_events: Vec<Event>,
    /// Everything that this engine does, records included, one line each.
    pub replayed_actions: Vec<String>,
    /// The recorded decisions from this input to the end of the recording. The engine has not repeated them.
    pub remaining_decisions: Vec<TimedDecision>,
}

/// One decision and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedDecision {
    /// When, on the engine's clock.
    pub time: Time,
    /// What.
    pub event: Event,
}

/// The result of a replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayResult {
    /// Inputs that were fed.
    pub input_count: u64,
    /// The decisions up to the first difference.
    pub decisions: Vec<TimedDecision>,
    /// Where the recording says something else first, if anywhere. Nothing is fed after that.
    pub divergence: Option<ReplayDivergence>,
}

/// Feeds `steps` to `engine`, which stands where the recording began, and compares each outcome with the recorded one.
#[must_use]
pub fn replay(mut engine: Engine, steps: impl IntoIterator<Item = RecordedStep>) -> ReplayResult {
    let mut replayed = ReplayResult::default();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        replayed.input_count += 1;
        // The answer to an operator is in the record, too.
        drop(engine.handle_input(step.input.clone(), step.time));
        let outcome = StepOutcome::from_engine(&engine);
        if !outcome.matches_recorded(&step) {
            replayed.divergence = Some(build_divergence(&engine, replayed.input_count, step, outcome, steps));
            break;
        }
        while engine.poll_action().is_some() {}
        let at = step.time;
        replayed.decisions.extend(outcome.events.into_iter().map(|event| TimedDecision { time: at, event }));
    }
    replayed
}

fn build_divergence(
    engine: &Engine,
    number: u64,
    step: RecordedStep,
    outcome: StepOutcome,
    later_steps: impl Iterator<Item = RecordedStep>,
) -> ReplayDivergence {
    let mut remaining: Vec<TimedDecision> = step.recorded_decisions().collect();
    for later in later_steps {
        remaining.extend(later.recorded_decisions());
    }
    ReplayDivergence {
        time: step.time,
        input_number: number,
        input: step.input,
        recorded_events: step.outcome.events,
        replayed_events: outcome.events,
        replayed_actions: engine.pending_actions().map(|action| format!("{action:?}")).collect(),
        remaining_decisions: remaining,
    }
}
