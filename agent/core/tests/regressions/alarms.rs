//! Tests when alarms begin and end, and what they say.
//!
//! An alarm must begin when an operator has to act, name the cause and the remedy, and end when no action is
//! needed any more. The engine under test runs on host a, and the test plays the other hosts. An
//! *incarnation* is one membership of a host, which lasts until the host reboots or leaves.

use palisade_core::action::{OrderRequest, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{self, AlarmCode, Event};
use palisade_core::status::{StateAges, Status};
use palisade_ladder::{
    DeviceError, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Duration, Incarnation, Time, WorkloadId};

use crate::budget::run_with_joining_host;
use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, WITNESS, admitted_state, answer_all_orders, config_text, incarnation,
    joining_heartbeat, parse_cluster, peers, successful_fence_responses,
};

const WORKLOAD: WorkloadId = WorkloadId(0);

impl Bench {
    fn status(&self) -> Status {
        self.engine.status(Time(self.now))
    }

    /// Returns how often this alarm was raised, and how often it was cleared.
    fn raise_and_clear_counts(&self, code: AlarmCode) -> (usize, usize) {
        let is_raised = |event: &Event| {
            matches!(event, Event::Alarm(record::Alarm { code: Some(actual), .. })
                if *actual == code)
        };
        let is_cleared = |event: &Event| {
            matches!(event, Event::AlarmCleared(record::AlarmCleared { code: Some(actual), .. })
                if *actual == code)
        };
        (self.count_events(is_raised), self.count_events(is_cleared))
    }

    /// Advances the clock while `senders` send heartbeats, in which host b reports that it runs workload 0.
    /// All fence devices report `power`, or do not answer if that is `None`.
    fn run_with_workload_on_b(&mut self, ms: u64, senders: &[Incarnation], power: Option<DeviceReading>) {
        self.run_with_watchdogs(ms, senders, power, Duration::ms(0));
    }

    /// Works like `run_with_workload_on_b`, but the senders also announce that their watchdogs would reset
    /// them within `bound`.
    fn run_with_watchdogs(
        &mut self,
        ms: u64,
        senders: &[Incarnation],
        power: Option<DeviceReading>,
        bound: Duration,
    ) {
        for _ in 0..ms / 50 {
            self.advance(50);
            if let Some(power) = power {
                answer_all_orders(self, power);
            }
            for member in senders {
                let mut heartbeat = self.heartbeat_from(*member, self.peer_seq(), senders);
                heartbeat.max_wire_version = HEARTBEAT_VERSION;
                heartbeat.grants = [self.peer_vote()].into_iter().collect();
                heartbeat.watchdog_bound = bound;
                if *member == incarnation(HOST_B, 1) {
                    heartbeat.busy_workloads.insert(WORKLOAD);
                }
                self.receive(heartbeat);
            }
        }
    }
}

/// A workload stays down until its last host is proven dead. If no fence is sent or none succeeds, an
/// operator has to act. A single alarm then names the workload, the host and the remedy.
#[test]
fn a_workload_that_waits_for_a_fence_has_one_alarm_with_the_reason() {
    let [b, c] = peers();
    for (case, reason) in [
        (
            "budget",
            "Automatic fencing is paused, because too many hosts were fenced recently. To power b off, run `palisade fence b`",
        ),
        (
            "budget, and no device answers",
            "Automatic fencing is paused, and no fence device reports whether the host is on. Make sure that b has no power, then run `palisade confirm b",
        ),
        (
            "device",
            "No fence device could confirm that the host is off. Make sure that b has no power, then run `palisade confirm b",
        ),
        (
            "watchdog",
            "No fence device could confirm that the host is off. Wait: the hardware watchdog of b resets it within 60 s after the last contact. Then b counts as off",
        ),
        (
            "shadow",
            "Fencing is in shadow mode, so unreachable hosts are not fenced. Make sure that b has no power, then run `palisade confirm b",
        ),
        ("disarmed", "An operator has disarmed fencing. To let the failover continue, run `palisade arm`"),
        ("journal", "No host is fenced while the audit log cannot be written (no space)"),
    ] {
        let extra_config = if case == "shadow" { "[fencing]\nmode = \"shadow\"\n" } else { "" };
        let cluster = parse_cluster(
            &config_text(3, extra_config, &[0]).replace("[\"a\", \"b\"]", "[\"a\", \"b\", \"c\"]"),
        );
        let mut saved = admitted_state();
        let me =
            Bench::start(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
        saved.electorate = vec![me, b, c];
        if case.starts_with("budget") {
            saved.fence_times = vec![(incarnation(HOST_C, 9), Time(START_MS))];
        }
        let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
        bench.run_with_workload_on_b(2_500, &[b, c], None);
        if case == "journal" {
            bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
        }
        if case == "disarmed" {
            let reason = "a new switch".to_owned();
            let ordered_by = "root".to_owned();
            let request = OrderRequest::SetDisarm { disarm_for: Duration::secs(3600), reason, ordered_by };
            bench.engine.handle_request(request, Time(bench.now)).unwrap();
        }
        let bound = Duration::secs(if case == "watchdog" { 60 } else { 0 });
        bench.run_with_watchdogs(1_000, &[b, c], None, bound);
        assert!(!bench.has_alarm("w0"), "{case}: no alarm is due while b runs the workload");

        let power = if case == "budget" { Some(DeviceReading::On) } else { None };
        bench.run_with_workload_on_b(30_000, &[c], power);
        let alarm = format!(
            "workload w0 runs nowhere: no other host can start it until b is confirmed off. {reason}"
        );
        let status = bench.status();
        assert!(bench.has_alarm(&alarm), "{case}: {:?}", status.alarms);
        let workload_alarms =
            status.alarm_codes.iter().filter(|alarm| alarm.subject.workload.as_deref() == Some("w0"));
        assert_eq!(
            workload_alarms.map(|alarm| alarm.code).collect::<Vec<_>>(),
            [AlarmCode::RunsNowhere],
            "{case}"
        );
        assert!(status.workloads[0].is_down(), "{case}");
        let advises_confirm = reason.contains("palisade confirm");
        assert_eq!(bench.has_alarm("palisade confirm"), advises_confirm, "{case}: {:?}", status.alarms);
        let lost_host = &status.hosts[1];
        let workload = &status.workloads[0];
        assert_eq!(
            (&workload.awaits_fencing_of, &workload.takeover_candidates),
            (&vec!["b".into()], &Some(vec!["c".into()])),
            "{case}"
        );
        assert_eq!(
            lost_host.unconfirmed_reason.as_deref().map(|text| text.starts_with(reason)),
            Some(true),
            "{case}"
        );
        assert_eq!(lost_host.watchdog_proof_in_ms.is_some(), case == "watchdog");
        assert_eq!(lost_host.watchdog_bound_ms, if case == "watchdog" { Some(60_000) } else { None });
        let budget_is_spent = case.starts_with("budget");
        assert_eq!(lost_host.next_fence_in_ms > Some(500_000), budget_is_spent, "{case}: {lost_host:?}");
        assert_eq!(bench.raise_and_clear_counts(AlarmCode::RunsNowhere), (1, 0), "{case}");

        bench.engine.handle_journal_state(None, Time(bench.now));
        bench.process_actions();
        bench.confirm_off(HOST_B).unwrap();
        bench.run_with_workload_on_b(500, &[c], None);
        assert!(bench.has_alarm("workload w0 runs nowhere yet"), "{case}");
        if case == "journal" {
            let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[c]);
            heartbeat.busy_workloads.insert(WORKLOAD);
            bench.receive(heartbeat);
        } else {
            bench.report(WorkloadReport::Started);
        }
        assert_eq!(bench.raise_and_clear_counts(AlarmCode::RunsNowhere), (1, 1), "{case}");
    }
}

/// A host that is powered on after its fence is expected to boot. Without an alarm, a failed boot would go
/// unnoticed.
#[test]
fn a_fenced_host_that_does_not_return_raises_an_alarm() {
    const MINUTE: u64 = 60_000;
    let [b, c] = peers();
    for (after_off, is_powered_on) in [("on", true), ("off", false)] {
        let mut bench = Bench::new(3, &format!("[fencing]\nafter_off = \"{after_off}\"\n"), &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        let mut responses = successful_fence_responses(DeviceReading::On).to_vec();
        if is_powered_on {
            responses.extend([DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)]);
        }
        for response in responses {
            let order = *bench.device_orders.last().unwrap();
            bench.answer_order(&order, response);
        }
        assert!(bench.is_dead(c) && bench.hosts_ordered_on().len() == usize::from(is_powered_on));
        let state = bench.engine.status(Time(bench.now)).host_named("c").unwrap().describe_state().to_owned();
        assert_eq!(state, if is_powered_on { "rebooting" } else { "dead" });
        bench.now += 14 * MINUTE;
        bench.run_with_peers(2_500, &[b]);
        assert!(!bench.has_alarm("c was fenced"), "a normal boot may take this long");
        bench.now += MINUTE;
        bench.run_with_peers(2_500, &[b]);
        assert_eq!(
            bench.has_alarm(
                "c was fenced and has not returned within 15 min. Check its power and its console"
            ),
            is_powered_on
        );
        run_with_joining_host(&mut bench, b, incarnation(HOST_C, 2), 12_000);
        assert!(bench.engine.voters().contains(&incarnation(HOST_C, 2)) && !bench.has_alarm("c was fenced"));
        let alarm_count = usize::from(is_powered_on);
        assert_eq!(bench.raise_and_clear_counts(AlarmCode::HostNotBack), (alarm_count, alarm_count));
    }
}

#[test]
fn alarms_about_a_lost_host_end_when_it_is_back() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    let read_order = *bench.device_orders.last().unwrap();
    let identity = |name: &str| DeviceIdentity(name.to_owned());
    let wrong_identity = DeviceError::WrongIdentity { expected: identity("0a"), found: identity("0b") };
    bench.engine.handle_device_answer(read_order.id, Err(wrong_identity), Time(bench.now));
    bench.run_with_peers(30_000, &[b]);
    assert!(
        bench.has_alarm("fence device bmc-c is not used (the device belongs to another host"),
        "{:?}",
        bench.status().alarms
    );
    assert!(bench.has_alarm("c cannot be fenced"), "{:?}", bench.status().alarms);
    let verified_path =
        |reading| Ok(VerifiedFencePath { identity: identity("0a"), may_fence: true, reading });
    let bmc_c = DeviceId(2);
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_fence_path_test(bmc_c, verified_path(DeviceReading::On), Time(bench.now));
    bench.report(WorkloadReport::Started);
    assert_eq!(bench.status().alarms, [""; 0]);

    bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
    bench.run_with_peers(3_000, &[b]);
    assert!(bench.has_alarm("automatic fencing has stopped"));
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_journal_state(None, Time(bench.now));
    bench.run_with_peers(100, &[b, c]);
    assert_eq!(bench.status().alarms, [""; 0]);

    // Devices are tested only every few minutes, so an alarm from such a test must be cleared as soon as the
    // device's host leaves the cluster.
    bench.engine.handle_fence_path_test(bmc_c, verified_path(DeviceReading::Off), Time(bench.now));
    assert!(bench.has_alarm("fence device bmc-c reports c as off, but c is running"));

    // The alarm about a different configuration also ends when that member leaves.
    let receive_other_config = |bench: &mut Bench, presence| {
        bench.advance(1);
        let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[b, c]);
        heartbeat.config_digest = [9; 8];
        heartbeat.presence = presence;
        bench.receive(heartbeat);
    };
    let config_alarm = "c and this host have different configurations: run `palisade push`";
    receive_other_config(&mut bench, MemberPresence::Admitted);
    assert!(!bench.has_alarm(config_alarm), "`palisade push` reloads one host after the other");
    for _ in 0..110 {
        bench.run_with_peers(100, &[b]);
        receive_other_config(&mut bench, MemberPresence::Admitted);
    }
    assert!(bench.has_alarm(config_alarm));
    receive_other_config(&mut bench, MemberPresence::Left);
    bench.run_with_peers(3_000, &[b]);
    assert_eq!(bench.status().alarms, [""; 0]);
}

/// All other hosts send heartbeats, so the alarm must not say that the host waits for them to start.
#[test]
fn a_host_that_receives_all_heartbeats_reports_why_it_cannot_join() {
    let [b, c] = peers();
    for (has_same_config, is_heard, reason) in [
        (false, true, "its configuration differs from that of b, c: run `palisade push`"),
        (true, false, "its heartbeats do not reach b, c: check the firewalls"),
        (true, true, "the other hosts have not admitted it: run `palisade status` on them"),
    ] {
        let mut bench = Bench::new(3, "", &[]);
        for _ in 0..620 {
            bench.advance(100);
            for member in [b, c] {
                let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &[b, c]);
                heartbeat.electorate = [b, c].into_iter().collect();
                if !has_same_config {
                    heartbeat.config_digest = [9; 8];
                }
                if !is_heard {
                    heartbeat.recently_heard = [b, c].into_iter().collect();
                }
                bench.receive(heartbeat);
            }
        }
        let alarm = format!("a has not joined the cluster, because {reason}");
        assert!(bench.has_alarm(&alarm), "{:?}", bench.status().alarms);
    }
}

/// The cluster is being formed (a cold start). Host b sends heartbeats, but has not yet agreed to take part.
/// The alarm must mention only c, which is silent.
#[test]
fn the_cold_start_alarm_lists_only_silent_hosts() {
    let mut bench = Bench::new(3, "", &[]);
    for _ in 0..620 {
        bench.advance(100);
        bench.receive(joining_heartbeat(&bench, incarnation(HOST_B, 1), None));
    }
    let status = bench.status();
    assert!(bench.has_alarm("It is waiting for c"), "{:?}", status.alarms);
    assert_eq!(status.hosts.iter().map(|host| host.is_heard()).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn a_host_without_a_quorum_lists_the_silent_hosts_that_may_be_running_a_workload() {
    let members = peers();
    let mut bench = Bench::new(3, "", &members);
    bench.run_with_peers(2_500, &members);
    assert!(bench.status().workloads[0].possibly_running_on.is_empty());
    bench.run_with_peers(5_000, &[]);
    let status = bench.status();
    assert!(!status.quorate);
    assert_eq!(status.workloads[0].possibly_running_on, ["b"], "c is not configured to run the workload");
    assert!(status.workloads[0].awaits_fencing_of.is_empty());
}

/// A process that survives a kill because it is stuck in the kernel may still exit later.
#[test]
fn the_alarm_about_an_unkillable_workload_ends_when_the_workload_stops() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let reason = "test".to_owned();
    let ordered_by = "root".to_owned();
    let stop = OrderRequest::SetDesiredState { workload: WORKLOAD, should_run: false, reason, ordered_by };
    bench.engine.handle_request(stop, Time(bench.now)).unwrap();
    bench.process_actions();
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    assert!(bench.has_alarm("workload w0 may still be running on a, because it cannot be killed"));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(!bench.has_alarm("cannot be killed"));
}

#[test]
fn the_alarm_about_the_witness_ends_when_the_witness_is_removed_from_the_configuration() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    bench.run_with_peers(35_000, &[b, c]);
    assert!(bench.has_alarm("the witness does not answer"));
    bench.cluster = parse_cluster(&config_text(3, "", &[0]));
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.run_with_peers(2_500, &[b, c]);
    assert_eq!(bench.status().alarms, [""; 0]);
}

/// While a cluster is being formed, the witness (the tie-breaker on a third machine) is asked only if half of
/// the hosts are missing. The lack of an answer therefore does not mean that the witness is down.
#[test]
fn a_witness_that_was_never_asked_is_not_reported_as_silent() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[]);
    bench.advance(3_000);
    let witness = bench.status().witness;
    assert_eq!(
        (witness.answered_ago_ms, witness.unanswered_for_ms, bench.witness_requests.len()),
        (None, None, 0)
    );
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.run_with_peers(5_000, &[b]);
    let witness = bench.status().witness;
    assert!(witness.unanswered_for_ms.is_some() && !witness.is_silent(), "{witness:?}");
    bench.run_with_peers(30_000, &[b]);
    assert!(bench.status().witness.is_silent());
}

/// `palisade status` must show on any host whether the whole cluster is healthy, so each host announces that
/// it has alarms.
#[test]
fn a_host_announces_that_it_has_alarms() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_workload_on_b(3_000, &[b, c], None);
    let announces_alarms = |bench: &mut Bench| {
        bench.run_with_workload_on_b(300, &[b, c], None);
        !bench.last_heartbeat().failed_probes.is_empty()
    };
    assert!(!announces_alarms(&mut bench), "{:?}", bench.status().alarms);
    bench.engine.handle_external_alarms(true, Time(bench.now));
    assert!(announces_alarms(&mut bench) && bench.status().hosts[0].needs_attention);
    bench.engine.handle_external_alarms(false, Time(bench.now));
    assert!(!announces_alarms(&mut bench));
    bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
    assert!(announces_alarms(&mut bench));

    // The status also shows the announcement of a peer.
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
    heartbeat.failed_probes = bench.last_heartbeat().failed_probes.clone();
    bench.receive(heartbeat);
    let attention: Vec<bool> = bench.status().hosts.iter().map(|host| host.needs_attention).collect();
    assert_eq!(attention, [true, true, false]);
}

/// The status shows how long each alarm, drain and workload outage has lasted, even after a restart of the
/// agent. An agent without saved ages knows only the age of the outage, which it derives from the last
/// heartbeat of the lost host.
#[test]
fn the_status_shows_the_age_of_alarms_drains_and_outages() {
    let [b, c] = peers();
    let cluster = parse_cluster(&config_text(3, "", &[0]).replace("[\"a\", \"b\"]", "[\"b\", \"c\"]"));
    let mut saved = admitted_state();
    let me = Bench::start(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
    let mut ages = StateAges::default();
    let status_with_ages = |bench: &Bench, ages: &mut StateAges| {
        let mut status = bench.status();
        let changed = ages.update_status(&mut status, Time(bench.now));
        (status, changed)
    };
    bench.run_with_workload_on_b(3_000, &[b, c], None);
    status_with_ages(&bench, &mut ages);
    let reason = "a new disk".to_owned();
    let ordered_by = "root".to_owned();
    let drain = OrderRequest::SetDrain { host: c.host, drain: true, reason, ordered_by };
    bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    status_with_ages(&bench, &mut ages);
    bench.run_with_workload_on_b(5_000, &[b, c], None);
    bench.run_with_workload_on_b(4_000, &[c], None);
    let (status, changed) = status_with_ages(&bench, &mut ages);
    assert_eq!(
        (status.workloads[0].down_for_ms, changed),
        (Some(4_000), true),
        "the outage counts from the last heartbeat of b"
    );
    assert_eq!(status.hosts[2].drained_for_ms, Some(9_000));
    assert_eq!(status.alarm_codes[0].active_for_ms, Some(9_000), "{:?}", status.alarm_codes);

    let bytes = postcard::to_vec(&ages).unwrap();
    let mut restored_ages = postcard::from_bytes::<StateAges>(&bytes).unwrap().resumed(Time(bench.now));
    let mut status_without_alarms = Status { alarms: vec![], alarm_codes: vec![], ..status };
    restored_ages.update_status(&mut status_without_alarms, Time(bench.now));
    bench.run_with_workload_on_b(1_000, &[c], None);
    let (status, _) = status_with_ages(&bench, &mut restored_ages);
    assert_eq!(
        (status.hosts[2].drained_for_ms, status.alarm_codes[0].active_for_ms),
        (Some(10_000), Some(10_000))
    );

    let (status, _) = status_with_ages(&bench, &mut StateAges::default());
    assert_eq!(
        (status.hosts[2].drained_for_ms, status.alarm_codes[0].active_for_ms),
        (None, None),
        "a newly started agent does not know the ages"
    );
    assert_eq!(status.workloads[0].down_for_ms, Some(5_000));
}
