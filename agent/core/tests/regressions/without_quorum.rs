//! Tests what a host does after it has lost its quorum, and how the last member keeps one.
//!
//! If the BMCs of all silent hosts report `off`, the remaining host may send each BMC a power-off to make
//! sure, and continue alone. With a *witness* (a tie-breaker on a third machine), the host asks the witness
//! first. Otherwise it may have to kill its workloads when the grace period (the `grace` setting) has
//! elapsed.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A prefix such as `ce76` gives
//! the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.
//!
//! Tags such as SAFE-2 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::{
    Duration, Incarnation, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict, WorkloadId,
};

use crate::common::{Bench, HOST_B, WATCHDOG, WITNESS, incarnation, joining_heartbeat, peers};
use crate::pending_power_offs::run_with_bmcs;

const FENCE_DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";
const SWITCH_OF_A: &str = "[[device]]\nname = \"net-a\"\nkind = \"agent\"\nfences = \"a\"\nagent = \"fence_net\"\nproof = \"network_cut\"\nlevel = 2\n";

/// Returns a test bench in which host a runs a workload, in a cluster with `members`.
fn with_running_workload(tables: &str, members: &[Incarnation]) -> Bench {
    let mut bench = Bench::new(u8::try_from(members.len() + 1).unwrap(), tables, members);
    run_with_bmcs(&mut bench, 3_000, members, DeviceReading::On, |_| ());
    bench.report(WorkloadReport::Started);
    if tables.contains(WATCHDOG) {
        bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    }
    run_with_bmcs(&mut bench, 500, members, DeviceReading::On, |_| ());
    assert_eq!(std::mem::take(&mut bench.workload_actions), [(WorkloadId(0), WorkloadAction::Start)]);
    bench
}

fn has_killed(bench: &Bench) -> bool {
    bench.workload_actions.contains(&(WorkloadId(0), WorkloadAction::Kill))
}

/// Advances the clock while all peers are silent, every BMC reports `off`, and the witness answers with
/// `verdict`.
pub(crate) fn run_with_witness(bench: &mut Bench, ms: u64, verdict: WitnessVerdict) {
    for _ in 0..ms / 50 {
        run_with_bmcs(bench, 50, &[], DeviceReading::Off, |_| ());
        for request in std::mem::take(&mut bench.witness_requests) {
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

#[test]
fn ce76_the_last_host_keeps_its_workload_if_all_others_are_off() {
    for members in [vec![incarnation(HOST_B, 1)], peers().to_vec()] {
        let mut bench = with_running_workload(FENCE_DELAY, &members);
        run_with_bmcs(&mut bench, 8_000, &[], DeviceReading::Off, |_| ());
        assert!(members.iter().all(|member| bench.is_dead(*member)));
        assert!(bench.engine.is_quorate(Time(bench.now)));
        assert_eq!(bench.hosts_ordered_off().len(), members.len());
        assert!(
            bench.workload_actions.is_empty()
                && bench.exits().is_empty()
                && bench.hosts_ordered_on().is_empty()
        );
        assert!(bench.saved.fence_times.is_empty(), "a host that was off uses no budget");
    }
}

/// A host that is on may still be serving, so a host without a quorum must not power any host off (SAFE-2).
#[test]
pub(crate) fn ce76_no_power_off_is_sent_while_any_silent_host_has_power() {
    let [b, c] = peers();
    let mut bench = with_running_workload(&format!("{FENCE_DELAY}{WITNESS}"), &[b, c]);

    // The loop runs for longer than `cold_off_wait`, after which a host that forms a new cluster would power
    // a silent host off.
    for _ in 0..700_000 / 200 {
        bench.advance(200);
        for order in std::mem::take(&mut bench.device_orders) {
            let reading = if order.host == b.host { DeviceReading::Off } else { DeviceReading::On };
            let is_reading = order.command == DeviceCommand::Read;
            bench.answer_order(
                &order,
                if is_reading { DeviceResponse::Reading(reading) } else { DeviceResponse::Acknowledged },
            );
        }
    }
    assert!(bench.hosts_ordered_off().is_empty() && !bench.is_dead(b));
}

#[test]
fn silent_hosts_do_not_count_as_off_while_the_witness_sees_a_running_cluster() {
    let [b, c] = peers();
    let mut bench = with_running_workload(&format!("{FENCE_DELAY}{WITNESS}"), &[b, c]);
    run_with_witness(&mut bench, 60_000, WitnessVerdict::ElectorateMayBeAlive);
    assert!(bench.hosts_ordered_off().is_empty() && !bench.is_dead(b));
    run_with_witness(&mut bench, 5_000, WitnessVerdict::Granted);
    assert!(bench.is_dead(b) && bench.is_dead(c));
}

/// Before they lost their power, the other hosts may have used `net-a` to cut host a off from the network.
#[test]
pub(crate) fn ce76_a_host_that_may_have_been_isolated_must_rejoin() {
    // In a cluster of two, the other host has no quorum by itself, so it cannot have isolated host a.
    for (members, must_rejoin) in [(vec![incarnation(HOST_B, 1)], false), (peers().to_vec(), true)] {
        let mut bench = with_running_workload(&format!("{FENCE_DELAY}{SWITCH_OF_A}"), &members);
        run_with_bmcs(&mut bench, 8_000, &[], DeviceReading::Off, |_| ());
        assert_eq!(
            (has_killed(&bench), bench.engine.is_quorate(Time(bench.now))),
            (must_rejoin, !must_rejoin)
        );
    }
}

/// The last member keeps holding the witness's vote, so that a host that an operator wrongly confirmed to be
/// off cannot obtain that vote.
#[test]
pub(crate) fn ce77_the_only_member_asks_for_the_vote_of_the_witness_but_does_not_need_it() {
    let mut bench = with_running_workload(WITNESS, &[incarnation(HOST_B, 1)]);
    run_with_witness(&mut bench, 8_000, WitnessVerdict::Granted);
    assert_eq!(bench.engine.voters().len(), 1);
    run_with_bmcs(&mut bench, 1_000, &[], DeviceReading::Off, |_| ());
    assert!(
        bench
            .witness_requests
            .iter()
            .filter(|request| matches!(request.kind, WitnessRequestKind::QuorumVote { .. }))
            .count()
            >= 4
    );
    run_with_witness(&mut bench, 10_000, WitnessVerdict::ConflictingView);
    assert!(bench.engine.is_quorate(Time(bench.now)) && !has_killed(&bench));
}

/// An operator *disarms* fencing to suspend it during planned work, such as the replacement of a switch.
#[test]
pub(crate) fn ce66_the_grace_period_is_paused_while_fencing_is_disarmed() {
    let members = peers();
    let cases = [
        (format!("{FENCE_DELAY}{WATCHDOG}"), None),
        (format!("{FENCE_DELAY}{WATCHDOG}{SWITCH_OF_A}"), Some(63)),
        (format!("{FENCE_DELAY}{SWITCH_OF_A}"), Some(63)),
        (format!("on_quorum_loss = \"stop\"\n{FENCE_DELAY}{WATCHDOG}"), Some(63)),
        (String::new(), Some(3)),
    ];
    for (tables, grace_secs) in cases {
        let mut bench = with_running_workload(&tables, &members);
        let disarm = OrderRequest::SetDisarm {
            disarm_for: Duration::secs(100),
            reason: "new switch".to_owned(),
            ordered_by: "root".to_owned(),
        };
        bench.engine.handle_request(disarm, Time(bench.now)).unwrap();
        run_with_bmcs(&mut bench, 1_000, &members, DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 100_000, &[], DeviceReading::On, |_| ());
        assert!(!has_killed(&bench), "{tables}");

        // The next agent process also knows that fencing was disarmed.
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start_unpolled(bench.cluster.clone(), saved, bench.now);
        run_with_bmcs(&mut bench, grace_secs.unwrap_or(200) * 1_000 - 1_500, &[], DeviceReading::On, |_| ());
        assert!(!has_killed(&bench), "{tables}");
        run_with_bmcs(&mut bench, 1_000, &[], DeviceReading::On, |_| ());
        assert_eq!(has_killed(&bench), grace_secs.is_some(), "{tables}");
    }
}

#[test]
fn hosts_that_were_already_off_stay_off_if_the_agent_restarts_during_their_fence() {
    let members = peers();
    let mut bench = with_running_workload(FENCE_DELAY, &members);
    while bench.hosts_ordered_off().is_empty() {
        run_with_bmcs(&mut bench, 50, &[], DeviceReading::Off, |_| ());
    }
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    run_with_bmcs(&mut bench, 70_000, &[], DeviceReading::Off, |_| ());
    assert!(members.iter().all(|member| bench.is_dead(*member)));
    assert_eq!(bench.hosts_ordered_on(), [0; 0]);
}

#[test]
fn an_alarm_reports_that_the_peers_are_off_while_the_witness_is_silent() {
    let mut bench = with_running_workload(&format!("{FENCE_DELAY}{WITNESS}"), &peers());
    run_with_bmcs(&mut bench, 10_000, &[], DeviceReading::Off, |_| ());
    assert!(bench.has_alarm("the fence device of b reports `off`"));
    run_with_bmcs(&mut bench, 20_000, &[], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(incarnation(HOST_B, 1)) && !bench.has_alarm("the fence device of b reports `off`"));
}

/// The BMC carries out the power-off only after the host has booted by itself.
#[test]
fn a_host_that_is_hit_by_a_late_power_off_is_powered_on() {
    let mut bench = with_running_workload(FENCE_DELAY, &[incarnation(HOST_B, 1)]);
    while !bench.is_dead(incarnation(HOST_B, 1)) {
        run_with_bmcs(&mut bench, 50, &[], DeviceReading::Off, |_| ());
    }
    for _ in 0..10 {
        run_with_bmcs(&mut bench, 100, &[], DeviceReading::On, |_| ());
        let heartbeat = joining_heartbeat(&bench, incarnation(HOST_B, 2), None);
        bench.receive(heartbeat);
    }
    run_with_bmcs(&mut bench, 40_000, &[], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on().first(), Some(&1));
}
