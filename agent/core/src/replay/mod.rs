//! Replays recorded inputs through the engine, to reproduce and verify past decisions.
//!
//! The agent records each input of its engine, together with a digest of the resulting actions. Because the
//! engine is deterministic, feeding it the same inputs must produce the same actions. [`replay`] checks this,
//! and [`replay_what_if`] shows what the engine would have decided with other timing settings.
//!
//! A *decision* is an [`Event`] that the engine writes to the audit log. The caller is responsible for
//! reading the recording from disk.

mod what_if;

use palisade_proto::Time;
use sha2::{Digest as _, Sha256};

use crate::action::EngineAction;
use crate::record::Event;
use crate::{Engine, EngineInput};

pub use what_if::{ComparedDecision, WhatIfResult, replay_what_if};

/// A truncated SHA-256 hash of all actions that resulted from one input.
pub type ActionDigest = [u8; 8];

/// One recorded input and its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedStep {
    /// When the engine received the input, on the engine's clock.
    pub time: Time,
    /// The recorded input.
    pub input: EngineInput,
    /// The recorded result.
    pub outcome: StepOutcome,
    /// Whether to compare only the decisions and ignore the digest. This is set for recordings from an
    /// earlier release, which serialised its actions differently. The decisions still include every fence
    /// command and workload start.
    pub ignores_action_digest: bool,
}

impl RecordedStep {
    /// Returns the decisions that were recorded for this input.
    pub fn recorded_decisions(&self) -> impl Iterator<Item = TimedDecision> {
        self.outcome.events.iter().map(|event| TimedDecision { time: self.time, event: event.clone() })
    }
}

/// The result of one input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepOutcome {
    /// The digest of all actions in order, or `None` if there were no actions.
    pub digest: Option<ActionDigest>,
    /// The events that the actions write to the audit log.
    pub events: Vec<Event>,
}

impl StepOutcome {
    /// Captures the result of the engine's latest input. Call this before polling any of its actions.
    #[must_use]
    pub fn from_engine(engine: &Engine) -> Self {
        let mut events = Vec::new();
        let mut hasher = Sha256::new();
        let mut buffer = Vec::new();
        let mut has_actions = false;
        for action in engine.pending_actions() {
            has_actions = true;
            buffer.clear();
            // Serialising plain data cannot fail. If it did, a placeholder byte would be hashed instead.
            if postcard::to_extend(action, &mut buffer).is_err() {
                buffer = vec![u8::MAX];
            }
            hasher.update(&buffer);
            if let EngineAction::Record { event, .. } = action {
                events.push(Event::clone(event));
            }
        }
        if !has_actions {
            return Self { digest: None, events };
        }

        let mut digest = ActionDigest::default();
        for (byte, hash_byte) in digest.iter_mut().zip(hasher.finalize()) {
            *byte = hash_byte;
        }
        Self { digest: Some(digest), events }
    }

    fn matches_recorded(&self, step: &RecordedStep) -> bool {
        if step.ignores_action_digest {
            self.decisions().eq(step.outcome.decisions())
        } else {
            *self == step.outcome
        }
    }

    /// Returns the events in a form that can be compared across releases. Alarms and message texts are left
    /// out, because releases add alarms and reword messages.
    fn decisions(&self) -> impl Iterator<Item = Event> {
        let is_alarm = |event: &&Event| matches!(event, Event::Alarm { .. } | Event::AlarmCleared { .. });
        self.events.iter().filter(move |event| !is_alarm(event)).map(Event::without_wording)
    }
}

/// The first input for which the replay produced a different result than the recording.
#[derive(Clone, Debug)]
pub struct ReplayDivergence {
    /// When the engine received the input, on the engine's clock.
    pub time: Time,
    /// The position of the input in the recording, starting at 1.
    pub input_number: u64,
    /// The input that led to different results.
    pub input: EngineInput,
    /// The decisions in the recording.
    pub recorded_events: Vec<Event>,
    /// The decisions in the replay.
    pub replayed_events: Vec<Event>,
    /// All actions in the replay, in their `Debug` form.
    pub replayed_actions: Vec<String>,
    /// The recorded decisions from this input to the end of the recording, which the replay has not verified.
    pub remaining_decisions: Vec<TimedDecision>,
}

/// A decision and the time at which it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedDecision {
    /// The time on the engine's clock.
    pub time: Time,
    /// The event that describes the decision.
    pub event: Event,
}

/// The result of a replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayResult {
    /// The number of inputs that were replayed.
    pub input_count: u64,
    /// The decisions up to the first difference.
    pub decisions: Vec<TimedDecision>,
    /// The first difference from the recording, if there is one. The replay stops there.
    pub divergence: Option<ReplayDivergence>,
}

/// Feeds `steps` to `engine`, and compares each result with the recorded one. `engine` must be in the state
/// in which the recording began.
#[must_use]
pub fn replay(mut engine: Engine, steps: impl IntoIterator<Item = RecordedStep>) -> ReplayResult {
    let mut result = ReplayResult::default();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        result.input_count += 1;
        // The reply to an operator's command is not needed, because it also appears in an event.
        drop(engine.handle_input(step.input.clone(), step.time));
        let outcome = StepOutcome::from_engine(&engine);
        if !outcome.matches_recorded(&step) {
            result.divergence = Some(build_divergence(&engine, result.input_count, step, outcome, steps));
            break;
        }
        while engine.poll_action().is_some() {}
        let time = step.time;
        result.decisions.extend(outcome.events.into_iter().map(|event| TimedDecision { time, event }));
    }
    result
}

fn build_divergence(
    engine: &Engine,
    input_number: u64,
    step: RecordedStep,
    outcome: StepOutcome,
    later_steps: impl Iterator<Item = RecordedStep>,
) -> ReplayDivergence {
    let mut remaining_decisions: Vec<TimedDecision> = step.recorded_decisions().collect();
    for later_step in later_steps {
        remaining_decisions.extend(later_step.recorded_decisions());
    }
    ReplayDivergence {
        time: step.time,
        input_number,
        input: step.input,
        recorded_events: step.outcome.events,
        replayed_events: outcome.events,
        replayed_actions: engine.pending_actions().map(|action| format!("{action:?}")).collect(),
        remaining_decisions,
    }
}
