//! Fuzzes the engine, the agent's decision logic, on one host of a three-host cluster.
//!
//! The fuzzer's bytes select a sequence of inputs: anything that authenticated peers, the witness, fence
//! devices, the disk or operators could send. [`EngineHarness`] checks how the engine reacts.

mod harness;
mod heartbeats;

use palisade_config::ProbeId;
use palisade_core::action::{OrderRequest, StorageHealth, WorkloadReport, WorkloadRunState};
use palisade_core::health::{ProbeVerdict as Health, UnhealthyProbe};
use palisade_ladder::{
    DeviceError, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::fuzz::FuzzInput;
use palisade_proto::message::{HealthClass, WitnessVerdict};
use palisade_proto::wire::decode_heartbeat;
use palisade_proto::{HostId, WitnessAnswer, WorkloadId};

use harness::EngineHarness;

/// The maximum number of inputs in one run. Longer runs are slow and find nothing new.
const MAX_INPUTS: usize = 256;
/// The amounts by which time can advance, from below the engine's shortest interval to above most of its
/// timeouts.
const STEPS_MS: [u64; 7] = [0, 1, 10, 50, 200, 1000, 5000];
/// How long a host freezes. This exceeds every hold time in the configuration.
const FROZEN_MS: u64 = 60_000;

/// Checks that each input causes a bounded number of actions, that time advances, and that each heartbeat
/// fits into a packet. A fence command also needs a quorum, and a fence command or start needs a durable
/// journal record of its intent.
pub(crate) fn target(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let mut harness = EngineHarness::new(&mut bytes);
    for _ in 0..MAX_INPUTS {
        if bytes.is_empty() || harness.is_over() {
            break;
        }
        feed_one_input(&mut harness, &mut bytes);
        harness.drain_actions();
    }
    harness.check_read_only_queries();
}

fn feed_one_input(harness: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    match bytes.read_u8() % 18 {
        0..=3 => match STEPS_MS.get(bytes.read_below(STEPS_MS.len() + 1)) {
            Some(step_ms) => harness.advance_time(*step_ms),
            None => harness.freeze(FROZEN_MS),
        },
        4 => {
            let from = heartbeats::arbitrary_incarnation(bytes);
            let (seq, message) = (bytes.read_u64(), bytes.read_chunk());
            if let Ok(heartbeat) = decode_heartbeat(from, seq, message) {
                harness.receive_heartbeat(heartbeat);
            }
        }
        5..=8 => {
            let heartbeat = heartbeats::mutated_heartbeat(harness, bytes);
            harness.receive_heartbeat(heartbeat);
        }
        9 => feed_witness_answer(harness, bytes),
        10 => feed_device_answer(harness, bytes),
        11 => harness.confirm_durable(bytes.read_below(4)),
        12 => {
            let report = workload_report(bytes.read_u8());
            harness.engine.handle_workload_report(WorkloadId(bytes.read_u8() % 3), report, harness.now());
        }
        13 => {
            let health = match bytes.read_u8() % 3 {
                0 => StorageHealth::Healthy,
                1 => StorageHealth::Failed("no".to_owned()),
                _ => StorageHealth::Unknown,
            };
            harness.engine.handle_storage_health(bytes.read_below(2), health, harness.now());
        }
        14 => feed_operator_order(harness, bytes),
        15 => feed_local_state(harness, bytes),
        16 => harness.disk_hangs = bytes.read_u8() % 2 == 1,
        _ => maybe_end_agent(harness, bytes.read_u8()),
    }
}

fn feed_witness_answer(harness: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let verdicts = [
        WitnessVerdict::Granted,
        WitnessVerdict::BeaconNoted,
        WitnessVerdict::SilentPeriod,
        WitnessVerdict::IncumbentsOnly,
        WitnessVerdict::ConflictingView,
        WitnessVerdict::ElectorateMayBeAlive,
        WitnessVerdict::TimingMismatch,
        WitnessVerdict::CapacityExceeded,
    ];
    let verdict =
        verdicts.get(bytes.read_below(verdicts.len())).copied().unwrap_or(WitnessVerdict::CapacityExceeded);
    let newer_request_count = bytes.read_below(3);
    let request_seq = harness
        .witness_requests
        .iter()
        .rev()
        .nth(newer_request_count)
        .map_or(bytes.read_u64(), |request| request.seq);
    let requester =
        if bytes.read_u8() == 255 { heartbeats::arbitrary_incarnation(bytes) } else { harness.engine.me() };
    harness.engine.handle_witness_answer(
        &WitnessAnswer { witness_start_id: [1; 8], seq: request_seq, requester, request_seq, verdict },
        harness.now(),
    );
}

fn feed_device_answer(harness: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let verified_path = |reading, may_fence| VerifiedFencePath {
        identity: DeviceIdentity("1".repeat(32)),
        may_fence,
        reading,
    };
    let answer = match bytes.read_u8() % 10 {
        0 => Ok(DeviceResponse::Acknowledged),
        1 => Ok(DeviceResponse::AlreadyInState),
        2 | 3 => Ok(DeviceResponse::Reading(DeviceReading::Off)),
        4 => Ok(DeviceResponse::Reading(DeviceReading::On)),
        5 => Ok(DeviceResponse::Reading(DeviceReading::Unknown)),
        6 => Ok(DeviceResponse::PathVerified(verified_path(DeviceReading::On, true))),
        7 => Err(DeviceError::Cancelled),
        8 => Err(DeviceError::NoAnswer { waited_ms: 1000 }),
        _ => Err(DeviceError::Refused { code: "0xc1".to_owned() }),
    };
    if bytes.read_u8().is_multiple_of(8) {
        let path = if answer.is_ok() {
            Ok(verified_path(DeviceReading::On, bytes.read_u8().is_multiple_of(2)))
        } else {
            Err(DeviceError::Cancelled)
        };
        return harness.engine.handle_fence_path_test(DeviceId(bytes.read_u8().into()), path, harness.now());
    }
    if let Some(order) = harness.take_order(bytes.read_below(3)) {
        harness.engine.handle_device_answer(order.id, answer, harness.now());
    }
}

fn workload_report(kind: u8) -> WorkloadReport {
    let reason = || "why".to_owned();
    match kind % 7 {
        0 => WorkloadReport::Started,
        1 => WorkloadReport::StartFailed(reason()),
        2 => WorkloadReport::Stopped,
        3 => WorkloadReport::StopFailed(reason()),
        4 => WorkloadReport::StateObserved(WorkloadRunState::Running),
        5 => WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        _ => WorkloadReport::StateObserved(WorkloadRunState::Unknown(reason())),
    }
}

fn feed_operator_order(harness: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let (reason, ordered_by) = ("seen".to_owned(), "root".to_owned());
    let host = HostId::new(bytes.read_u8() % 5).unwrap_or(harness.engine.me().host);
    let request = match bytes.read_u8() % 3 {
        0 => OrderRequest::Fence { host, reason, ordered_by },
        1 => OrderRequest::ConfirmDead { host, reason, ordered_by, statement: Ok(None) },
        _ => {
            let (workload, should_run) = (WorkloadId(bytes.read_u8() % 3), bytes.read_u8().is_multiple_of(2));
            OrderRequest::SetDesiredState { workload, should_run, reason, ordered_by }
        }
    };
    let result = harness.engine.handle_request(request, harness.now());
    let message = result.unwrap_or_else(|refused| refused.to_string());
    palisade_proto::fuzz::assert_printable(&message);
}

fn feed_local_state(harness: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let now = harness.now();
    let problem = (bytes.read_u8() % 2 == 1).then(|| "no".to_owned());
    match bytes.read_u8() % 6 {
        5 => {
            let verdicts = [Health::Healthy, Health::Degraded, Health::Failed, Health::Unknown];
            let unhealthy_probes = (0..bytes.read_below(3)).map(|_| {
                let (verdict, last_sample_verdict) =
                    (verdicts[bytes.read_below(4)], verdicts[bytes.read_below(4)]);
                UnhealthyProbe {
                    probe: ProbeId(harness.pick_probe(bytes)),
                    verdict,
                    last_sample_verdict,
                    has_sample: true,
                    reason: "no".to_owned(),
                }
            });
            let unhealthy_probes = unhealthy_probes.collect();
            harness.engine.handle_unhealthy_probes(unhealthy_probes, now);
        }
        0 => harness.engine.handle_journal_state(problem, now),
        1 => harness.engine.handle_must_not_be_armed(problem.into_iter().collect(), now),
        2 => harness.engine.handle_watchdog_armed(problem.map_or(Ok(()), Err), now),
        3 => {
            let class = if problem.is_some() { HealthClass::Failed } else { HealthClass::Degraded };
            harness.engine.handle_health(class, now);
        }
        _ => harness.engine.handle_host_slept(now),
    }
}

/// Makes the agent leave the cluster or restart. Most values of `kind` do nothing, so that few runs end
/// early.
fn maybe_end_agent(harness: &mut EngineHarness, kind: u8) {
    match kind {
        0..=7 => harness.engine.handle_leave("asked to", harness.now()),
        8..=15 => harness.engine.handle_restart(harness.now()),
        _ => {}
    }
}
