//! Tests fencing with BMCs that take seconds to switch, or wrongly report `off` for a moment.
//!
//! A power-off that a BMC has accepted may take effect much later. If its target carried on as a member, two
//! hosts could power each other off. So pending orders are announced in heartbeats, and a host that may have
//! missed such an announcement waits before it fences.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A prefix such as `ce57` gives
//! the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::action::{ExitKind, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::status::HostState;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{MemberPresence, PendingPowerOffs};
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_OFFS_VERSION};
use palisade_proto::{
    Heartbeat, HostId, Incarnation, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict, WorkloadId,
};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, WITNESS, incarnation, joining_heartbeat, peers, test_cluster,
};

/// Advances the clock while `members` send heartbeats of the current wire version, which `change` edits. Each
/// BMC acknowledges every order, and answers every request for its state with `reading`.
pub(crate) fn run_with_bmcs(
    bench: &mut Bench,
    ms: u64,
    members: &[Incarnation],
    reading: DeviceReading,
    change: impl Fn(&mut Heartbeat),
) {
    for _ in 0..ms / 50 {
        bench.advance(50);
        for from in members {
            let mut heartbeat = bench.heartbeat_from(*from, bench.peer_seq(), members);
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            change(&mut heartbeat);
            bench.receive(heartbeat);
        }
        for order in std::mem::take(&mut bench.device_orders) {
            bench.answer_order(
                &order,
                if order.command == DeviceCommand::Read {
                    DeviceResponse::Reading(reading)
                } else {
                    DeviceResponse::Acknowledged
                },
            );
        }
    }
}

/// Returns a test bench in which the BMC of c has just accepted a power-off from host a. Also returns the
/// peers b and c.
pub(crate) fn after_ordering_c_off() -> (Bench, Incarnation, Incarnation) {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 1_500, &[b], DeviceReading::On, |_| ());
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    (bench, b, c)
}

/// While the BMC is still switching, the status must not ask an operator to confirm that the host is off.
#[test]
pub(crate) fn a_fence_waits_for_a_slow_bmc_without_resending_the_power_off() {
    let (mut bench, b, c) = after_ordering_c_off();
    run_with_bmcs(&mut bench, 20_000, &[b], DeviceReading::On, |_| ());
    let status = bench.engine.status(Time(bench.now));
    assert!(!format!("{status:?}").contains("palisade confirm"), "{status:?}");
    run_with_bmcs(&mut bench, 600, &[b], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(c) && bench.hosts_ordered_off() == [HOST_C]);
}

#[test]
pub(crate) fn ce57_a_power_off_is_announced_until_it_expires_even_after_a_restart() {
    let (bench, b, c) = after_ordering_c_off();
    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 50,
    );
    run_with_bmcs(&mut bench, 1_000, &[b, c], DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().pending_power_offs.is_expected(c.host));
    assert_eq!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().state, HostState::Fencing);
    run_with_bmcs(&mut bench, 30_000, &[b, c], DeviceReading::On, |_| ());
    assert_eq!(bench.last_heartbeat().pending_power_offs, PendingPowerOffs::default());
}

#[test]
fn a_pending_power_off_is_not_announced_while_a_member_runs_an_older_release() {
    let (mut bench, b, _) = after_ordering_c_off();
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |heartbeat| {
        heartbeat.max_wire_version = POWER_OFFS_VERSION - 1
    });
    assert_eq!(bench.last_heartbeat().pending_power_offs, PendingPowerOffs::default());
}

#[test]
pub(crate) fn ce57_a_host_that_learns_of_its_power_off_kills_its_workloads_and_leaves() {
    let members = peers();
    let mut bench = Bench::new(3, "", &members);
    run_with_bmcs(&mut bench, 2_500, &members, DeviceReading::On, |_| ());
    bench.report(WorkloadReport::Started);
    let b_announces_power_off = |heartbeat: &mut Heartbeat| {
        heartbeat.pending_power_offs.expected_off_mask = u32::from(heartbeat.from.host.number() == 1)
    };
    run_with_bmcs(&mut bench, 100, &members, DeviceReading::On, b_announces_power_off);
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    bench.report(WorkloadReport::Stopped);
    run_with_bmcs(&mut bench, 5_000, &members, DeviceReading::On, b_announces_power_off);
    assert_eq!(
        (bench.last_heartbeat().presence, bench.exits()),
        (MemberPresence::Left, vec![]),
        "no new incarnation starts while the power-off order is pending"
    );
    run_with_bmcs(&mut bench, 2_000, &members, DeviceReading::On, |_| ());
    assert_eq!(bench.exits(), [ExitKind::NewIncarnation]);
}

#[test]
pub(crate) fn ce57_a_host_that_is_about_to_lose_its_power_is_not_admitted() {
    let [b, c] = peers();
    for expected_off_mask in [0, 0b100] {
        let mut bench = Bench::new(3, "", &[b]);
        for _ in 0..300 {
            run_with_bmcs(&mut bench, 50, &[b], DeviceReading::On, |heartbeat| {
                heartbeat.pending_power_offs.expected_off_mask = expected_off_mask;
                heartbeat.recently_heard = heartbeat.recently_heard.iter().chain([c]).collect();
            });
            let mut heartbeat = joining_heartbeat(&bench, c, None);
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            heartbeat.recently_heard = [bench.me(), b, c].into_iter().collect();
            bench.receive(heartbeat);
        }
        assert_eq!(bench.engine.voters().contains(&c), expected_off_mask == 0);
    }
}

/// Advances the clock while the only peer is silent, and the witness (the tie-breaker on a third machine)
/// answers each request with `verdict`.
fn run_alone(bench: &mut Bench, ms: u64, verdict: WitnessVerdict, reading: DeviceReading) {
    for _ in 0..ms / 50 {
        run_with_bmcs(bench, 50, &[], reading, |_| ());
        for request in std::mem::take(&mut bench.witness_requests) {
            let verdict = if request.kind == WitnessRequestKind::Beacon {
                WitnessVerdict::BeaconNoted
            } else {
                verdict
            };
            let answer = WitnessAnswer {
                witness_start_id: [1; 8],
                seq: request.seq,
                requester: bench.me(),
                request_seq: request.seq,
                verdict,
            };
            bench.engine.handle_witness_answer(&answer, Time(bench.now));
            bench.process_actions();
        }
    }
}

/// While host a had no quorum, host b may have had one, and may have sent a power-off to the BMC of host a.
/// If host a fenced b right away, both hosts could end up off.
#[test]
pub(crate) fn ce58_a_host_that_regains_its_quorum_waits_before_it_fences() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    run_alone(&mut bench, 2_500, WitnessVerdict::ConflictingView, DeviceReading::On);
    run_alone(&mut bench, 5_000, WitnessVerdict::Granted, DeviceReading::On);

    // The BMC wrongly reports `off` once, which must not make b count as off.
    let read_count = bench.power_read_count(HOST_B);
    while bench.power_read_count(HOST_B) == read_count {
        run_alone(&mut bench, 50, WitnessVerdict::Granted, DeviceReading::Off);
    }
    run_alone(&mut bench, 20_000, WitnessVerdict::Granted, DeviceReading::On);
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.hosts_ordered_off().is_empty());
    run_alone(&mut bench, 6_000, WitnessVerdict::Granted, DeviceReading::On);
    assert_eq!(bench.hosts_ordered_off(), [HOST_B]);
}

fn booted_host() -> Bench {
    Bench::start(
        test_cluster(2, &format!("[timing]\ncold_off_wait = \"60s\"\n{WITNESS}")),
        StateFileContent::Absent,
        START_MS,
    )
}

/// In a cold start, hosts form a new cluster. A silent host counts as off only after its BMC has reported
/// `off` twice, the witness has agreed, and a power-off has been sent.
#[test]
pub(crate) fn ce56_a_cold_start_does_not_trust_a_single_report_of_off() {
    let mut bench = booted_host();
    run_alone(&mut bench, 5_000, WitnessVerdict::Granted, DeviceReading::On);
    let read_count = bench.power_read_count(HOST_B);
    while bench.power_read_count(HOST_B) == read_count {
        run_alone(&mut bench, 50, WitnessVerdict::Granted, DeviceReading::Off);
    }
    run_alone(&mut bench, 500, WitnessVerdict::Granted, DeviceReading::On);
    run_alone(&mut bench, 1_500, WitnessVerdict::ElectorateMayBeAlive, DeviceReading::On);
    run_alone(&mut bench, 40_000, WitnessVerdict::ElectorateMayBeAlive, DeviceReading::Off);
    assert!(!bench.engine.admitted() && bench.hosts_ordered_off().is_empty());
    assert!(bench.has_alarm("the witness hears a running cluster"));
    run_alone(&mut bench, 4_000, WitnessVerdict::Granted, DeviceReading::Off);
    assert!(bench.engine.admitted() && bench.hosts_ordered_off() == [HOST_B]);
    assert!(!bench.engine.voters().iter().any(|member| member.host == HostId::new(1).unwrap()));
}

#[test]
pub(crate) fn ce58_a_cold_start_delays_its_power_off_after_the_witness_has_agreed() {
    let mut bench = booted_host();
    run_alone(&mut bench, 85_000, WitnessVerdict::Granted, DeviceReading::On);
    assert!(bench.hosts_ordered_off().is_empty());
    run_alone(&mut bench, 10_000, WitnessVerdict::Granted, DeviceReading::On);
    assert_eq!(bench.hosts_ordered_off(), [HOST_B]);
}

/// A BMC that restarts can interrupt its host's network for a moment, and report `off` meanwhile.
#[test]
fn ce55_a_brief_report_of_off_does_not_prove_a_host_dead() {
    for (earlier_reading, is_dead) in [(DeviceReading::Off, true), (DeviceReading::On, false)] {
        let [b, c] = peers();
        let mut bench = Bench::new(3, "", &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 1_000, &[b], earlier_reading, |heartbeat| {
            heartbeat.recently_heard =
                [heartbeat.electorate.iter().next().unwrap(), b, c].into_iter().collect();
            heartbeat.view = heartbeat.recently_heard.clone();
        });
        run_with_bmcs(&mut bench, 350, &[b], DeviceReading::Off, |_| ());
        assert_eq!(bench.is_dead(c), is_dead);
        run_with_bmcs(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert_eq!((bench.hosts_ordered_off(), bench.is_dead(c)), (vec![2], true));
    }
}
