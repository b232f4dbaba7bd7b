//! Recorded inputs, fed to the engine again: whether they lead to the same decisions, and what other settings would have
//! made of them.
//!
//! Decides what counts as the same. Never: reads a recording; the shell takes its steps out of the file.

mod otherwise;

use palisade_proto::Time;
use sha2::{Digest as _, Sha256};

use crate::action::Action;
use crate::record::Event;
use crate::{Engine, Input};

pub use otherwise::{ComparedDecision, Otherwise, otherwise};

/// Eight bytes that differ when the actions that followed from an input differ.
pub type Digest = [u8; 8];

/// One input of a recording, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// When it was taken, on the engine's clock.
    pub at: Time,
    /// The recorded input.
    pub input: Input,
    /// The recorded result.
    pub outcome: Outcome,
    /// An earlier release recorded it, whose actions serialise otherwise: what is compared are its records, where each order of a fence
    /// and each start of a workload stands.
    pub records_alone: bool,
}

impl Step {
    /// The decisions that the recording has for this input.
    pub fn recorded_decisions(&self) -> impl Iterator<Item = Decision> {
        self.outcome.events.iter().map(|event| Decision { at: self.at, event: event.clone() })
    }
}

/// The result of one input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of every action in its order; `None`: there was none.
    pub digest: Option<Digest>,
    /// The records among them.
    pub events: Vec<Event>,
}

impl Outcome {
    /// Of the input that `engine` took last, while none of its actions has been polled.
    #[must_use]
    pub fn of(engine: &Engine) -> Self {
        let mut events = Vec::new();
        let (mut hash, mut bytes, mut some) = (Sha256::new(), Vec::new(), false);
        for action in engine.actions() {
            some = true;
            bytes.clear();
            bytes = match postcard::to_extend(action, bytes) {
                Ok(bytes) => bytes,
                // An action is plain data and always serialises; were one not to, it would at least be counted.
                Err(_) => vec![u8::MAX],
            };
            hash.update(&bytes);
            if let Action::Record { event, .. } = action {
                events.push(Event::clone(event));
            }
        }
        let digest = some.then(|| {
            let mut digest = Digest::default();
            digest.iter_mut().zip(hash.finalize()).for_each(|(byte, hashed)| *byte = hashed);
            digest
        });
        Self { digest, events }
    }

    /// Whether it is what was recorded.
    fn repeats(&self, step: &Step) -> bool {
        if step.records_alone { self.decisions().eq(step.outcome.decisions()) } else { *self == step.outcome }
    }

    /// The decisions in the records, without alarms: a later release has other words, and more alarms.
    fn decisions(&self) -> impl Iterator<Item = Event> {
        let is_alarm = |event: &&Event| matches!(event, Event::Alarm { .. } | Event::AlarmCleared { .. });
        self.events.iter().filter(move |event| !is_alarm(event)).map(Event::decision)
    }
}

/// Where a recording and the engine part.
#[derive(Clone, Debug)]
pub struct Parting {
    /// When the input was taken, on the engine's clock.
    pub at: Time,
    /// Which input of the recording, from 1.
    pub number: u64,
    /// The input.
    pub input: Input,
    /// The recorded decisions.
    pub recorded: Vec<Event>,
    /// The decisions of this engine.
    pub decided: Vec<Event>,
    /// Everything that this engine does, records included, one line each.
    pub actions: Vec<String>,
    /// The recorded decisions from this input to the end of the recording. The engine has not repeated them.
    pub remaining: Vec<Decision>,
}

/// One decision and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// When, on the engine's clock.
    pub at: Time,
    /// What.
    pub event: Event,
}

/// The result of a replay.
#[derive(Clone, Debug, Default)]
pub struct Replayed {
    /// Inputs that were fed.
    pub inputs: u64,
    /// The decisions up to the first difference.
    pub decisions: Vec<Decision>,
    /// Where the recording says something else first, if anywhere. Nothing is fed after that.
    pub parting: Option<Parting>,
}

/// Feeds `steps` to `engine`, which stands where the recording began, and compares each outcome with the recorded one.
#[must_use]
pub fn replay(mut engine: Engine, steps: impl IntoIterator<Item = Step>) -> Replayed {
    let mut replayed = Replayed::default();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        replayed.inputs += 1;
        // The answer to an operator is in the record, too.
        drop(engine.take(step.input.clone(), step.at));
        let outcome = Outcome::of(&engine);
        if !outcome.repeats(&step) {
            replayed.parting = Some(parting(&engine, replayed.inputs, step, outcome, steps));
            break;
        }
        while engine.poll_action().is_some() {}
        let at = step.at;
        replayed.decisions.extend(outcome.events.into_iter().map(|event| Decision { at, event }));
    }
    replayed
}

fn parting(
    engine: &Engine,
    number: u64,
    step: Step,
    outcome: Outcome,
    later_steps: impl Iterator<Item = Step>,
) -> Parting {
    let mut remaining: Vec<Decision> = step.recorded_decisions().collect();
    for later in later_steps {
        remaining.extend(later.recorded_decisions());
    }
    Parting {
        at: step.at,
        number,
        input: step.input,
        recorded: step.outcome.events,
        decided: outcome.events,
        actions: engine.actions().map(|action| format!("{action:?}")).collect(),
        remaining,
    }
}
