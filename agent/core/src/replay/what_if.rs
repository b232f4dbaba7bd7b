//! Finds the decisions that other settings would have led to with the same inputs.
//!
//! Two engines run side by side: one as recorded, one with the other settings. The inputs are those of the recorded world:
//! peers and devices do not react to what the second one does. Only what would be an artefact of the replay is put right:
//! peers' echoes and grants name the heartbeat that this host would have sent by then, the timer rings when the second engine
//! wants it, its own journal answers at once after the two have parted, and a device's answer counts only for the same order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use palisade_ladder::{DeviceCommand, DeviceId};
use palisade_proto::{HostId, Incarnation, Seq, Time};

use super::{RecordedStep, ReplayDivergence, StepOutcome, TimedDecision, build_divergence};
use crate::action::{DeviceOrderId, EngineAction, JournalTicket};
use crate::record::Event;
use crate::{Engine, EngineInput};
use palisade_config::{ConfigError, TimingOverride};

/// Own heartbeats whose answers are still looked for; a lease's worth is far less.
const SENT_MAX: usize = 4096;
/// Ticks between two recorded inputs. A recording has an input at least each heartbeat interval.
const TICKS_MAX: usize = 10_000;

/// One line of the two time lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComparedDecision {
    /// Decided either way.
    Both(TimedDecision),
    /// Decided then; not so, or not then, with the other settings.
    OnlyRecorded(TimedDecision),
    /// Only with the other settings.
    OnlyWhatIf(TimedDecision),
}

/// The decisions with other settings, beside the recorded ones.
#[derive(Clone, Debug, Default)]
pub struct WhatIfResult {
    /// Inputs that were fed.
    pub input_count: u64,
    /// Both time lines.
    pub decisions: Vec<ComparedDecision>,
    /// Where this program parts from the recording already without other settings, if anywhere. Nothing is fed after that.
    pub divergence: Option<ReplayDivergence>,
}

/// Feeds `steps` to `was`, as recorded, and to `would`, the same engine under the other settings.
///
/// # Errors
/// A configuration that was loaded on the way contradicts the other settings.
pub fn replay_what_if(
    was: Engine,
    would: Engine,
    overrides: &[TimingOverride],
    steps: impl IntoIterator<Item = RecordedStep>,
) -> Result<WhatIfResult, ConfigError> {
    let mut sides = Sides { was: Side::new(was), would: Side::new(would), apart: false };
    let mut told = WhatIfResult::default();
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        told.input_count += 1;
        let at = step.time;
        sides.tick_until(at, &mut told.decisions);
        let other = if let EngineInput::ConfigReloaded(written) = &step.input {
            Some(EngineInput::ConfigReloaded(written.with_overrides(overrides)?))
        } else {
            sides.as_it_would_be(&step.input)
        };
        if let EngineInput::RecordDurable(ticket) = step.input {
            sides.was.intents.retain(|other| *other != ticket);
            sides.would.intents.retain(|other| *other != ticket || sides.apart);
        }
        drop(sides.was.engine.handle_input(step.input.clone(), at));
        let outcome = StepOutcome::from_engine(&sides.was.engine);
        if !outcome.matches_recorded(&step) {
            told.divergence =
                Some(build_divergence(&sides.was.engine, told.input_count, step, outcome, steps));
            break;
        }
        sides.was.drain(at);
        if let Some(other) = other {
            drop(sides.would.engine.handle_input(other, at));
        }
        let would = StepOutcome::from_engine(&sides.would.engine);
        sides.would.drain(at);
        sides.apart |= would.digest != outcome.digest;
        let more = sides.answer_intents(at);
        compare(at, outcome.events, would.events.into_iter().chain(more).collect(), &mut told.decisions);
    }
    Ok(told)
}

fn compare(at: Time, recorded: Vec<Event>, would: Vec<Event>, lines: &mut Vec<ComparedDecision>) {
    let decision = |event| TimedDecision { time: at, event };
    let mut would = would;
    for event in recorded {
        match would.iter().position(|other| *other == event) {
            Some(same) => {
                would.remove(same);
                lines.push(ComparedDecision::Both(decision(event)));
            }
            None => lines.push(ComparedDecision::OnlyRecorded(decision(event))),
        }
    }
    lines.extend(would.into_iter().map(|event| ComparedDecision::OnlyWhatIf(decision(event))));
}

struct Sides {
    was: Side,
    would: Side,
    /// Whether they have decided differently; from then on a number of one is not the other's.
    apart: bool,
}

impl Sides {
    /// Lets time pass for the second engine as it wants, where that is not as recorded.
    fn tick_until(&mut self, at: Time, lines: &mut Vec<ComparedDecision>) {
        for _ in 0..TICKS_MAX {
            let wake = self.would.engine.next_wakeup();
            if wake >= at || wake == self.was.engine.next_wakeup() || wake <= self.would.last {
                return;
            }
            drop(self.would.engine.handle_input(EngineInput::Tick, wake));
            let outcome = StepOutcome::from_engine(&self.would.engine);
            self.would.drain(wake);
            self.apart |= outcome.digest.is_some();
            let more = self.answer_intents(wake);
            compare(wake, Vec::new(), outcome.events.into_iter().chain(more).collect(), lines);
        }
    }

    /// The recorded input as the second engine would meet it; `None`: not at all.
    fn as_it_would_be(&self, input: &EngineInput) -> Option<EngineInput> {
        let me = self.would.engine.me();
        match input {
            EngineInput::Heartbeat(heartbeat) => {
                let mut heartbeat = Arc::clone(heartbeat);
                let ours = |of: Incarnation| of == me;
                if heartbeat.echoes.iter().any(|echo| ours(echo.sender)) {
                    let heartbeat = Arc::make_mut(&mut heartbeat);
                    for echo in heartbeat.echoes.iter_mut().filter(|echo| ours(echo.sender)) {
                        echo.seq = self.would.sent.then(echo.seq, &self.was.sent);
                    }
                    for grant in heartbeat.grants.iter_mut().filter(|grant| ours(grant.grantee)) {
                        grant.seq = self.would.sent.then(grant.seq, &self.was.sent);
                    }
                }
                Some(EngineInput::Heartbeat(heartbeat))
            }
            EngineInput::WitnessAnswer(answer) => {
                let mut answer = *answer;
                answer.request_seq = self.would.asked.then(answer.request_seq, &self.was.asked);
                Some(EngineInput::WitnessAnswer(answer))
            }
            // Answered by `answer_intents`.
            EngineInput::RecordDurable(_) if self.apart => None,
            EngineInput::DeviceAnswer(id, _) if self.was.orders.get(id) != self.would.orders.get(id) => None,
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
            | EngineInput::OwnNeighbourInfo(_)
            | EngineInput::GuestMemory(_)
            | EngineInput::DisksFlushed(_)
            | EngineInput::ReplicaReport(..)
            | EngineInput::RelayedLeft(_) => Some(input.clone()),
        }
    }

    /// The second engine's journal, once its intents are not the recorded ones.
    fn answer_intents(&mut self, at: Time) -> Vec<Event> {
        let mut events = Vec::new();
        while self.apart
            && let Some(ticket) = self.would.intents.pop_front()
        {
            drop(self.would.engine.handle_input(EngineInput::RecordDurable(ticket), at));
            events.extend(StepOutcome::from_engine(&self.would.engine).events);
            self.would.drain(at);
        }
        events
    }
}

/// One of the two engines, and what it has done so far.
struct Side {
    engine: Engine,
    last: Time,
    sent: Sent,
    asked: Sent,
    orders: BTreeMap<DeviceOrderId, (DeviceId, HostId, DeviceCommand)>,
    /// Waiting for the journal.
    intents: VecDeque<JournalTicket>,
}

impl Side {
    fn new(engine: Engine) -> Self {
        Self {
            engine,
            last: Time(0),
            sent: Sent::default(),
            asked: Sent::default(),
            orders: BTreeMap::new(),
            intents: VecDeque::new(),
        }
    }

    fn drain(&mut self, at: Time) {
        self.last = self.last.max(at);
        while let Some(action) = self.engine.poll_action() {
            match action {
                EngineAction::SendHeartbeat(heartbeat) => self.sent.note(heartbeat.seq, at),
                EngineAction::AskWitness(ask) => self.asked.note(ask.seq, at),
                EngineAction::SendDeviceOrder(order) | EngineAction::ReadDeviceVia { order, .. } => {
                    self.orders.insert(order.id, (order.device, order.host, order.command));
                }
                EngineAction::Record { ticket: Some(ticket), .. } => self.intents.push_back(ticket),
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

/// The packets that a side has sent since the recording began, by seq, and when.
#[derive(Default)]
struct Sent(BTreeMap<Seq, Time>);

impl Sent {
    fn note(&mut self, seq: Seq, at: Time) {
        self.0.insert(seq, at);
        while self.0.len() > SENT_MAX {
            self.0.pop_first();
        }
    }

    /// The packet of this side that a peer would speak of where it spoke of `seq` of `other`'s: the last one sent by then.
    fn then(&self, seq: Seq, other: &Self) -> Seq {
        // One sent before the recording began is the same for both.
        let Some(at) = other.0.get(&seq) else { return seq };
        self.0.iter().rev().find(|(_, sent)| *sent <= at).map_or(seq, |(own, _)| *own)
    }
}
