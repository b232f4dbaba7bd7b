//! Alarms say what is so: each begins when a person should look, with the reason and the way out, and ends when nobody needs to.

use palisade_core::action::{OrderRequest, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{self, AlarmCode, Event};
use palisade_core::status::{StateAges, Status};
use palisade_ladder::{
    DeviceError, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::VoteGrant;
use palisade_proto::{ColdStartId, Duration, Incarnation, Time, WorkloadId};

use crate::budget::join;
use crate::common::{BEGIN, Bench, WITNESS, answer_readings, life, parsed, text, unadmitted_host};

const W: WorkloadId = WorkloadId(0);

impl Bench {
    fn status(&self) -> Status {
        self.engine.status(Time(self.now))
    }

    /// How often this alarm began, and how often it ended.
    fn began_and_ended(&self, code: AlarmCode) -> (usize, usize) {
        let began = |event: &Event| matches!(event, Event::Alarm(record::Alarm { code: Some(told), .. }) if *told == code);
        let ended = |event: &Event| matches!(event, Event::AlarmCleared(record::AlarmCleared { code: Some(told), .. }) if *told == code);
        (self.recorded(began), self.recorded(ended))
    }

    /// Host b runs workload 0 for as long as it is among the speakers. `power`: what every device reads, if they answer.
    fn live_while_b_runs_it(&mut self, ms: u64, speakers: &[Incarnation], power: Option<DeviceReading>) {
        self.live_with_watchdogs(ms, speakers, power, Duration::ms(0));
    }

    /// Host b runs workload 0, and the watchdogs of the speakers reset them within `bound`.
    fn live_with_watchdogs(
        &mut self,
        ms: u64,
        speakers: &[Incarnation],
        power: Option<DeviceReading>,
        bound: Duration,
    ) {
        for _ in 0..ms / 50 {
            self.wait(50);
            if let Some(power) = power {
                answer_readings(self, power);
            }
            for member in speakers {
                let mut word = self.word(*member, self.now * 1000, speakers);
                word.max_wire_version = palisade_proto::wire::HEARTBEAT_VERSION;
                word.grants = [VoteGrant { grantee: self.me(), seq: self.last_seq() }].into_iter().collect();
                word.watchdog_bound = bound;
                if *member == life(1, 1) {
                    word.busy_workloads.insert(W);
                }
                self.hear(word);
            }
        }
    }
}

/// A workload stays down until its last host is proven dead. Where no fence is sent, or none succeeds, somebody has to act for it: one
/// alarm names the workload, the host and the way out.
#[test]
fn a_workload_that_waits_for_a_proof_is_one_alarm_with_its_reason() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (case, reason) in [
        (
            "budget",
            "The fence budget is spent, so the host is not powered off automatically: run `palisade fence b`",
        ),
        (
            "budget, and no device answers",
            "The fence budget is spent, and no fence device reports whether the host is on. Once you are sure that b is off, run `palisade confirm b",
        ),
        (
            "device",
            "No fence device could confirm that the host is off. Once you are sure that b is off, run `palisade confirm b",
        ),
        (
            "watchdog",
            "No fence device could confirm that the host is off. Wait: the hardware watchdog of b resets it within 60 s after the last contact. Then b counts as off",
        ),
        (
            "shadow",
            "Fencing is in shadow mode, so lost hosts are not fenced. Once you are sure that b is off, run `palisade confirm b",
        ),
        ("disarmed", "An operator has disarmed fencing: run `palisade arm`"),
        ("journal", "No host is fenced while the audit log cannot be written (no space)"),
    ] {
        let extra = if case == "shadow" { "[fencing]\nmode = \"shadow\"\n" } else { "" };
        let cluster = parsed(&text(3, extra, &[0]).replace("[\"a\", \"b\"]", "[\"a\", \"b\", \"c\"]"));
        let mut saved = PersistedState::new(0);
        (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
        let me = Bench::start(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
        saved.electorate = vec![me, b, c];
        if case.starts_with("budget") {
            saved.fence_times = vec![(life(2, 9), Time(BEGIN))];
        }
        let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
        bench.live_while_b_runs_it(2_500, &[b, c], None);
        if case == "journal" {
            bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
        }
        if case == "disarmed" {
            let (reason, by) = ("a new switch".to_owned(), "root".to_owned());
            let request =
                OrderRequest::SetDisarm { disarm_for: Duration::secs(3600), reason, ordered_by: by };
            bench.engine.handle_request(request, Time(bench.now)).unwrap();
        }
        let bound = Duration::secs(if case == "watchdog" { 60 } else { 0 });
        bench.live_with_watchdogs(1_000, &[b, c], None, bound);
        assert!(!bench.has_alarm("w0"), "{case}: b runs it");

        let power = (case == "budget").then_some(DeviceReading::On);
        bench.live_while_b_runs_it(30_000, &[c], power);
        let alarm = format!(
            "workload w0 runs nowhere: no other host can start it until b is confirmed off. {reason}"
        );
        let status = bench.status();
        assert!(bench.has_alarm(&alarm), "{case}: {:?}", status.alarms);
        let about = status.alarm_codes.iter().filter(|alarm| alarm.subject.workload.as_deref() == Some("w0"));
        assert_eq!(about.map(|alarm| alarm.code).collect::<Vec<_>>(), [AlarmCode::RunsNowhere], "{case}");
        assert!(status.workloads[0].is_down(), "{case}");
        let says_confirm = reason.contains("palisade confirm");
        assert_eq!(bench.has_alarm("palisade confirm"), says_confirm, "{case}: {:?}", status.alarms);
        let (lost, waits) = (&status.hosts[1], &status.workloads[0]);
        assert_eq!(
            (&waits.awaits_fencing_of, &waits.takeover_candidates),
            (&vec!["b".into()], &Some(vec!["c".into()])),
            "{case}"
        );
        assert_eq!(
            lost.unconfirmed_reason.as_deref().map(|why| why.starts_with(reason)),
            Some(true),
            "{case}"
        );
        assert_eq!(lost.watchdog_proof_in_ms.is_some(), case == "watchdog");
        assert_eq!(lost.watchdog_bound_ms, (case == "watchdog").then_some(60_000));
        let budget_is_spent = case.starts_with("budget");
        assert_eq!(lost.next_fence_in_ms > Some(500_000), budget_is_spent, "{case}: {lost:?}");
        assert_eq!(bench.began_and_ended(AlarmCode::RunsNowhere), (1, 0), "{case}");

        bench.engine.handle_journal_state(None, Time(bench.now));
        bench.drain();
        bench.confirm(1).unwrap();
        bench.live_while_b_runs_it(500, &[c], None);
        assert!(bench.has_alarm("workload w0 runs nowhere yet"), "{case}");
        if case == "journal" {
            let mut word = bench.word(c, bench.now * 1000 + 1, &[c]);
            word.busy_workloads.insert(W);
            bench.hear(word);
        } else {
            bench.report(WorkloadReport::Started);
        }
        assert_eq!(bench.began_and_ended(AlarmCode::RunsNowhere), (1, 1), "{case}");
    }
}

/// A host that was fenced and has its power back is expected to boot. One that does not is missed by nobody else.
#[test]
fn a_fenced_host_that_does_not_return_is_an_alarm() {
    const MINUTE: u64 = 60_000;
    let (b, c) = (life(1, 1), life(2, 1));
    for (after_off, expected) in [("on", true), ("off", false)] {
        let mut bench = Bench::new(3, &format!("[fencing]\nafter_off = \"{after_off}\"\n"), &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        let answers = crate::common::fenced(DeviceReading::On);
        let given_back = [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)];
        for response in answers.into_iter().chain(given_back.into_iter().filter(|_| expected)) {
            let order = *bench.orders.last().unwrap();
            bench.answer(&order, response);
        }
        assert!(bench.is_dead(c) && bench.ons().len() == usize::from(expected));
        let state = bench.engine.status(Time(bench.now)).host_named("c").unwrap().describe_state().to_owned();
        assert_eq!(state, if expected { "rebooting" } else { "dead" });
        bench.now += 14 * MINUTE;
        bench.live(2_500, &[b]);
        assert!(!bench.has_alarm("c was fenced"), "a normal boot may take so long");
        bench.now += MINUTE;
        bench.live(2_500, &[b]);
        assert_eq!(
            bench.has_alarm(
                "c was fenced and has not returned within 15 min. Check its power and its console"
            ),
            expected
        );
        join(&mut bench, b, life(2, 2), 12_000);
        assert!(bench.engine.voters().contains(&life(2, 2)) && !bench.has_alarm("c was fenced"));
        let begun = usize::from(expected);
        assert_eq!(bench.began_and_ended(AlarmCode::HostNotBack), (begun, begun));
    }
}

/// What a coordinator says of a lost host is over when the host is back.
#[test]
fn alarms_about_a_lost_host_end_when_it_is_back() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    let (look, identity) = (*bench.orders.last().unwrap(), |name: &str| DeviceIdentity(name.to_owned()));
    let foreign = DeviceError::WrongIdentity { expected: identity("0a"), found: identity("0b") };
    bench.engine.handle_device_answer(look.id, Err(foreign), Time(bench.now));
    bench.live(30_000, &[b]);
    assert!(
        bench.has_alarm("fence device bmc-c is not used (the device belongs to another host"),
        "{:?}",
        bench.status().alarms
    );
    assert!(bench.has_alarm("c cannot be fenced"), "{:?}", bench.status().alarms);
    let proven = |reads| Ok(VerifiedFencePath { identity: identity("0a"), may_fence: true, reading: reads });
    let bmc_c = DeviceId(2);
    bench.live(2_500, &[b, c]);
    bench.engine.handle_fence_path_test(bmc_c, proven(DeviceReading::On), Time(bench.now));
    bench.report(WorkloadReport::Started);
    assert_eq!(bench.status().alarms, [""; 0]);

    bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
    bench.live(3_000, &[b]);
    assert!(bench.has_alarm("automatic fencing has stopped"));
    bench.live(2_500, &[b, c]);
    bench.engine.handle_journal_state(None, Time(bench.now));
    bench.live(100, &[b, c]);
    assert_eq!(bench.status().alarms, [""; 0]);

    // A device is tried only now and then: what it said of a member is over with that member.
    bench.engine.handle_fence_path_test(bmc_c, proven(DeviceReading::Off), Time(bench.now));
    assert!(bench.has_alarm("fence device bmc-c reports c as off, but c is running"));

    // One that leaves takes its configuration along.
    let other = |bench: &mut Bench, presence| {
        bench.wait(1);
        let mut word = bench.word(c, bench.now * 1000 + 1, &[b, c]);
        (word.config_digest, word.presence) = ([9; 8], presence);
        bench.hear(word);
    };
    let differs = "c and this host have different configurations: run `palisade push`";
    other(&mut bench, palisade_proto::message::MemberPresence::Admitted);
    assert!(!bench.has_alarm(differs), "`palisade push` reloads one host after the other");
    for _ in 0..110 {
        bench.live(100, &[b]);
        other(&mut bench, palisade_proto::message::MemberPresence::Admitted);
    }
    assert!(bench.has_alarm(differs));
    other(&mut bench, palisade_proto::message::MemberPresence::Left);
    bench.live(3_000, &[b]);
    assert_eq!(bench.status().alarms, [""; 0]);
}

/// All other hosts send heartbeats, so the host does not wait for any of them to start.
#[test]
fn a_host_that_hears_all_others_is_told_what_keeps_it_out() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (same, hears, why) in [
        (false, true, "its configuration differs from that of b, c: run `palisade push`"),
        (true, false, "its heartbeats do not reach b, c: check the firewalls"),
        (true, true, "the other hosts have not admitted it: run `palisade status` on them"),
    ] {
        let mut bench = Bench::new(3, "", &[]);
        for _ in 0..620 {
            bench.wait(100);
            for member in [b, c] {
                let mut word = bench.word(member, bench.now * 1000, &[b, c]);
                word.electorate = [b, c].into_iter().collect();
                if !same {
                    word.config_digest = [9; 8];
                }
                if !hears {
                    word.recently_heard = [b, c].into_iter().collect();
                }
                bench.hear(word);
            }
        }
        let alarm = format!("a has not joined the cluster, because {why}");
        assert!(bench.has_alarm(&alarm), "{:?}", bench.status().alarms);
    }
}

/// Host b runs, and has not chosen the same host to form the cluster. Only c is silent.
#[test]
fn a_cold_start_does_not_ask_the_operator_to_start_a_host_that_is_heard() {
    let mut bench = Bench::new(3, "", &[]);
    for _ in 0..620 {
        bench.wait(100);
        bench.hear(unadmitted_host(&bench, life(1, 1), None));
    }
    let status = bench.status();
    assert!(bench.has_alarm("It waits for c: "), "{:?}", status.alarms);
    assert_eq!(status.hosts.iter().map(|host| host.is_heard()).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn a_host_without_a_quorum_names_the_silent_hosts_that_may_run_a_workload() {
    let members = [life(1, 1), life(2, 1)];
    let mut bench = Bench::new(3, "", &members);
    bench.live(2_500, &members);
    assert!(bench.status().workloads[0].possibly_running_on.is_empty());
    bench.live(5_000, &[]);
    let status = bench.status();
    assert!(!status.quorate);
    assert_eq!(status.workloads[0].possibly_running_on, ["b"], "c is not among its hosts");
    assert!(status.workloads[0].awaits_fencing_of.is_empty());
}

/// A process that hung in the kernel may end after all.
#[test]
fn a_workload_that_could_not_be_killed_and_has_ended_is_no_alarm() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let (reason, by) = ("test".to_owned(), "root".to_owned());
    let stop = OrderRequest::SetDesiredState { workload: W, should_run: false, reason, ordered_by: by };
    bench.engine.handle_request(stop, Time(bench.now)).unwrap();
    bench.drain();
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    assert!(bench.has_alarm("workload w0 cannot be killed"));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(!bench.has_alarm("cannot be killed"));
}

/// What another configuration no longer has cannot fail.
#[test]
fn an_alarm_about_the_witness_ends_with_its_place_in_the_configuration() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    bench.live(35_000, &[b, c]);
    assert!(bench.has_alarm("the witness has not answered"));
    bench.cluster = parsed(&text(3, "", &[0]));
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.live(2_500, &[b, c]);
    assert_eq!(bench.status().alarms, [""; 0]);
}

/// A witness that nobody has asked is not silent: a cold start asks it only where half of the hosts are missing.
#[test]
fn a_witness_that_was_not_asked_owes_no_answer() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[]);
    bench.wait(3_000);
    let witness = bench.status().witness;
    assert_eq!((witness.answered_ago_ms, witness.unanswered_for_ms, bench.asks.len()), (None, None, 0));
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.live(5_000, &[b]);
    let witness = bench.status().witness;
    assert!(witness.unanswered_for_ms.is_some() && !witness.is_silent(), "{witness:?}");
    bench.live(30_000, &[b]);
    assert!(bench.status().witness.is_silent());
}

/// `status` on any host shows that all is well, or that it is not: each host tells the others that somebody should look at it.
#[test]
fn a_host_with_alarms_says_so() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live_while_b_runs_it(3_000, &[b, c], None);
    let told = |bench: &mut Bench| {
        bench.live_while_b_runs_it(300, &[b, c], None);
        !bench.last_heartbeat().failed_probes.is_empty()
    };
    assert!(!told(&mut bench), "{:?}", bench.status().alarms);
    bench.engine.handle_external_alarms(true, Time(bench.now));
    assert!(told(&mut bench) && bench.status().hosts[0].needs_attention);
    bench.engine.handle_external_alarms(false, Time(bench.now));
    assert!(!told(&mut bench));
    bench.engine.handle_journal_state(Some("no space".to_owned()), Time(bench.now));
    assert!(told(&mut bench));
    // And hears it of others.
    let mut word = bench.word(b, bench.now * 1000 + 1, &[b, c]);
    word.failed_probes = bench.last_heartbeat().failed_probes.clone();
    bench.hear(word);
    let attention: Vec<bool> = bench.status().hosts.iter().map(|host| host.needs_attention).collect();
    assert_eq!(attention, [true, true, false]);
}

/// An administrator asks since when: also after the agent was started again, and on a host that has joined since.
#[test]
fn alarms_drains_and_outages_tell_when_they_began() {
    let (b, c) = (life(1, 1), life(2, 1));
    let cluster = parsed(&text(3, "", &[0]).replace("[\"a\", \"b\"]", "[\"b\", \"c\"]"));
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let me = Bench::start(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
    let mut since = StateAges::default();
    let look = |bench: &Bench, since: &mut StateAges| {
        let mut status = bench.status();
        let changed = since.update_status(&mut status, Time(bench.now));
        (status, changed)
    };
    bench.live_while_b_runs_it(3_000, &[b, c], None);
    look(&bench, &mut since);
    let (reason, by) = ("a new disk".to_owned(), "root".to_owned());
    let drain = OrderRequest::SetDrain { host: c.host, drain: true, reason, ordered_by: by };
    bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    look(&bench, &mut since);
    bench.live_while_b_runs_it(5_000, &[b, c], None);
    bench.live_while_b_runs_it(4_000, &[c], None);
    let (status, changed) = look(&bench, &mut since);
    assert_eq!((status.workloads[0].down_for_ms, changed), (Some(4_000), true), "since b was last heard");
    assert_eq!(status.hosts[2].drained_for_ms, Some(9_000));
    assert_eq!(status.alarm_codes[0].active_for_ms, Some(9_000), "{:?}", status.alarm_codes);

    let bytes = postcard::to_allocvec(&since).unwrap();
    let mut again = postcard::from_bytes::<StateAges>(&bytes).unwrap().resumed(Time(bench.now));
    let mut blank = Status { alarms: vec![], alarm_codes: vec![], ..status };
    again.update_status(&mut blank, Time(bench.now));
    bench.live_while_b_runs_it(1_000, &[c], None);
    let (status, _) = look(&bench, &mut again);
    assert_eq!(
        (status.hosts[2].drained_for_ms, status.alarm_codes[0].active_for_ms),
        (Some(10_000), Some(10_000))
    );

    let (status, _) = look(&bench, &mut StateAges::default());
    assert_eq!(
        (status.hosts[2].drained_for_ms, status.alarm_codes[0].active_for_ms),
        (None, None),
        "a newcomer"
    );
    assert_eq!(status.workloads[0].down_for_ms, Some(5_000));
}
