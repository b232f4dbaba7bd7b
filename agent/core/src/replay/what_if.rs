//! Shows what the engine would have decided during a recorded incident with different timing settings.
//!
//! Two engines process the recording side by side. The *original* engine has the recorded settings, and the
//! *what-if* engine has the changed ones. Peers and fence devices cannot react to the what-if engine, so the
//! result is an approximation.
//!
//! To avoid differences that are only artefacts of the replay, the inputs of the what-if engine are adjusted
//! in four ways:
//!
//! - Acknowledgements and votes from peers are rewritten to refer to the messages of the what-if engine.
//! - The what-if engine gets a timer tick whenever it asks for one, even if the recording has none.
//! - Once the engines have diverged, writes to the journal (the audit log) complete immediately.
//! - A fence device's answer is delivered only if both engines sent the same command.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use palisade_ladder::{DeviceCommand, DeviceId};
use palisade_proto::{HostId, Seq, Time};

use super::{RecordedStep, ReplayDivergence, StepOutcome, TimedDecision, build_divergence};
use crate::action::{DeviceOrderId, EngineAction, JournalTicket};
use crate::record::Event;
use crate::{Engine, EngineInput};
use palisade_config::{ConfigError, TimingOverride};

/// How many sent messages are remembered. Votes refer to the message that they answer, so this must be more
/// than the number of messages that are sent before a vote expires.
const MAX_SENT_MESSAGES: usize = 4096;
/// The limit on extra timer ticks between two recorded inputs, which are at most a heartbeat interval apart.
const MAX_EXTRA_TICKS: usize = 10_000;

/// A decision, classified by the settings under which it is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComparedDecision {
    /// The decision is made with both the recorded and the changed settings.
    Both(TimedDecision),
    /// With the changed settings, the decision is not made, or is made at another time.
    OnlyRecorded(TimedDecision),
    /// The decision is made only with the changed settings.
    OnlyWhatIf(TimedDecision),
}

/// A comparison of the recorded decisions with those under the changed settings.
#[derive(Clone, Debug, Default)]
pub struct WhatIfResult {
    /// The number of inputs that were replayed.
    pub input_count: u64,
    /// The decisions of both engines, in chronological order.
    pub decisions: Vec<ComparedDecision>,
    /// The first point at which even the original engine differs from the recording, if there is one. The
    /// replay stops there.
    pub divergence: Option<ReplayDivergence>,
}

/// Feeds `steps` to both engines, and compares their decisions. Both must be in the state in which the
/// recording began, and `what_if` must already have `overrides` applied.
///
/// # Errors
/// Fails if the recording contains a configuration reload that is invalid in combination with `overrides`.
pub fn replay_what_if(
    original: Engine,
    what_if: Engine,
    overrides: &[TimingOverride],
    steps: impl IntoIterator<Item = RecordedStep>,
) -> Result<WhatIfResult, ConfigError> {
    let mut pair = EnginePair {
        original: TrackedEngine::new(original),
        what_if: TrackedEngine::new(what_if),
        has_diverged: false,
    };
    let mut result = WhatIfResult::default();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        result.input_count += 1;
        let now = step.time;
        pair.run_extra_ticks(now, &mut result.decisions);
        let what_if_input = if let EngineInput::ConfigReloaded(config) = &step.input {
            Some(EngineInput::ConfigReloaded(config.with_overrides(overrides)?))
        } else {
            pair.adapt_input(&step.input)
        };
        if let EngineInput::RecordDurable(ticket) = step.input {
            pair.note_record_durable(ticket);
        }

        drop(pair.original.engine.handle_input(step.input.clone(), now));
        let original_outcome = StepOutcome::from_engine(&pair.original.engine);
        if !original_outcome.matches_recorded(&step) {
            let engine = &pair.original.engine;
            result.divergence =
                Some(build_divergence(engine, result.input_count, step, original_outcome, steps));
            break;
        }
        pair.original.drain_actions(now);

        if let Some(input) = what_if_input {
            drop(pair.what_if.engine.handle_input(input, now));
        }
        let what_if_outcome = StepOutcome::from_engine(&pair.what_if.engine);
        pair.what_if.drain_actions(now);
        pair.has_diverged |= what_if_outcome.digest != original_outcome.digest;

        let mut what_if_events = what_if_outcome.events;
        what_if_events.extend(pair.complete_journal_writes(now));
        compare_events(now, original_outcome.events, what_if_events, &mut result.decisions);
    }
    Ok(result)
}

/// Pairs up equal events of the two engines, and appends the result to `decisions`.
fn compare_events(
    time: Time,
    recorded: Vec<Event>,
    mut what_if: Vec<Event>,
    decisions: &mut Vec<ComparedDecision>,
) {
    let timed = |event| TimedDecision { time, event };
    for event in recorded {
        match what_if.iter().position(|candidate| *candidate == event) {
            Some(index) => {
                what_if.remove(index);
                decisions.push(ComparedDecision::Both(timed(event)));
            }
            None => decisions.push(ComparedDecision::OnlyRecorded(timed(event))),
        }
    }
    decisions.extend(what_if.into_iter().map(|event| ComparedDecision::OnlyWhatIf(timed(event))));
}

struct EnginePair {
    original: TrackedEngine,
    what_if: TrackedEngine,
    /// Whether the engines have acted differently. From then on, the same ticket (the id of a journal write)
    /// may refer to different writes in the two engines.
    has_diverged: bool,
}

impl EnginePair {
    /// Fires the what-if engine's timers that are due before `until` and have no matching tick in the
    /// recording.
    fn run_extra_ticks(&mut self, until: Time, decisions: &mut Vec<ComparedDecision>) {
        for _ in 0..MAX_EXTRA_TICKS {
            let wakeup = self.what_if.engine.next_wakeup();
            let is_in_recording = wakeup == self.original.engine.next_wakeup();
            if wakeup >= until || is_in_recording || wakeup <= self.what_if.last_input_at {
                return;
            }
            drop(self.what_if.engine.handle_input(EngineInput::Tick, wakeup));
            let outcome = StepOutcome::from_engine(&self.what_if.engine);
            self.what_if.drain_actions(wakeup);
            self.has_diverged |= outcome.digest.is_some();

            let mut events = outcome.events;
            events.extend(self.complete_journal_writes(wakeup));
            compare_events(wakeup, Vec::new(), events, decisions);
        }
    }

    fn note_record_durable(&mut self, ticket: JournalTicket) {
        self.original.pending_tickets.retain(|pending| *pending != ticket);
        if !self.has_diverged {
            self.what_if.pending_tickets.retain(|pending| *pending != ticket);
        }
    }

    /// Adapts a recorded input for the what-if engine. Returns `None` if that engine would not have received
    /// it.
    fn adapt_input(&self, input: &EngineInput) -> Option<EngineInput> {
        let me = self.what_if.engine.me();
        match input {
            EngineInput::Heartbeat(heartbeat) => {
                let mut heartbeat = Arc::clone(heartbeat);
                // Avoid copying a heartbeat that does not acknowledge this host.
                if heartbeat.echoes.iter().any(|echo| echo.sender == me) {
                    let heartbeat = Arc::make_mut(&mut heartbeat);
                    for echo in heartbeat.echoes.iter_mut().filter(|echo| echo.sender == me) {
                        echo.seq = self.what_if.heartbeats.translate(echo.seq, &self.original.heartbeats);
                    }
                    for grant in heartbeat.grants.iter_mut().filter(|grant| grant.grantee == me) {
                        grant.seq = self.what_if.heartbeats.translate(grant.seq, &self.original.heartbeats);
                    }
                }
                Some(EngineInput::Heartbeat(heartbeat))
            }
            EngineInput::WitnessAnswer(answer) => {
                let mut answer = *answer;
                answer.request_seq = self
                    .what_if
                    .witness_requests
                    .translate(answer.request_seq, &self.original.witness_requests);
                Some(EngineInput::WitnessAnswer(answer))
            }
            // After a divergence, `complete_journal_writes` confirms the writes instead.
            EngineInput::RecordDurable(_) if self.has_diverged => None,
            EngineInput::DeviceAnswer(id, _)
                if self.original.device_orders.get(id) != self.what_if.device_orders.get(id) =>
            {
                None
            }
            EngineInput::Tick
            | EngineInput::HostSlept
            | EngineInput::RecordDurable(_)
            | EngineInput::JournalState(_)
            | EngineInput::DeviceAnswer(..)
            | EngineInput::FencePathTest(..)
            | EngineInput::WorkloadReport(..)
            | EngineInput::StorageHealth(..)
            | EngineInput::Health(..)
            | EngineInput::MustNotBeArmed(_)
            | EngineInput::WatchdogArmed(_)
            | EngineInput::WatchdogShortened(_)
            | EngineInput::Request(_)
            | EngineInput::Leave(_)
            | EngineInput::Restart
            | EngineInput::ConfigReloaded(_)
            | EngineInput::UnhealthyProbes(_)
            | EngineInput::RemoteOrder(_)
            | EngineInput::SilentLinks(..)
            | EngineInput::ExternalAlarms(_)
            | EngineInput::AboutToFail(_)
            | EngineInput::Doubts(_)
            | EngineInput::RestoreNotesVersion(_)
            | EngineInput::OwnNeighbourInfo(_)
            | EngineInput::GuestMemory(_)
            | EngineInput::DisksFlushed(_)
            | EngineInput::ReplicaReport(..)
            | EngineInput::RelayedLeft(_) => Some(input.clone()),
        }
    }

    /// Once the engines have diverged, confirms all pending journal writes of the what-if engine. Returns the
    /// resulting events.
    fn complete_journal_writes(&mut self, now: Time) -> Vec<Event> {
        let mut events = Vec::new();
        while self.has_diverged
            && let Some(ticket) = self.what_if.pending_tickets.pop_front()
        {
            drop(self.what_if.engine.handle_input(EngineInput::RecordDurable(ticket), now));
            events.extend(StepOutcome::from_engine(&self.what_if.engine).events);
            self.what_if.drain_actions(now);
        }
        events
    }
}

/// An engine, with a history of the actions to which later inputs can refer.
struct TrackedEngine {
    engine: Engine,
    last_input_at: Time,
    heartbeats: SentMessages,
    witness_requests: SentMessages,
    device_orders: BTreeMap<DeviceOrderId, (DeviceId, HostId, DeviceCommand)>,
    /// The journal writes that have not been confirmed yet.
    pending_tickets: VecDeque<JournalTicket>,
}

impl TrackedEngine {
    fn new(engine: Engine) -> Self {
        Self {
            engine,
            last_input_at: Time(0),
            heartbeats: SentMessages::default(),
            witness_requests: SentMessages::default(),
            device_orders: BTreeMap::new(),
            pending_tickets: VecDeque::new(),
        }
    }

    fn drain_actions(&mut self, now: Time) {
        self.last_input_at = self.last_input_at.max(now);
        while let Some(action) = self.engine.poll_action() {
            match action {
                EngineAction::SendHeartbeat(heartbeat) => self.heartbeats.insert(heartbeat.seq, now),
                EngineAction::AskWitness(request) => self.witness_requests.insert(request.seq, now),
                EngineAction::SendDeviceOrder(order) | EngineAction::ReadDeviceVia { order, .. } => {
                    self.device_orders.insert(order.id, (order.device, order.host, order.command));
                }
                EngineAction::Record { ticket: Some(ticket), .. } => self.pending_tickets.push_back(ticket),
                EngineAction::Record { ticket: None, .. }
                | EngineAction::SaveState(_)
                | EngineAction::CancelDeviceOrder(_)
                | EngineAction::Workload { .. }
                | EngineAction::Replica { .. }
                | EngineAction::PublishLeft(_)
                | EngineAction::FlushDisks(_)
                | EngineAction::ArmWatchdog
                | EngineAction::FeedWatchdog
                | EngineAction::DisarmWatchdog
                | EngineAction::Reboot { .. }
                | EngineAction::Exit(_) => {}
            }
        }
    }
}

/// The send times of an engine's recent messages, by sequence number.
#[derive(Default)]
struct SentMessages(BTreeMap<Seq, Time>);

impl SentMessages {
    fn insert(&mut self, seq: Seq, now: Time) {
        self.0.insert(seq, now);
        while self.0.len() > MAX_SENT_MESSAGES {
            self.0.pop_first();
        }
    }

    /// Translates a sequence number of the original engine into one of this engine. Looks up when the
    /// original engine sent the message `seq`, and returns the number of the last message that this engine
    /// had sent by then.
    fn translate(&self, seq: Seq, original: &Self) -> Seq {
        // A message from before the recording has the same number in both engines.
        let Some(original_sent_at) = original.0.get(&seq) else { return seq };
        let latest = self.0.iter().rev().find(|(_, sent_at)| *sent_at <= original_sent_at);
        latest.map_or(seq, |(own_seq, _)| *own_seq)
    }
}
