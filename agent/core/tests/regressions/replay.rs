//! Tests the replay of a recording, which holds all inputs of an engine and their outcomes.
//!
//! A replay must arrive at the same decisions, and report the first input at which it does not. A *what-if*
//! replay uses other timing settings, and shows which decisions would have differed. The engine under test
//! runs on host a, and the test plays the other hosts.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they check")]

use std::sync::Arc;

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
use palisade_proto::message::{HealthClass, WitnessVerdict};
use palisade_proto::{HostId, Incarnation, Time, WitnessAnswer, WorkloadId};

use crate::common::{Bench, HOST_A, HOST_B, config_text, incarnation, peers};

/// An engine whose inputs are recorded together with their outcomes.
struct Recording {
    bench: Bench,
    config: ConfigWithText,
    snapshot: Vec<u8>,
    steps: Vec<RecordedStep>,
}

impl Recording {
    /// Runs a cluster of three hosts until it is stable, and then starts to record.
    fn begin(extra_config: &str) -> Self {
        let members = peers();
        let mut bench = Bench::new(3, extra_config, &members);
        bench.run_with_peers(15_000, &members);
        bench.disk_hangs = true;
        let snapshot = postcard::to_vec(&bench.engine).unwrap();
        let config = ConfigWithText::parse(&config_text(3, extra_config, &[0]), "test").unwrap();
        Self { bench, config, snapshot, steps: Vec::new() }
    }

    fn handle(&mut self, input: EngineInput) {
        let time = Time(self.bench.now);
        drop(self.bench.engine.handle_input(input.clone(), time));
        self.steps.push(RecordedStep {
            time,
            input,
            outcome: StepOutcome::from_engine(&self.bench.engine),
            ignores_action_digest: false,
        });
        self.bench.process_actions();
    }

    /// Advances the clock. Writing a record to the audit log takes 3 ms.
    fn advance(&mut self, ms: u64) {
        let end = self.bench.now + ms;
        loop {
            let tickets = std::mem::take(&mut self.bench.pending_records);
            if !tickets.is_empty() {
                self.bench.now += 3;
            }
            for ticket in tickets {
                self.handle(EngineInput::RecordDurable(ticket));
            }
            let wakeup = self.bench.engine.next_wakeup().0;
            if wakeup > end {
                break;
            }
            self.bench.now = self.bench.now.max(wakeup);
            self.handle(EngineInput::Tick);
        }
        self.bench.now = self.bench.now.max(end);
    }

    /// Advances the clock while `senders` send heartbeats with their votes.
    fn run_with_peers(&mut self, ms: u64, senders: &[Incarnation]) {
        for _ in 0..ms / 50 {
            self.advance(50);
            for member in senders {
                let mut heartbeat = self.bench.heartbeat_from(*member, self.bench.peer_seq(), &peers());
                heartbeat.grants = [self.bench.peer_vote()].into_iter().collect();
                self.handle(EngineInput::Heartbeat(Arc::new(heartbeat)));
            }
        }
    }

    /// Returns the engine as it was at the start of the recording, with this configuration.
    fn restored_engine(&self, config: &ConfigWithText) -> Engine {
        let engine: Engine = postcard::from_bytes(&self.snapshot).unwrap();
        engine.with_cluster(Arc::clone(config.cluster()))
    }

    /// Replays the recording with a setting such as `suspect=2s`, and compares the decisions.
    fn what_if(&self, setting: &str) -> Vec<ComparedDecision> {
        let overrides = [TimingOverride::parse(setting).unwrap()];
        let what_if_engine = self.restored_engine(&self.config.with_overrides(&overrides).unwrap());
        let result = replay_what_if(
            self.restored_engine(&self.config),
            what_if_engine,
            &overrides,
            self.steps.clone(),
        )
        .unwrap();
        assert!(result.divergence.is_none(), "{:?}", result.divergence);
        assert_eq!(result.input_count, self.steps.len() as u64);
        result.decisions
    }
}

/// Returns a recording in which host c is silent for 1.7 s before it comes back.
fn record_brief_silence(extra_config: &str) -> Recording {
    let [b, c] = peers();
    let mut recording = Recording::begin(extra_config);
    recording.run_with_peers(1_000, &[b, c]);
    recording.run_with_peers(1_700, &[b]);
    recording.run_with_peers(1_000, &[b, c]);
    recording
}

fn first_time(
    decisions: &[ComparedDecision],
    in_what_if: bool,
    predicate: impl Fn(&Event) -> bool,
) -> Option<u64> {
    decisions.iter().find_map(|compared| match compared {
        ComparedDecision::Both(decision) if predicate(&decision.event) => Some(decision.time.0),
        ComparedDecision::OnlyRecorded(decision) if !in_what_if && predicate(&decision.event) => {
            Some(decision.time.0)
        }
        ComparedDecision::OnlyWhatIf(decision) if in_what_if && predicate(&decision.event) => {
            Some(decision.time.0)
        }
        ComparedDecision::Both(_) | ComparedDecision::OnlyRecorded(_) | ComparedDecision::OnlyWhatIf(_) => {
            None
        }
    })
}

/// Returns the time of the first matching decision in the recording.
fn recorded_time(decisions: &[ComparedDecision], predicate: impl Fn(&Event) -> bool) -> Option<u64> {
    first_time(decisions, false, predicate)
}

/// Returns the time of the first matching decision in the what-if replay.
fn what_if_time(decisions: &[ComparedDecision], predicate: impl Fn(&Event) -> bool) -> Option<u64> {
    first_time(decisions, true, predicate)
}

fn is_fence(event: &Event) -> bool {
    matches!(event, Event::FenceDecided { .. })
}

#[test]
fn a_replay_gives_the_same_decisions() {
    let recording = record_brief_silence("");
    let replayed = replay(recording.restored_engine(&recording.config), recording.steps.clone());
    assert!(replayed.divergence.is_none(), "{:?}", replayed.divergence);
    assert_eq!(replayed.input_count, recording.steps.len() as u64);
    assert!(replayed.decisions.iter().any(|decision| is_fence(&decision.event)));
    let recorded: Vec<&Event> = recording.steps.iter().flat_map(|step| &step.outcome.events).collect();
    assert!(replayed.decisions.iter().map(|decision| &decision.event).eq(recorded));
}

#[test]
fn a_replay_reports_the_first_input_with_a_different_outcome() {
    let recording = record_brief_silence("");
    let fence_step =
        recording.steps.iter().position(|step| step.outcome.events.iter().any(is_fence)).unwrap();
    let mut other_digest = recording.steps.clone();
    if let Some(digest) = &mut other_digest[fence_step].outcome.digest {
        digest[7] ^= 1;
    }
    let mut other_events = recording.steps.clone();
    other_events[fence_step].outcome.events.clear();

    // For a recording from an earlier release, only the decisions are compared. A fence of a different host
    // must still be detected.
    let mut other_victim = recording.steps.clone();
    for step in &mut other_victim {
        step.ignores_action_digest = true;
    }
    for event in &mut other_victim[fence_step].outcome.events {
        if let Event::FenceDecided(record::FenceDecided { victim, .. }) = event {
            victim.host = "b".to_owned();
        }
    }
    for steps in [other_digest, other_events, other_victim] {
        let divergence = replay(recording.restored_engine(&recording.config), steps).divergence.unwrap();
        assert_eq!(
            (divergence.input_number, divergence.time),
            (fence_step as u64 + 1, recording.steps[fence_step].time)
        );
        assert!(divergence.replayed_events.iter().any(is_fence) && !divergence.replayed_actions.is_empty());
    }
}

/// Each release may have different alarms, with different messages.
#[test]
fn alarms_are_not_compared_in_a_recording_of_an_earlier_release() {
    let recording = record_brief_silence("");
    for records_only in [false, true] {
        let mut steps = recording.steps.clone();
        for step in &mut steps {
            step.ignores_action_digest = records_only;
        }
        let alarm =
            Event::Alarm(record::Alarm { message: "of old".into(), code: None, subject: Default::default() });
        steps[9].outcome.events.push(alarm);
        assert_eq!(
            replay(recording.restored_engine(&recording.config), steps).divergence.is_none(),
            records_only
        );
    }
}

#[test]
fn a_what_if_replay_with_a_shorter_suspect_time_fences_earlier() {
    let recording = record_brief_silence("[timing]\nsuspect = \"1400ms\"\n");
    let decisions = recording.what_if("suspect=1020ms");
    let recorded_at = recorded_time(&decisions, is_fence).unwrap();
    let what_if_at = what_if_time(&decisions, is_fence).unwrap();

    // `suspect`, the silence after which a host counts as lost, is 380 ms shorter. The fence may move forward
    // by less than that, because it needs a new vote, which only arrives with the next recorded heartbeat.
    assert!((180..=380).contains(&(recorded_at - what_if_at)), "{recorded_at} and {what_if_at}");

    // That is early enough for the power-off to be ordered before the host is back.
    let is_order = |event: &Event| matches!(event, Event::OrderIntended { .. });
    assert_eq!(recorded_time(&decisions, is_order), None);
    assert!(what_if_time(&decisions, is_order).is_some());
}

#[test]
fn a_what_if_replay_with_a_longer_suspect_time_does_not_fence() {
    let recording = record_brief_silence("");
    let decisions = recording.what_if("suspect=2s");
    assert!(recorded_time(&decisions, is_fence).is_some());
    assert_eq!(what_if_time(&decisions, is_fence), None);
    let is_quorum_lost =
        |event: &Event| matches!(event, Event::Quorum(record::Quorum { quorate: false, .. }));
    assert_eq!(
        what_if_time(&decisions, is_quorum_lost),
        None,
        "the recorded votes count for the requests that the replayed engine would have sent"
    );
}

#[test]
fn a_what_if_replay_with_unchanged_settings_gives_the_same_decisions() {
    let recording = record_brief_silence("");
    for decision in recording.what_if("suspect=1020ms") {
        assert!(matches!(decision, ComparedDecision::Both(_)), "{decision:?}");
    }
}

#[test]
fn an_invalid_override_is_refused_with_a_hint() {
    let refusal = |text| TimingOverride::parse(text).unwrap_err();
    assert!(
        refusal("suspekt=2s").contains("can be changed: heartbeat, suspect, grace"),
        "{}",
        refusal("suspekt=2s")
    );
    assert!(refusal("lease=2s").contains("the recorded heartbeats depend on it"), "{}", refusal("lease=2s"));
    assert!(refusal("suspect").contains("KEY=VALUE"), "{}", refusal("suspect"));
    assert!(refusal("suspect=2").contains("`2` is not a valid time"), "{}", refusal("suspect=2"));
    assert_eq!(TimingOverride::parse("timing.suspect = \"2s\"").unwrap().to_string(), "suspect = 2 s");
    let config = ConfigWithText::parse(&config_text(3, "", &[0]), "test").unwrap();
    let error = config.with_overrides(&[TimingOverride::parse("suspect=500ms").unwrap()]).unwrap_err();
    assert!(!error.contradictions().is_empty(), "{error}");
}

/// Returns sample inputs. When you add a variant to the end of `EngineInput`, add a sample of it here.
fn every_input() -> Vec<EngineInput> {
    let recording = {
        let mut recording = Recording::begin("");
        recording.run_with_peers(200, &[incarnation(HOST_B, 1)]);
        recording
    };
    let host = HostId::new(2).unwrap();
    let verified_path = VerifiedFencePath {
        identity: DeviceIdentity("a1".into()),
        may_fence: true,
        reading: DeviceReading::On,
    };
    let answer = WitnessAnswer {
        witness_start_id: [1; 8],
        seq: 3,
        requester: incarnation(HOST_A, 1),
        request_seq: 9,
        verdict: WitnessVerdict::Granted,
    };
    let heartbeat =
        recording.steps.iter().find(|step| matches!(step.input, EngineInput::Heartbeat(_))).unwrap();
    let reason = "seen".to_owned();
    let ordered_by = "root".to_owned();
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
        EngineInput::FencePathTest(DeviceId(1), Ok(verified_path)),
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
        EngineInput::Request(OrderRequest::Fence {
            host,
            reason: reason.clone(),
            ordered_by: ordered_by.clone(),
        }),
        EngineInput::Request(OrderRequest::ConfirmDead {
            host,
            reason: reason.clone(),
            ordered_by: ordered_by.clone(),
            statement: Ok(None),
        }),
        EngineInput::Request(OrderRequest::SetDesiredState {
            workload: WorkloadId(0),
            should_run: false,
            reason,
            ordered_by,
        }),
        EngineInput::Leave("the agent is stopped".into()),
        EngineInput::Restart,
        EngineInput::ConfigReloaded(recording.config),
        EngineInput::SilentLinks(host, 0b10),
        EngineInput::ExternalAlarms(true),
        EngineInput::AboutToFail(true),
        EngineInput::Doubts(Default::default()),
        EngineInput::RestoreNotesVersion(3),
    ]
}

#[test]
fn every_input_survives_serialisation() {
    for input in every_input() {
        let bytes = postcard::to_vec(&input).unwrap();
        assert_eq!(postcard::from_bytes::<EngineInput>(&bytes).unwrap(), input);
    }
}

#[test]
fn every_input_has_the_same_outcome_in_a_replay() {
    let mut recording = Recording::begin("");
    for input in every_input() {
        recording.bench.now += 10;
        recording.handle(input);
    }
    let replayed = replay(recording.restored_engine(&recording.config), recording.steps.clone());
    assert!(replayed.divergence.is_none(), "{:?}", replayed.divergence);
}
