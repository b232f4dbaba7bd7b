//! Tests the cold start, in which hosts that are not members of any cluster form a new one.
//!
//! One host, the *decider*, leads the cold start. The others take a *lock*, which is a promise to follow the
//! decider. Each silent host must be proven off first, by its BMC or by an operator. Powering a silent host
//! off needs the *consent* of the witness, the tie-breaker on a third machine.
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A prefix such as `ce27` gives the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`. A *reading*
//! is a BMC's answer to a query of the power state.
//!
//! Tags such as SAFE-9 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::{DeviceOrder, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::admin::AdminState;
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{AdminChange, Event};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{AdminOrders, HostMaintenance, IncarnationSet, WitnessVerdict};
use palisade_proto::{
    ColdStartId, Duration, HostId, Incarnation, Time, WitnessAnswer, WitnessRequest, WitnessRequestKind,
    WorkloadId,
};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, HOST_D, START_MS, WITNESS, answer_all_orders, cluster_with_workloads,
    incarnation, joining_heartbeat, joining_heartbeat_from_b, peers,
};

/// Advances the clock while the hosts in `locked` follow the cold start of host a. All fence devices report
/// `power`, or do not answer if that is `None`.
pub(crate) fn run_cold_start(
    bench: &mut Bench,
    ms: u64,
    locked: &[Incarnation],
    power: Option<DeviceReading>,
) {
    for _ in 0..ms / 100 {
        bench.advance(100);
        for from in locked {
            let heartbeat = joining_heartbeat(bench, *from, bench.engine.cold_start_lock());
            bench.receive(heartbeat);
        }
        if let Some(power) = power {
            answer_all_orders(bench, power);
        }
    }
}

/// Advances the clock while all fence devices report `on`, and the witness consents.
fn run_with_consent(bench: &mut Bench, ms: u64, locked: &[Incarnation]) {
    for _ in 0..ms / 100 {
        run_cold_start(bench, 100, locked, Some(DeviceReading::On));
        if let Some(request) = consent_requests(bench).pop() {
            bench.grant_witness_request(&request);
        }
    }
}

/// Returns settings that add a witness, and shorten the wait before a silent host is powered off to one
/// minute.
fn short_wait_config() -> String {
    format!("[timing]\ncold_off_wait = \"60s\"\n{WITNESS}")
}

fn consent_requests(bench: &Bench) -> Vec<WitnessRequest> {
    bench
        .witness_requests
        .iter()
        .filter(|request| request.kind == WitnessRequestKind::ColdStartConsent)
        .cloned()
        .collect()
}

/// One of two hosts was removed from the configuration. If there is a witness, the remaining host needs the
/// witness's consent, because the removed host may be running a cluster of its own with the old
/// configuration, and only the witness would know that.
#[test]
fn a_single_host_needs_consent_only_if_a_witness_is_configured() {
    let single_host = |extra_config| {
        Bench::start(cluster_with_workloads(1, extra_config, &[]), StateFileContent::Absent, START_MS)
    };
    let mut bench = single_host("");
    bench.advance(3_000);
    assert!(bench.engine.is_quorate(Time(bench.now)));

    let mut bench = single_host(WITNESS);
    bench.advance(70_000);
    assert!(!bench.engine.admitted() && bench.has_alarm("it is the only host"));
    let request = bench.witness_requests.last().unwrap().clone();
    assert_eq!(request.kind, WitnessRequestKind::ColdStartConsent);
    bench.grant_witness_request(&request);
    bench.advance(1_000);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.witness_requests.iter().any(|request| request.kind == WitnessRequestKind::Beacon));
}

/// Host a has rebooted during network work, and b still runs its workloads behind the interrupted link.
#[test]
fn a_rebooted_host_powers_no_host_off_while_fencing_may_still_be_disarmed() {
    let cluster = cluster_with_workloads(2, &short_wait_config(), &[0]);
    let last_record = AdminChange {
        version: 1,
        drained: Vec::new(),
        disarmed_remaining_ms: 300_000,
        ordered_by: "operator root".to_owned(),
        maintenance: Vec::new(),
        unmanaged: Vec::new(),
    };
    let admin_state = AdminState::from_record(&last_record.into(), &cluster, Time(START_MS)).unwrap();
    let saved = PersistedState { admin_state, ..PersistedState::new(0) };
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);

    run_with_consent(&mut bench, 295_000, &[]);
    assert!(bench.hosts_ordered_off().is_empty());
    assert_eq!(bench.last_heartbeat().admin_orders.disarmed_for, Duration(0), "the disarm may be over");
    run_with_consent(&mut bench, 60_000, &[]);
    assert!(bench.hosts_ordered_off().contains(&HOST_B));
}

/// The witness's consent must remain valid while the decider waits for b to confirm its lock.
#[test]
fn two_of_five_hosts_form_the_cluster_when_the_others_are_confirmed_off() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(5, WITNESS, &[]);
    run_cold_start(&mut bench, 4_000, &[b], Some(DeviceReading::On));
    for host in 2..5 {
        bench.confirm_off(host).unwrap();
    }
    run_with_consent(&mut bench, 2_000, &[b]);
    assert!(bench.engine.admitted());
}

/// An operator confirms that c is off. If a heartbeat from c arrives afterwards, c is evidently running, and
/// the confirmation no longer counts.
#[test]
fn a_heartbeat_cancels_the_confirmation_that_its_sender_is_off() {
    let [b, c] = peers();
    for (returns, admitted) in [(false, true), (true, false)] {
        let mut bench = Bench::new(3, "", &[]);
        run_cold_start(&mut bench, 4_000, &[], Some(DeviceReading::On));
        assert!(bench.confirm_off(HOST_C).is_ok());
        if returns {
            let heartbeat = joining_heartbeat(&bench, c, None);
            bench.receive(heartbeat);
        }
        run_cold_start(&mut bench, 5_000, &[b], Some(DeviceReading::On));
        assert_eq!(bench.engine.admitted(), admitted, "c was heard again: {returns}");
    }
}

/// Only the decider can act on an operator's confirmation that a host is off, so the other hosts refuse it.
/// The decider raises an alarm that asks for the confirmation, and clears the alarm when the missing host
/// sends a heartbeat.
#[test]
fn only_the_decider_accepts_a_confirmation_that_a_host_is_off() {
    let a = incarnation(HOST_A, 1);
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let mut bench =
        Bench::start_on_host(HOST_B, cluster_with_workloads(3, "", &[]), StateFileContent::Absent, START_MS);
    bench.advance(300);
    let lock_on_a = Some(ColdStartId { decider: a, epoch: 1 });
    for _ in 0..20 {
        bench.advance(100);
        let heartbeat = joining_heartbeat(&bench, a, lock_on_a);
        bench.receive(heartbeat);
    }
    assert_eq!(bench.engine.cold_start_lock(), lock_on_a);
    let refused = bench.confirm_off(HOST_C).unwrap_err();
    assert!(refused.to_string().contains("run the command on a"), "{refused}");

    let mut bench = Bench::new(3, "", &[]);
    run_cold_start(&mut bench, 4_000, &[b], Some(DeviceReading::On));
    assert!(bench.has_alarm("the start of the cluster waits for c"));
    let heartbeat = joining_heartbeat(&bench, c, None);
    bench.receive(heartbeat);
    assert!(!bench.has_alarm("the start of the cluster waits for c"));
}

/// A host began a cold start while its configuration had a mistyped host id, so its lock names that id as the
/// decider. Once the id is corrected, the host must recognise the lock as its own, and join.
#[test]
fn a_host_can_join_after_its_mistyped_id_is_corrected() {
    let [b, c] = peers();
    let first = Bench::new(3, "", &[]);
    for is_own_lock in [true, false] {
        let mut saved = first.saved.clone();
        let mut decider = first.me();
        decider.host = HostId::new(7).unwrap();
        if !is_own_lock {
            decider.id.0 = [9; 8];
        }
        saved.cold_start_lock = Some(ColdStartId { decider, epoch: 5 });
        let mut bench = Bench::start(
            cluster_with_workloads(3, "", &[]),
            StateFileContent::Found(Box::new(saved)),
            START_MS,
        );
        bench.advance(400);
        for from in [b, c] {
            let heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
            bench.receive(heartbeat);
        }
        assert_eq!(bench.engine.admitted(), is_own_lock);
    }
}

/// A host without a quorum may be the one that is cut off. If an operator confirms on such a host that its
/// peer is off, the confirmation counts only if the witness agrees or does not answer.
#[test]
fn ce27_confirming_a_host_off_without_a_quorum_waits_for_the_witness() {
    let b = incarnation(HOST_B, 1);
    let witness_answer = |bench: &Bench, request: &WitnessRequest, verdict| {
        let witness_start_id = [1; 8];
        let requester = bench.me();
        WitnessAnswer { witness_start_id, seq: request.seq, requester, request_seq: request.seq, verdict }
    };

    // Host a is either in a cold start, or a member that has lost its quorum. Each case has the witness's
    // verdict, and the longest time until the confirmation takes effect (`None` for never).
    for members in [vec![], vec![b]] {
        for (verdict, max_secs) in [
            (Some(WitnessVerdict::ElectorateMayBeAlive), None),
            (Some(WitnessVerdict::ConflictingView), None),
            (Some(WitnessVerdict::CapacityExceeded), Some(23)),
            (Some(WitnessVerdict::Granted), Some(3)),
            (None, Some(23)),
        ] {
            let mut bench = Bench::new(2, WITNESS, &members);
            bench.run_with_peers(if members.is_empty() { 0 } else { 2_500 }, &members);
            let mut handled = 0;
            let mut run = |bench: &mut Bench, verdict: Option<WitnessVerdict>, ms: u64| {
                for _ in 0..ms / 100 {
                    bench.advance(100);
                    for request in bench.witness_requests.split_off(handled.min(bench.witness_requests.len()))
                    {
                        let Some(verdict) = verdict else { continue };
                        let answer = witness_answer(bench, &request, verdict);
                        bench.engine.handle_witness_answer(&answer, Time(bench.now));
                        bench.process_actions();
                    }
                    handled = bench.witness_requests.len();
                }
            };
            // The witness refuses its vote at first, so that host a has no quorum when the operator confirms
            // that b is off.
            run(&mut bench, Some(WitnessVerdict::ConflictingView), 5_000);
            assert!(!bench.engine.is_quorate(Time(bench.now)));
            bench.confirm_off(HOST_B).unwrap();
            let confirmed_at = Time(bench.now);
            let alarm = "b does not count as off yet";
            while !bench.engine.is_quorate(Time(bench.now)) && bench.now < confirmed_at.0 + 60_000 {
                assert!(!bench.is_dead(b) || max_secs.is_some());
                run(&mut bench, verdict, 500);
            }
            let elapsed_secs = (bench.now - confirmed_at.0) / 1000;
            let case = format!("{verdict:?}, member: {}, took {elapsed_secs} s", !members.is_empty());
            assert_eq!(max_secs.is_some(), bench.engine.is_quorate(Time(bench.now)), "{case}");
            assert!(
                max_secs
                    .is_none_or(|max_secs| elapsed_secs <= max_secs && (max_secs < 20 || elapsed_secs >= 20)),
                "{case}"
            );
            if max_secs.is_some() {
                // A member that got its quorum from the witness still waits until b has killed its workloads.
                run(&mut bench, verdict, 10_000);
                assert!(!bench.engine.voters().contains(&b), "{case}");
            }
            assert_eq!(bench.has_alarm(alarm), max_secs.is_none(), "{case}");
        }
    }
}

/// A host needs the witness's consent only to power off a silent host during the cold start. Once the cluster
/// has formed, the host must stop asking.
#[test]
fn requests_for_consent_end_with_the_cold_start() {
    let mut bench = Bench::new(2, &short_wait_config(), &[]);
    run_cold_start(&mut bench, 65_000, &[], Some(DeviceReading::On));
    assert!(!consent_requests(&bench).is_empty());
    assert!(bench.confirm_off(HOST_B).is_ok());
    bench.advance(22_000);
    assert!(bench.engine.admitted());
    bench.witness_requests.clear();
    bench.advance(10_000);
    assert_eq!(consent_requests(&bench), []);
}

/// The witness's consent applies to the set of hosts that took part when it was requested. If one of these
/// hosts drops out, the decider has to ask again.
#[test]
fn consent_lapses_when_a_participant_drops_out() {
    let [b, c] = peers();

    // Without c, 2 of 4 hosts are still enough to ask again. Without b, 1 of 3 is too few.
    for (hosts, present, departing_host) in [(4, vec![b, c], c), (3, vec![b], b)] {
        for (leaves, expected_offs) in [(false, 1), (true, 0)] {
            let mut bench = Bench::new(hosts, &short_wait_config(), &[]);
            bench.disk_hangs = true;
            while bench.pending_records.is_empty() && bench.now < START_MS + 100_000 {
                run_with_consent(&mut bench, 100, &present);
            }
            assert_eq!(bench.pending_records.len(), 1, "a power-off order waits until its intent is on disk");
            bench.advance(250);
            if leaves {
                let mut heartbeat = joining_heartbeat(&bench, departing_host, None);
                heartbeat.seq += 1;
                bench.receive(heartbeat);
            }
            bench.release_disk();
            assert_eq!(
                bench.hosts_ordered_off().len(),
                expected_offs,
                "{present:?} of {hosts} hosts, a participant drops out: {leaves}"
            );
        }
    }
}

/// The decider asks for consent only after the BMC of a silent host has reported `on`, or has failed to
/// answer.
#[test]
fn the_power_of_a_silent_host_is_read_before_consent_is_requested() {
    let [b, c] = peers();
    let mut bench = Bench::new(4, &short_wait_config(), &[]);

    // Host c sends heartbeats, but takes no lock. Only d is silent.
    for _ in 0..650 {
        bench.advance(100);
        let heartbeat = joining_heartbeat_from_b(&bench, bench.engine.cold_start_lock());
        assert_eq!(heartbeat.from, b);
        bench.receive(heartbeat);
        let heartbeat = joining_heartbeat(&bench, c, None);
        bench.receive(heartbeat);
    }
    assert!(bench.power_read_count(HOST_D) > 0, "d has been silent for longer than cold_off_wait");
    assert_eq!(consent_requests(&bench), [], "no consent is requested before a power reading has arrived");
    answer_all_orders(&mut bench, DeviceReading::On);
    bench.advance(300);
    assert!(!consent_requests(&bench).is_empty());
}

/// A reading counts only if it was requested after the set of participants last changed. An earlier request
/// does not count, even within the same millisecond.
#[test]
fn a_reading_requested_before_the_participants_changed_does_not_count() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(3, "", &[]);
    bench.advance(3_000);
    let mut heartbeat = joining_heartbeat(&bench, b, bench.engine.cold_start_lock());
    bench.receive(heartbeat.clone());
    let before = *bench.device_orders.last().expect("the power state of c is read");

    // Host b drops out and returns at once, which changes the set of participants twice.
    heartbeat.recently_heard = IncarnationSet::new();
    heartbeat.seq += 1;
    bench.receive(heartbeat.clone());
    heartbeat.recently_heard = [bench.me()].into_iter().collect();
    heartbeat.seq += 1;
    bench.receive(heartbeat);
    let after = *bench.device_orders.last().unwrap();
    assert!(after.id != before.id && after.command == DeviceCommand::Read);
    assert_only_the_later_reading_counts(&mut bench, &before, &after);
}

/// Answers the power queries `before` and `after` with `off`, and asserts that only one answer counts. A
/// silent host is powered off after two such answers, so no power-off may follow yet.
fn assert_only_the_later_reading_counts(bench: &mut Bench, before: &DeviceOrder, after: &DeviceOrder) {
    let b = incarnation(HOST_B, 1);
    bench.device_orders.clear();
    bench.answer_order(before, DeviceResponse::Reading(DeviceReading::Off));
    bench.answer_order(after, DeviceResponse::Reading(DeviceReading::Off));
    run_cold_start(bench, 300, &[b], None);
    assert!(bench.hosts_ordered_off().is_empty());
    run_cold_start(bench, 3_000, &[b], Some(DeviceReading::Off));
    assert!(bench.engine.admitted() && bench.hosts_ordered_off() == [HOST_C]);
}

/// After a configuration reload, a device index may refer to a different device. The engine therefore ignores
/// the answers to earlier queries, and sends new queries without waiting for them.
#[test]
fn a_reload_discards_unanswered_power_queries() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(3, "", &[]);
    run_cold_start(&mut bench, 3_000, &[b], None);
    let before = *bench.device_orders.last().expect("the power state of c is read");
    let same_config = bench.cluster.clone();
    bench.engine.handle_reload(same_config, Time(bench.now)).unwrap();
    bench.process_actions();
    run_cold_start(&mut bench, 1_500, &[b], None);
    let after = *bench.device_orders.last().unwrap();
    assert!(after.id != before.id, "the power state is read again after the reload");
    assert_only_the_later_reading_counts(&mut bench, &before, &after);
}

#[test]
fn a_reload_discards_an_unanswered_power_off() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(3, &short_wait_config(), &[]);
    let run_until_power_off = |bench: &mut Bench, count: usize| {
        for _ in 0..700 {
            run_cold_start(bench, 100, &[b], None);
            if bench.hosts_ordered_off().len() == count {
                return;
            }
            let orders = std::mem::take(&mut bench.device_orders);
            for read_order in orders.iter().filter(|order| order.command == DeviceCommand::Read) {
                bench.answer_order(read_order, DeviceResponse::Reading(DeviceReading::On));
            }
            if let Some(request) = consent_requests(bench).pop() {
                bench.grant_witness_request(&request);
            }
        }
        panic!("power-off order number {count} was never sent");
    };
    run_cold_start(&mut bench, 61_000, &[b], Some(DeviceReading::On));
    run_until_power_off(&mut bench, 1);

    // That power-off order is never answered.
    let same_config = bench.cluster.clone();
    bench.engine.handle_reload(same_config, Time(bench.now)).unwrap();
    bench.process_actions();
    run_until_power_off(&mut bench, 2);
}

fn joining_host(workloads: &[u8]) -> Bench {
    Bench::start_unpolled(cluster_with_workloads(3, "", workloads), StateFileContent::Absent, START_MS)
}

fn reload(bench: &mut Bench, workloads: &[u8]) {
    let new = cluster_with_workloads(3, "", workloads);
    bench.engine.handle_reload(new.clone(), Time(bench.now)).unwrap();
    bench.cluster = new;
    bench.process_actions();
}

/// A joining host must kill its running workloads before it sends its first heartbeat (SAFE-9), so it first
/// needs to know the state of each workload. After a reload, the host must also wait for the state of added
/// workloads. A removed workload is never reported, so the host must stop waiting for it.
#[test]
fn a_reload_updates_the_workloads_that_a_joining_host_waits_for() {
    let mut bench = joining_host(&[0]);
    reload(&mut bench, &[1]);
    bench.advance(1_000);
    assert!(bench.sent_heartbeats.is_empty(), "the host stays silent while workload 1 may be running");
    bench.engine.handle_workload_report(
        WorkloadId(1),
        WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        Time(bench.now),
    );
    bench.process_actions();
    bench.advance(1_000);
    assert!(!bench.sent_heartbeats.is_empty(), "the host does not wait for the removed workload 0");

    // A workload is added after all others have been polled.
    let mut bench = joining_host(&[0]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    reload(&mut bench, &[0, 1]);
    bench.advance(1_000);
    assert!(bench.sent_heartbeats.is_empty());
    bench.engine.handle_workload_report(
        WorkloadId(1),
        WorkloadReport::StateObserved(WorkloadRunState::Running),
        Time(bench.now),
    );
    bench.process_actions();
    assert_eq!(bench.workload_actions, [(WorkloadId(1), WorkloadAction::Kill)]);
}

/// While a reading is pending, the engine must not wake up every millisecond.
#[test]
fn a_pending_reading_causes_no_busy_loop() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(3, "", &[]);
    run_cold_start(&mut bench, 5_000, &[b], None);
    let before = bench.ticks;
    run_cold_start(&mut bench, 5_000, &[b], None);
    assert!(bench.ticks - before <= 150, "{} ticks in 5 s", bench.ticks - before);
}

/// A cloned machine and its original both send heartbeats. The alarm must not be raised and cleared again
/// with every heartbeat.
#[test]
fn a_cloned_host_raises_one_alarm_until_it_is_gone() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    for _ in 0..20 {
        bench.run_with_peers(200, &[b, c]);
        let mut clone = bench.heartbeat_from(incarnation(HOST_B, 2), bench.peer_seq(), &[]);
        clone.machine_id = [9; 16];
        bench.receive(clone);
    }
    let about_clone = |message: &str| message.contains("another machine");
    let is_raised = |event: &Event| matches!(event, Event::Alarm(alarm) if about_clone(&alarm.message));
    let is_cleared =
        |event: &Event| matches!(event, Event::AlarmCleared(alarm) if about_clone(&alarm.message));
    assert_eq!(bench.count_events(is_raised), 1);
    assert_eq!(bench.count_events(is_cleared), 0);
    bench.run_with_peers(31_000, &[b, c]);
    assert!(!bench.has_alarm("another machine"));
}

/// The power-off is never answered, and an operator confirms that the host is off. The operator may be
/// working on the machine, so it must not be powered on.
#[test]
fn a_host_that_is_confirmed_off_during_a_cold_start_stays_off() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(3, &short_wait_config(), &[]);
    while bench.hosts_ordered_off().is_empty() && bench.now < START_MS + 100_000 {
        run_with_consent(&mut bench, 100, &[b]);
    }
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    assert!(bench.confirm_off(HOST_C).is_ok());
    run_cold_start(&mut bench, 3_000, &[b], None);
    assert!(bench.engine.admitted());
    bench.run_with_peers(60_000, &[b]);
    assert!(bench.device_orders.iter().all(|order| order.command != DeviceCommand::On));
}

/// An operator can *disarm* fencing, which suspends it for some time. The consent of the witness does not
/// override that.
#[test]
fn a_cold_start_powers_no_host_off_while_fencing_is_disarmed() {
    let b = incarnation(HOST_B, 1);
    for disarmed in [false, true] {
        let mut bench = Bench::new(3, &short_wait_config(), &[]);
        run_cold_start(&mut bench, 1_000, &[b], Some(DeviceReading::On));
        let mut heartbeat = joining_heartbeat(&bench, b, bench.engine.cold_start_lock());
        let duration = Duration::secs(if disarmed { 120 } else { 0 });
        heartbeat.seq += 1;
        heartbeat.max_wire_version = 3;
        heartbeat.admin_orders = AdminOrders { version: 1, disarmed_for: duration, ..Default::default() };
        bench.receive(heartbeat);
        run_with_consent(&mut bench, 100_000, &[b]);
        assert_eq!(bench.hosts_ordered_off().is_empty(), disarmed);
        run_with_consent(&mut bench, 30_000, &[b]);
        assert!(!bench.hosts_ordered_off().is_empty(), "fencing is armed again automatically");
    }
}

/// People may be working on the host, so neither a reading nor the consent of the witness allows a power-off.
#[test]
fn a_cold_start_does_not_power_off_a_host_in_maintenance() {
    let b = incarnation(HOST_B, 1);
    for maintenance in [false, true] {
        let mut bench = Bench::new(3, &short_wait_config(), &[]);
        run_cold_start(&mut bench, 1_000, &[b], Some(DeviceReading::On));
        let mut heartbeat = joining_heartbeat(&bench, b, bench.engine.cold_start_lock());
        let remaining = Duration::secs(3600);
        let maintenance_of_c = HostMaintenance { host: incarnation(HOST_C, 1).host, remaining };
        heartbeat.seq += 1;
        heartbeat.max_wire_version = 4;
        heartbeat.admin_orders.version = 1;
        if maintenance {
            heartbeat.admin_orders.maintenance = [maintenance_of_c].into_iter().collect();
        }
        bench.receive(heartbeat);
        run_with_consent(&mut bench, 120_000, &[b]);
        assert_eq!(bench.hosts_ordered_off().is_empty(), maintenance);
        // An operator who has checked the host may still confirm that it is off.
        if maintenance {
            bench.confirm_off(HOST_C).unwrap();
            run_cold_start(&mut bench, 500, &[b], None);
            let request = consent_requests(&bench).pop().unwrap();
            bench.grant_witness_request(&request);
            run_cold_start(&mut bench, 500, &[b], None);
            assert!(bench.engine.admitted());
        }
    }
}
