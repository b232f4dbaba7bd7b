//! The engine of one host of three, told anything that authentic peers, the witness, devices, disk and operators could say.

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

/// The most inputs of one run: more find nothing new, and take long.
const INPUTS_MAX: usize = 256;
/// How far one step of time goes, in ms: from less than the shortest gap to more than most holds.
const STEPS_MS: [u64; 7] = [0, 1, 10, 50, 200, 1000, 5000];
/// For how long a host freezes: for longer than any hold.
const FROZEN_MS: u64 = 60_000;

/// Whatever is said: every input ends in a bounded number of actions, time goes on, what is sent fits a packet, and nothing
/// acts before its intent is durable or without a quorum (see [`EngineHarness::drain_actions`]).
pub(crate) fn target(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let mut bench = EngineHarness::new(&mut bytes);
    for _ in 0..INPUTS_MAX {
        if bytes.is_empty() || bench.is_over() {
            break;
        }
        input(&mut bench, &mut bytes);
        bench.drain_actions();
    }
    bench.check_read_only_queries();
}

fn input(bench: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    match bytes.read_u8() % 18 {
        0..=3 => match STEPS_MS.get(bytes.read_below(STEPS_MS.len() + 1)) {
            Some(step_ms) => bench.advance_time(*step_ms),
            None => bench.freeze(FROZEN_MS),
        },
        4 => {
            let from = heartbeats::arbitrary_incarnation(bytes);
            let (seq, message) = (bytes.read_u64(), bytes.read_chunk());
            if let Ok(heartbeat) = decode_heartbeat(from, seq, message) {
                bench.receive_heartbeat(heartbeat);
            }
        }
        5..=8 => {
            let heartbeat = heartbeats::mutated_heartbeat(bench, bytes);
            bench.receive_heartbeat(heartbeat);
        }
        9 => answer_ask(bench, bytes),
        10 => answer_order(bench, bytes),
        11 => bench.confirm_durable(bytes.read_below(4)),
        12 => {
            let report = workload_report(bytes.read_u8());
            bench.engine.handle_workload_report(WorkloadId(bytes.read_u8() % 3), report, bench.now());
        }
        13 => {
            let health = match bytes.read_u8() % 3 {
                0 => StorageHealth::Healthy,
                1 => StorageHealth::Failed("no".to_owned()),
                _ => StorageHealth::Unknown,
            };
            bench.engine.handle_storage_health(bytes.read_below(2), health, bench.now());
        }
        14 => request(bench, bytes),
        15 => own_state(bench, bytes),
        16 => bench.disk_hangs = bytes.read_u8() % 2 == 1,
        _ => ending(bench, bytes.read_u8()),
    }
}

fn answer_ask(bench: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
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
    let back = bytes.read_below(3);
    let ask = bench.witness_requests.iter().rev().nth(back).map_or(bytes.read_u64(), |ask| ask.seq);
    let to =
        if bytes.read_u8() == 255 { heartbeats::arbitrary_incarnation(bytes) } else { bench.engine.me() };
    bench.engine.handle_witness_answer(
        &WitnessAnswer { witness_start_id: [1; 8], seq: ask, requester: to, request_seq: ask, verdict },
        bench.now(),
    );
}

fn answer_order(bench: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let proven = |reads, may_fence| VerifiedFencePath {
        identity: DeviceIdentity("1".repeat(32)),
        may_fence,
        reading: reads,
    };
    let answer = match bytes.read_u8() % 10 {
        0 => Ok(DeviceResponse::Acknowledged),
        1 => Ok(DeviceResponse::AlreadyInState),
        2 | 3 => Ok(DeviceResponse::Reading(DeviceReading::Off)),
        4 => Ok(DeviceResponse::Reading(DeviceReading::On)),
        5 => Ok(DeviceResponse::Reading(DeviceReading::Unknown)),
        6 => Ok(DeviceResponse::PathVerified(proven(DeviceReading::On, true))),
        7 => Err(DeviceError::Cancelled),
        8 => Err(DeviceError::NoAnswer { waited_ms: 1000 }),
        _ => Err(DeviceError::Refused { code: "0xc1".to_owned() }),
    };
    if bytes.read_u8().is_multiple_of(8) {
        let path = if answer.is_ok() {
            Ok(proven(DeviceReading::On, bytes.read_u8().is_multiple_of(2)))
        } else {
            Err(DeviceError::Cancelled)
        };
        return bench.engine.handle_fence_path_test(DeviceId(bytes.read_u8().into()), path, bench.now());
    }
    if let Some(order) = bench.take_order(bytes.read_below(3)) {
        bench.engine.handle_device_answer(order.id, answer, bench.now());
    }
}

fn workload_report(kind: u8) -> WorkloadReport {
    let why = || "why".to_owned();
    match kind % 7 {
        0 => WorkloadReport::Started,
        1 => WorkloadReport::StartFailed(why()),
        2 => WorkloadReport::Stopped,
        3 => WorkloadReport::StopFailed(why()),
        4 => WorkloadReport::StateObserved(WorkloadRunState::Running),
        5 => WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        _ => WorkloadReport::StateObserved(WorkloadRunState::Unknown(why())),
    }
}

fn request(bench: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let (reason, by) = ("seen".to_owned(), "root".to_owned());
    let host = HostId::new(bytes.read_u8() % 5).unwrap_or(bench.engine.me().host);
    let request = match bytes.read_u8() % 3 {
        0 => OrderRequest::Fence { host, reason, ordered_by: by },
        1 => OrderRequest::ConfirmDead { host, reason, ordered_by: by, statement: Ok(None) },
        _ => {
            let (workload, run) = (WorkloadId(bytes.read_u8() % 3), bytes.read_u8().is_multiple_of(2));
            OrderRequest::SetDesiredState { workload, should_run: run, reason, ordered_by: by }
        }
    };
    let told = bench.engine.handle_request(request, bench.now());
    let words = told.unwrap_or_else(|refused| refused.to_string());
    palisade_proto::fuzz::assert_printable(&words);
}

fn own_state(bench: &mut EngineHarness, bytes: &mut FuzzInput<'_>) {
    let now = bench.now();
    let bad = (bytes.read_u8() % 2 == 1).then(|| "no".to_owned());
    match bytes.read_u8() % 6 {
        5 => {
            let verdicts = [Health::Healthy, Health::Degraded, Health::Failed, Health::Unknown];
            let unhealthy_probes = (0..bytes.read_below(3)).map(|_| {
                let (verdict, last) = (verdicts[bytes.read_below(4)], verdicts[bytes.read_below(4)]);
                UnhealthyProbe {
                    probe: ProbeId(bench.pick_probe(bytes)),
                    verdict,
                    last_sample_verdict: last,
                    has_sample: true,
                    reason: "no".to_owned(),
                }
            });
            let unhealthy_probes = unhealthy_probes.collect();
            bench.engine.handle_unhealthy_probes(unhealthy_probes, now);
        }
        0 => bench.engine.handle_journal_state(bad, now),
        1 => bench.engine.handle_must_not_be_armed(bad.into_iter().collect(), now),
        2 => bench.engine.handle_watchdog_armed(bad.map_or(Ok(()), Err), now),
        3 => {
            let class = if bad.is_some() { HealthClass::Failed } else { HealthClass::Degraded };
            bench.engine.handle_health(class, now);
        }
        _ => bench.engine.handle_host_slept(now),
    }
}

/// Rare, since little happens after it.
fn ending(bench: &mut EngineHarness, kind: u8) {
    match kind {
        0..=7 => bench.engine.handle_leave("asked to", bench.now()),
        8..=15 => bench.engine.handle_restart(bench.now()),
        _ => {}
    }
}
