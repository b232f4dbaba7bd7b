//! A recorded flight, fed again: the same decisions; another flight told from it; other settings.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks at the variants it is about")]

use crate::common;

use std::sync::Arc;

use common::{Bench, life, text};
use palisade_config::{ConfigWithText, ProbeId, TimingOverride};
use palisade_core::action::{
    DeviceOrderId, JournalTicket, OrderRequest, StorageHealth, WorkloadReport, WorkloadRunState,
};
use palisade_core::health::{self, UnhealthyProbe};
use palisade_core::record::{self, Event};
use palisade_core::replay::{ComparedDecision, RecordedStep, StepOutcome, replay, replay_what_if};
use palisade_core::{Engine, EngineInput};
use palisade_ladder::{
    DeviceError, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::{HealthClass, VoteGrant, WitnessVerdict};
use palisade_proto::{HostId, Incarnation, Time, WitnessAnswer, WorkloadId};

/// An engine whose every input is kept with what came of it.
struct Flight {
    bench: Bench,
    written: ConfigWithText,
    snapshot: Vec<u8>,
    steps: Vec<RecordedStep>,
}

impl Flight {
    /// Three hosts that have stood together for a while; from then on it is recorded.
    fn begin(extra: &str) -> Self {
        let members = [life(1, 1), life(2, 1)];
        let mut bench = Bench::new(3, extra, &members);
        bench.live(15_000, &members);
        bench.disk_hangs = true;
        let snapshot = postcard::to_allocvec(&bench.engine).unwrap();
        let written = ConfigWithText::parse(&text(3, extra, &[0]), "test").unwrap();
        Self { bench, written, snapshot, steps: Vec::new() }
    }

    fn take(&mut self, input: EngineInput) {
        let at = Time(self.bench.now);
        drop(self.bench.engine.handle_input(input.clone(), at));
        self.steps.push(RecordedStep {
            time: at,
            input,
            outcome: StepOutcome::from_engine(&self.bench.engine),
            compares_records_only: false,
        });
        self.bench.drain();
    }

    /// Lets time pass; the disk takes 3 ms for a record.
    fn wait(&mut self, ms: u64) {
        let end = self.bench.now + ms;
        loop {
            let waiting = std::mem::take(&mut self.bench.waiting);
            if !waiting.is_empty() {
                self.bench.now += 3;
            }
            waiting.into_iter().for_each(|ticket| self.take(EngineInput::RecordDurable(ticket)));
            let wake = self.bench.engine.next_wakeup().0;
            if wake > end {
                break;
            }
            self.bench.now = self.bench.now.max(wake);
            self.take(EngineInput::Tick);
        }
        self.bench.now = self.bench.now.max(end);
    }

    /// These speak, and grant what is asked.
    fn live(&mut self, ms: u64, speakers: &[Incarnation]) {
        for _ in 0..ms / 50 {
            self.wait(50);
            for member in speakers {
                let mut word = self.bench.word(*member, self.bench.now * 1000, &[life(1, 1), life(2, 1)]);
                word.grants = [VoteGrant { grantee: self.bench.me(), seq: self.bench.last_seq() }]
                    .into_iter()
                    .collect();
                self.take(EngineInput::Heartbeat(Arc::new(word)));
            }
        }
    }

    fn engine(&self, written: &ConfigWithText) -> Engine {
        let engine: Engine = postcard::from_bytes(&self.snapshot).unwrap();
        engine.with_cluster(Arc::clone(written.cluster()))
    }

    fn with(&self, set: &str) -> Vec<ComparedDecision> {
        let set = [TimingOverride::parse(set).unwrap()];
        let would = self.engine(&self.written.with_overrides(&set).unwrap());
        let told = replay_what_if(self.engine(&self.written), would, &set, self.steps.clone()).unwrap();
        assert!(told.divergence.is_none(), "{:?}", told.divergence);
        assert_eq!(told.input_count, self.steps.len() as u64);
        told.decisions
    }
}

/// Host c falls silent for 1.7 s and speaks again.
fn silence(extra: &str) -> Flight {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut flight = Flight::begin(extra);
    flight.live(1_000, &[b, c]);
    flight.live(1_700, &[b]);
    flight.live(1_000, &[b, c]);
    flight
}

fn when(lines: &[ComparedDecision], otherwise: bool, kind: impl Fn(&Event) -> bool) -> Option<u64> {
    lines.iter().find_map(|line| match line {
        ComparedDecision::Both(one) if kind(&one.event) => Some(one.time.0),
        ComparedDecision::OnlyRecorded(one) if !otherwise && kind(&one.event) => Some(one.time.0),
        ComparedDecision::OnlyWhatIf(one) if otherwise && kind(&one.event) => Some(one.time.0),
        ComparedDecision::Both(_) | ComparedDecision::OnlyRecorded(_) | ComparedDecision::OnlyWhatIf(_) => {
            None
        }
    })
}

fn is_fence(event: &Event) -> bool {
    matches!(event, Event::FenceDecided { .. })
}

#[test]
fn a_flight_fed_again_gives_the_same_decisions() {
    let flight = silence("");
    let replayed = replay(flight.engine(&flight.written), flight.steps.clone());
    assert!(replayed.divergence.is_none(), "{:?}", replayed.divergence);
    assert_eq!(replayed.input_count, flight.steps.len() as u64);
    assert!(replayed.decisions.iter().any(|decision| is_fence(&decision.event)));
    let recorded: Vec<&Event> = flight.steps.iter().flat_map(|step| &step.outcome.events).collect();
    assert!(replayed.decisions.iter().map(|decision| &decision.event).eq(recorded));
}

#[test]
fn the_first_input_at_which_they_part_is_told() {
    let flight = silence("");
    let decided = flight.steps.iter().position(|step| step.outcome.events.iter().any(is_fence)).unwrap();
    let mut other_act = flight.steps.clone();
    if let Some(digest) = &mut other_act[decided].outcome.digest {
        digest[7] ^= 1;
    }
    let mut other_word = flight.steps.clone();
    other_word[decided].outcome.events.clear();
    // A recording of an earlier release is compared without its sentences, but not without its decisions.
    let mut other_victim = flight.steps.clone();
    other_victim.iter_mut().for_each(|step| step.compares_records_only = true);
    for event in &mut other_victim[decided].outcome.events {
        if let Event::FenceDecided(record::FenceDecided { victim, .. }) = event {
            victim.host = "b".to_owned();
        }
    }
    for steps in [other_act, other_word, other_victim] {
        let parting = replay(flight.engine(&flight.written), steps).divergence.unwrap();
        assert_eq!((parting.input_number, parting.time), (decided as u64 + 1, flight.steps[decided].time));
        assert!(parting.replayed_events.iter().any(is_fence) && !parting.replayed_actions.is_empty());
    }
}

/// Every release may have other alarms, and other words for them.
#[test]
fn alarms_alone_do_not_part_a_recording_of_an_earlier_release() {
    let flight = silence("");
    for records_alone in [false, true] {
        let mut steps = flight.steps.clone();
        steps.iter_mut().for_each(|step| step.compares_records_only = records_alone);
        let alarm =
            Event::Alarm(record::Alarm { message: "of old".into(), code: None, subject: Default::default() });
        steps[9].outcome.events.push(alarm);
        assert_eq!(replay(flight.engine(&flight.written), steps).divergence.is_none(), records_alone);
    }
}

#[test]
fn with_a_shorter_suspect_the_verdict_comes_earlier() {
    let flight = silence("[timing]\nsuspect = \"1400ms\"\n");
    let lines = flight.with("suspect=1020ms");
    let (was, would) = (when(&lines, false, is_fence).unwrap(), when(&lines, true, is_fence).unwrap());
    // 380 ms at best; the peer's grant for the new view is that for the next heartbeat recorded.
    assert!((180..=380).contains(&(was - would)), "{was} and {would}");
    // So much earlier that the device is ordered off before the host is back.
    let is_order = |event: &Event| matches!(event, Event::OrderIntended { .. });
    assert_eq!(when(&lines, false, is_order), None);
    assert!(when(&lines, true, is_order).is_some());
}

#[test]
fn with_a_longer_suspect_the_fence_never_comes_and_the_quorum_stays() {
    let flight = silence("");
    let lines = flight.with("suspect=2s");
    assert!(when(&lines, false, is_fence).is_some());
    assert_eq!(when(&lines, true, is_fence), None);
    let lost = |event: &Event| matches!(event, Event::Quorum(record::Quorum { quorate: false, .. }));
    assert_eq!(when(&lines, true, lost), None, "the peers' grants are for what it would have asked");
}

#[test]
fn with_the_same_settings_nothing_differs() {
    let flight = silence("");
    for line in flight.with("suspect=1020ms") {
        assert!(matches!(line, ComparedDecision::Both(_)), "{line:?}");
    }
}

#[test]
fn a_setting_that_is_none_is_refused_with_the_way_out() {
    let refused = |text| TimingOverride::parse(text).unwrap_err();
    assert!(
        refused("suspekt=2s").contains("can be changed: heartbeat, suspect, grace"),
        "{}",
        refused("suspekt=2s")
    );
    assert!(refused("lease=2s").contains("the recorded heartbeats depend on it"), "{}", refused("lease=2s"));
    assert!(refused("suspect").contains("KEY=VALUE"), "{}", refused("suspect"));
    assert!(refused("suspect=2").contains("`2` is not a valid time"), "{}", refused("suspect=2"));
    assert_eq!(TimingOverride::parse("timing.suspect = \"2s\"").unwrap().to_string(), "suspect = 2 s");
    let written = ConfigWithText::parse(&text(3, "", &[0]), "test").unwrap();
    let error = written.with_overrides(&[TimingOverride::parse("suspect=500ms").unwrap()]).unwrap_err();
    assert!(!error.contradictions().is_empty(), "{error}");
}

/// Every variant, once or more: a new one is to be added here, and at the end of the enum.
fn every_input() -> Vec<EngineInput> {
    let flight = {
        let mut flight = Flight::begin("");
        flight.live(200, &[life(1, 1)]);
        flight
    };
    let host = HostId::new(2).unwrap();
    let proven = VerifiedFencePath {
        identity: DeviceIdentity("a1".into()),
        may_fence: true,
        reading: DeviceReading::On,
    };
    let answer = WitnessAnswer {
        witness_start_id: [1; 8],
        seq: 3,
        requester: life(0, 1),
        request_seq: 9,
        verdict: WitnessVerdict::Granted,
    };
    let heartbeat = flight.steps.iter().find(|step| matches!(step.input, EngineInput::Heartbeat(_))).unwrap();
    let (reason, by) = ("seen".to_owned(), "root".to_owned());
    vec![
        EngineInput::Tick,
        EngineInput::HostSlept,
        heartbeat.input.clone(),
        EngineInput::WitnessAnswer(answer),
        EngineInput::RecordDurable(JournalTicket(7)),
        EngineInput::JournalState(None),
        EngineInput::JournalState(Some("no room".into())),
        EngineInput::DeviceAnswer(DeviceOrderId(4), Ok(DeviceResponse::Reading(DeviceReading::Off))),
        EngineInput::DeviceAnswer(DeviceOrderId(4), Err(DeviceError::NoAnswer { waited_ms: 5 })),
        EngineInput::FencePathTest(DeviceId(1), Ok(proven)),
        EngineInput::FencePathTest(DeviceId(1), Err(DeviceError::Cancelled)),
        EngineInput::WorkloadReport(
            WorkloadId(0),
            WorkloadReport::StateObserved(WorkloadRunState::Unknown("hangs".into())),
        ),
        EngineInput::StorageHealth(0, StorageHealth::Failed("read-only".into())),
        EngineInput::Health(HealthClass::Degraded, 250),
        EngineInput::MustNotBeArmed(vec!["autostart".into()]),
        EngineInput::UnhealthyProbes(vec![UnhealthyProbe {
            probe: ProbeId(7),
            verdict: health::ProbeVerdict::Failed,
            last_sample_verdict: health::ProbeVerdict::Unknown,
            has_sample: true,
            reason: "gone".into(),
        }]),
        EngineInput::WatchdogArmed(Err("busy".into())),
        EngineInput::Request(OrderRequest::Fence { host, reason: reason.clone(), ordered_by: by.clone() }),
        EngineInput::Request(OrderRequest::ConfirmDead {
            host,
            reason: reason.clone(),
            ordered_by: by.clone(),
            statement: Ok(None),
        }),
        EngineInput::Request(OrderRequest::SetDesiredState {
            workload: WorkloadId(0),
            should_run: false,
            reason,
            ordered_by: by,
        }),
        EngineInput::Leave("the agent is stopped".into()),
        EngineInput::Restart,
        EngineInput::ConfigReloaded(flight.written),
        EngineInput::SilentLinks(host, 0b10),
        EngineInput::ExternalAlarms(true),
        EngineInput::AboutToFail(true),
    ]
}

#[test]
fn every_input_reads_back_as_it_was_written() {
    for input in every_input() {
        let bytes = postcard::to_allocvec(&input).unwrap();
        assert_eq!(postcard::from_bytes::<EngineInput>(&bytes).unwrap(), input);
    }
}

#[test]
fn every_input_is_taken_the_same_way_twice() {
    let mut flight = Flight::begin("");
    for input in every_input() {
        flight.bench.now += 10;
        flight.take(input);
    }
    let replayed = replay(flight.engine(&flight.written), flight.steps.clone());
    assert!(replayed.divergence.is_none(), "{:?}", replayed.divergence);
}
