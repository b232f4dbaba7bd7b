//! Tests the operators' orders that stay in effect until they are revoked or expire: draining a host,
//! disarming fencing, and how these orders spread between hosts and survive a reboot.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A *drained* host stays a member,
//! but hands its workloads to other hosts. While fencing is *disarmed*, no host is fenced automatically.
//! Heartbeats carry the current orders with a version number.

use palisade_core::action::{
    EngineAction, OrderRequest, ReceivedRemoteOrder, RequestRefusedError, WorkloadAction, WorkloadReport,
    WorkloadRunState,
};
use palisade_core::admin::{AdminState, DisarmState};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::Event;
use palisade_proto::message::AdminOrders;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time, WorkloadId};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, admitted_state, incarnation, peers, test_cluster,
};

pub(crate) const HOUR: Duration = Duration::secs(3600);

/// Returns a test bench in which host a runs workload 0, in a cluster with b and c. Host a is the
/// coordinator, the member that fences hosts and places workloads. `change` edits its saved state before the
/// engine starts.
pub(crate) fn running_coordinator(change: impl Fn(&mut PersistedState)) -> Bench {
    let mut saved = admitted_state();
    let me =
        Bench::start(test_cluster(3, ""), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = peers().into_iter().chain([me]).collect();
    saved.claims = vec![WorkloadId(0)];
    change(&mut saved);
    let mut bench =
        Bench::start_unpolled(test_cluster(3, ""), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(START_MS));
    bench.run_with_edited_peers(2_500, &peers(), |_| ());
    bench
}

impl Bench {
    /// Works like `run_with_peers`, but the members support wire version 4, and `change` edits their
    /// heartbeats.
    pub(crate) fn run_with_edited_peers(
        &mut self,
        ms: u64,
        members: &[Incarnation],
        change: impl Fn(&mut Heartbeat),
    ) {
        for _ in 0..ms / 50 {
            self.advance(50);
            for member in members {
                let mut heartbeat = self.heartbeat_from(*member, self.peer_seq(), members);
                heartbeat.max_wire_version = 4;
                heartbeat.grants = [self.peer_vote()].into_iter().collect();
                change(&mut heartbeat);
                self.receive(heartbeat);
            }
        }
    }

    pub(crate) fn submit(&mut self, request: OrderRequest) -> Result<String, RequestRefusedError> {
        let outcome = self.engine.handle_request(request, Time(self.now));
        self.process_actions();
        outcome
    }

    pub(crate) fn drain_host(&mut self, host: u8, drain: bool) -> Result<String, RequestRefusedError> {
        let host = HostId::new(host).unwrap();
        self.submit(OrderRequest::SetDrain {
            host,
            drain,
            reason: "a new disk".to_owned(),
            ordered_by: "root".to_owned(),
        })
    }

    pub(crate) fn disarm(&mut self, duration: Duration) -> Result<String, RequestRefusedError> {
        self.submit(OrderRequest::SetDisarm {
            disarm_for: duration,
            reason: "a new switch".to_owned(),
            ordered_by: "root".to_owned(),
        })
    }
}

#[test]
fn a_drained_host_hands_over_its_workloads_and_stays_a_member() {
    let mut starting = running_coordinator(|_| ());
    starting.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 has stopped".to_owned(),
    )));
    assert_eq!(starting.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
    starting.drain_host(HOST_A, true).unwrap();
    starting.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(
        starting.workload_actions[1..],
        [(WorkloadId(0), WorkloadAction::Stop)],
        "a drain also stops a workload that is still starting"
    );
    let mut bench = running_coordinator(|_| ());
    bench.drain_host(HOST_A, true).unwrap();
    bench.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    bench.run_with_edited_peers(300, &peers(), |_| ());
    assert!(
        bench.last_heartbeat().placements.iter().all(|placement| placement.target == incarnation(HOST_B, 1))
            && !bench.last_heartbeat().placements.is_empty()
    );
    assert_eq!(
        (bench.last_heartbeat().admin_orders.version, bench.last_heartbeat().admin_orders.drained_hosts_mask),
        (1, 1)
    );
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.has_alarm("a is drained by an operator"));

    // Ending the drain clears the alarm, and raises the version of the orders.
    bench.drain_host(HOST_A, false).unwrap();
    bench.run_with_edited_peers(100, &peers(), |_| ());
    assert!(!bench.has_alarm("drained") && bench.last_heartbeat().admin_orders.version == 2);
}

/// A host never fences itself because of an operator's order, even if the stop fails.
#[test]
fn a_drained_host_that_cannot_stop_its_workload_does_not_reboot() {
    let mut bench = running_coordinator(|_| ());
    bench.drain_host(HOST_A, true).unwrap();
    bench.run_with_edited_peers(100, &peers(), |_| ());
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    bench.run_with_edited_peers(3_000, &peers(), |_| ());
    assert_eq!(bench.count_events(|event| matches!(event, Event::Reboots { .. })), 0);
}

#[test]
fn a_workload_stays_on_a_drained_host_if_its_other_hosts_are_drained_too() {
    let mut bench = running_coordinator(|_| ());
    bench.drain_host(HOST_B, true).unwrap();
    bench.drain_host(HOST_A, true).unwrap();
    bench.run_with_edited_peers(2_000, &peers(), |_| ());
    assert!(
        bench.workload_actions.is_empty()
            && bench.has_alarm("workload w0 should leave a (an operator drains this host)")
    );
    bench.drain_host(HOST_B, false).unwrap();
    bench.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
}

#[test]
fn no_host_is_fenced_until_the_disarm_period_ends() {
    let mut bench = running_coordinator(|_| ());
    bench.disarm(Duration::secs(10)).unwrap();
    assert!(bench.has_alarm("fencing is disarmed by an operator"));
    bench.run_with_edited_peers(8_000, &peers()[..1], |_| ());
    assert!(bench.hosts_ordered_off().is_empty() && !bench.is_dead(incarnation(HOST_C, 1)));
    assert_eq!(
        bench.count_events(|event| matches!(event, Event::Withheld { .. })),
        1,
        "the withheld fence is recorded only once"
    );
    bench.run_with_edited_peers(3_000, &peers()[..1], |_| ());
    assert!(!bench.hosts_ordered_off().is_empty(), "fencing resumes when the disarm period is over");
    assert!(!bench.has_alarm("disarmed"));
}

/// Disarming cancels a fence that is in progress. The fence starts again when fencing is re-armed.
#[test]
fn disarming_interrupts_a_running_fence() {
    let mut bench = running_coordinator(|_| ());
    bench.run_with_edited_peers(2_000, &peers()[..1], |_| ());
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    bench.disarm(HOUR).unwrap();
    bench.run_with_edited_peers(5_000, &peers()[..1], |_| ());
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    bench.disarm(Duration(0)).unwrap();
    bench.run_with_edited_peers(500, &peers()[..1], |_| ());
    assert_eq!(bench.hosts_ordered_off(), [HOST_C, HOST_C]);
}

#[test]
fn an_operator_can_fence_a_host_while_fencing_is_disarmed() {
    let mut bench = running_coordinator(|_| ());
    bench.disarm(HOUR).unwrap();
    let host = HostId::new(2).unwrap();
    bench
        .submit(OrderRequest::Fence { host, reason: "smoke".to_owned(), ordered_by: "root".to_owned() })
        .unwrap();
    bench.run_with_edited_peers(200, &peers(), |_| ());
    assert_eq!(bench.power_read_count(HOST_C), 1);
}

#[test]
fn orders_with_a_higher_version_are_adopted_and_passed_on() {
    let mut bench = running_coordinator(|_| ());
    let admin_orders = AdminOrders {
        version: 7,
        drained_hosts_mask: 1,
        disarmed_for: Duration::secs(5),
        ..AdminOrders::default()
    };
    bench.run_with_edited_peers(100, &peers(), |heartbeat| heartbeat.admin_orders = admin_orders.clone());
    let announced = bench.last_heartbeat().admin_orders.clone();
    assert!(
        announced.version == 7
            && announced.drained_hosts_mask == 1
            && (4_000..=5_000).contains(&announced.disarmed_for.0),
        "{announced:?}"
    );

    // Orders with an older or equal version are ignored, so they cannot extend the disarm period.
    let older_version =
        AdminOrders { version: 6, drained_hosts_mask: 0, disarmed_for: HOUR, ..AdminOrders::default() };
    bench.run_with_edited_peers(1_000, &peers(), |heartbeat| heartbeat.admin_orders = older_version.clone());
    let same_version = AdminOrders { disarmed_for: Duration::secs(9), ..admin_orders };
    bench.run_with_edited_peers(1_000, &peers(), |heartbeat| heartbeat.admin_orders = same_version.clone());
    assert!(bench.last_heartbeat().admin_orders.disarmed_for.0 < 4_000);
    assert_eq!(bench.count_events(|event| matches!(event, Event::AdminChange { .. })), 1);
    assert_eq!(
        (bench.saved.admin_state.version, bench.saved.admin_state.drained_host_mask),
        (7, 1),
        "the order is saved for a restarted agent"
    );
}

/// After a reboot, a host restores the orders from its journal (the audit log). The host cannot tell how much
/// of the disarm period has elapsed since then, so it adopts the remaining time that a peer announces.
#[test]
fn a_rebooted_host_learns_the_remaining_disarm_time_from_a_peer() {
    let restore_from_journal = |saved: &mut PersistedState| {
        saved.admin_state.version = 3;
        saved.admin_state.disarm = DisarmState::Unknown { latest_end: None };
    };
    let mut bench = running_coordinator(restore_from_journal);
    assert_eq!(bench.last_heartbeat().admin_orders.disarmed_for, Duration(0));
    bench.run_with_edited_peers(100, &peers(), |heartbeat| {
        heartbeat.admin_orders = AdminOrders { version: 3, disarmed_for: HOUR, ..AdminOrders::default() };
    });
    assert!(bench.last_heartbeat().admin_orders.disarmed_for.0 > 3_000_000);
}

/// Two operators give orders on two hosts at once. Both hosts must end up with both orders.
#[test]
fn concurrent_orders_with_the_same_version_are_merged() {
    let mut bench = running_coordinator(|_| ());
    bench.disarm(HOUR).unwrap();
    bench.run_with_edited_peers(100, &peers(), |heartbeat| {
        heartbeat.admin_orders = AdminOrders { version: 1, drained_hosts_mask: 4, ..AdminOrders::default() };
    });
    let announced = bench.last_heartbeat().admin_orders.clone();
    assert!(
        announced.version == 2 && announced.drained_hosts_mask == 4 && announced.disarmed_for.0 > 3_000_000,
        "{announced:?}"
    );
    bench.run_with_edited_peers(500, &peers(), |heartbeat| heartbeat.admin_orders = announced.clone());
    assert_eq!(
        bench.last_heartbeat().admin_orders.version,
        2,
        "the version stays the same once the hosts agree"
    );

    // If one operator arms fencing while another disarms it, the longer disarm period wins.
    bench.disarm(Duration(0)).unwrap();
    bench.run_with_edited_peers(100, &peers(), |heartbeat| {
        heartbeat.admin_orders =
            AdminOrders { version: 3, drained_hosts_mask: 4, disarmed_for: HOUR, ..AdminOrders::default() };
    });
    let announced = &bench.last_heartbeat().admin_orders;
    assert!(announced.version == 4 && announced.disarmed_for.0 > 3_000_000, "{announced:?}");
}

#[test]
fn an_order_is_refused_if_it_lasts_too_long_or_cannot_reach_all_members() {
    let mut bench = running_coordinator(|_| ());
    assert_eq!(
        bench.disarm(Duration::secs(25 * 3600)).unwrap_err(),
        RequestRefusedError::DurationTooLong { max: Duration::secs(86_400) }
    );
    bench.run_with_edited_peers(100, &peers(), |heartbeat| heartbeat.max_wire_version = 2);
    assert_eq!(bench.drain_host(HOST_B, true), Err(RequestRefusedError::OlderAgentsPresent));
    bench.advance(2_000);
    assert_eq!(bench.disarm(HOUR), Err(RequestRefusedError::NotQuorate));
}

/// An operator can ask beforehand which protection against failures an order would remove. A harmless order
/// produces no warning.
#[test]
fn an_order_warns_about_the_protection_that_it_removes() {
    let reason = "a new board".to_owned();
    let ordered_by = "root".to_owned();
    let host = |host: u8| HostId::new(host).unwrap();
    let drain = |id| OrderRequest::SetDrain {
        host: host(id),
        drain: true,
        reason: reason.clone(),
        ordered_by: ordered_by.clone(),
    };
    let maintenance = |id| OrderRequest::SetMaintenance {
        host: host(id),
        duration: Some(HOUR),
        reason: reason.clone(),
        ordered_by: ordered_by.clone(),
    };
    let disarm = |duration| OrderRequest::SetDisarm {
        disarm_for: duration,
        reason: reason.clone(),
        ordered_by: ordered_by.clone(),
    };
    let mut bench = running_coordinator(|_| ());
    let losses = |bench: &Bench, request: &OrderRequest| {
        bench.engine.protection_losses(request, None, Time(bench.now)).join("\n")
    };
    assert_eq!(losses(&bench, &drain(0)), "");

    // Three hosts without a witness can tolerate the loss of only one.
    let warning = losses(&bench, &maintenance(1));
    assert!(
        warning.starts_with(
            "until b is back, no other host may fail. If one of a, c does, the cluster loses quorum"
        ),
        "{warning}"
    );
    let fence = OrderRequest::Fence { host: host(2), reason: reason.clone(), ordered_by: ordered_by.clone() };
    assert!(losses(&bench, &fence).starts_with("until c is back, no other host may fail"));
    assert!(
        bench.engine.protection_losses_of_stop()[0].starts_with("until a is back, no other host may fail")
    );
    assert!(losses(&bench, &disarm(HOUR)).starts_with("for 1 h, unreachable hosts are not fenced"));
    assert_eq!(losses(&bench, &disarm(Duration(0))), "");

    // Host a is the last one that can run the workload. A signed remote order gets the same warning.
    bench.drain_host(HOST_B, true).unwrap();
    bench.drain_host(HOST_C, true).unwrap();
    let stays_warning = "workload w0 stays on a, because no other host can run it: b is drained. \
                 First end its drain with `palisade host undrain b`";
    assert_eq!(losses(&bench, &drain(0)), stays_warning);
    assert_eq!(
        losses(&bench, &drain(1)),
        "",
        "draining a host that is already drained removes no protection"
    );
    assert!(
        !losses(&bench, &maintenance(0)).contains("w0"),
        "b takes back a workload that no other host can run"
    );
    let order = ReceivedRemoteOrder {
        request: Ok(drain(0)),
        signed_by: "eve".to_owned(),
        description: "drain a".to_owned(),
        signed_text: None,
    };
    let response = bench.engine.handle_remote_order(order, Time(bench.now)).unwrap();
    assert!(response.ends_with(&format!(". Warning: {stays_warning}")), "{response}");
    bench.disarm(HOUR).unwrap();
    assert_eq!(losses(&bench, &disarm(Duration::secs(10))), "");
    let mut bench = running_coordinator(|_| ());
    bench.set_maintenance(HOST_B, Some(HOUR)).unwrap();
    let stops_warning = "workload w0 stops, and stays stopped until a is back, because no other host can run it: b is in maintenance. ";
    assert!(losses(&bench, &maintenance(0)).contains(stops_warning));
}

/// The last `AdminChange` record in the journal (the audit log) contains all orders, each with the time that
/// remained when the record was written.
#[test]
fn the_orders_are_restored_from_the_journal_after_a_reboot() {
    let mut bench = running_coordinator(|_| ());
    bench.drain_host(HOST_C, true).unwrap();
    bench.set_maintenance(HOST_B, Some(HOUR)).unwrap();
    let mut events = bench.actions.iter().filter_map(|(_, action)| match action {
        EngineAction::Record { event, .. } if matches!(**event, Event::AdminChange { .. }) => Some(event),
        _ => None,
    });
    let admin_state =
        AdminState::from_record(events.next_back().unwrap(), &bench.cluster, Time(5_000)).unwrap();
    assert_eq!(
        (
            admin_state.version,
            admin_state.drained_host_mask,
            matches!(admin_state.disarm, DisarmState::Unknown { .. })
        ),
        (2, 4, true)
    );
    assert_eq!(
        admin_state.maintenance_until,
        [(HostId::new(1).unwrap(), Time(3_605_000))].into_iter().collect()
    );
}
