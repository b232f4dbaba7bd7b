//! Tests maintenance: an operator takes a host out of the cluster, so that people can work on it.
//!
//! Such a host runs no workloads and has no vote. The members neither fence it nor power it on, and do not
//! admit it until the maintenance ends. The engine under test runs on host a, and the test plays the other
//! hosts. An *incarnation* is one membership of a host, which lasts until the host reboots or leaves.
//!
//! Tags such as SAFE-9 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::{
    ExitKind, OrderRequest, RequestRefusedError, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{AdminOrders, HostMaintenance, MemberPresence};
use palisade_proto::wire::UNMANAGED_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, IncarnationSet, Time, WorkloadId};

use crate::admin_orders::{HOUR, running_coordinator};
use crate::common::{Bench, HOST_A, HOST_B, HOST_C, START_MS, incarnation, peers, test_cluster};
use crate::world::World;

impl Bench {
    pub(crate) fn set_maintenance(
        &mut self,
        host: u8,
        duration: Option<Duration>,
    ) -> Result<String, RequestRefusedError> {
        let host = HostId::new(host).unwrap();
        let reason = "a new board".to_owned();
        let ordered_by = "root".to_owned();
        self.submit(OrderRequest::SetMaintenance { host, duration, reason, ordered_by })
    }

    /// Lets the peers repeat the orders of host a until all hosts agree on them.
    fn settle_admin_orders(&mut self) {
        for _ in 0..3 {
            let admin_orders = self.last_heartbeat().admin_orders.clone();
            self.run_with_edited_peers(100, &peers(), |heartbeat| {
                heartbeat.admin_orders = admin_orders.clone()
            });
        }
    }
}

fn maintenance_orders(host: u8, remaining: Duration) -> AdminOrders {
    let entry = HostMaintenance { host: HostId::new(host).unwrap(), remaining };
    AdminOrders { version: 1, maintenance: [entry].into_iter().collect(), ..AdminOrders::default() }
}

/// Unlike a host that is shut down, a host in maintenance keeps its agent running, and repeats in every
/// heartbeat that it has left.
#[test]
fn a_host_in_maintenance_keeps_announcing_that_it_has_left() {
    let mut bench = running_coordinator(|_| ());
    bench.set_maintenance(HOST_A, Some(HOUR)).unwrap();
    bench.settle_admin_orders();
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert_eq!(
        bench.last_heartbeat().presence,
        MemberPresence::Admitted,
        "the host does not leave before its workloads have stopped"
    );
    bench.report(WorkloadReport::Stopped);
    bench.run_with_edited_peers(1_000, &peers(), |heartbeat| {
        heartbeat.admin_orders = maintenance_orders(0, HOUR)
    });
    let announced = bench.last_heartbeat().clone();
    assert_eq!(announced.presence, MemberPresence::Left);
    assert!(
        bench.saved.has_left && bench.exits().is_empty(),
        "the agent keeps running after the host has left"
    );
    bench.run_with_edited_peers(20_000, &peers(), |heartbeat| {
        heartbeat.admin_orders = maintenance_orders(0, HOUR)
    });
    let left_count =
        bench.sent_heartbeats.iter().filter(|heartbeat| heartbeat.presence == MemberPresence::Left).count();
    assert!(
        left_count >= 100
            && bench.last_heartbeat().seq > announced.seq
            && bench.hosts_ordered_off().is_empty(),
        "{left_count}"
    );
    let echoed_b = bench.last_heartbeat().echo_of(HostId::new(1).unwrap()).map(|echo| echo.sender);
    assert_eq!(
        echoed_b,
        Some(incarnation(HOST_B, 1)),
        "the host still echoes its peers, because a cold start waits for that"
    );
    assert!(bench.has_alarm("a is in maintenance: it runs no workloads"));
    bench.set_maintenance(HOST_A, None).unwrap();
    assert_eq!(bench.exits(), [ExitKind::NewIncarnation]);
    assert!(
        bench.saved.admin_state.maintenance_until.is_empty(),
        "the maintenance is cleared, or the next incarnation would leave at once"
    );
}

/// After a reboot, the host learns from its journal (the audit log) that it is in maintenance.
#[test]
fn a_host_that_boots_in_maintenance_kills_its_workloads_and_does_not_join() {
    let mut saved = PersistedState::new(0);
    saved.admin_state.maintenance_until.insert(HostId::new(0).unwrap(), Time(START_MS + 3_600_000));
    saved.admin_state.version = 1;
    let mut bench =
        Bench::start_unpolled(test_cluster(3, ""), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.advance(3_000);
    assert!(
        bench.sent_heartbeats.is_empty(),
        "SAFE-9: no heartbeat is sent before every workload has been polled"
    );
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Kill)]);
    bench.report(WorkloadReport::Stopped);
    bench.advance(30_000);
    assert!(
        bench.sent_heartbeats.len() > 100
            && bench.sent_heartbeats.iter().all(|heartbeat| heartbeat.presence == MemberPresence::Left)
    );
    assert!(
        bench.sent_heartbeats.iter().all(|heartbeat| heartbeat.cold_start_lock.is_none())
            && bench.exits().is_empty()
    );
    assert!(!bench.has_alarm("has not joined"), "a host in maintenance is not expected to join");
}

/// The host stays in maintenance when its agent starts again, whether the agent was restarted or stopped.
#[test]
fn an_agent_in_maintenance_exits_on_a_stop_or_a_restart() {
    for restarts in [false, true] {
        let mut bench = running_coordinator(|_| ());
        bench.set_maintenance(HOST_A, Some(HOUR)).unwrap();
        bench.settle_admin_orders();
        bench.report(WorkloadReport::Stopped);
        bench.run_with_edited_peers(1_000, &peers(), |_| ());
        assert!(bench.exits().is_empty());
        if restarts {
            bench.engine.handle_restart(Time(bench.now));
        } else {
            bench.engine.handle_leave("stopped", Time(bench.now));
        }
        bench.process_actions();
        assert_eq!(bench.exits(), [ExitKind::LeftCluster]);
        let restarted = Bench::start(
            test_cluster(3, ""),
            StateFileContent::Found(Box::new(bench.saved.clone())),
            bench.now,
        );
        assert!(restarted.me() != bench.me() && restarted.saved.admin_state.maintenance_until.len() == 1);
    }
}

/// The members never switch the host's power. They refuse to admit the host even if it has forgotten that it
/// is in maintenance.
#[test]
fn a_host_in_maintenance_is_neither_fenced_nor_admitted() {
    let mut bench = running_coordinator(|_| ());
    bench.set_maintenance(HOST_C, Some(HOUR)).unwrap();
    let admin_orders = maintenance_orders(2, HOUR);
    bench.run_with_edited_peers(100, &peers(), |heartbeat| {
        heartbeat.admin_orders = admin_orders.clone();
        if heartbeat.from == incarnation(HOST_C, 1) {
            heartbeat.presence = MemberPresence::Left;
        }
    });
    bench.run_with_edited_peers(20_000, &peers()[..1], |heartbeat| {
        heartbeat.admin_orders = admin_orders.clone()
    });
    assert!(
        bench.is_dead(incarnation(HOST_C, 1)) || !bench.engine.voters().contains(&incarnation(HOST_C, 1))
    );
    let orders_for_c =
        |bench: &Bench| bench.device_orders.iter().filter(|order| order.host.number() == 2).count();
    assert_eq!(orders_for_c(&bench), 0);
    assert_eq!(
        bench.submit(OrderRequest::Unfence {
            host: HostId::new(2).unwrap(),
            reason: "too soon".to_owned(),
            ordered_by: "root".to_owned(),
        }),
        Err(RequestRefusedError::InMaintenance)
    );

    // Host c has lost its journal, and tries to join as a new incarnation.
    for maintenance in [true, false] {
        if !maintenance {
            bench.set_maintenance(HOST_C, None).unwrap();
        }
        bench.run_with_edited_peers(15_000, &[incarnation(HOST_B, 1), incarnation(HOST_C, 2)], |heartbeat| {
            if heartbeat.from == incarnation(HOST_C, 2) {
                heartbeat.presence = MemberPresence::Joining;
                heartbeat.lineage = None;
                heartbeat.electorate = IncarnationSet::new();
                heartbeat.view = IncarnationSet::new();
            } else {
                heartbeat.electorate =
                    heartbeat.electorate.iter().filter(|member| *member != incarnation(HOST_C, 2)).collect();
            }
        });
        assert_eq!(bench.engine.voters().contains(&incarnation(HOST_C, 2)), !maintenance);
    }
}

/// The maintenance begins while the fence is running.
#[test]
fn a_fenced_host_in_maintenance_is_not_powered_on_again() {
    for maintenance in [false, true] {
        let mut bench = running_coordinator(|_| ());
        bench.run_with_edited_peers(2_000, &peers()[..1], |_| ());
        assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
        if maintenance {
            bench.set_maintenance(HOST_C, Some(HOUR)).unwrap();
        }
        for _ in 0..20 {
            for order in std::mem::take(&mut bench.device_orders) {
                let response = match order.command {
                    DeviceCommand::Off | DeviceCommand::On => DeviceResponse::Acknowledged,
                    DeviceCommand::Read | DeviceCommand::VerifyPath => {
                        DeviceResponse::Reading(DeviceReading::Off)
                    }
                };
                bench.answer_order(&order, response);
            }
            bench.run_with_edited_peers(100, &peers()[..1], |_| ());
        }
        assert!(bench.is_dead(incarnation(HOST_C, 1)), "the fence was completed");
        assert_eq!(bench.hosts_ordered_on().is_empty(), maintenance);
    }
}

#[test]
fn an_overdue_maintenance_raises_an_alarm_and_continues() {
    let mut bench = running_coordinator(|_| ());
    bench.set_maintenance(HOST_B, Some(Duration::secs(5))).unwrap();
    bench.run_with_edited_peers(4_000, &peers(), |_| ());
    assert!(bench.has_alarm("b is in maintenance: "));
    bench.run_with_edited_peers(2_000, &peers(), |_| ());
    assert!(bench.has_alarm("b is in maintenance for longer than planned"));
    assert_eq!(
        bench.last_heartbeat().admin_orders.maintenance,
        [HostMaintenance { host: HostId::new(1).unwrap(), remaining: Duration(0) }]
    );
    bench.set_maintenance(HOST_B, None).unwrap();
    bench.run_with_edited_peers(100, &peers(), |_| ());
    assert!(!bench.has_alarm("maintenance") && bench.last_heartbeat().admin_orders.maintenance.is_empty());
}

/// An operator has marked a workload as *unmanaged*, so that the agents leave it alone. The peers then run a
/// release that cannot parse this order, which blocks all other orders. The operator must still be able to
/// revoke it.
#[test]
fn a_workload_can_be_managed_again_while_a_peer_runs_an_older_release() {
    let mut bench = running_coordinator(|saved| {
        saved.admin_state.version = 1;
        saved.admin_state.unmanaged_until.insert(WorkloadId(0), Time(START_MS).after(HOUR));
        saved.admin_state.maintenance_until.insert(incarnation(HOST_C, 1).host, Time(START_MS).after(HOUR));
    });
    bench
        .run_with_edited_peers(500, &peers(), |heartbeat| heartbeat.max_wire_version = UNMANAGED_VERSION - 1);
    assert_eq!(bench.last_heartbeat().admin_orders, AdminOrders::default());
    assert_eq!(bench.set_maintenance(HOST_C, None), Err(RequestRefusedError::OlderAgentsPresent));

    let reason = "test".to_owned();
    let ordered_by = "root".to_owned();
    bench
        .submit(OrderRequest::SetUnmanaged { workload: WorkloadId(0), duration: None, reason, ordered_by })
        .unwrap();
    bench.set_maintenance(HOST_C, None).unwrap();
    bench
        .run_with_edited_peers(500, &peers(), |heartbeat| heartbeat.max_wire_version = UNMANAGED_VERSION - 1);
    assert_eq!(bench.last_heartbeat().admin_orders, AdminOrders { version: 3, ..AdminOrders::default() });
}

#[test]
fn maintenance_needs_a_remaining_host_and_agents_that_support_it() {
    let mut bench = running_coordinator(|_| ());
    let max_duration = Duration::secs(31 * 86_400);
    assert_eq!(
        bench.set_maintenance(HOST_B, Some(Duration(max_duration.0 + 1))),
        Err(RequestRefusedError::DurationTooLong { max: max_duration })
    );
    bench.set_maintenance(HOST_B, Some(HOUR)).unwrap();
    bench.set_maintenance(HOST_C, Some(HOUR)).unwrap();
    assert_eq!(bench.set_maintenance(HOST_A, Some(HOUR)), Err(RequestRefusedError::LastHost));
    bench.run_with_edited_peers(500, &peers(), |heartbeat| heartbeat.max_wire_version = 3);
    assert_eq!(
        bench.last_heartbeat().admin_orders,
        AdminOrders::default(),
        "no admin orders are sent while a peer cannot parse all of them"
    );
    assert_eq!(bench.set_maintenance(HOST_B, Some(HOUR)), Err(RequestRefusedError::OlderAgentsPresent));

    // All other orders are refused too, because they could not be sent to the older agents.
    assert_eq!(bench.drain_host(HOST_C, true), Err(RequestRefusedError::OlderAgentsPresent));
    assert_eq!(bench.disarm(HOUR), Err(RequestRefusedError::OlderAgentsPresent));
    assert_eq!(bench.set_maintenance(HOST_B, None), Err(RequestRefusedError::OlderAgentsPresent));

    // A newer order from an older agent does not end the maintenance, which that agent knows nothing about.
    bench.run_with_edited_peers(100, &peers()[..1], |heartbeat| {
        heartbeat.max_wire_version = 3;
        heartbeat.admin_orders = AdminOrders { version: 9, drained_hosts_mask: 4, ..AdminOrders::default() };
    });
    let admin_state = &bench.saved.admin_state;
    assert!(
        admin_state.maintenance_until.len() == 2
            && admin_state.drained_host_mask == 4
            && admin_state.version == 9,
        "{admin_state:?}"
    );

    // A host without a quorum may still end a maintenance, because the quorum may need the absent host.
    bench.advance(3_000);
    assert_eq!(bench.set_maintenance(HOST_B, Some(HOUR)), Err(RequestRefusedError::NotQuorate));
    assert!(bench.set_maintenance(HOST_B, None).unwrap().contains("b is no longer in maintenance"));
    assert!(bench.set_maintenance(HOST_B, None).unwrap().contains("b is not in maintenance"));
}

/// A tool runs `palisade maintenance on` on all hosts in parallel, so each host accepts its order before it
/// has heard of the others.
#[test]
fn one_member_stays_if_all_hosts_enter_maintenance_at_once() {
    for host_count in [2, 3, 5] {
        let mut world = World::settled(host_count, 2);
        for host in 0..host_count {
            let request = OrderRequest::SetMaintenance {
                host: HostId::new(host).unwrap(),
                duration: Some(HOUR),
                reason: "new firmware".to_owned(),
                ordered_by: "root".to_owned(),
            };
            world.submit(host, request);
        }
        world.run(10_000);
        assert_eq!([world.runs_on(0), world.runs_on(1)], [Some(HOST_A); 2], "{host_count} hosts");
        let status = world.status(HOST_A);
        assert!(status.quorate);
        let in_maintenance: Vec<&str> = status
            .hosts
            .iter()
            .filter(|host| host.maintenance_remaining_ms.is_some())
            .map(|host| host.name.as_str())
            .collect();
        assert_eq!(in_maintenance, ["b", "c", "d", "e"][..usize::from(host_count) - 1]);
        assert_eq!(status.view, ["a"]);
    }
}

/// Host c is unreachable and cannot be fenced, so it still counts as a voter.
#[test]
fn a_maintenance_never_costs_the_quorum() {
    let mut bench = running_coordinator(|_| ());
    bench.run_with_edited_peers(3_000, &peers()[..1], |_| ());
    let refusal = bench.set_maintenance(HOST_B, Some(HOUR)).unwrap_err();
    assert!(refusal.to_string().contains("would lose quorum"), "{refusal}");

    // Host b has accepted an order for a just before c was lost.
    let order = |heartbeat: &mut Heartbeat| heartbeat.admin_orders = maintenance_orders(HOST_A, HOUR);
    bench.run_with_edited_peers(1_000, &peers()[..1], order);
    assert!(!bench.engine.is_leaving());
    bench.confirm_off(HOST_C).unwrap();
    bench.run_with_edited_peers(1_000, &peers()[..1], order);
    assert!(bench.engine.is_leaving());
}
