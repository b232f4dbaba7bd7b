//! Tests isolation by firewall: every other host blocks the traffic of a lost host with rules of its own.
//!
//! The coordinator (the member that fences lost hosts) orders the *block*, and each member applies it, reads
//! it back and announces the result. Only the reports of all members together prove that the lost host is
//! isolated. The engine treats the firewall as a fence device, which reports `off` while the block is in
//! place.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.
//!
//! A tag such as SAFE-4, or the test prefix `safe_4`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{DeviceOrder, ExitKind, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Incarnation, IncarnationSet, Time, WorkloadId};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
};

const FIREWALL: DeviceId = DeviceId(3);

/// Returns a cluster of hosts a, b and c, in which a fence of c uses the firewalls and its BMC in parallel.
/// Workload w0 reaches its data only over the network, so it may start elsewhere once c is blocked.
fn firewall_cluster() -> Arc<Cluster> {
    parse_cluster(&firewall_config())
}

fn firewall_config() -> String {
    let firewall = "[[device]]\nname = \"net-c\"\nkind = \"nft\"\non = \"survivors\"\nfences = \"c\"\naddresses = [\"10.0.0.3\"]\n\
                level = 2\nrace = true\n[[workload]]";
    let text = config_text(3, "", &[0]).replacen("[[workload]]", firewall, 1);
    text.replacen("hosts = [\"a\", \"b\"]", "hosts = [\"c\", \"a\"]\nproofs = [\"network_cut\"]", 1)
}

/// Returns a test bench in which host a has just lost contact with c. The firewall of a does not block any
/// host yet.
fn after_losing_c() -> Bench {
    after_losing_c_in(&firewall_cluster())
}

fn after_losing_c_in(cluster: &Arc<Cluster>) -> Bench {
    let [b, c] = peers();
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(Arc::clone(cluster), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.answer_firewall_read(DeviceReading::On);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    bench
}

fn set_of(hosts: &[Incarnation]) -> IncarnationSet {
    hosts.iter().copied().collect()
}

impl Bench {
    fn last_firewall_order(&self) -> Option<DeviceOrder> {
        self.device_orders.iter().rev().find(|order| order.device == FIREWALL).copied()
    }

    fn answer_firewall_read(&mut self, reading: DeviceReading) {
        let order = self.last_firewall_order().unwrap();
        assert_eq!(order.command, DeviceCommand::Read);
        self.answer_order(&order, DeviceResponse::Reading(reading));
    }

    /// Acknowledges the pending `command` to the firewall of host a, and answers the following state query
    /// with `reading`.
    fn complete_firewall_order(&mut self, command: DeviceCommand, reading: DeviceReading) {
        let order = self.last_firewall_order().unwrap();
        assert_eq!(order.command, command);
        self.answer_order(&order, DeviceResponse::Acknowledged);
        self.answer_firewall_read(reading);
    }

    /// Receives a heartbeat in which b reports these verified blocks, and echoes the heartbeat `seq` of a.
    fn receive_blocks_from_b(&mut self, blocked: &[Incarnation], seq: u64) {
        let b = incarnation(HOST_B, 1);
        self.now += 1;
        let mut heartbeat = self.heartbeat_from(b, self.peer_seq() + 1, &[b]);
        heartbeat.max_wire_version = 2;
        heartbeat.firewall_blocks = set_of(blocked);
        heartbeat.verified_firewall_blocks = set_of(blocked);
        heartbeat.grants = [self.peer_vote()].into_iter().collect();
        for echo in &mut heartbeat.echoes {
            echo.seq = seq;
        }
        self.receive(heartbeat);
    }

    /// Advances the clock while b reports that it blocks c.
    fn run_with_block_on_b(&mut self, ms: u64, c: Incarnation) {
        for _ in 0..ms / 50 {
            self.advance(50);
            let seq = self.last_seq();
            self.receive_blocks_from_b(&[c], seq);
        }
    }
}

/// A member's report of a block counts only if the member had already received the coordinator's order when
/// it sent the report (SAFE-4).
#[test]
fn safe_4_a_block_counts_only_once_every_member_has_verified_it() {
    let c = incarnation(HOST_C, 1);
    let mut bench = after_losing_c();
    assert!(
        bench.last_heartbeat().firewall_blocks.is_empty(),
        "b last announced support for wire version 1 only"
    );
    let order = bench.last_firewall_order().unwrap();
    assert_eq!((order.command, bench.engine.order_target(order.id)), (DeviceCommand::Off, Some(c)));

    // The order is valid no longer than the quorum (SAFE-2).
    assert!(
        order
            .send_until
            .is_some_and(|until| until > Time(bench.now) && Some(until) <= bench.engine.quorum_until())
    );
    let before = bench.last_seq();
    bench.receive_blocks_from_b(&[], before);
    bench.advance(200);
    assert!(
        bench.last_heartbeat().firewall_blocks.contains(c)
            && bench.last_heartbeat().verified_firewall_blocks.is_empty(),
        "a block that was only ordered is not announced as verified"
    );
    assert!(bench.saved.firewall_blocks == [c], "the block is saved for a restarted agent");
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    bench.advance(20);
    assert!(bench.last_heartbeat().verified_firewall_blocks.contains(c));

    // Host b reports the block, but echoes a heartbeat from before the order.
    for _ in 0..10 {
        bench.receive_blocks_from_b(&[c], before - 1_000_000);
        bench.advance(50);
    }
    assert!(
        bench.last_heartbeat().isolated.is_empty(),
        "a verification from before the order may refer to a block that no longer exists"
    );
    bench.run_with_block_on_b(500, c);
    assert!(bench.last_heartbeat().isolated.contains(c) && !bench.is_dead(c));
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
}

/// The firewalls of the hosts do not stop clients, which can still reach a virtual IP on the blocked host
/// (SAFE-1).
#[test]
fn safe_1_a_block_is_not_enough_to_fail_over_a_workload_with_a_virtual_ip() {
    let [b, c] = peers();
    let program = "[workload.command]\nstart = [\"/s\", \"0\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let parts = "parts = [ { command = { start = [\"/s\"], stop = [\"/s\"], status = [\"/s\"] } }, { address = \"10.0.0.50/24\" } ]\n";
    let text = firewall_config();
    assert!(text.contains(program));
    let mut bench = after_losing_c_in(&parse_cluster(&text.replacen(program, parts, 1)));
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_block_on_b(2_000, c);
    assert!(bench.last_heartbeat().isolated.contains(c) && !bench.is_dead(c));
    assert_eq!(bench.workload_actions, [], "c may still answer clients");
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 2, &[b]);
    heartbeat.dead = set_of(&[c]);
    bench.receive(heartbeat);
    bench.run_with_block_on_b(1_000, c);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
}

/// A person flushes the firewall rules. The agent notices the missing block within a second.
#[test]
fn a_block_that_disappears_is_restored_while_its_target_is_alive() {
    let [b, c] = peers();
    let mut bench = after_losing_c();
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_block_on_b(1_000, c);
    bench.report(WorkloadReport::Started);
    assert!(bench.last_heartbeat().isolated.contains(c));
    bench.run_with_block_on_b(1_100, c);
    bench.answer_firewall_read(DeviceReading::On);
    bench.run_with_block_on_b(100, c);
    assert!(
        !bench.last_heartbeat().verified_firewall_blocks.contains(c),
        "a missing block is not announced as verified"
    );
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);

    // The block stays although c sends heartbeats again, because other hosts may already have taken over the
    // workloads of c.
    bench.run_with_block_on_b(1_000, c);
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 2, &[b, c]);
    heartbeat.busy_workloads = [WorkloadId(0)].into_iter().collect();
    bench.receive(heartbeat);
    bench.run_with_peers(500, &[b, c]);
    assert!(
        bench
            .device_orders
            .iter()
            .all(|order| order.device != FIREWALL || order.command != DeviceCommand::On)
    );

    // Host c returns as a new incarnation, so the old one is dead. The new one does not become a voter until
    // every member has removed its block.
    let new_c = incarnation(HOST_C, 2);
    let run_with_joining_c = |bench: &mut Bench, blocked: &[Incarnation]| {
        for _ in 0..300 {
            bench.advance(50);
            let seq = bench.last_seq();
            bench.receive_blocks_from_b(blocked, seq);
            let mut heartbeat = bench.heartbeat_from(new_c, bench.peer_seq() + 2, &[]);
            heartbeat.presence = MemberPresence::Joining;
            heartbeat.electorate = IncarnationSet::new();
            heartbeat.view = IncarnationSet::new();
            bench.receive(heartbeat);
        }
    };
    let is_voter = |bench: &Bench| bench.engine.voters().contains(&new_c);
    run_with_joining_c(&mut bench, &[c]);
    assert!(bench.is_dead(c) || !bench.engine.voters().contains(&c));
    assert!(!is_voter(&bench), "this host does not count c while b still blocks it");
    bench.complete_firewall_order(DeviceCommand::Read, DeviceReading::Off);
}

/// The blocks in the saved state stay, and all others are removed.
#[test]
fn a_restarted_agent_keeps_only_the_saved_blocks() {
    let [b, c] = peers();
    let mut saved = admitted_state();
    saved.electorate = vec![incarnation(HOST_A, 0), b, c];
    let me =
        Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    saved.firewall_blocks = vec![c];
    let mut with_saved_block =
        Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved.clone())), START_MS);
    with_saved_block.answer_firewall_read(DeviceReading::Off);
    with_saved_block.advance(300);
    assert!(
        with_saved_block.last_heartbeat().verified_firewall_blocks.contains(c),
        "the block is announced because no peer with an older wire version has been heard"
    );
    assert!(with_saved_block.device_orders.iter().all(|order| order.command != DeviceCommand::On));
    saved.firewall_blocks = Vec::new();
    let mut without_saved_block =
        Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved)), START_MS);
    without_saved_block.answer_firewall_read(DeviceReading::Off);
    assert_eq!(without_saved_block.last_firewall_order().unwrap().command, DeviceCommand::On);
    assert!(without_saved_block.saved.firewall_blocks.is_empty());
}

/// A joining host applies and removes a block only on the order of a coordinator that has a quorum.
#[test]
fn a_joining_host_follows_only_the_blocks_of_the_coordinator() {
    let [b, c] = peers();
    let mut bench = Bench::start(firewall_cluster(), StateFileContent::Absent, START_MS);
    bench.answer_firewall_read(DeviceReading::On);
    let receive_from_b =
        |bench: &mut Bench, quorate: bool, blocked: &[Incarnation], voters: &[Incarnation]| {
            for _ in 0..6 {
                bench.advance(50);
                let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
                heartbeat.max_wire_version = 2;
                heartbeat.quorate = quorate;
                heartbeat.view = set_of(&[b]);
                heartbeat.firewall_blocks = set_of(blocked);
                heartbeat.electorate = set_of(voters);
                bench.receive(heartbeat);
            }
        };
    receive_from_b(&mut bench, false, &[c], &[b, c]);
    assert_eq!(
        bench.last_firewall_order().unwrap().command,
        DeviceCommand::Read,
        "the block of a peer without a quorum is not followed"
    );
    receive_from_b(&mut bench, true, &[c], &[b, c]);
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    receive_from_b(&mut bench, true, &[c], &[b, c]);
    assert!(bench.last_heartbeat().verified_firewall_blocks.contains(c) && !bench.engine.admitted());

    // The block stays if the coordinator is lost, has no quorum, or omits the block while c is still one of
    // its voters.
    bench.advance(5_000);
    receive_from_b(&mut bench, false, &[], &[b]);
    receive_from_b(&mut bench, true, &[], &[b, c]);
    assert!(
        bench.device_orders.iter().all(|order| order.command != DeviceCommand::On)
            && bench.saved.firewall_blocks == [c]
    );

    // The block also stays in the host's next incarnation.
    let mut saved = bench.saved.clone();
    saved.has_left = true;
    let mut next = Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved)), START_MS);
    next.answer_firewall_read(DeviceReading::Off);
    next.advance(2_000);
    assert!(
        next.last_heartbeat().verified_firewall_blocks.contains(c)
            && next.device_orders.iter().all(|order| order.command != DeviceCommand::On)
    );
    receive_from_b(&mut bench, true, &[], &[b]);
    let order = bench.last_firewall_order().unwrap();
    bench.answer_order(&order, DeviceResponse::Reading(DeviceReading::Off));
    bench.complete_firewall_order(DeviceCommand::On, DeviceReading::On);
    receive_from_b(&mut bench, true, &[], &[b]);
    assert!(bench.last_heartbeat().firewall_blocks.is_empty());
}

/// A peer with a different configuration may block different addresses (SAFE-4).
#[test]
fn safe_4_the_block_of_a_peer_with_another_configuration_does_not_count() {
    let [b, c] = peers();
    let mut bench = after_losing_c();
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    for _ in 0..20 {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
        heartbeat.max_wire_version = 2;
        heartbeat.firewall_blocks = set_of(&[c]);
        heartbeat.verified_firewall_blocks = set_of(&[c]);
        heartbeat.grants = [bench.peer_vote()].into_iter().collect();
        heartbeat.config_digest = [9; 8];
        bench.receive(heartbeat);
    }
    assert!(bench.last_heartbeat().isolated.is_empty());
    bench.run_with_block_on_b(2_000, c);
    assert!(bench.last_heartbeat().isolated.contains(c));
}

/// A block stays in place for as long as its target incarnation exists. So if a blocked host becomes
/// reachable again, it must rejoin as a new incarnation, which the block does not apply to.
#[test]
fn a_blocked_member_starts_a_new_incarnation() {
    let [b, c] = peers();
    let mut saved = admitted_state();
    let me =
        Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.run_with_peers(2_500, &[b, c]);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
    heartbeat.firewall_blocks = set_of(&[me]);
    heartbeat.verified_firewall_blocks = set_of(&[me]);
    heartbeat.view = set_of(&[b, c]);
    bench.receive(heartbeat.clone());
    bench.run_with_peers(200, &[b, c]);
    assert!(bench.exits().is_empty(), "the block is ignored while b does not have this host in its view");
    heartbeat.seq = bench.peer_seq() + 1;
    heartbeat.view = set_of(&[me, b, c]);
    bench.receive(heartbeat);
    bench.run_with_peers(500, &[b, c]);
    assert_eq!(bench.exits(), [ExitKind::NewIncarnation]);
}

/// Shadow mode is a dry run of fencing. An existing block is still removed once its target is dead. Otherwise
/// that host could never join again.
#[test]
fn shadow_mode_adds_no_block_but_removes_an_existing_one() {
    let [b, c] = peers();
    let shadow = firewall_config().replacen("[[host]]", "[fencing]\nmode = \"shadow\"\n[[host]]", 1);
    let mut saved = admitted_state();
    let me =
        Bench::start(firewall_cluster(), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    saved.firewall_blocks = vec![c];
    let mut bench = Bench::start(parse_cluster(&shadow), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.answer_firewall_read(DeviceReading::On);
    bench.run_with_peers(3_000, &[b]);
    assert!(
        bench.device_orders.iter().all(|order| order.command != DeviceCommand::Off),
        "a flushed block is not restored in shadow mode"
    );
    assert!(bench.last_heartbeat().isolated.is_empty() && bench.hosts_ordered_off().is_empty());
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
    heartbeat.dead = set_of(&[c]);
    bench.receive(heartbeat);
    bench.run_with_peers(200, &[b]);
    bench.answer_firewall_read(DeviceReading::Off);
    bench.complete_firewall_order(DeviceCommand::On, DeviceReading::On);
    assert!(bench.saved.firewall_blocks.is_empty());
}

/// Each attempt is recorded, so frequent retries would fill the audit log.
#[test]
fn a_failing_firewall_is_retried_at_growing_intervals() {
    let c = incarnation(HOST_C, 1);
    let mut bench = after_losing_c();
    let mut attempts = 0;
    for _ in 0..600 {
        let order = bench.device_orders.last().copied().filter(|order| order.device == FIREWALL);
        bench.device_orders.clear();
        if let Some(order) = order {
            attempts += usize::from(order.command == DeviceCommand::Off);
            let answer = match order.command {
                DeviceCommand::Off => DeviceResponse::Acknowledged,
                _ => DeviceResponse::Reading(DeviceReading::Unknown),
            };
            bench.answer_order(&order, answer);
        }
        bench.run_with_block_on_b(100, c);
    }
    assert!((4..=8).contains(&attempts), "{attempts} attempts within a minute");
    assert!(bench.last_heartbeat().isolated.is_empty());
}

#[test]
fn a_block_that_cannot_be_applied_raises_an_alarm_and_isolates_no_host() {
    let c = incarnation(HOST_C, 1);
    let mut bench = after_losing_c();
    let order = bench.last_firewall_order().unwrap();
    let failed = DeviceError::Refused { code: "exit status 127: nft: not found".to_owned() };
    bench.engine.handle_device_answer(order.id, Err(failed), Time(bench.now));
    bench.run_with_block_on_b(500, c);
    assert!(bench.has_alarm("this host cannot change its firewall rules for c: refused: exit status 127"));
    assert!(
        bench.last_heartbeat().isolated.is_empty()
            && !bench.last_heartbeat().verified_firewall_blocks.contains(c)
    );
    bench.run_with_block_on_b(1_000, c);
    bench.answer_firewall_read(DeviceReading::On);
    bench.complete_firewall_order(DeviceCommand::Off, DeviceReading::Off);
    bench.run_with_block_on_b(500, c);
    assert!(!bench.has_alarm("firewall rules"));
    assert!(bench.last_heartbeat().isolated.contains(c));
}
