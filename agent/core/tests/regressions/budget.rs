//! Tests the two limits on automatic fencing (SAFE-8).
//!
//! The *fence budget* allows only a few fences within a time window, so that one fault cannot power off the
//! whole cluster. A host that is fenced too often is put in *quarantine*, and stays off until an operator
//! lets it return.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.
//!
//! A tag such as SAFE-8, or the test prefix `safe_8`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_core::action::{DeviceOrder, EngineAction, OrderRequest, RequestRefusedError, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCleared, AlarmCode, Event};
use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{IncarnationSet, MemberPresence};
use palisade_proto::{HostId, Incarnation, Time};

use crate::common::{Bench, HOST_B, HOST_C, HOST_D, HOST_E, incarnation, peers, successful_fence_responses};

/// Heartbeats list the hosts that were fenced (SAFE-8). Otherwise a host that returns from a fence and
/// becomes the coordinator (the member that fences the others) would start with an unused budget.
#[test]
fn a_joining_host_counts_the_fences_that_its_peers_report() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let fenced = incarnation(HOST_C, 9);
    for (was_fenced, expected_offs) in [(false, vec![2]), (true, vec![])] {
        let mut bench = Bench::new(3, "", &[]);
        bench.advance(400);
        for from in [b, c] {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
            heartbeat.dead = [fenced].into_iter().collect();
            if was_fenced {
                heartbeat.fenced = [fenced].into_iter().collect();
            }
            bench.receive(heartbeat);
        }
        assert!(bench.engine.admitted());
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        let read_order =
            *bench.device_orders.last().expect("the power state of c is read regardless of the budget");
        bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
        bench.run_with_peers(200, &[b]);
        assert_eq!(bench.hosts_ordered_off(), expected_offs);
        assert_eq!(bench.has_alarm("automatic fencing is paused"), was_fenced);
    }
}

/// Host c has rebooted, which already proves that its first incarnation is dead. When a member reports later
/// that a fence caused the reboot, the fence still counts (SAFE-8). The simulation found this with seed
/// 12558.
#[test]
fn a_fence_counts_although_it_is_reported_after_its_target_has_returned() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let rebooted = incarnation(HOST_C, 2);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    let mut joining = bench.heartbeat_from(rebooted, 5, &[]);
    joining.presence = MemberPresence::Joining;
    bench.receive(joining);
    assert!(bench.is_dead(c));
    let announces_fence = |bench: &Bench| bench.last_heartbeat().fenced.contains(c);
    bench.run_with_peers(500, &[b]);
    assert!(!announces_fence(&bench));
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
    heartbeat.dead = [c].into_iter().collect();
    heartbeat.fenced = heartbeat.dead.clone();
    bench.receive(heartbeat);
    bench.run_with_peers(500, &[b]);
    assert!(announces_fence(&bench));
}

/// Fences that are older than the budget window must not count against the budget of a host that joins.
#[test]
fn a_fence_is_no_longer_announced_after_the_budget_window() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
    heartbeat.dead = [c].into_iter().collect();
    heartbeat.fenced = heartbeat.dead.clone();
    bench.receive(heartbeat);
    bench.run_with_peers(500, &[b]);
    let announces_dead_and_fenced = |bench: &Bench| {
        let last = bench.last_heartbeat();
        (last.dead.contains(c), last.fenced.contains(c))
    };
    assert_eq!(announces_dead_and_fenced(&bench), (true, true));
    bench.now += 600_000;
    bench.run_with_peers(500, &[b]);
    assert_eq!(announces_dead_and_fenced(&bench), (true, false));
}

/// The budget window begins at the fence, and not when a host learns of it. Otherwise every host that
/// restarts during a rolling update would begin the window again.
#[test]
fn the_age_of_a_fence_is_passed_from_host_to_host() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let receive_fence_ages = |bench: &mut Bench, ages_secs: &[u32], wire_version: u8| {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
        heartbeat.dead = [c].into_iter().collect();
        heartbeat.fenced = heartbeat.dead.clone();
        heartbeat.fenced_secs_ago = ages_secs.iter().copied().collect();
        heartbeat.max_wire_version = wire_version;
        bench.receive(heartbeat);
    };
    let announced_ages = |bench: &mut Bench, wire_version: u8| {
        let first_new = bench.sent_heartbeats.len();
        for _ in 0..40 {
            receive_fence_ages(bench, &[], wire_version);
        }
        let with_ages = bench.sent_heartbeats[first_new..]
            .iter()
            .filter(|heartbeat| !heartbeat.fenced_secs_ago.is_empty());
        with_ages.map(|heartbeat| heartbeat.fenced_secs_ago[0]).collect::<Vec<u32>>()
    };
    receive_fence_ages(&mut bench, &[], 6);
    let ages = announced_ages(&mut bench, 6);
    assert!(!ages.is_empty() && ages.iter().all(|age| *age <= 3), "{ages:?}");
    assert!(ages.len() < 5, "the age is announced only occasionally: {ages:?}");
    receive_fence_ages(&mut bench, &[590], 6);
    assert!(announced_ages(&mut bench, 6).iter().all(|age| (590..=593).contains(age)));

    // A lower age is ignored, because it only means that the sender learned of the fence later.
    receive_fence_ages(&mut bench, &[3], 6);
    assert!(announced_ages(&mut bench, 6).iter().all(|age| (590..=597).contains(age)));
    assert_eq!(
        announced_ages(&mut bench, 5),
        [0_u32; 0],
        "the age is not sent in a wire version that b cannot parse"
    );
    bench.run_with_peers(6_000, &[b]);
    assert!(
        bench.last_heartbeat().dead.contains(c) && !bench.last_heartbeat().fenced.contains(c),
        "the fence no longer counts towards the budget"
    );
}

/// Two hosts are lost, and the budget allows one fence. The alarm must not be cleared and raised repeatedly.
#[test]
fn the_alarm_about_a_spent_budget_is_raised_once() {
    let members =
        [incarnation(HOST_B, 1), incarnation(HOST_C, 1), incarnation(HOST_D, 1), incarnation(HOST_E, 1)];
    let mut bench = Bench::new(5, "[fencing]\nbudget = 1\n", &members);
    bench.run_with_peers(2_500, &members);
    bench.run_with_peers(7_000, &members[..2]);
    assert!(bench.power_read_count(HOST_D) > 0 && bench.power_read_count(HOST_E) > 0);
    let about_budget = |code: Option<AlarmCode>| code == Some(AlarmCode::FenceBudgetSpent);
    let is_raised = |event: &Event| matches!(event, Event::Alarm(alarm) if about_budget(alarm.code));
    let is_cleared = |event: &Event| matches!(event, Event::AlarmCleared(alarm) if about_budget(alarm.code));
    assert_eq!((bench.count_events(is_raised), bench.count_events(is_cleared)), (1, 0));
}

/// The budget limits only automatic fences (SAFE-8).
#[test]
fn an_operator_can_fence_a_host_although_the_budget_is_spent() {
    let members =
        [incarnation(HOST_B, 1), incarnation(HOST_C, 1), incarnation(HOST_D, 1), incarnation(HOST_E, 1)];
    let mut bench = Bench::new(5, "[fencing]\nbudget = 1\n", &members);

    // Keep the workload from starting on host a, so that it has to wait for the fence.
    bench.report(WorkloadReport::PartNotInstalled(Some("the program is missing".to_owned())));
    bench.run_with_peers(2_500, &members);
    bench.run_with_peers(1_500, &members[..2]);
    let read_orders: Vec<_> = bench.device_orders.iter().rev().take(2).copied().collect();
    let is_ordered_off_after_reading = |bench: &mut Bench, order: &DeviceOrder| {
        bench.answer_order(order, DeviceResponse::Reading(DeviceReading::On));
        bench.hosts_ordered_off().contains(&order.host.number())
    };
    let spared: Vec<_> =
        read_orders.iter().filter(|order| !is_ordered_off_after_reading(&mut bench, order)).collect();
    let [spared] = spared[..] else { panic!("{:?}", bench.hosts_ordered_off()) };
    let name = ["a", "b", "c", "d", "e"][usize::from(spared.host.number())];
    let remedy = format!(
        "{name} is unreachable, and workload w0 waits until it is off. To power {name} off, run `palisade fence {name}`"
    );
    assert!(bench.has_alarm(&remedy), "{:?}", bench.engine.status(Time(bench.now)).alarms);
    let request = || OrderRequest::Fence {
        host: spared.host,
        reason: "hangs".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(request(), Time(bench.now)).unwrap();
    bench.process_actions();
    let read_order = *bench.device_orders.last().unwrap();
    assert!(is_ordered_off_after_reading(&mut bench, &read_order));
    let repeated = bench.engine.handle_request(request(), Time(bench.now));
    assert!(matches!(repeated, Err(RequestRefusedError::FenceUnderWay)), "{repeated:?}");
}

/// A power-off that the BMC has acknowledged counts against the budget, even if the host is proven dead by
/// other evidence. Here, that evidence is a heartbeat from after its reboot.
#[test]
fn an_acknowledged_power_off_counts_even_if_the_target_reboots_first() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let rebooted = incarnation(HOST_C, 2);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    let mut heartbeat = bench.heartbeat_from(rebooted, 5, &[]);
    heartbeat.presence = MemberPresence::Joining;
    bench.receive(heartbeat);
    bench.run_with_peers(300, &[b]);
    assert!(bench.is_dead(c));
    let counted: Vec<_> = bench.saved.fence_times.iter().map(|(member, _)| *member).collect();
    assert_eq!(counted, [c]);
}

/// The agent crashes right after it has sent the power-off. The fence must be in the saved state by then.
/// Otherwise the next agent process would assume that a person had switched the host off, and would not count
/// the fence.
#[test]
pub(crate) fn safe_8_a_fence_counts_even_if_the_fencing_agent_crashes() {
    let [b, c] = peers();
    for (reading, expected) in [(DeviceReading::On, vec![c]), (DeviceReading::Off, vec![])] {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        if reading == DeviceReading::Off {
            let read_order = *bench.device_orders.last().unwrap();
            bench.answer_order(&read_order, DeviceResponse::Reading(reading));
            bench.run_with_peers(MAX_FALSE_OFF_DURATION.0, &[b]);
        }
        let read_order = *bench.device_orders.last().unwrap();
        bench.answer_order(&read_order, DeviceResponse::Reading(reading));
        assert_eq!(bench.hosts_ordered_off(), [HOST_C]);

        let is_power_off = |action: &EngineAction| {
            matches!(action, EngineAction::SendDeviceOrder(order)
                if order.command == DeviceCommand::Off)
        };
        let before =
            bench.actions.iter().map(|(_, action)| action).take_while(|action| !is_power_off(action));
        let saved = before.filter_map(|action| match action {
            EngineAction::SaveState(saved) => Some(saved.clone()),
            _ => None,
        });
        let mut bench = Bench::start(
            bench.cluster.clone(),
            StateFileContent::Found(saved.last().unwrap()),
            bench.now + 100,
        );
        bench.run_with_peers(500, &[b]);
        let counted: Vec<_> = bench.saved.fence_times.iter().map(|(member, _)| *member).collect();
        assert_eq!(counted, expected, "the host read {reading:?} before the off");
    }
}

/// The list of past fences must stay bounded, also on a host that never fences.
#[test]
fn fences_older_than_the_quarantine_window_are_forgotten() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nquarantine_window = \"10min\"\n", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    for number in 1..=3 {
        let dead = incarnation(HOST_C, number);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
        heartbeat.electorate = [bench.me(), b, dead].into_iter().collect();
        bench.receive(heartbeat);
        bench.advance(1);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
        heartbeat.dead = [dead].into_iter().collect::<IncarnationSet>();
        heartbeat.fenced = heartbeat.dead.clone();
        bench.receive(heartbeat);
        assert!(bench.is_dead(dead));
        bench.advance(20);
        let kept: Vec<_> = bench.saved.fence_times.iter().map(|(member, _)| *member).collect();
        assert_eq!(kept, [dead]);
        bench.now += 601_000;
        bench.advance(10);
    }
}

/// The budget belongs to the host, so a coordinator that leaves and joins again within one boot must remember
/// its fences (SAFE-8). The simulation found this with seeds 52674, 73709 and 126928.
#[test]
fn a_host_that_leaves_and_rejoins_remembers_its_fences() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    bench.run_with_peers(1_300, &[b]);
    for response in successful_fence_responses(DeviceReading::On) {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    assert!(bench.is_dead(c) && bench.hosts_ordered_off() == [HOST_C]);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    bench.report(WorkloadReport::Stopped);
    bench.advance(1_000);
    assert!(bench.saved.has_left);
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let restarted = Bench::start(bench.cluster.clone(), saved, bench.now + 100);
    assert_ne!(restarted.me(), bench.me(), "the restarted agent has a new incarnation");
    let counted: Vec<_> = restarted.saved.fence_times.iter().map(|(member, _)| *member).collect();
    assert_eq!(counted, [c]);
}

/// Fences host c `times` times. After each fence, c returns as a new incarnation and tries to join.
fn fence_c_repeatedly(bench: &mut Bench, b: Incarnation, times: u8) {
    for number in 1..=times {
        // The budget window of the previous fence ends.
        bench.now += 601_000;
        bench.run_with_peers(2_500, &[b, incarnation(HOST_C, number)]);
        bench.run_with_peers(1_300, &[b]);
        for response in successful_fence_responses(DeviceReading::On) {
            let order = *bench.device_orders.last().unwrap();
            assert_eq!(order.host.number(), 2);
            bench.answer_order(&order, response);
        }
        assert!(bench.is_dead(incarnation(HOST_C, number)));
        bench.run_with_peers(1_500, &[b]);
        run_with_joining_host(bench, b, incarnation(HOST_C, number + 1), 12_000);
    }
}

/// Advances the clock while `joining` asks to be admitted, and is heard by both a and b.
pub(super) fn run_with_joining_host(bench: &mut Bench, b: Incarnation, joining: Incarnation, ms: u64) {
    for _ in 0..ms / 50 {
        bench.run_with_peers(50, &[b]);
        let mut heartbeat = bench.heartbeat_from(joining, bench.peer_seq() + 1, &[]);
        heartbeat.presence = MemberPresence::Joining;
        heartbeat.recently_heard = [bench.me(), b].into_iter().collect();
        bench.receive(heartbeat);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 2, &[b]);
        heartbeat.recently_heard = [bench.me(), joining].into_iter().collect();
        bench.receive(heartbeat);
    }
}

/// Hosts that fail repeatedly are quarantined (SAFE-8).
#[test]
fn a_repeatedly_fenced_host_is_quarantined_until_an_operator_unfences_it() {
    let [b, c] = peers();
    for (after, quarantined) in [(0, false), (2, true), (3, false)] {
        let mut bench = Bench::new(3, &format!("[fencing]\nquarantine_after = {after}\n"), &[b, c]);
        fence_c_repeatedly(&mut bench, b, 2);
        let returned = incarnation(HOST_C, 3);
        let power_on_count = |bench: &Bench| {
            bench.device_orders.iter().filter(|order| order.command == DeviceCommand::On).count()
        };
        assert_eq!(bench.engine.voters().contains(&returned), !quarantined, "after {after}");
        assert_eq!(bench.has_alarm("c is quarantined"), quarantined);
        // The power of a quarantined host stays off.
        assert_eq!(power_on_count(&bench), if quarantined { 1 } else { 2 });
        if !quarantined {
            continue;
        }
        bench.run_with_peers(2_000, &[b]);
        let host = HostId::new(2).unwrap();
        let request =
            OrderRequest::Unfence { host, reason: "new memory".to_owned(), ordered_by: "root".to_owned() };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.process_actions();
        assert_eq!(power_on_count(&bench), 2);
        run_with_joining_host(&mut bench, b, returned, 12_000);
        assert!(bench.engine.voters().contains(&returned));
        assert_eq!(
            bench.count_events(
                |event| matches!(event, Event::AlarmCleared(AlarmCleared { message, .. }) if message.contains("quarantined"))
            ),
            1
        );
    }
}

/// The quarantine is saved, and time alone does not end it.
#[test]
fn a_quarantine_does_not_end_by_itself() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    fence_c_repeatedly(&mut bench, b, 2);
    assert!(bench.has_alarm("c is quarantined") && bench.saved.quarantined == [c.host]);
    bench.now += 7_200_000;
    bench.run_with_peers(3_000, &[b]);
    run_with_joining_host(&mut bench, b, incarnation(HOST_C, 3), 15_000);
    assert!(!bench.engine.voters().contains(&incarnation(HOST_C, 3)) && bench.has_alarm("c is quarantined"));
}

#[test]
fn a_quarantine_persists_when_the_coordinator_leaves_and_rejoins() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    fence_c_repeatedly(&mut bench, b, 2);
    assert!(bench.saved.quarantined == [c.host]);
    let mut saved = bench.saved.clone();
    saved.has_left = true;
    let cluster = Arc::clone(&bench.cluster);
    let mut restarted = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), bench.now + 601_000);
    restarted.advance(400);
    for _ in 0..2 {
        let mut heartbeat = restarted.heartbeat_from(b, restarted.peer_seq(), &[b]);
        heartbeat.dead = [incarnation(HOST_C, 1), incarnation(HOST_C, 2)].into_iter().collect();
        restarted.receive(heartbeat);
        restarted.advance(50);
    }
    assert!(restarted.engine.admitted());
    run_with_joining_host(&mut restarted, b, incarnation(HOST_C, 3), 25_000);
    assert!(!restarted.engine.voters().contains(&incarnation(HOST_C, 3)));
}

/// Host c is fenced, but the power-off has no effect, and c stays a member. The failed fence must not prevent
/// c from rejoining after it leaves a month later.
#[test]
fn a_host_that_survives_its_fence_is_not_quarantined() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 1\n", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    bench.run_with_peers(2_500, &[b, c]);
    assert!(bench.engine.view().contains(&c) && !bench.is_dead(c) && bench.saved.quarantined.is_empty());
    bench.now += 30 * 86_400_000;
    bench.run_with_peers(2_500, &[b, c]);
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[b]);
    heartbeat.presence = MemberPresence::Left;
    bench.receive(heartbeat);
    bench.run_with_peers(1_500, &[b]);
    run_with_joining_host(&mut bench, b, incarnation(HOST_C, 2), 15_000);
    assert!(bench.engine.voters().contains(&incarnation(HOST_C, 2)));
}

/// A host that has just booted learns of earlier fences from its peers.
#[test]
fn fences_from_before_the_boot_count_towards_a_quarantine() {
    let [b, c] = peers();
    for (window, is_quarantined) in [("1h", true), ("10min", false)] {
        let config = format!("[fencing]\nquarantine_after = 2\nquarantine_window = \"{window}\"\n");
        let mut bench = Bench::new(3, &config, &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        let before_boot_secs = u32::try_from(bench.now / 1000).unwrap() + 60;
        for (victim, age_secs) in [(c, before_boot_secs), (incarnation(HOST_C, 2), 0)] {
            bench.advance(50);
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
            heartbeat.electorate = [bench.me(), b, victim].into_iter().collect();
            bench.receive(heartbeat);
            bench.advance(50);
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
            heartbeat.dead = [victim].into_iter().collect();
            heartbeat.fenced = heartbeat.dead.clone();
            heartbeat.fenced_secs_ago = [age_secs].into_iter().collect();
            bench.receive(heartbeat);
        }
        bench.run_with_peers(500, &[b]);
        assert_eq!(bench.saved.quarantined == [c.host], is_quarantined, "{window}");
    }
}
